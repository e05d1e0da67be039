//! Tests of raft groups whose members run on real threads and use an in-memory network.

use std::collections::BTreeSet;

use super::network::Network;
use super::*;
use crate::raft::config::Retention;
use crate::raft::error::RaftError;
use crate::raft::inbox::Request;

/// An election timeout, in ticks, long enough for scheduling delays on a busy machine.
const LONG_ELECTION_TICKS: usize = 50;

struct Group {
    nodes: Vec<TestMember>,
    network: Network,
}

impl Group {
    fn of_three() -> Group {
        Group::with_election_ticks(3, LONG_ELECTION_TICKS)
    }

    fn with_election_ticks(members: u64, election_ticks: usize) -> Group {
        Group::with(members, |_, config| config.election_ticks = election_ticks)
    }

    /// Starts a group. `adjust` gets each member's raft ID and settings.
    fn with(members: u64, adjust: impl Fn(u64, &mut Config)) -> Group {
        let network = Network::new(/* seed */ 0);
        let records: Vec<_> = (1..=members).map(raft_member).collect();
        let (hard_state, entries) = initial_log(&records);
        let nodes = (1..=members).map(|id| {
            let log = MemLog::new(hard_state.clone(), entries.clone());
            let outbox = Box::new(network.clone());
            let adjust = |config: &mut Config| adjust(id, config);
            let node = TestMember::start_with(id, log, RecordingMachine::default(), outbox, adjust);
            let entry = (node.member.clone(), node.machine.clone());
            network.members.lock().insert(id, entry);
            node
        });
        Group {
            nodes: nodes.collect(),
            network,
        }
    }

    /// Elects the first of three members without waiting for a timeout.
    fn elect_first(&self) -> (&TestMember, u64) {
        // A member campaigns only after applying its configuration: one entry per member.
        let deadline = std::time::Instant::now() + TIMEOUT;
        while self
            .nodes
            .iter()
            .any(|node| node.member.status().applied < 3)
        {
            assert!(std::time::Instant::now() < deadline, "nothing is applied");
            std::thread::yield_now();
        }
        // Pretend that member 2 transfers leadership to member 1 in the initial term.
        let mut timeout_now = raft::eraftpb::Message::default();
        timeout_now.set_msg_type(raft::eraftpb::MessageType::MsgTimeoutNow);
        (timeout_now.from, timeout_now.to, timeout_now.term) = (2, 1, 1);
        self.nodes[0].member.step(timeout_now);
        let (leader, term) = self.wait_for_leader(None);
        assert_eq!(leader.member.raft_id(), 1);
        (leader, term)
    }

    /// Waits until a member other than `excluded` leads. Returns it and its term.
    fn wait_for_leader(&self, excluded: Option<u64>) -> (&TestMember, u64) {
        let deadline = std::time::Instant::now() + TIMEOUT;
        loop {
            let leader = self.nodes.iter().find_map(|node| {
                let term = node.member.leadership().borrow().term()?;
                (Some(node.member.raft_id()) != excluded).then_some((node, term))
            });
            if let Some(leader) = leader {
                return leader;
            }
            assert!(std::time::Instant::now() < deadline, "no leader");
            std::thread::yield_now();
        }
    }

    fn stop(self) {
        for node in &self.nodes {
            node.member.shared.inbox.stop();
        }
        for node in &self.nodes {
            block_on(node.member.ended()).unwrap();
        }
    }
}

