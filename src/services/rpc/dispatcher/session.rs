//! Node registration and the `Session` stream.
//!
//! A session is returned only after the node is committed as ready. A registration runs to
//! completion even if the caller disconnects. Otherwise the node could be stored as ready without a
//! heartbeat deadline, and would never be marked down.
//!
//! Each session message carries the node, the managers, the network keys and the root CA in full.
//! The manager list is never empty and has only usable addresses, because agents replace their list
//! with it.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::active::{ActiveTerm, ClusterInfo};
use super::error::DispatcherError;
use super::feed::{Feed, FeedSender, feed};
use super::local_path::{LocalPath, REDIRECT_DELAY};
use super::registry::Registry;
use super::registry::duplicate_node::Verdict;
use super::registry::session::{EndReason, LiveSession, OpenStream};
use super::settings::{AGENT_TIMEOUT, QUEUE_AGE_MAX, RECONNECT_TIME};
use super::writes::{NodeUpdate, updated_node};
use crate::api::types::{Node, NodeDescription, SessionMessage, WeightedPeer};
use crate::api::{presence, time};
use crate::identity::Caller;
use crate::services::controllers::network_keys;
use crate::services::controllers::restore::wait_for_phase;
use crate::services::model::node_limits::truncate_description;
use crate::services::server::quota::Holder;
use crate::storage::{Action, EventBatch, Interest, RecvError, Store, Subscription, Table};

/// The network keys of an agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    /// The agent has this cluster's current keys, or none yet.
    Current,
    /// The agent has keys from before a restore, which may be newer than the backup's.
    OfLostCluster,
}

/// Starts a session stream.
pub(crate) async fn start(
    active: &Arc<ActiveTerm>,
    session: OpenStream,
    keys: Keys,
) -> Result<Feed<SessionMessage>, DispatcherError> {
    // Agents replace their manager list with ours, so wait until it has a usable address.
    let mut managers = active.managers.clone();
    tokio::select! {
        biased;
        reason = session.ended() => return Err(reason.error()),
        result = managers.wait_for(|managers| !usable_managers(managers).is_empty()) => {
            result.map_err(|_| DispatcherError::ManagersUnknown)?;
        }
        () = tokio::time::sleep(AGENT_TIMEOUT) => {
            return Err(DispatcherError::ManagersUnknown);
        }
    }

    // The stream follows three sources: the node's own object, the cluster, and the list of
    // managers.
    let (node, events) = read_and_watch_node(&active.store, &session.node_id)?;
    let mut cluster_changes = active.cluster_info.subscribe();
    let cluster = cluster_changes.borrow_and_update().clone();
    let mut stream = SessionStream {
        store: active.store.clone(),
        session_id: session.id.clone(),
        keys,
        cluster,
        cluster_changes,
        managers: Vec::new(),
        manager_changes: managers,
        node,
        node_changes: events,
    };
    stream.update_managers();

    let (feed_sender, feed) = feed();
    active.tracker.spawn(run(session, stream, feed_sender));
    Ok(feed)
}

/// Returns a stream that gives an Engine no session, but only a manager list with the address of
/// the manager on its own host. The Engine keeps its `session_id`, which shows that it has not
/// restarted.
pub(crate) async fn redirect(
    active: &ActiveTerm,
    caller: &Caller,
    path: &LocalPath<'_>,
    session_id: String,
) -> Feed<SessionMessage> {
    active.registry.lock().turn_away(&caller.node_id);
    tokio::time::sleep(REDIRECT_DELAY).await;

    let mut message = SessionMessage {
        session_id,
        managers: usable_managers(&active.managers.borrow()),
        ..Default::default()
    };
    path.apply(&mut message.managers);

    let (feed_sender, feed) = feed();
    feed_sender.end_with(message, DispatcherError::NotLocal);
    feed
}

/// Sends session messages until the session ends. When the leadership term ends, the agent first
/// receives the latest manager list.
async fn run(
    session: OpenStream,
    mut stream: SessionStream,
    feed_sender: FeedSender<SessionMessage>,
) {
    let error = tokio::select! {
        biased;
        () = feed_sender.closed() => return,
        reason = session.ended() => match reason {
            EndReason::Stopped => DispatcherError::MustDisconnect,
            EndReason::Replaced | EndReason::Expired | EndReason::Removed => reason.error(),
        },
        Err(error) = stream.send_all(&session, &feed_sender) => error,
    };

    if matches!(error, DispatcherError::MustDisconnect) {
        stream.update_cluster();
        stream.update_managers();
        feed_sender.end_with(stream.message(), error);
    } else {
        feed_sender.end(error);
    }
}

