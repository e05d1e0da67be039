//! Election timing, which makes two separate decisions: when to give up a leader, and when to
//! campaign.
//!
//! Silence is judged slowly. A leader whose fsync takes 8 s sends nothing meanwhile, and replacing
//! it would fail every write in flight. A follower therefore keeps its leader for the whole election
//! timeout, unless it has evidence, such as a refused connection.
//!
//! A member without a leader has nothing to lose, so it campaigns at once and keeps trying. That is
//! harmless because each campaign begins with a pre-vote, which the members that still have a leader
//! ignore. These delays are counted in *polls* of at most 100 ms, so they do not grow with the tick.
//!
//! raft-rs would make both decisions with one timer, so only a leader ticks it.

use crate::raft::config::Config;
use crate::raft::membership::{Members, QuorumStatus};
use crate::raft::transport::Outbox;
use raft::eraftpb::{Message, MessageType};
use raft::{Raft, RawNode, StateRole, Storage};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};

/// The tick interval of Docker Engine managers, and so the shortest in a group that has one.
const ENGINE_TICK: Duration = Duration::from_secs(1);
/// The longest interval between the polls of an idle member, which notice that its disk fills up.
const IDLE_POLL_MAX: Duration = Duration::from_secs(1);
/// The polls between pre-votes, before jitter.
const RETRY_POLLS: u32 = 3;
/// The most times that the wait for the result of an election doubles.
const DOUBLINGS_MAX: u32 = 3;
/// How long a leader stays in office while too many voters are stopped. In a group of two, this
/// lets the follower restart without an election.
const RESTART_TIME: Duration = Duration::from_secs(3);

/// The clock of polls, ticks and campaigns.
pub(super) struct ElectionTimer {
    tick: Duration,
    election_ticks: u32,
    poll: Duration,
    /// The time allowed for the first election, before jitter.
    election_time: Duration,
    next_poll: Instant,
    next_tick: Instant,
    rng: SmallRng,
    /// True until the entries that were committed at startup are applied.
    starting: bool,
    /// The raft term at the last call of `should_campaign`.
    term: u64,
    last_leader: u64,
    /// The elections that have begun since this member had a leader, up to [`DOUBLINGS_MAX`].
    elections: u32,
    /// The time of the next campaign; `None` while there is a leader.
    campaign_at: Option<Instant>,
    /// Since when so many voters have been stopped that the others are no quorum.
    quorum_stopped_at: Option<Instant>,
}

impl ElectionTimer {
    pub(crate) fn new(config: &Config, term: u64, now: Instant) -> ElectionTimer {
        let poll = config.poll_interval();
        let election_ticks = u32::try_from(config.election_ticks).unwrap_or(1);
        let mut timer = ElectionTimer {
            tick: config.tick,
            election_ticks,
            poll,
            election_time: poll * election_ticks,
            next_poll: now + poll,
            next_tick: now + config.tick,
            rng: SmallRng::seed_from_u64(config.seed),
            starting: true,
            term,
            last_leader: raft::INVALID_ID,
            elections: 0,
            campaign_at: None,
            quorum_stopped_at: None,
        };
        // Give a leader time to connect, and managers that were started together time to appear.
        timer.campaign_after(timer.election_time, now);
        timer
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.campaign_at
            .map_or(self.next_poll, |at| at.min(self.next_poll))
    }

    /// Returns the time of the next poll for a member that has neither peers nor work.
    pub(crate) fn idle_deadline(&self) -> Instant {
        self.next_poll + self.tick.min(IDLE_POLL_MAX).saturating_sub(self.poll)
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.starting
    }

    /// Returns the tick interval in this group.
    fn tick(&self, members: &Members, outbox: &dyn Outbox) -> Duration {
        if members.voters().any(|id| outbox.is_engine(id)) {
            self.tick.max(ENGINE_TICK)
        } else {
            self.tick
        }
    }

    /// Returns the election timeout in this group.
    pub(crate) fn election_timeout(&self, members: &Members, outbox: &dyn Outbox) -> Duration {
        self.tick(members, outbox) * self.election_ticks
    }

