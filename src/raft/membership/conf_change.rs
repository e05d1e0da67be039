//! Changes of the group that this member makes as its leader: members added, moved and removed, leadership
//! handed over.
//!
//! One change is under way at a time; the next is refused until it is applied here. Whoever asked is
//! answered when that has happened, or when this member stops leading: the outcome is then unknown, and the
//! committed configuration tells.
//!
//! How the leader applies the quorum rule to removals.
//!
//! Enough members that can be reached must remain without the one that goes, unless somebody
//! insists ([`Handle::insist_on_removal`]). The Control API and the role manager ask [`check_removal`] with what is known at that moment, to give an early answer
//! with numbers. The last word has the leader's raft thread, which believes no older knowledge: it sends
//! heartbeats, and only members that answer from then on count. So a removal that is asked for right after
//! another member has died does not pass on the memory of it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::oneshot;

use super::{Shortage, check_removal};
use crate::api::raftpb;
use crate::api::types::RaftMember;
use crate::raft::convert::{self, ChangeKind};
use crate::raft::error::RaftError;
use crate::raft::handle::{Handle, Leadership};
use crate::raft::node::Node;
use crate::raft::node::inbox::Request;
use crate::raft::storage::LogStore;

/// Pause before a change is proposed again while another one is under way.
const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// Longest wait for a change to be applied. A quorum that is there answers within a second.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Wait for another leader after a hand-over, before it is asked for again: an election timeout.
const TRANSFER_LOOK: Duration = Duration::from_millis(1500);
/// Longest time for handing leadership over (settled R1, with the default tick).
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(7);

/// Longest wait for transactions under way before leadership is handed over all the same.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(1);

/// A change that somebody wants.
pub(crate) struct Change {
    pub kind: ChangeKind,
    pub member: RaftMember,
    pub reply: oneshot::Sender<Result<(), ChangeError>>,
}

/// Why a change was not made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ChangeError {
    /// Another one is under way.
    Busy,
    Failed(RaftError),
}

/// A hand-over that waits for what is under way.
pub(crate) struct LeaderTransfer {
    until: Instant,
    /// Everybody who has asked for it.
    replies: Vec<oneshot::Sender<Result<(), RaftError>>>,
}

/// The change under way.
pub(crate) struct Pending {
    id: u64,
    reply: oneshot::Sender<Result<(), ChangeError>>,
}

impl Handle {
    /// Adds a member; done when that is applied here.
    pub async fn add_member(&self, member: RaftMember) -> Result<(), RaftError> {
        self.change(ChangeKind::Add, member).await
    }

    /// Gives a member another address; done when that is applied here.
    pub async fn update_member(&self, member: RaftMember) -> Result<(), RaftError> {
        self.change(ChangeKind::Update, member).await
    }

    /// Removes a member, unless too few reachable ones would remain, which is found
    /// out first; done when that is applied here.
    pub async fn remove_member(&self, raft_id: u64) -> Result<(), RaftError> {
        let member = RaftMember {
            raft_id,
            ..RaftMember::default()
        };
        self.change(ChangeKind::Remove, member).await
    }

