//! Membership changes, leadership transfer and quorum loss.

use super::faulty_group::{FaultyGroup, requests, write_once};
use super::*;
use crate::raft::convert::ChangeKind;
use crate::raft::error::RaftError;
use crate::raft::metrics::LEADER_CHANGES;

fn voter_ids(member: &Handle) -> Vec<u64> {
    member.configuration().voters().collect()
}

/// Waits until all members have these voters.
fn wait_for_voters(group: &FaultyGroup, expected: &[u64]) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !group
        .nodes
        .values()
        .all(|node| voter_ids(&node.member) == expected)
    {
        assert!(std::time::Instant::now() < deadline, "not {expected:?}");
        std::thread::sleep(TICK);
    }
}

#[test]
fn without_a_quorum_nothing_is_acknowledged() {
    let mut group = FaultyGroup::new(5, /* seed */ 3);
    let (leader, term, machine) = group.wait_for_leader(|_| true);
    let old_leader_id = leader.raft_id();
    let mut crashed = Vec::new();
    for id in (1..=5).filter(|id| *id != old_leader_id).take(3) {
        crashed.push((id, group.crash(id)));
    }
    let proposal = Proposal {
        request_id: 1,
        data: b"no quorum".to_vec(),
        term,
    };
    // The leader may have stepped down already.
    let _ = leader.propose(proposal);
    group.nodes[&old_leader_id].wait_for_role(|role| role.term().is_none().then_some(()));
    assert!(requests(&machine).is_empty());
    assert_eq!(write_once(&group.net, b"neither"), None);
    assert!(block_on(leader.confirm_leader()).is_err());

    let (id, saved_data) = crashed.pop().unwrap();
    group.restart(id, saved_data);
    group.write("again");
    for (id, saved_data) in crashed {
        group.restart_without_state(id, saved_data);
    }
    group.check_history(&[]);
    group.stop();
}

#[test]
fn removal_requires_a_remaining_quorum() {
    let mut group = FaultyGroup::new(3, /* seed */ 4);
    let (data, _) = group.write("a");
    let (leader, _, _) = group.wait_for_leader(|_| true);
    let leader_id = leader.raft_id();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader_id).collect();
    let unknown_member_result = block_on(leader.remove_member(77));
    assert!(unknown_member_result.is_err(), "{unknown_member_result:?}");

    // With one follower down, the other cannot be removed, even if the crashed member's last
    // responses are still in flight.
    let saved_data = group.crash(others[0]);
    let result = block_on(leader.remove_member(others[1]));
    assert_eq!(result, Err(RaftError::CannotRemoveMember));
    assert_eq!(voter_ids(&leader).len(), 3);
    group.restart(others[0], saved_data);
    group.write("b");

    block_on(leader.remove_member(others[0])).unwrap();
    let removed = group.nodes.remove(&others[0]).unwrap();
    group.net.members.lock().remove(&others[0]);
    removed.member.shared.inbox.stop();
    let _ = block_on(removed.member.ended());
    let mut remaining_ids = vec![leader_id, others[1]];
    remaining_ids.sort_unstable();
    wait_for_voters(&group, &remaining_ids);
    assert!(leader.configuration().is_removed(others[0]));

    // The leader removes itself, which takes force, and the last member takes over.
    leader.set_force_demotion(&raft_member(leader_id).node_id, true);
    block_on(leader.remove_member(leader_id)).unwrap();
    let exit_status = block_on(leader.ended());
    assert_eq!(exit_status, Err(RaftError::MemberRemoved));
    group.nodes.remove(&leader_id);
    group.net.members.lock().remove(&leader_id);
    group.wait_for_leader(|id| id == others[1]);
    wait_for_voters(&group, &[others[1]]);
    let (leader, _, _) = group.wait_for_leader(|_| true);
    let result = block_on(leader.remove_member(others[1]));
    assert_eq!(result, Err(RaftError::CannotRemoveMember));
    group.check_history(&[data]);
    group.stop();
}

#[test]
fn forced_removal_skips_the_quorum_check_but_keeps_the_last_voter() {
    let mut group = FaultyGroup::new(3, /* seed */ 6);
    group.write("a");
    let (leader, _, _) = group.wait_for_leader(|_| true);
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader.raft_id()).collect();
    let saved_data = group.crash(others[0]);
    leader.set_force_demotion(&raft_member(others[1]).node_id, true);
    block_on(leader.remove_member(others[1])).unwrap();
    assert_eq!(voter_ids(&leader).len(), 2);
    group.restart(others[0], saved_data);
    let removed = group.nodes.remove(&others[1]).unwrap();
    group.net.members.lock().remove(&others[1]);
    removed.member.shared.inbox.stop();
    let _ = block_on(removed.member.ended());
    group.write("b");
    group.stop();

    let group = FaultyGroup::new(1, /* seed */ 7);
    let (leader, _, _) = group.wait_for_leader(|_| true);
    leader.set_force_demotion(&raft_member(leader.raft_id()).node_id, true);
    let result = block_on(leader.remove_member(leader.raft_id()));
    assert_eq!(result, Err(RaftError::CannotRemoveMember));
    group.stop();
}