    /// Advances the timers if a poll is due, and then returns the time since the last poll. A stall
    /// of this member counts as at most one tick.
    pub(crate) fn poll_if_due<S: Storage>(
        &mut self,
        raw: &mut RawNode<S>,
        members: &Members,
        outbox: &dyn Outbox,
        now: Instant,
    ) -> Option<Duration> {
        let delay = now.checked_duration_since(self.next_poll)?;

        // The time that this member spent in its own fsync says nothing about the other members.
        if let Some(at) = &mut self.campaign_at {
            *at += delay;
        }
        self.next_poll = now + self.poll;

        let tick = self.tick(members, outbox);
        if now >= self.next_tick {
            // A late tick must not postpone the later ones, or a leader that rarely runs would take
            // twice as long to notice that it has no quorum. Ticks that were missed are dropped.
            self.next_tick += tick;
            if self.next_tick <= now {
                self.next_tick = now + tick;
            }
            advance_one_tick(raw);
        } else {
            send_extra_heartbeats(raw, members, outbox, tick);
        }
        self.step_down_if_quorum_stopped(&mut raw.raft, members, outbox, now);
        Some(tick.min(self.poll + delay))
    }

    /// Ends a leadership that is known to lack a quorum, so that requests fail with that reason
    /// instead of hanging until raft-rs notices.
    fn step_down_if_quorum_stopped<S: Storage>(
        &mut self,
        raft: &mut Raft<S>,
        members: &Members,
        outbox: &dyn Outbox,
        now: Instant,
    ) {
        let may_run = members.voters().map(|id| !outbox.is_stopped(id));
        if raft.state != StateRole::Leader || QuorumStatus::of(may_run).has_quorum() {
            self.quorum_stopped_at = None;
        } else if now >= *self.quorum_stopped_at.get_or_insert(now) + RESTART_TIME {
            let term = raft.term;
            raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Returns whether to campaign now.
    pub(crate) fn should_campaign<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        members: &Members,
        now: Instant,
    ) -> bool {
        // Committed entries may change the configuration, so apply them first.
        let log = &raft.raft_log;
        if self.starting && !members.is_empty() && log.applied >= log.committed {
            self.starting = false;
            if members.is_sole_voter(raft.id) {
                self.campaign_at = Some(now);
            }
        }

        // A known leader cancels any planned campaign, and resets the backoff.
        let previous_term = std::mem::replace(&mut self.term, raft.term);
        if raft.leader_id != raft::INVALID_ID {
            self.last_leader = raft.leader_id;
            self.elections = 0;
            self.campaign_at = None;
            return false;
        }

        if raft.term != previous_term {
            // An election has begun, and another campaign would void it. Votes are synced to disk,
            // so if it fails, the reason may be a slow disk: allow more time for the next.
            self.campaign_after(self.election_time * 2u32.pow(self.elections), now);
            self.elections = DOUBLINGS_MAX.min(self.elections + 1);
        }

        // Plan a campaign if none is planned. Once it is due, plan the retry in case it fails.
        let first_campaign = now + self.first_delay(raft.id, members);
        if now < *self.campaign_at.get_or_insert(first_campaign) {
            return false;
        }
        self.campaign_after(self.poll * RETRY_POLLS, now);
        raft.promotable()
    }

    /// Returns the delay between losing a leader and campaigning. The first voter waits half a poll
    /// for the others to notice. The rest follow 1.5 polls apart, in case the first cannot win.
    fn first_delay(&self, raft_id: u64, members: &Members) -> Duration {
        let candidates = members.voters().filter(|id| *id != self.last_leader);
        let rank = candidates.take_while(|id| *id != raft_id).count() as u32;
        self.poll / 2 * (1 + 3 * rank)
    }

    /// Schedules a campaign after `delay` and up to half as much again, which avoids split votes.
    fn campaign_after(&mut self, delay: Duration, now: Instant) {
        self.campaign_at = Some(now + self.rng.random_range(delay..=delay * 3 / 2));
    }
}

fn advance_one_tick<S: Storage>(raw: &mut RawNode<S>) {
    if raw.raft.state == StateRole::Leader {
        raw.tick();
        return;
    }
    raw.raft.election_elapsed += 1;
    if raw.raft.election_elapsed >= raw.raft.election_timeout() {
        let leader = raw.raft.leader_id;
        give_up_leader(&mut raw.raft, leader, "it is silent");
    }
}

/// Makes a leader send a heartbeat between two ticks to the members that cannot wait for the next.
/// A member with a shorter tick, which each manager can set, would time out. A learner reports its
/// progress in the response, and is promoted sooner.
fn send_extra_heartbeats<S: Storage>(
    raw: &mut RawNode<S>,
    members: &Members,
    outbox: &dyn Outbox,
    tick: Duration,
) {
    let has_shorter_tick = |raft_id| {
        let peer = outbox.capabilities(raft_id);
        peer.is_some_and(|peer| u128::from(peer.raft_tick_ms) < tick.as_millis())
    };

    // raft-rs can only ping all members, so drop the heartbeats that are not needed.
    let queued = raw.raft.msgs.len();
    raw.ping();
    let mut heartbeats = raw.raft.msgs.split_off(queued);
    heartbeats.retain(|message| members.is_learner(message.to) || has_shorter_tick(message.to));
    raw.raft.msgs.extend(heartbeats);
}

/// Makes a follower of `peer` leaderless, so that it campaigns and grants votes. If that was a
/// mistake, the next heartbeat undoes it.
pub(super) fn give_up_leader<S: Storage>(raft: &mut Raft<S>, peer: u64, reason: &str) {
    if raft.state == StateRole::Follower && raft.leader_id == peer && peer != raft::INVALID_ID {
        tracing::info!(leader = format!("{peer:x}"), reason, "raft leader lost");
        raft.leader_id = raft::INVALID_ID;
    }
}

/// Restarts a follower's election timeout if a fragment has come from its leader, whose heartbeats
/// wait behind the rest of that message.
pub(super) fn observe_fragment<S: Storage>(raft: &mut Raft<S>, from: u64) {
    if raft.state == StateRole::Follower && raft.leader_id == from {
        raft.election_elapsed = 0;
    }
}

/// Tells the other voters that this former leader has stepped down, which spares them the election
/// timeout. The message is a pre-vote for an empty log: no member grants it, but each gives up its
/// leader in [`observe_campaign`]. Like any pre-vote, it names the last committed entry.
pub(super) fn announce_resignation<S: Storage>(raft: &mut Raft<S>, members: &Members) {
    let from = raft.id;
    let term = raft.term + 1;
    let commit = raft.raft_log.committed;
    let commit_term = raft.raft_log.term(commit).unwrap_or(raft.term);

    for to in members.voters().filter(|id| *id != from) {
        raft.msgs.push(Message {
            msg_type: MessageType::MsgRequestPreVote,
            from,
            to,
            term,
            commit,
            commit_term,
            ..Message::default()
        });
    }
}

/// Returns whether a message comes from [`announce_resignation`]. No candidate's log is empty.
pub(super) fn is_resignation(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgRequestPreVote && message.index == 0
}

/// Returns the term that a message shows to begin with a leadership transfer.
pub(super) fn transferred_term(message: &Message) -> Option<u64> {
    match message.get_msg_type() {
        MessageType::MsgTimeoutNow => message.term.checked_add(1),
        MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => {
            Some(message.term)
        }
        _ => None,
    }
}

/// Draws the conclusions from a peer's pre-vote that raft-rs does not.
pub(super) fn observe_campaign<S: Storage>(raft: &mut Raft<S>, message: &Message) {
    let term = raft.term;
    if message.get_msg_type() != MessageType::MsgRequestPreVote || message.term <= term {
        return;
    }

    // A leader that asks for votes has stepped down, or its host has rebooted.
    give_up_leader(raft, message.from, "it is campaigning");

    // On a slow link, two pre-votes often cross. Both would be granted and split the vote, so of two
    // members with the same log, the one with the higher raft ID withdraws.
    let log = &raft.raft_log;
    if raft.state == StateRole::PreCandidate
        && message.from < raft.id
        && log.is_up_to_date(message.index, message.log_term)
    {
        raft.become_follower(term, raft::INVALID_ID);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::raftpb;
    use crate::api::types::RaftMember;

    struct Peers {
        are_engines: bool,
    }

    impl Outbox for Peers {
        fn send(&mut self, _messages: Vec<raftpb::Message>) {}

        fn is_engine(&self, _raft_id: u64) -> bool {
            self.are_engines
        }
    }

    const NO_ENGINES: Peers = Peers { are_engines: false };

    /// One of three voters, which has just started.
    struct Voter {
        raw: RawNode<raft::storage::MemStorage>,
        timer: ElectionTimer,
        members: Members,
        now: Instant,
    }

    impl Voter {
        fn new(raft_id: u64) -> Voter {
            let config = Config::new(raft_id, Default::default());
            let storage = raft::storage::MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
            let logger = crate::raft::logging::logger();
            let members = [1, 2, 3].map(|raft_id| RaftMember {
                raft_id,
                ..RaftMember::default()
            });
            let now = Instant::now();
            Voter {
                raw: RawNode::new(&config.to_raft_rs(0), storage, &logger).unwrap(),
                timer: ElectionTimer::new(&config, 0, now),
                members: Members::new(members.into(), Vec::new()),
                now,
            }
        }

        fn should_campaign(&mut self) -> bool {
            self.timer
                .poll_if_due(&mut self.raw, &self.members, &NO_ENGINES, self.now);
            self.timer
                .should_campaign(&self.raw.raft, &self.members, self.now)
        }

        fn millis_until_campaign(&mut self) -> u128 {
            let start = self.now;
            while !self.should_campaign() {
                self.now = self.timer.deadline();
            }
            (self.now - start).as_millis()
        }
    }

    #[test]
    fn member_that_starts_waits_for_a_leader() {
        assert!((1000..=1500).contains(&Voter::new(1).millis_until_campaign()));
    }

    #[test]
    fn followers_campaign_one_after_another() {
        let delays = [2, 3].map(|raft_id| {
            let mut voter = Voter::new(raft_id);
            voter.raw.raft.become_follower(1, 1);
            assert!(!voter.should_campaign());
            give_up_leader(&mut voter.raw.raft, 1, "it has exited");
            voter.millis_until_campaign()
        });
        assert_eq!(delays, [50, 200]);
    }

    #[test]
    fn own_fsync_does_not_use_up_the_time_of_an_election() {
        let mut voter = Voter::new(1);
        voter.raw.raft.become_candidate();
        assert!(!voter.should_campaign());

        voter.now += Duration::from_secs(8);
        assert!(voter.millis_until_campaign() >= 900);
    }

    #[test]
    fn each_failed_election_doubles_the_time_for_the_next() {
        let mut voter = Voter::new(1);
        for millis in [1000, 2000, 4000, 8000, 8000] {
            voter.raw.raft.become_candidate();
            assert!((millis..=millis * 3 / 2).contains(&voter.millis_until_campaign()));
        }
    }

    #[test]
    fn one_of_two_crossing_pre_votes_is_withdrawn() {
        let roles = [(2, 3), (3, 2)].map(|(raft_id, rival)| {
            let mut voter = Voter::new(raft_id);
            voter.raw.campaign().unwrap();
            let pre_vote = Message {
                msg_type: MessageType::MsgRequestPreVote,
                from: rival,
                term: 1,
                ..Message::default()
            };
            observe_campaign(&mut voter.raw.raft, &pre_vote);
            voter.raw.raft.state
        });
        assert_eq!(roles, [StateRole::PreCandidate, StateRole::Follower]);
    }

    #[test]
    fn leader_steps_down_once_its_quorum_has_been_stopped_for_3_s() {
        struct StoppedPeers;
        impl Outbox for StoppedPeers {
            fn send(&mut self, _messages: Vec<raftpb::Message>) {}

            fn is_stopped(&self, raft_id: u64) -> bool {
                raft_id != 1
            }
        }

        let mut voter = Voter::new(1);
        voter.raw.raft.become_candidate();
        voter.raw.raft.become_leader();
        assert!(!voter.should_campaign());

        let mut now = voter.now;
        while voter.raw.raft.state == StateRole::Leader {
            now = voter.timer.deadline();
            voter
                .timer
                .poll_if_due(&mut voter.raw, &voter.members, &StoppedPeers, now);
        }
        assert_eq!((now - voter.now).as_secs(), 3);
    }

    #[test]
    fn late_polls_do_not_stretch_the_election_timeout() {
        let mut voter = Voter::new(2);
        voter.raw.raft.become_follower(1, 1);
        for _ in 0..14 {
            voter.now += Duration::from_millis(900);
            voter.should_campaign();
        }
        assert_eq!(voter.raw.raft.leader_id, raft::INVALID_ID);
    }

    #[test]
    fn short_tick_is_not_used_beside_engines() {
        let mut config = Config::new(1, Default::default());
        config.tick = Duration::from_millis(100);
        let members = [1, 2].map(|raft_id| RaftMember {
            raft_id,
            ..RaftMember::default()
        });
        let members = Members::new(members.into(), Vec::new());
        for (are_engines, seconds) in [(false, 1), (true, 11)] {
            let storage = raft::storage::MemStorage::new_with_conf_state((vec![1, 2], vec![]));
            let logger = crate::raft::logging::logger();
            let mut raw = RawNode::new(&config.to_raft_rs(0), storage, &logger).unwrap();
            raw.raft.become_follower(1, 2);
            let start = Instant::now();
            let (mut timer, mut now) = (ElectionTimer::new(&config, 1, start), start);
            while !timer.should_campaign(&raw.raft, &members, now) {
                now = timer.deadline();
                timer.poll_if_due(&mut raw, &members, &Peers { are_engines }, now);
            }
            assert_eq!((now - start).as_secs(), seconds);
        }
    }
}
