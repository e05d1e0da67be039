//! One member that is stepped in virtual time, while the test plays its peers.
//!
//! The test chooses every message, so it can send those that a healthy group never would.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use raft::eraftpb::MessageType::*;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use tokio::sync::oneshot;

use super::*;
use crate::api::admin::RaftHealth;
use crate::api::raftpb;
use crate::raft::apply::{Applier, ApplyStep};
use crate::raft::config::Retention;
use crate::raft::convert::{self, ChangeKind};
use crate::raft::error::{Fatal, RaftError};
use crate::raft::inbox::Request;
use crate::raft::membership::conf_change::{Change, ChangeError, ChangeResult};
use crate::raft::node::{Node, Step};
use crate::raft::storage::{LogStore as _, LogView};
use crate::raft::transport::handshake::Capabilities;
use crate::storage::store::proposal::HistoryError;

/// The term of the first leader. The entries that add the members have term 1.
const TERM: u64 = 2;
const POLL: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

/// The messages that the member has sent, and what its transport knows of the peers.
#[derive(Default)]
struct Peers {
    received: Vec<Message>,
    unreachable: BTreeSet<u64>,
    stopped: BTreeSet<u64>,
    engines: BTreeSet<u64>,
    capabilities: BTreeMap<u64, Capabilities>,
}

impl Peers {
    fn capabilities_of(&mut self, raft_id: u64) -> &mut Capabilities {
        self.capabilities.entry(raft_id).or_default()
    }

    fn health_of(&mut self, raft_id: u64) -> &mut RaftHealth {
        self.capabilities_of(raft_id).health.get_or_insert_default()
    }
}

/// A change of what the transport knows.
type PeerFault = fn(&mut Peers);

impl Outbox for Arc<Watched<Peers>> {
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        let messages = messages.into_iter().map(convert::message_from_wire);
        self.with(|peers| peers.received.extend(messages.map(Result::unwrap)));
    }

    fn is_reachable(&self, raft_id: u64) -> Option<bool> {
        Some(self.with(|peers| !peers.unreachable.contains(&raft_id)))
    }

    fn is_stopped(&self, raft_id: u64) -> bool {
        self.with(|peers| peers.stopped.contains(&raft_id))
    }

    fn is_engine(&self, raft_id: u64) -> bool {
        self.with(|peers| peers.engines.contains(&raft_id))
    }

    fn capabilities(&self, raft_id: u64) -> Option<Arc<Capabilities>> {
        self.with(|peers| peers.capabilities.get(&raft_id).cloned().map(Arc::new))
    }
}

/// Member 1 of a group.
struct Member {
    node: Node<MemLog>,
    applier: Applier<RecordingMachine>,
    handle: Handle,
    log: MemLog,
    machine: RecordingMachine,
    peers: Arc<Watched<Peers>>,
    now: Instant,
}

impl Member {
    /// Creates a member that has yet to apply its log.
    fn open(log: MemLog, adjust: impl FnOnce(&mut Config)) -> Member {
        let mut config = Config::new(1, Default::default());
        config.reserve_bytes = 0;
        adjust(&mut config);

        let applied = Applied {
            index: 0,
            membership: Default::default(),
            retention: Default::default(),
        };
        let view = LogView::new(log.clone(), 0, &applied.membership);
        let machine = RecordingMachine::default();
        let peers = Watched::new(Peers::default());
        let outbox = Box::new(peers.clone());
        let now = Instant::now();
        let (node, applier) =
            Node::new(&config, view, machine.clone(), applied, outbox, now).unwrap();

        Member {
            handle: node.handle(),
            node,
            applier,
            log,
            machine,
            peers,
            now,
        }
    }

    /// Starts one of three voters, which has no leader yet.
    fn follower() -> Member {
        let mut member = Member::open(log_of_group(3), |_| {});
        member.settle();
        member
    }

    /// Starts the leader of a group in which every voter has the whole log.
    fn leader(voters: u64) -> Member {
        Member::leader_with(voters, |_| {})
    }

    fn leader_with(voters: u64, adjust: impl FnOnce(&mut Config)) -> Member {
        let mut member = Member::open(log_of_group(voters), adjust);
        member.settle();

        // A sole voter has elected itself already, and ignores this request.
        member.deliver(message(MsgTimeoutNow, 2, TERM - 1));
        for peer in 2..=voters {
            member.deliver(message(MsgRequestVoteResponse, peer, TERM));
        }
        for peer in 2..=voters {
            member.acknowledge(peer);
        }

        assert!(member.is_leader());
        member.peers.with(|peers| peers.received.clear());
        member
    }

