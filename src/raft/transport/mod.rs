//! The transport for raft messages, over mutual TLS.
//!
//! Each peer has its own bounded queue and connection, so a slow peer delays no other.
//! Undeliverable messages are dropped and reported to raft-rs, which falls back to probing. Idle
//! connections carry keepalives, so followers also know which peers are reachable. Snapshots bypass
//! the queue and do not delay heartbeats.
//!
//! A peer whose host refuses connections has exited. If it was the leader, reporting the exit
//! lets this member campaign before the election timeout.
//!
//! Addresses come from the committed configuration and from the [`handshake`].

pub(crate) mod admission;
mod fragments;
pub(crate) mod handshake;
mod outages;
mod peer;
mod resumable;
mod send_queue;
pub(crate) mod server;
mod snapshot;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod testutil;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::handle::Handle;
use super::membership::Members;
use crate::api::admin::PeerAck;
use crate::api::raftpb;
use crate::identity::SecurityConfig;
use crate::raft::inbox::Request;
use crate::storage::Store;
use handshake::{Capabilities, PeerDirectory};
use outages::Outages;
use peer::Peer;

/// The shortest interval between switches of a failing link to another address; see `reroute`.
const REROUTE_INTERVAL: Duration = Duration::from_millis(250);
/// The limit on concurrent outgoing snapshots, as in etcd. It exceeds any practical group size,
/// because a transfer to a dead peer lasts for a minute and must not delay the others.
const SNAPSHOTS_MAX: usize = 16;

/// The transport of one member: an [`Outbox`] for its raft thread.
pub(crate) struct Transport {
    shared: Arc<Shared>,
    local_id: u64,
    peers: BTreeMap<u64, Peer>,
    /// Addresses from the committed configuration.
    configured_addrs: BTreeMap<u64, String>,
    next_reroute: Instant,
}

/// The result of the latest attempt to reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    Reachable,
    /// The peer does not run; see [`Outbox::is_stopped`].
    Stopped,
    /// Any other failure, which may be that of the link.
    Failed,
}

/// The state shared by the tokio tasks that send to the peers.
struct Shared {
    security: Arc<SecurityConfig>,
    runtime: tokio::runtime::Handle,
    /// Runs the connections for all messages but snapshots.
    raft_runtime: tokio::runtime::Handle,
    /// The source of snapshots.
    store: Store,
    snapshot_permits: Semaphore,
    /// Set right after the member has started.
    member: OnceLock<Handle>,
    contacts: Mutex<BTreeMap<u64, Contact>>,
    outages: Mutex<Outages>,
    /// The capabilities of each peer that was reached; `None` for a Docker Engine.
    capabilities: Mutex<BTreeMap<u64, Option<Arc<Capabilities>>>>,
    directory: Arc<PeerDirectory>,
}

impl Shared {
    /// Records the result of an attempt to reach a peer, and tells the raft member.
    fn set_contact(&self, raft_id: u64, contact: Contact) {
        let previous = self.contacts.lock().insert(raft_id, contact);
        if previous != Some(contact) {
            let id = format!("{raft_id:x}");
            if contact == Contact::Reachable {
                tracing::info!(raft_id = id, "peer became reachable");
                self.outages.lock().end(raft_id);
                self.report(Request::Reconnected);
            } else if matches!(previous, None | Some(Contact::Reachable)) {
                tracing::info!(raft_id = id, "peer became unreachable");
                self.outages.lock().begin(raft_id, Instant::now());
            }
        }
        if contact != Contact::Reachable && self.outages.lock().take_due(raft_id, Instant::now()) {
            tracing::warn!(
                raft_id = format!("{raft_id:x}"),
                remedy = "swarmctl doctor",
                "peer stays unreachable"
            );
        }

        // Report every refusal, because a late message of a dead leader undoes the first report.
        if contact == Contact::Stopped {
            self.report(Request::PeerExited { raft_id });
        }
        if contact != Contact::Reachable {
            self.report(Request::Unreachable { raft_id });
        }
    }