/// A leader that is cut off is replaced. Its committed write survives, and the write that it had in
/// flight is applied nowhere.
#[test]
fn group_replicates_and_survives_leader_loss() {
    let group = Group::of_three();
    let (leader, term) = group.wait_for_leader(None);
    let old_leader_id = leader.member.raft_id();

    // The leader's write reaches every member.
    leader.write(term, b"first");
    for node in &group.nodes {
        node.machine.wait_for(b"first");
    }

    // The followers accept no write, and know who leads.
    let is_follower = |node: &&TestMember| node.member.raft_id() != old_leader_id;
    for node in group.nodes.iter().filter(is_follower) {
        assert_eq!(node.propose(term, b"x"), Err(ProposeError::LostLeadership));
        let follower = Leadership::Follower {
            leader: Some(old_leader_id),
        };
        node.wait_for_role(|role| (role == follower).then_some(()));
    }

    // Cut the leader off with a write in flight: unlike `write`, `propose` only queues it. Then
    // wait for a leader other than the old one.
    group.network.faults.lock().isolated.insert(old_leader_id);
    leader.propose(term, b"cut off").unwrap();
    let (new_leader, new_term) = group.wait_for_leader(Some(old_leader_id));
    assert!(new_term > term);

    // The new leader refuses a write that was prepared in the old term, and accepts one of its own.
    assert_eq!(
        new_leader.propose(term, b"x"),
        Err(ProposeError::LostLeadership)
    );
    new_leader.write(new_term, b"second");

    // Without a quorum the old leader steps down, so its role no longer has a term. It tells its
    // state machine so, and refuses further writes.
    leader.wait_for_role(|role| role.term().is_none().then_some(()));
    leader
        .machine
        .wait_for_call(&Call::EndTerm(ProposeError::LostLeadership));
    assert_eq!(
        leader.propose(term, b"x"),
        Err(ProposeError::LostLeadership)
    );

    // The old leader catches up after its return.
    group.network.faults.lock().isolated.clear();
    leader.machine.wait_for(b"second");

    // Its term has begun and ended exactly once.
    let calls = leader.machine.calls();
    let term_calls = calls
        .into_iter()
        .filter(|call| matches!(call, Call::BeginTerm(_) | Call::EndTerm(_)));
    assert!(term_calls.eq([
        Call::BeginTerm(term),
        Call::EndTerm(ProposeError::LostLeadership)
    ]));

    // No member applies the write that was in flight.
    for node in &group.nodes {
        let calls = node.machine.calls();
        let is_uncommitted =
            |call: &Call| matches!(call, Call::Request(_, data) if data == b"cut off");
        assert!(!calls.iter().any(is_uncommitted));
    }
    group.stop();
}

#[test]
fn heartbeat_beyond_the_log_is_ignored() {
    let group = Group::of_three();
    let (leader, term) = group.wait_for_leader(None);
    leader.write(term, b"first");
    let id = leader.member.raft_id();
    let victim = group.nodes.iter().find(|node| node.member.raft_id() != id);
    let victim = victim.unwrap();
    let mut message = raft::eraftpb::Message::default();
    message.set_msg_type(raft::eraftpb::MessageType::MsgHeartbeat);
    (message.from, message.to) = (id, victim.member.raft_id());
    (message.term, message.commit) = (term, 1000);
    victim.member.step(message);
    leader.write(term, b"second");
    victim.machine.wait_for(b"second");
    victim.assert_no_fatal_error();
    group.stop();
}

#[test]
fn reads_are_confirmed_by_a_quorum() {
    let group = Group::of_three();
    let (leader, term) = group.wait_for_leader(None);
    let index = leader.write(term, b"x");
    let read_indexes = block_on(async {
        let member = &leader.member;
        tokio::join!(member.confirm_leader(), member.confirm_leader())
    });
    assert!(read_indexes.0.unwrap() >= index && read_indexes.1.unwrap() >= index);

    let old_leader_id = leader.member.raft_id();
    group.network.faults.lock().isolated.insert(old_leader_id);
    let result = block_on(leader.member.confirm_leader());
    assert_eq!(result, Err(ProposeError::LostLeadership));

    let (new_leader, new_term) = group.wait_for_leader(Some(old_leader_id));
    new_leader.write(new_term, b"y");

    group.stop();
}