    /// Runs one iteration of the raft loop.
    fn iterate(&mut self) -> Result<Step, Fatal> {
        let batch = self.handle.shared.inbox.poll(self.node.wake_on(), true);
        self.node.step(batch.unwrap(), self.now)
    }

    /// Runs the applier until it has nothing to do.
    fn apply(&mut self) -> Result<(), Fatal> {
        while self.applier.step()? == ApplyStep::Progressed {}
        Ok(())
    }

    /// Completes all work that needs neither time nor a peer.
    fn try_settle(&mut self) -> Result<(), Fatal> {
        // The longest such chain, from a start to a sole voter's leadership, takes five rounds.
        for _ in 0..6 {
            self.iterate()?;
            self.apply()?;
        }
        Ok(())
    }

    fn settle(&mut self) {
        self.try_settle().unwrap();
    }

    /// Advances virtual time, which also brings the status up to date.
    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += POLL;
            self.settle();
        }
    }

    fn deliver(&mut self, message: Message) {
        self.handle.step(message);
        self.settle();
    }

    fn request(&mut self, request: Request) {
        self.handle.report(request);
        self.settle();
    }

    /// Tells this leader that `peer` has stored its whole log.
    fn acknowledge(&mut self, peer: u64) {
        self.deliver(Message {
            index: self.log.last_index(),
            ..message(MsgAppendResponse, peer, self.log.hard_state().term)
        });
    }

    fn propose(&mut self) -> Result<(), ProposeError> {
        let result = self.handle.propose(Proposal {
            request_id: 1,
            data: b"write".to_vec(),
            term: TERM,
        });
        self.settle();
        result
    }

    fn change(&mut self, kind: ChangeKind, raft_id: u64) -> oneshot::Receiver<ChangeResult> {
        let (change, result) = Change::new(kind, raft_member(raft_id));
        self.request(Request::Change(change));
        result
    }

    fn transfer(&mut self) -> oneshot::Receiver<Result<(), RaftError>> {
        let (reply, result) = oneshot::channel();
        self.request(Request::Transfer {
            reply,
            is_urgent: false,
        });
        result
    }

    fn mark_diverged(&mut self) -> oneshot::Receiver<()> {
        let (reply, stored) = oneshot::channel();
        self.request(Request::MarkDiverged { reply });
        stored
    }

    fn is_leader(&self) -> bool {
        self.handle.leadership().borrow().term().is_some()
    }

    /// Takes all sent messages, and returns the recipients of those of one kind.
    fn recipients(&self, kind: MessageType) -> Vec<u64> {
        let sent = self.peers.with(|peers| std::mem::take(&mut peers.received));
        let of_kind = sent.iter().filter(|message| message.msg_type == kind);
        of_kind.map(|message| message.to).collect()
    }

    fn has_sent(&self, kind: MessageType) -> bool {
        !self.recipients(kind).is_empty()
    }

    fn has_applied_a_write(&self) -> bool {
        let calls = self.machine.calls();
        calls.iter().any(|call| matches!(call, Call::Request(..)))
    }
}

fn log_of_group(voters: u64) -> MemLog {
    let (hard_state, entries) = initial_log(&Vec::from_iter((1..=voters).map(raft_member)));
    MemLog::new(hard_state, entries)
}

fn message(msg_type: MessageType, from: u64, term: u64) -> Message {
    Message {
        msg_type,
        from,
        to: 1,
        term,
        ..Message::default()
    }
}

fn entry(index: u64, term: u64, data: &'static str) -> Entry {
    Entry {
        index,
        term,
        data: data.into(),
        ..Entry::default()
    }
}

/// Returns an append of member 2 in `term`. Its entries follow the given index and term.
fn append(term: u64, (index, log_term): (u64, u64), entries: &[Entry]) -> Message {
    Message {
        index,
        log_term,
        entries: entries.to_vec().into(),
        ..message(MsgAppend, 2, term)
    }
}

/// Returns a snapshot that member 2 sends in term 3.
fn snapshot(index: u64, term: u64) -> Message {
    let mut message = message(MsgSnapshot, 2, 3);
    let metadata = message.mut_snapshot().mut_metadata();
    metadata.index = index;
    metadata.term = term;
    metadata.mut_conf_state().voters = vec![1, 2, 3];
    message
}

/// Returns a follower with two entries of term 2: entry 4 is committed, and entry 5 is not.
fn follower_with_entries() -> Member {
    let mut member = Member::follower();
    member.deliver(Message {
        commit: 4,
        ..append(2, (3, 1), &[entry(4, 2, "a"), entry(5, 2, "b")])
    });
    assert!(member.has_sent(MsgAppendResponse));
    member
}

// Votes

