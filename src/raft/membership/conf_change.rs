//! Raft membership changes, which the leader makes one at a time.
//!
//! The caller gets its response when the change is applied on the leader. If leadership is lost
//! first, the outcome is unknown.
//!
//! Removing a voter must leave a quorum that can commit at once, unless the removal is forced. The
//! leader sends heartbeats and counts only the voters that respond and have caught up. A voter that
//! has only just died therefore does not count. Nor does one that is still receiving old entries or
//! a snapshot: every write would wait for the end of that transfer.

use super::{Members, Voter, check_removal};
use crate::api::raftpb;
use crate::api::types::RaftMember;
use crate::raft::convert::{self, ChangeKind};
use crate::raft::error::RaftError;
use raft::eraftpb::{Entry, Message, MessageType};
use std::collections::BTreeSet;
use std::time::Instant;
use tokio::sync::oneshot;

/// The reason a change was not made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChangeError {
    /// Another change is in flight; retry later.
    Busy,
    Failed(RaftError),
}

impl From<RaftError> for ChangeError {
    fn from(error: RaftError) -> ChangeError {
        ChangeError::Failed(error)
    }
}

pub(crate) type ChangeResult = Result<(), ChangeError>;

/// A requested change.
pub(crate) struct Change {
    pub kind: ChangeKind,
    pub member: RaftMember,
    reply: oneshot::Sender<ChangeResult>,
}

impl Change {
    /// Returns a request and the receiver of its result.
    pub(crate) fn new(
        kind: ChangeKind,
        member: RaftMember,
    ) -> (Change, oneshot::Receiver<ChangeResult>) {
        let (reply, result) = oneshot::channel();
        (
            Change {
                kind,
                member,
                reply,
            },
            result,
        )
    }

    pub(crate) fn fail(self, error: ChangeError) {
        let _ = self.reply.send(Err(error));
    }
}

enum Stage {
    /// Waiting for the remaining voters to respond and to catch up.
    Probing {
        responded: BTreeSet<u64>,
        /// The index that a voter must have stored: the commit index when probing began.
        target: u64,
        deadline: Instant,
    },
    Approved,
    Proposed,
}

/// The change in flight, if any.
#[derive(Default)]
pub(crate) struct ConfChanges {
    current: Option<(Change, Stage)>,
    /// The ID of the last proposed change.
    last_id: u64,
}

impl ConfChanges {
    /// Accepts or rejects a change. Returns true if the caller must send heartbeats, whose
    /// responses are awaited until `deadline`. `committed` is the leader's commit index.
    pub(crate) fn begin(
        &mut self,
        change: Change,
        members: &Members,
        force: bool,
        committed: u64,
        deadline: Instant,
    ) -> bool {
        if self.current.is_some() {
            change.fail(ChangeError::Busy);
            return false;
        }
        let raft_id = change.member.raft_id;
        if let Err(error) = members.validate(change.kind, raft_id) {
            change.fail(error.into());
            return false;
        }

        // The removal of a voter waits until the remaining voters have shown that they can commit.
        let removes_voter = change.kind == ChangeKind::Remove && members.is_voter(raft_id);
        if removes_voter && !force {
            let stage = Stage::Probing {
                responded: BTreeSet::new(),
                target: committed,
                deadline,
            };
            self.current = Some((change, stage));
            return true;
        }

        if removes_voter {
            tracing::warn!(
                raft_id = format!("{raft_id:x}"),
                "removing voter without a quorum check"
            );
        }
        self.current = Some((change, Stage::Approved));
        false
    }

    /// Returns whether a removal is waiting for the voters' responses.
    pub(crate) fn is_probing(&self) -> bool {
        matches!(self.current, Some((_, Stage::Probing { .. })))
    }

    /// Counts the sender of a response as reachable. `message` must be of the current raft term.
    pub(crate) fn observe(&mut self, message: &Message) {
        use MessageType::{MsgAppendResponse, MsgHeartbeatResponse};
        if let Some((_, Stage::Probing { responded, .. })) = &mut self.current
            && matches!(
                message.get_msg_type(),
                MsgHeartbeatResponse | MsgAppendResponse
            )
        {
            responded.insert(message.from);
        }
    }

    /// Returns the entry to propose once the change is approved. Fails a removal if too few voters
    /// are ready by the deadline, and drops it if its caller stops waiting before they are.
    /// `voters` lists each voter with the highest index it has stored.
    pub(crate) fn poll(
        &mut self,
        leader: u64,
        voters: Vec<(Voter, u64)>,
        now: Instant,
    ) -> Option<Entry> {
        let (change, stage) = self.current.as_mut()?;
        match stage {
            Stage::Proposed => return None,
            Stage::Approved => {}
            Stage::Probing { .. } if change.reply.is_closed() => {
                self.current = None;
                return None;
            }
            Stage::Probing {
                responded,
                target,
                deadline,
            } => {
                // Another voter counts only if it has answered the probe, and stores everything
                // that was committed when the probe began.
                let raft_id = change.member.raft_id;
                let voters = voters.into_iter().map(|(mut voter, matched)| {
                    if voter.raft_id != leader && voter.raft_id != raft_id {
                        voter.reachable = responded.contains(&voter.raft_id) && matched >= *target;
                    }
                    voter
                });

                // Too few voters are ready. Keep waiting for them until the deadline.
                if let Err(shortage) = check_removal(voters, raft_id) {
                    if now >= *deadline {
                        tracing::warn!(
                            raft_id = format!("{raft_id:x}"),
                            ready = shortage.reachable,
                            needed = shortage.needed,
                            "cannot remove voter: too few others are healthy and caught up"
                        );
                        self.abort(RaftError::CannotRemoveMember.into());
                    }
                    return None;
                }
            }
        }

        *stage = Stage::Proposed;
        self.last_id += 1;
        let change = convert::conf_change(self.last_id, change.kind, &change.member);
        Some(convert::conf_change_entry(&change))
    }