    fn set_capabilities(&self, raft_id: u64, capabilities: Option<Capabilities>) {
        self.capabilities
            .lock()
            .insert(raft_id, capabilities.map(Arc::new));
    }

    /// Records the faults that a peer reports, such as a full disk.
    fn set_fault(&self, raft_id: u64, ack: PeerAck) {
        if let Some(Some(capabilities)) = self.capabilities.lock().get_mut(&raft_id)
            && (capabilities.fault != ack.fault
                || capabilities.damaged_dir != ack.damaged_dir
                || capabilities.health != ack.health)
        {
            let capabilities = Arc::make_mut(capabilities);
            capabilities.fault = ack.fault;
            capabilities.damaged_dir = ack.damaged_dir;
            capabilities.health = ack.health;
        }
    }

    /// Passes an event to the raft member, once that has started.
    fn report(&self, event: Request) {
        if let Some(member) = self.member.get() {
            member.report(event);
        }
    }
}

/// A handle for giving a transport its raft member, which is started after the transport.
pub(crate) struct AttachHandle(Arc<Shared>);

impl AttachHandle {
    pub(crate) fn attach(self, member: &Handle) {
        let _ = self.0.member.set(member.clone());
    }
}

impl Transport {
    /// Creates the transport of the member that `directory` belongs to. Requires a tokio runtime,
    /// which sends the snapshots and, without `raft_runtime`, all other messages.
    pub(crate) fn new(
        directory: Arc<PeerDirectory>,
        security: Arc<SecurityConfig>,
        store: Store,
        raft_runtime: Option<tokio::runtime::Handle>,
    ) -> (Transport, AttachHandle) {
        let local_id = directory.hello().raft_id;
        let shared = Arc::new(Shared {
            security,
            runtime: tokio::runtime::Handle::current(),
            raft_runtime: raft_runtime.unwrap_or_else(tokio::runtime::Handle::current),
            store,
            snapshot_permits: Semaphore::new(SNAPSHOTS_MAX),
            member: OnceLock::new(),
            contacts: Mutex::default(),
            outages: Mutex::default(),
            capabilities: Mutex::default(),
            directory,
        });

        let transport = Transport {
            shared: shared.clone(),
            local_id,
            peers: BTreeMap::new(),
            configured_addrs: BTreeMap::new(),
            next_reroute: Instant::now(),
        };
        (transport, AttachHandle(shared))
    }

    /// Ensures that there is a link to member `id` at `addr`.
    fn connect(&mut self, id: u64, addr: &str) {
        let is_current = self.peers.get(&id).is_some_and(|peer| peer.addr() == addr);
        if id != self.local_id && id != 0 && !addr.is_empty() && !is_current {
            self.peers
                .insert(id, Peer::start(self.shared.clone(), id, addr));
        }
    }

    /// Switches each failing link between the peer's configured address and the one in its
    /// handshake. A working link stays, so a cloned node cannot take the original's traffic.
    fn reroute(&mut self) {
        let now = Instant::now();
        if now < self.next_reroute {
            return;
        }
        self.next_reroute = now + REROUTE_INTERVAL;

        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_failing()) {
            let addrs = [
                self.shared.directory.announced_addr(*id),
                self.configured_addrs.get(id).cloned(),
            ];
            if let Some(addr) = addrs.into_iter().flatten().find(|addr| addr != peer.addr()) {
                *peer = Peer::start(self.shared.clone(), *id, &addr);
            }
        }
    }
}