#[test]
fn fenced_member_answers_only_a_leader_and_its_chosen_successor() {
    let (election, transfer): (&[u8], &[u8]) = (b"", raft::CAMPAIGN_TRANSFER);
    for (kind, context, response, is_answered_when_fenced) in [
        (
            MsgRequestPreVote,
            election,
            MsgRequestPreVoteResponse,
            false,
        ),
        (MsgRequestVote, election, MsgRequestVoteResponse, false),
        (MsgRequestVote, transfer, MsgRequestVoteResponse, true),
        (MsgHeartbeat, election, MsgHeartbeatResponse, true),
    ] {
        for is_fenced in [false, true] {
            let mut member = Member::follower();
            member.handle.set_fenced(is_fenced);
            member.deliver(Message {
                index: 3,
                log_term: 1,
                context: context.to_vec().into(),
                ..message(kind, 2, TERM)
            });

            let expected = !is_fenced || is_answered_when_fenced;
            assert_eq!(member.has_sent(response), expected, "{kind:?} {is_fenced}");
        }
    }
}

#[test]
fn fence_ends_a_campaign_and_prevents_the_next() {
    for is_fenced in [false, true] {
        let mut member = Member::follower();
        member.run(2 * SECOND);
        assert!(member.has_sent(MsgRequestPreVote));

        member.handle.set_fenced(is_fenced);
        member.deliver(message(MsgRequestPreVoteResponse, 2, TERM));
        assert_eq!(member.has_sent(MsgRequestVote), !is_fenced);

        member.run(3 * SECOND);
        assert_eq!(member.has_sent(MsgRequestPreVote), !is_fenced);
    }
}

#[test]
fn first_election_rule_ends_with_an_entry_of_the_leaders_term() {
    let heartbeat = message(MsgHeartbeat, 2, TERM);
    let first_entry = append(TERM, (3, 1), &[entry(4, TERM, "")]);
    for (from_leader, is_answered) in [(heartbeat, false), (first_entry, true)] {
        let mut member = Member::follower();
        member.deliver(from_leader);

        // Member 2 exits with a later log than candidate 3.
        member
            .peers
            .with(|peers| peers.capabilities_of(2).last_term = TERM + 1);
        member.request(Request::PeerExited { raft_id: 2 });
        member.deliver(Message {
            index: 4,
            log_term: TERM,
            ..message(MsgRequestVote, 3, TERM + 2)
        });
        assert_eq!(member.has_sent(MsgRequestVoteResponse), is_answered);
    }
}

#[test]
fn marked_member_does_not_ask_for_leadership() {
    let mut member = follower_with_entries();
    member.request(Request::TakeLeadership);
    assert_eq!(member.recipients(MsgTransferLeader), [2]);

    member.mark_diverged();
    member.request(Request::TakeLeadership);
    assert!(!member.has_sent(MsgTransferLeader));
}

// Log matching

#[test]
#[rustfmt::skip]
fn leader_that_contradicts_the_log_gets_no_response() {
    for (case, message, is_conflict) in [
        ("matching position",        append(3, (4, 2), &[]),                 false),
        ("other committed position", append(3, (4, 3), &[]),                 true),
        ("other uncommitted one",    append(3, (5, 3), &[]),                 false),
        ("position without a term",  append(3, (4, 0), &[]),                 false),
        ("deposed leader",           append(1, (4, 1), &[]),                 false),
        ("replaces a committed one", append(3, (3, 1), &[entry(4, 3, "a")]), true),
        ("replaces an uncommitted",  append(3, (4, 2), &[entry(5, 3, "c")]), false),
        ("repeated entry",           append(2, (4, 2), &[entry(5, 2, "b")]), false),
        ("two leaders of one term",  append(2, (4, 2), &[entry(5, 2, "c")]), true),
        ("matching snapshot",        snapshot(4, 2),                         false),
        ("other snapshot",           snapshot(4, 3),                         true),
    ] {
        let mut member = follower_with_entries();
        member.deliver(message);
        member.run(POLL);

        assert_eq!(member.has_sent(MsgAppendResponse), !is_conflict, "{case}");
        assert_eq!(member.handle.status().is_rolled_back, is_conflict, "{case}");
    }
}

#[test]
fn compacted_entry_conflicts_with_a_term_after_the_last_commit() {
    for (term_of_entry_2, is_conflict) in [(1, false), (2, false), (3, true)] {
        let mut member = follower_with_entries();
        member.request(Request::DropApplied);
        assert_eq!(member.log.first_index(), 5);

        member.deliver(append(3, (2, term_of_entry_2), &[]));
        let is_answered = member.has_sent(MsgAppendResponse);
        assert_eq!(is_answered, !is_conflict, "term {term_of_entry_2}");
    }
}

