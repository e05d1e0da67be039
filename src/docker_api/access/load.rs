//! The limits of one listener on its requests in flight, and on the rate of its writes.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use http::header::CONTENT_LENGTH;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::docker_api::error::{Error, Result};

/// Time for which a request waits for a place, because the Docker CLI does not retry.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time in which a response must begin, and then in which it must be read unless it is a stream.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most of a response that is handed to its connection at once.
const CHUNK_BYTES: usize = 16 << 10;

const WRITE_BYTES_PER_SECOND: f64 = (512 << 10) as f64;
/// The size at which a small write is counted, which makes 32 of them a second.
const WRITE_BYTES_MIN: usize = 16 << 10;
/// The time whose writes can be made at once after a pause.
const WRITE_BURST: Duration = Duration::from_secs(16);

/// The places for one kind of request.
pub(super) struct Places {
    kind: &'static str,
    count: usize,
    free: Arc<Semaphore>,
}

impl Places {
    pub(super) fn new(kind: &'static str, count: usize) -> Places {
        let free = Arc::new(Semaphore::new(count));
        Places { kind, count, free }
    }

    /// Waits for a place, or fails with status 429.
    pub(super) async fn take(&self) -> Result<OwnedSemaphorePermit> {
        let Places { kind, count, free } = self;
        match tokio::time::timeout(QUEUE_TIMEOUT, free.clone().acquire_owned()).await {
            Ok(Ok(place)) => Ok(place),
            _ => Err(Error::new(
                StatusCode::TOO_MANY_REQUESTS,
                format!(
                    "too many {kind} on this listener: the limit is {count} at once; try again"
                ),
            )),
        }
    }
}

/// A limit on the rate of writes. It holds the time until which the earlier ones have used it up.
pub(super) struct WriteRate(Mutex<Instant>);

impl WriteRate {
    pub(super) fn new() -> WriteRate {
        WriteRate(Mutex::new(Instant::now()))
    }

    /// Waits until a write of this size is within the rate.
    pub(super) async fn admit(&self, bytes: usize) {
        let cost = bytes.max(WRITE_BYTES_MIN) as f64 / WRITE_BYTES_PER_SECOND;
        let now = Instant::now();
        let backlog = {
            let mut used_until = self.0.lock();
            *used_until = now.max(*used_until) + Duration::from_secs_f64(cost);
            *used_until - now
        };
        if backlog > WRITE_BURST {
            tokio::time::sleep(backlog - WRITE_BURST).await;
        }
    }
}

/// Makes a stream keep its place until it ends or its client leaves.
pub(super) fn hold_while_open(response: Response, place: OwnedSemaphorePermit) -> Response {
    response.map(|body| {
        Body::from_stream(body.into_data_stream().inspect(move |_| {
            let _held = &place;
        }))
    })
}

/// Makes a response keep its place until the client has read it, so that the places also bound the
/// memory of unread responses. One that is not read within [`RESPONSE_TIMEOUT`] breaks off.
pub(super) fn hold_until_read(mut response: Response, place: OwnedSemaphorePermit) -> Response {
    if let Some(bytes) = response.body().size_hint().exact() {
        if bytes <= CHUNK_BYTES as u64 {
            return response;
        }
        response.headers_mut().insert(CONTENT_LENGTH, bytes.into());
    }
    response.map(|body| {
        let (sender, chunks) = mpsc::channel(1);
        let sending = tokio::spawn(async move {
            let _held = place;
            tokio::time::timeout(RESPONSE_TIMEOUT, send_chunks(body, sender)).await?
        });
        // The last item is the task's result, so a body cannot end early without an error.
        let end = async { sending.await?.map(|()| Bytes::new()) };
        Body::from_stream(
            ReceiverStream::new(chunks)
                .map(anyhow::Ok)
                .chain(stream::once(end)),
        )
    })
}

async fn send_chunks(body: Body, sender: mpsc::Sender<Bytes>) -> anyhow::Result<()> {
    let mut frames = body.into_data_stream();
    while let Some(frame) = frames.try_next().await? {
        for chunk in frame.chunks(CHUNK_BYTES) {
            // A slice would keep the whole frame in memory.
            sender.send(Bytes::copy_from_slice(chunk)).await?;
        }
    }
    Ok(())
}