#[test]
fn leader_with_a_full_disk_is_replaced() {
    let group = Group::of_three();
    let (leader, term) = group.wait_for_leader(None);
    let old_leader_id = leader.member.raft_id();
    leader.write(term, b"first");
    leader
        .log
        .0
        .with(|log| log.write_error = Some(DiskError::Full("full".into())));
    leader.propose(term, b"unlucky").unwrap();
    leader.wait_for_role(|role| role.term().is_none().then_some(()));
    let (new_leader, new_term) = group.wait_for_leader(Some(old_leader_id));
    new_leader.write(new_term, b"second");
    leader.log.0.with(|log| log.write_error = None);
    leader.machine.wait_for(b"second");
    group.stop();
}

/// The next leader is announced while the raft thread still hangs in its write.
#[test]
fn stalled_leader_steps_down() {
    let group = Group::of_three();
    let (leader, term) = group.wait_for_leader(None);
    let old_leader_id = leader.member.raft_id();
    leader.write(term, b"first");
    leader.log.0.with(|log| log.blocked = true);
    leader.propose(term, b"unlucky").unwrap();
    let mut leadership = leader.member.leadership();
    block_on(async {
        let stepped_down =
            leadership.wait_for(|role| matches!(role, Leadership::Follower { leader: Some(_) }));
        tokio::select! {
            () = leader.member.detect_stalls() => {}
            role = stepped_down => drop(role.unwrap()),
        }
    });
    assert!(
        leader.log.0.with(|log| log.append_waiting),
        "the append should still be blocked"
    );
    assert!(!leader.member.status().is_leader);
    assert!(leader.member.status().wedged);
    let (new_leader, new_term) = group.wait_for_leader(Some(old_leader_id));
    new_leader.write(new_term, b"second");
    leader.log.0.with(|log| log.blocked = false);
    leader.machine.wait_for(b"second");
    group.stop();
}

#[test]
fn leader_low_on_disk_space_transfers_leadership() {
    let group = Group::with(3, |id, config| match id {
        // Member 1 never has this much free space. Its shorter timeout makes it the first leader.
        1 => config.reserve_bytes = u64::MAX / 2,
        _ => config.election_ticks = 100,
    });
    let (new_leader, term) = group.wait_for_leader(Some(1));
    new_leader.write(term, b"written");
    let low_on_space = &group.nodes[0];
    low_on_space.machine.wait_for(b"written");
    let calls = low_on_space.machine.calls();
    assert!(
        calls
            .iter()
            .any(|call| matches!(call, Call::BeginTerm(first_term) if *first_term < term)),
        "{calls:?}"
    );
    group.stop();
}

#[test]
fn leadership_is_not_transferred_to_a_faulty_member() {
    for (faulty, healthy) in [(2, 3), (3, 2)] {
        let group = Group::with_election_ticks(3, ENDLESS_ELECTION_TICKS);
        group.network.faulty_disks.lock().insert(faulty);
        let (leader, _) = group.elect_first();
        // The call may time out on a busy machine, but the transfer continues.
        let _ = block_on(leader.member.transfer_leadership());
        let (new_leader, _) = group.wait_for_leader(Some(1));
        assert_eq!(new_leader.member.raft_id(), healthy);
        group.stop();
    }
}

#[test]
fn only_a_forced_removal_skips_the_verification() {
    let group = Group::with(3, |_, config| {
        config.election_ticks = ENDLESS_ELECTION_TICKS;
        config.verify = Arc::new(|_| Err("bad block".into()));
    });
    let leader = &group.elect_first().0.member;
    let result = block_on(leader.remove_member(2));
    assert_eq!(result, Err(RaftError::Unverified("bad block".into())));
    assert_eq!(leader.configuration().len(), 3);

    group.network.faults.lock().isolated.insert(2);
    leader.set_force_demotion("node2", true);
    block_on(leader.remove_member(2)).unwrap();
    assert_eq!(leader.configuration().len(), 2);
    group.stop();
}

