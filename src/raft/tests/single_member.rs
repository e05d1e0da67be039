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
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    // Bootstrap writes entry 1 in raft term 1. The election begins term 2 with an empty entry 2.
    assert_eq!(term, 2);
    let status = node.member.status();
    assert!(status.is_leader);
    assert_eq!((status.leader, status.term), (Some(1), 2));
    assert_eq!(
        (status.first, status.last, status.commit, status.applied),
        (1, 2, 2, 2)
    );
    assert_eq!(status.members.len(), 1);
    let own_status = &status.members[0];
    assert_eq!(
        (own_status.raft_id, own_status.node_id.as_str()),
        (1, "node1")
    );
    assert!(own_status.leader && own_status.reachable);
    let calls = node.machine.calls();
    let [
        Call::Membership(1, membership),
        Call::Empty(2),
        Call::BeginTerm(2),
    ] = calls.as_slice()
    else {
        panic!("{calls:?}");
    };
    assert_eq!(membership.members, [raft_member(1)]);
    assert_eq!(membership.conf_state.voters, [1]);
    node.stop();
}

#[test]
fn proposals_are_applied_in_order() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    let position = node.member.position().unwrap();
    assert_eq!(
        (position.leader_term, position.commit, position.last),
        (Some(2), 2, 2)
    );
    for byte in 0..200u8 {
        node.propose(term, &[byte]).unwrap();
    }
    // Entries 1 and 2 are the configuration change and the leader's empty entry.
    assert_eq!(node.machine.wait_for(&[199]), 202);
    let calls = node.machine.calls();
    let expected = (0..200u8).map(|byte| Call::Request(u64::from(byte) + 3, vec![byte]));
    assert!(calls[3..].iter().cloned().eq(expected));
    node.stop();
}

#[test]
fn queued_proposals_share_one_log_write() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.log.0.with(|log| log.blocked = true);
    node.propose(term, b"first").unwrap();
    node.log
        .0
        .wait("a write", |log| log.append_waiting.then_some(()));
    for number in 0..500u16 {
        node.propose(term, &number.to_be_bytes()).unwrap();
    }
    node.log.0.with(|log| {
        log.write_sizes.clear();
        log.blocked = false;
    });
    node.machine.wait_for(&499u16.to_be_bytes());
    assert_eq!(node.log.0.with(|log| log.write_sizes.clone()), [1, 500]);
    node.stop();
}

#[test]
fn queued_entries_are_applied_in_batches() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.machine.0.with(|recording| recording.blocked = true);
    for number in 0..300u16 {
        node.propose(term, &number.to_be_bytes()).unwrap();
    }
    // Commits do not wait for the applier. The 300 entries follow the two initial ones.
    while node.member.position().unwrap().commit < 302 {
        std::thread::yield_now();
    }
    node.machine.0.with(|recording| {
        recording.batch_sizes.clear();
        recording.blocked = false;
    });
    node.machine.wait_for(&299u16.to_be_bytes());
    let batch_sizes = node
        .machine
        .0
        .with(|recording| recording.batch_sizes.clone());
    assert_eq!(batch_sizes.iter().sum::<usize>(), 300);
    // 300 entries fill 5 batches of 64, and the first may be short. The bound allows about twice
    // that; without batching there would be 300.
    assert!(batch_sizes.len() <= 11, "{batch_sizes:?}");
    node.stop();
}

#[test]
fn invalid_proposals_are_rejected() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    assert_eq!(
        node.propose(term + 1, b"x"),
        Err(ProposeError::LostLeadership)
    );
    assert_eq!(
        node.propose(term - 1, b"x"),
        Err(ProposeError::LostLeadership)
    );
    let large = vec![0; MAX_REQUEST_BYTES + 1];
    assert_eq!(
        node.propose(term, &large),
        Err(ProposeError::TooLarge(large.len()))
    );
    node.stop();
    assert_eq!(node.propose(term, b"x"), Err(ProposeError::Stopped));
    assert_eq!(node.member.position(), None);
    assert!(!node.member.is_running());
}