    async fn change(&self, kind: ChangeKind, member: RaftMember) -> Result<(), RaftError> {
        let deadline = tokio::time::Instant::now() + CHANGE_TIMEOUT;
        loop {
            let (reply, answer) = oneshot::channel();
            let change = Change {
                kind,
                member: member.clone(),
                reply,
            };
            if !self.shared.inbox.request(Request::Change(change)) {
                return Err(RaftError::NoRaftMember);
            }
            let answer = tokio::time::timeout_at(deadline, answer).await;
            match answer {
                Ok(Ok(Ok(()))) => return Ok(()),
                Ok(Ok(Err(ChangeError::Failed(error)))) => return Err(error),
                Ok(Ok(Err(ChangeError::Busy))) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(BUSY_PAUSE).await;
                }
                // No quorum answers; the change may still be made.
                Err(_) | Ok(Ok(Err(ChangeError::Busy))) => return Err(RaftError::NoClusterLeader),
                Ok(Err(_)) => return Err(RaftError::NoRaftMember),
            }
        }
    }

    /// Hands leadership to the reachable member that is furthest; done when another leader is known.
    pub async fn transfer_leadership(&self) -> Result<(), RaftError> {
        let deadline = tokio::time::Instant::now() + TRANSFER_TIMEOUT;
        let mut leadership = self.leadership();
        loop {
            let (reply, answer) = oneshot::channel();
            if !self.shared.inbox.request(Request::Transfer { reply }) {
                return Err(RaftError::NoRaftMember);
            }
            answer.await.unwrap_or(Err(RaftError::NoRaftMember))?;
            let own = self.raft_id();
            let other = leadership.wait_for(|state| match state {
                Leadership::Follower { leader } => leader.is_some_and(|leader| leader != own),
                Leadership::Leader { .. } => false,
            });
            match tokio::time::timeout(TRANSFER_LOOK, other).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => return Err(RaftError::NoRaftMember),
                Err(_) if tokio::time::Instant::now() >= deadline => {
                    return Err(RaftError::NoClusterLeader);
                }
                Err(_) => {}
            }
        }
    }

    /// A message did not reach a member.
    pub(crate) fn report_unreachable(&self, raft_id: u64) {
        self.shared.inbox.request(Request::Unreachable { raft_id });
    }

    /// The process of a member has ended: its connections are closed and it takes no new ones.
    pub(crate) fn report_gone(&self, raft_id: u64) {
        self.shared.inbox.request(Request::Gone { raft_id });
    }

    /// A snapshot was delivered to a member, or not. The library sends it nothing else until then.
    pub(crate) fn report_snapshot(&self, raft_id: u64, delivered: bool) {
        let sent = Request::SnapshotSent { raft_id, delivered };
        self.shared.inbox.request(sent);
    }

    /// Another member says that this one was removed.
    pub(crate) fn report_removed(&self) {
        self.shared.inbox.request(Request::Removed);
    }
}

impl<L: LogStore> Node<L> {
    /// Proposes a change, if none is under way.
    pub(crate) fn propose_change(&mut self, change: Change) {
        let refuse = |reply: oneshot::Sender<_>, error| {
            let _ = reply.send(Err(error));
        };
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || !self.is_signalled() {
            return refuse(change.reply, ChangeError::Failed(RaftError::LostLeadership));
        }
        let under_way = self.change.is_some() || self.removal.is_some();
        if under_way || raft.has_pending_conf() || raft.lead_transferee.is_some() {
            return refuse(change.reply, ChangeError::Busy);
        }
        if let Err(verdict) = self.book.validate(change.kind, &wire(0, &change)) {
            return refuse(change.reply, ChangeError::Failed(verdict));
        }
        match change.kind {
            ChangeKind::Remove => self.ask_before_removal(change, Instant::now()),
            ChangeKind::Add | ChangeKind::Update => self.propose_change_now(change),
        }
    }

    /// Proposes a change that may be made.
    pub(super) fn propose_change_now(&mut self, change: Change) {
        self.last_change += 1;
        let entry = convert::conf_change_entry(&wire(self.last_change, &change));
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(vec![entry].into());
        match self.raw.raft.step(message) {
            Ok(()) => {
                self.change = Some(Pending {
                    id: self.last_change,
                    reply: change.reply,
                });
            }
            Err(error) => {
                tracing::warn!(%error, "the consensus library refused a configuration change");
                let _ = change.reply.send(Err(ChangeError::Busy));
            }
        }
    }

    /// A change was applied here; answers whoever asked for it.
    pub(crate) fn change_applied(&mut self, change: &raftpb::ConfChange) {
        let id = change.id.unwrap_or_default();
        if let Some(pending) = self.change.take_if(|pending| pending.id == id) {
            let _ = pending.reply.send(Ok(()));
        }
    }

