//! Rejection of writes that use fields of a newer Docker Engine.
//!
//! An Engine manager forwards its clients' writes to the leader's remote port. Decoding would drop
//! the fields that this version does not know, and the write would succeed without them.

use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use tonic::Status;
use tonic::service::Routes;

use crate::api::unknown::UnknownFields;
use crate::services::server::{MESSAGE_BYTES_MAX, PREFIX_BYTES};

/// Makes the Control service in `routes` reject creates and updates that have unknown fields.
pub(super) fn reject_unknown_fields(routes: Routes) -> Routes {
    let layer = middleware::from_fn(serve);
    routes.into_axum_router().layer(layer).into()
}

async fn serve(request: Request, next: Next) -> Response {
    match check(request).await {
        Ok(request) => next.run(request).await,
        Err(status) => status.into_http(),
    }
}

/// Returns the request unchanged unless it is a write with unknown fields.
async fn check(request: Request) -> Result<Request, Status> {
    let (parts, body) = request.into_parts();
    let method = parts
        .uri
        .path()
        .strip_prefix("/docker.swarmkit.v1.Control/");
    let is_write = |method: &&str| method.starts_with("Create") || method.starts_with("Update");
    let Some(method) = method.filter(is_write) else {
        return Ok(Request::from_parts(parts, body));
    };

    // A gRPC frame is a prefix with the length, followed by the message.
    let frame = axum::body::to_bytes(body, PREFIX_BYTES + MESSAGE_BYTES_MAX)
        .await
        .map_err(|error| Status::resource_exhausted(format!("cannot read the request: {error}")))?;
    let mut unknown = UnknownFields::default();
    unknown.scan(
        &format!("{method}Request"),
        frame.get(PREFIX_BYTES..).unwrap_or_default(),
    );

    let fields = unknown.report();
    if !fields.is_empty() {
        return Err(Status::invalid_argument(format!(
            "the leader runs swarmd, which does not know {}; omit that setting or upgrade swarmd",
            fields.join(", ")
        )));
    }
    Ok(Request::from_parts(parts, frame.into()))
}

#[cfg(test)]
mod tests {
    use prost::encoding::{bytes, uint32};
    use tower::ServiceExt as _;

    use super::*;

    /// Calls an echo service with a request whose spec (field 1) has `value` in unknown field 99.
    async fn call(method: &str, value: u32) -> Result<(), Status> {
        let (mut spec, mut frame) = (Vec::new(), vec![0; PREFIX_BYTES]);
        uint32::encode(99, &value, &mut spec);
        bytes::encode(1, &spec, &mut frame);
        let request = http::Request::post(format!("/docker.swarmkit.v1.Control/{method}"));
        let request = request.body(axum::body::Body::from(frame.clone())).unwrap();

        let echo = axum::Router::new().fallback(|request: Request| async { request.into_body() });
        let router = reject_unknown_fields(echo.into()).into_axum_router();
        let response = router.oneshot(request).await.unwrap();
        if let Some(status) = Status::from_header_map(response.headers()) {
            return Err(status);
        }
        let echoed = axum::body::to_bytes(response.into_body(), usize::MAX).await;
        assert_eq!(echoed.unwrap(), frame);
        Ok(())
    }

    #[tokio::test]
    async fn only_writes_that_set_an_unknown_field_are_rejected() {
        // A field with the default value counts as unset.
        call("CreateService", 0).await.unwrap();
        call("ListServices", 1).await.unwrap();
        let status = call("CreateService", 1).await.unwrap_err();
        assert_eq!(status.code(), tonic::Code::InvalidArgument);
        assert!(
            status.message().contains("field 99 of ServiceSpec;"),
            "{status}"
        );
    }
}
