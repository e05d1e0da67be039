//! Builders of successful HTTP responses.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use http::StatusCode;
use http::header::CONTENT_TYPE;

use crate::api::list::Pages;
use crate::docker_api::error::Result;
use crate::docker_api::models::ToJson;

pub const JSON: &str = "application/json";

/// Returns status 200 without a body.
pub fn empty() -> Response {
    StatusCode::OK.into_response()
}

pub fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Returns status 200 with a JSON body.
pub fn json(value: &dyn ToJson) -> Response {
    ([(CONTENT_TYPE, JSON)], line(value)).into_response()
}

/// Returns status 201 with a JSON body.
pub fn created(value: &dyn ToJson) -> Response {
    (StatusCode::CREATED, json(value)).into_response()
}

/// Returns a JSON array of the items in `pages`. An error in the first two pages is returned. Later
/// pages are fetched as the client reads, and an error then closes the connection mid-array.
pub async fn array<T: ToJson + Send + 'static>(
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
pub fn retain<T: 'static>(pages: Pages<T>, keep: impl Fn(&T) -> bool + Send + 'static) -> Pages<T> {
    pages
        .map_ok(move |page| page.into_iter().filter(&keep).collect())
        .boxed()
}

/// Returns status 200 with a chunked body. The stream is dropped when the client disconnects.
pub fn streamed(content_type: &'static str, chunks: BoxStream<'static, Vec<u8>>) -> Response {
    let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
    ([(CONTENT_TYPE, content_type)], body).into_response()
}

/// Encodes a value as JSON with a trailing newline.
pub fn line(value: &dyn ToJson) -> Vec<u8> {
    let mut line = value.to_json();
    line.push(b'\n');
    line
}
