//! A session as the dispatcher's streams see it: whose it is, and whether it is still alive.
//!
//! The stream of a session: tells a node who it is, who the managers are, and under which keys.
//!
//! Every message is complete, so an agent may take the latest one and forget the others. The list
//! of managers is never empty and never holds an entry without a usable address: agents forget
//! every manager that is not in the latest message.
//!
//! How a node gets a session: registering, and taking up an existing session again.
//!
//! A registration counts once the node is written as ready, so nobody is told of a session that a
//! crash could undo. Once it has begun it is carried through even if the caller goes away, because
//! a node that is written as ready must also have a deadline that takes it down again.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::active::{ActiveTerm, ClusterFacts};
use super::counters::add;
use super::duplicate_node::MESSAGE_TWICE;
use super::error::DispatcherError;
use super::feed::{Feed, Outbox, feed};
use super::registry::RateLimit;
use super::settings::DESCRIPTION_BYTES_MAX;
use super::writes::NodeUpdate;
use crate::api::ids;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::{Node, NodeDescription, SessionMessage, WeightedPeer};
use crate::identity::Caller;
use crate::storage::{Action, EventBatch, Interest, RecvError, Store, Subscription, Table};

/// Why a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The node registered anew.
    Replaced,
    /// The node was silent too long.
    Expired,
    /// The node was removed from the cluster.
    Removed,
    /// Leadership ended or the manager stops.
    Stopped,
}

impl End {
    /// What the node's calls and streams are told.
    pub fn refusal(self) -> DispatcherError {
        match self {
            End::Replaced => DispatcherError::SessionInvalid,
            End::Expired | End::Removed => DispatcherError::NotRegistered,
            End::Stopped => DispatcherError::Stopped,
        }
    }
}

/// One registration of one node. Its ID is a secret between the node and this leader.
pub struct LiveSession {
    pub node_id: Arc<str>,
    /// 25 random characters, never stored.
    pub id: String,
    ended: CancellationToken,
    reason: OnceLock<End>,
    streams: AtomicUsize,
}

impl LiveSession {
    pub fn new(node_id: Arc<str>) -> LiveSession {
        LiveSession {
            node_id,
            id: ids::new_id(),
            ended: CancellationToken::new(),
            reason: OnceLock::new(),
            streams: AtomicUsize::new(0),
        }
    }

    /// Ends the session. Only the first reason counts.
    pub fn end(&self, reason: End) {
        // An earlier reason stands.
        let _ = self.reason.set(reason);
        self.ended.cancel();
    }

    /// Waits for the end of the session.
    pub async fn ended(&self) -> End {
        self.ended.cancelled().await;
        // The reason is set before the token fires.
        self.reason.get().copied().unwrap_or(End::Stopped)
    }

    /// Whether anybody reads a stream of this session.
    pub fn is_followed(&self) -> bool {
        self.streams.load(Ordering::Relaxed) > 0
    }

    /// Counts one more open stream, unless there are `streams_max` already.
    pub fn open_stream(
        self: &Arc<LiveSession>,
        streams_max: usize,
    ) -> Result<OpenStream, DispatcherError> {
        let open = self.streams.fetch_add(1, Ordering::Relaxed);
        let stream = OpenStream(Arc::clone(self));
        if open >= streams_max {
            return Err(DispatcherError::TooManyStreams {
                node_id: self.node_id.to_string(),
                open,
            });
        }
        Ok(stream)
    }
}

/// An open stream of a session; dropping it makes room for another.
pub struct OpenStream(Arc<LiveSession>);

impl std::ops::Deref for OpenStream {
    type Target = LiveSession;