    /// Completes the change in flight if it is the one that was applied.
    pub(crate) fn observe_applied(&mut self, applied: &raftpb::ConfChange) {
        if applied.id() == self.last_id
            && let Some((change, _)) = self
                .current
                .take_if(|(_, stage)| matches!(stage, Stage::Proposed))
        {
            let _ = change.reply.send(Ok(()));
        }
    }

    /// Fails the change in flight.
    pub(crate) fn abort(&mut self, error: ChangeError) {
        if let Some((change, _)) = self.current.take() {
            change.fail(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raft_id: u64) -> RaftMember {
        RaftMember {
            raft_id,
            ..RaftMember::default()
        }
    }

    #[test]
    fn removal_is_dropped_if_its_caller_stops_waiting_during_the_probe() {
        let mut members = Members::default();
        let mut voters = Vec::new();
        for raft_id in [1, 2] {
            let add = convert::conf_change(0, ChangeKind::Add, &member(raft_id));
            members.apply_change(ChangeKind::Add, &add);
            let voter = Voter {
                raft_id,
                reachable: true,
                faulty: false,
            };
            voters.push((voter, 0));
        }
        let (mut changes, now) = (ConfChanges::default(), Instant::now());
        for is_waiting in [false, true] {
            let (change, result) = Change::new(ChangeKind::Remove, member(2));
            let _result = is_waiting.then_some(result);
            assert!(changes.begin(change, &members, false, 0, now));
            assert_eq!(changes.poll(1, voters.clone(), now).is_some(), is_waiting);
        }
    }

    #[test]
    fn removal_fails_unless_the_remaining_voter_responds_and_has_caught_up() {
        use MessageType::{MsgAppendResponse, MsgHeartbeatResponse, MsgRequestPreVote};
        const COMMITTED: u64 = 10;
        let members = Members::new([1, 2, 3].map(member).into(), Vec::new());
        let now = Instant::now();
        let deadline = now + std::time::Duration::from_secs(1);

        for (case, msg_type, matched, is_approved) in [
            ("heartbeat", MsgHeartbeatResponse, COMMITTED, true),
            ("append", MsgAppendResponse, COMMITTED, true),
            ("behind", MsgHeartbeatResponse, COMMITTED - 1, false),
            ("campaigning", MsgRequestPreVote, COMMITTED, false),
        ] {
            let mut changes = ConfChanges::default();
            let (change, mut result) = Change::new(ChangeKind::Remove, member(3));
            assert!(changes.begin(change, &members, false, COMMITTED, deadline));
            changes.observe(&Message {
                msg_type,
                from: 2,
                ..Message::default()
            });

            let voters = members.voters().map(|raft_id| Voter {
                raft_id,
                reachable: true,
                faulty: false,
            });
            let voters: Vec<_> = voters.map(|voter| (voter, matched)).collect();
            let entry = changes.poll(1, voters.clone(), now);
            assert_eq!(entry.is_some(), is_approved, "{case}");
            assert!(result.try_recv().is_err(), "{case}");

            assert!(changes.poll(1, voters, deadline).is_none(), "{case}");
            let refusal = (!is_approved).then_some(Err(RaftError::CannotRemoveMember.into()));
            assert_eq!(result.try_recv().ok(), refusal, "{case}");
        }
    }

    #[test]
    fn change_blocks_others_until_its_own_entry_is_applied() {
        let members = Members::new(vec![member(1)], Vec::new());
        let (mut changes, now) = (ConfChanges::default(), Instant::now());
        let begin = |changes: &mut ConfChanges, raft_id| {
            let (change, result) = Change::new(ChangeKind::AddLearner, member(raft_id));
            changes.begin(change, &members, false, 0, now);
            result
        };
        let applied = |id| convert::conf_change(id, ChangeKind::AddLearner, &member(2));

        let invalid = Ok(Err(RaftError::IdExists.into()));
        assert_eq!(begin(&mut changes, 1).try_recv(), invalid);

        // An earlier change, with ID 0, is applied before and after this one is proposed.
        let mut result = begin(&mut changes, 2);
        changes.observe_applied(&applied(0));
        assert!(changes.poll(1, Vec::new(), now).is_some());
        changes.observe_applied(&applied(0));
        assert!(result.try_recv().is_err());
        assert_eq!(
            begin(&mut changes, 3).try_recv(),
            Ok(Err(ChangeError::Busy))
        );

        changes.observe_applied(&applied(1));
        assert_eq!(result.try_recv(), Ok(Ok(())));
    }
}