#[test]
fn member_with_a_conflicting_log_stays_silent_after_a_restart() {
    let mut member = follower_with_entries();
    member.deliver(append(3, (4, 3), &[]));

    let mut member = Member::open(member.log, |_| {});
    member.run(3 * SECOND);
    member.deliver(message(MsgHeartbeat, 2, 3));
    assert!(member.peers.with(|peers| peers.received.is_empty()));
}

#[test]
fn sole_voter_stops_serving_if_its_group_has_another_leader() {
    const REMOVED: u64 = 5;
    // A swarmd puts its commit index into the field `index` of a heartbeat. An Engine does not.
    for (case, kind, from, index, is_rolled_back) in [
        ("another leader", MsgHeartbeat, 9, 20, true),
        ("a Docker Engine", MsgHeartbeat, 9, 0, false),
        ("a removed member", MsgHeartbeat, REMOVED, 20, false),
        ("a candidate", MsgRequestPreVote, 9, 20, false),
    ] {
        let mut member = Member::leader(1);
        member.change(ChangeKind::AddLearner, REMOVED);
        member.change(ChangeKind::Remove, REMOVED);

        member.deliver(Message {
            index,
            ..message(kind, from, TERM + 1)
        });
        assert_eq!(member.is_leader(), !is_rolled_back, "{case}");
        member.run(3 * SECOND);
        assert_eq!(member.is_leader(), !is_rolled_back, "{case}");
    }
}

#[test]
fn leader_of_a_larger_group_follows_its_successor() {
    let mut member = Member::leader(3);
    member.deliver(Message {
        index: 20,
        ..message(MsgHeartbeat, 2, TERM + 1)
    });
    assert_eq!(member.recipients(MsgHeartbeatResponse), [2]);
}

// Applying

#[test]
fn unusable_snapshot_is_neither_acknowledged_nor_recorded_as_committed() {
    let mut member = follower_with_entries();
    member.handle.step(snapshot(20, 3));
    member.iterate().unwrap();

    // Entry 5 never committed, although the commit index is now beyond it.
    let (reply, history) = crossbeam_channel::bounded(1);
    let (from, to) = (4, 5);
    member.handle.report(Request::History { from, to, reply });
    member.iterate().unwrap();
    assert!(matches!(
        history.try_recv(),
        Ok(Err(HistoryError::Compacted))
    ));

    // `RecordingMachine` finds every snapshot unusable.
    assert!(matches!(member.try_settle(), Err(Fatal::RestartRequired)));
    assert!(!member.has_sent(MsgAppendResponse));
    let stored = member.log.hard_state();
    assert_eq!((stored.term, stored.commit), (3, 4));
    assert_eq!(member.log.last_index(), 5);
    assert!(member.log.0.with(|log| log.closed));
}

#[test]
fn committed_entry_that_cannot_be_processed_is_not_skipped() {
    for (case, entry_type, data, is_fatal) in [
        ("empty change", EntryType::EntryConfChange, "", false),
        ("malformed change", EntryType::EntryConfChange, "x", true),
        ("version 2", EntryType::EntryConfChangeV2, "", true),
    ] {
        let mut member = Member::follower();
        let change = Entry {
            entry_type,
            ..entry(4, TERM, data)
        };
        member.handle.step(Message {
            commit: 5,
            ..append(TERM, (3, 1), &[change, entry(5, TERM, "write")])
        });

        let result = member.try_settle();
        let is_refused = matches!(result, Err(Fatal::UnsupportedEntry { index: 4, .. }));
        assert_eq!(is_refused, is_fatal, "{case}: {result:?}");
        assert_eq!(member.has_applied_a_write(), !is_fatal, "{case}");
    }
}

/// Returns a leader whose store has just been given a write that will fail with `error`.
fn leader_with_failing_write(error: DiskError) -> Member {
    let mut member = Member::leader(3);
    member.propose().unwrap();
    member
        .machine
        .0
        .with(|store| store.write_error = Some(error));
    member.handle.step(Message {
        index: member.log.last_index(),
        ..message(MsgAppendResponse, 2, TERM)
    });
    member.iterate().unwrap();
    member
}

#[test]
fn failed_write_of_the_store_is_fatal() {
    let mut member = leader_with_failing_write(DiskError::Broken("I/O error".into()));
    let result = member.apply();
    assert!(
        matches!(result, Err(Fatal::Apply { applied: 4, .. })),
        "{result:?}"
    );
}

