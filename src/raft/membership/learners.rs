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
/// A connected learner gets this many stall timeouts to install a snapshot, because it sends no
/// reports meanwhile.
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
                target: committed,
                target_set_at: now,
            });

            // Move a target that was not reached in time, so that reaching it means being close to
            // the leader.
            if now - learner.target_set_at >= self.lag_max {
                learner.target = committed;
                learner.target_set_at = now;
            }

            // A learner applies no entries while it installs a snapshot, so allow it more time.
            let mut timeout = self.stall_timeout;
            if learner.progress.installing && is_connected(raft_id) {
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
