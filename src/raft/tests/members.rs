//! Membership changes, leadership transfer and quorum loss.

use super::lab::{Lab, requests, write_once};
use super::*;
use crate::raft::convert::ChangeKind;
use crate::raft::error::RaftError;
use crate::raft::metrics::LEADER_CHANGES;

fn ids(member: &Handle) -> Vec<u64> {
    member.configuration().voters().collect()
}

/// Waits until all members have these voters.
fn wait_members(lab: &Lab, expected: &[u64]) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !lab.subjects.values().all(|s| ids(&s.member) == expected) {
        assert!(std::time::Instant::now() < deadline, "not {expected:?}");
        std::thread::sleep(TICK);
    }
}

#[test]
fn without_a_quorum_nothing_is_acknowledged() {
    let mut lab = Lab::of(5, 3);
    let (leader, term, machine) = lab.leader(|_| true);
    let old = leader.raft_id();
    let mut lost = Vec::new();
    for id in (1..=5).filter(|id| *id != old).take(3) {
        lost.push((id, lab.crash(id)));
    }
    let proposal = Proposal {
        request_id: 1,
        data: b"no quorum".to_vec(),
        term,
    };
    // It may have stepped down already.
    let _ = leader.propose(proposal);
    lab.subjects[&old].until(|now| now.term().is_none().then_some(()));
    assert!(requests(&machine).is_empty());
    assert_eq!(write_once(&lab.net, b"neither"), None);
    assert!(block_on(leader.confirm_leader()).is_err());

    let (id, left) = lost.pop().unwrap();
    lab.restart(id, left, true);
    lab.write("again");
    for (id, left) in lost {
        lab.restart(id, left, false);
    }
    lab.check_history(&[]);
    lab.stop();
}

#[test]
fn removal_requires_a_remaining_quorum() {
    let mut lab = Lab::of(3, 4);
    let (data, _) = lab.write("a");
    let (leader, _, _) = lab.leader(|_| true);
    let own = leader.raft_id();
    let others: Vec<u64> = (1..=3).filter(|id| *id != own).collect();
    let unknown = block_on(leader.remove_member(77));
    assert!(unknown.is_err(), "{unknown:?}");

    // With one follower down, the other cannot be removed.
    let left = lab.crash(others[0]);
    // Its last responses may still be in flight.
    let refused = block_on(leader.remove_member(others[1]));
    assert_eq!(refused, Err(RaftError::CannotRemoveMember));
    assert_eq!(ids(&leader).len(), 3);
    lab.restart(others[0], left, true);
    lab.write("b");

    block_on(leader.remove_member(others[0])).unwrap();
    let gone = lab.subjects.remove(&others[0]).unwrap();
    lab.net.members.lock().remove(&others[0]);
    gone.member.shared.inbox.stop();
    let _ = block_on(gone.member.ended());
    let mut rest = vec![own, others[1]];
    rest.sort_unstable();
    wait_members(&lab, &rest);
    assert!(leader.configuration().is_removed(others[0]));

    // The leader removes itself, and the last member takes over.
    block_on(leader.remove_member(own)).unwrap();
    let end = block_on(leader.ended());
    assert_eq!(end, Err(RaftError::MemberRemoved));
    lab.subjects.remove(&own);
    lab.net.members.lock().remove(&own);
    lab.leader(|id| id == others[1]);
    wait_members(&lab, &[others[1]]);
    let (leader, _, _) = lab.leader(|_| true);
    let refused = block_on(leader.remove_member(others[1]));
    assert_eq!(refused, Err(RaftError::CannotRemoveMember));
    lab.check_history(&[data]);
    lab.stop();
}

#[test]
fn forced_removal_skips_the_quorum_check_but_keeps_the_last_voter() {
    let mut lab = Lab::of(3, 6);
    lab.write("a");
    let (leader, _, _) = lab.leader(|_| true);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader.raft_id()).collect();
    let left = lab.crash(others[0]);
    leader.set_force_removal(others[1], true);
    assert!(leader.is_removal_forced(others[1]));
    block_on(leader.remove_member(others[1])).unwrap();
    assert_eq!(ids(&leader).len(), 2);
    lab.restart(others[0], left, true);
    let gone = lab.subjects.remove(&others[1]).unwrap();
    lab.net.members.lock().remove(&others[1]);
    gone.member.shared.inbox.stop();
    let _ = block_on(gone.member.ended());
    lab.write("b");
    lab.stop();

    let lab = Lab::of(1, 7);
    let (leader, _, _) = lab.leader(|_| true);
    leader.set_force_removal(leader.raft_id(), true);
    let refused = block_on(leader.remove_member(leader.raft_id()));
    assert_eq!(refused, Err(RaftError::CannotRemoveMember));
    lab.stop();
}