/// The parts of the current session message, and their sources.
struct SessionStream {
    store: Store,
    session_id: String,
    keys: Keys,
    cluster: Arc<ClusterInfo>,
    cluster_changes: watch::Receiver<Arc<ClusterInfo>>,
    managers: Vec<WeightedPeer>,
    manager_changes: watch::Receiver<Vec<WeightedPeer>>,
    node: Arc<Node>,
    node_changes: Subscription,
}

impl SessionStream {
    fn message(&self) -> SessionMessage {
        let mut managers = self.managers.clone();
        if let Some(path) = LocalPath::of(&self.node) {
            // An Engine renews its certificate with any listed manager, and backs off for a long
            // time if refused. With autolock only its local manager serves it, so list no other.
            if self.cluster.autolock && path.is_needed_for_renewal() {
                managers.clear();
            }
            path.apply(&mut managers);
        }

        let mut node = Node::clone(&self.node);
        presence::fill_node(&mut node);
        SessionMessage {
            session_id: self.session_id.clone(),
            node: Some(node),
            managers,
            network_bootstrap_keys: match self.keys {
                Keys::Current => self.cluster.network_keys.clone(),
                Keys::OfLostCluster => Vec::new(),
            },
            root_ca: self.cluster.root_ca.clone(),
        }
    }

    /// Sends the session's messages, until an error occurs.
    ///
    /// After a restore, the Engines keep their keys until the cluster resumes, and then all change
    /// them at once. If each did so on connecting, the overlays would be split until the last had.
    async fn send_all(
        &mut self,
        session: &LiveSession,
        feed_sender: &FeedSender<SessionMessage>,
    ) -> Result<!, DispatcherError> {
        if self.keys == Keys::OfLostCluster {
            // Box the future, so that ordinary sessions do not hold memory for it.
            Box::pin(self.replace_keys(feed_sender)).await?;
        }

        if let Some(collector) = &mut *session.collector.lock() {
            collector.record_keys();
        }
        self.send_updates(feed_sender).await
    }

    /// Withholds the network keys while a restored cluster is paused. Then sends the intermediate
    /// key sets that an Engine needs before it can accept the current keys.
    async fn replace_keys(
        &mut self,
        feed_sender: &FeedSender<SessionMessage>,
    ) -> Result<(), DispatcherError> {
        let store = self.store.clone();
        tokio::select! {
            biased;
            resumed = wait_for_phase(&store, |phase| !phase.is_paused()) => resumed?,
            Err(error) = self.send_updates(feed_sender) => return Err(error),
        }

        for network_bootstrap_keys in network_keys::transition(&self.cluster.network_keys) {
            let message = SessionMessage {
                network_bootstrap_keys,
                ..self.message()
            };
            if !feed_sender.send(message).await {
                return Err(DispatcherError::Stopped);
            }
        }
        self.keys = Keys::Current;
        Ok(())
    }

    /// Sends the message initially and after each change, until an error occurs.
    async fn send_updates(
        &mut self,
        feed_sender: &FeedSender<SessionMessage>,
    ) -> Result<!, DispatcherError> {
        while feed_sender.send(self.message()).await {
            self.wait_for_change().await?;
        }
        Err(DispatcherError::Stopped)
    }

    /// Applies events until the message has changed.
    async fn wait_for_change(&mut self) -> Result<(), DispatcherError> {
        let mut changed = false;
        while !changed {
            changed = tokio::select! {
                biased;
                // A dropped sender only disables its branch.
                Ok(()) = self.cluster_changes.changed() => self.update_cluster(),
                Ok(()) = self.manager_changes.changed() => self.update_managers(),
                batch = self.node_changes.recv() => {
                    let node = self.latest_node(batch)?;
                    std::mem::replace(&mut self.node, node) != self.node
                }
            };
        }
        Ok(())
    }

    /// Takes the latest cluster info. Returns whether the message changed.
    fn update_cluster(&mut self) -> bool {
        let latest = self.cluster_changes.borrow_and_update().clone();
        let sent = std::mem::replace(&mut self.cluster, latest);
        sent.network_keys != self.cluster.network_keys || sent.root_ca != self.cluster.root_ca
    }

    /// Updates the manager list unless it would be empty. Returns whether it changed.
    fn update_managers(&mut self) -> bool {
        let managers = usable_managers(&self.manager_changes.borrow_and_update());
        if managers.is_empty() || managers == self.managers {
            return false;
        }
        self.managers = managers;
        true
    }

