//! Leader lookup for request routing.
//!
//! A lookup returns the known leader or waits for one. A background task tracks how long the group
//! has been leaderless, so that calls fail immediately once the quorum is considered lost.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::raft::{Leadership, MemberView, RaftError};
use crate::services::members::{Group, ReadFrom};

/// Interval for rechecking member addresses and quorum loss while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a call that has no response yet checks that the leader is reachable.
const REACHABILITY_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time without a leader before calls fail. It is long enough for a manager to restart.
const LOST_QUORUM_MIN: Duration = Duration::from_secs(3);
/// Time that a call may wait for a leader beyond the election timeout. Quorum loss fails sooner;
/// this limit covers a new leader that is slow to become ready.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(30);

/// The destination of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Route {
    /// This manager leads.
    Local,
    Leader(Peer),
}

/// The remote leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Peer {
    pub raft_id: u64,
    pub addr: String,
}

impl Peer {
    pub(crate) fn deposed_message(&self) -> String {
        format!("manager {} is no longer the leader", self.addr)
    }
}

/// A handle for finding the leader. Cheap to clone.
#[derive(Clone)]
pub struct LeaderLookup {
    shared: Arc<Shared>,
}

struct Shared {
    group: Arc<dyn Group>,
    leadership: watch::Receiver<Leadership>,
    leaderless_since: Mutex<Option<Instant>>,
    /// How often a call has found the leader unreachable.
    outages_seen: AtomicU64,
    election_timeout: Duration,
    explain: Box<dyn Fn() -> String + Send + Sync>,
}

impl LeaderLookup {
    /// Creates a lookup for `group`. `explain` returns the error of a call that finds no leader.
    pub fn new(
        group: Arc<dyn Group>,
        election_timeout: Duration,
        explain: impl Fn() -> String + Send + Sync + 'static,
    ) -> LeaderLookup {
        let leadership = group.leadership();
        let shared = Arc::new(Shared {
            group,
            leadership: leadership.clone(),
            leaderless_since: Mutex::new(None),
            outages_seen: AtomicU64::new(0),
            election_timeout,
            explain: Box::new(explain),
        });

        tokio::spawn(track_leadership(Arc::downgrade(&shared), leadership));
        LeaderLookup { shared }
    }

    /// Returns the time until which a call that arrives now may wait for a leader.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.shared.election_timeout + LEADER_WAIT_MAX
    }

    /// Returns how long there has been no leader.
    pub(crate) fn leaderless_for(&self) -> Duration {
        self.shared
            .leaderless_since
            .lock()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns whether this manager is the leader and ready to serve.
    pub fn is_leader(&self) -> bool {
        self.term().is_some()
    }

    /// Returns the raft term in which this manager leads, if it does.
    pub(super) fn term(&self) -> Option<u64> {
        self.shared.leadership.borrow().term()
    }

    /// Returns `Leader` if a quorum confirms that this manager still leads in `term`. No other
    /// manager can then have committed a write since that term began.
    pub(super) async fn confirm(&self, term: Option<u64>) -> Result<ReadFrom, Status> {
        let from = self.shared.group.prepare_read().await;
        let from = from.map_err(|error| Status::unavailable(error.to_string()))?;
        if self.term() != term {
            return Ok(ReadFrom::Local);
        }
        Ok(from)
    }

    /// Subscribes to future leadership changes.
    pub fn changes(&self) -> watch::Receiver<Leadership> {
        let mut changes = self.shared.leadership.clone();
        changes.mark_unchanged();
        changes
    }

    /// Returns the raft ID of the known leader.
    pub(super) fn leader(&self) -> Option<u64> {
        match *self.shared.leadership.borrow() {
            Leadership::Leader { .. } => Some(self.shared.group.raft_id()),
            Leadership::Follower { leader } => leader,
        }
    }

    /// Returns a number that grows whenever a call finds the leader unreachable.
    pub(super) fn outages_seen(&self) -> u64 {
        self.shared.outages_seen.load(Ordering::Relaxed)
    }

    /// Waits until raft messages do not reach the member `raft_id`.
    pub(super) async fn unreachable(&self, raft_id: u64) {
        loop {
            tokio::time::sleep(REACHABILITY_POLL_INTERVAL).await;
            let members = self.shared.group.members().unwrap_or_default();
            if members
                .iter()
                .any(|member| member.raft_id == raft_id && !member.reachable)
            {
                self.shared.outages_seen.fetch_add(1, Ordering::Relaxed);
                return;
            }
        }
    }

    /// Waits until the member `raft_id` is unreachable although its host refuses no connection. A
    /// manager that refuses them is either finishing its calls, or has closed their connections.
    pub(super) async fn silent(&self, raft_id: u64) {
        let is_silent =
            |member: &MemberView| member.raft_id == raft_id && !member.reachable && !member.stopped;
        let mut was_silent = false;
        loop {
            // A manager that stops looks silent until the next dial is refused, so check twice.
            let members = self.shared.group.members().unwrap_or_default();
            let is_silent = members.iter().any(is_silent);
            if std::mem::replace(&mut was_silent, is_silent) && is_silent {
                return;
            }
            tokio::time::sleep(REACHABILITY_POLL_INTERVAL).await;
        }
    }

    /// Waits for a leader and returns the route for a call to the gRPC method at `path`. Fails
    /// immediately if the quorum is lost or this node is not a member.
    pub(crate) async fn route(&self, path: &str, deadline: Instant) -> Result<Route, Status> {
        let mut changes = self.shared.leadership.clone();
        loop {
            let state = *changes.borrow_and_update();
            if let Some(route) = self.shared.try_route(state, path)? {
                return Ok(route);
            }

            if Instant::now() >= deadline {
                return Err(Status::unavailable(
                    "timed out waiting for a leader; try again",
                ));
            }
            let _ = tokio::time::timeout(POLL_INTERVAL, changes.changed()).await;
        }
    }
}