    fn deref(&self) -> &LiveSession {
        &self.0
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Starts the stream of a session. Its first message is complete and current.
pub async fn start(
    active: &Arc<ActiveTerm>,
    session: OpenStream,
) -> Result<Feed<SessionMessage>, DispatcherError> {
    let mut managers = active.managers.clone();
    tokio::select! {
        biased;
        end = session.ended() => return Err(end.refusal()),
        known = managers.wait_for(|managers| !reachable(managers).is_empty()) => {
            known.map_err(|_| DispatcherError::NoManagers)?;
        }
        () = tokio::time::sleep(active.settings.write_wait_max) => return Err(DispatcherError::NoManagers),
    }
    let (node, events) = node_and_watch(&active.store, &session.node_id)?;
    let mut content = Content {
        store: active.store.clone(),
        facts: active.facts.subscribe(),
        managers,
        events,
        message: SessionMessage {
            session_id: session.id.clone(),
            node: Some(Node::clone(&node)),
            ..Default::default()
        },
    };
    content.take_facts();
    content.take_managers();
    let (outbox, feed) = feed();
    active.tracker.spawn(run(session, content, outbox));
    Ok(feed)
}

async fn run(session: OpenStream, mut content: Content, outbox: Outbox<SessionMessage>) {
    let refusal = tokio::select! {
        biased;
        () = outbox.closed() => return,
        end = session.ended() => match end {
            End::Stopped => DispatcherError::MustDisconnect,
            End::Replaced | End::Expired | End::Removed => end.refusal(),
        },
        refusal = content.follow(&outbox) => refusal,
    };
    if matches!(refusal, DispatcherError::MustDisconnect) {
        content.take_facts();
        content.take_managers();
        outbox.end_with(content.message, refusal);
    } else {
        outbox.end(refusal);
    }
}

/// What the messages are made of.
struct Content {
    store: Store,
    facts: watch::Receiver<ClusterFacts>,
    managers: watch::Receiver<Vec<WeightedPeer>>,
    /// Changes of the node.
    events: Subscription,
    message: SessionMessage,
}

impl Content {
    /// Sends the message, and again whenever it has changed. Ends when it cannot go on.
    async fn follow(&mut self, outbox: &Outbox<SessionMessage>) -> DispatcherError {
        loop {
            if !outbox.send(self.message.clone()).await {
                return DispatcherError::Stopped;
            }
            let mut changed = false;
            while !changed {
                changed = match self.next_change().await {
                    Ok(changed) => changed,
                    Err(refusal) => return refusal,
                };
            }
        }
    }

    /// Waits until something happens that the message may depend on, and says whether it does.
    async fn next_change(&mut self) -> Result<bool, DispatcherError> {
        tokio::select! {
            // Neither sender outlives its use; the branch of a lost one is left out.
            Ok(()) = self.facts.changed() => Ok(self.take_facts()),
            Ok(()) = self.managers.changed() => Ok(self.take_managers()),
            batch = self.events.recv() => self.take_node(batch),
        }
    }

    fn take_facts(&mut self) -> bool {
        let facts = self.facts.borrow_and_update();
        let message = &mut self.message;
        if message.network_bootstrap_keys == facts.network_keys && message.root_ca == facts.root_ca
        {
            return false;
        }
        message
            .network_bootstrap_keys
            .clone_from(&facts.network_keys);
        message.root_ca.clone_from(&facts.root_ca);
        true
    }

    /// Takes the list of managers, unless that would leave the node without any.
    fn take_managers(&mut self) -> bool {
        let managers = reachable(&self.managers.borrow_and_update());
        if managers.is_empty() || managers == self.message.managers {
            return false;
        }
        self.message.managers = managers;
        true
    }

    fn take_node(&mut self, batch: Result<EventBatch, RecvError>) -> Result<bool, DispatcherError> {
        let node = match batch {
            Ok(batch) => {
                let mut changes = batch.changes.iter().rev();
                let latest = changes.find(|change| change.action != Action::Remove);
                latest.and_then(|change| change.get::<Node>().cloned())
            }
            Err(RecvError::Lagged(_)) => {
                let node_id = self
                    .message
                    .node
                    .as_ref()
                    .map_or("", |node| node.id.as_str());
                let (node, events) = node_and_watch(&self.store, node_id)?;
                self.events = events;
                Some(node)
            }
            Err(RecvError::Closed) => return Err(DispatcherError::Stopped),
        };
        // The end of a removed node's session comes from the registry.
        let Some(node) = node else {
            return Ok(false);
        };
        let changed = self.message.node.as_ref() != Some(&*node);
        self.message.node = Some(Node::clone(&node));
        Ok(changed)
    }
}

fn node_and_watch(
    store: &Store,
    node_id: &str,
) -> Result<(Arc<Node>, Subscription), DispatcherError> {
    let interests = [Interest::Object(Table::Node, node_id.to_owned())];
    let (node, events) = store.view_and_watch(&interests, |tx| tx.get::<Node>(node_id));
    Ok((node?.ok_or(DispatcherError::NodeNotFound)?, events))
}

/// The managers that a node could dial.
fn reachable(managers: &[WeightedPeer]) -> Vec<WeightedPeer> {
    let usable = |manager: &&WeightedPeer| {
        manager.peer.as_ref().is_some_and(|peer| {
            let unspecified = |addr: SocketAddr| IpAddr::is_unspecified(&addr.ip());
            !peer.addr.is_empty() && !peer.addr.parse().is_ok_and(unspecified)
        })
    };
    managers.iter().filter(usable).cloned().collect()
}

/// A node that asks for a session.
pub struct Arrival {
    node_id: String,
    /// The session the node believes to have; empty for none.
    session_id: String,
    description: Option<NodeDescription>,
    /// Host part of the address the node calls from, if that is known.
    host: Option<String>,
    /// The whole address, for the node's history.
    peer: Option<String>,
}

impl Arrival {
    /// Checks a request for a session. `managers` supplies the address of a manager's own node,
    /// which calls through the control socket and so comes from nowhere.
    pub fn new(
        caller: &Caller,
        session_id: String,
        description: Option<NodeDescription>,
        managers: &[WeightedPeer],
    ) -> Result<Arrival, DispatcherError> {
        let bytes = description
            .as_ref()
            .map_or(0, |description| description.encoded_len());
        if bytes > DESCRIPTION_BYTES_MAX {
            return Err(DispatcherError::TooLarge {
                what: format!("description of node {}", caller.node_id),
                bytes,
                bytes_max: DESCRIPTION_BYTES_MAX,
            });
        }
        let host = match caller.remote_addr {
            Some(addr) => Some(addr.ip().to_canonical().to_string()),
            None => own_host(&caller.node_id, managers),
        };
        Ok(Arrival {
            node_id: caller.node_id.clone(),
            session_id,
            description,
            peer: caller
                .remote_addr
                .as_ref()
                .map(SocketAddr::to_string)
                .or(host.clone()),
            host,
        })
    }
}

/// The host under which a manager is known to the others.
fn own_host(node_id: &str, managers: &[WeightedPeer]) -> Option<String> {
    let mut peers = managers.iter().filter_map(|manager| manager.peer.as_ref());
    let own = peers.find(|peer| peer.node_id == node_id)?;
    let (host, _port) = own.addr.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then(|| host.to_owned())
}

impl ActiveTerm {
    /// Gives the node a session, or the one it has if it names it.
    pub async fn open_session(
        self: &Arc<ActiveTerm>,
        arrival: Arrival,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        let node_id = arrival.node_id.clone();
        let active = Arc::clone(self);
        let admitted = async move {
            let places = Arc::clone(&active.registrations);
            let place = places
                .acquire_owned()
                .await
                .map_err(|_| DispatcherError::Stopped)?;
            let registering = active.tracker.clone();
            let work = registering.spawn(active.register(arrival, place));
            work.await.map_err(|_| DispatcherError::Stopped)?
        };
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(DispatcherError::Stopped),
            result = admitted => result,
            () = tokio::time::sleep(self.settings.write_wait_max) => {
                Err(DispatcherError::Busy(format!("registration of node {node_id}")))
            }
        }
    }

    async fn register(
        self: Arc<ActiveTerm>,
        arrival: Arrival,
        _place: OwnedSemaphorePermit,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        let node_id = arrival.node_id.as_str();
        if self.store.view(|tx| tx.get::<Node>(node_id))?.is_none() {
            return Err(DispatcherError::NodeNotFound);
        }
        let (number, resumes) = self.admit(&arrival)?;
        let update = match self.rival_of(&arrival).filter(|_| !resumes) {
            None => NodeUpdate {
                state: NodeState::Ready,
                addr: arrival.host.clone(),
                description: arrival.description.clone(),
                ..Default::default()
            },
            Some(rival) => {
                let from = &arrival.host;
                tracing::error!(node_id, from, rival, "the node is {MESSAGE_TWICE}");
                NodeUpdate {
                    state: NodeState::Ready,
                    message: MESSAGE_TWICE,
                    ..Default::default()
                }
            }
        };
        let written = self.writer.update_node_and_tell(Arc::from(node_id), update);
        let written = tokio::select! {
            biased;
            () = self.cancel.cancelled() => return Err(DispatcherError::Stopped),
            written = written => written.map_err(|_| DispatcherError::Stopped)?,
        };
        if let Err(refusal) = written {
            if matches!(refusal, DispatcherError::NodeNotFound) {
                self.registry.lock().remove(node_id);
            }
            return Err(refusal);
        }
        let session = self.install(&arrival, number, resumes)?;
        add(&self.counters.registrations, 1);
        Ok(session)
    }

    /// The address of another process that is this node too.
    fn rival_of(&self, arrival: &Arrival) -> Option<String> {
        let host = arrival.host.as_deref()?;
        self.with_registry(|registry| registry.rival(&arrival.node_id, host))
    }

    /// Lets a node in, which keeps it from expiring until its registration is through. Returns the number of
    /// the arrival, and whether the node takes up its current session again; that is not counted as a registration.
    fn admit(&self, arrival: &Arrival) -> Result<(u64, bool), DispatcherError> {
        let deadline = self.expiry(self.choose_period());
        let limit = RateLimit {
            count: self.settings.rate_limit_count,
            period: self.settings.rate_limit_period,
        };
        let node_id = arrival.node_id.as_str();
        self.with_registry(|registry| {
            let number = registry.number_arrival();
            if registry
                .beat(node_id, &arrival.session_id, deadline)
                .is_ok()
            {
                return Ok((number, true));
            }
            let admitted = registry.admit(node_id, Instant::now(), limit, deadline);
            if admitted.is_err() {
                add(&self.counters.registrations_refused, 1);
            }
            admitted.map(|()| (number, false))
        })
    }

    /// Starts the session of a node that is written as ready.
    fn install(
        &self,
        arrival: &Arrival,
        number: u64,
        resumes: bool,
    ) -> Result<Arc<LiveSession>, DispatcherError> {
        let deadline = self.expiry(self.choose_period());
        let node_id = arrival.node_id.as_str();
        let (session, was_absent) = self.with_registry(|registry| {
            // After the end of the term there is no registry to enter.
            if self.cancel.is_cancelled() {
                return Err(DispatcherError::Stopped);
            }
            if resumes {
                match registry.session(node_id, &arrival.session_id) {
                    Ok(session) => return Ok((session, false)),
                    Err(DispatcherError::NotRegistered) => {}
                    Err(refusal) => return Err(refusal),
                }
            }
            registry.serve(node_id, number)?;
            Ok(registry.register(node_id, arrival.peer.clone(), deadline))
        })?;
        if was_absent {
            // It was late or expired while its registration was being written.
            self.writer
                .update_node(Arc::clone(&session.node_id), NodeUpdate::ready());
        }
        Ok(session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Peer;

    #[test]
    fn managers_that_cannot_be_dialled_are_left_out() {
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
        assert!(reachable(&all).is_empty());
        all.extend(good.clone());
        assert_eq!(reachable(&all), good);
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
        Arrival::new(&caller(remote_addr), String::new(), None, managers)
            .unwrap()
            .host
    }

    #[test]
    fn the_address_of_a_node_is_where_it_calls_from() {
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

    #[test]
    fn an_oversized_description_is_refused() {
        let description = NodeDescription {
            hostname: "x".repeat(DESCRIPTION_BYTES_MAX),
            ..Default::default()
        };
        let refused = Arrival::new(&caller(None), String::new(), Some(description), &[]);
        assert!(matches!(refused, Err(DispatcherError::TooLarge { .. })));
    }
}
