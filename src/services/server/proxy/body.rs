//! Bodies of forwarded calls: requests that can be retried, and relayed responses.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::request::Parts;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::Full;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;

use crate::services::server::streaming;

/// Builds a request from a buffered message.
pub(crate) fn request(head: Parts, message: Bytes) -> http::Request<Body> {
    http::Request::from_parts(head, Body::new(Full::new(message)))
}

/// A response relayed from the leader. It ends with `UNAVAILABLE` if the connection breaks, the
/// leader changes or this manager stops.
pub(crate) struct RelayedBody {
    /// `None` once the response has been ended early.
    inner: Option<Body>,
    leader_changed: Pin<Box<WaitForCancellationFutureOwned>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl RelayedBody {
    pub(crate) fn new(
        inner: Body,
        leader_changed: CancellationToken,
        stop: CancellationToken,
    ) -> RelayedBody {
        RelayedBody {
            inner: Some(inner),
            leader_changed: Box::pin(leader_changed.cancelled_owned()),
            stop: Box::pin(stop.cancelled_owned()),
        }
    }

    /// Ends the response with `status` as trailers.
    fn end_with(&mut self, status: &Status) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.inner = None;
        Poll::Ready(Some(streaming::trailers(status)))
    }
}

impl HttpBody for RelayedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(inner) = &mut self.inner else {
            return Poll::Ready(None);
        };

        match Pin::new(inner).poll_frame(context) {
            Poll::Ready(Some(Err(error))) => self.end_with(&Status::unavailable(format!(
                "lost connection to the leader: {}",
                error.message()
            ))),
            Poll::Ready(other) => Poll::Ready(other),
            Poll::Pending => {
                let reason = if self.leader_changed.as_mut().poll(context).is_ready() {
                    "the serving manager is no longer the leader"
                } else if self.stop.as_mut().poll(context).is_ready() {
                    "this manager is shutting down; try another one"
                } else {
                    return Poll::Pending;
                };
                self.end_with(&Status::unavailable(reason))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner
            .as_ref()
            .map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}
