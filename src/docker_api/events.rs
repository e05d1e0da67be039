//! Cluster events: a watch on the local manager, converted to Docker's format and buffered.
//!
//! At startup, the buffer is refilled from the raft log. The log has neither the previous versions
//! of objects nor the times of removals, so both are inferred from the preceding events.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::sync::{broadcast, watch};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::filters::Filters;
use super::models::{self, Fields, Writer};
use super::state::LocalNode;
use crate::api::pair;
use crate::api::types::control_client::ControlClient;
use crate::api::types::object::Object;
use crate::api::types::watch_client::WatchClient;
use crate::api::types::watch_request::WatchEntry;
use crate::api::types::{
    Annotations, ListClustersRequest, Version, WatchActionKind, WatchMessage, WatchRequest,
    service_spec, watch_message,
};
use crate::api::versions::{former_name, is_hidden};
use crate::api::{naming, time};
use crate::services::model::workload::Phase;
use crate::services::rpc::control::METADATA_APPLIED_INDEX;

/// The number of past events kept for `?since=`, and the most that a subscriber may fall behind.
const CAPACITY: usize = 1024;
/// The number of raft log entries that are searched for past events.
const REPLAY_ENTRIES: u64 = 2048;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The event types that a manager emits.
const SWARM_KINDS: [&str; 5] = ["node", "service", "network", "secret", "config"];
/// The other event types, which only an Engine emits but clients may use as filter keys.
const ENGINE_KINDS: [&str; 5] = ["container", "image", "volume", "plugin", "daemon"];

/// An object's values, such as `replicas`, that events report as `KEY.old` and `KEY.new`.
type TrackedValues = BTreeMap<&'static str, String>;

/// Recent events, and the subscribers to new ones.
pub(crate) struct EventLog {
    recent: Mutex<VecDeque<Arc<Event>>>,
    /// Replaced to disconnect all subscribers. Lock order: `recent` first.
    subscribers: Mutex<broadcast::Sender<Arc<Event>>>,
}

impl EventLog {
    pub(crate) fn new() -> EventLog {
        EventLog {
            recent: Mutex::default(),
            subscribers: Mutex::new(broadcast::Sender::new(CAPACITY)),
        }
    }

    /// Returns the buffered events and a receiver that continues exactly after them.
    pub(crate) fn subscribe(&self) -> (VecDeque<Arc<Event>>, broadcast::Receiver<Arc<Event>>) {
        let recent = self.recent.lock();
        (recent.clone(), self.subscribers.lock().subscribe())
    }

    fn push(&self, event: Arc<Event>) {
        let mut recent = self.recent.lock();
        if recent.len() == CAPACITY {
            recent.pop_front();
        }
        recent.push_back(event.clone());
        let _ = self.subscribers.lock().send(event);
    }

    /// Disconnects all subscribers and forgets the past events, because the next ones are lost.
    /// Otherwise `?since=` would return the events on both sides of the gap as one sequence.
    fn reset(&self) {
        let mut recent = self.recent.lock();
        recent.clear();
        *self.subscribers.lock() = broadcast::Sender::new(CAPACITY);
    }

    /// Records events whenever the node is a manager. An interrupted watch resumes from the last
    /// version that it delivered. If the raft log no longer reaches back that far, subscribers are
    /// disconnected, since they would miss events.
    pub(crate) async fn record(self: Arc<Self>, mut node: watch::Receiver<LocalNode>) {
        let mut recorder = Recorder::default();
        loop {
            let Ok(channel) = node.borrow_and_update().state.channel() else {
                if node.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let result = recorder.run(&self, &channel).await;
            tracing::debug!(?result, "event watch ended");
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                Ok(()) = node.changed() => {}
            }
        }
    }
}

/// The progress of recording one cluster's events.
#[derive(Default)]
struct Recorder {
    cluster_id: String,
    /// The raft index up to which changes have been recorded.
    index: u64,
    /// The time of the latest event.
    latest_time: Timestamp,
    /// The last seen values of each node and service, by ID.
    tracked: HashMap<String, TrackedValues>,
    /// Whether events were lost, and the subscribers have yet to be disconnected.
    has_gap: bool,
}

