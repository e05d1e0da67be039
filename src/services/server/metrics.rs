//! The standard `grpc_server_*` metrics, as a tower service.
//!
//! Only methods in the authorization table are counted, so made-up paths create no series.

use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use futures::future::{BoxFuture, FutureExt as _, TryFutureExt as _};
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt as _;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, Opts};
use tonic::Code;
use tonic::body::Body;
use tower::Service;

use super::PREFIX_BYTES;
use crate::api::roles::{self, MethodAuth};
use crate::storage::metrics::registered;

/// The metrics of one method.
struct MethodMetrics {
    started: IntCounter,
    handled: IntCounterVec,
    received: IntCounter,
    sent: IntCounter,
    /// `None` for streams, whose duration is not a latency.
    latency: Option<Histogram>,
}

impl MethodMetrics {
    /// Returns the metrics for a request path, registering them on first use.
    fn get(path: &str) -> Option<&'static MethodMetrics> {
        static METHODS: LazyLock<HashMap<&str, OnceLock<Option<MethodMetrics>>>> =
            LazyLock::new(|| {
                let methods = roles::all().iter();
                methods
                    .map(|method| (method.path, OnceLock::new()))
                    .collect()
            });

        METHODS
            .get(path)?
            .get_or_init(|| registered(MethodMetrics::register(roles::lookup(path)?)))
            .as_ref()
    }

    fn register(method: &MethodAuth) -> prometheus::Result<MethodMetrics> {
        let (service, name) = method
            .path
            .trim_start_matches('/')
            .split_once('/')
            .unwrap_or_default();
        let kind = match (method.client_stream, method.server_stream) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        };

        let opts = |metric: &str, help: &str| {
            Opts::new(metric, help)
                .const_label("grpc_type", kind)
                .const_label("grpc_service", service)
                .const_label("grpc_method", name)
        };
        let counter = |metric, help| prometheus::register_int_counter!(opts(metric, help));
        let handled = opts("grpc_server_handled_total", "RPCs completed");
        let latency = HistogramOpts::from(opts(
            "grpc_server_handling_seconds",
            "Latency of unary RPCs",
        ));

        Ok(MethodMetrics {
            started: counter("grpc_server_started_total", "RPCs started")?,
            handled: prometheus::register_int_counter_vec!(handled, &["grpc_code"])?,
            received: counter("grpc_server_msg_received_total", "Messages received")?,
            sent: counter("grpc_server_msg_sent_total", "Messages sent")?,
            latency: (kind == "unary")
                .then(|| prometheus::register_histogram!(latency))
                .transpose()?,
        })
    }
}

/// A call in progress, recorded when dropped. Without a status it counts as cancelled.
struct Call {
    method: &'static MethodMetrics,
    start: Instant,
    code: Code,
}

impl Call {
    /// Records the gRPC status code, if `headers` has one.
    fn read_status(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            self.code = Code::from_bytes(code.as_bytes());
        }
    }

    /// Ties the call to its response body, which ends with the status.
    fn attach(mut self, response: Response<Body>) -> Response<Body> {
        self.read_status(response.headers());
        let mut messages = MessageCounter::default();
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(data) = frame.data_ref() {
                    self.method.sent.inc_by(messages.count(data));
                } else if let Some(trailers) = frame.trailers_ref() {
                    self.read_status(trailers);
                }
                frame
            }))
        })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // The labels use grpc-go's spelling.
        let code = match self.code {
            Code::Ok => "OK",
            Code::Cancelled => "Canceled",
            code => &format!("{code:?}"),
        };
        self.method.handled.with_label_values(&[code]).inc();
        if let Some(latency) = &self.method.latency {
            latency.observe(self.start.elapsed().as_secs_f64());
        }
    }
}

/// Records a call of the method at `path`, so that each of its metrics has a series.
#[cfg(test)]
pub(crate) fn record_call(path: &str) {
    drop(Call {
        method: MethodMetrics::get(path).unwrap(),
        start: Instant::now(),
        code: Code::Ok,
    });
}

/// A counter of gRPC messages in a byte stream. Each message is prefixed with a flag byte and a
/// 32-bit length.
#[derive(Default)]
struct MessageCounter {
    /// Bytes read so far of the current five-byte prefix.
    prefix_bytes: usize,
    /// The last four prefix bytes read: the message length, once the prefix is complete.
    length: u32,
    /// Bytes of the current message that have not arrived yet.
    payload_left: usize,
}

impl MessageCounter {
    /// Consumes the next bytes and returns the number of messages whose prefix they complete.
    fn count(&mut self, mut data: &[u8]) -> u64 {
        let mut messages = 0;
        loop {
            let skipped = self.payload_left.min(data.len());
            self.payload_left -= skipped;

            let Some((byte, rest)) = data[skipped..].split_first() else {
                return messages;
            };
            data = rest;
            self.length = (self.length << 8) | u32::from(*byte);
            self.prefix_bytes = (self.prefix_bytes + 1) % PREFIX_BYTES;
            if self.prefix_bytes == 0 {
                self.payload_left = self.length as usize;
                messages += 1;
            }
        }
    }
}

/// A service that records the calls of the inner one.
#[derive(Clone)]
pub(super) struct MetricsService<S>(pub S);

impl<S> Service<Request<Body>> for MetricsService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(method) = MethodMetrics::get(request.uri().path()) else {
            return self.0.call(request).boxed();
        };

        method.started.inc();
        let call = Call {
            method,
            start: Instant::now(),
            code: Code::Cancelled,
        };

        let mut messages = MessageCounter::default();
        let request = request.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(data) = frame.data_ref() {
                    method.received.inc_by(messages.count(data));
                }
                frame
            }))
        });

        self.0
            .call(request)
            .map_ok(|response| call.attach(response))
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_across_frame_boundaries() {
        // Three messages: an empty one, a compressed one of 258 (0x0102) bytes, and one of 1 byte.
        let stream = [
            &[0, 0, 0, 0, 0][..],
            &[1, 0, 0, 1, 2],
            &[0; 258],
            &[0, 0, 0, 0, 1, 7],
        ]
        .concat();
        for size in 1..=stream.len() {
            let mut counter = MessageCounter::default();
            let total: u64 = stream.chunks(size).map(|frame| counter.count(frame)).sum();
            assert_eq!(total, 3, "frames of {size} bytes");
        }
    }
}