impl Shared {
    /// Returns the route, or `None` if the caller should keep waiting.
    fn try_route(&self, state: Leadership, path: &str) -> Result<Option<Route>, Status> {
        let leader = match state {
            Leadership::Leader { .. } => return Ok(Some(Route::Local)),
            Leadership::Follower { leader } => leader,
        };

        let Some(members) = self.group.members() else {
            let text = RaftError::NoRaftMember.to_string();
            return Err(if path.ends_with("/Join") {
                Status::failed_precondition(text)
            } else {
                Status::unavailable(text)
            });
        };

        match leader {
            // This manager has been elected, but is not ready to serve yet.
            Some(id) if id == self.group.raft_id() => Ok(None),

            // If the leader's address is unknown, wait for it to arrive through the raft log.
            // Also wait while the leader is unreachable: if it has died, a write that was sent to
            // it would end with an unknown outcome, whereas one that waits goes to its successor.
            Some(raft_id) => {
                let leader = members.into_iter().find(|member| member.raft_id == raft_id);
                if leader.as_ref().is_some_and(|leader| !leader.reachable) {
                    self.outages_seen.fetch_add(1, Ordering::Relaxed);
                    return Ok(None);
                }
                Ok(leader.map(|MemberView { addr, .. }| Route::Leader(Peer { raft_id, addr })))
            }

            // Serve the join without a leader. The caller may be the only other member: a Docker
            // Engine that cannot vote until the response tells it its raft ID.
            None if self.is_quorum_lost(&members)
                && members.len() == 2
                && path.ends_with("/Join") =>
            {
                Ok(Some(Route::Local))
            }
            None if self.is_quorum_lost(&members) => Err(Status::unknown((self.explain)())),
            None => Ok(None),
        }
    }

    fn update_leaderless(&self, state: Leadership) {
        let mut since = self.leaderless_since.lock();
        let is_leaderless = matches!(state, Leadership::Follower { leader: None });
        *since = is_leaderless.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns whether to stop waiting for a leader. Silent managers may only be stalled, so the
    /// wait lasts an election timeout, unless too many managers are known to have stopped.
    fn is_quorum_lost(&self, members: &[MemberView]) -> bool {
        let mut delay = LOST_QUORUM_MIN;
        if MemberView::is_quorum(members, |member| !member.stopped) {
            delay = delay.max(self.election_timeout);
        }

        let since = *self.leaderless_since.lock();
        since.is_some_and(|since| since.elapsed() > delay)
    }
}

/// Tracks `leaderless_since` until the lookup is dropped.
async fn track_leadership(shared: Weak<Shared>, mut leadership: watch::Receiver<Leadership>) {
    loop {
        let state = *leadership.borrow_and_update();
        match shared.upgrade() {
            Some(shared) => shared.update_leaderless(state),
            None => return,
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Prefix of the no-leader error, which Docker tools match on.
pub const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers \
    are online. Make sure more than half of the managers are online.";