#[test]
fn store_that_must_be_reopened_gets_no_further_write() {
    let mut member = leader_with_failing_write(DiskError::NeedsReopen("full".into()));
    let calls_before = member.machine.calls().len();
    member.apply().unwrap();

    assert!(matches!(member.iterate(), Err(Fatal::RestartRequired)));
    member.apply().unwrap();
    assert!(!member.is_leader());
    assert!(member.log.0.with(|log| log.closed));

    // The sync of an ordinary stop is missing.
    let ends = [ProposeError::DiskFull("full".into()), ProposeError::Stopped];
    assert_eq!(
        member.machine.calls()[calls_before..],
        ends.map(Call::EndTerm)
    );
}

// Membership

#[test]
fn removal_counts_only_a_healthy_voter_that_responds_in_this_term() {
    let rows: [(_, _, _, PeerFault, _); 5] = [
        ("ready", 2, TERM, |_| {}, true),
        ("the leaving voter", 3, TERM, |_| {}, false),
        ("earlier term", 2, TERM - 1, |_| {}, false),
        (
            "died since",
            2,
            TERM,
            |it| it.unreachable = [2].into(),
            false,
        ),
        (
            "faulty",
            2,
            TERM,
            |it| it.capabilities_of(2).fault = "full".into(),
            false,
        ),
    ];
    for (case, from, term, fault, is_proposed) in rows {
        let mut member = Member::leader(3);
        let last_index = member.log.last_index();
        let _result = member.change(ChangeKind::Remove, 3);
        assert!(member.has_sent(MsgHeartbeat));

        member.peers.with(fault);
        member.deliver(message(MsgHeartbeatResponse, from, term));
        assert_eq!(member.log.last_index() > last_index, is_proposed, "{case}");
    }
}

#[test]
fn loss_of_leadership_fails_changes_and_reads_and_ends_forced_demotions() {
    let mut member = Member::leader(3);
    member.handle.set_force_demotion("node3", true);
    let mut change = member.change(ChangeKind::AddLearner, 4);
    let (reply, mut read) = oneshot::channel();
    member.request(Request::ReadIndex { reply });

    member.deliver(message(MsgHeartbeat, 2, TERM + 1));
    let lost = Ok(Err(ChangeError::Failed(RaftError::LostLeadership)));
    assert_eq!(change.try_recv(), lost);
    assert_eq!(read.try_recv(), Ok(Err(ProposeError::LostLeadership)));
    assert!(!member.handle.is_demotion_forced("node3"));

    assert_eq!(member.change(ChangeKind::AddLearner, 5).try_recv(), lost);
    assert_eq!(member.propose(), Err(ProposeError::LostLeadership));
    let refused = Ok(Err(RaftError::LostLeadership));
    assert_eq!(member.transfer().try_recv(), refused);
}

#[test]
fn new_leader_changes_no_member_before_it_commits_an_entry() {
    let mut member = Member::follower();
    member.deliver(message(MsgTimeoutNow, 2, TERM - 1));
    member.deliver(message(MsgRequestVoteResponse, 2, TERM));
    let lost = Ok(Err(ChangeError::Failed(RaftError::LostLeadership)));
    assert_eq!(member.change(ChangeKind::AddLearner, 4).try_recv(), lost);

    member.acknowledge(2);
    let mut change = member.change(ChangeKind::AddLearner, 4);
    member.acknowledge(2);
    assert_eq!(change.try_recv(), Ok(Ok(())));

    // Voter 3 has not responded, but may have acknowledged entry 3 to an earlier leader.
    let members = member.handle.status().members;
    let acked = members[1..].iter().map(|view| view.max_acked_index);
    assert_eq!(Vec::from_iter(acked), [5, 3, 0]);
}

#[test]
fn member_is_not_changed_during_a_transfer() {
    let mut member = Member::leader(3);
    let last_index = member.log.last_index();
    assert_eq!(member.transfer().try_recv(), Ok(Ok(())));

    let mut change = member.change(ChangeKind::AddLearner, 4);
    assert_eq!(change.try_recv(), Ok(Err(ChangeError::Busy)));
    assert_eq!(member.log.last_index(), last_index);
}

#[test]
fn entry_that_adds_a_learner_is_withheld_from_an_engine() {
    for (kind, expected, is_compacted) in [
        (ChangeKind::Add, vec![2, 3], false),
        (ChangeKind::AddLearner, vec![3], true),
    ] {
        let mut member = Member::leader(3);
        member.peers.with(|peers| peers.engines.insert(2));
        member.change(kind, 4);

        let mut recipients = member.recipients(MsgAppend);
        recipients.sort_unstable();
        assert_eq!(recipients, expected, "{kind:?}");
        assert_eq!(member.log.first_index() > 1, is_compacted, "{kind:?}");
    }
}

// Leadership