    /// This member leads no longer: what is under way has an unknown outcome.
    pub(crate) fn fail_change(&mut self) {
        self.fail_removal();
        if let Some(pending) = self.change.take() {
            let lost = ChangeError::Failed(RaftError::LostLeadership);
            let _ = pending.reply.send(Err(lost));
        }
    }

    /// Begins to hand leadership over: no more proposals are taken, and once those under way are applied
    /// another member is told to stand for election.
    pub(crate) fn transfer(&mut self, reply: oneshot::Sender<Result<(), RaftError>>) {
        if let Some(handing) = &mut self.handing {
            return handing.replies.push(reply);
        }
        let raft = &self.raw.raft;
        let refusal = match (raft.state, self.furthest_member()) {
            (StateRole::Leader, Some(_)) => {
                self.handing = Some(LeaderTransfer {
                    until: Instant::now() + QUIET_WAIT_MAX,
                    replies: vec![reply],
                });
                return;
            }
            (StateRole::Leader, None) => RaftError::NoClusterLeader,
            _ => RaftError::LostLeadership,
        };
        let _ = reply.send(Err(refusal));
    }

    /// Hands leadership over if the state machine hangs.
    pub(crate) fn look_at_applier(&mut self, now: Instant) {
        let leads = self.raw.raft.state == StateRole::Leader && self.book.len() > 1;
        if self.wedge.observe(self.handed, self.applied, leads, now) {
            tracing::error!(
                applied = self.applied,
                committed = self.handed,
                "committed entries are not being applied: the disk or the object store hangs. \
                 Leadership goes to another manager"
            );
            let (reply, _) = oneshot::channel();
            self.transfer(reply);
        }
    }

    /// The reachable member that has most of the log.
    fn furthest_member(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        let candidates = self.book.members().filter(|member| {
            member.raft_id != raft.id && self.outbox.is_active(member.raft_id) != Some(false)
        });
        // Of equals it is another one in each term: nobody is passed over for ever.
        let lot = |raft_id: u64| raft_id.wrapping_mul(raft.term | 1);
        let known = candidates.filter_map(|member| {
            let matched = raft.prs().get(member.raft_id)?.matched;
            Some((matched, lot(member.raft_id), member.raft_id))
        });
        known.max().map(|(_, _, raft_id)| raft_id)
    }

    /// Hands leadership over when nothing is under way any more, or when that takes too long.
    pub(crate) fn hand_over_when_quiet(&mut self, now: Instant) {
        let Some(handing) = self.handing.take() else {
            return;
        };
        let log = &self.raw.raft.raft_log;
        let quiet = log.committed == log.last_index() && self.applied == log.committed;
        if !quiet && now < handing.until && self.raw.raft.state == StateRole::Leader {
            self.handing = Some(handing);
            return;
        }
        let result = match (self.raw.raft.state, self.furthest_member()) {
            (StateRole::Leader, Some(target)) => {
                tracing::info!(to = format!("{target:x}"), "handing leadership over");
                self.handed_over = quiet;
                self.raw.transfer_leader(target);
                Ok(())
            }
            (StateRole::Leader, None) => Err(RaftError::NoClusterLeader),
            _ => Err(RaftError::LostLeadership),
        };
        for reply in handing.replies {
            let _ = reply.send(result.clone());
        }
    }
}

/// The change as it is written into the log, under a number.
fn wire(number: u64, change: &Change) -> raftpb::ConfChange {
    raftpb::ConfChange {
        id: Some(number),
        r#type: Some(wire_kind(change.kind) as i32),
        node_id: Some(change.member.raft_id),
        context: Some(change.member.encode_to_vec()),
    }
}

fn wire_kind(kind: ChangeKind) -> raftpb::ConfChangeType {
    match kind {
        ChangeKind::Add => raftpb::ConfChangeType::ConfChangeAddNode,
        ChangeKind::Remove => raftpb::ConfChangeType::ConfChangeRemoveNode,
        ChangeKind::Update => raftpb::ConfChangeType::ConfChangeUpdateNode,
    }
}

