//! The Docker API of the copy on which a plan runs: only the routes of `docker stack deploy`, and a
//! record of the errors and warnings in its responses.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use tower::ServiceExt as _;

use super::error::{Error, Result};
use super::proxy::{Upstream, decode};
use super::request::decode_path;
use super::routes::response::json;
use crate::api::admin::PlanFailure;
use crate::api::image_ref::ImageRef;

/// The length of each list of a [`DeployLog`]. Later entries are left out.
const ENTRIES_MAX: usize = 1000;

/// The errors and warnings that a client was sent, without repetitions.
#[derive(Default)]
pub(crate) struct DeployLog {
    /// Lookups of an image's digest. The CLI only warns of these, and deploys the image by its tag.
    pub failed_lookups: Vec<PlanFailure>,
    /// The images that neither their registry nor this host's Engine has.
    pub missing_images: Vec<ImageRef>,
    pub refused_writes: Vec<PlanFailure>,
    /// The warnings about services. The CLI prints those of an update, but not those of a creation.
    pub warnings: Vec<String>,
}

/// Limits `router` to the requests of a deploy, and records their outcomes in the returned log.
pub(crate) fn restrict(
    router: Router,
    engine: Option<Upstream>,
) -> (Router, Arc<Mutex<DeployLog>>) {
    let log = Arc::new(Mutex::new(DeployLog::default()));
    let shared = log.clone();
    let restricted =
        Router::new().fallback(move |request: Request| serve(router, engine, shared, request));
    (restricted, log)
}

/// Serves a request of a planned deploy, and records its warnings and failures for the report.
async fn serve(
    router: Router,
    engine: Option<Upstream>,
    log: Arc<Mutex<DeployLog>>,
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

    let writes_service = method == Method::POST && path.starts_with("/services/");
    let error = match result {
        Ok(response) if writes_service => return record_warnings(response, &log).await,
        Ok(response) => return Ok(response),
        Err(error) => error,
    };

    // Reads other than lookups fail in any deploy, as when the CLI asks whether a secret exists.
    if !method.is_safe() {
        let subject = format!("{method} {path}");
        record(&mut log.lock().refused_writes, &subject, &error);
    } else if let Some(image) = looked_up_image(&path) {
        record(&mut log.lock().failed_lookups, image, &error);
        if let Ok(reference) = ImageRef::parse(image)
            && is_missing(image, &error, engine.as_ref()).await
        {
            push_new(&mut log.lock().missing_images, reference);
        }
    }
    Err(error)
}

/// Records the warnings in the response to a service's creation or update, and passes it on.
async fn record_warnings(response: Response, log: &Mutex<DeployLog>) -> Result<Response> {
    let status = response.status();
    let body = decode(response).await?;

    let warnings = body["Warnings"].as_array().into_iter().flatten();
    for warning in warnings.filter_map(|warning| warning.as_str()) {
        push_new(&mut log.lock().warnings, warning.to_owned());
    }

    let mut response = json(&body);
    *response.status_mut() = status;
    Ok(response)
}

/// Returns true if a failed lookup shows that `image` does not exist. A registry that is unreachable
/// or wants a login proves nothing, and an image that was built on this host needs no registry.
async fn is_missing(image: &str, lookup_error: &Error, engine: Option<&Upstream>) -> bool {
    let Some(engine) = engine else {
        // Our own lookup passes the registry's status on.
        return lookup_error.status == StatusCode::NOT_FOUND;
    };

    // An Engine passes the registry's error code on only as text.
    if !lookup_error.message.contains("manifest unknown") {
        return false;
    }
    let local_image = engine.get(&format!("/images/{image}/json")).await;
    local_image.is_err_and(|error| error.status == StatusCode::NOT_FOUND)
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
    if list.len() < ENTRIES_MAX && list.iter().all(|known| known.subject != subject) {
        list.push(PlanFailure {
            subject: subject.to_owned(),
            error: error.message.clone(),
        });
    }
}

fn push_new<T: PartialEq>(list: &mut Vec<T>, entry: T) {
    if list.len() < ENTRIES_MAX && !list.contains(&entry) {
        list.push(entry);
    }
}
