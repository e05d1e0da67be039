//! The limits of one listener on its requests in flight.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use http::header::CONTENT_LENGTH;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::docker_api::error::{Error, Result};

/// Time for which a request waits for a place, because the Docker CLI does not retry.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time in which a response must begin, and for which it then waits for its client in total.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most of a response that is handed to its connection at once.
const CHUNK_BYTES: usize = 16 << 10;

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

/// Makes a stream keep its place until it ends or its client leaves.
pub(super) fn hold_while_open(response: Response, place: OwnedSemaphorePermit) -> Response {
    response.map(|body| {
        Body::from_stream(body.into_data_stream().inspect(move |_| {
            let _held = &place;
        }))
    })
}

/// Makes a response hold its concurrency permit until the client has read it, so that the permits
/// also bound the memory of unread responses. Sending is aborted after [`RESPONSE_TIMEOUT`].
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
            tokio::select! {
                result = send_chunks(body, &sender) => result,
                () = sender.closed() => Ok(()),
            }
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

async fn send_chunks(body: Body, sender: &mpsc::Sender<Bytes>) -> anyhow::Result<()> {
    let mut frames = body.into_data_stream();
    let mut time_left = RESPONSE_TIMEOUT;
    while let Some(frame) = frames.try_next().await? {
        for chunk in frame.chunks(CHUNK_BYTES) {
            let started = Instant::now();
            // A slice would keep the whole frame in memory.
            let chunk = Bytes::copy_from_slice(chunk);
            sender.send_timeout(chunk, time_left).await?;
            time_left = time_left.saturating_sub(started.elapsed());
        }
    }
    Ok(())
}
