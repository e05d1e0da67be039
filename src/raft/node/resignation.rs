//! The resignation of a leader that cannot commit although its heartbeats are answered.
//!
//! Raft never replaces such a leader, for example one whose link drops large packets. It cannot
//! transfer leadership either, because a successor would first need the entries that do not arrive.
//! So it steps down. Its log is the longest and would win the next election, so it then pauses its
//! campaigns. The pause has a bound, because the others may be unable to elect a leader without it.

use std::time::{Duration, Instant};

use raft::{Raft, Storage};

use crate::raft::membership::{Members, QuorumStatus};
use crate::raft::transport::Outbox;

/// The pause after a resignation, in election timeouts. Docker Engines ignore the announcement of a
/// resignation, and need up to two timeouts to notice the silence.
const PAUSE_TIMEOUTS: u32 = 2;
/// The most times that the wait for progress doubles.
const DOUBLINGS_MAX: u32 = 2;

/// The decision to resign, and the consequences of earlier resignations.
pub(super) struct Resignation {
    /// The election timeouts without progress after which a leader resigns.
    progress_timeouts: f64,
    /// The last term in which this member has led.
    term: u64,
    /// The time at which it began to lead in that term, or first committed after a resignation.
    grace_began: Instant,
    /// The commit index at the last resignation.
    committed: u64,
    /// The number of resignations at that commit index, up to [`DOUBLINGS_MAX`].
    doublings: u32,
    /// The earliest time of the next campaign.
    paused_until: Instant,
}

impl Resignation {
    pub(crate) fn new(progress_timeouts: f64, now: Instant) -> Resignation {
        Resignation {
            progress_timeouts,
            term: 0,
            grace_began: now,
            committed: 0,
            doublings: 0,
            paused_until: now,
        }
    }

    /// Decides whether the leader must resign now. If so, begins the pause and returns the voters
    /// for which `is_stuck` holds, which is given the time allowed without progress.
    pub(crate) fn begin_if_due<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        members: &Members,
        is_stuck: impl Fn(u64, Duration) -> bool,
        outbox: &dyn Outbox,
        election_timeout: Duration,
        now: Instant,
    ) -> Option<Vec<u64>> {
        // If nothing was committed since the last resignation, that did not help. Back off.
        let has_recovered = self.doublings > 0 && raft.raft_log.committed != self.committed;
        if has_recovered {
            self.doublings = 0;
        }
        let limit = election_timeout.mul_f64(self.progress_timeouts) * 2u32.pow(self.doublings);

        // A leader that is new or commits again may still suspect links that have been mended. With
        // the default tick, it gets enough time for its probes to arrive.
        if has_recovered || raft.term != self.term {
            self.term = raft.term;
            self.grace_began = now;
        }
        if now < self.grace_began + limit || is_quorum(members, |id| !is_stuck(id, limit)) {
            return None;
        }

        // raft-rs deposes a leader whose quorum is silent, and that leader needs no pause.
        if !is_quorum(members, |id| id == raft.id || responds(raft, id)) {
            return None;
        }

        // A leader that cannot be replaced still serves reads, and names the voters at fault.
        if !is_quorum(members, |id| {
            id != raft.id && !is_down(raft, members, outbox, id)
        }) {
            return None;
        }

        // Resign, and stay out of the next elections so that another voter can win.
        self.committed = raft.raft_log.committed;
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        self.paused_until = now + election_timeout * PAUSE_TIMEOUTS;

        let stuck = members.voters().filter(|id| is_stuck(*id, limit));
        Some(stuck.collect())
    }

    /// Records that another member leads, which ends the pause.
    ///
    /// If this member's link is lossy, the others also get a head start in the next election.
    /// Otherwise two of five managers with bad links could take turns as leader forever.
    pub(crate) fn observe_leader(
        &mut self,
        has_lossy_link: bool,
        election_timeout: Duration,
        now: Instant,
    ) {
        self.paused_until = now;
        if has_lossy_link {
            self.paused_until += election_timeout / 2;
        }
    }

    pub(crate) fn is_paused(&self, now: Instant) -> bool {
        now < self.paused_until
    }
}

/// Returns whether a voter has recently responded to the leader.
fn responds<S: Storage>(leader: &Raft<S>, raft_id: u64) -> bool {
    let progress = leader.prs().get(raft_id);
    progress.is_some_and(|progress| progress.recent_active)
}

/// Returns whether a voter could take no part in an election.
///
/// Silence towards the leader does not prove that, because the leader's own link is in doubt. The
/// voters that respond must also report that they cannot reach this voter.
fn is_down<S: Storage>(
    leader: &Raft<S>,
    members: &Members,
    outbox: &dyn Outbox,
    raft_id: u64,
) -> bool {
    if outbox.is_stopped(raft_id) {
        return true;
    }
    if responds(leader, raft_id) {
        return false;
    }

    let mut witnesses = members
        .voters()
        .filter(|id| *id != leader.id && responds(leader, *id));
    witnesses.all(|witness| {
        let capabilities = outbox.capabilities(witness);
        let health = capabilities.as_ref().and_then(|peer| peer.health.as_ref());
        health.is_some_and(|health| health.unreachable_voters.contains(&raft_id))
    })
}

/// Returns whether the voters that meet `condition` form a quorum.
fn is_quorum(members: &Members, condition: impl Fn(u64) -> bool) -> bool {
    QuorumStatus::of(members.voters().map(condition)).has_quorum()
}
