//! Request IDs, the request log and per-route metrics.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use prometheus::HistogramVec;
use tower::ServiceExt as _;
use tracing::Instrument as _;

use super::request::ApiVersion;
use crate::storage::metrics::registered;

// Metric labels come from these lists, so that clients cannot create unlimited time series.
const METHODS: &[&str] = &["GET", "HEAD", "POST", "PUT", "DELETE"];
const RESOURCES: &[&str] = &[
    "_ping",
    "build",
    "configs",
    "containers",
    "distribution",
    "events",
    "exec",
    "images",
    "info",
    "networks",
    "nodes",
    "secrets",
    "services",
    "swarm",
    "tasks",
    "version",
    "volumes",
];
const ACTIONS: &[&str] = &[
    "create",
    "init",
    "join",
    "json",
    "leave",
    "logs",
    "prune",
    "unlock",
    "unlockkey",
    "update",
];

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

pub(crate) static REQUEST_DURATION: LazyLock<Option<HistogramVec>> = LazyLock::new(|| {
    registered(prometheus::register_histogram_vec!(
        "swarm_docker_api_request_duration_seconds",
        "Time until the response headers of a Docker API request",
        &["route", "status"],
        vec![0.001, 0.005, 0.025, 0.1, 0.5, 2.5, 10.0]
    ))
});

/// Serves, times and logs a request. Its ID is in the tracing span and the `X-Request-Id` header.
pub(super) async fn observe(router: Router, request: Request) -> Result<Response, !> {
    let started = Instant::now();
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    let span = tracing::info_span!("request", id);
    let method = request.method().clone();
    let uri = request.uri().clone();
    let mut response = router.oneshot(request).instrument(span.clone()).await?;

    // `swarmd proxy` keeps the ID under which the manager has logged the request.
    let header = response.headers_mut().entry("x-request-id");
    header.or_insert(id.into());

    let path = uri.path();
    let status = response.status();
    let elapsed = started.elapsed();
    if let Some(duration) = &*REQUEST_DURATION {
        let route = route_label(method.as_str(), path);
        duration
            .with_label_values(&[&route, status.as_str()])
            .observe(elapsed.as_secs_f64());
    }
    let status = status.as_u16();
    tracing::debug!(parent: &span, %method, path, status, ?elapsed, "served Docker API request");
    Ok(response)
}

/// Returns a label such as `POST /services/*/update`.
fn route_label(method: &str, path: &str) -> String {
    let mut segments = ApiVersion::split_path(path).1.split('/');
    let resource = segments.nth(1).unwrap_or_default();
    if !METHODS.contains(&method) || !RESOURCES.contains(&resource) {
        return "other".into();
    }
    match segments.next_back() {
        None => format!("{method} /{resource}"),
        Some(last) if !ACTIONS.contains(&last) => format!("{method} /{resource}/*"),
        Some(action) if segments.next().is_some() => format!("{method} /{resource}/*/{action}"),
        Some(action) => format!("{method} /{resource}/{action}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_labels_omit_names_and_versions() {
        for (method, path, expected) in [
            ("GET", "/v1.41/services", "GET /services"),
            ("GET", "/services/web", "GET /services/*"),
            ("POST", "/services/create", "POST /services/create"),
            ("GET", "/images/library/app/json", "GET /images/*/json"),
            ("GET", "/unknown", "other"),
            ("UNKNOWN", "/services", "other"),
        ] {
            assert_eq!(route_label(method, path), expected);
        }
    }
}