#[test]
fn learner_is_promoted_after_catching_up() {
    let mut lab = Lab::of(3, 5);
    let acknowledged: Vec<Vec<u8>> = (0..300).map(|at| lab.write(&format!("{at}")).0).collect();
    let (leader, _, _) = lab.leader(|_| true);
    let empty = MemLog::new(Default::default(), Vec::new());
    lab.start(4, empty, RecordingMachine::default());
    block_on(leader.change(ChangeKind::AddLearner, record(4))).unwrap();
    wait_members(&lab, &[1, 2, 3, 4]);
    lab.check_history(&acknowledged);

    // An address change reaches all members and demotes none.
    let (leader, _, _) = lab.leader(|_| true);
    let moved = RaftMember {
        addr: "10.9.9.9:1".into(),
        ..record(4)
    };
    block_on(leader.update_member(moved)).unwrap();
    let (marker, _) = lab.write("moved");
    for subject in lab.subjects.values() {
        subject.machine.wait_for(&marker);
        assert_eq!(
            subject.member.configuration().member(4).unwrap().addr,
            "10.9.9.9:1"
        );
    }
    let old = leader.raft_id();
    block_on(leader.transfer_leadership()).unwrap();
    lab.leader(|id| id != old);
    lab.write("after");
    lab.stop();
}

#[test]
fn repeated_transfers_lose_no_write() {
    let lab = Lab::of(3, 6);
    let mut acknowledged = Vec::new();
    let changes = || LEADER_CHANGES.as_ref().unwrap().get();
    let (before, rounds) = (changes(), scaled(500));
    for round in 0..rounds {
        let (leader, term, _) = lab.leader(|_| true);
        let old = leader.raft_id();
        let begin = std::time::Instant::now();
        acknowledged.push(lab.write(&format!("{round}")).0);
        assert!(begin.elapsed() < Duration::from_secs(3), "round {round}");
        block_on(leader.transfer_leadership()).unwrap();
        let (_, next, _) = lab.leader(|id| id != old);
        assert!(next > term);
    }
    // Other tests in this process count as well.
    assert!(changes() - before >= u64::from(rounds));
    lab.check_history(&acknowledged);
    lab.stop();
}

// A leader that is demoted while it stops gets two requests.
#[test]
fn concurrent_transfer_requests_all_succeed() {
    let lab = Lab::of(3, 8);
    let (before, _) = lab.write("before");
    let (leader, term, machine) = lab.leader(|_| true);
    // A write in flight keeps the first request pending until the second arrives.
    machine.0.with(|recording| recording.held = true);
    let proposal = Proposal {
        request_id: 1,
        data: b"in flight".to_vec(),
        term,
    };
    leader.propose(proposal).unwrap();
    let both = async { tokio::join!(leader.transfer_leadership(), leader.transfer_leadership()) };
    assert_eq!(block_on(both), (Ok(()), Ok(())));
    machine.0.with(|recording| recording.held = false);
    lab.check_history(&[before]);
    lab.stop();
}

#[test]
fn wedged_leader_transfers_leadership() {
    let lab = Lab::of(3, 7);
    lab.write("before");
    let (leader, term, machine) = lab.leader(|_| true);
    let old = leader.raft_id();
    machine.0.with(|recording| recording.held = true);
    let proposal = Proposal {
        request_id: 1,
        data: b"stuck".to_vec(),
        term,
    };
    leader.propose(proposal).unwrap();
    let (_, next, _) = lab.leader(|id| id != old);
    assert!(next > term);
    lab.write("after");
    machine.0.with(|recording| recording.held = false);
    lab.check_history(&[b"stuck".to_vec()]);
    lab.stop();
}

// This lets a joiner that restarts with an empty log keep its raft ID.
#[test]
fn new_learner_has_promised_nothing() {
    let (hard_state, entries) = initial_log(&[record(1)]);
    let (log, machine) = (
        MemLog::new(hard_state, entries),
        RecordingMachine::default(),
    );
    let slow_elections = |config: &mut Config| config.election_ticks = 3_000;
    let subject = TestMember::start_with(1, log, machine, Box::new(NoPeers), slow_elections);
    let term = subject.leads();
    subject.write(term, b"first");
    block_on(subject.member.change(ChangeKind::AddLearner, record(2))).unwrap();
    let deadline = std::time::Instant::now() + TIMEOUT;
    let learner = loop {
        let status = subject.member.status();
        if let Some(found) = status.members.iter().find(|m| m.raft_id == 2) {
            break found.clone();
        }
        assert!(std::time::Instant::now() < deadline, "it is not shown");
        std::thread::sleep(TICK);
    };
    assert_eq!((learner.match_index, learner.max_acked_index), (0, 0));
    subject.stop();
}
