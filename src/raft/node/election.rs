//! Election timing.

use crate::raft::config::Config;
use crate::raft::membership::Members;
use raft::{Raft, RawNode, StateRole, Storage};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::time::{Duration, Instant};

/// The tick interval of Docker Engine managers.
const ENGINE_TICK: Duration = Duration::from_secs(1);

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
    /// The time of the early campaign that follows the leader's exit.
    campaign_at: Option<Instant>,
}

impl ElectionTimer {
    pub(crate) fn new(config: &Config, now: Instant) -> ElectionTimer {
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

    pub(crate) fn deadline(&self) -> Instant {
        self.campaign_at
            .map_or(self.next_tick, |at| at.min(self.next_tick))
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.starting
    }

    /// Returns whether a tick is due, and if so ticks raft-rs.
    ///
    /// While the group has Docker Engines, raft-rs is ticked only once per [`ENGINE_TICK`]. On the
    /// ticks in between, a leader still sends heartbeats to the `swarmd` members, which may not
    /// know of the Engines yet and would time out.
    pub(crate) fn tick_if_due<S: Storage>(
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
        // raft-rs draws its timeout from the thread's RNG. Override it to make runs reproducible.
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
    pub(crate) fn peer_exited<S: Storage>(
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
            // ticks apart, in case the first cannot win.
            self.campaign_at = Some(now + self.tick / 2 * (1 + 3 * rank));
        }
    }

    /// Returns whether to campaign now, ahead of the election timeout. Each cause fires once.
    pub(crate) fn should_campaign<S: Storage>(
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_follows_the_presence_of_engines() {
        let config = Config::new(1, Default::default());
        let second = Duration::from_secs(1);
        // How long an Engine is a member, and the bounds of the election timeout, in seconds.
        // The timeout is 10 to 19 ticks, which take 1 s each with an Engine and 100 ms without.
        for (engine_member_secs, min, max) in [(0, 1, 2), (5, 5, 7), (60, 9, 20)] {
            let storage = raft::storage::MemStorage::new_with_conf_state((vec![1, 2], vec![]));
            let logger = crate::raft::logging::logger();
            let mut raw = RawNode::new(&config.to_raft_rs(0), storage, &logger).unwrap();
            let start = Instant::now();
            let (mut timer, mut now) = (ElectionTimer::new(&config, start), start);
            while raw.raft.state == StateRole::Follower {
                now = timer.deadline();
                timer.tick_if_due(
                    &mut raw,
                    |id| id == 2 && now - start < second * engine_member_secs,
                    now,
                );
            }
            assert!(
                (second * min..=second * max).contains(&(now - start)),
                "{engine_member_secs}"
            );
        }
    }
}
