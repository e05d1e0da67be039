//! Threaded members on an in-memory network that drops, delays and reorders messages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::Instant;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::api::raftpb;
use crate::raft::convert;

/// The injected network faults.
#[derive(Default)]
pub(crate) struct Faults {
    /// Members that can neither send nor receive.
    pub isolated: BTreeSet<u64>,
    /// Directed `(from, to)` links that drop everything.
    pub cut_links: BTreeSet<(u64, u64)>,
    pub loss_percent: u32,
    /// The maximum random delay, which reorders messages.
    pub delay_max: Duration,
}

impl Faults {
    fn allows(&self, from: u64, to: u64) -> bool {
        !self.isolated.contains(&from)
            && !self.isolated.contains(&to)
            && !self.cut_links.contains(&(from, to))
    }
}

/// A message in transit: delivery time, sequence number, recipient's raft ID and encoded message.
/// `Reverse` makes a max-heap return the earliest first.
type InTransit = Reverse<(Instant, u64, u64, Vec<u8>)>;

/// The network that all members share.
#[derive(Clone)]
pub(crate) struct Net {
    /// The running members and their state machines, by raft ID.
    pub members: Arc<Mutex<BTreeMap<u64, (Handle, RecordingMachine)>>>,
    pub faults: Arc<Mutex<Faults>>,
    rng: Arc<Mutex<StdRng>>,
    /// The channel to the delivery thread: delivery time, recipient's raft ID and encoded message.
    wire: crossbeam_channel::Sender<(Instant, u64, Vec<u8>)>,
}

impl Net {
    fn new(seed: u64) -> Net {
        let (wire, outgoing) = crossbeam_channel::unbounded();
        let net = Net {
            members: Arc::default(),
            faults: Arc::default(),
            rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))),
            wire,
        };
        let members = net.members.clone();
        std::thread::spawn(move || deliver_messages(&outgoing, &members));
        net
    }

    pub(crate) fn heal(&self) {
        *self.faults.lock() = Faults::default();
    }

    /// Returns a member that reports itself as leader, its raft term and its state machine.
    pub(crate) fn leader(&self) -> Option<(Handle, u64, RecordingMachine)> {
        let members = self.members.lock();
        members.values().find_map(|(member, machine)| {
            let term = member.leadership().borrow().term()?;
            Some((member.clone(), term, machine.clone()))
        })
    }
}

/// Delivers messages when they are due, until all senders are dropped.
fn deliver_messages(
    outgoing: &crossbeam_channel::Receiver<(Instant, u64, Vec<u8>)>,
    members: &Mutex<BTreeMap<u64, (Handle, RecordingMachine)>>,
) {
    let mut in_flight: BinaryHeap<InTransit> = BinaryHeap::new();
    let mut sequence = 0;
    loop {
        let idle_deadline = Instant::now() + Duration::from_secs(1);
        let deliver_at = in_flight
            .peek()
            .map_or(idle_deadline, |Reverse((deliver_at, ..))| *deliver_at);
        match outgoing.recv_deadline(deliver_at) {
            Ok((deliver_at, to, bytes)) => {
                sequence += 1;
                in_flight.push(Reverse((deliver_at, sequence, to, bytes)));
            }
            Err(crossbeam_channel::RecvTimeoutError::Timeout) => {}
            Err(crossbeam_channel::RecvTimeoutError::Disconnected) => return,
        }

        while in_flight
            .peek()
            .is_some_and(|Reverse((deliver_at, ..))| *deliver_at <= Instant::now())
        {
            let Some(Reverse((_, _, to, bytes))) = in_flight.pop() else {
                break;
            };
            let receiver = members.lock().get(&to).map(|(member, _)| member.clone());
            let message: raftpb::Message = prost::Message::decode(bytes.as_slice()).unwrap();
            if let Some(receiver) = receiver {
                receiver.step(convert::message_from_wire(message).unwrap());
            }
        }
    }
}

/// The network as one member sees it.
struct NetworkOutbox(Net);

impl Outbox for NetworkOutbox {
    fn send(&mut self, messages: Vec<raftpb::Message>) {
        let faults = self.0.faults.lock();
        let mut rng = self.0.rng.lock();
        for message in messages {
            let is_lost = rng.random_range(0..100) < faults.loss_percent;
            if is_lost || !faults.allows(message.from(), message.to()) {
                continue;
            }
            let delay = faults.delay_max.mul_f64(rng.random_range(0.0..=1.0));
            let bytes = prost::Message::encode_to_vec(&message);
            let _ = self
                .0
                .wire
                .send((Instant::now() + delay, message.to(), bytes));
        }
    }

    fn is_reachable(&self, raft_id: u64) -> Option<bool> {
        let is_running = self.0.members.lock().contains_key(&raft_id);
        Some(is_running && !self.0.faults.lock().isolated.contains(&raft_id))
    }
}

/// A group, and every state machine that ever belonged to it.
pub(crate) struct FaultyGroup {
    pub nodes: BTreeMap<u64, TestMember>,
    pub net: Net,
    machines: Vec<RecordingMachine>,
}

impl FaultyGroup {
    pub(crate) fn new(count: u64, seed: u64) -> FaultyGroup {
        let mut group = FaultyGroup {
            nodes: BTreeMap::new(),
            net: Net::new(seed),
            machines: Vec::new(),
        };
        let records: Vec<RaftMember> = (1..=count).map(raft_member).collect();
        let (hard_state, entries) = initial_log(&records);
        for id in 1..=count {
            let log = MemLog::new(hard_state.clone(), entries.clone());
            group.start(id, log, RecordingMachine::default());
        }
        group
    }

