//! Bodies of calls that end once their caller is no longer authorized.
//!
//! A call can outlive the removal of its node in two ways. A response stream stays open, so a watch
//! would deliver the keys that the operator rotates after the removal. And a client can hold back the
//! end of its request, so that `GetUnlockKey` would run only after that rotation.
//!
//! The check runs after each frame has been produced, and before it is passed on. A frame that holds
//! anything newer than the removal therefore never gets through.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Interval, MissedTickBehavior};
use tonic::Status;
use tonic::body::Body;

use crate::api::roles::{MethodAuth, Role};

/// The interval between the checks of a manager's stream that has nothing to send.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// A check that fails with the status with which the call must end.
pub(super) type Recheck = Arc<dyn Fn() -> Result<(), Status> + Send + Sync>;

type NextFrame = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// Returns a request body that fails once `check` does.
pub(super) fn request(inner: Body, check: Recheck) -> Body {
    Body::new(RequestBody { inner, check })
}

/// Returns a body for the response of `method` that ends once `check` fails.
pub(super) fn response(inner: Body, method: &MethodAuth, check: Recheck) -> Body {
    // A node that has just removed itself still gets its one answer.
    if !method.server_stream {
        return inner;
    }

    // Agents have thousands of streams, and their sessions end with their nodes, so they get no timer.
    let idle_timer = if method.allows(Some(Role::Worker)) {
        None
    } else {
        let mut timer = tokio::time::interval(IDLE_INTERVAL);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Some(timer)
    };
    Body::new(ResponseBody {
        inner,
        check,
        idle_timer,
    })
}

struct RequestBody {
    inner: Body,
    check: Recheck,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        let next = Pin::new(&mut self.inner).poll_frame(context);
        if next.is_ready()
            && let Err(status) = (self.check)()
        {
            return Poll::Ready(Some(Err(status)));
        }
        next
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

struct ResponseBody {
    inner: Body,
    check: Recheck,
    idle_timer: Option<Interval>,
}

impl ResponseBody {
    /// Returns true if the timer has fired, and has it wake the task when it fires next.
    fn poll_idle_timer(&mut self, context: &mut Context<'_>) -> bool {
        let mut has_fired = false;
        while let Some(timer) = &mut self.idle_timer
            && timer.poll_tick(context).is_ready()
        {
            has_fired = true;
        }
        has_fired
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> NextFrame {
        // A stream that ends by itself keeps its own status, on which an Engine may act.
        let next = Pin::new(&mut self.inner).poll_frame(context);
        let needs_check = match &next {
            Poll::Ready(Some(Ok(frame))) => frame.is_data(),
            Poll::Ready(_) => false,
            Poll::Pending => self.poll_idle_timer(context),
        };

        // An error would only reset the stream. Trailers tell the client why it has ended.
        if needs_check && let Err(status) = (self.check)() {
            self.inner = Body::empty();
            let mut trailers = HeaderMap::new();
            let added = status.add_header(&mut trailers);
            return Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))));
        }
        next
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }
}
