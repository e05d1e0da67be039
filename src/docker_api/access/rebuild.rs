//! The request that a limited listener passes on. It is bounded, and rebuilt from its parsed form
//! so that no later parser can read it differently.

use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::docker_api::error::{Error, Result};
use crate::docker_api::filters::Filters;
use crate::docker_api::request::{check_json_size, decode_path, full_path, read_bytes};

/// The request headers that are passed on. Without `Upgrade`, no connection is upgraded.
const HEADERS: [&str; 2] = ["content-type", "x-registry-auth"];
/// The query parameters that are passed on. Others are ignored, such as `size`, for which an Engine
/// reads every directory of every container.
const PARAMETERS: &[&str] = &[
    "all",
    "before",
    "details",
    "filters",
    "follow",
    "insertDefaults",
    "limit",
    "registryAuthFrom",
    "rollback",
    "scope",
    "since",
    "status",
    "stderr",
    "stdout",
    "tail",
    "timestamps",
    "until",
    "verbose",
    "version",
];
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'_');

const PATH_BYTES_MAX: usize = 1024;
const QUERY_BYTES_MAX: usize = 12 << 10;
/// Large enough for the largest config in base64.
const BODY_BYTES_MAX: usize = 1536 << 10;
/// Maximum number of values of one filter. Clients list the tasks of many services at once.
const FILTER_VALUES_MAX: usize = 256;
const FILTER_VALUE_BYTES_MAX: usize = 512;
/// Maximum number of values of one filter that have the operators of a regular expression.
const FILTER_PATTERNS_MAX: usize = 8;

/// Returns a request with a canonical path and query, only the [`HEADERS`], and no body.
pub(super) fn head(head: &Parts) -> Result<Request> {
    let (version, path) = decode_path(&head.uri);
    check("the path", path.len(), "bytes", PATH_BYTES_MAX)?;

    let mut uri = utf8_percent_encode(&path, ESCAPED_IN_PATH).to_string();
    // An Engine takes a path without a version for its own newest, and may reject ours.
    if full_path(&head.uri) != path {
        uri = format!("/v{version}{uri}");
    }
    if let Some(text) = head.uri.query() {
        uri = format!("{uri}?{}", query(text)?);
    }

    let mut request = http::Request::builder().method(&head.method).uri(uri);
    for name in HEADERS {
        if let Some(value) = head.headers.get(name) {
            request = request.header(name, value);
        }
    }
    let request = request.body(Body::empty());
    request.map_err(|error| Error::invalid(format!("invalid request: {error}")))
}

pub(super) async fn body(body: Body) -> Result<Bytes> {
    let bytes = read_bytes(body, BODY_BYTES_MAX).await?;
    check_json_size(&bytes)?;
    Ok(bytes)
}

fn query(text: &str) -> Result<String> {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let pairs = form_urlencoded::parse(text.as_bytes());
    for (key, mut value) in pairs.filter(|(key, _)| PARAMETERS.contains(&key.as_ref())) {
        if key == "filters" && !value.is_empty() {
            check_filters(&Filters::parse(&value)?)?;
            // This drops repeated keys, of which only the last has been checked.
            let parsed: Value = serde_json::from_str(&value).unwrap_or_default();
            value = parsed.to_string().into();
        }
        query.append_pair(&key, &value);
    }
    let query = query.finish();
    check("the query", query.len(), "bytes", QUERY_BYTES_MAX)?;
    Ok(query)
}

/// Bounds the filters of every route. An Engine takes the values of many for regular expressions,
/// which it compiles again for each object.
fn check_filters(filters: &Filters) -> Result<()> {
    for (key, values) in filters.entries() {
        let filter = format!("filter '{key:.64}'");
        check(&filter, values.len(), "values", FILTER_VALUES_MAX)?;
        for value in values {
            check(
                &filter,
                value.len(),
                "bytes in a value",
                FILTER_VALUE_BYTES_MAX,
            )?;
        }

        // Label filters are compared literally.
        if matches!(key.as_str(), "label" | "node.label") {
            continue;
        }
        let patterns = values
            .iter()
            .filter(|value| value.contains(['\\', '[', '(', '*', '+', '?', '|']));
        check(&filter, patterns.count(), "patterns", FILTER_PATTERNS_MAX)?;

        // Counted repetitions and Unicode classes compile to large programs, so none are allowed.
        let costly = values.iter().filter(|value| {
            ["{", r"\p", r"\P"]
                .iter()
                .any(|operator| value.contains(operator))
        });
        check(&filter, costly.count(), r"patterns with {N} or \p", 0)?;
    }
    Ok(())
}

fn check(what: &str, count: usize, unit: &str, max: usize) -> Result<()> {
    if count > max {
        return Err(Error::invalid(format!(
            "{what} has {count} {unit}: the limit for this role is {max}"
        )));
    }
    Ok(())
}
