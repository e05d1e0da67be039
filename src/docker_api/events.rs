//! Cluster events: a watch on the local manager, converted to Docker's format and buffered.
//!
//! At startup, the buffer is refilled from the raft log. The log has neither the previous versions
//! of objects nor the times of removals, so both are inferred from the surrounding events. If the
//! manager has caught up from a snapshot, the differences that it has made stand in for the missing
//! part of the log.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::sync::{broadcast, watch};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::filters::Filters;
use super::models::{self, Fields, Writer};
use super::state::{LocalNode, NodeState};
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
use crate::services::rpc::control::{DirectReader, METADATA_APPLIED_INDEX};
use crate::services::rpc::watch::to_event;

/// The number of past events kept for `?since=`, and the most that a subscriber may fall behind.
const CAPACITY: usize = 1024;
/// The number of raft log entries that are searched for past events.
const REPLAY_ENTRIES: u64 = 2048;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for the event that follows a past removal, and so bounds its time. A watch does
/// not say when it has reached the end of the log.
const NEXT_EVENT_TIMEOUT: Duration = Duration::from_millis(100);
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

    fn disconnect_subscribers(&self) {
        *self.subscribers.lock() = broadcast::Sender::new(CAPACITY);
    }

    /// Records events whenever the node is a manager. An interrupted watch resumes from the last
    /// version that it delivered. If the raft log no longer reaches back that far, subscribers are
    /// disconnected, since they would miss events.
    ///
    /// So are the subscribers that a restarted node gets before it has reached a leader as a manager.
    /// The changes that it has missed are news to them, but cannot be told from older ones. That
    /// includes a worker, which may have been a manager before. A new node has missed nothing: as
    /// with Docker, a stream stays open across `docker swarm init`, a join and a promotion.
    pub(crate) async fn record(self: Arc<Self>, mut node: watch::Receiver<LocalNode>) {
        let has_started = |node: &LocalNode| {
            use NodeState::{Inactive, Manager, Worker};
            matches!(node.state, Inactive | Worker | Manager(_))
        };
        let gap = match node.wait_for(has_started).await {
            Ok(node) => match node.state {
                NodeState::Inactive => Gap::None,
                _ if node.is_restarted => Gap::Certain,
                NodeState::Worker => Gap::None,
                _ => Gap::Possible,
            },
            Err(_) => return,
        };

        let mut recorder = Recorder {
            gap,
            ..Recorder::default()
        };
        loop {
            let local = node.borrow_and_update().clone();
            let Ok(channel) = local.state.channel() else {
                if node.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let result = recorder.run(&self, &channel, &local.reader).await;
            tracing::debug!(?result, "event watch ended");
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                Ok(()) = node.changed() => {}
            }
        }
    }
}

/// The changes that the current subscribers miss when recording begins anew.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Gap {
    #[default]
    None,
    /// They miss some, unless the whole of the cluster's raft log is replayed.
    Possible,
    Certain,
}

/// The progress of recording one cluster's events.
#[derive(Default)]
struct Recorder {
    cluster_id: String,
    /// The raft index up to which changes have been recorded.
    index: u64,
    /// The time of the latest event.
    latest_time: Timestamp,
    /// The time at which recording began. All past events are earlier.
    started_at: Timestamp,
    /// The past removals that are held back until the next event bounds their time.
    undated: Vec<Event>,
    /// The last seen values of each node and service, by ID.
    tracked: HashMap<String, TrackedValues>,
    gap: Gap,
}

