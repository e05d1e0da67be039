//! A stricter voting rule for the first election after a start.
//!
//! Raft lets a member vote for any log that is as up-to-date as its own. A member that has just
//! started may run on a rolled-back disk (one that has lost synced writes), so its own log proves
//! nothing. Until it has caught up with a leader, it therefore supports only a candidate whose log
//! is also as up-to-date as that of every voter that it can reach. One reachable copy of a write is
//! then enough to keep it.
//!
//! A leader that has resigned counts only with its committed entries. It acknowledged none of the
//! others and cannot pass them on, so waiting for them would only keep it from being replaced. The
//! price is that the rule misses a write that its predecessor acknowledged at the last moment.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};
use raft::{Raft, Storage};

use super::election::is_resignation;
use crate::raft::membership::Members;
use crate::raft::transport::Outbox;

/// The number of election timeouts after which the rule ends. It must end, because the voter with
/// the most up-to-date log may be unable to win, for example if it reaches too few others.
const ELECTION_TIMEOUTS_MAX: u32 = 5;

/// A filter for vote messages, used until the member has caught up with a leader.
pub(super) struct FirstElection {
    election_timeout: Duration,
    /// The end of the rule. Set when it first holds back a candidate.
    deadline: Option<Instant>,
    /// The term and index of the last committed entry of each voter that has resigned as leader.
    resigned: BTreeMap<u64, (u64, u64)>,
}

impl FirstElection {
    pub(crate) fn new(election_timeout: Duration) -> FirstElection {
        FirstElection {
            election_timeout,
            deadline: None,
            resigned: BTreeMap::new(),
        }
    }

    /// Returns whether the member may step `message`.
    pub(crate) fn allows<S: Storage>(
        &mut self,
        message: &Message,
        raft: &Raft<S>,
        members: &Members,
        outbox: &dyn Outbox,
        now: Instant,
    ) -> bool {
        // A resignation holds until that voter leads again.
        if is_resignation(message) && members.is_voter(message.from) {
            self.resigned
                .insert(message.from, (message.commit_term, message.commit));
            return true;
        }
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            self.resigned.remove(&message.from);
        }