impl Outbox for Transport {
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        self.reroute();
        for message in messages {
            let to = message.to.unwrap_or_default();
            if !self.peers.contains_key(&to)
                && let Some(addr) = self.shared.directory.announced_addr(to)
            {
                tracing::info!(
                    raft_id = format!("{to:x}"),
                    addr,
                    "connecting to unlisted peer"
                );
                self.connect(to, &addr);
            }

            if let Some(peer) = self.peers.get(&to)
                && !peer.send(message)
            {
                self.shared.set_contact(to, Contact::Failed);
            }
        }
    }

    /// Connects to new and moved members, and disconnects from removed ones.
    fn set_members(&mut self, members: &Members) {
        self.shared.directory.prune(members);
        let previous = std::mem::take(&mut self.configured_addrs);
        for member in members.members() {
            self.configured_addrs
                .insert(member.raft_id, member.addr.clone());
            if previous.get(&member.raft_id) != Some(&member.addr) {
                self.connect(member.raft_id, &member.addr);
            }
        }

        // A removed leader stops at once. `Peer::stop_after_grace_period` keeps its links open
        // briefly, so that the final commit index reaches the other members.
        let is_removed = members.is_removed(self.local_id);
        if members.member(self.local_id).is_none() && !is_removed {
            // This member is still joining, so the configuration may not list its leader yet.
            return;
        }

        // Drop the peers that have left, or all of them if this member has.
        let removed_ids: Vec<u64> = self
            .peers
            .keys()
            .copied()
            .filter(|id| is_removed || members.member(*id).is_none())
            .collect();
        for id in removed_ids {
            if let Some(peer) = self.peers.remove(&id) {
                peer.stop_after_grace_period();
            }
            self.shared.contacts.lock().remove(&id);
            self.shared.outages.lock().end(id);
            self.shared.capabilities.lock().remove(&id);
        }
    }

    fn is_reachable(&self, raft_id: u64) -> Option<bool> {
        Some(self.shared.contacts.lock().get(&raft_id) == Some(&Contact::Reachable))
    }

    fn is_receiving(&self, raft_id: u64) -> bool {
        self.peers.get(&raft_id).is_some_and(Peer::is_receiving)
    }

    fn is_stopped(&self, raft_id: u64) -> bool {
        self.shared.contacts.lock().get(&raft_id) == Some(&Contact::Stopped)
    }

    fn is_connecting(&self, raft_id: u64) -> bool {
        !self.shared.contacts.lock().contains_key(&raft_id)
    }

    fn capabilities(&self, raft_id: u64) -> Option<Arc<Capabilities>> {
        self.shared.capabilities.lock().get(&raft_id)?.clone()
    }

    fn is_engine(&self, raft_id: u64) -> bool {
        matches!(self.shared.capabilities.lock().get(&raft_id), Some(None))
    }
}

/// The sink for a member's outgoing messages.
///
/// Methods must not block. An implementation preserves the order per peer, and may drop messages.
pub trait Outbox: Send + 'static {
    fn send(&mut self, messages: Vec<raftpb::Message>);

    /// Applies a new raft membership.
    fn set_members(&mut self, _members: &Members) {}

    /// Returns whether a peer is reachable, if known.
    fn is_reachable(&self, _raft_id: u64) -> Option<bool> {
        None
    }

    /// Returns whether a peer is in the middle of receiving a large message.
    fn is_receiving(&self, _raft_id: u64) -> bool {
        false
    }

    /// Returns whether a peer is known not to run: its host refuses connections, or it responds
    /// that it is waiting for its unlock key or for disk space.
    fn is_stopped(&self, _raft_id: u64) -> bool {
        false
    }

    /// Returns whether the first attempt to reach a peer has neither succeeded nor failed yet.
    fn is_connecting(&self, _raft_id: u64) -> bool {
        false
    }

    /// Returns whether a peer is a Docker Engine. This is known before any message is sent to it.
    fn is_engine(&self, _raft_id: u64) -> bool {
        false
    }

    /// Returns a peer's capabilities, if known.
    fn capabilities(&self, _raft_id: u64) -> Option<Arc<Capabilities>> {
        None
    }
}

/// An outbox that drops all messages.
pub struct NoPeers;

impl Outbox for NoPeers {
    fn send(&mut self, _messages: Vec<raftpb::Message>) {}
}