impl Recorder {
    /// Records events until the watch ends.
    async fn run(
        &mut self,
        log: &EventLog,
        channel: &Channel,
        reader: &Weak<DirectReader>,
    ) -> Result<(), Status> {
        let (cluster_id, applied_index) = cluster_id_and_applied_index(channel).await?;

        let mut replay_end = 0;
        if cluster_id != self.cluster_id || self.gap == Gap::Certain {
            self.begin(log, channel, reader, cluster_id, applied_index)
                .await?;
            replay_end = applied_index;
        }

        // Recovery from a backup can shorten the raft log.
        self.index = self.index.min(applied_index);
        let result = self.follow(log, channel, replay_end).await;
        self.release_undated(log, self.started_at);
        // Skip the past events even if replaying them failed, so that they cannot block new ones.
        self.index = self.index.max(replay_end);

        // The changes to resume from are no longer available, so begin anew in the next run.
        if let Err(error) = &result
            && error.code() == Code::OutOfRange
        {
            tracing::warn!(%error, "cannot resume event watch");
            self.gap = Gap::Certain;
        }
        result
    }

    /// Begins to record a cluster, on first contact or after a gap. Records the differences that a
    /// snapshot has made, and goes back to the recent changes in the raft log.
    async fn begin(
        &mut self,
        log: &EventLog,
        channel: &Channel,
        reader: &Weak<DirectReader>,
        cluster_id: String,
        applied_index: u64,
    ) -> Result<(), Status> {
        // This succeeds only once the manager has caught up, and so has installed any snapshot.
        watch_from(channel, applied_index).await?;
        let started_at = time::now();
        let is_same_cluster = cluster_id == self.cluster_id;
        let catch_up = reader.upgrade().and_then(|reader| reader.take_catch_up());
        let catch_up = catch_up.filter(|it| !is_same_cluster || it.to_index > self.index);

        let recent = applied_index.saturating_sub(REPLAY_ENTRIES);
        let wanted = catch_up.as_ref().map_or(recent, |it| it.to_index);
        let index = replay_start(channel, wanted, applied_index).await;

        // Subscribers learn of a gap only now that its end is known. A client that reconnected
        // earlier would miss the changes up to `applied_index`, which count as past events.
        let has_gap = match self.gap {
            Gap::None => false,
            Gap::Possible => catch_up.is_some() || recent > 0,
            Gap::Certain => true,
        };
        if has_gap {
            // `?since=` must not return the events on both sides of a gap as one sequence.
            let is_bridged = is_same_cluster
                && catch_up
                    .as_ref()
                    .is_some_and(|it| it.from_index > 0 && it.to_index >= index);
            if !is_bridged {
                log.recent.lock().clear();
            }
            log.disconnect_subscribers();
        }

        // From now on, this is a node that has been a manager, should it ever join another cluster.
        *self = Recorder {
            cluster_id,
            index,
            started_at,
            gap: Gap::Possible,
            ..Recorder::default()
        };
        let changes = catch_up.into_iter().flat_map(|it| it.changes);
        for change in changes.filter_map(|change| to_event(&change, /* include_old */ true)) {
            self.add(log, change, /* replayed */ true);
            // The changes that follow a removal here may have happened before it.
            self.release_undated(log, started_at);
        }
        Ok(())
    }

    /// Records the changes after `self.index`. Those up to `replay_end` are marked as replayed.
    async fn follow(
        &mut self,
        log: &EventLog,
        channel: &Channel,
        replay_end: u64,
    ) -> Result<(), Status> {
        let mut stream = watch_from(channel, self.index).await?;
        while let Some(message) = self.next_message(log, &mut stream).await? {
            self.index = message.version.map_or(self.index, |version| version.index);
            for change in message.events {
                self.add(log, change, self.index <= replay_end);
            }
        }
        Ok(())
    }

    fn add(&mut self, log: &EventLog, change: watch_message::Event, replayed: bool) {
        let object = change.object.as_ref().and_then(|o| o.object.as_ref());
        if let Some(Object::Node(node)) = object
            && pair::engine_id(node).is_some()
        {
            // This `swarmd` is paired with an Engine, and clients see only the Engine's node. Also
            // drop the `swarmd` node's events from before the pairing.
            log.recent.lock().retain(|event| event.id != node.id);
            self.tracked.remove(&node.id);
        } else if let Some(event) = self.convert(change, replayed) {
            self.publish(log, event);
        }
    }

