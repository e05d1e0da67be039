//! Carries messages between the members of the group, over mutual TLS.
//!
//! Each other member has a bounded queue and a connection of its own over which one message follows another, so that a slow or dead member delays nobody else. What cannot be delivered is dropped and
//! reported to the library, which then probes instead of streaming. A member to which nothing was sent
//! for a moment is asked for a sign of life, so that every member knows whom it could reach, not only the leader.
//!
//! A connection that is closed is the first sign of a process that has died. If the member takes no new one, the
//! raft thread is told, so that nobody waits for the next election timeout (`early`).
//!
//! A snapshot goes its own way beside the queue, so that heartbeats are not held up; at most
//! [`peer::SNAPSHOTS_MAX`] are under way, each read piece by piece from a view of the store.
//!
//! The members come from the committed configuration. A member that has just joined has none yet; until it
//! has read of its own admission it uses what the leader told it, or it could not answer.
//!
//! Where the member's messages for other members go.

pub mod handshake;
mod peer;

mod send_queue;
pub mod server;
mod snapshot;
#[cfg(test)]
mod testutil;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::handle::Handle;
use super::membership::Members;
use crate::api::raftpb;

use crate::identity::SecurityConfig;
use crate::storage::Store;
use handshake::{Capabilities, PeerDirectory};

use peer::Peer;

/// The shortest interval between attempts to reach a peer at its other address.
const REROUTE_INTERVAL: Duration = Duration::from_millis(250);

/// The transport of one member: an [`Outbox`] for its raft thread.
pub struct Transport {
    shared: Arc<Shared>,
    own: u64,
    peers: BTreeMap<u64, Peer>,
    /// Addresses from the committed configuration.
    listed: BTreeMap<u64, String>,
    next_reroute: Instant,
}

/// What the peers' tasks share.
struct Shared {
    security: Arc<SecurityConfig>,
    runtime: tokio::runtime::Handle,
    /// Where snapshots are read from.
    store: Store,
    snapshots: Arc<Semaphore>,
    /// Set right after the member has started.
    member: OnceLock<Handle>,
    /// Who answered last time.
    active: Mutex<BTreeMap<u64, bool>>,
    /// What members have said of themselves.
    about: Mutex<BTreeMap<u64, Arc<Capabilities>>>,
    directory: Arc<PeerDirectory>,
}

impl Shared {
    /// Notes whether a peer can be reached; reports the loss of contact to the library.
    fn note(&self, raft_id: u64, active: bool) {
        let before = self.active.lock().insert(raft_id, active);
        if before != Some(active) {
            let id = format!("{raft_id:x}");
            match active {
                true => tracing::info!(raft_id = id, "the manager can be reached"),
                false => tracing::warn!(raft_id = id, "the manager cannot be reached"),
            }
        }
        if !active && let Some(member) = self.member.get() {
            member.report_unreachable(raft_id);
        }
    }

    /// A member has told what it is able to do.
    fn learn(&self, raft_id: u64, about: Capabilities) {
        self.about.lock().insert(raft_id, Arc::new(about));
    }

    /// Records the fault that a peer reported in an acknowledgement.
    fn set_fault(&self, raft_id: u64, fault: String) {
        if let Some(about) = self.about.lock().get_mut(&raft_id)
            && about.fault != fault
        {
            Arc::make_mut(about).fault = fault;
        }
    }

    /// Reports what became of a snapshot.
    fn snapshot_sent(&self, raft_id: u64, delivered: bool) {
        if let Some(member) = self.member.get() {
            member.report_snapshot(raft_id, delivered);
        }
    }

    /// A member's process has ended.
    fn gone(&self, raft_id: u64) {
        if let Some(member) = self.member.get() {
            member.report_gone(raft_id);
        }
    }

    /// Another member says that this one was removed.
    fn removed(&self) {
        if let Some(member) = self.member.get() {
            member.report_removed();
        }
    }
}

/// Gives the transport the member that it works for.
pub struct Attach(Arc<Shared>);

impl Attach {
    pub fn attach(self, member: &Handle) {
        let _ = self.0.member.set(member.clone());
    }
}

