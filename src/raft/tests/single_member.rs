//! A group with one member.

use std::time::Instant;

use raft::eraftpb::{Message, MessageType};

use super::*;
use crate::api::raftpb;
use crate::raft::config::Retention;
use crate::raft::membership::Members;
use crate::storage::store::proposal::{HistoryError, MAX_REQUEST_BYTES};

#[test]
fn new_leader_has_applied_its_log() {
    let subject = TestMember::first();
    let term = subject.leads();
    assert_eq!(term, 2);
    let status = subject.member.status();
    assert!(status.is_leader);
    assert_eq!((status.leader, status.term), (Some(1), 2));
    assert_eq!(
        (status.first, status.last, status.commit, status.applied),
        (1, 2, 2, 2)
    );
    assert_eq!(status.members.len(), 1);
    let own = &status.members[0];
    assert_eq!((own.raft_id, own.node_id.as_str()), (1, "node1"));
    assert!(own.leader && own.reachable);
    let calls = subject.machine.calls();
    let [
        Call::Membership(1, membership),
        Call::Empty(2),
        Call::Begin(2),
    ] = calls.as_slice()
    else {
        panic!("{calls:?}");
    };
    assert_eq!(membership.members, [record(1)]);
    assert_eq!(membership.conf_state.voters, [1]);
    subject.stop();
}

#[test]
fn proposals_are_applied_in_order() {
    let subject = TestMember::first();
    let term = subject.leads();
    let position = subject.member.position().unwrap();
    assert_eq!(
        (position.leader_term, position.commit, position.last),
        (Some(2), 2, 2)
    );
    for byte in 0..200u8 {
        subject.propose(term, &[byte]).unwrap();
    }
    assert_eq!(subject.machine.wait_for(&[199]), 202);
    let calls = subject.machine.calls();
    let expected = (0..200u8).map(|byte| Call::Request(u64::from(byte) + 3, vec![byte]));
    assert!(calls[3..].iter().cloned().eq(expected));
    subject.stop();
}

#[test]
fn queued_proposals_share_one_log_write() {
    let subject = TestMember::first();
    let term = subject.leads();
    subject.log.0.with(|log| log.held = true);
    subject.propose(term, b"first").unwrap();
    subject
        .log
        .0
        .wait("a write", |log| log.waiting.then_some(()));
    for number in 0..500u16 {
        subject.propose(term, &number.to_be_bytes()).unwrap();
    }
    subject.log.0.with(|log| {
        log.writes.clear();
        log.held = false;
    });
    subject.machine.wait_for(&499u16.to_be_bytes());
    assert_eq!(subject.log.0.with(|log| log.writes.clone()), [1, 500]);
    subject.stop();
}

#[test]
fn queued_entries_are_applied_in_batches() {
    let subject = TestMember::first();
    let term = subject.leads();
    subject.machine.0.with(|recording| recording.held = true);
    for number in 0..300u16 {
        subject.propose(term, &number.to_be_bytes()).unwrap();
    }
    // Commits do not wait for the applier.
    while subject.member.position().unwrap().commit < 302 {
        std::thread::yield_now();
    }
    subject.machine.0.with(|recording| {
        recording.runs.clear();
        recording.held = false;
    });
    subject.machine.wait_for(&299u16.to_be_bytes());
    let runs = subject.machine.0.with(|recording| recording.runs.clone());
    assert_eq!(runs.iter().sum::<usize>(), 300);
    // The first batch may be short.
    assert!(runs.len() <= 11, "{runs:?}");
    subject.stop();
}

#[test]
fn refused_proposals() {
    let subject = TestMember::first();
    let term = subject.leads();
    assert_eq!(
        subject.propose(term + 1, b"x"),
        Err(ProposeError::LostLeadership)
    );
    assert_eq!(
        subject.propose(term - 1, b"x"),
        Err(ProposeError::LostLeadership)
    );
    let large = vec![0; MAX_REQUEST_BYTES + 1];
    assert_eq!(
        subject.propose(term, &large),
        Err(ProposeError::TooLarge(large.len()))
    );
    subject.stop();
    assert_eq!(subject.propose(term, b"x"), Err(ProposeError::Stopped));
    assert_eq!(subject.member.position(), None);
    assert!(!subject.member.is_member());
}

