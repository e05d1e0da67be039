//! Detection of a rolled-back disk: one that has lost synced writes, as after restoring a VM
//! snapshot. See "Rolled-back disks" in `docs/design/membership.md`.
//!
//! If this member's own disk was rolled back, its voting is restricted until it has caught up. If
//! the leader was elected with the help of a rolled-back disk, this member may hold committed
//! entries that the leader lacks. It has then *diverged*, and ignores all raft messages.

use crate::raft::logging::LogRateLimiter;
use crate::raft::storage::{DiskError, LogStore, LogView};
use crate::storage::log::LogPosition;
use raft::Raft;
use raft::eraftpb::{Entry, Message, MessageType};
use std::time::Instant;

/// The value of `RollbackGuard::lost` once the log contradicts the group's. No log ever reaches it.
const DIVERGED: LogPosition = LogPosition {
    index: u64::MAX,
    term: u64::MAX,
};

/// A message filter for a member that has lost acknowledged entries. It keeps the member from
/// helping to elect a leader that lacks them.
///
/// The member was part of the quorum for those entries. Together with members that never had them,
/// it could now form a quorum that lacks them. The restriction survives restarts, and ends when the
/// log has the entries again or the member gets a new raft ID.
///
/// If a rollback goes unnoticed and such a leader is elected, the filter protects the members that
/// still have the entries: they stop taking part and keep their data for the operator.
#[derive(Default)]
pub(super) struct RollbackGuard {
    /// The highest committed index that this member acknowledged and no longer has, and the term of
    /// the leader that revealed the loss. Zero if nothing is lost. The term matters because a log
    /// that reaches the index in an earlier term may hold different entries.
    lost: LogPosition,
    /// The value of `lost` that was last written to disk.
    stored_lost: LogPosition,
    log_limiter: LogRateLimiter,
}

impl RollbackGuard {
    pub(crate) fn load(log: &impl LogStore) -> Result<RollbackGuard, DiskError> {
        let lost = log.lost_position()?;
        Ok(RollbackGuard {
            lost,
            stored_lost: lost,
            log_limiter: LogRateLimiter::default(),
        })
    }

    /// Marks this member, which leads as the sole voter, as diverged if `message` is a heartbeat
    /// from another leader. Its disk then dates from before the group grew. Heartbeats without
    /// [`attach_commit`]'s commit index are ignored: they come from Docker Engines, which may belong
    /// to another recovery epoch.
    pub(crate) fn check_no_other_leader(&mut self, message: &Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat && message.index != 0 {
            self.lost = DIVERGED;
            tracing::error!(error = self.error(), "group has another leader");
        }
    }

    /// Returns whether this member's log contradicts the group's.
    pub(crate) fn has_conflicting_log(&self) -> bool {
        self.lost == DIVERGED
    }

    /// Marks this member as diverged if a leader's message contradicts a committed entry, or any
    /// entry of the same term. raft-rs assumes that they match: it would acknowledge entries that
    /// it does not have, or replace its state with the snapshot.
    pub(crate) fn check_leader_log<L: LogStore>(
        &mut self,
        message: &Message,
        raft: &Raft<LogView<L>>,
    ) {
        // A deposed leader's log may differ without any fault.
        if message.term < raft.term {
            return;
        }

        match message.get_msg_type() {
            MessageType::MsgAppend => {
                let mut entries = message.entries.iter();
                if term_conflicts(raft, message.index, message.log_term)
                    || entries.any(|entry| entry_conflicts(raft, entry))
                {
                    self.lost = DIVERGED;
                }
            }
            MessageType::MsgSnapshot => {
                let metadata = message.get_snapshot().get_metadata();
                if term_conflicts(raft, metadata.index, metadata.term) {
                    self.lost = DIVERGED;
                }
            }
            _ => {}
        }
    }

    /// Returns whether a member whose log ends at `last_index` may step the message. Also records
    /// the loss if the message reveals one.
    pub(crate) fn allows(&mut self, message: &Message, last_index: u64, now: Instant) -> bool {
        let allowed = !self.has_conflicting_log() && self.check_lost_entries(message, last_index);
        if !allowed && self.log_limiter.allow(now) {
            tracing::error!(last_index, error = self.error(), "ignoring raft messages");
        }
        allowed
    }