impl Transport {
    /// Creates the transport of the member that `directory` belongs to. Requires a tokio runtime.
    pub fn new(
        directory: Arc<PeerDirectory>,
        security: Arc<SecurityConfig>,
        store: Store,
    ) -> (Transport, Attach) {
        let own = directory.hello().raft_id;
        let shared = Arc::new(Shared {
            security,
            runtime: tokio::runtime::Handle::current(),
            store,
            snapshots: Arc::new(Semaphore::new(peer::SNAPSHOTS_MAX)),
            member: OnceLock::new(),
            active: Mutex::default(),
            about: Mutex::default(),
            directory,
        });
        let transport = Transport {
            shared: shared.clone(),
            own,
            peers: BTreeMap::new(),
            listed: BTreeMap::new(),
            next_reroute: Instant::now(),
        };
        (transport, Attach(shared))
    }

    /// Ensures that there is a link to member `id` at `addr`.
    fn connect(&mut self, id: u64, addr: &str) {
        let is_current = self.peers.get(&id).is_some_and(|peer| peer.addr() == addr);
        if id != self.own && id != 0 && !addr.is_empty() && !is_current {
            self.peers
                .insert(id, Peer::start(self.shared.clone(), id, addr));
        }
    }

    /// Switches each failing link between the peer's listed and announced addresses. A working link
    /// stays, so a copy of a live member cannot take its traffic.
    fn reroute(&mut self) {
        let now = Instant::now();
        if now < self.next_reroute {
            return;
        }
        self.next_reroute = now + REROUTE_INTERVAL;
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_failing()) {
            let known = [
                self.shared.directory.announced(*id),
                self.listed.get(id).cloned(),
            ];
            if let Some(addr) = known.into_iter().flatten().find(|addr| addr != peer.addr()) {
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
                && let Some(addr) = self.shared.directory.announced(to)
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
                self.shared.note(to, false);
            }
        }
    }

    fn follow(&mut self, book: &Members) {
        self.shared.directory.prune(book);
        let before = std::mem::take(&mut self.listed);
        for member in book.members() {
            self.listed.insert(member.raft_id, member.addr.clone());
            if before.get(&member.raft_id) != Some(&member.addr) {
                self.connect(member.raft_id, &member.addr);
            }
        }
        // A leader that has left the group ends at once, and the others may need its last word to go on without it.
        let is_out = book.is_removed(self.own);
        if book.member(self.own).is_none() && !is_out {
            return;
        }
        let gone: Vec<u64> = self
            .peers
            .keys()
            .copied()
            .filter(|id| is_out || book.member(*id).is_none())
            .collect();
        for id in gone {
            if let Some(peer) = self.peers.remove(&id) {
                peer.retire();
            }
            self.shared.active.lock().remove(&id);
            self.shared.about.lock().remove(&id);
        }
    }

    fn is_active(&self, raft_id: u64) -> Option<bool> {
        Some(self.shared.active.lock().get(&raft_id) == Some(&true))
    }

    fn about(&self, raft_id: u64) -> Option<Arc<Capabilities>> {
        self.shared.about.lock().get(&raft_id).cloned()
    }
}

/// Takes messages for other members off the raft thread.
///
/// Nothing here blocks: an implementation has a bounded queue per peer and drops what does not fit,
/// which the protocol repairs by itself. Messages of one call keep their order per receiver.
pub trait Outbox: Send + 'static {
    fn send(&mut self, messages: Vec<raftpb::Message>);

    /// The group has these members, at these addresses.
    fn follow(&mut self, _book: &Members) {}

    /// Whether there is contact with a member, if the implementation knows.
    fn is_active(&self, _raft_id: u64) -> Option<bool> {
        None
    }

    /// What a member has said of itself, if it was heard.
    fn about(&self, _raft_id: u64) -> Option<Arc<Capabilities>> {
        None
    }
}

/// The outbox of a member without a transport: there is nobody to reach.
pub struct NoPeers;

impl Outbox for NoPeers {
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        for message in messages {
            tracing::debug!(
                to = message.to.unwrap_or_default(),
                kind = message.r#type.unwrap_or_default(),
                "dropping a raft message: this manager has no transport to other managers"
            );
        }
    }
}