    pub(crate) fn start(&mut self, id: u64, log: MemLog, machine: RecordingMachine) {
        // The log is never compacted, because this network carries no snapshots.
        machine.0.with(|recording| recording.retention.interval = 0);
        self.machines.push(machine.clone());
        let outbox = Box::new(NetworkOutbox(self.net.clone()));
        let node = TestMember::start_as(id, log, machine.clone(), outbox);
        let entry = (node.member.clone(), machine);
        self.net.members.lock().insert(id, entry);
        self.nodes.insert(id, node);
    }

    /// Crashes a member by failing its next log write. Returns its raft log and state machine.
    pub(crate) fn crash(&mut self, id: u64) -> (MemLog, RecordingMachine) {
        let node = self.nodes.remove(&id).unwrap();
        let log = node.log.clone();
        log.0
            .with(|log| log.write_error = Some(DiskError::Broken("crash".into())));
        let member = node.member.clone();
        block_on(async {
            // A member that has nothing to write never hits the error, so stop it.
            let _ = tokio::time::timeout(10 * TICK, member.ended()).await;
            let _ = member.stop().await;
        });
        self.net.members.lock().remove(&id);
        (log, node.machine)
    }

    /// Restarts a crashed member with an empty state machine, as if no applied entry reached disk.
    pub(crate) fn restart_without_state(&mut self, id: u64, (log, _): (MemLog, RecordingMachine)) {
        self.restart(id, (log, RecordingMachine::default()));
    }

    /// Restarts a crashed member.
    pub(crate) fn restart(&mut self, id: u64, (log, machine): (MemLog, RecordingMachine)) {
        let applied = machine.0.with(|recording| recording.applied);
        log.0.with(|log| {
            log.write_error = None;
            log.closed = false;
            // Raise the commit index to the applied index, as opening the real stores does.
            log.hard_state.commit = log.hard_state.commit.max(applied);
        });
        self.start(id, log, machine);
    }

    /// Waits for a leader whose raft ID satisfies `predicate`. Also returns its term and machine.
    pub(crate) fn wait_for_leader(
        &self,
        predicate: impl Fn(u64) -> bool,
    ) -> (Handle, u64, RecordingMachine) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(leader) = self
                .net
                .leader()
                .filter(|(member, ..)| predicate(member.raft_id()))
            {
                return leader;
            }
            assert!(Instant::now() < deadline, "no leader");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Writes `label/ATTEMPT` until an attempt is acknowledged. Returns its data and index.
    pub(crate) fn write(&self, label: &str) -> (Vec<u8>, u64) {
        let deadline = Instant::now() + TIMEOUT;
        for attempt in 0.. {
            let data = format!("{label}/{attempt}").into_bytes();
            if let Some(index) = write_once(&self.net, &data) {
                return (data, index);
            }
            assert!(Instant::now() < deadline, "no write was acknowledged");
        }
        unreachable!()
    }

    /// Heals the network and checks that all members applied the same requests exactly once,
    /// including every acknowledged one. Returns the number of requests.
    pub(crate) fn check_history(&self, acknowledged: &[Vec<u8>]) -> usize {
        self.net.heal();
        let (last, _) = self.write("last");
        for node in self.nodes.values() {
            node.machine.wait_for(&last);
        }

        // Each state machine has applied a prefix of the same history.
        let longest_history = self
            .nodes
            .values()
            .map(|node| requests(&node.machine))
            .max_by_key(Vec::len);
        let longest_history = longest_history.unwrap();
        for machine in &self.machines {
            let history = requests(machine);
            assert_eq!(
                history,
                longest_history[..history.len()],
                "histories differ"
            );
        }

        // That history has each acknowledged write once.
        let distinct: BTreeSet<&Vec<u8>> = longest_history.iter().map(|(_, data)| data).collect();
        assert_eq!(
            distinct.len(),
            longest_history.len(),
            "something was applied twice"
        );
        let lost = acknowledged.iter().filter(|data| !distinct.contains(data));
        assert_eq!(lost.count(), 0, "acknowledged writes are lost");
        longest_history.len()
    }

    pub(crate) fn stop(self) {
        for node in self.nodes.values() {
            node.member.shared.inbox.stop();
        }
        for node in self.nodes.values() {
            block_on(node.member.ended()).unwrap();
        }
    }
}

/// Returns the applied requests with their indexes.
pub(crate) fn requests(machine: &RecordingMachine) -> Vec<(u64, Vec<u8>)> {
    let request = |call| match call {
        Call::Request(index, data) => Some((index, data)),
        _ => None,
    };
    machine.calls().into_iter().filter_map(request).collect()
}

/// Attempts one write on the leader. Returns its index if it was acknowledged.
pub(crate) fn write_once(net: &Net, data: &[u8]) -> Option<u64> {
    let Some((member, term, machine)) = net.leader() else {
        std::thread::sleep(Duration::from_millis(1));
        return None;
    };

    let proposal = Proposal {
        request_id: 1,
        data: data.to_vec(),
        term,
    };
    member.propose(proposal).ok()?;

    let deadline = Instant::now() + 50 * TICK;
    while Instant::now() < deadline {
        let applied_index = machine.0.with(|recording| {
            recording.calls.iter().rev().find_map(|call| match call {
                Call::Request(index, request) if request == data => Some(*index),
                _ => None,
            })
        });
        if applied_index.is_some() {
            return applied_index;
        }
        if member.leadership().borrow().term() != Some(term) {
            // The write's outcome is unknown.
            return None;
        }
        std::thread::sleep(Duration::from_micros(500));
    }
    None
}
