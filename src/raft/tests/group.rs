//! Groups of threaded members on an in-memory network.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::*;
use crate::api::raftpb;
use crate::raft::config::Retention;
use crate::raft::convert;

/// Carries messages between members, as bytes, and can cut members off.
#[derive(Clone, Default)]
struct Network {
    members: Arc<Mutex<BTreeMap<u64, Handle>>>,
    cut: Arc<Mutex<BTreeSet<u64>>>,
    /// Directions, from and to, in which everything is lost.
    lost: Arc<Mutex<BTreeSet<(u64, u64)>>>,
}

impl Outbox for Network {
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        for message in messages {
            let ends = [message.from(), message.to()];
            let cut = ends.iter().any(|id| self.cut.lock().contains(id));
            if cut || self.lost.lock().contains(&(ends[0], ends[1])) {
                continue;
            }
            let bytes = prost::Message::encode_to_vec(&message);
            let message: raftpb::Message = prost::Message::decode(bytes.as_slice()).unwrap();
            let receiver = self.members.lock().get(&message.to()).cloned();
            if let Some(receiver) = receiver {
                receiver.step(convert::message_from_wire(message).unwrap());
            }
        }
    }
}

/// An election timeout, in ticks, long enough for scheduling delays on a busy machine.
const LONG_ELECTION_TICKS: usize = 50;

struct Group {
    subjects: Vec<TestMember>,
    network: Network,
}

impl Group {
    fn of_three() -> Group {
        Group::timed(3, LONG_ELECTION_TICKS)
    }

    fn timed(members: u64, election_ticks: usize) -> Group {
        Group::with(members, |_, config| config.election_ticks = election_ticks)
    }

    /// Starts a group with adjusted settings.
    fn with(members: u64, adjust: impl Fn(u64, &mut Config)) -> Group {
        let network = Network::default();
        let records: Vec<_> = (1..=members).map(record).collect();
        let (hard_state, entries) = initial_log(&records);
        let subjects = (1..=members).map(|id| {
            let log = MemLog::new(hard_state.clone(), entries.clone());
            let outbox = Box::new(network.clone());
            let adjust = |config: &mut Config| adjust(id, config);
            let subject =
                TestMember::start_with(id, log, RecordingMachine::default(), outbox, adjust);
            network.members.lock().insert(id, subject.member.clone());
            subject
        });
        Group {
            subjects: subjects.collect(),
            network,
        }
    }

    /// Elects the first of three members without waiting for a timeout.
    fn begin(&self) -> (&TestMember, u64) {
        // A member campaigns only after applying its configuration.
        let deadline = std::time::Instant::now() + TIMEOUT;
        while self
            .subjects
            .iter()
            .any(|subject| subject.member.status().applied < 3)
        {
            assert!(std::time::Instant::now() < deadline, "nothing is applied");
            std::thread::yield_now();
        }
        let mut begin = raft::eraftpb::Message::default();
        begin.set_msg_type(raft::eraftpb::MessageType::MsgTimeoutNow);
        (begin.from, begin.to, begin.term) = (2, 1, 1);
        self.subjects[0].member.step(begin);
        let (leader, term) = self.leader(None);
        assert_eq!(leader.member.raft_id(), 1);
        (leader, term)
    }

    /// Waits until a member other than `not` leads.
    fn leader(&self, not: Option<u64>) -> (&TestMember, u64) {
        let deadline = std::time::Instant::now() + TIMEOUT;
        loop {
            let found = self.subjects.iter().find_map(|subject| {
                let term = subject.member.leadership().borrow().term()?;
                (Some(subject.member.raft_id()) != not).then_some((subject, term))
            });
            if let Some(found) = found {
                return found;
            }
            assert!(std::time::Instant::now() < deadline, "no leader");
            std::thread::yield_now();
        }
    }

    fn stop(self) {
        for subject in &self.subjects {
            subject.member.shared.inbox.stop();
        }
        for subject in &self.subjects {
            block_on(subject.member.ended()).unwrap();
        }
    }
}

