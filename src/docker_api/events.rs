//! Cluster events: a watch on the local manager, converted to Docker's format and buffered.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::sync::{broadcast, watch};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::client::Client;
use super::filters::Filters;
use super::models::{self, Fields, Writer};
use super::state::LocalNode;
use crate::api::pair;
use crate::api::types::object::Object;
use crate::api::types::watch_client::WatchClient;
use crate::api::types::watch_request::WatchEntry;
use crate::api::types::{
    Annotations, Version, WatchActionKind, WatchRequest, service_spec, watch_message,
};
use crate::api::{naming, time};
use crate::services::control::METADATA_APPLIED_INDEX;

/// The number of events kept for `since`, and the number by which a subscriber may fall behind.
const CAPACITY: usize = 1024;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const KINDS: [&str; 5] = ["node", "service", "network", "secret", "config"];
const ENGINE_KINDS: [&str; 5] = ["container", "image", "volume", "plugin", "daemon"];

/// Recent events, and the subscribers to new ones.
pub struct EventLog {
    recent: Mutex<VecDeque<Arc<Event>>>,
    /// Replaced to disconnect all subscribers. Locked after `recent`.
    live: Mutex<broadcast::Sender<Arc<Event>>>,
}

impl EventLog {
    /// Creates an empty log.
    pub fn new() -> EventLog {
        EventLog {
            recent: Mutex::default(),
            live: Mutex::new(broadcast::Sender::new(CAPACITY)),
        }
    }

    /// Returns the buffered events and a receiver that continues exactly after them.
    pub fn subscribe(&self) -> (VecDeque<Arc<Event>>, broadcast::Receiver<Arc<Event>>) {
        let recent = self.recent.lock();
        (recent.clone(), self.live.lock().subscribe())
    }

    fn push(&self, event: Arc<Event>) {
        let mut recent = self.recent.lock();
        if recent.len() == CAPACITY {
            recent.pop_front();
        }
        recent.push_back(event.clone());
        let _ = self.live.lock().send(event);
    }

    /// Records events whenever the node is a manager. An interrupted watch resumes from the last
    /// version that it delivered. If that history is gone, subscribers are disconnected.
    pub async fn record(self: Arc<Self>, mut node: watch::Receiver<LocalNode>) {
        let mut resume_from = None;
        let mut cluster_id = String::new();
        loop {
            let Ok(channel) = node.borrow_and_update().state.channel() else {
                if node.changed().await.is_err() {
                    return;
                }
                continue;
            };
            if let Ok(cluster) = Client::new(channel.clone()).cluster().await {
                if cluster.id != cluster_id {
                    // The versions of different clusters are unrelated.
                    (cluster_id, resume_from) = (cluster.id, None);
                }
                match self.watch(channel, &mut resume_from).await {
                    Err(error)
                        if matches!(error.code(), Code::OutOfRange | Code::InvalidArgument) =>
                    {
                        tracing::warn!(%error, "cannot resume event watch");
                        *self.live.lock() = broadcast::Sender::new(CAPACITY);
                        resume_from = None;
                    }
                    result => tracing::debug!(?result, "event watch ended"),
                }
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                Ok(()) = node.changed() => {}
            }
        }
    }

    async fn watch(
        &self,
        channel: Channel,
        resume_from: &mut Option<Version>,
    ) -> Result<(), Status> {
        use WatchActionKind::*;
        let action = WatchActionCreate as i32 | WatchActionUpdate as i32 | WatchActionRemove as i32;
        let entry = |kind: &str| WatchEntry {
            kind: kind.into(),
            action,
            filters: Vec::new(),
        };
        let request = WatchRequest {
            entries: KINDS.map(entry).into(),
            resume_from: *resume_from,
            include_old_object: true,
        };
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let (metadata, mut stream, _) = client.watch(request).await?.into_parts();
        let start = metadata
            .get(METADATA_APPLIED_INDEX)
            .and_then(|index| index.to_str().ok()?.parse().ok());
        *resume_from = resume_from.or(start.map(|index| Version { index }));
        while let Some(message) = stream.message().await? {
            for event in message.events.into_iter().filter_map(Event::new) {
                self.push(Arc::new(event));
            }
            *resume_from = message.version.or(*resume_from);
        }
        Ok(())
    }
}

