//! Truncation of the error messages that are sent to clients, and accounting of refused requests.

use std::borrow::Cow;
use std::sync::LazyLock;

use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt as _;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};
use tonic::body::Body;
use tonic::{Code, Status};

use super::quota::Holder;
use crate::identity::auth::audit::warn_limited;
use crate::identity::auth::forwarded::is_second_redirect;
use crate::storage::metrics::registered;

/// The parts of a long error message that are kept. The start names the operation, and the end has
/// the cause and remedy. Together and percent-encoded, they fit the 8 KiB that the strictest gRPC
/// clients accept as headers. A larger header could end the connection that carries it.
const HEAD_BYTES: usize = 1536;
const TAIL_BYTES: usize = 512;

pub(crate) static REFUSALS: LazyLock<Option<prometheus::IntCounterVec>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter_vec!(
        "swarm_manager_refusals_total",
        "Calls and connections refused as invalid or over a limit",
        &["method"]
    ))
});

/// Returns whether `status` blames the request, as invalid or over a limit.
pub(super) fn is_refusal(status: &Status) -> bool {
    match status.code() {
        Code::InvalidArgument => true,
        Code::ResourceExhausted => !is_second_redirect(status),
        _ => false,
    }
}

/// Counts a refusal, and logs it at a limited rate. `method` is a gRPC path or `connection`.
pub(super) fn record_refusal(method: &'static str, caller: &Holder, reason: &str) {
    if let Some(refusals) = &*REFUSALS {
        refusals.with_label_values(&[method]).inc();
    }
    let reason = &*truncate(reason);
    warn_limited!((method, caller), method, ?caller, reason, "request refused");
}

/// Truncates the error message of a response, in its headers or its trailers.
pub(super) fn truncate_status(mut response: Response<Body>) -> Response<Body> {
    truncate_header(response.headers_mut());
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                truncate_header(trailers);
            }
            frame
        }))
    })
}

fn truncate_header(headers: &mut HeaderMap) {
    let Some(value) = headers.get_mut("grpc-message") else {
        return;
    };
    if value.len() <= HEAD_BYTES + TAIL_BYTES {
        return;
    }

    let message = percent_decode(value.as_bytes()).decode_utf8_lossy();
    let encoded = utf8_percent_encode(&truncate(&message), NON_ALPHANUMERIC).to_string();
    if let Ok(encoded) = HeaderValue::try_from(encoded) {
        *value = encoded;
    }
}

/// Replaces the middle of a long message with an ellipsis.
fn truncate(message: &str) -> Cow<'_, str> {
    if message.len() <= HEAD_BYTES + TAIL_BYTES {
        return message.into();
    }

    let head = &message[..message.floor_char_boundary(HEAD_BYTES - "...".len())];
    let tail = &message[message.ceil_char_boundary(message.len() - TAIL_BYTES)..];
    format!("{head}...{tail}").into()
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use http_body_util::StreamBody;

    use super::*;
    use crate::services::server::streaming::trailers;

    #[test]
    fn change_of_leader_is_not_blamed_on_the_request() {
        let redirect = "more than one redirect to leader from: 192.0.2.1:1";
        assert!(!is_refusal(&Status::resource_exhausted(redirect)));
        assert!(!is_refusal(&Status::unavailable("no leader")));

        assert!(is_refusal(&Status::resource_exhausted("too many calls")));
        assert!(is_refusal(&Status::invalid_argument(redirect)));
    }

    #[tokio::test]
    async fn long_messages_keep_their_start_and_end() {
        let long = format!("node {} not found", "é".repeat(500_000));
        let spaced = "a ".repeat(1000);
        for message in [long.as_str(), spaced.as_str(), "short"] {
            let status = Status::not_found(message);
            let body = Body::new(StreamBody::new(stream::iter([trailers(&status)])));
            let response = status.into_http::<()>().map(|()| body);
            let (head, body) = truncate_status(response).into_parts();
            let body = body.collect().await.unwrap();
            for headers in [&head.headers, body.trailers().unwrap()] {
                assert!(headers["grpc-message"].len() < 7000);
                let status = Status::from_header_map(headers).unwrap();
                assert_eq!(status.code(), Code::NotFound);
                let text = status.message();
                if message == long {
                    assert!(text.starts_with("node éé") && text.ends_with("éé not found"));
                    assert_eq!(truncate(text), text, "a follower truncates no further");
                } else {
                    assert_eq!(text, message);
                }
            }
        }
    }
}
