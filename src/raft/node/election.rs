//! Election timing, and the voting restrictions of a member whose disk was rolled back.

use crate::raft::config::Config;
use crate::raft::logging::LogRateLimiter;
use crate::raft::membership::Members;
use crate::raft::storage::{DiskError, LogStore};
use crate::storage::log::LogPosition;
use raft::eraftpb::{Message, MessageType};
use raft::{Raft, RawNode, StateRole, Storage};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::time::{Duration, Instant};

/// The tick interval of Docker Engine managers.
const ENGINE_TICK: Duration = Duration::from_secs(1);
/// The lost position of a member whose leader lacks committed entries. No log ever reaches it.
const DIVERGED: LogPosition = LogPosition {
    index: u64::MAX,
    term: u64::MAX,
};

/// The tick clock, and the two cases in which a member campaigns before its election timeout: it
/// is the sole voter, or its leader's process has exited.
pub(super) struct ElectionTimer {
    tick: Duration,
    next_tick: Instant,
    /// The next tick of raft-rs while the group has Docker Engines.
    next_engine_tick: Instant,
    rng: SmallRng,
    /// The current randomized election timeout.
    timeout_ticks: usize,
    /// True until the entries that were committed at startup are applied.
    starting: bool,
    campaign_at: Option<Instant>,
}

impl ElectionTimer {
    pub fn new(config: &Config, now: Instant) -> ElectionTimer {
        ElectionTimer {
            tick: config.tick,
            next_tick: now + config.tick,
            next_engine_tick: now,
            rng: SmallRng::seed_from_u64(config.seed),
            timeout_ticks: config.election_ticks,
            starting: true,
            campaign_at: None,
        }
    }

    pub fn deadline(&self) -> Instant {
        self.campaign_at
            .map_or(self.next_tick, |at| at.min(self.next_tick))
    }

    pub fn is_starting(&self) -> bool {
        self.starting
    }

    /// Ticks raft-rs if a tick is due, and returns whether one was.
    ///
    /// While the group has Docker Engines, raft-rs runs at their pace. A leader keeps sending
    /// heartbeats to the other members at the usual pace, because they may not have met an Engine.
    pub fn tick_if_due<S: Storage>(
        &mut self,
        raw: &mut RawNode<S>,
        is_engine: impl Fn(u64) -> bool,
        now: Instant,
    ) -> bool {
        if now < self.next_tick {
            return false;
        }
        self.next_tick = now + self.tick;
        if now < self.next_engine_tick && raw.raft.prs().iter().any(|(id, _)| is_engine(*id)) {
            let queued = raw.raft.msgs.len();
            raw.ping();
            let mut heartbeats = raw.raft.msgs.split_off(queued);
            heartbeats.retain(|heartbeat| !is_engine(heartbeat.to));
            raw.raft.msgs.extend(heartbeats);
            return true;
        }
        self.next_engine_tick = now + ENGINE_TICK;
        // raft-rs draws its timeout from the thread's RNG. Override it so that a seed replays.
        if raw.raft.election_elapsed == 0 {
            let min = raw.raft.election_timeout();
            self.timeout_ticks = self.rng.random_range(min..2 * min);
        }
        raw.raft.set_randomized_election_timeout(self.timeout_ticks);
        raw.tick();
        // A learner never campaigns, so raft-rs would report a dead leader forever.
        if !raw.raft.promotable() && raw.raft.pass_election_timeout() {
            raw.raft.leader_id = raft::INVALID_ID;
        }
        true
    }

    /// Schedules an election if the peer that exited was the leader. Forgetting the leader lets
    /// this member grant votes at once. Pre-vote keeps a false alarm from disrupting a live leader.
    pub fn peer_exited<S: Storage>(
        &mut self,
        raft: &mut Raft<S>,
        members: &Members,
        peer: u64,
        now: Instant,
    ) {
        if raft.state != StateRole::Follower || raft.leader_id != peer {
            return;
        }
        raft.leader_id = raft::INVALID_ID;
        let mut candidates = members.voters().filter(|id| *id != peer).zip(0u32..);
        if let Some((_, rank)) = candidates.find(|(id, _)| *id == raft.id) {
            tracing::info!(
                leader = format!("{peer:x}"),
                rank,
                "leader exited; electing another"
            );
            // The first candidate waits half a tick for the others to notice. The rest follow 1.5
            // ticks apart, in case it cannot win.
            self.campaign_at = Some(now + self.tick / 2 * (1 + 3 * rank));
        }
    }

    /// Returns whether to campaign now.
    pub fn should_campaign<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        members: &Members,
        now: Instant,
    ) -> bool {
        let mut is_due = self.campaign_at.take_if(|at| *at <= now).is_some();
        // Committed entries may change the configuration, so apply them first.
        let log = &raft.raft_log;
        if self.starting && !members.is_empty() && log.applied >= log.committed {
            self.starting = false;
            is_due |= members.is_sole_voter(raft.id);
        }
        let leaderless = raft.state == StateRole::Follower && raft.leader_id == raft::INVALID_ID;
        is_due && leaderless && raft.promotable()
    }
}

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
    fn election_timeout_follows_the_presence_of_engines() {
        let config = Config::new(1, Default::default());
        let second = Duration::from_secs(1);
        // How long an Engine is a member, and the bounds of the election timeout, in seconds.
        for (engine_for, min, max) in [(0, 1, 2), (5, 5, 7), (60, 9, 20)] {
            let storage = raft::storage::MemStorage::new_with_conf_state((vec![1, 2], vec![]));
            let logger = crate::raft::logging::logger();
            let mut raw = RawNode::new(&config.to_raft_rs(0), storage, &logger).unwrap();
            let start = Instant::now();
            let (mut timer, mut now) = (ElectionTimer::new(&config, start), start);
            while raw.raft.state == StateRole::Follower {
                now = timer.deadline();
                timer.tick_if_due(
                    &mut raw,
                    |id| id == 2 && now - start < second * engine_for,
                    now,
                );
            }
            assert!(
                (second * min..=second * max).contains(&(now - start)),
                "{engine_for}"
            );
        }
    }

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
