//! The leader's tracking of learners: when to promote one and when to remove it.
//!
//! A matching log is not enough for promotion: a member that cannot apply its log, or has no space
//! for more, would soon stop acknowledging. A learner therefore reports its applied index and disk
//! state in each heartbeat response. None of this is persisted; a new leader starts over.

use super::Members;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Maximum append messages in flight to a learner. The raft thread reads the entries for all of
/// them from disk at once, so a high limit would delay writes.
pub(crate) const LEARNER_INFLIGHT_MAX: usize = 8;
/// A connected learner gets this many stall timeouts to store a chunk of a snapshot or to install
/// one, because either can take dozens of syncs.
const INSTALL_TIMEOUT_FACTOR: u32 = 10;

/// Adds a learner's report to a heartbeat response, in two fields that raft leaves unused there.
pub(crate) fn attach_report(message: &mut Message, applied: u64, out_of_space: bool) {
    if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
        message.index = applied;
        message.reject = out_of_space;
    }
}

/// A learner's progress as seen by the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CatchUp {
    /// The applied index that the learner last reported.
    pub applied: u64,
    /// Bytes of the current snapshot that the learner has stored; 0 without a snapshot.
    pub snapshot_bytes: u64,
    /// The snapshot is complete but not applied yet.
    pub installing: bool,
    /// The learner's free disk space is below its reserve, so it will not be promoted.
    pub out_of_space: bool,
}

struct Learner {
    progress: CatchUp,
    last_progress_at: Instant,
    /// The last time at which the transport was waiting for the learner to store a chunk.
    chunk_overdue_at: Option<Instant>,
    /// The index that the learner must apply to be promoted: the commit index at `target_set_at`.
    target: u64,
    target_set_at: Instant,
}

/// The learners of the current raft term.
pub(crate) struct Learners {
    /// The age at which a learner's `target` is renewed. It bounds the lag of a promoted learner.
    lag_max: Duration,
    /// A learner that makes no progress for this long is removed.
    stall_timeout: Duration,
    learners: BTreeMap<u64, Learner>,
}

impl Learners {
    pub(crate) fn new(lag_max: Duration, stall_timeout: Duration) -> Learners {
        Learners {
            lag_max,
            stall_timeout,
            learners: BTreeMap::new(),
        }
    }

    pub(crate) fn clear(&mut self) {
        self.learners.clear();
    }

    pub(crate) fn progress(&self, raft_id: u64) -> Option<CatchUp> {
        self.learners.get(&raft_id).map(|learner| learner.progress)
    }

    /// Records a message of the current term. Returns whether to promote its sender.
    pub(crate) fn observe(&mut self, message: &Message, now: Instant) -> bool {
        if message.get_msg_type() != MessageType::MsgHeartbeatResponse {
            return false;
        }
        let Some(learner) = self.learners.get_mut(&message.from) else {
            return false;
        };

        // These are the fields that `attach_report` sets.
        let applied = message.index;
        let out_of_space = message.reject;

        if applied > learner.progress.applied {
            learner.progress = CatchUp {
                applied,
                ..CatchUp::default()
            };
            learner.last_progress_at = now;
        }

        learner.progress.out_of_space = out_of_space;
        if out_of_space {
            // Do not count this as a stall: once removed, the learner would only join again and
            // repeat the transfer.
            learner.last_progress_at = now;
        }

        applied >= learner.target && !out_of_space
    }

    /// Records that a peer has stored `bytes` of a snapshot.
    pub(crate) fn record_snapshot_progress(&mut self, raft_id: u64, bytes: u64, now: Instant) {
        if let Some(learner) = self.learners.get_mut(&raft_id) {
            if bytes > learner.progress.snapshot_bytes {
                learner.last_progress_at = now;
            }
            learner.progress.snapshot_bytes = bytes;
            learner.progress.installing = false;
        }
    }

    pub(crate) fn record_snapshot_overdue(&mut self, raft_id: u64, now: Instant) {
        if let Some(learner) = self.learners.get_mut(&raft_id) {
            learner.chunk_overdue_at = Some(now);
        }
    }

    pub(crate) fn record_snapshot_delivered(&mut self, raft_id: u64) {
        if let Some(learner) = self.learners.get_mut(&raft_id) {
            learner.progress.installing = learner.progress.snapshot_bytes > 0;
        }
    }