#[test]
fn slow_applier_bounds_memory_without_blocking_ticks() {
    let subject = TestMember::first();
    let term = subject.leads();
    subject.machine.0.with(|recording| recording.held = true);
    let large = vec![7; 1 << 20];
    // Backlog of the applier, uncommitted entries and the inbox are bounded, together below 120
    // MiB.
    let refused = (0..120).find_map(|_| {
        std::thread::sleep(Duration::from_millis(2));
        subject.propose(term, &large).err()
    });
    assert_eq!(refused, Some(ProposeError::Busy));
    // The member still leads and answers, several election timeouts later.
    std::thread::sleep(TICK * 30);
    assert_eq!(subject.member.leadership().borrow().term(), Some(term));
    subject.machine.0.with(|recording| recording.held = false);
    while subject.propose(term, b"at last").is_err() {
        std::thread::yield_now();
    }
    subject.machine.wait_for(b"at last");
    subject.stop();
}

#[test]
fn stop_drains_the_queue_and_closes_the_log() {
    let subject = TestMember::first();
    let term = subject.leads();
    subject.log.0.with(|log| log.held = true);
    subject.propose(term, b"first").unwrap();
    subject
        .log
        .0
        .wait("a write", |log| log.waiting.then_some(()));
    subject.propose(term, b"second").unwrap();
    let member = subject.member.clone();
    let stopping = std::thread::spawn(move || block_on(member.stop()));
    while subject.propose(term, b"late") != Err(ProposeError::Stopped) {
        std::thread::yield_now();
    }
    subject.log.0.with(|log| log.held = false);
    stopping.join().unwrap().unwrap();
    let calls = subject.machine.calls();
    let second = calls
        .iter()
        .position(|call| matches!(call, Call::Request(_, d) if d == b"second"));
    let ended = calls
        .iter()
        .position(|call| *call == Call::End(ProposeError::Stopped));
    assert!(second.unwrap() < ended.unwrap(), "{calls:?}");
    assert_eq!(calls.last(), Some(&Call::Sync));
    let (closed, hard_state) = subject
        .log
        .0
        .with(|log| (log.closed, log.hard_state.clone()));
    assert!(closed);
    assert_eq!(
        hard_state.commit,
        subject.machine.0.with(|recording| recording.applied)
    );
    assert_eq!(
        *subject.member.leadership().borrow(),
        Leadership::Follower { leader: None }
    );
}

#[test]
fn restarted_member_campaigns_immediately() {
    let subject = TestMember::first();
    let term = subject.leads();
    let index = subject.write(term, b"kept");
    let started = Instant::now();
    let subject = subject.restart();
    let next = subject.leads();
    // A sole voter does not wait for an election timeout.
    assert!(started.elapsed() < TIMEOUT / 2);
    assert_eq!(next, term + 1);
    assert_eq!(subject.write(next, b"new"), index + 2);
    let requests = subject.machine.calls();
    let kept = requests
        .iter()
        .filter(|call| matches!(call, Call::Request(_, d) if d == b"kept"));
    assert_eq!(kept.count(), 1, "nothing is applied twice");
    subject.stop();
}

#[test]
fn unapplied_entries_are_replayed_after_restart() {
    let subject = TestMember::first();
    let term = subject.leads();
    for byte in 0..50u8 {
        subject.propose(term, &[byte]).unwrap();
    }
    subject.machine.wait_for(&[49]);
    subject.stop();
    // The state machine lost everything, as if it had never been synced.
    let subject = TestMember::start(subject.log.clone(), RecordingMachine::default());
    subject.leads();
    let calls = subject.machine.calls();
    let requests = calls
        .iter()
        .filter(|call| matches!(call, Call::Request(..)));
    assert_eq!(requests.count(), 50);
    assert_eq!(
        subject
            .machine
            .0
            .with(|recording| recording.membership.members.len()),
        1
    );
    subject.stop();
}

#[test]
fn unknown_peer_cannot_depose_a_sole_voter() {
    let subject = TestMember::first();
    let term = subject.leads();
    for kind in [
        MessageType::MsgHeartbeat,
        MessageType::MsgAppend,
        MessageType::MsgRequestVote,
        MessageType::MsgTimeoutNow,
    ] {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.from, message.to, message.term) = (9, 1, term + 5);
        subject.member.step(message);
    }
    subject.write(term, b"still the leader");
    assert_eq!(subject.member.status().term, term);
    subject.stop();
}

