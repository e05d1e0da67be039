//! The size limit of gRPC messages, and the status for oversized ones.
//!
//! tonic rejects them with `OUT_OF_RANGE` before any service runs. SwarmKit clients expect
//! grpc-go's `RESOURCE_EXHAUSTED`, so the response is rewritten.

use http::Response;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::raft::transport::server::map_size_error;

/// Maximum size of a request message, for all services.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Size of the prefix of a gRPC message: a compression flag and the 32-bit length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Replaces tonic's message size error with grpc-go's code and text.
pub(crate) fn map_status(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() == Code::OutOfRange => map_size_error(status).into_http(),
        _ => response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_size_errors_are_rewritten() {
        let mapped = |status: Status| {
            let response = map_status(status.into_http());
            let status = Status::from_header_map(response.headers()).unwrap();
            (status.code(), status.message().to_owned())
        };
        let too_large =
            "Error, decoded message length too large: found 5 bytes, the limit is: 4 bytes";
        // The new text always names `MESSAGE_BYTES_MAX`, whichever limit tonic reports.
        assert_eq!(
            mapped(Status::out_of_range(too_large)),
            (
                Code::ResourceExhausted,
                "grpc: received message larger than max (5 vs. 4194304)".to_owned()
            )
        );
        for status in [
            Status::out_of_range("page 7 of 3"),
            Status::not_found("found 5 bytes"),
        ] {
            let unchanged = (status.code(), status.message().to_owned());
            assert_eq!(mapped(status), unchanged);
        }
        let success = map_status(Response::new(Body::empty()));
        assert!(Status::from_header_map(success.headers()).is_none());
    }
}