/// A change to a node, service, network, secret or config.
pub struct Event {
    kind: &'static str,
    action: &'static str,
    id: String,
    attributes: BTreeMap<String, String>,
    time: Timestamp,
}

impl Event {
    fn new(event: watch_message::Event) -> Option<Event> {
        let action = event.action();
        let object = event.object?.object?;
        let mut attributes = BTreeMap::new();
        if let Some(old) = event.old_object.and_then(|old| old.object) {
            let before = tracked_attributes(&old);
            for (key, new) in tracked_attributes(&object) {
                if before.get(key) != Some(&new) {
                    attributes.extend(
                        before
                            .get(key)
                            .map(|old| (format!("{key}.old"), old.clone())),
                    );
                    attributes.insert(format!("{key}.new"), new);
                }
            }
        }
        let name = |annotations: Option<Annotations>| annotations.unwrap_or_default().name;
        let (kind, name, id, meta) = match object {
            Object::Node(o) if pair::engine_id(&o).is_some() => return None,
            Object::Node(o) => ("node", naming::node_name(&o), o.id, o.meta),
            Object::Service(o) => ("service", name(o.spec?.annotations), o.id, o.meta),
            Object::Network(o) => ("network", name(o.spec?.annotations), o.id, o.meta),
            Object::Secret(o) => ("secret", name(o.spec?.annotations), o.id, o.meta),
            Object::Config(o) => ("config", name(o.spec?.annotations), o.id, o.meta),
            _ => return None,
        };
        attributes.insert("name".into(), name);
        let (action, time) = match action {
            WatchActionKind::WatchActionCreate => ("create", meta?.created_at),
            WatchActionKind::WatchActionUpdate => ("update", meta?.updated_at),
            WatchActionKind::WatchActionRemove => ("remove", None),
            WatchActionKind::WatchActionUnknown => return None,
        };
        Some(Event {
            kind,
            action,
            id,
            attributes,
            time: time.unwrap_or_else(time::now),
        })
    }

    /// Returns the time of the change in nanoseconds since 1970.
    pub fn nanos(&self) -> i128 {
        time::timestamp_nanos(&self.time)
    }

    /// Returns whether the event passes `filters`. As in Docker, a filter such as `service=web`
    /// compares ID and name prefixes regardless of the event's type.
    pub fn matches(&self, filters: &Filters) -> bool {
        let name = self.attributes.get("name").map_or("", String::as_str);
        let is_actor = |value: &str| self.id.starts_with(value) || name.starts_with(value);
        filters.allows("type", self.kind)
            && filters.allows("event", self.action)
            && filters.allows("scope", "swarm")
            && filters.labels_match("label", Some(&self.attributes))
            && KINDS
                .iter()
                .chain(&ENGINE_KINDS)
                .all(|key| filters.any(key, is_actor))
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

/// Returns the values whose changes an update event reports.
fn tracked_attributes(object: &Object) -> BTreeMap<&'static str, String> {
    let mut values = BTreeMap::new();
    let mut set = |key, value: Option<&str>| values.extend(value.map(|value| (key, value.into())));
    match object {
        Object::Node(node) => {
            let (spec, manager) = (node.spec.as_ref(), node.manager_status.as_ref());
            set(
                "availability",
                spec.map(|spec| models::AVAILABILITY.name(spec.availability)),
            );
            set("role", Some(models::ROLE.name(pair::role(node))));
            let state = node.status.as_ref().map_or(0, |status| status.state);
            set("state", Some(models::NODE_STATE.name(state)));
            set("leader", manager.map(|m| m.leader.to_string()).as_deref());
            set(
                "reachability",
                manager.map(|m| models::REACHABILITY.name(m.reachability)),
            );
        }
        Object::Service(service) => {
            let (spec, update) = (service.spec.as_ref(), service.update_status.as_ref());
            let container = models::container_of(spec.and_then(|spec| spec.task.as_ref()));
            set("image", container.map(|container| container.image.as_str()));
            if let Some(service_spec::Mode::Replicated(mode)) = spec.and_then(|spec| spec.mode) {
                set("replicas", Some(&mode.replicas.to_string()));
            }
            set(
                "updatestate",
                update.map(|update| models::UPDATE_STATE.name(update.state)),
            );
        }
        _ => {}
    }
    values
}