        // Logs are ordered by last term, then by last index (Raft thesis, section 3.6.1).
        let candidate_log = match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                (message.log_term, message.index)
            }
            // A granted vote: this member is the candidate.
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse
                if !message.reject =>
            {
                (raft.raft_log.last_term(), raft.raft_log.last_index())
            }
            _ => return true,
        };

        // Allow the vote at once, unless a third voter may have a later log than the candidate.
        let may_have_later_log = |voter: u64| {
            // Ignore an unreachable voter, unless the first attempt to reach it is still pending.
            if outbox.is_reachable(voter) == Some(false) {
                return outbox.is_connecting(voter);
            }
            if let Some(committed) = self.resigned.get(&voter) {
                return *committed > candidate_log;
            }
            let capabilities = outbox.capabilities(voter);
            capabilities.is_some_and(|peer| (peer.last_term, peer.last_index) > candidate_log)
        };
        let mut others = members
            .voters()
            .filter(|id| *id != raft.id && *id != message.from);
        if !others.any(may_have_later_log) {
            return true;
        }

        // Give that voter a chance to win, but only for a while, since it may be unable to lead.
        let timeout = self.election_timeout * ELECTION_TIMEOUTS_MAX;
        now >= *self.deadline.get_or_insert(now + timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft::storage::MemStorage;

    use super::*;
    use crate::api::raftpb;
    use crate::api::types::RaftMember;
    use crate::raft::config::Config;
    use crate::raft::transport::handshake::Capabilities;

    const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
    const TERM: u64 = 4;
    const CANDIDATE: u64 = 2;
    const FORMER_LEADER: u64 = 3;

    /// Reachable peers whose logs end at index 20.
    struct Peers;

    impl Outbox for Peers {
        fn send(&mut self, _messages: Vec<raftpb::Message>) {}

        fn capabilities(&self, _raft_id: u64) -> Option<Arc<Capabilities>> {
            Some(Arc::new(Capabilities {
                last_term: TERM,
                last_index: 20,
                ..Capabilities::default()
            }))
        }
    }

    /// Returns member 1 of three voters, whose log is empty.
    fn group() -> (Raft<MemStorage>, Members) {
        let config = Config::new(1, Default::default());
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let logger = crate::raft::logging::logger();
        let raft = Raft::new(&config.to_raft_rs(0), storage, &logger).unwrap();
        let members = [1, 2, 3].map(|raft_id| RaftMember {
            raft_id,
            ..RaftMember::default()
        });
        (raft, Members::new(members.into(), Vec::new()))
    }

    /// Returns the shortest log that a member supports after it has received `messages`.
    fn shortest_supported_log(messages: &[Message]) -> Option<u64> {
        let (raft, members) = group();
        let now = Instant::now();
        let mut filter = FirstElection::new(ELECTION_TIMEOUT);
        for message in messages {
            filter.allows(message, &raft, &members, &Peers, now);
        }

        (1..30).find(|index| {
            let vote = Message {
                msg_type: MessageType::MsgRequestVote,
                from: CANDIDATE,
                log_term: TERM,
                index: *index,
                ..Message::default()
            };
            filter.allows(&vote, &raft, &members, &Peers, now)
        })
    }

    fn resignation(commit_term: u64, commit: u64) -> Message {
        Message {
            msg_type: MessageType::MsgRequestPreVote,
            from: FORMER_LEADER,
            commit_term,
            commit,
            ..Message::default()
        }
    }

    #[test]
    fn resigned_leader_counts_with_its_committed_entries_until_it_leads_again() {
        assert_eq!(shortest_supported_log(&[]), Some(20));
        assert_eq!(shortest_supported_log(&[resignation(TERM, 15)]), Some(15));

        let heartbeat = Message {
            msg_type: MessageType::MsgHeartbeat,
            from: FORMER_LEADER,
            ..Message::default()
        };
        let messages = [resignation(TERM, 15), heartbeat];
        assert_eq!(shortest_supported_log(&messages), Some(20));
    }

    #[test]
    fn vote_waits_for_the_first_attempt_to_reach_a_voter() {
        struct Unreachable {
            is_connecting: bool,
        }
        impl Outbox for Unreachable {
            fn send(&mut self, _messages: Vec<raftpb::Message>) {}

            fn is_reachable(&self, _raft_id: u64) -> Option<bool> {
                Some(false)
            }

            fn is_connecting(&self, _raft_id: u64) -> bool {
                self.is_connecting
            }
        }

        let (raft, members) = group();
        let vote = Message {
            msg_type: MessageType::MsgRequestVote,
            from: CANDIDATE,
            ..Message::default()
        };
        for is_connecting in [true, false] {
            let peers = Unreachable { is_connecting };
            let mut filter = FirstElection::new(ELECTION_TIMEOUT);
            let is_allowed = filter.allows(&vote, &raft, &members, &peers, Instant::now());
            assert_eq!(is_allowed, !is_connecting);
        }
    }

    #[test]
    fn member_with_an_earlier_log_cannot_win_for_five_election_timeouts() {
        let (raft, members) = group();
        let start = Instant::now();
        let mut filter = FirstElection::new(ELECTION_TIMEOUT);
        for (timeouts, reject, is_allowed) in [
            (0, false, false),
            (0, true, true),
            (4, false, false),
            (5, false, true),
        ] {
            let response = Message {
                msg_type: MessageType::MsgRequestVoteResponse,
                from: 2,
                reject,
                ..Message::default()
            };
            let now = start + ELECTION_TIMEOUT * timeouts;
            let result = filter.allows(&response, &raft, &members, &Peers, now);
            assert_eq!(result, is_allowed, "after {timeouts}, reject: {reject}");
        }
    }
}