#[test]
fn leader_leaves_its_own_removal_to_its_successor() {
    let group = Group::with_election_ticks(3, ENDLESS_ELECTION_TICKS);
    let leader = &group.elect_first().0.member;
    assert!(block_on(leader.remove_member(1)).is_err());
    let (successor, _) = group.wait_for_leader(Some(1));
    assert_eq!(successor.member.configuration().len(), 3);
    group.stop();
}

/// A linear congruential generator of reproducible random numbers.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1);
        (self.0 >> 33) % bound
    }
}

/// Returns a member's applied requests in order.
fn requests(node: &TestMember) -> Vec<Vec<u8>> {
    let calls = node.machine.calls().into_iter();
    calls
        .filter_map(|call| match call {
            Call::Request(_, data) => Some(data),
            _ => None,
        })
        .collect()
}

/// Returns whether a proposal is applied before a timeout or the loss of leadership.
fn try_write(node: &TestMember, term: u64, data: &[u8]) -> bool {
    let deadline = std::time::Instant::now() + 30 * TICK;
    if node.propose(term, data).is_err() {
        return false;
    }
    while std::time::Instant::now() < deadline {
        if requests(node).iter().any(|request| request == data) {
            return true;
        }
        if node.member.leadership().borrow().term() != Some(term) {
            return false;
        }
        std::thread::yield_now();
    }
    false
}

/// A state of the network between five members.
#[derive(Clone, Copy, PartialEq)]
enum Partition {
    /// Up to two random members are isolated, which leaves a quorum.
    Minority,
    /// Up to six random links are cut, which may leave no quorum.
    Links,
    /// The leader is isolated.
    Leader,
    Healed,
}

impl Partition {
    /// Replaces the previous partition of the group with this one.
    fn apply(self, group: &Group, rng: &mut Lcg) {
        let mut random_member = || 1 + rng.below(5);
        let (mut isolated, mut cut_links) = (BTreeSet::new(), BTreeSet::new());
        match self {
            Partition::Minority => isolated.extend([random_member(), random_member()]),
            Partition::Links => {
                cut_links.extend((0..6).map(|_| (random_member(), random_member())))
            }
            Partition::Leader => {
                let mut nodes = group.nodes.iter();
                let leader = nodes.find(|node| node.member.leadership().borrow().term().is_some());
                isolated.extend(leader.map(|node| node.member.raft_id()));
            }
            Partition::Healed => {}
        }
        let mut faults = group.network.faults.lock();
        (faults.isolated, faults.cut_links) = (isolated, cut_links);
    }
}

/// Offers writes to every member that claims to lead, until one is acknowledged or the time is up.
/// Returns the acknowledged writes. Each has its own data, which begins with the `round`.
fn write_to_all_leaders(group: &Group, round: usize, timeout: Duration) -> Vec<Vec<u8>> {
    let deadline = std::time::Instant::now() + timeout;
    let mut acked = Vec::new();
    let mut attempt = 0;
    while acked.is_empty() && std::time::Instant::now() < deadline {
        for node in &group.nodes {
            let term = node.member.leadership().borrow().term();
            attempt += 1;
            let data = format!("{round} {attempt}").into_bytes();
            if term.is_some_and(|term| try_write(node, term, &data)) {
                acked.push(data);
            }
        }
        std::thread::yield_now();
    }
    acked
}