impl Recorder {
    /// Records events until the watch ends.
    async fn run(&mut self, log: &EventLog, channel: &Channel) -> Result<(), Status> {
        let (cluster_id, applied_index) = cluster_id_and_applied_index(channel).await?;

        // Subscribers learn of a gap only now that its end is known. A client that reconnected
        // earlier would miss the changes up to `applied_index`, which count as past events.
        if std::mem::take(&mut self.has_gap) {
            log.reset();
        }

        let mut replay_end = 0;
        // On first contact with a cluster, start with the recent changes in its raft log.
        if cluster_id != self.cluster_id {
            let index = replay_start(channel, applied_index).await;
            *self = Recorder {
                cluster_id,
                index,
                ..Default::default()
            };
            replay_end = applied_index;
        }

        // Recovery from a backup can shorten the raft log.
        self.index = self.index.min(applied_index);
        let result = self.follow(log, channel, replay_end).await;
        // Skip the past events even if replaying them failed, so that they cannot block new ones.
        self.index = self.index.max(replay_end);

        // The changes to resume from are no longer available, so start afresh in the next run.
        if let Err(error) = &result
            && error.code() == Code::OutOfRange
        {
            tracing::warn!(%error, "cannot resume event watch");
            *self = Recorder {
                has_gap: true,
                ..Default::default()
            };
        }
        result
    }

    /// Records the changes after `self.index`. Those up to `replay_end` are marked as replayed.
    async fn follow(
        &mut self,
        log: &EventLog,
        channel: &Channel,
        replay_end: u64,
    ) -> Result<(), Status> {
        let mut stream = watch_from(channel, self.index).await?;
        while let Some(message) = stream.message().await? {
            self.index = message.version.map_or(self.index, |version| version.index);
            for change in message.events {
                let object = change.object.as_ref().and_then(|o| o.object.as_ref());
                if let Some(Object::Node(node)) = object
                    && pair::engine_id(node).is_some()
                {
                    // This `swarmd` is paired with an Engine, and clients see only the Engine's
                    // node. Also drop the `swarmd` node's events from before the pairing.
                    log.recent.lock().retain(|event| event.id != node.id);
                    self.tracked.remove(&node.id);
                } else if let Some(event) = self.convert(change, self.index <= replay_end) {
                    log.push(Arc::new(event));
                }
            }
        }
        Ok(())
    }

    /// Converts a change to an event, and remembers the object's values for its next change.
    fn convert(&mut self, change: watch_message::Event, replayed: bool) -> Option<Event> {
        let mut action = change.action();
        let mut object = change.object?.object?;
        if let Some(annotations) = hidden_version(&mut object) {
            // A removed secret or config may be kept, hidden, for a rollback. Clients get the
            // `remove` event when it becomes hidden, and none when it is finally deleted.
            if action != WatchActionKind::WatchActionUpdate {
                return None;
            }
            action = WatchActionKind::WatchActionRemove;
            annotations.name = former_name(&annotations.labels)?.clone();
        }

        let after = tracked_values(&object);
        let name = |annotations: Option<Annotations>| annotations.unwrap_or_default().name;
        let (kind, name, id, meta) = match object {
            Object::Node(o) => ("node", naming::node_name(&o), o.id, o.meta),
            Object::Service(o) => ("service", name(o.spec?.annotations), o.id, o.meta),
            Object::Network(o) => ("network", name(o.spec?.annotations), o.id, o.meta),
            Object::Secret(o) => ("secret", name(o.spec?.annotations), o.id, o.meta),
            Object::Config(o) => ("config", name(o.spec?.annotations), o.id, o.meta),
            _ => return None,
        };

        // Docker's events list the changed values. If the change lacks the old object, compare with
        // the values last seen.
        let last_seen = self.tracked.remove(&id);
        let old = change.old_object.and_then(|old| old.object);
        let before = old.as_ref().map(tracked_values).or(last_seen);
        let mut attributes = before
            .map(|before| differences(&before, &after))
            .unwrap_or_default();
        attributes.insert("name".into(), name);
        if action != WatchActionKind::WatchActionRemove && !after.is_empty() {
            self.tracked.insert(id.clone(), after);
        }

        let updated_at = meta?.updated_at.unwrap_or_else(time::now);
        let (action, time) = match action {
            WatchActionKind::WatchActionCreate => ("create", updated_at),
            WatchActionKind::WatchActionUpdate => ("update", updated_at),
            // The time of a past removal is unknown. It was no earlier than the object's last
            // update or the previous event.
            WatchActionKind::WatchActionRemove if replayed => (
                "remove",
                std::cmp::max_by_key(updated_at, self.latest_time, time::timestamp_nanos),
            ),
            WatchActionKind::WatchActionRemove => ("remove", time::now()),
            WatchActionKind::WatchActionUnknown => return None,
        };
        self.latest_time = time;

        Some(Event {
            kind,
            action,
            id,
            attributes,
            time,
            replayed,
        })
    }
}