#[test]
fn slow_applier_bounds_memory_without_blocking_ticks() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.machine.0.with(|recording| recording.blocked = true);
    let large = vec![7; 1 << 20];
    // The applier's backlog, the uncommitted entries and the inbox together hold under 120 MiB.
    let first_error = (0..120).find_map(|_| {
        std::thread::sleep(Duration::from_millis(2));
        node.propose(term, &large).err()
    });
    assert_eq!(first_error, Some(ProposeError::Busy));
    // The member still leads several election timeouts later.
    std::thread::sleep(TICK * 30);
    assert_eq!(node.member.leadership().borrow().term(), Some(term));
    node.machine.0.with(|recording| recording.blocked = false);
    while node.propose(term, b"at last").is_err() {
        std::thread::yield_now();
    }
    node.machine.wait_for(b"at last");
    node.stop();
}

#[test]
fn stop_drains_the_queue_and_closes_the_log() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.log.0.with(|log| log.blocked = true);
    node.propose(term, b"first").unwrap();
    node.log
        .0
        .wait("a write", |log| log.append_waiting.then_some(()));
    node.propose(term, b"second").unwrap();
    let member = node.member.clone();
    let stop_thread = std::thread::spawn(move || block_on(member.stop()));
    while node.propose(term, b"late") != Err(ProposeError::Stopped) {
        std::thread::yield_now();
    }
    node.log.0.with(|log| log.blocked = false);
    stop_thread.join().unwrap().unwrap();
    let calls = node.machine.calls();
    let second_position = calls
        .iter()
        .position(|call| matches!(call, Call::Request(_, data) if data == b"second"));
    let end_term_position = calls
        .iter()
        .position(|call| *call == Call::EndTerm(ProposeError::Stopped));
    assert!(
        second_position.unwrap() < end_term_position.unwrap(),
        "{calls:?}"
    );
    assert_eq!(calls.last(), Some(&Call::Sync));
    let (closed, hard_state) = node.log.0.with(|log| (log.closed, log.hard_state.clone()));
    assert!(closed);
    assert_eq!(
        hard_state.commit,
        node.machine.0.with(|recording| recording.applied)
    );
    assert_eq!(
        *node.member.leadership().borrow(),
        Leadership::Follower { leader: None }
    );
}

#[test]
fn restarted_member_leads_again_without_reapplying_entries() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    let index = node.write(term, b"kept");
    let started = Instant::now();
    let node = node.restart();
    let next_term = node.wait_until_leader();
    assert!(started.elapsed() < TIMEOUT / 2);
    assert_eq!(next_term, term + 1);
    // The new term's empty entry takes `index + 1`.
    assert_eq!(node.write(next_term, b"new"), index + 2);
    let calls = node.machine.calls();
    let kept_requests = calls
        .iter()
        .filter(|call| matches!(call, Call::Request(_, data) if data == b"kept"));
    assert_eq!(kept_requests.count(), 1, "nothing is applied twice");
    node.stop();
}

#[test]
fn unapplied_entries_are_replayed_after_restart() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    for byte in 0..50u8 {
        node.propose(term, &[byte]).unwrap();
    }
    node.machine.wait_for(&[49]);
    node.stop();
    // The state machine lost everything, as if it had never been synced.
    let node = TestMember::start(node.log.clone(), RecordingMachine::default());
    node.wait_until_leader();
    let calls = node.machine.calls();
    let requests = calls
        .iter()
        .filter(|call| matches!(call, Call::Request(..)));
    assert_eq!(requests.count(), 50);
    assert_eq!(
        node.machine
            .0
            .with(|recording| recording.membership.members.len()),
        1
    );
    node.stop();
}

#[test]
fn unknown_peer_cannot_depose_a_sole_voter() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    for kind in [
        MessageType::MsgHeartbeat,
        MessageType::MsgAppend,
        MessageType::MsgRequestVote,
        MessageType::MsgTimeoutNow,
    ] {
        let mut message = Message::default();
        message.set_msg_type(kind);
        // Raft ID 9 is not a member.
        (message.from, message.to, message.term) = (9, 1, term + 5);
        node.member.step(message);
    }
    node.write(term, b"still the leader");
    assert_eq!(node.member.status().term, term);
    node.stop();
}

