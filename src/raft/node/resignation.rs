//! The resignation of an *unfit* leader, and the delay of its later campaigns.
//!
//! Raft never replaces a leader whose heartbeats are answered, even if none of its entries arrives.
//! Such a leader cannot transfer leadership either, because a successor would first need those
//! entries. So it steps down. A member that is marked as diverged is unfit too, and steps down as
//! soon as another voter has its log. A leader that hands over for lack of CPU time also counts as
//! unfit.
//!
//! An unfit member often has the longest log and would win again, so it campaigns later than the
//! others. It does campaign in the end, because they may be unable to elect a leader without it.

use std::time::{Duration, Instant};

use raft::{Raft, Storage};

use crate::raft::membership::{Members, QuorumStatus};
use crate::raft::transport::Outbox;

/// The pause after a resignation, in election timeouts. Docker Engines ignore the announcement of a
/// resignation, and need up to two timeouts to notice the silence.
const PAUSE_TIMEOUTS: u32 = 2;
/// The election timeouts for which a member stays unfit after its resignation. They outlast the
/// term of a successor that has to resign too.
const UNFIT_TIMEOUTS: u32 = 10;
/// The most times that the wait for progress doubles.
const DOUBLINGS_MAX: u32 = 2;

/// The circumstances of a resignation.
#[derive(Clone, Copy)]
struct Resigned {
    at: Instant,
    term: u64,
    committed: u64,
    /// The number of resignations at this commit index, up to [`DOUBLINGS_MAX`].
    doublings: u32,
}

/// The decision to resign, and the consequences of earlier resignations.
pub(super) struct Resignation {
    /// The election timeouts without progress after which a leader resigns.
    progress_timeouts: f64,
    /// The last term in which this member has led, and the index that measures its progress.
    progress: (u64, u64),
    /// The time at which `progress` last changed.
    progress_at: Instant,
    last: Option<Resigned>,
    /// The last time at which another member led, or else the time of the start.
    other_leader_at: Instant,
}

impl Resignation {
    pub(crate) fn new(progress_timeouts: f64, now: Instant) -> Resignation {
        Resignation {
            progress_timeouts,
            progress: (0, 0),
            progress_at: now,
            last: None,
            other_leader_at: now,
        }
    }

    /// Returns whether a leader must resign because it cannot commit. `is_stuck` tells whether a
    /// voter has lacked entries and stored none for the given time.
    pub(crate) fn is_due<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        members: &Members,
        is_stuck: impl Fn(u64, Duration) -> bool,
        outbox: &dyn Outbox,
        election_timeout: Duration,
        now: Instant,
    ) -> bool {
        let committed = raft.raft_log.committed;
        let backoff = 2u32.pow(self.doublings_at(committed));
        let limit = election_timeout.mul_f64(self.progress_timeouts) * backoff;

        // A leader stays while it commits, and while a quorum has its log or is catching up.
        let since_commit = self.time_without_progress(raft.term, committed, now);
        if since_commit < limit || is_quorum(members, |id| !is_stuck(id, limit)) {
            return false;
        }

        // A leader that cannot be replaced still serves reads, and names the voters at fault.
        is_quorum(members, |id| {
            id != raft.id && !is_down(raft, members, outbox, id)
        })
    }

    /// Returns whether an elected member that is marked as diverged has done what it can. Either
    /// one of `successors` has its whole log and so can win, or they have stopped catching up.
    pub(crate) fn is_handover_over<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        successors: &[u64],
        election_timeout: Duration,
        now: Instant,
    ) -> bool {
        let progresses = successors.iter().filter_map(|id| raft.prs().get(*id));
        let Some(matched) = progresses.map(|progress| progress.matched).max() else {
            return true;
        };

        matched == raft.raft_log.last_index()
            || self.time_without_progress(raft.term, matched, now) >= election_timeout
    }

    /// Records that the leader of `term` has reached `index`, and returns for how long it has been
    /// there.
    fn time_without_progress(&mut self, term: u64, index: u64, now: Instant) -> Duration {
        if self.progress != (term, index) {
            self.progress = (term, index);
            self.progress_at = now;
        }
        now.duration_since(self.progress_at)
    }

    /// Returns how often the wait for progress doubles. If nothing was committed since the last
    /// resignation, that did not help, and the entries may only need more time.
    fn doublings_at(&self, committed: u64) -> u32 {
        match self.last {
            Some(last) if last.committed == committed => last.doublings,
            _ => 0,
        }
    }

    /// Records that this member resigns now.
    pub(crate) fn record<S: Storage>(&mut self, raft: &Raft<S>, now: Instant) {
        let committed = raft.raft_log.committed;
        self.last = Some(Resigned {
            at: now,
            term: raft.term,
            committed,
            doublings: DOUBLINGS_MAX.min(self.doublings_at(committed) + 1),
        });
    }

    pub(crate) fn has_resigned_in(&self, term: u64) -> bool {
        self.last.is_some_and(|last| last.term == term)
    }

    pub(crate) fn observe_other_leader(&mut self, now: Instant) {
        self.other_leader_at = now;
    }

    /// Returns whether this member, which has no leader, still leaves the election to fitter ones.
    pub(crate) fn defers_campaign(
        &self,
        is_marked: bool,
        election_timeout: Duration,
        now: Instant,
    ) -> bool {
        let campaign_at = match self.last {
            // The member that has just resigned comes last.
            Some(last) if last.at > self.other_leader_at => {
                last.at + election_timeout * PAUSE_TIMEOUTS
            }
            // A marked member comes after all others, because they can at least try to serve.
            _ if is_marked => self.other_leader_at + election_timeout,
            // Without this delay, two of five managers with bad links could take turns forever.
            Some(last) if now < last.at + election_timeout * UNFIT_TIMEOUTS => {
                self.other_leader_at + election_timeout / 2
            }
            _ => return false,
        };
        now < campaign_at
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