#[test]
fn leadership_goes_to_the_longest_log_unless_its_voter_is_unfit() {
    let rows: [(_, PeerFault, _); 6] = [
        ("healthy", |_| {}, 2),
        ("unreachable", |it| it.unreachable = [2].into(), 3),
        ("Docker Engine", |it| it.engines = [2].into(), 3),
        (
            "faulty",
            |it| it.capabilities_of(2).fault = "full".into(),
            3,
        ),
        ("stalled", |it| it.health_of(2).stalled = true, 3),
        ("diverged", |it| it.health_of(2).diverged = true, 3),
    ];
    for (case, fault, successor) in rows {
        let mut member = Member::leader(3);
        member.propose().unwrap();
        member.acknowledge(2);

        member.peers.with(fault);
        member.transfer();
        member.acknowledge(3);
        assert_eq!(member.recipients(MsgTimeoutNow), [successor], "{case}");
    }
}

#[test]
fn leader_without_a_reachable_voter_refuses_a_transfer() {
    let mut member = Member::leader(3);
    member.peers.with(|peers| peers.unreachable = [2, 3].into());
    let refused = Ok(Err(RaftError::NoClusterLeader));
    assert_eq!(member.transfer().try_recv(), refused);
}

/// `NotLeader` makes a client repeat its write, which must then not be in the log.
#[test]
fn retry_is_declared_safe_only_after_a_transfer_without_writes_in_flight() {
    let transfer = |member: &mut Member| drop(member.transfer());
    let write_and_transfer = |member: &mut Member| {
        member.propose().unwrap();
        member.transfer();
        assert!(!member.has_sent(MsgTimeoutNow));
        member.run(SECOND);
    };
    let write_after_failed_transfer = |member: &mut Member| {
        member.transfer();
        member.run(13 * SECOND);
        member.propose().unwrap();
    };

    let commit_slowly = |member: &mut Member| {
        member.propose().unwrap();
        member.transfer();
        member.run(8 * SECOND);
        member.acknowledge(2);
        assert!(member.has_sent(MsgTimeoutNow));
    };
    let follower_asks = |member: &mut Member| {
        member.handle.step(message(MsgTransferLeader, 2, TERM));
        member.propose().unwrap();
        member.acknowledge(2);
        assert!(member.has_sent(MsgTimeoutNow));
        let dropped = Call::EndTerm(ProposeError::Dropped);
        assert!(!member.machine.calls().contains(&dropped));
    };

    let rows: [(_, fn(&mut Member), _); 6] = [
        ("slow commit", commit_slowly, ProposeError::NotLeader),
        ("follower asks", follower_asks, ProposeError::NotLeader),
        ("no transfer", |_| {}, ProposeError::LostLeadership),
        ("drained", transfer, ProposeError::NotLeader),
        (
            "in flight",
            write_and_transfer,
            ProposeError::LostLeadership,
        ),
        (
            "failed",
            write_after_failed_transfer,
            ProposeError::LostLeadership,
        ),
    ];
    for (case, history, error) in rows {
        let mut member = Member::leader(3);
        history(&mut member);
        member.deliver(message(MsgHeartbeat, 2, TERM + 1));
        assert_eq!(
            member.machine.calls().pop(),
            Some(Call::EndTerm(error)),
            "{case}"
        );
    }
}

#[test]
fn marked_leader_stops_serving_before_the_mark_is_stored() {
    let mut member = Member::leader(3);
    let full = DiskError::Full("full".into());
    member.log.0.with(|log| log.write_error = Some(full));

    let mut stored = member.mark_diverged();
    assert!(!member.is_leader());
    assert_eq!(member.propose(), Err(ProposeError::LostLeadership));
    assert!(stored.try_recv().is_err());

    member.log.0.with(|log| log.write_error = None);
    member.settle();
    assert_eq!(stored.try_recv(), Ok(()));
    assert!(member.log.is_marked_diverged().unwrap());
}