    /// Returns the node as of `batch`. Ignores a removal: the registry then ends the session.
    fn latest_node(
        &mut self,
        batch: Result<EventBatch, RecvError>,
    ) -> Result<Arc<Node>, DispatcherError> {
        match batch {
            Ok(batch) => {
                let mut changes = batch.changes.iter().rev();
                let latest = changes.find(|change| change.action != Action::Remove);
                let latest = latest.and_then(|change| change.get::<Node>());
                Ok(latest.unwrap_or(&self.node).clone())
            }
            Err(RecvError::Lagged(_)) => {
                let (node, events) = read_and_watch_node(&self.store, &self.node.id)?;
                self.node_changes = events;
                Ok(node)
            }
            Err(RecvError::Closed) => Err(DispatcherError::Stopped),
        }
    }
}

fn read_and_watch_node(
    store: &Store,
    node_id: &str,
) -> Result<(Arc<Node>, Subscription), DispatcherError> {
    let interests = [Interest::Object(Table::Node, node_id.to_owned())];
    let (node, events) = store.view_and_watch(&interests, |tx| tx.get::<Node>(node_id));
    Ok((node?.ok_or(DispatcherError::NodeNotFound)?, events))
}

/// Returns the managers whose address is neither empty nor a wildcard such as `0.0.0.0`.
fn usable_managers(managers: &[WeightedPeer]) -> Vec<WeightedPeer> {
    let usable = |manager: &&WeightedPeer| {
        let addr = &manager.peer().addr;
        let unspecified = |addr: SocketAddr| addr.ip().is_unspecified();
        !addr.is_empty() && !addr.parse().is_ok_and(unspecified)
    };
    managers.iter().filter(usable).cloned().collect()
}

/// A session request of bounded size.
pub(crate) struct Registration {
    node_id: String,
    /// The session to resume, or empty.
    session_id: String,
    description: Option<NodeDescription>,
    /// Whether `description` had to be truncated.
    is_truncated: bool,
    /// The address to store for the node, if known.
    host: Option<String>,
    /// The host from which the call came, which tells a node from its copy. It differs from `host`
    /// if a manager's Engine calls from another address than its manager advertises.
    source: Option<String>,
    /// Whether the caller is a paired Engine that is known to be on the host of its manager.
    is_beside_manager: bool,
    /// The node ID of the follower that forwarded the request, if any.
    forwarder: Option<String>,
}

impl Registration {
    /// Builds a registration, truncating an oversized description. An Engine that is paired with
    /// `manager_id` gets that manager's advertised host as its address. A caller without a remote
    /// address is a manager's own agent, and gets its own advertised host.
    pub(crate) fn new(
        caller: &Caller,
        manager_id: Option<&str>,
        session_id: String,
        mut description: Option<NodeDescription>,
        managers: &[WeightedPeer],
    ) -> Registration {
        let remote_ip = caller.remote_addr.map(|addr| addr.ip().to_canonical());
        let remote_host = remote_ip.map(|ip| ip.to_string());
        let manager_host = manager_id.and_then(|id| advertised_host(id, managers));
        let is_beside_manager = manager_host.is_some()
            && (remote_ip.is_none_or(|ip| ip.is_loopback()) || remote_host == manager_host);

        let source = if is_beside_manager {
            manager_host.clone()
        } else {
            remote_host.or_else(|| advertised_host(&caller.node_id, managers))
        };
        Registration {
            node_id: caller.node_id.clone(),
            session_id,
            is_truncated: description.as_mut().is_some_and(truncate_description),
            description,
            host: manager_host.or_else(|| source.clone()),
            source,
            is_beside_manager,
            forwarder: caller.forwarded_by.clone(),
        }
    }
}

fn advertised_host(node_id: &str, managers: &[WeightedPeer]) -> Option<String> {
    let mut peers = managers.iter().filter_map(|manager| manager.peer.as_ref());
    let manager = peers.find(|peer| peer.node_id == node_id)?;
    let (host, _port) = manager.addr.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then(|| host.to_owned())
}

