//! The leader's tracking of whether the other voters store what it sends them.
//!
//! A response proves little. A manager with a frozen disk still acknowledges messages in its
//! transport, and a faulty link may carry heartbeats but no large entry. A voter therefore
//! makes progress only if it has the whole log, its match index grows, or it receives a snapshot.
//! The time in which a large entry is arriving there does not count against it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::{Progress, ProgressState, SnapshotStatus};

use crate::raft::membership::Members;

/// The time that a voter gets to install a snapshot, during which it sends no raft messages.
const INSTALL_TIME: Duration = Duration::from_secs(30);
/// The additional time for each MiB of the snapshot.
const INSTALL_TIME_PER_MIB: Duration = Duration::from_secs(2);
/// The snapshots that count as progress while the match index does not grow. raft-rs would send
/// them forever to a voter that loses or discards each one.
const SNAPSHOT_ATTEMPTS_MAX: u32 = 3;
/// The longest time that arriving entries excuse while the match index does not grow. A link that
/// breaks in the middle of each attempt would otherwise block all writes forever.
const RECEIVING_TIME_MAX: Duration = Duration::from_secs(60);

/// The transport's view of a voter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Connection {
    Down,
    Up,
    /// The fragments of a large message are arriving.
    Receiving,
}

/// The history of one voter since its match index last grew.
#[derive(Default)]
struct Follower {
    matched: u64,
    /// The time without progress.
    waited: Duration,
    /// The part of `waited` in which the voter was reachable. A manager that returns after a long
    /// downtime must not be reported before it had a chance to catch up.
    waited_while_reachable: Duration,
    /// The time in which large messages were arriving, which is not part of `waited`.
    received_for: Duration,
    /// The outcome of the last snapshot transfer.
    last_transfer: Option<SnapshotStatus>,
    is_transfer_running: bool,
    /// The bytes that the running transfer has delivered.
    snapshot_bytes: u64,
    /// The transfers that have ended after delivering any data.
    snapshot_attempts: u32,
    /// The time allowed for installing the last snapshot.
    install_timeout: Duration,
}

impl Follower {
    /// Returns whether a snapshot explains why the match index does not grow.
    fn is_receiving_snapshot(&self) -> bool {
        if self.snapshot_attempts > SNAPSHOT_ATTEMPTS_MAX {
            return false;
        }

        match self.last_transfer {
            // The transport reports or ends a transfer that hangs, so this wait has a bound.
            None => self.is_transfer_running,
            Some(SnapshotStatus::Finish) => self.waited < self.install_timeout,
            // raft-rs retries forever. A retry counts once the voter has stored a chunk.
            Some(SnapshotStatus::Failure) => false,
        }
    }
}

/// The progress of the other voters.
pub(super) struct Replication {
    stall_timeout: Duration,
    /// Empty unless this member leads.
    followers: BTreeMap<u64, Follower>,
    /// The voters that have made no progress for `stall_timeout`. A follower copies this set from
    /// its leader, and keeps it if it is elected, so that an election does not end an alarm.
    stalled: BTreeSet<u64>,
}

impl Replication {
    pub(crate) fn new(stall_timeout: Duration) -> Replication {
        Replication {
            stall_timeout,
            followers: BTreeMap::new(),
            stalled: BTreeSet::new(),
        }
    }

    pub(crate) fn stalled(&self) -> &BTreeSet<u64> {
        &self.stalled
    }

    /// Adopts the leader's list of stalled voters.
    pub(crate) fn set_stalled(&mut self, voters: &[u64]) {
        self.stalled = voters.iter().copied().collect();
    }

    /// Forgets the match indexes and timers, which are valid for one term.
    pub(crate) fn end_term(&mut self) {
        self.followers.clear();
    }

    /// Forgets all members but the voters that follow `leader`.
    pub(crate) fn retain_followers(&mut self, members: &Members, leader: u64) {
        self.followers.retain(|id, _| members.is_voter(*id));
        self.stalled
            .retain(|id| *id != leader && members.is_voter(*id));
    }

    /// Records a voter's state at a poll, `elapsed` after the previous poll. The leader's log ends
    /// at `last_index`.
    pub(crate) fn observe(
        &mut self,
        raft_id: u64,
        progress: &Progress,
        last_index: u64,
        connection: Connection,
        elapsed: Duration,
    ) {
        let follower = self.followers.entry(raft_id).or_default();

        // A voter that has advanced, or has the whole log, is healthy. Restart its timers.
        if progress.matched > follower.matched || progress.matched >= last_index {
            *follower = Follower {
                matched: progress.matched,
                ..Follower::default()
            };
            self.stalled.remove(&raft_id);
            return;
        }

        // An arriving entry only stops the timers. Restarting them would hide a voter that receives
        // one entry after another and stores none.
        if connection == Connection::Receiving && follower.received_for < RECEIVING_TIME_MAX {
            follower.received_for += elapsed;
            return;
        }

        // Otherwise it lags. It counts as stalled only for the time in which it was reachable, and
        // not while a snapshot is reaching it.
        follower.is_transfer_running = progress.state == ProgressState::Snapshot;
        follower.waited += elapsed;
        if connection != Connection::Down {
            follower.waited_while_reachable += elapsed;
        }

        let is_stalled = follower.waited_while_reachable >= self.stall_timeout
            && !follower.is_receiving_snapshot();
        if is_stalled && self.stalled.insert(raft_id) {
            tracing::warn!(raft_id = format!("{raft_id:x}"), "voter stores no entries");
        }
    }