/// Writes to every self-declared leader while partitions change. Acknowledged writes must be
/// applied once, in the same order everywhere.
#[test]
fn nothing_acknowledged_is_lost_under_changing_partitions() {
    use Partition::{Healed, Leader, Links, Minority};

    // Five members have a short election timeout of 10 ticks, so that leaders change quickly.
    let group = Group::with_election_ticks(5, 10);
    let mut rng = Lcg(/* seed */ 2377);
    let (_, first_term) = group.wait_for_leader(None);

    // Write under each kind of partition, three times over. Each replaces the one before.
    // `Minority` isolates up to two random members, `Links` cuts random links, and `Leader`
    // isolates the leader. A round ends once a write is acknowledged, or at its timeout.
    let mut acked_writes = Vec::new();
    let partitions = [Minority, Links, Leader, Healed].repeat(3);
    for (round, partition) in partitions.into_iter().enumerate() {
        partition.apply(&group, &mut rng);
        if partition == Links {
            // There may be no quorum, so give up early.
            acked_writes.extend(write_to_all_leaders(&group, round, 30 * TICK));
        } else {
            let acked = write_to_all_leaders(&group, round, TIMEOUT);
            assert!(!acked.is_empty(), "no write succeeded despite a quorum");
            acked_writes.extend(acked);
        }
    }

    // The network is now healed. Wait until a last write has reached every member. Leadership can
    // still move, so `try_write` may return false, for a write that was not applied in time. The
    // limit of 100 attempts only keeps the test from hanging.
    let successful_attempt = (0..100).find(|attempt| {
        let (leader, term) = group.wait_for_leader(None);
        try_write(leader, term, format!("settled {attempt}").as_bytes())
    });
    let last_write = format!(
        "settled {}",
        successful_attempt.expect("the healed group should accept a write")
    );
    for node in &group.nodes {
        node.machine.wait_for(last_write.as_bytes());
    }

    // Every member has applied the same writes in the same order, up to that last one.
    let requests_through_last = |node| {
        let mut all = requests(node);
        let end = all
            .iter()
            .position(|request| request == last_write.as_bytes());
        all.truncate(end.unwrap() + 1);
        all
    };
    let order = requests_through_last(&group.nodes[0]);
    for node in &group.nodes {
        assert_eq!(requests_through_last(node), order, "apply orders differ");
    }

    // That order has each acknowledged write once, although the leader has changed.
    let distinct: BTreeSet<_> = order.iter().collect();
    assert_eq!(distinct.len(), order.len(), "nothing is applied twice");
    let (_, last_term) = group.wait_for_leader(None);
    assert!(last_term > first_term, "leadership moved");
    for data in &acked_writes {
        assert!(distinct.contains(data), "an acknowledged write is lost");
    }
    group.stop();
}

/// The leader steps down when three of five members are isolated. One returns to restore a quorum.
#[test]
fn group_resumes_when_a_quorum_returns() {
    let group = Group::with_election_ticks(5, LONG_ELECTION_TICKS);
    let (leader, term) = group.wait_for_leader(None);
    leader.write(term, b"before");
    let old_leader_id = leader.member.raft_id();
    let followers = group.nodes.iter().map(|node| node.member.raft_id());
    let isolated_ids: Vec<u64> = followers
        .filter(|id| *id != old_leader_id)
        .take(3)
        .collect();
    group
        .network
        .faults
        .lock()
        .isolated
        .extend(isolated_ids.iter().copied());
    leader.propose(term, b"no quorum").unwrap();
    leader.wait_for_role(|role| role.term().is_none().then_some(()));
    for node in &group.nodes {
        assert!(
            !requests(node).contains(&b"no quorum".to_vec()),
            "an entry was applied without a quorum"
        );
        assert_eq!(node.member.leadership().borrow().term(), None);
    }
    group
        .network
        .faults
        .lock()
        .isolated
        .remove(&isolated_ids[0]);
    let has_written = (0..100).any(|_| {
        let (new_leader, term) = group.wait_for_leader(None);
        term > 0 && try_write(new_leader, term, b"after")
    });
    assert!(has_written);
    group.stop();
}