#[test]
fn group_replicates_and_survives_leader_loss() {
    let group = Group::of_three();
    let (leader, term) = group.leader(None);
    let old = leader.member.raft_id();
    leader.write(term, b"first");
    for subject in &group.subjects {
        subject.machine.wait_for(b"first");
    }
    for subject in group.subjects.iter().filter(|s| s.member.raft_id() != old) {
        assert_eq!(
            subject.propose(term, b"x"),
            Err(ProposeError::LostLeadership)
        );
        subject.until(|now| (now == Leadership::Follower { leader: Some(old) }).then_some(()));
    }

    group.network.cut.lock().insert(old);
    leader.propose(term, b"cut off").unwrap();
    let (next, next_term) = group.leader(Some(old));
    assert!(next_term > term);
    assert_eq!(next.propose(term, b"x"), Err(ProposeError::LostLeadership));
    next.write(next_term, b"second");
    // Without a quorum the old leader steps down, and its transaction fails.
    leader.until(|now| now.term().is_none().then_some(()));
    leader
        .machine
        .wait_for_call(&Call::End(ProposeError::LostLeadership));

    assert_eq!(
        leader.propose(term, b"x"),
        Err(ProposeError::LostLeadership)
    );

    group.network.cut.lock().clear();
    leader.machine.wait_for(b"second");
    let calls = leader.machine.calls();
    let markers = calls
        .into_iter()
        .filter(|call| matches!(call, Call::Begin(_) | Call::End(_)));
    assert!(markers.eq([Call::Begin(term), Call::End(ProposeError::LostLeadership)]));
    for subject in &group.subjects {
        let calls = subject.machine.calls();
        let lost = Call::Request(0, b"cut off".to_vec());
        assert!(!calls.iter().any(|call| matches!((call, &lost),
            (Call::Request(_, a), Call::Request(_, b)) if a == b)));
    }
    group.stop();
}

#[test]
fn heartbeat_beyond_the_log_is_ignored() {
    let group = Group::of_three();
    let (leader, term) = group.leader(None);
    leader.write(term, b"first");
    let id = leader.member.raft_id();
    let victim = group.subjects.iter().find(|s| s.member.raft_id() != id);
    let victim = victim.unwrap();
    let mut message = raft::eraftpb::Message::default();
    message.set_msg_type(raft::eraftpb::MessageType::MsgHeartbeat);
    (message.from, message.to) = (id, victim.member.raft_id());
    (message.term, message.commit) = (term, 1000);
    victim.member.step(message);
    leader.write(term, b"second");
    victim.machine.wait_for(b"second");
    assert!(
        victim
            .fatal_errors
            .with(|fatal_errors| fatal_errors.is_empty())
    );
    group.stop();
}

#[test]
fn reads_are_confirmed_by_a_quorum() {
    let group = Group::of_three();
    let (leader, term) = group.leader(None);
    let index = leader.write(term, b"x");
    let confirmed = block_on(async {
        let member = &leader.member;
        tokio::join!(member.confirm_leader(), member.confirm_leader())
    });
    assert!(confirmed.0.unwrap() >= index && confirmed.1.unwrap() >= index);

    let old = leader.member.raft_id();
    group.network.cut.lock().insert(old);
    let lost = block_on(leader.member.confirm_leader());
    assert_eq!(lost, Err(ProposeError::LostLeadership));
    let follower = group.subjects.iter().find(|s| s.member.raft_id() != old);
    let (next, next_term) = group.leader(Some(old));
    next.write(next_term, b"y");
    assert!(follower.is_some());
    group.stop();
}

#[test]
fn leader_with_a_full_disk_is_replaced() {
    let group = Group::of_three();
    let (leader, term) = group.leader(None);
    let old = leader.member.raft_id();
    leader.write(term, b"first");
    leader
        .log
        .0
        .with(|log| log.fails = Some(DiskError::Full("full".into())));
    leader.propose(term, b"unlucky").unwrap();
    leader.until(|now| now.term().is_none().then_some(()));
    let (next, next_term) = group.leader(Some(old));
    next.write(next_term, b"second");
    leader.log.0.with(|log| log.fails = None);
    leader.machine.wait_for(b"second");
    group.stop();
}

// The services are notified during the stall, not after it.
#[test]
fn stalled_leader_steps_down() {
    let group = Group::of_three();
    let (leader, term) = group.leader(None);
    let old = leader.member.raft_id();
    leader.write(term, b"first");
    leader.log.0.with(|log| log.held = true);
    leader.propose(term, b"unlucky").unwrap();
    let mut leadership = leader.member.leadership();
    block_on(async {
        let over = leadership.wait_for(|now| now.term().is_none());
        tokio::select! {
            () = leader.member.detect_stalls() => {}
            over = over => drop(over.unwrap()),
        }
    });
    assert!(leader.log.0.with(|log| log.waiting), "it still hangs");
    assert!(!leader.member.status().is_leader);
    let (next, next_term) = group.leader(Some(old));
    next.write(next_term, b"second");
    leader.log.0.with(|log| log.held = false);
    leader.machine.wait_for(b"second");
    group.stop();
}