impl ActiveTerm {
    /// Resumes the requested session, or creates a new one.
    pub(crate) async fn open_session(
        self: &Arc<ActiveTerm>,
        registration: Registration,
        received_at: Instant,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        let node_id = registration.node_id.clone();
        let busy = || DispatcherError::Busy(format!("registration of node {node_id}"));

        // Wait for a permit, which bounds the registrations that run at once, and then register.
        let registered = async {
            let permit = Arc::clone(&self.registration_permits).acquire_owned();
            let Ok(permit) = timeout_at(received_at + QUEUE_AGE_MAX, permit).await else {
                // The node is alive and the delay is ours, so give it time to try again.
                let deadline = Instant::now() + RECONNECT_TIME;
                self.registry.lock().extend_deadline(&node_id, deadline);
                return Err(busy());
            };
            let permit = permit.map_err(|_| DispatcherError::Stopped)?;

            // Use a separate task, so that the registration completes even if the caller
            // disconnects.
            let work = self
                .tracker
                .spawn(Arc::clone(self).register(registration, permit));
            work.await.map_err(|_| DispatcherError::Stopped)?
        };

        // Stop waiting once the agent itself would have given up.
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(DispatcherError::Stopped),
            result = registered => result,
            () = sleep_until(received_at + AGENT_TIMEOUT) => Err(busy()),
        }
    }

    /// Stores the node as ready, and then gives it a session.
    async fn register(
        self: Arc<ActiveTerm>,
        registration: Registration,
        _permit: OwnedSemaphorePermit,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        let node_id = registration.node_id.as_str();
        let node = self.store.view(|tx| tx.get::<Node>(node_id))?;
        let node = node.ok_or(DispatcherError::NodeNotFound)?;

        let update = NodeUpdate {
            addr: registration.host.clone(),
            description: registration.description.clone(),
            ..NodeUpdate::ready()
        };
        let (request_number, is_resuming) = self.admit(&registration)?;

        // Resuming a session is exempt from the registration rate limit, so limit separately how
        // often it may cause a write.
        if updated_node(&node, &update, None).is_some() {
            let holder = Some(Holder::Node(node_id.to_owned()));
            if is_resuming && self.node_changes.blocked_until(&holder).is_some() {
                return Err(DispatcherError::TooManyRegistrations(node_id.to_owned()));
            }
            self.node_changes.charge(&holder, 1);
            if registration.is_truncated {
                tracing::warn!(node_id, "truncated an oversized or unprintable description");
            }
        }

        // Wait for the commit, so that the node is stored as ready before it gets its session.
        let written = self.writer.update_node_with_ack(node_id, update);
        let Some(Ok(written)) = self.cancel.run_until_cancelled(written).await else {
            return Err(DispatcherError::Stopped);
        };
        if matches!(written, Err(DispatcherError::NodeNotFound)) {
            self.registry.lock().remove(node_id);
        }
        written?;

        let session = self.establish_session(&registration, request_number, is_resuming)?;
        self.counters.registrations.add(1);
        self.reconnect_window
            .lock()
            .record_registration(Instant::now());
        Ok(session)
    }

    /// Checks whether an Engine that autolock turns away is a copy, so that doctor can report it.
    pub(super) fn detect_copy(&self, caller: &Caller, manager_id: &str) {
        let registration = Registration::new(
            caller,
            Some(manager_id),
            String::new(),
            None,
            &self.managers.borrow(),
        );

        // The caller gets no session, whatever the verdict is.
        let _ = self.refuse_second_host(&mut self.registry.lock(), &registration);
    }

    /// Fails if another host holds the node's identity.
    fn refuse_second_host(
        &self,
        registry: &mut Registry,
        registration: &Registration,
    ) -> Result<(), DispatcherError> {
        let node_id = registration.node_id.as_str();
        let Some(host) = &registration.source else {
            return Ok(());
        };

        // A caller on the host of its paired manager is taken to be the original.
        if registration.is_beside_manager {
            registry.confirm_original(node_id, host);
            return Ok(());
        }

        match registry.judge_caller(node_id, host, Instant::now()) {
            Verdict::Admit => Ok(()),
            Verdict::Wait => {
                // If the node has moved, it must not be marked down while it backs off.
                registry.turn_away(node_id);
                Err(DispatcherError::SessionElsewhere)
            }
            Verdict::Detected(duplicate) => {
                tracing::error!(
                    node_id,
                    duplicate.original,
                    duplicate.copy,
                    "node was copied"
                );
                self.writer.update_node(node_id.into(), NodeUpdate::ready());
                Err(DispatcherError::Copied(duplicate))
            }
            Verdict::Refuse(duplicate) => Err(DispatcherError::Copied(duplicate)),
        }
    }

    /// Applies the rate limit to a request and extends the node's deadline. Returns the request's
    /// sequence number and whether it resumes the current session. A resuming request is exempt
    /// from this limit.
    fn admit(&self, registration: &Registration) -> Result<(u64, bool), DispatcherError> {
        let deadline = self.heartbeat_deadline(self.jittered_period());
        let period = self.settings.rate_limit_period;
        let node_id = registration.node_id.as_str();

        self.with_registry(|registry| {
            let request_number = registry.next_request_number();
            let is_resuming = registry
                .heartbeat(node_id, &registration.session_id, deadline)
                .is_ok();
            if !is_resuming {
                self.refuse_second_host(registry, registration)?;
                registry
                    .admit(node_id, Instant::now(), period, deadline)
                    .inspect_err(|_| self.counters.registrations_refused.add(1))?;
            }
            Ok((request_number, is_resuming))
        })
    }

    /// Resumes or creates the session. The node must already be committed as ready.
    fn establish_session(
        &self,
        registration: &Registration,
        request_number: u64,
        is_resuming: bool,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        let deadline = self.heartbeat_deadline(self.jittered_period());
        let node_id = registration.node_id.as_str();
        self.with_registry(|registry| {
            // When the leadership term ends, only the sessions registered at that moment are
            // ended. A session created afterwards would never end.
            if self.cancel.is_cancelled() {
                return Err(DispatcherError::Stopped);
            }

            registry.record_connection(node_id, registration.forwarder.clone(), Instant::now());
            if is_resuming {
                match registry.session(node_id, &registration.session_id) {
                    Ok(session) => return Ok(session),
                    // The session expired during the write, so create a new one.
                    Err(DispatcherError::NotRegistered) => {}
                    Err(error) => return Err(error),
                }
            }

            // Replace the node's session, unless a later registration has overtaken this one.
            registry.record_request_if_latest(node_id, request_number)?;
            let (session, was_late_or_down) =
                registry.register(node_id, registration.source.clone(), deadline);
            if registration.session_id.is_empty() {
                registry.record_agent_start(node_id, time::now());
            }

            if was_late_or_down {
                // The node was marked late (heartbeat overdue) or down while its registration was
                // being written.
                self.writer
                    .update_node(Arc::clone(&session.node_id), NodeUpdate::ready());
            }
            Ok(session)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Peer;

    #[test]
    fn unusable_manager_addresses_are_omitted() {
        let manager = |addr: &str| WeightedPeer {
            peer: Some(Peer {
                node_id: "n1".to_owned(),
                addr: addr.to_owned(),
            }),
            weight: 10,
        };
        let good = [manager("10.0.0.1:2377"), manager("manager.example:2377")];
        let mut all = vec![manager(""), manager("0.0.0.0:2377"), manager("[::]:2377")];
        all.push(WeightedPeer {
            peer: None,
            weight: 10,
        });
        assert!(usable_managers(&all).is_empty());
        all.extend(good.clone());
        assert_eq!(usable_managers(&all), good);
    }

    fn manager(node_id: &str, addr: &str) -> WeightedPeer {
        WeightedPeer {
            peer: Some(Peer {
                node_id: node_id.to_owned(),
                addr: addr.to_owned(),
            }),
            weight: 10,
        }
    }

    fn caller(remote_addr: Option<&str>) -> Caller {
        Caller {
            node_id: "n1".to_owned(),
            organization: "c1".to_owned(),
            role: None,
            remote_addr: remote_addr.map(|addr| addr.parse().unwrap()),
            forwarded_by: None,
            local: remote_addr.is_none(),
        }
    }

    fn host(remote_addr: Option<&str>, managers: &[WeightedPeer]) -> Option<String> {
        Registration::new(&caller(remote_addr), None, String::new(), None, managers).host
    }

    #[test]
    fn node_address_comes_from_connection_or_manager_list() {
        let managers = [
            manager("n0", "10.0.0.9:2377"),
            manager("n1", "10.0.0.1:2377"),
        ];
        assert_eq!(host(Some("10.0.0.7:40000"), &managers).unwrap(), "10.0.0.7");
        assert_eq!(host(Some("[fd00::7]:40000"), &managers).unwrap(), "fd00::7");
        assert_eq!(
            host(Some("[::ffff:10.0.0.7]:1"), &managers).unwrap(),
            "10.0.0.7"
        );
        assert_eq!(host(None, &managers).unwrap(), "10.0.0.1");
        assert_eq!(
            host(None, &[manager("n1", "[fd00::1]:2377")]).unwrap(),
            "fd00::1"
        );
        assert_eq!(host(None, &[]), None);
    }
}