/// Forged heartbeats give both followers a commit index beyond the end of their logs.
#[test]
fn commit_beyond_the_log_is_not_fatal() {
    let group = Group::of_three();
    let (leader, term) = group.wait_for_leader(None);
    leader.write(term, b"first");
    let leader_id = leader.member.raft_id();
    let followers = || {
        group
            .nodes
            .iter()
            .filter(|node| node.member.raft_id() != leader_id)
    };
    for node in followers() {
        node.machine.wait_for(b"first");
        let mut heartbeat = raft::eraftpb::Message::default();
        heartbeat.set_msg_type(raft::eraftpb::MessageType::MsgHeartbeat);
        (heartbeat.from, heartbeat.to) = (leader_id, node.member.raft_id());
        (heartbeat.term, heartbeat.commit) = (term, 1_000_000);
        node.member.step(heartbeat);
    }
    leader.write(term, b"second");
    for node in followers() {
        node.machine.wait_for(b"second");
        assert!(node.member.is_running());
        // The follower has not adopted the forged commit index.
        assert!(node.member.status().commit < 1_000);
    }
    group.stop();
}

/// The election timeout is longer than the test, so only reports of the leader's exit can cause an
/// election. A false report changes nothing.
#[test]
fn exited_leader_is_replaced_without_a_timeout() {
    let group = Group::with_election_ticks(3, ENDLESS_ELECTION_TICKS);
    let (leader, term) = group.elect_first();
    leader.write(term, b"first");
    let followers = &group.nodes[1..];
    for node in followers {
        node.machine.wait_for(b"first");
        node.wait_for_role(|role| (role == Leadership::Follower { leader: Some(1) }).then_some(()));
    }

    // Member 2 gets false reports that the other follower, and then the leader, has exited.
    // It receives no heartbeat until the test has seen it forget the leader.
    let leaderless = |role| (role == Leadership::Follower { leader: None }).then_some(());
    group.network.faults.lock().cut_links.insert((1, 2));
    followers[0]
        .member
        .report(Request::PeerExited { raft_id: 3 });
    followers[0]
        .member
        .report(Request::PeerExited { raft_id: 1 });
    followers[0].wait_for_role(leaderless);
    group.network.faults.lock().cut_links.clear();
    followers[0]
        .wait_for_role(|role| (role == Leadership::Follower { leader: Some(1) }).then_some(()));
    std::thread::sleep(TICK * 10);
    // Member 3 misses this write, so it cannot win the next election or split the vote.
    group.network.faults.lock().cut_links.insert((1, 3));
    leader.write(term, b"second");
    assert_eq!(group.wait_for_leader(None).1, term);

    group.network.faults.lock().isolated.insert(1);
    followers[1]
        .member
        .report(Request::PeerExited { raft_id: 1 });
    followers[1].wait_for_role(leaderless);
    followers[0]
        .member
        .report(Request::PeerExited { raft_id: 1 });
    let (new_leader, new_term) = group.wait_for_leader(Some(1));
    assert!(new_term > term);
    new_leader.write(new_term, b"third");
    group.network.faults.lock().isolated.clear();
    leader.machine.wait_for(b"third");
    group.stop();
}

/// This network carries no snapshots, so compacting too far would strand the follower.
#[test]
fn unsent_entries_are_not_compacted() {
    let group = Group::with_election_ticks(3, ENDLESS_ELECTION_TICKS);
    let (leader, term) = group.elect_first();
    leader.machine.0.with(|recording| {
        recording.retention = Retention {
            interval: 10,
            slow_follower_entries: 2,
        };
    });
    leader.write(term, b"first");
    let slow_follower = &group.nodes[1];
    slow_follower.machine.wait_for(b"first");
    slow_follower.log.0.with(|log| log.blocked = true);
    // Exceed the limit of in-flight messages, so that the last entries stay unsent.
    for number in 0..400 {
        leader.write(term, format!("{number}").as_bytes());
    }
    slow_follower.log.0.with(|log| log.blocked = false);
    slow_follower.machine.wait_for(b"399");
    leader.log.0.wait("a compaction", |log| {
        (log.truncated.index > 0).then_some(())
    });
    group.stop();
}
