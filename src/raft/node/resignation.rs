//! The resignation of a leader that cannot commit although its heartbeats are answered.
//!
//! Raft never replaces such a leader, for example one whose link drops large packets. It cannot
//! transfer leadership either, because a successor would first need the entries that do not arrive.
//! So it steps down. Its log is the longest and would win the next election, so it then pauses its
//! campaigns. The pause has a bound, because the others may be unable to elect a leader without it.
//!
//! As a follower it sends only small messages, and would look healthy. It therefore probes the
//! links that failed with a large message, and reports a fault until the probes arrive.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raft::{Raft, Storage};

use super::replication::Replication;
use crate::raft::membership::{Members, QuorumStatus};
use crate::raft::transport::Outbox;

/// The pause after a resignation, in election timeouts. Docker Engines ignore the announcement of a
/// resignation, and need up to two timeouts to notice the silence.
const PAUSE_TIMEOUTS: u32 = 2;
/// The most times that the wait for progress doubles.
const DOUBLINGS_MAX: u32 = 2;
/// The interval between the probes of a suspect link.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The decision to resign, and the consequences of earlier resignations.
pub(super) struct Resignation {
    /// The election timeouts without progress after which a leader resigns.
    progress_timeouts: f64,
    /// The commit index at the last resignation.
    committed: u64,
    /// The number of resignations at that commit index, up to [`DOUBLINGS_MAX`].
    doublings: u32,
    /// The earliest time of the next campaign.
    paused_until: Instant,
    /// The voters that stored nothing before the resignation, and that no probe has reached since.
    suspect_links: BTreeSet<u64>,
    next_probe: Instant,
}

impl Resignation {
    pub(crate) fn new(progress_timeouts: f64, now: Instant) -> Resignation {
        Resignation {
            progress_timeouts,
            committed: 0,
            doublings: 0,
            paused_until: now,
            suspect_links: BTreeSet::new(),
            next_probe: now,
        }
    }

    /// Returns whether the leader must resign now, and if so begins the pause.
    pub(crate) fn begin_if_due<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        members: &Members,
        replication: &Replication,
        outbox: &dyn Outbox,
        election_timeout: Duration,
        now: Instant,
    ) -> bool {
        // If nothing was committed since the last resignation, that did not help. Back off.
        if raft.raft_log.committed != self.committed {
            self.doublings = 0;
        }
        let limit = election_timeout.mul_f64(self.progress_timeouts) * 2u32.pow(self.doublings);
        if is_quorum(members, |id| !replication.is_stuck(id, limit)) {
            return false;
        }

        // raft-rs deposes a leader whose quorum is silent, and that leader needs no pause.
        let responds = |id| raft.prs().get(id).is_some_and(|peer| peer.recent_active);
        if !is_quorum(members, |id| id == raft.id || responds(id)) {
            return false;
        }

        // A leader that cannot be replaced still serves reads. A voter that is merely silent counts
        // here, because the other voters may reach it.
        if !is_quorum(members, |id| id != raft.id && !outbox.is_stopped(id)) {
            return false;
        }

        // Resign, and stay out of the next elections so that another voter can win. Remember the
        // links that failed, to probe them.
        self.committed = raft.raft_log.committed;
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        self.paused_until = now + election_timeout * PAUSE_TIMEOUTS;
        self.suspect_links = members
            .voters()
            .filter(|id| replication.is_stuck(*id, limit))
            .collect();
        true
    }

    /// Records that another member leads, which ends the pause.
    ///
    /// While a link is suspect, the others also get a head start in the next election. Otherwise
    /// two of five managers with bad links could take turns as leader forever.
    pub(crate) fn observe_leader(&mut self, election_timeout: Duration, now: Instant) {
        self.paused_until = now;
        if !self.suspect_links.is_empty() {
            self.paused_until += election_timeout / 2;
        }
    }

    pub(crate) fn is_paused(&self, now: Instant) -> bool {
        now < self.paused_until
    }

    /// Probes the suspect links, if that is due.
    pub(crate) fn probe_links(&mut self, members: &Members, outbox: &mut dyn Outbox, now: Instant) {
        self.suspect_links.retain(|id| members.is_voter(*id));
        if self.suspect_links.is_empty() || now < self.next_probe {
            return;
        }

        self.next_probe = now + PROBE_INTERVAL;
        for raft_id in &self.suspect_links {
            outbox.probe_link(*raft_id);
        }
    }

    pub(crate) fn record_probe_arrived(&mut self, raft_id: u64) {
        self.suspect_links.remove(&raft_id);
    }

    /// Returns whether this member's link seems to lose large messages.
    pub(crate) fn has_lossy_link(&self, members: &Members, outbox: &dyn Outbox) -> bool {
        // If probes reach a quorum, the fault is at the other end of the remaining links.
        if self.suspect_links.is_empty()
            || is_quorum(members, |id| !self.suspect_links.contains(&id))
        {
            return false;
        }

        // A probe of a peer that is down fails too, but says nothing about the link.
        self.suspect_links
            .iter()
            .any(|id| outbox.is_reachable(*id) != Some(false))
    }
}

/// Returns whether the voters that meet `condition` form a quorum.
fn is_quorum(members: &Members, condition: impl Fn(u64) -> bool) -> bool {
    QuorumStatus::of(members.voters().map(condition)).has_quorum()
}