    /// Updates the learners and their promotion targets. Returns a stalled learner to remove.
    pub(crate) fn tick(
        &mut self,
        members: &Members,
        committed: u64,
        is_connected: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Option<u64> {
        self.learners.retain(|id, _| members.is_learner(*id));

        let mut stalled = None;
        for raft_id in members.learners() {
            let learner = self.learners.entry(raft_id).or_insert(Learner {
                progress: CatchUp::default(),
                last_progress_at: now,
                chunk_overdue_at: None,
                target: committed,
                target_set_at: now,
            });

            // Move a target that was not reached in time, so that reaching it means being close to
            // the leader.
            if now - learner.target_set_at >= self.lag_max {
                learner.target = committed;
                learner.target_set_at = now;
            }

            // A learner reports no progress while it waits for its disk, so allow it more time.
            let mut timeout = self.stall_timeout;
            let is_storing = learner
                .chunk_overdue_at
                .is_some_and(|at| at > learner.last_progress_at);
            if (is_storing || learner.progress.installing) && is_connected(raft_id) {
                timeout *= INSTALL_TIMEOUT_FACTOR;
            }
            if now - learner.last_progress_at >= timeout {
                tracing::warn!(
                    raft_id = format!("{raft_id:x}"),
                    ?timeout,
                    "removing stalled learner"
                );
                stalled = Some(raft_id);
            }
        }
        stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::RaftMember;
    use crate::raft::convert::{ChangeKind, conf_change};

    const LEARNER: u64 = 2;
    const SECOND: Duration = Duration::from_secs(1);

    /// A leader that began to track its learner at commit index 100.
    struct Leader {
        learners: Learners,
        members: Members,
        now: Instant,
        is_connected: bool,
    }

    impl Leader {
        fn new() -> Leader {
            let learner = RaftMember {
                raft_id: LEARNER,
                ..RaftMember::default()
            };
            let mut members = Members::default();
            let kind = ChangeKind::AddLearner;
            members.apply_change(kind, &conf_change(0, kind, &learner));

            let mut leader = Leader {
                learners: Learners::new(10 * SECOND, 60 * SECOND),
                members,
                now: Instant::now(),
                is_connected: true,
            };
            leader.tick(0, 100);
            leader
        }

        /// Lets time pass, and returns the learner to remove.
        fn tick(&mut self, seconds: u32, committed: u64) -> Option<u64> {
            self.now += seconds * SECOND;
            let is_connected = |_| self.is_connected;
            self.learners
                .tick(&self.members, committed, is_connected, self.now)
        }

        /// Receives the learner's report, and returns whether to promote it.
        fn report(&mut self, applied: u64, out_of_space: bool) -> bool {
            let mut message = Message {
                msg_type: MessageType::MsgHeartbeatResponse,
                from: LEARNER,
                ..Message::default()
            };
            attach_report(&mut message, applied, out_of_space);
            self.learners.observe(&message, self.now)
        }

        fn send_snapshot(&mut self, bytes: u64) {
            self.learners
                .record_snapshot_progress(LEARNER, bytes, self.now);
        }
    }

    #[test]
    fn learner_is_promoted_once_it_has_applied_a_recent_commit_index() {
        // The commit index has risen to 200 meanwhile.
        for (case, seconds, applied, out_of_space, is_promoted) in [
            ("caught up", 9, 100, false, true),
            ("behind", 9, 99, false, false),
            ("out of space", 9, 100, true, false),
            ("too late", 10, 199, false, false),
            ("caught up later", 10, 200, false, true),
        ] {
            let mut leader = Leader::new();
            leader.tick(seconds, 200);
            assert_eq!(leader.report(applied, out_of_space), is_promoted, "{case}");
        }
    }

    #[test]
    fn stored_entries_do_not_promote_a_learner() {
        let mut leader = Leader::new();
        let acknowledgement = Message {
            msg_type: MessageType::MsgAppendResponse,
            from: LEARNER,
            index: 100,
            ..Message::default()
        };
        assert!(!leader.learners.observe(&acknowledgement, leader.now));
    }

    #[test]
    fn learner_is_removed_a_minute_after_its_last_progress() {
        let install = |leader: &mut Leader| {
            leader.send_snapshot(1);
            leader.learners.record_snapshot_delivered(LEARNER);
        };
        let deliver_nothing =
            |leader: &mut Leader| leader.learners.record_snapshot_delivered(LEARNER);

        let store_slowly =
            |leader: &mut Leader| leader.learners.record_snapshot_overdue(LEARNER, leader.now);

        // Each event happens after 30 s. The last column is the time from then to the removal.
        let rows: [(_, fn(&mut Leader), _, _); 10] = [
            ("no progress", |it| _ = it.report(0, false), true, 30),
            ("applies", |it| _ = it.report(1, false), true, 60),
            ("out of space", |it| _ = it.report(0, true), true, 60),
            ("stores a chunk", |it| it.send_snapshot(1), true, 60),
            ("stores no chunk", |it| it.send_snapshot(0), true, 30),
            ("has no snapshot", deliver_nothing, true, 30),
            ("stores slowly", store_slowly, true, 570),
            ("died while storing", store_slowly, false, 30),
            ("installs", install, true, 600),
            ("died while installing", install, false, 60),
        ];
        for (case, event, is_connected, seconds) in rows {
            let mut leader = Leader::new();
            leader.is_connected = is_connected;
            leader.tick(30, 100);
            event(&mut leader);

            assert_eq!(leader.tick(seconds - 1, 100), None, "{case}");
            assert_eq!(leader.tick(1, 100), Some(LEARNER), "{case}");
        }
    }
}