#[test]
fn stalled_leader_resigns_only_for_the_leader_of_a_later_term() {
    for (case, voters, polls, term, resigns) in [
        ("successor", 3, 2, TERM + 1, true),
        ("same term", 3, 2, TERM, false),
        ("not stalled", 3, 1, TERM + 1, false),
        ("sole voter", 1, 2, TERM + 1, false),
    ] {
        let member = Member::leader(voters);
        for _ in 0..polls {
            member.handle.shared.stall_detector.lock().poll();
        }

        member.handle.step(message(MsgHeartbeat, 2, term));
        assert_eq!(member.is_leader(), !resigns, "{case}");
        let leader = if resigns { 2 } else { 1 };
        assert_eq!(member.handle.status().leader, Some(leader), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_stalls_for_three_election_timeouts_resigns_unless_it_is_alone() {
    for (voters, resigns) in [(3, true), (1, false)] {
        let mut member = Member::leader(voters);
        let _ = tokio::time::timeout(31 * SECOND, member.handle.detect_stalls()).await;
        assert!(member.is_leader());

        let _ = tokio::time::timeout(3 * SECOND, member.handle.detect_stalls()).await;
        assert_eq!(member.is_leader(), !resigns);
        assert_eq!(member.handle.status().health.stalled, resigns);

        // The raft thread resumes, and must not lead behind the back of the services.
        member.settle();
        assert_eq!(member.propose().is_err(), resigns);
    }
}

#[test]
fn leader_with_a_corrupt_store_transfers_leadership() {
    for corruption in [None, Some("bad block")] {
        let mut member = Member::leader_with(3, |config| {
            config.corruption = Arc::new(move || corruption.map(String::from));
        });
        member.run(POLL);
        assert_eq!(member.has_sent(MsgTimeoutNow), corruption.is_some());
    }
}

/// Doctor warns of frequent elections, which planned restarts must not cause.
#[test]
fn transfer_counts_as_an_election_only_on_the_former_leader() {
    let (election, transfer): (&[u8], &[u8]) = (b"", raft::CAMPAIGN_TRANSFER);
    // The leader has itself taken over by a transfer, which it has not counted.
    for (mut member, context, count) in [
        (Member::follower(), transfer, 0),
        (Member::follower(), election, 1),
        (Member::leader(3), transfer, 1),
    ] {
        let was_leader = member.is_leader();
        member.deliver(Message {
            context: context.into(),
            ..message(MsgRequestVote, 2, TERM + 1)
        });
        member.deliver(message(MsgHeartbeat, 2, TERM + 1));
        member.run(SECOND);
        let elections = member.handle.status().recent_elections;
        assert_eq!(elections, count, "{context:?}, leader: {was_leader}");
    }
}

#[test]
fn faulty_leader_that_is_elected_again_hands_over_only_to_a_healthy_voter() {
    for (fault, is_transferred) in [("", true), ("full", false)] {
        let mut member = Member::leader_with(2, |config| {
            config.corruption = Arc::new(|| Some("bad block".into()));
        });
        member
            .peers
            .with(|peers| peers.capabilities_of(2).fault = fault.into());
        member.run(POLL);
        assert!(member.has_sent(MsgTimeoutNow));
        member.run(SECOND);
        assert!(!member.has_sent(MsgTimeoutNow), "one attempt per term");

        // Member 2 leads for one term, and hands the leadership back.
        member.deliver(message(MsgTimeoutNow, 2, TERM + 1));
        member.deliver(message(MsgRequestVoteResponse, 2, TERM + 2));
        member.acknowledge(2);
        member.run(POLL);
        assert_eq!(member.has_sent(MsgTimeoutNow), is_transferred, "{fault}");

        // The backoff ends after a minute.
        member.now += 60 * SECOND;
        member.run(POLL);
        assert!(member.has_sent(MsgTimeoutNow), "{fault}");
    }
}

#[test]
fn leader_that_cannot_commit_resigns_only_if_the_others_can_replace_it() {
    for (case, stopped, resigns) in [("both run", None, true), ("one is stopped", Some(3), false)] {
        let mut member = Member::leader(3);
        member.peers.with(|peers| peers.stopped.extend(stopped));
        member.propose().unwrap();

        for _ in 0..16 {
            member.run(SECOND);
            for peer in [2, 3] {
                member.deliver(message(MsgHeartbeatResponse, peer, TERM));
            }
        }
        assert_eq!(member.is_leader(), !resigns, "{case}");
    }
}

/// Later transactions build on the dropped one, so they must fail too.
#[test]
fn proposal_that_raft_drops_fails_the_transactions_in_flight() {
    let mut member = Member::leader(3);
    let last_index = member.log.last_index();

    // A request for leadership without a term goes straight to raft-rs, which then drops the
    // proposal of the same batch.
    member.handle.step(message(MsgTransferLeader, 2, 0));
    member.propose().unwrap();

    assert_eq!(member.log.last_index(), last_index);
    let restart = [Call::EndTerm(ProposeError::Dropped), Call::BeginTerm(TERM)];
    assert!(member.machine.calls().ends_with(&restart));
}

#[tokio::test(start_paused = true)]
async fn second_change_waits_for_the_first() {
    let mut member = Member::leader(3);
    member.change(ChangeKind::AddLearner, 4);
    let handle = member.handle.clone();
    let mut second = std::pin::pin!(handle.change(ChangeKind::AddLearner, raft_member(5)));

    for is_first_committed in [false, true] {
        if is_first_committed {
            member.acknowledge(2);
        }
        for _ in 0..2 {
            assert!(tokio::time::timeout(POLL, &mut second).await.is_err());
            member.settle();
        }
    }

    member.acknowledge(2);
    assert_eq!(second.await, Ok(()));
    assert!(handle.configuration().learners().eq([4, 5]));
}

#[test]
fn demotion_that_is_no_longer_forced_is_checked_again() {
    for force in [true, false] {
        let mut member = Member::leader(3);
        let last_index = member.log.last_index();
        member.handle.set_force_demotion("node3", true);
        member.handle.set_force_demotion("node3", force);

        let _result = member.change(ChangeKind::Remove, 3);
        assert_eq!(member.log.last_index() > last_index, force);
    }
}

#[test]
fn learner_is_not_removed_while_it_receives_a_snapshot() {
    let mut member = Member::leader_with(1, |config| config.learner_timeout = SECOND);
    member.change(ChangeKind::AddLearner, 2);
    for bytes in 1..=4 {
        member.run(SECOND / 2);
        member.request(Request::SnapshotProgress { raft_id: 2, bytes });
    }
    assert!(member.handle.configuration().is_learner(2));

    member.run(SECOND);
    assert!(member.handle.configuration().is_removed(2));
}

// Compaction and shutdown

#[test]
fn only_a_full_disk_excuses_a_failed_write_during_a_stop() {
    for (error, is_clean) in [
        (DiskError::Full("full".into()), true),
        (DiskError::Broken("I/O error".into()), false),
    ] {
        let mut member = Member::follower();
        member.log.0.with(|log| log.write_error = Some(error));
        member.handle.shared.inbox.stop();
        assert_eq!(member.iterate().ok(), is_clean.then_some(Step::Stopped));
    }
}

#[test]
fn log_is_kept_for_a_learner_and_beside_a_corrupt_store() {
    // The writes end at entry 10. The learner has been sent the entries up to 2.
    for (case, has_learner, corruption, first_index) in [
        ("no need", false, None, 9),
        ("learner", true, None, 3),
        ("corrupt store", false, Some("bad block"), 1),
    ] {
        let mut member = Member::leader_with(1, |config| {
            config.corruption = Arc::new(move || corruption.map(String::from));
        });
        member.machine.0.with(|store| {
            store.retention = Retention {
                interval: 10,
                slow_follower_entries: 2,
            };
        });
        if has_learner {
            member.peers.with(|peers| peers.unreachable.insert(2));
            member.change(ChangeKind::AddLearner, 2);
        }

        while member.log.last_index() < 10 {
            member.propose().unwrap();
        }
        assert_eq!(member.log.first_index(), first_index, "{case}");
    }
}

#[test]
fn reseal_may_drop_only_entries_that_are_applied_and_durable() {
    let mut member = follower_with_entries();
    // Entry 4 is the last that is applied.
    for (durable, last_dropped) in [(3, 3), (5, 4)] {
        let (reply, _) = crossbeam_channel::bounded(1);
        member.request(Request::Reseal {
            ring: crate::storage::testutil::ring(),
            durable,
            reply,
        });

        // The first choice keeps the entries for slow followers, which here are all.
        let targets = member.log.0.with(|log| log.reseal_targets.clone());
        assert_eq!(targets, [0, last_dropped]);
    }
}

#[test]
fn stop_waits_two_seconds_for_a_write_in_flight() {
    for is_acknowledged in [true, false] {
        let mut member = Member::leader(3);
        member.propose().unwrap();
        member.handle.shared.inbox.stop();
        assert_eq!(member.iterate().unwrap(), Step::Continue);

        if is_acknowledged {
            member.handle.step(Message {
                index: member.log.last_index(),
                ..message(MsgAppendResponse, 2, TERM)
            });
        } else {
            member.now += 2 * SECOND;
        }
        assert_eq!(member.iterate().unwrap(), Step::Stopped);

        member.apply().unwrap();
        assert_eq!(member.has_applied_a_write(), is_acknowledged);
        assert_eq!(member.machine.calls().pop(), Some(Call::Sync));
    }
}

/// A removed manager erases its raft data unless its last status reports a rollback.
#[test]
fn removed_member_reports_a_rollback_in_its_last_status() {
    let mut member = follower_with_entries();
    member.handle.step(append(3, (4, 3), &[]));
    member.handle.report_removed();

    assert!(matches!(member.iterate(), Err(Fatal::Removed)));
    assert!(member.handle.status().is_rolled_back);
    assert!(member.log.0.with(|log| log.closed));
}