#[test]
fn history_returns_the_requests_in_a_range() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    // Together, the four requests exceed `HISTORY_PART_BYTES`, so they are read in several parts.
    let large = vec![1; 700_000];
    for _ in 0..4 {
        node.propose(term, &large).unwrap();
    }
    let last = node.write(term, b"last");
    let history = |from, to| node.member.changes_between(from, to);
    let requests = history(0, last).unwrap();
    let indexes: Vec<u64> = requests.iter().map(|(index, _)| *index).collect();
    assert_eq!(
        indexes,
        [3, 4, 5, 6, 7],
        "neither the configuration change nor the empty entry"
    );
    assert_eq!(requests[4].1, b"last");
    assert_eq!(history(last, last).unwrap(), []);
    assert_eq!(history(6, 7).unwrap().len(), 1);
    assert!(matches!(history(3, 2), Err(HistoryError::OutOfOrder)));
    assert!(matches!(
        history(3, last + 1),
        Err(HistoryError::OutOfBounds)
    ));
    node.stop();
    assert!(matches!(history(3, 4), Err(HistoryError::NoVersion)));
}

#[test]
fn log_is_compacted_after_the_state_is_synced() {
    let (hard_state, entries) = initial_log(&[raft_member(1)]);
    let machine = RecordingMachine::default();
    machine.0.with(|recording| {
        recording.retention = Retention {
            interval: 100,
            slow_follower_entries: 10,
        };
    });
    let node = TestMember::start(MemLog::new(hard_state, entries), machine);
    let term = node.wait_until_leader();
    for byte in 0..250u8 {
        node.write(term, &[byte]);
    }
    // The log ends at 252. The second compaction runs near index 200 and keeps 10 entries.
    let truncated = node.log.0.wait("a compaction", |log| {
        (log.truncated.index >= 180).then_some(log.truncated)
    });
    let calls = node.machine.calls();
    // One sync per compaction.
    assert!(calls.iter().filter(|call| **call == Call::Sync).count() <= 2);
    let last_sync_position = calls.iter().rposition(|call| *call == Call::Sync).unwrap();
    let indexes_before_sync = calls[..last_sync_position]
        .iter()
        .filter_map(|call| match call {
            Call::Request(index, _) => Some(*index),
            _ => None,
        });
    assert!(truncated.index + 10 <= indexes_before_sync.max().unwrap());
    let compacted = node.member.changes_between(3, 252);
    assert!(matches!(compacted, Err(HistoryError::Compacted)));
    assert_eq!(
        node.member
            .changes_between(truncated.index, 252)
            .unwrap()
            .len() as u64,
        252 - truncated.index
    );

    let node = node.restart();
    let next_term = node.wait_until_leader();
    node.write(next_term, b"after");
    node.stop();
}

#[test]
fn sole_voter_reads_need_no_quorum_round() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    let index = node.write(term, b"x");
    assert_eq!(block_on(node.member.confirm_leader()), Ok(index));
    node.stop();
    assert_eq!(
        block_on(node.member.confirm_leader()),
        Err(ProposeError::Stopped)
    );
}

/// An outbox that records the size of the latest configuration.
struct MemberCountOutbox(Arc<Watched<usize>>);

impl Outbox for MemberCountOutbox {
    fn send(&mut self, _messages: Vec<raftpb::Message>) {}

    fn set_members(&mut self, members: &Members) {
        self.0.with(|size| *size = members.len());
    }
}

/// While the member was a follower, its transport may have learned outdated addresses.
#[test]
fn new_leader_passes_the_member_list_to_the_transport_again() {
    let (hard_state, entries) = initial_log(&[raft_member(1)]);
    let (log, machine) = (
        MemLog::new(hard_state, entries),
        RecordingMachine::default(),
    );
    // Leadership is not announced while the applier is blocked.
    machine.0.with(|recording| recording.blocked = true);
    let last_size = Watched::new(0);
    let outbox = Box::new(MemberCountOutbox(last_size.clone()));
    let node = TestMember::start_as(1, log, machine, outbox);
    last_size.wait("the member in the log", |size| (*size == 1).then_some(()));
    last_size.with(|size| *size = 0);
    node.machine.0.with(|recording| recording.blocked = false);
    node.wait_until_leader();
    assert_eq!(last_size.with(|size| *size), 1);
    node.stop();
}
