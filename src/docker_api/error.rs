//! Error responses, and the mapping from gRPC codes to HTTP statuses.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use tonic::{Code, Status};

use crate::services::rpc::control::error::METADATA_THROTTLED;

/// The result of a Docker API operation.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed request, sent as `{"message": "..."}`.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub status: StatusCode,
    /// The text that the CLI prints after "Error response from daemon".
    pub message: String,
}

impl Error {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Error {
        let message = message.into();
        Error { status, message }
    }

    /// Creates an error with status 400.
    pub(crate) fn invalid(message: impl Into<String>) -> Error {
        Error::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn forbidden(message: impl Into<String>) -> Error {
        Error::new(StatusCode::FORBIDDEN, message)
    }

    pub(crate) fn not_found(message: impl Into<String>) -> Error {
        Error::new(StatusCode::NOT_FOUND, message)
    }

    /// Creates an error with status 500. Docker uses it for some client mistakes too.
    pub fn internal(message: impl Into<String>) -> Error {
        Error::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// Creates the error, with status 501, for an operation that only a Docker Engine can perform.
    pub(super) fn needs_engine(operation: &str) -> Error {
        let message = format!(
            "{operation} is not supported: this manager runs no containers; start swarmd with \
             --pair-engine"
        );
        Error::new(StatusCode::NOT_IMPLEMENTED, message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Error {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }
}

impl From<Status> for Error {
    /// Formats the status as grpc-go does, because clients match on that text.
    fn from(status: Status) -> Error {
        let code = status.code();
        let description = status.message();
        let http_status = match code {
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
                StatusCode::BAD_REQUEST
            }
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::AlreadyExists => StatusCode::CONFLICT,
            Code::ResourceExhausted if status.metadata().contains_key(METADATA_THROTTLED) => {
                StatusCode::TOO_MANY_REQUESTS
            }
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };

        Error::new(
            http_status,
            format!("rpc error: code = {code:?} desc = {description}"),
        )
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let body = format!("{}\n", serde_json::json!({ "message": self.message }));
        // The Go client compares the entire header value, so it must not have a charset.
        let headers = [(CONTENT_TYPE, "application/json")];
        let mut response = (self.status, headers, body).into_response();
        // For the log of a limited listener.
        response.extensions_mut().insert(self);
        response
    }
}