#[test]
fn history() {
    let subject = TestMember::first();
    let term = subject.leads();
    let large = vec![1; 700_000];
    for _ in 0..4 {
        subject.propose(term, &large).unwrap();
    }
    let last = subject.write(term, b"last");
    let history = |from, to| subject.member.changes_between(from, to);
    let found = history(0, last).unwrap();
    let indexes: Vec<u64> = found.iter().map(|(index, _)| *index).collect();
    assert_eq!(
        indexes,
        [3, 4, 5, 6, 7],
        "neither the configuration change nor the empty entry"
    );
    assert_eq!(found[4].1, b"last");
    assert_eq!(history(last, last).unwrap(), []);
    assert_eq!(history(6, 7).unwrap().len(), 1);
    assert!(matches!(history(3, 2), Err(HistoryError::OutOfOrder)));
    assert!(matches!(
        history(3, last + 1),
        Err(HistoryError::OutOfBounds)
    ));
    subject.stop();
    assert!(matches!(history(3, 4), Err(HistoryError::NoVersion)));
}

#[test]
fn log_is_compacted_after_the_state_is_synced() {
    let (hard_state, entries) = initial_log(&[record(1)]);
    let machine = RecordingMachine::default();
    machine.0.with(|recording| {
        recording.retention = Retention {
            interval: 100,
            slow_follower_entries: 10,
        };
    });
    let subject = TestMember::start(MemLog::new(hard_state, entries), machine);
    let term = subject.leads();
    for byte in 0..250u8 {
        subject.write(term, &[byte]);
    }
    let truncated = subject.log.0.wait("a compaction", |log| {
        (log.truncated.0 >= 180).then_some(log.truncated)
    });
    let calls = subject.machine.calls();
    assert!(calls.iter().filter(|call| **call == Call::Sync).count() <= 2);
    let synced = calls.iter().rposition(|call| *call == Call::Sync).unwrap();
    let before = calls[..synced].iter().filter_map(|call| match call {
        Call::Request(index, _) => Some(*index),
        _ => None,
    });
    assert!(truncated.0 + 10 <= before.max().unwrap());
    let compacted = subject.member.changes_between(3, 252);
    assert!(matches!(compacted, Err(HistoryError::Compacted)));
    assert_eq!(
        subject
            .member
            .changes_between(truncated.0, 252)
            .unwrap()
            .len() as u64,
        252 - truncated.0
    );

    let subject = subject.restart();
    let next = subject.leads();
    subject.write(next, b"after");
    subject.stop();
}

#[test]
fn sole_voter_reads_need_no_quorum_round() {
    let subject = TestMember::first();
    let term = subject.leads();
    let index = subject.write(term, b"x");
    assert_eq!(block_on(subject.member.confirm_leader()), Ok(index));
    subject.stop();
    assert_eq!(
        block_on(subject.member.confirm_leader()),
        Err(ProposeError::Stopped)
    );
}

/// An outbox that records the size of each configuration.
struct Addressed(Arc<Watched<usize>>);

impl Outbox for Addressed {
    fn send(&mut self, _messages: Vec<raftpb::Message>) {}

    fn set_members(&mut self, members: &Members) {
        self.0.with(|size| *size = members.len());
    }
}

// As a follower it may have learned outdated addresses.
#[test]
fn new_leader_refreshes_peer_addresses() {
    let (hard_state, entries) = initial_log(&[record(1)]);
    let (log, machine) = (
        MemLog::new(hard_state, entries),
        RecordingMachine::default(),
    );
    machine.0.with(|recording| recording.held = true);
    let last_size = Watched::new(0);
    let outbox = Box::new(Addressed(last_size.clone()));
    let subject = TestMember::start_as(1, log, machine, outbox);
    last_size.wait("the member in the log", |size| (*size == 1).then_some(()));
    last_size.with(|size| *size = 0);
    subject.machine.0.with(|recording| recording.held = false);
    subject.leads();
    assert_eq!(last_size.with(|size| *size), 1);
    subject.stop();
}
