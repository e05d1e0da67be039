//! The Docker API of the copy on which a plan runs: only the routes of `docker stack deploy`, and a
//! record of the requests that failed.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use http::Method;
use parking_lot::Mutex;
use tower::ServiceExt as _;

use super::error::{Error, Result};
use super::proxy::decode;
use super::request::decode_path;
use crate::api::admin::PlanFailure;

/// The length of each list of [`Failures`]. Later failures are left out.
const FAILURES_MAX: usize = 1000;

/// The failed requests of a client, without repetitions.
#[derive(Default)]
pub(crate) struct Failures {
    /// Lookups of an image's digest. The CLI only warns of these, and deploys the image by its tag.
    pub lookups: Vec<PlanFailure>,
    pub writes: Vec<PlanFailure>,
}

/// Limits `router` to the requests of a deploy, and records their failures in the returned value.
pub(crate) fn restrict(router: Router) -> (Router, Arc<Mutex<Failures>>) {
    let failures = Arc::new(Mutex::new(Failures::default()));
    let shared = failures.clone();
    let restricted = Router::new().fallback(move |request: Request| serve(router, shared, request));
    (restricted, failures)
}

async fn serve(
    router: Router,
    failures: Arc<Mutex<Failures>>,
    request: Request,
) -> Result<Response> {
    let method = request.method().clone();
    let (_, path) = decode_path(request.uri());
    let result = if is_part_of_deploy(&method, &path) {
        call(router, request).await
    } else {
        let message = format!("{method} {path} is not available in a plan");
        Err(Error::forbidden(message))
    };
    if let Err(error) = &result {
        let mut failures = failures.lock();
        // Other reads fail in any deploy, as when the CLI asks whether a secret exists.
        if !method.is_safe() {
            record(&mut failures.writes, &format!("{method} {path}"), error);
        } else if let Some(image) = looked_up_image(&path) {
            record(&mut failures.lookups, image, error);
        }
    }
    result
}

fn is_part_of_deploy(method: &Method, path: &str) -> bool {
    match path.split('/').nth(1).unwrap_or_default() {
        "services" | "networks" | "secrets" | "configs" => true,
        "_ping" | "version" | "info" | "distribution" | "nodes" | "tasks" => method.is_safe(),
        _ => false,
    }
}

/// Serves a request, and returns an error response as an error, whether it is ours or the Engine's.
async fn call(router: Router, request: Request) -> Result<Response> {
    let Ok(response) = router.oneshot(request).await;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let error = decode(response).await.err();
    Err(error.unwrap_or_else(|| Error::new(status, status.to_string())))
}

fn looked_up_image(path: &str) -> Option<&str> {
    path.strip_prefix("/distribution/")?.strip_suffix("/json")
}

fn record(list: &mut Vec<PlanFailure>, subject: &str, error: &Error) {
    if list.len() < FAILURES_MAX && list.iter().all(|known| known.subject != subject) {
        list.push(PlanFailure {
            subject: subject.to_owned(),
            error: error.message.clone(),
        });
    }
}