#[test]
fn leader_below_the_reserve_transfers_leadership() {
    let group = Group::with(3, |id, config| match id {
        // Campaigns long before the others.
        1 => config.reserve_bytes = u64::MAX / 2,
        _ => config.election_ticks = 100,
    });
    let (next, term) = group.leader(Some(1));
    next.write(term, b"written");
    let full = &group.subjects[0];
    full.machine.wait_for(b"written");
    let calls = full.machine.calls();
    assert!(
        calls
            .iter()
            .any(|call| matches!(call, Call::Begin(led) if *led < term)),
        "{calls:?}"
    );
    group.stop();
}

/// A deterministic random number generator.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1);
        (self.0 >> 33) % bound
    }
}

/// Returns a member's applied requests in order.
fn requests(subject: &TestMember) -> Vec<Vec<u8>> {
    let calls = subject.machine.calls().into_iter();
    calls
        .filter_map(|call| match call {
            Call::Request(_, data) => Some(data),
            _ => None,
        })
        .collect()
}

/// Returns whether a proposal is applied before a timeout or the loss of leadership.
fn acknowledged(subject: &TestMember, term: u64, data: &[u8]) -> bool {
    let deadline = std::time::Instant::now() + 30 * TICK;
    if subject.propose(term, data).is_err() {
        return false;
    }
    while std::time::Instant::now() < deadline {
        if requests(subject).iter().any(|found| found == data) {
            return true;
        }
        if subject.member.leadership().borrow().term() != Some(term) {
            return false;
        }
        std::thread::yield_now();
    }
    false
}

/// Writes to every self-declared leader while partitions change. Acknowledged writes must be
/// applied once, in the same order everywhere.
#[test]
fn nothing_acknowledged_is_lost_under_changing_partitions() {
    let group = Group::timed(5, 10);
    let mut rng = Lcg(2377);
    let mut kept = Vec::new();
    let (_, first_term) = group.leader(None);
    for round in 0..12 {
        let mut cut = BTreeSet::new();
        let mut lost = BTreeSet::new();
        match round % 4 {
            0 => cut.extend([1 + rng.below(5), 1 + rng.below(5)]),
            1 => lost.extend((0..6).map(|_| (1 + rng.below(5), 1 + rng.below(5)))),
            2 => {
                let leading = group
                    .subjects
                    .iter()
                    .find(|subject| subject.member.leadership().borrow().term().is_some());
                cut.extend(leading.map(|subject| subject.member.raft_id()));
            }
            _ => {}
        }
        *group.network.cut.lock() = cut;
        *group.network.lost.lock() = lost;
        // Isolation leaves a quorum. One-way losses may not, so they get a short timeout.
        let timeout = match round % 4 {
            1 => 30 * TICK,
            _ => TIMEOUT,
        };
        let deadline = std::time::Instant::now() + timeout;
        let before = kept.len();
        let mut attempt = 0;
        while kept.len() == before && std::time::Instant::now() < deadline {
            for subject in &group.subjects {
                let term = subject.member.leadership().borrow().term();
                attempt += 1;
                let data = format!("{round} {attempt}").into_bytes();
                if term.is_some_and(|term| acknowledged(subject, term, &data)) {
                    kept.push(data);
                }
            }
            std::thread::yield_now();
        }
        assert!(round % 4 == 1 || kept.len() > before, "a quorum goes on");
    }
    group.network.cut.lock().clear();
    group.network.lost.lock().clear();
    // Leadership may still move until the group has settled.
    let settled = (0..100).find(|attempt| {
        let (leader, term) = group.leader(None);
        acknowledged(leader, term, format!("settled {attempt}").as_bytes())
    });
    let last = format!("settled {}", settled.expect("a group that settles"));
    for subject in &group.subjects {
        subject.machine.wait_for(last.as_bytes());
    }
    let upto = |subject| {
        let mut all = requests(subject);
        let end = all.iter().position(|found| found == last.as_bytes());
        all.truncate(end.unwrap() + 1);
        all
    };
    let order = upto(&group.subjects[0]);
    for subject in &group.subjects {
        assert_eq!(upto(subject), order, "all apply the same");
    }
    let once: BTreeSet<_> = order.iter().collect();
    assert_eq!(once.len(), order.len(), "nothing is applied twice");
    let (_, last_term) = group.leader(None);
    assert!(last_term > first_term, "leadership moved");
    for data in &kept {
        assert!(once.contains(data), "an acknowledged write is lost");
    }
    group.stop();
}