    /// Waits for the watch's next message. Releases the undated removals if none comes at once.
    async fn next_message(
        &mut self,
        log: &EventLog,
        stream: &mut Streaming<WatchMessage>,
    ) -> Result<Option<WatchMessage>, Status> {
        if !self.undated.is_empty() {
            match tokio::time::timeout(NEXT_EVENT_TIMEOUT, stream.message()).await {
                Ok(message) => return message,
                Err(_) => self.release_undated(log, self.started_at),
            }
        }
        stream.message().await
    }

    /// Adds an event to the log, or holds it back if its time is unknown.
    fn publish(&mut self, log: &EventLog, event: Event) {
        if event.time_max.is_some() {
            self.undated.push(event);
            return;
        }
        self.release_undated(log, event.time);
        log.push(Arc::new(event));
    }

    /// Adds the undated removals to the log, as having happened no later than `time_max`.
    fn release_undated(&mut self, log: &EventLog, time_max: Timestamp) {
        let time_max = std::cmp::min_by_key(time_max, self.started_at, time::timestamp_nanos);
        for mut event in self.undated.drain(..) {
            event.time_max = Some(time_max);
            log.push(Arc::new(event));
        }
    }

    /// Converts a change to an event, and remembers the object's values for its next change.
    fn convert(&mut self, change: watch_message::Event, replayed: bool) -> Option<Event> {
        let mut action = change.action();
        let is_undated = replayed && action == WatchActionKind::WatchActionRemove;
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
            time_max: is_undated.then_some(self.started_at),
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

/// Finds the oldest index from `wanted` to `applied_index` that has not been compacted, by binary
/// search.
async fn replay_start(channel: &Channel, wanted: u64, applied_index: u64) -> u64 {
    let mut low = wanted;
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
    /// The time of the change or, if that is unknown, the earliest possible one.
    time: Timestamp,
    /// The latest possible time of the change, if its time is unknown.
    time_max: Option<Timestamp>,
    /// Whether the change happened before recording began.
    pub replayed: bool,
}

impl Event {
    /// Returns the time of the change in nanoseconds since 1970.
    fn nanos(&self) -> i128 {
        time::timestamp_nanos(&self.time)
    }

    /// Returns true if the change may have happened within `window`, in nanoseconds since 1970.
    ///
    /// In doubt, a removal is delivered. A client that gets it twice loses nothing, but one that
    /// misses it would keep a removed service forever.
    pub(crate) fn may_be_within(&self, window: &RangeInclusive<i128>) -> bool {
        let earliest = self.nanos();
        let latest = self
            .time_max
            .as_ref()
            .map_or(earliest, time::timestamp_nanos);
        earliest <= *window.end() && latest.max(earliest) >= *window.start()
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
    use crate::api::types::{Cluster, Service};
    use crate::identity::testutil::TestCluster;
    use crate::identity::tls::connect::control_channel;
    use crate::services::rpc::control::{ControlOptions, ControlService};
    use crate::services::rpc::watch::WatchService;
    use crate::services::testutil::group::FakeGroup;
    use crate::services::testutil::objects;
    use crate::storage::testutil::TestStore;

    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn store_with_cluster() -> TestStore {
        let store = TestStore::new();
        let cluster = Cluster {
            id: "cluster".into(),
            ..Cluster::default()
        };
        store.update(|tx| tx.create(cluster)).await.unwrap();
        store
    }

    async fn create(store: &TestStore, name: &str) {
        let service = objects::service(name);
        store.update(|tx| tx.create(service)).await.unwrap();
    }

    async fn remove(store: &TestStore, name: &str) {
        store.update(|tx| tx.delete::<Service>(name)).await.unwrap();
    }

    /// Serves the Control and Watch services. Watches end once `stopped` is cancelled.
    fn serve(store: &TestStore, stopped: CancellationToken) -> Channel {
        let security = TestCluster::new().node("manager", Role::Manager).security;
        let options = ControlOptions::default();
        let control = ControlService::new(store.store(), security, FakeGroup::new(1), options);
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
        let store = store_with_cluster().await;
        let stopped = CancellationToken::new();
        stopped.cancel();
        let channel = serve(&store, stopped);
        let log = EventLog::new();
        let (_, mut subscriber) = log.subscribe();

        // The recorder is at index 0, which the raft log no longer reaches.
        let mut recorder = Recorder {
            cluster_id: "cluster".into(),
            ..Recorder::default()
        };
        store.proposer().compact(store.applied());
        let status = recorder
            .run(&log, &channel, &Weak::new())
            .await
            .unwrap_err();
        assert_eq!(status.code(), Code::OutOfRange, "{status}");

        recorder
            .run(&log, &channel, &Weak::new())
            .await
            .unwrap_err();
        assert!(matches!(
            subscriber.try_recv(),
            Err(broadcast::error::TryRecvError::Closed)
        ));
    }

    #[tokio::test]
    async fn only_a_restarted_node_disconnects_its_early_subscribers() {
        for (is_restarted, state, stays_open) in [
            (true, NodeState::Pending, false),
            (true, NodeState::Locked, false),
            (true, NodeState::Worker, false),
            (false, NodeState::Worker, true),
            (false, NodeState::Inactive, true),
            (false, NodeState::Pending, true),
        ] {
            let case = format!("{state:?}, restarted: {is_restarted}");
            let store = store_with_cluster().await;
            create(&store, "web").await;
            let node = watch::Sender::new(LocalNode {
                state,
                is_restarted,
                ..LocalNode::default()
            });

            // The recorder sees the first state before the node becomes a manager.
            let log = Arc::new(EventLog::new());
            let (_, mut subscriber) = log.subscribe();
            let mut recording = Box::pin(log.record(node.subscribe()));
            assert!(futures::poll!(&mut recording).is_pending());
            let channel = serve(&store, CancellationToken::new());
            node.send_modify(|node| node.state = NodeState::Manager(channel));

            let first = tokio::select! {
                () = &mut recording => panic!("the recorder has ended"),
                first = tokio::time::timeout(TIMEOUT, subscriber.recv()) => first.unwrap(),
            };
            assert_eq!(first.is_ok(), stays_open, "{case}");
        }
    }

    #[tokio::test]
    async fn past_removal_is_delivered_unless_a_later_event_precedes_the_window() {
        let now = || time::timestamp_nanos(&time::now());
        let store = store_with_cluster().await;
        for name in ["old", "web", "db"] {
            create(&store, name).await;
        }
        remove(&store, "old").await;
        create(&store, "cache").await;
        let stopped_at = now();
        remove(&store, "web").await;
        create(&store, "new").await;
        remove(&store, "db").await;

        // Record the whole log. No event follows the last removal.
        let log = Arc::new(EventLog::new());
        let (_, mut subscriber) = log.subscribe();
        let node = watch::Sender::new(LocalNode {
            state: NodeState::Manager(serve(&store, CancellationToken::new())),
            ..LocalNode::default()
        });
        tokio::spawn(log.record(node.subscribe()));
        let mut events = Vec::new();
        while events.len() < 8 {
            let event = tokio::time::timeout(TIMEOUT, subscriber.recv()).await;
            events.push(event.unwrap().unwrap());
        }

        let since = |start: i128| {
            let window = start..=i128::MAX;
            let selected = events.iter().filter(|event| event.may_be_within(&window));
            Vec::from_iter(selected.map(|event| format!("{} {}", event.action, event.id)))
        };
        assert_eq!(since(stopped_at), ["remove web", "create new", "remove db"]);
        assert!(since(now()).is_empty());
    }
}
