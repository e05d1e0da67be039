//! Bodies of forwarded calls: requests that can be retried, and relayed responses.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Parts;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::Full;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

use super::link::Tenure;
use crate::services::server::streaming;

/// Builds a request from a buffered message.
pub(crate) fn request(head: Parts, message: Bytes) -> http::Request<Body> {
    http::Request::from_parts(head, Body::new(Full::new(message)))
}

/// A response relayed from the leader. It ends with `UNAVAILABLE` if the connection breaks, or for a
/// reason of [`interruption`].
pub(crate) struct RelayedBody {
    /// `None` once the response has been ended early.
    inner: Option<Body>,
    tenure: Tenure,
    /// Cancelled when this manager stops. `None` unless the response is a stream.
    stream_stop: Option<CancellationToken>,
    /// The end of the wait for the next frame. Each frame starts that wait anew.
    interruption: Option<BoxFuture<'static, &'static str>>,
}

/// Waits until the next frame of a response is given up, and returns the reason. A stream belongs to
/// one leader, whereas the reply to a unary call stays valid after a change of leader.
async fn interruption(tenure: Tenure, stream_stop: Option<CancellationToken>) -> &'static str {
    const DEPOSED: &str = "the serving manager is no longer the leader";
    let Some(stop) = stream_stop else {
        tenure.abandoned().await;
        return DEPOSED;
    };

    tokio::select! {
        biased;
        () = tenure.ended() => DEPOSED,
        () = stop.cancelled() => "this manager is shutting down; try another one",
    }
}

impl RelayedBody {
    pub(crate) fn new(
        inner: Body,
        tenure: Tenure,
        stream_stop: Option<CancellationToken>,
    ) -> RelayedBody {
        RelayedBody {
            inner: Some(inner),
            tenure,
            stream_stop,
            interruption: None,
        }
    }

    fn poll_interruption(&mut self, context: &mut Context<'_>) -> Poll<&'static str> {
        let begin = || -> BoxFuture<'static, &'static str> {
            Box::pin(interruption(self.tenure.clone(), self.stream_stop.clone()))
        };
        let waiting = self.interruption.get_or_insert_with(begin);
        waiting.as_mut().poll(context)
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
            Poll::Ready(other) => {
                self.interruption = None;
                Poll::Ready(other)
            }
            Poll::Pending => {
                let reason = std::task::ready!(self.poll_interruption(context));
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

/// Calls `routes`, with a failpoint between the head and the body of the reply to a node's update.
/// A demoted leader hands over at just that time.
#[cfg(feature = "failpoints")]
pub(crate) async fn call_with_failpoint(
    routes: tonic::service::Routes,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, !> {
    use futures::FutureExt as _;
    use http_body_util::{BodyStream, StreamBody};
    use tower::ServiceExt as _;

    let is_node_update = request.uri().path().ends_with("/UpdateNode");
    let Ok(response) = routes.oneshot(request).await;
    if !is_node_update || response.body().is_end_stream() {
        return Ok(response);
    }

    Ok(response.map(|body| {
        let held = async move {
            crate::runtime::blocking(|| {
                fail::fail_point!("server::before_node_update_body");
            })
            .await;
            BodyStream::new(body)
        };
        Body::new(StreamBody::new(held.flatten_stream()))
    }))
}
