//! Builders of successful HTTP responses.

use std::io;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use http::StatusCode;
use http::header::CONTENT_TYPE;

use crate::api::list::Pages;
use crate::docker_api::error::Result;
use crate::docker_api::models::ToJson;
use crate::docker_api::request::{ApiVersion, Call};

const JSON: &str = "application/json";
const JSON_LINES: &str = "application/jsonl";
/// RFC 7464: each line begins with a record separator.
const JSON_SEQUENCE: &str = "application/json-seq";

/// Adds the headers that every response of Docker has, unless the Engine has set them.
pub(crate) fn with_version_headers(mut response: Response) -> Response {
    let server = concat!("Docker/", env!("CARGO_PKG_VERSION"), " (linux)");
    let version = ApiVersion::MAX.to_string();
    for (name, value) in [
        ("api-version", version.as_str()),
        ("server", server),
        ("ostype", "linux"),
        ("docker-experimental", "false"),
    ] {
        if let Ok(value) = http::HeaderValue::from_str(value) {
            response.headers_mut().entry(name).or_insert(value);
        }
    }
    response
}

/// Returns status 200 without a body.
pub(crate) fn empty() -> Response {
    StatusCode::OK.into_response()
}

pub(crate) fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Returns status 200 with a JSON body.
pub(crate) fn json(value: &dyn ToJson) -> Response {
    ([(CONTENT_TYPE, JSON)], line(value)).into_response()
}

/// Returns status 201 with a JSON body.
pub(crate) fn created(value: &dyn ToJson) -> Response {
    (StatusCode::CREATED, json(value)).into_response()
}

/// Returns a JSON array of the items in `pages`. An error in the first two pages is returned. Later
/// pages are fetched as the client reads, and an error then closes the connection mid-array.
pub(crate) async fn array<T: ToJson + Send + 'static>(
    pages: impl Stream<Item = tonic::Result<Vec<T>>> + Send + 'static,
) -> Result<Response> {
    let mut pages = pages.fuse().boxed();
    let first = pages.try_next().await?.unwrap_or_default();
    let Some(second) = pages.try_next().await? else {
        return Ok(json(&first));
    };

    let mut separator = None;
    let items = stream::iter([Ok(first), Ok(second)])
        .chain(pages)
        .map_ok(move |page| {
            let mut chunk = Vec::new();
            for item in page {
                chunk.extend(separator.replace(b',')); // No comma before the first item.
                item.write_json(&mut chunk);
            }
            chunk
        });

    let text = |text: &str| stream::iter([Ok(Vec::from(text))]);
    let body = Body::from_stream(text("[").chain(items).chain(text("]\n")));
    Ok(([(CONTENT_TYPE, JSON)], body).into_response())
}

/// Keeps only the objects that satisfy `keep` in each page.
pub(crate) fn retain<T: 'static>(
    pages: Pages<T>,
    keep: impl Fn(&T) -> bool + Send + 'static,
) -> Pages<T> {
    pages
        .map_ok(move |page| page.into_iter().filter(&keep).collect())
        .boxed()
}

/// Returns status 200 with a chunked body. The stream is dropped when the client disconnects.
pub(crate) fn streamed(
    content_type: &'static str,
    chunks: BoxStream<'static, Vec<u8>>,
) -> Response {
    let body = Body::from_stream(chunks.map(Ok::<_, !>));
    ([(CONTENT_TYPE, content_type)], body).into_response()
}

/// Streams lines of JSON in the format that the request's `Accept` header prefers. An error closes
/// the connection without ending the body, which clients report as a failure.
pub(crate) fn json_stream(call: &Call, lines: BoxStream<'static, io::Result<Vec<u8>>>) -> Response {
    let default = if call.version.at_least(52) {
        JSON_LINES
    } else {
        JSON
    };

    let mut best = (default, 0.0);
    for offer in [JSON_LINES, "application/x-ndjson", JSON_SEQUENCE] {
        for accepted in call.header("accept").replace(' ', "").split(',') {
            let (media_type, quality) = accepted.split_once(";q=").unwrap_or((accepted, "1"));
            let quality: f32 = quality.parse().unwrap_or_default();
            if media_type == offer && quality > best.1 {
                best = (offer, quality);
            }
        }
    }

    let separator: &[u8] = if best.0 == JSON_SEQUENCE {
        b"\x1e"
    } else {
        b""
    };
    let records = lines.map_ok(move |line| [separator, line.as_slice()].concat());
    ([(CONTENT_TYPE, best.0)], Body::from_stream(records)).into_response()
}

/// Encodes a value as JSON with a trailing newline.
pub(crate) fn line(value: &dyn ToJson) -> Vec<u8> {
    let mut line = value.to_json();
    line.push(b'\n');
    line
}
