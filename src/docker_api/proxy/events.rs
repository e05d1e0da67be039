//! `/events` as one stream of cluster events and Engine events.

use std::future::ready;
use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use http::Method;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::backends::Backends;
use crate::docker_api::Result;
use crate::docker_api::request::Call;
use crate::docker_api::routes::response::json_stream;

const MAX_EVENT_BYTES: usize = 1 << 20;
/// The swarm API and the Engine both send their past events first, but neither marks where those
/// end. All events that arrive this soon after the start of the stream are therefore sorted by
/// time.
const REPLAY_WINDOW: Duration = Duration::from_millis(250);
/// Maximum size of the events that are held back for sorting, and the same for a limited role.
const MAX_REPLAY_BYTES: usize = 16 << 20;
const MAX_LIMITED_REPLAY_BYTES: usize = 512 << 10;

/// A stream of events, each a line of JSON. An error means that its source broke off.
type Events = BoxStream<'static, io::Result<String>>;

/// Merges the events of the cluster and the Engine into one stream. Fails if either refuses the
/// request.
pub(crate) async fn stream(backends: &Backends, request: Request) -> Result<Response> {
    let uri = request.uri().to_string();
    let call = Call::read(request).await?;

    let cluster = backends.swarm_request(Method::GET, &uri).await?;
    if !cluster.status().is_success() {
        return Ok(cluster);
    }
    let engine = backends.engine.stream(&uri).await?;
    if !engine.status().is_success() {
        return Ok(engine);
    }

    let cluster = lines(cluster.into_body());
    let engine = lines(engine.into_body());
    let max_bytes = match backends.api.context.actor.scope {
        Some(_) => MAX_LIMITED_REPLAY_BYTES,
        None => MAX_REPLAY_BYTES,
    };

    // Past events are sent only with `since` or `until`. With `until`, both streams end normally,
    // and each must be read to its end.
    let events = match (call.param("since"), call.param("until")) {
        ("", "") => until_either_ends(cluster, engine),
        (_, "") => sort_replay(until_either_ends(cluster, engine), max_bytes),
        _ => sort_replay(stream::select(cluster, engine).boxed(), max_bytes),
    };
    let lines = events.map_ok(|line| (line + "\n").into_bytes());
    Ok(json_stream(&call, lines.boxed()))
}

/// Splits a body into lines.
pub(crate) fn lines(body: Body) -> Events {
    let reader = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let lines = FramedRead::new(reader, LinesCodec::new_with_max_length(MAX_EVENT_BYTES));
    lines.map_err(io::Error::other).boxed()
}

/// Merges two streams until either ends, so that the client reconnects instead of missing events.
fn until_either_ends(first: Events, second: Events) -> Events {
    let mark_end = |events: Events| events.map(Some).chain(stream::iter([None]));
    stream::select(mark_end(first), mark_end(second))
        .scan((), |(), event| ready(event))
        .boxed()
}

/// Sorts the events that arrive within [`REPLAY_WINDOW`] and passes later ones through.
fn sort_replay(events: Events, max_bytes: usize) -> Events {
    let sorted = async move {
        let mut events = events.fuse();
        let mut replay = Vec::new();
        let deadline = Instant::now() + REPLAY_WINDOW;
        let mut bytes = 0;
        let mut failure = None;
        while bytes < max_bytes
            && let Ok(Some(event)) = timeout_at(deadline, events.next()).await
        {
            let Ok(event) = event else {
                failure = Some(event);
                break;
            };
            bytes += event.len();
            replay.push(event);
        }

        replay.sort_by_cached_key(|event| {
            serde_json::from_str::<Value>(event).ok()?["timeNano"].as_i64()
        });
        stream::iter(replay.into_iter().map(Ok).chain(failure)).chain(events)
    };
    stream::once(sorted).flatten().boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(times: &[i64]) -> Vec<String> {
        times
            .iter()
            .map(|time| format!("{{\"timeNano\":{time}}}"))
            .collect()
    }

    fn unending_stream(times: &[i64]) -> Events {
        stream::iter(events(times))
            .map(Ok)
            .chain(stream::pending())
            .boxed()
    }

    #[tokio::test(start_paused = true)]
    async fn replay_is_sorted_while_both_sources_stay_open() {
        let merged = until_either_ends(unending_stream(&[3, 4, 10]), unending_stream(&[1, 2, 5]));
        let replay: Vec<String> = sort_replay(merged, 1000)
            .take(6)
            .try_collect()
            .await
            .unwrap();
        assert_eq!(replay, events(&[1, 2, 3, 4, 5, 10]));
    }

    #[tokio::test(start_paused = true)]
    async fn replay_holds_back_only_so_many_bytes() {
        let replay = sort_replay(unending_stream(&[3, 2, 1]), 20).take(3);
        assert_eq!(
            replay.try_collect::<Vec<_>>().await.unwrap(),
            events(&[2, 3, 1])
        );
    }

    #[tokio::test]
    async fn merged_stream_fails_when_one_source_breaks_off() {
        let chunks = stream::iter([Ok("a\n"), Err(io::Error::other("gap"))]);
        let merged = until_either_ends(unending_stream(&[]), lines(Body::from_stream(chunks)));
        let mut sorted = sort_replay(merged, 1000);
        assert_eq!(sorted.next().await.unwrap().unwrap(), "a");
        assert!(sorted.next().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn merged_stream_ends_when_one_source_ends() {
        let merged = until_either_ends(unending_stream(&[]), lines(Body::from("a\nb\n")));
        assert_eq!(merged.try_collect::<Vec<_>>().await.unwrap(), ["a", "b"]);
    }
}