/// Returns the annotations of a removed secret or config that stays for a rollback.
fn hidden_version(object: &mut Object) -> Option<&mut Annotations> {
    let annotations = match object {
        Object::Secret(secret) => secret.spec.as_mut()?.annotations.as_mut()?,
        Object::Config(config) => config.spec.as_mut()?.annotations.as_mut()?,
        _ => return None,
    };
    is_hidden(&annotations.labels).then_some(annotations)
}

/// Returns the cluster's ID and the leader's applied index.
async fn cluster_id_and_applied_index(channel: &Channel) -> Result<(String, u64), Status> {
    let mut control = ControlClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let response = control
        .list_clusters(ListClustersRequest::default())
        .await?;
    let index = response.metadata().get(METADATA_APPLIED_INDEX);
    let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
    let id = response
        .into_inner()
        .clusters
        .pop()
        .map(|cluster| cluster.id);
    id.zip(index)
        .ok_or_else(|| Status::unavailable("cluster is not initialized yet"))
}

/// Finds the oldest index within [`REPLAY_ENTRIES`] of `applied_index` that has not been compacted,
/// by binary search.
async fn replay_start(channel: &Channel, applied_index: u64) -> u64 {
    let mut low = applied_index.saturating_sub(REPLAY_ENTRIES);
    let mut high = applied_index;
    let mut probe = low;
    while low < high {
        if watch_from(channel, probe).await.is_ok() {
            high = probe;
        } else {
            low = probe + 1;
        }
        probe = low.midpoint(high);
    }
    high
}

async fn watch_from(channel: &Channel, index: u64) -> Result<Streaming<WatchMessage>, Status> {
    use WatchActionKind::*;
    let action = WatchActionCreate as i32 | WatchActionUpdate as i32 | WatchActionRemove as i32;
    let entry = |kind: &str| WatchEntry {
        kind: kind.into(),
        action,
        filters: Vec::new(),
    };
    let request = WatchRequest {
        entries: SWARM_KINDS.map(entry).into(),
        resume_from: Some(Version { index }),
        include_old_object: true,
    };
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    Ok(client.watch(request).await?.into_inner())
}

/// A change to a node, service, network, secret or config.
pub(crate) struct Event {
    kind: &'static str,
    action: &'static str,
    id: String,
    attributes: BTreeMap<String, String>,
    time: Timestamp,
    /// Whether the change happened before recording began.
    pub replayed: bool,
}

impl Event {
    /// Returns the time of the change in nanoseconds since 1970.
    pub(crate) fn nanos(&self) -> i128 {
        time::timestamp_nanos(&self.time)
    }

    /// Returns whether the event passes `filters`. As in Docker, a filter such as `service=web`
    /// compares ID and name prefixes regardless of the event's type.
    pub(crate) fn matches(&self, filters: &Filters) -> bool {
        let name = self.attributes.get("name").map_or("", String::as_str);
        let is_actor = |value: &str| self.id.starts_with(value) || name.starts_with(value);
        filters.allows("type", self.kind)
            && filters.allows("event", self.action)
            && filters.allows("scope", "swarm")
            && filters.labels_match("label", &self.attributes)
            && SWARM_KINDS
                .iter()
                .chain(&ENGINE_KINDS)
                .all(|key| filters.unset_or_any(key, is_actor))
    }
}

impl Fields for Event {
    fn write_fields(&self, w: &mut Writer) {
        w.always("Type", &self.kind);
        w.always("Action", &self.action);
        w.object("Actor", |w| {
            w.always("ID", &self.id);
            w.always("Attributes", &self.attributes);
        });
        w.always("scope", &"swarm");
        w.always("time", &self.time.seconds);
        w.always("timeNano", &i64::try_from(self.nanos()).unwrap_or(i64::MAX));
    }
}