/// With three of five isolated, the leader steps down. One returning member restores the quorum.
#[test]
fn group_resumes_when_a_quorum_returns() {
    let group = Group::timed(5, LONG_ELECTION_TICKS);
    let (leader, term) = group.leader(None);
    leader.write(term, b"before");
    let old = leader.member.raft_id();
    let others = group.subjects.iter().map(|s| s.member.raft_id());
    let gone: Vec<u64> = others.filter(|id| *id != old).take(3).collect();
    group.network.cut.lock().extend(gone.iter().copied());
    leader.propose(term, b"no quorum").unwrap();
    leader.until(|now| now.term().is_none().then_some(()));
    for subject in &group.subjects {
        let found = requests(subject);
        assert!(
            !found.contains(&b"no quorum".to_vec()),
            "no quorum, no entry"
        );
        assert_eq!(subject.member.leadership().borrow().term(), None);
    }
    group.network.cut.lock().remove(&gone[0]);
    let settled = (0..100).any(|_| {
        let (next, term) = group.leader(None);
        term > 0 && acknowledged(next, term, b"after")
    });
    assert!(settled);
    group.stop();
}

// The leader's match index is ahead of the followers' logs.
#[test]
fn commit_beyond_the_log_is_not_fatal() {
    let group = Group::of_three();
    let (leader, term) = group.leader(None);
    leader.write(term, b"first");
    let own = leader.member.raft_id();
    let others = || group.subjects.iter().filter(|s| s.member.raft_id() != own);
    for subject in others() {
        subject.machine.wait_for(b"first");
        let mut heartbeat = raft::eraftpb::Message::default();
        heartbeat.set_msg_type(raft::eraftpb::MessageType::MsgHeartbeat);
        (heartbeat.from, heartbeat.to) = (own, subject.member.raft_id());
        (heartbeat.term, heartbeat.commit) = (term, 1_000_000);
        subject.member.step(heartbeat);
    }
    leader.write(term, b"second");
    for subject in others() {
        subject.machine.wait_for(b"second");
        assert!(subject.member.is_member());
        assert!(subject.member.status().commit < 1_000);
    }
    group.stop();
}

// The election timeout is longer than the test. A false alarm changes nothing.
#[test]
fn exited_leader_is_replaced_without_a_timeout() {
    let group = Group::timed(3, 3_000);
    let (leader, term) = group.begin();
    leader.write(term, b"first");
    let others = &group.subjects[1..];
    for subject in others {
        subject.machine.wait_for(b"first");
        subject.until(|now| (now == Leadership::Follower { leader: Some(1) }).then_some(()));
    }

    // A follower's exit, then a false alarm on one member.
    others[0].member.report_peer_exited(3);
    others[0].member.report_peer_exited(1);
    others[0].until(|now| (now == Leadership::Follower { leader: None }).then_some(()));
    others[0].until(|now| (now == Leadership::Follower { leader: Some(1) }).then_some(()));
    std::thread::sleep(TICK * 10);
    leader.write(term, b"second");
    assert_eq!(group.leader(None).1, term);

    group.network.cut.lock().insert(1);
    for subject in others {
        subject.member.report_peer_exited(1);
    }
    let (next, next_term) = group.leader(Some(1));
    assert!(next_term > term);
    next.write(next_term, b"third");
    group.network.cut.lock().clear();
    leader.machine.wait_for(b"third");
    group.stop();
}

// This network carries no snapshots, so compacting too far would strand the follower.
#[test]
fn unsent_entries_are_not_compacted() {
    let group = Group::timed(3, 3_000);
    let (leader, term) = group.begin();
    leader.machine.0.with(|recording| {
        recording.retention = Retention {
            interval: 10,
            slow_follower_entries: 2,
        };
    });
    leader.write(term, b"first");
    let late = &group.subjects[1];
    late.machine.wait_for(b"first");
    late.log.0.with(|log| log.held = true);
    // More messages than the inflight limit.
    for number in 0..400 {
        leader.write(term, format!("{number}").as_bytes());
    }
    late.log.0.with(|log| log.held = false);
    late.machine.wait_for(b"399");
    leader
        .log
        .0
        .wait("a compaction", |log| (log.truncated.0 > 0).then_some(()));
    group.stop();
}
