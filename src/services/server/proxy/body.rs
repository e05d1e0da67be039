//! Bodies of forwarded calls: buffered requests and relayed responses.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use http::request::Parts;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::{BodyExt as _, Full};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::Status;
use tonic::body::Body;

use crate::identity::tls::connect::Connection;
use crate::raft::transport::server::too_large;
use crate::services::server::message_size::{MESSAGE_BYTES_MAX, PREFIX_BYTES};
use crate::services::server::quota::{Holder, Permit, Quota};
use crate::services::server::streaming;

/// Limit on all buffered requests from authenticated callers: 64 MiB.
pub(crate) const BUFFERED_KIB_MAX: usize = 64 * 1024;
/// Limit on all buffered requests from anonymous callers, whose legitimate requests are small.
pub(crate) const ANONYMOUS_KIB_MAX: usize = 16 * 1024;

/// Buffers a single-message request and charges it to `quota`. An oversized message fails with the
/// status that the service would return.
pub(crate) async fn buffer(
    parts: &Parts,
    mut body: Body,
    quota: &Arc<Quota>,
) -> Result<(Bytes, Permit), Status> {
    let quota_exceeded = || Status::resource_exhausted("too many buffered requests; try again");
    let holder = parts.extensions.get::<Connection>().and_then(Holder::of);
    let head = head_bytes(parts);
    let kib = |bytes: usize| (head + bytes).div_ceil(1024);
    let mut permit = quota
        .try_acquire(holder, kib(0))
        .ok_or_else(quota_exceeded)?;
    let mut buffered = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else {
            continue;
        };
        if !permit.grow_to(kib(buffered.len() + data.len())) {
            return Err(quota_exceeded());
        }
        buffered.extend_from_slice(&data);
        check_size(&buffered)?;
    }
    Ok((buffered.freeze(), permit))
}

/// Estimates the size of the request's path and headers.
fn head_bytes(parts: &Parts) -> usize {
    let uri = parts.uri.path_and_query();
    let headers = parts.headers.iter();
    let headers = headers.map(|(name, value)| name.as_str().len() + value.len());
    uri.map_or(0, |uri| uri.as_str().len()) + headers.sum::<usize>()
}

/// Fails if the message is too large. Also checks the length declared in the gRPC prefix, so that
/// an oversized message is rejected before it is buffered.
fn check_size(buffered: &[u8]) -> Result<(), Status> {
    let declared = buffered
        .get(1..PREFIX_BYTES)
        .and_then(|length| <[u8; 4]>::try_from(length).ok())
        .map_or(0, |length| u32::from_be_bytes(length) as usize);
    let bytes = declared.max(buffered.len().saturating_sub(PREFIX_BYTES));
    if bytes > MESSAGE_BYTES_MAX {
        return Err(too_large(bytes as u64));
    }
    Ok(())
}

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
    /// The call's shares of the forwarding quotas, held until the response ends.
    _permits: Vec<Permit>,
}

impl RelayedBody {
    pub(crate) fn new(
        inner: Body,
        leader_changed: CancellationToken,
        stop: CancellationToken,
        permits: Vec<Permit>,
    ) -> RelayedBody {
        RelayedBody {
            inner: Some(inner),
            leader_changed: Box::pin(leader_changed.cancelled_owned()),
            stop: Box::pin(stop.cancelled_owned()),
            _permits: permits,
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
