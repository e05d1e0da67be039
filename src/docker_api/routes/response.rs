//! Successful responses.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures::stream::{self, BoxStream, StreamExt};
use http::StatusCode;
use http::header::CONTENT_TYPE;

use crate::docker_api::models::ToJson;

pub const JSON: &str = "application/json";
/// The number of objects in one chunk of a long list.
const CHUNK_LEN: usize = 64;

/// Returns status 200 without a body.
pub fn empty() -> Response {
    StatusCode::OK.into_response()
}

/// Returns status 204.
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

/// Returns a JSON array. Long lists are encoded as the client reads them, so their text is never
/// held in memory.
pub fn array<T: ToJson + Send + 'static>(items: Vec<T>) -> Response {
    if items.len() <= CHUNK_LEN {
        return json(&items);
    }
    let (mut items, mut separator) = (items.into_iter(), b'[');
    let chunks = std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        for item in items.by_ref().take(CHUNK_LEN) {
            chunk.push(std::mem::replace(&mut separator, b','));
            item.write_json(&mut chunk);
        }
        (!chunk.is_empty()).then_some(chunk)
    });
    streamed(JSON, stream::iter(chunks.chain([b"]\n".to_vec()])).boxed())
}

/// Returns status 200 with a chunked body. The stream is dropped when the client disconnects.
pub fn streamed(content_type: &'static str, chunks: BoxStream<'static, Vec<u8>>) -> Response {
    let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
    ([(CONTENT_TYPE, content_type)], body).into_response()
}

/// Encodes a value with a trailing newline.
pub fn line(value: &dyn ToJson) -> Vec<u8> {
    let mut line = value.to_json();
    line.push(b'\n');
    line
}