/// Returns `KEY.old` and `KEY.new` for each value that has changed.
fn differences(before: &TrackedValues, after: &TrackedValues) -> BTreeMap<String, String> {
    let mut attributes = BTreeMap::new();
    for (key, new) in after {
        let old = before.get(key);
        if old != Some(new) {
            attributes.extend(old.map(|old| (format!("{key}.old"), old.clone())));
            attributes.insert(format!("{key}.new"), new.clone());
        }
    }
    attributes
}

/// Returns the values whose changes Docker reports in an event's attributes.
fn tracked_values(object: &Object) -> TrackedValues {
    let mut values = BTreeMap::new();
    let mut set = |key, value: Option<&str>| values.extend(value.map(|value| (key, value.into())));
    match object {
        Object::Node(node) => {
            let spec = node.spec.as_ref();
            let manager = node.manager_status.as_ref();
            set(
                "availability",
                spec.map(|spec| models::AVAILABILITY.name(spec.availability)),
            );
            set("role", Some(models::ROLE.name(pair::effective_role(node))));
            let state = node.status().state;
            set("state", Some(models::NODE_STATE.name(state)));
            set("leader", manager.map(|m| m.leader.to_string()).as_deref());
            set(
                "reachability",
                manager.map(|m| models::REACHABILITY.name(m.reachability)),
            );
        }
        Object::Service(service) => {
            let spec = service.spec.as_ref();
            let container = models::container_of(spec.and_then(|spec| spec.task.as_deref()));
            set("image", container.map(|container| container.image.as_str()));
            if let Some(service_spec::Mode::Replicated(mode)) = spec.and_then(|spec| spec.mode) {
                set("replicas", Some(&mode.replicas.to_string()));
            }

            if let Some(update) = &service.update_status
                && Phase::of(service) != Phase::Unchanged
            {
                set("updatestate", Some(models::UPDATE_STATE.name(update.state)));
            }
        }
        _ => {}
    }
    values
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::Cluster;
    use crate::identity::testutil::TestCluster;
    use crate::identity::tls::connect::control_channel;
    use crate::services::rpc::control::{ControlOptions, ControlService};
    use crate::services::rpc::watch::WatchService;
    use crate::services::testutil::group::FakeGroup;
    use crate::storage::testutil::TestStore;

    /// Serves the Control and Watch services. Each watch ends as soon as it is established.
    fn serve(store: &TestStore) -> Channel {
        let security = TestCluster::new().node("manager", Role::Manager).security;
        let options = ControlOptions::default();
        let control = ControlService::new(store.store(), security, FakeGroup::new(1), options);
        let stopped = CancellationToken::new();
        stopped.cancel();
        let routes = control
            .routes()
            .add_service(WatchService::new(store.store(), stopped).server());

        let socket = store.path().with_file_name("control.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let incoming = futures::stream::poll_fn(move |cx| {
            let accepted = listener.poll_accept(cx);
            accepted.map(|result| Some(result.map(|(stream, _)| stream)))
        });
        let server = tonic::transport::Server::builder().add_routes(routes);
        tokio::spawn(server.serve_with_incoming(incoming));
        control_channel(&socket)
    }

    #[tokio::test]
    async fn subscribers_are_disconnected_when_events_are_lost() {
        let store = TestStore::new();
        let cluster = Cluster {
            id: "cluster".into(),
            ..Cluster::default()
        };
        store.update(|tx| tx.create(cluster)).await.unwrap();
        let channel = serve(&store);
        let log = EventLog::new();
        let (_, mut subscriber) = log.subscribe();

        // The recorder is at index 0, which the raft log no longer reaches.
        let mut recorder = Recorder {
            cluster_id: "cluster".into(),
            ..Recorder::default()
        };
        store.proposer().compact(store.applied());
        let status = recorder.run(&log, &channel).await.unwrap_err();
        assert_eq!(status.code(), Code::OutOfRange, "{status}");

        recorder.run(&log, &channel).await.unwrap_err();
        assert!(matches!(
            subscriber.try_recv(),
            Err(broadcast::error::TryRecvError::Closed)
        ));
    }
}