/// A removal that waits for the members that stay to answer.
pub(crate) struct Removal {
    change: Change,
    /// Members that have answered since it was asked for.
    answered: BTreeSet<u64>,
    until: Instant,
}

impl Handle {
    /// The next removal of this member, which somebody insists on, need not leave a quorum; or it must again. Holds
    /// on the leader, for its term. The last member always stays.
    pub fn insist_on_removal(&self, raft_id: u64, insist: bool) {
        let book = self.book();
        let mut insisted = self.shared.insisted.lock();
        match insist {
            true => insisted.insert(raft_id),
            false => insisted.remove(&raft_id),
        };
        // Not more than there are members.
        insisted.retain(|raft_id| book.member(*raft_id).is_some());
    }

    /// Whether somebody insists on the removal of this member.
    pub fn is_removal_insisted(&self, raft_id: u64) -> bool {
        self.shared.insisted.lock().contains(&raft_id)
    }
}

impl<L: LogStore> Node<L> {
    /// Begins a removal: asks everybody for a sign of life. One that cannot pass whoever answers is refused
    /// at once.
    pub(super) fn ask_before_removal(&mut self, change: Change, now: Instant) {
        let raft_id = change.member.raft_id;
        if self.book.len() > 1 && self.shared.insisted.lock().contains(&raft_id) {
            tracing::warn!(
                raft_id = format!("{raft_id:x}"),
                "a manager is taken out of the raft group whether or not a quorum remains"
            );
            return self.propose_change_now(change);
        }
        let everybody = self.book.members().map(|member| (member.raft_id, true));
        if let Err(shortage) = check_removal(everybody, raft_id) {
            return refuse(change, shortage);
        }
        // Whoever does not answer for an election timeout would not be counted on by anybody.
        let patience = self.tick * u32::try_from(self.raw.raft.election_timeout()).unwrap_or(1);
        self.removal = Some(Removal {
            change,
            answered: BTreeSet::from([self.raw.raft.id]),
            until: now + patience,
        });
        self.raw.ping();
    }

    /// A member has written to this one.
    pub(crate) fn note_answer(&mut self, message: &Message) {
        let kind = message.get_msg_type();
        let answers = matches!(
            kind,
            MessageType::MsgHeartbeatResponse | MessageType::MsgAppendResponse
        );
        if let Some(removal) = &mut self.removal
            && answers
            && message.term == self.raw.raft.term
        {
            removal.answered.insert(message.from);
        }
    }

    /// Proposes the removal that waits, once enough have answered, or refuses it when the time is over.
    pub(crate) fn decide_removal(&mut self, now: Instant) {
        let Some(removal) = self.removal.take() else {
            return;
        };
        let members = self.book.members().map(|member| {
            let answered = removal.answered.contains(&member.raft_id);
            (member.raft_id, answered)
        });
        match check_removal(members, removal.change.member.raft_id) {
            Ok(()) => self.propose_change_now(removal.change),
            Err(_) if now < removal.until => self.removal = Some(removal),
            Err(shortage) => refuse(removal.change, shortage),
        }
    }

    /// This member leads no longer: nothing was proposed.
    pub(super) fn fail_removal(&mut self) {
        self.shared.insisted.lock().clear();
        if let Some(removal) = self.removal.take() {
            let lost = ChangeError::Failed(RaftError::LostLeadership);
            let _ = removal.change.reply.send(Err(lost));
        }
    }
}

fn refuse(change: Change, shortage: Shortage) {
    let raft_id = format!("{:x}", change.member.raft_id);
    tracing::warn!(raft_id, %shortage, "a manager cannot be taken out of the raft group");
    let refused = ChangeError::Failed(RaftError::CannotRemoveMember);
    let _ = change.reply.send(Err(refused));
}
