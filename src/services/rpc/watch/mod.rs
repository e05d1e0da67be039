//! The Watch API: committed changes, streamed from the local store of any manager.
//!
//! Each message holds the matching changes of one transaction and its raft index as the version. A
//! client can resume from a version on any manager whose raft log still reaches back to it. The
//! response metadata `swarm-applied-index` gives the version after which the stream starts.
//!
//! A stream never ends silently:
//!
//! | Code | Cause |
//! |---|---|
//! | `RESOURCE_EXHAUSTED` | the client fell too far behind; resume from the last version |
//! | `UNAVAILABLE` | the manager is stopping or cannot read its raft log; resume on another one |
//! | `OUT_OF_RANGE` | this manager's log lacks the next changes; try another, or list again |
//! | `INVALID_ARGUMENT` | the version is ahead of this manager; resume on the leader |

mod filter;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use prometheus::{IntCounter, IntGauge};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use self::filter::{Filter, action_bit};
use crate::api::types::watch_server::{Watch, WatchServer};
use crate::api::types::{
    Object, Secret, Version, WatchMessage, WatchRequest, object, watch_message,
};
use crate::runtime::STALL_TIMEOUT;
use crate::services::rpc::control::{METADATA_APPLIED_INDEX, without_data};
use crate::storage::metrics::registered;
use crate::storage::store::proposal::HistoryError;
use crate::storage::{Action, AnyObject, Change, Gap, RecvError, ResumeError, ResumedWatch, Store};

/// Maximum filters (`WatchEntry`) per request. Every change is compared with each of them.
const ENTRIES_MAX: usize = 1024;
/// Time for a follower to reach a version that the client saw on another manager.
const CATCH_UP_TIMEOUT: Duration = STALL_TIMEOUT;
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

static OPEN_STREAMS: LazyLock<Option<IntGauge>> = LazyLock::new(|| {
    registered(prometheus::register_int_gauge!(
        "swarm_watch_streams",
        "Open watch streams"
    ))
});

static LAGGED_STREAMS: LazyLock<Option<IntCounter>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter!(
        "swarm_watch_lagged_total",
        "Watch streams that were closed because the client fell behind"
    ))
});

/// The `Watch` gRPC service.
#[derive(Clone)]
pub(crate) struct WatchService {
    store: Store,
    stop: CancellationToken,
}

impl WatchService {
    /// Creates a service whose streams end when `stop` is cancelled.
    pub(crate) fn new(store: Store, stop: CancellationToken) -> WatchService {
        LazyLock::force(&OPEN_STREAMS);
        LazyLock::force(&LAGGED_STREAMS);
        WatchService { store, stop }
    }

    pub(crate) fn server(&self) -> WatchServer<WatchService> {
        WatchServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<WatchMessage, Status>>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        if request.entries.len() > ENTRIES_MAX {
            return Err(Status::invalid_argument(format!(
                "a watch can have at most {ENTRIES_MAX} entries"
            )));
        }
        let filters: Vec<Filter> = request
            .entries
            .into_iter()
            .map(Filter::new)
            .collect::<Result<_, _>>()?;
        let interests: Vec<_> = filters.iter().map(Filter::interest).collect();

        // The client may have seen its version on a manager that is ahead of this one.
        let version = request
            .resume_from
            .map_or_else(|| self.store.applied(), |version| version.index);
        let started = tokio::time::Instant::now();
        while self.store.applied() < version && started.elapsed() < CATCH_UP_TIMEOUT {
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }

        let changes = self.store.watch_from(version, &interests).await;
        let watcher = Watcher {
            changes: changes.map_err(|error| to_status(error, version))?,
            filters,
            include_old: request.include_old_object,
            version,
            stop: self.stop.clone(),
        };
        OPEN_STREAMS.iter().for_each(IntGauge::inc);
        let messages = stream::try_unfold(watcher, |mut watcher| async move {
            Ok(Some((watcher.next().await?, watcher)))
        });

        // The empty first message tells the client that the watch is established.
        let mut response = Response::new(
            stream::iter([Ok(WatchMessage::default())])
                .chain(messages)
                .boxed(),
        );
        response
            .metadata_mut()
            .insert(METADATA_APPLIED_INDEX, version.into());
        Ok(response)
    }
}