#[test]
fn learner_is_promoted_after_catching_up() {
    let mut group = FaultyGroup::new(3, /* seed */ 5);
    let acknowledged: Vec<Vec<u8>> = (0..300)
        .map(|number| group.write(&format!("{number}")).0)
        .collect();
    let (leader, _, _) = group.wait_for_leader(|_| true);
    let empty = MemLog::new(Default::default(), Vec::new());
    group.start(4, empty, RecordingMachine::default());
    block_on(leader.change(ChangeKind::AddLearner, raft_member(4))).unwrap();
    wait_for_voters(&group, &[1, 2, 3, 4]);
    group.check_history(&acknowledged);

    // An address change reaches all members and demotes none.
    let (leader, _, _) = group.wait_for_leader(|_| true);
    let with_new_address = RaftMember {
        addr: "10.9.9.9:1".into(),
        ..raft_member(4)
    };
    block_on(leader.update_member(with_new_address)).unwrap();
    let (marker, _) = group.write("moved");
    for node in group.nodes.values() {
        node.machine.wait_for(&marker);
        assert_eq!(
            node.member.configuration().member(4).unwrap().addr,
            "10.9.9.9:1"
        );
    }
    let old_leader_id = leader.raft_id();
    block_on(leader.transfer_leadership()).unwrap();
    group.wait_for_leader(|id| id != old_leader_id);
    group.write("after");
    group.stop();
}

/// A leader that is demoted during its shutdown gets two transfer requests.
#[test]
fn concurrent_transfer_requests_all_succeed() {
    let group = FaultyGroup::new(3, /* seed */ 8);
    let (before, _) = group.write("before");
    let (leader, term, machine) = group.wait_for_leader(|_| true);
    // The transfer does not wait for the applier to complete a write.
    machine.0.with(|recording| recording.blocked = true);
    let proposal = Proposal {
        request_id: 1,
        data: b"in flight".to_vec(),
        term,
    };
    leader.propose(proposal).unwrap();
    let both_transfers =
        async { tokio::join!(leader.transfer_leadership(), leader.transfer_leadership()) };
    assert_eq!(block_on(both_transfers), (Ok(()), Ok(())));
    // The second request may also arrive after the first has taken effect.
    assert_eq!(block_on(leader.transfer_leadership()), Ok(()));
    machine.0.with(|recording| recording.blocked = false);
    group.check_history(&[before]);
    group.stop();
}

/// A leader is wedged if it runs but makes no progress, here because its applier is blocked.
#[test]
fn wedged_leader_transfers_leadership() {
    let group = FaultyGroup::new(3, /* seed */ 7);
    group.write("before");
    let (leader, term, machine) = group.wait_for_leader(|_| true);
    let old_leader_id = leader.raft_id();
    machine.0.with(|recording| recording.blocked = true);
    let proposal = Proposal {
        request_id: 1,
        data: b"stuck".to_vec(),
        term,
    };
    leader.propose(proposal).unwrap();
    let (_, next_term, _) = group.wait_for_leader(|id| id != old_leader_id);
    assert!(next_term > term);
    group.write("after");
    machine.0.with(|recording| recording.blocked = false);
    group.check_history(&[b"stuck".to_vec()]);
    group.stop();
}

/// A joiner that restarts with an empty log can keep its raft ID if it has acknowledged nothing.
#[test]
fn new_learner_has_acknowledged_nothing() {
    let (hard_state, entries) = initial_log(&[raft_member(1)]);
    let (log, machine) = (
        MemLog::new(hard_state, entries),
        RecordingMachine::default(),
    );
    let slow_elections = |config: &mut Config| config.election_ticks = ENDLESS_ELECTION_TICKS;
    let node = TestMember::start_with(1, log, machine, Box::new(NoPeers), slow_elections);
    let term = node.wait_until_leader();
    node.write(term, b"first");
    block_on(node.member.change(ChangeKind::AddLearner, raft_member(2))).unwrap();
    let deadline = std::time::Instant::now() + TIMEOUT;
    let learner = loop {
        let status = node.member.status();
        if let Some(learner) = status.members.iter().find(|m| m.raft_id == 2) {
            break learner.clone();
        }
        assert!(std::time::Instant::now() < deadline, "no learner in status");
        std::thread::sleep(TICK);
    };
    assert_eq!((learner.match_index, learner.max_acked_index), (0, 0));
    node.stop();
}

mod counted {
    use super::*;

    #[test]
    fn repeated_transfers_lose_no_write() {
        let group = FaultyGroup::new(3, /* seed */ 6);
        let mut acknowledged = Vec::new();
        let leader_changes = || LEADER_CHANGES.as_ref().unwrap().get();
        let (before, rounds) = (leader_changes(), scaled(500));
        for round in 0..rounds {
            let (leader, term, _) = group.wait_for_leader(|_| true);
            let old_leader_id = leader.raft_id();
            let started = std::time::Instant::now();
            acknowledged.push(group.write(&format!("{round}")).0);
            assert!(started.elapsed() < Duration::from_secs(3), "round {round}");
            block_on(leader.transfer_leadership()).unwrap();
            let (_, next_term, _) = group.wait_for_leader(|id| id != old_leader_id);
            assert!(next_term > term);
        }
        // Only a lower bound, because other tests in this process also increment the counter.
        assert!(leader_changes() - before >= rounds as u64);
        group.check_history(&acknowledged);
        group.stop();
    }
}
