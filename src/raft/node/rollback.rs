//! The voting restrictions of a member whose disk was rolled back.

use crate::raft::logging::LogRateLimiter;
use crate::raft::storage::{DiskError, LogStore};
use crate::storage::log::LogPosition;
use raft::eraftpb::{Message, MessageType};
use raft::{Raft, Storage};
use std::time::Instant;

/// The lost position of a member whose leader lacks committed entries. No log ever reaches it.
const DIVERGED: LogPosition = LogPosition {
    index: u64::MAX,
    term: u64::MAX,
};

/// A filter that keeps a member which lost acknowledged entries from electing a leader without
/// them.
///
/// The member was part of the quorum for those entries. Together with members that never had them,
/// it could now form a quorum that lacks them. The restriction survives restarts, and ends when the
/// log has the entries again or the member gets a new raft ID.
///
/// If a rollback goes unnoticed and such a leader is elected, the filter protects the members that
/// still have the entries: they stop taking part and keep their data for the operator.
pub(super) struct RollbackGuard {
    /// The highest committed index that this member acknowledged and no longer has, and the term
    /// of the leader that revealed it. A log that ends in an earlier term may have other entries.
    lost: LogPosition,
    persisted: LogPosition,
    log_limiter: LogRateLimiter,
}

impl RollbackGuard {
    pub fn new(lost: LogPosition) -> RollbackGuard {
        RollbackGuard {
            lost,
            persisted: lost,
            log_limiter: LogRateLimiter::default(),
        }
    }

    /// Isolates this member if a leader's message contradicts its committed entries. raft-rs
    /// assumes that they match, and would acknowledge entries that it does not have.
    pub fn check_leader_log<S: Storage>(&mut self, message: &Message, raft: &Raft<S>) {
        let first = match message.get_msg_type() {
            _ if message.term < raft.term => return,
            MessageType::MsgAppend => (message.index, message.log_term),
            MessageType::MsgSnapshot => {
                let metadata = message.get_snapshot().get_metadata();
                (metadata.index, metadata.term)
            }
            _ => return,
        };
        let log = &raft.raft_log;
        let entries = message
            .entries
            .iter()
            .map(|entry| (entry.index, entry.term));
        // Logs that match at an index match before it, so one comparison is enough.
        let mut positions = std::iter::once(first).chain(entries);
        let Some((index, term)) = positions.rfind(|(index, _)| *index <= log.committed) else {
            return;
        };
        // raft-rs reports term 0 for a compacted entry.
        let term_at = |index| log.term(index).ok().filter(|term| *term != 0);
        let conflicts = match term_at(index) {
            Some(local) => term != 0 && term != local,
            None => term_at(log.committed).is_some_and(|newest| term > newest),
        };
        if conflicts {
            self.lost = DIVERGED;
        }
    }

    /// Returns whether a member whose log ends at `last_index` may step the message.
    pub fn allows(&mut self, message: &Message, last_index: u64, now: Instant) -> bool {
        let allowed = match message.get_msg_type() {
            _ if self.lost == DIVERGED => false,
            // A heartbeat's commit index never exceeds what the follower acknowledged.
            MessageType::MsgHeartbeat if message.commit > last_index => {
                self.lost.index = self.lost.index.max(message.commit);
                self.lost.term = self.lost.term.max(message.term);
                false
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                message.index >= self.lost.index && message.log_term >= self.lost.term
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                message.reject || self.lost.index == 0
            }
            _ => true,
        };
        if !allowed && self.log_limiter.allow(now) {
            tracing::error!(last_index, error = self.error(), "ignoring raft messages");
        }
        allowed
    }

    /// Records a change of the restriction in the log. After a full disk, the next call retries.
    pub fn persist(&mut self, log: &mut impl LogStore) -> Result<(), DiskError> {
        if self.lost.index != 0
            && log.last_index() >= self.lost.index
            && log.term(log.last_index())? >= self.lost.term
        {
            self.lost = LogPosition::default();
        }
        if self.lost != self.persisted {
            match log.set_lost_position(self.lost) {
                Ok(()) => self.persisted = self.lost,
                Err(DiskError::Full(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Describes the restriction, if there is one.
    pub fn error(&self) -> Option<String> {
        if self.lost == DIVERGED {
            return Some(
                "holds committed entries that the leader lacks, so another manager's disk was \
                 rolled back; back it up, then start it with --rejoin"
                    .to_owned(),
            );
        }
        (self.lost.index != 0).then(|| {
            format!(
                "raft data was rolled back or copied: acknowledged entries up to {} are missing; \
                 start it with --rejoin",
                self.lost.index
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rolled_back_member_rejects_a_longer_log_of_an_earlier_term() {
        let now = Instant::now();
        let mut guard = RollbackGuard::new(LogPosition::default());
        let heartbeat = Message {
            msg_type: MessageType::MsgHeartbeat,
            term: 3,
            commit: 20,
            ..Message::default()
        };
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
}