/// The state of one watch stream.
struct Watcher {
    changes: ResumedWatch,
    filters: Vec<Filter>,
    /// Whether update events also carry the object as it was before the update.
    include_old: bool,
    /// Index up to which all matching changes have been delivered.
    version: u64,
    stop: CancellationToken,
}

impl Watcher {
    async fn next(&mut self) -> Result<WatchMessage, Status> {
        loop {
            let batch = self.stop.run_until_cancelled(self.changes.recv()).await;
            let batch = batch
                .unwrap_or(Err(RecvError::Closed.into()))
                .map_err(|error| to_status(error, self.version))?;
            self.version = batch.index;

            let events: Vec<_> = batch
                .changes
                .iter()
                .filter_map(|change| self.matching_event(change))
                .collect();
            if !events.is_empty() {
                return Ok(WatchMessage {
                    events,
                    version: Some(Version { index: batch.index }),
                });
            }
        }
    }

    fn matching_event(&self, change: &Change) -> Option<watch_message::Event> {
        if !self.filters.iter().any(|filter| filter.matches(change)) {
            return None;
        }
        to_event(change, self.include_old)
    }
}

/// Returns a change as a client sees it, or `None` if clients must not see its object.
pub(crate) fn to_event(change: &Change, include_old: bool) -> Option<watch_message::Event> {
    if change.get::<Secret>().is_some_and(|secret| secret.internal) {
        return None;
    }

    let old_object = if include_old && change.action == Action::Update {
        change.old.as_ref().map(to_wire)
    } else {
        None
    };
    Some(watch_message::Event {
        action: action_bit(change.action),
        object: Some(to_wire(&change.object)),
        old_object,
    })
}

impl Drop for Watcher {
    fn drop(&mut self) {
        OPEN_STREAMS.iter().for_each(IntGauge::dec);
    }
}

fn to_status(error: ResumeError, version: u64) -> Status {
    let message = format!("cannot watch from version {version}: {error}");
    match error {
        ResumeError::Live(RecvError::Lagged(Gap::Snapshot(index))) => {
            Status::out_of_range(format!(
                "watch closed: this manager caught up from a snapshot, and lacks the changes between \
             versions {version} and {index}; list the objects again"
            ))
        }
        ResumeError::Live(RecvError::Lagged(Gap::Overflow(_))) => {
            LAGGED_STREAMS.iter().for_each(IntCounter::inc);
            Status::resource_exhausted(format!(
                "watch closed: the client fell too far behind; resume from version {version}"
            ))
        }
        ResumeError::Live(RecvError::Closed) => Status::unavailable(format!(
            "watch closed: the manager is stopping; resume from version {version}"
        )),
        ResumeError::History(HistoryError::Compacted) => Status::out_of_range(message),
        ResumeError::History(HistoryError::OutOfBounds | HistoryError::OutOfOrder) => {
            Status::invalid_argument(message)
        }
        ResumeError::History(_) => Status::unavailable(message),
    }
}

fn to_wire(stored: &AnyObject) -> Object {
    use object::Object as Wire;
    let object = match stored {
        AnyObject::Cluster(object) => Wire::Cluster((**object).clone()),
        AnyObject::Config(object) => Wire::Config((**object).clone()),
        AnyObject::Extension(object) => Wire::Extension((**object).clone()),
        AnyObject::Network(object) => Wire::Network((**object).clone()),
        AnyObject::Node(object) => Wire::Node((**object).clone()),
        AnyObject::Resource(object) => Wire::Resource((**object).clone()),
        AnyObject::Secret(object) => Wire::Secret(without_data(object)),
        AnyObject::Service(object) => Wire::Service((**object).clone()),
        AnyObject::Task(object) => Wire::Task((**object).clone()),
        AnyObject::Volume(object) => Wire::Volume((**object).clone()),
    };
    Object {
        object: Some(object),
    }
}
