//! Tests of raft members on real threads. `sim` runs the same code deterministically.

mod chaos;
mod faults;
mod faulty_group;
mod group;
mod members;
mod network;
mod on_disk;
mod rejections;
mod rpc;
mod sim;
mod single_member;
mod stepped;

use std::sync::Arc;
use std::time::Duration;

use super::config::Config;
use super::handle::{Handle, Leadership};
use super::membership::bootstrap::initial_log;
use super::node::Applied;
use super::node::start::spawn;
use super::storage::DiskError;
use super::testutil::{Call, MemLog, RecordingMachine, TIMEOUT, Watched};
use super::transport::{NoPeers, Outbox};
use crate::api::types::RaftMember;
use crate::storage::{Proposal, ProposeError, Proposer};
use crate::testutil::scale::scaled;

/// A tick short enough for tests that wait for elections.
const TICK: Duration = Duration::from_millis(10);

/// An election timeout, in ticks, that does not expire during a test.
const ENDLESS_ELECTION_TICKS: usize = 3_000;

fn raft_member(raft_id: u64) -> RaftMember {
    RaftMember {
        raft_id,
        node_id: format!("node{raft_id}"),
        addr: format!("10.0.0.{raft_id}:2377"),
        status: None,
    }
}

/// A member with its test doubles.
struct TestMember {
    member: Handle,
    log: MemLog,
    machine: RecordingMachine,
    /// The causes passed to `on_fatal`.
    fatal_errors: Arc<Watched<Vec<String>>>,
}

impl TestMember {
    /// Starts the first member of a new group.
    fn bootstrap() -> TestMember {
        let (hard_state, entries) = initial_log(&[raft_member(1)]);
        TestMember::start(
            MemLog::new(hard_state, entries),
            RecordingMachine::default(),
        )
    }

    /// Starts a member with raft ID 1 and no network.
    fn start(log: MemLog, machine: RecordingMachine) -> TestMember {
        TestMember::start_as(1, log, machine, Box::new(NoPeers))
    }

    fn start_as(
        raft_id: u64,
        log: MemLog,
        machine: RecordingMachine,
        outbox: Box<dyn Outbox>,
    ) -> TestMember {
        TestMember::start_with(raft_id, log, machine, outbox, |_| {})
    }

    /// Starts a member with adjusted settings.
    fn start_with(
        raft_id: u64,
        log: MemLog,
        machine: RecordingMachine,
        outbox: Box<dyn Outbox>,
        adjust: impl FnOnce(&mut Config),
    ) -> TestMember {
        let fatal_errors = Watched::new(Vec::new());
        let recorded_errors = fatal_errors.clone();
        let mut config = Config::new(raft_id, std::env::temp_dir());
        config.tick = TICK;
        config.reserve_bytes = 0;
        config.wedge_timeout = Duration::from_secs(1);
        config.on_fatal = Arc::new(move |reason| {
            recorded_errors.with(|fatal_errors| fatal_errors.push(reason.to_owned()))
        });
        adjust(&mut config);

        let applied = machine.0.with(|recording| Applied {
            index: recording.applied,
            membership: recording.membership.clone(),
            retention: recording.retention,
        });
        let member = spawn(
            config,
            log.clone(),
            machine.clone(),
            applied,
            outbox,
            |_| {},
        )
        .unwrap();

        TestMember {
            member,
            log,
            machine,
            fatal_errors,
        }
    }

    /// Waits until this member leads; returns the raft term.
    fn wait_until_leader(&self) -> u64 {
        self.wait_for_role(|leadership| leadership.term())
    }

    /// Waits until `predicate` returns a value for this member's role.
    fn wait_for_role<R>(&self, predicate: impl Fn(Leadership) -> Option<R>) -> R {
        let mut leadership = self.member.leadership();
        block_on(async {
            let matching_role = leadership.wait_for(|role| predicate(*role).is_some()).await;
            predicate(*matching_role.unwrap()).unwrap()
        })
    }

    fn propose(&self, term: u64, data: &[u8]) -> Result<(), ProposeError> {
        self.member.propose(Proposal {
            request_id: 1,
            data: data.to_vec(),
            term,
        })
    }

    /// Proposes `data` and waits until it is applied; returns the index.
    fn write(&self, term: u64, data: &[u8]) -> u64 {
        self.propose(term, data).unwrap();
        self.machine.wait_for(data)
    }

    /// Waits until the member fails, and returns the cause.
    fn wait_for_fatal_error(&self) -> String {
        self.fatal_errors
            .wait("a fatal error", |errors| errors.first().cloned())
    }

    #[track_caller]
    fn assert_no_fatal_error(&self) {
        assert!(self.fatal_errors.with(|errors| errors.is_empty()));
    }

    fn stop(&self) {
        block_on(self.member.stop()).unwrap();
    }

    /// Restarts the member on the same data, with raft ID 1, default settings and no network.
    fn restart(self) -> TestMember {
        self.stop();
        self.log.0.with(|log| log.closed = false);
        TestMember::start(self.log.clone(), self.machine.clone())
    }
}

/// Runs a future to completion, with the test timeout.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let bounded = async { tokio::time::timeout(TIMEOUT, future).await };
    runtime.block_on(bounded).expect("timed out")
}
