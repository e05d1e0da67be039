//! A group of threaded members that crash and restart, on a faulty [`Network`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::network::Network;
use super::*;

/// A group, and every state machine that ever belonged to it.
pub(crate) struct FaultyGroup {
    pub nodes: BTreeMap<u64, TestMember>,
    pub net: Network,
    machines: Vec<RecordingMachine>,
}

impl FaultyGroup {
    pub(crate) fn new(count: u64, seed: u64) -> FaultyGroup {
        let mut group = FaultyGroup {
            nodes: BTreeMap::new(),
            net: Network::new(seed).reporting_reachability(),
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
        let outbox = Box::new(self.net.clone());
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
pub(crate) fn write_once(net: &Network, data: &[u8]) -> Option<u64> {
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