    /// Records that a voter has stored `bytes` of a snapshot.
    pub(crate) fn record_chunk(&mut self, raft_id: u64, bytes: u64) {
        let Some(follower) = self.followers.get_mut(&raft_id) else {
            return;
        };
        follower.snapshot_bytes = bytes;

        if follower.snapshot_attempts < SNAPSHOT_ATTEMPTS_MAX {
            follower.waited = Duration::ZERO;
            follower.waited_while_reachable = Duration::ZERO;
            follower.last_transfer = None;
            self.stalled.remove(&raft_id);
        }
    }

    /// Records that a voter is late with a chunk. The transport waits minutes for a slow disk, which
    /// must not delay the report of a frozen one, so the transfer counts as failed until that chunk
    /// is stored.
    pub(crate) fn record_overdue_chunk(&mut self, raft_id: u64) {
        if let Some(follower) = self.followers.get_mut(&raft_id) {
            follower.last_transfer = Some(SnapshotStatus::Failure);
        }
    }

    /// Records the end of a snapshot transfer.
    pub(crate) fn record_transfer(&mut self, raft_id: u64, status: SnapshotStatus) {
        let Some(follower) = self.followers.get_mut(&raft_id) else {
            return;
        };
        follower.last_transfer = Some(status);

        let bytes = std::mem::take(&mut follower.snapshot_bytes);
        if bytes > 0 || status == SnapshotStatus::Finish {
            follower.snapshot_attempts = follower.snapshot_attempts.saturating_add(1);
        }

        // A Docker Engine reports no chunks, so `waited` may include the whole transfer.
        let mib = u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
        follower.install_timeout = follower.waited + INSTALL_TIME + INSTALL_TIME_PER_MIB * mib;
    }

    /// Returns whether a voter, reachable or not, has made no progress for `limit`.
    pub(crate) fn is_stuck(&self, raft_id: u64, limit: Duration) -> bool {
        self.followers
            .get(&raft_id)
            .is_some_and(|follower| follower.waited >= limit && !follower.is_receiving_snapshot())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTER: u64 = 2;
    const LAST_INDEX: u64 = 10_000;
    const TIMEOUT: Duration = Duration::from_secs(30);

    struct Fixture {
        replication: Replication,
        progress: Progress,
        connection: Connection,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture {
                replication: Replication::new(TIMEOUT),
                progress: Progress::new(1, 1),
                connection: Connection::Up,
            }
        }

        fn is_stalled_after(&mut self, seconds: u64) -> bool {
            let second = Duration::from_secs(1);
            for _ in 0..seconds {
                self.replication.observe(
                    VOTER,
                    &self.progress,
                    LAST_INDEX,
                    self.connection,
                    second,
                );
            }
            self.replication.stalled().contains(&VOTER)
        }
    }

    #[test]
    fn voter_is_judged_by_progress_and_not_by_distance() {
        let mut voter = Fixture::new();
        for matched in [1, 2, 3, LAST_INDEX - 1] {
            voter.progress.matched = matched;
            assert!(!voter.is_stalled_after(30));
        }
        assert!(voter.is_stalled_after(1));

        voter.progress.matched = LAST_INDEX;
        assert!(!voter.is_stalled_after(100));
    }

    #[test]
    fn downtime_neither_counts_as_a_stall_nor_hides_one() {
        let mut voter = Fixture::new();
        assert!(!voter.is_stalled_after(20));
        voter.connection = Connection::Down;
        assert!(!voter.is_stalled_after(100));
        assert!(voter.replication.is_stuck(VOTER, TIMEOUT));

        voter.connection = Connection::Up;
        assert!(!voter.is_stalled_after(9));
        assert!(voter.is_stalled_after(1));
    }

    #[test]
    fn arriving_entry_stops_the_timer_for_at_most_a_minute() {
        let mut voter = Fixture::new();
        assert!(!voter.is_stalled_after(20));

        voter.connection = Connection::Receiving;
        assert!(!voter.is_stalled_after(69));
        assert!(!voter.replication.is_stuck(VOTER, TIMEOUT));
        assert!(voter.is_stalled_after(1));
    }

    #[test]
    fn slow_snapshot_is_progress_but_a_failing_one_is_not() {
        let mut voter = Fixture::new();
        voter.progress.become_snapshot(LAST_INDEX);
        assert!(!voter.is_stalled_after(60));
        assert!(!voter.replication.is_stuck(VOTER, TIMEOUT));

        voter
            .replication
            .record_transfer(VOTER, SnapshotStatus::Failure);
        assert!(voter.is_stalled_after(1));
        assert!(voter.replication.is_stuck(VOTER, TIMEOUT));

        // The retry delivers a chunk and completes, but the installation hangs.
        voter.replication.record_chunk(VOTER, 10 << 20);
        assert!(!voter.is_stalled_after(60));
        voter
            .replication
            .record_transfer(VOTER, SnapshotStatus::Finish);
        voter.progress.become_probe();
        assert!(!voter.is_stalled_after(49));
        assert!(voter.is_stalled_after(1));
    }

    #[test]
    fn snapshots_that_never_help_are_no_progress() {
        for outcome in [SnapshotStatus::Failure, SnapshotStatus::Finish] {
            let mut voter = Fixture::new();
            voter.progress.become_snapshot(LAST_INDEX);
            assert!(!voter.is_stalled_after(1));

            // The third attempt is the last that counts, and six attempts take 30 s.
            for attempt in 1..=12 {
                voter.replication.record_chunk(VOTER, 1 << 20);
                voter.replication.record_transfer(VOTER, outcome);
                assert_eq!(voter.is_stalled_after(5), attempt >= 8, "{attempt}");
            }
        }
    }

    #[test]
    fn new_leader_keeps_the_alarm_until_the_voter_makes_progress() {
        let mut voter = Fixture::new();
        voter.replication.set_stalled(&[VOTER]);
        assert!(voter.is_stalled_after(1));
        voter.progress.matched = 1;
        assert!(!voter.is_stalled_after(1));
    }
}