    /// Implements [`RollbackGuard::allows`] for a member whose log does not conflict with the
    /// group's.
    fn check_lost_entries(&mut self, message: &Message, last_index: u64) -> bool {
        match message.get_msg_type() {
            // A heartbeat's commit index never exceeds what the follower acknowledged, so this
            // member has lost entries.
            MessageType::MsgHeartbeat if message.commit > last_index => {
                self.lost.index = self.lost.index.max(message.commit);
                self.lost.term = self.lost.term.max(message.term);
                false
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                message.index >= self.lost.index && message.log_term >= self.lost.term
            }
            // Drop granted votes while entries are lost, so that this member cannot be elected.
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                message.reject || self.lost.index == 0
            }
            _ => true,
        }
    }

    /// Lifts the restriction if the log has caught up, and writes any changed state to the log. A
    /// full disk is not an error: the next call retries.
    pub(crate) fn persist(&mut self, log: &mut impl LogStore) -> Result<(), DiskError> {
        if self.lost.index != 0
            && log.last_index() >= self.lost.index
            && log.term(log.last_index())? >= self.lost.term
        {
            self.lost = LogPosition::default();
        }

        if self.lost != self.stored_lost {
            match log.set_lost_position(self.lost) {
                Ok(()) => self.stored_lost = self.lost,
                Err(DiskError::Full(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Describes the restriction, if there is one.
    pub(crate) fn error(&self) -> Option<String> {
        if self.lost == DIVERGED {
            return Some(
                "holds committed entries that the leader lacks, so a manager's disk was \
                 rolled back"
                    .to_owned(),
            );
        }
        (self.lost.index != 0).then(|| {
            format!(
                "raft data was rolled back or copied: acknowledged entries up to {} are missing",
                self.lost.index
            )
        })
    }
}

/// Adds a leader's commit index to its heartbeat, in a field that raft leaves unused.
pub(super) fn attach_commit(message: &mut Message, committed: u64) {
    if message.get_msg_type() == MessageType::MsgHeartbeat {
        message.index = committed;
    }
}

/// Returns whether this member has committed an entry at `index` whose term is not `term`.
fn term_conflicts<L: LogStore>(raft: &Raft<LogView<L>>, index: u64, term: u64) -> bool {
    let log = &raft.raft_log;
    if index > log.committed {
        return false;
    }

    // raft-rs reports term 0 for a compacted entry. Its real term is at most that of the last
    // committed entry.
    let term_at = |index| log.term(index).ok().filter(|term| *term != 0);
    match term_at(index) {
        Some(local) => term != 0 && term != local,
        None => term_at(log.committed).is_some_and(|newest| term > newest),
    }
}

/// Returns whether `entry` contradicts a committed entry, or any entry of the same term. The latter
/// means that a forgotten vote has produced two leaders of that term.
fn entry_conflicts<L: LogStore>(raft: &Raft<LogView<L>>, entry: &Entry) -> bool {
    term_conflicts(raft, entry.index, entry.term)
        || raft
            .store()
            .entry(entry.index)
            .is_some_and(|local| local.term == entry.term && local.data != entry.data)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::testutil::MemLog;

    #[test]
    fn rolled_back_member_rejects_a_longer_log_of_an_earlier_term() {
        let now = Instant::now();
        let mut guard = RollbackGuard::default();
        let heartbeat = Message {
            msg_type: MessageType::MsgHeartbeat,
            term: 3,
            commit: 20,
            ..Message::default()
        };
        // The member had acknowledged index 20, but its log now ends at 10.
        assert!(!guard.allows(&heartbeat, 10, now));
        for (index, log_term, allowed) in [(30, 2, false), (19, 3, false), (20, 3, true)] {
            let vote = Message {
                msg_type: MessageType::MsgRequestVote,
                index,
                log_term,
                ..Message::default()
            };
            assert_eq!(guard.allows(&vote, 10, now), allowed, "{index} {log_term}");
        }
    }

    const LOST: LogPosition = LogPosition { index: 3, term: 2 };

    #[test]
    fn restriction_ends_once_the_log_reaches_the_lost_index_and_term() {
        let none = LogPosition::default();
        for (case, terms, expected) in [
            ("too short", &[2, 2][..], LOST),
            ("earlier term", &[1, 1, 1, 1], LOST),
            ("caught up", &[1, 1, 2], none),
        ] {
            let mut log = MemLog::with_terms(terms);
            log.set_lost_position(LOST).unwrap();
            let mut guard = RollbackGuard::load(&log).unwrap();
            guard.persist(&mut log).unwrap();
            assert_eq!(log.lost_position(), Ok(expected), "{case}");

            let granted_vote = Message {
                msg_type: MessageType::MsgRequestVoteResponse,
                ..Message::default()
            };
            let may_win = guard.allows(&granted_vote, log.last_index(), Instant::now());
            assert_eq!(may_win, expected == none, "{case}");
        }
    }

    #[test]
    fn restriction_is_stored_once_the_disk_has_space() {
        let mut log = MemLog::with_terms(&[1]);
        let mut guard = RollbackGuard {
            lost: LOST,
            ..RollbackGuard::default()
        };

        let broken = DiskError::Broken("I/O error".into());
        for (write_error, result, is_stored) in [
            (Some(DiskError::Full("full".into())), Ok(()), false),
            (Some(broken.clone()), Err(broken), false),
            (None, Ok(()), true),
        ] {
            log.0.with(|log| log.write_error = write_error);
            assert_eq!(guard.persist(&mut log), result);
            assert_eq!(log.lost_position() == Ok(LOST), is_stored);
        }
    }
}
