//! Full disks, corrupt files and failing threads.

use std::process::Stdio;
use std::time::Instant;

use super::*;
use crate::raft::metrics::LOG_WRITE_LATENCY;

fn no_space() -> DiskError {
    DiskError::Full("no space left on device".into())
}

#[test]
fn full_disk_under_raft_log_fails_only_writes() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    let before = node.write(term, b"before");
    node.log.0.with(|log| log.write_error = Some(no_space()));
    node.propose(term, b"unlucky").unwrap();
    let disk_full = ProposeError::DiskFull("no space left on device".into());
    node.machine
        .wait_for_call(&Call::EndTerm(disk_full.clone()));
    assert_eq!(node.propose(term, b"refused"), Err(disk_full.clone()));
    assert_eq!(
        node.member
            .changes_between(before - 1, before)
            .unwrap()
            .len(),
        1
    );
    let storage_error = node.member.status().storage_error;
    assert_eq!(storage_error, Some(disk_full.to_string()));
    assert!(node.member.is_running());

    node.log.0.with(|log| log.write_error = None);
    wait_for_term_restart(&node, term);
    node.write(term, b"after");
    assert_eq!(node.member.leadership().borrow().term(), Some(term));
    node.assert_no_fatal_error();
    node.stop();
}

/// Waits for a second `BeginTerm` in the same raft term: the store accepts transactions again.
fn wait_for_term_restart(node: &TestMember, term: u64) {
    node.machine.0.wait("the term to begin again", |recording| {
        let begin_term_calls = recording
            .calls
            .iter()
            .filter(|call| **call == Call::BeginTerm(term));
        (begin_term_calls.count() == 2).then_some(())
    });
}

#[test]
fn writes_resume_once_the_store_has_space() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.write(term, b"before");
    node.machine
        .0
        .with(|recording| recording.write_error = Some(no_space()));
    node.propose(term, b"late").unwrap();
    let disk_full = ProposeError::DiskFull("no space left on device".into());
    node.machine
        .wait_for_call(&Call::EndTerm(disk_full.clone()));
    let deadline = Instant::now() + TIMEOUT;
    while node.propose(term, b"refused") != Err(disk_full.clone()) {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
    // Leadership can still be confirmed. The commit index may advance meanwhile, because proposals
    // that were accepted before the error may still be on their way to the log.
    let before = node.member.position().unwrap().commit;
    let read_index = block_on(node.member.confirm_leader()).unwrap();
    let after = node.member.position().unwrap().commit;
    assert!((before..=after).contains(&read_index));

    node.machine
        .0
        .with(|recording| recording.write_error = None);
    // Logged entries are still applied, before the term begins again.
    node.machine.wait_for(b"late");
    wait_for_term_restart(&node, term);
    while node.propose(term, b"after").is_err() {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
    node.machine.wait_for(b"after");
    node.assert_no_fatal_error();
    node.stop();
}

/// The store's disk fills up and is freed while the raft thread is blocked in a log write. That
/// thread never sees the full disk, but the store must still be told to accept transactions again.
#[test]
fn term_restarts_even_if_the_raft_thread_missed_the_full_disk() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.machine.0.with(|recording| recording.blocked = true);
    node.propose(term, b"late").unwrap();
    // Wait until "late" is committed. It follows the membership entry and the leader's empty entry.
    let deadline = Instant::now() + TIMEOUT;
    while node.member.position().unwrap().commit < 3 {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
    node.log.0.with(|log| log.blocked = true);
    node.propose(term, b"held").unwrap();
    node.log
        .0
        .wait("a write that hangs", |log| log.append_waiting.then_some(()));
    node.machine.0.with(|recording| {
        recording.write_error = Some(no_space());
        recording.blocked = false;
    });
    let disk_full = ProposeError::DiskFull("no space left on device".into());
    node.machine.wait_for_call(&Call::EndTerm(disk_full));
    node.machine
        .0
        .with(|recording| recording.write_error = None);
    node.machine.wait_for(b"late");

    node.log.0.with(|log| log.blocked = false);
    wait_for_term_restart(&node, term);
    node.machine.wait_for(b"held");
    while node.propose(term, b"after").is_err() {
        assert!(Instant::now() < deadline);
        std::thread::yield_now();
    }
    node.machine.wait_for(b"after");
    node.stop();
}

#[test]
fn member_can_be_stopped_while_store_is_out_of_space() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.machine
        .0
        .with(|recording| recording.write_error = Some(no_space()));
    node.propose(term, b"kept").unwrap();
    let disk_full = ProposeError::DiskFull("no space left on device".into());
    node.machine.wait_for_call(&Call::EndTerm(disk_full));
    node.stop();
    node.assert_no_fatal_error();
    node.machine
        .0
        .with(|recording| recording.write_error = None);
    let node = TestMember::start(node.log.clone(), node.machine.clone());
    node.machine.wait_for(b"kept");
    node.stop();
}

#[test]
fn member_can_be_stopped_while_raft_log_is_out_of_space() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.log.0.with(|log| log.write_error = Some(no_space()));
    node.propose(term, b"unlucky").unwrap();
    node.machine
        .wait_for_call(&Call::EndTerm(ProposeError::DiskFull(
            "no space left on device".into(),
        )));
    node.stop();
}

#[test]
fn shortage_is_reported_below_the_disk_reserve() {
    let (hard_state, entries) = initial_log(&[raft_member(1)]);
    let mut config = Config::new(1, std::env::temp_dir());
    config.tick = TICK;
    // Require more free space than any disk has.
    config.reserve_bytes = u64::MAX / 2;
    let machine = RecordingMachine::default();
    let applied = Applied {
        index: 0,
        membership: Default::default(),
        retention: Default::default(),
    };
    let log = MemLog::new(hard_state, entries);
    let member = spawn(config, log, machine, applied, Box::new(NoPeers), |_| {}).unwrap();
    let mut leadership = member.leadership();
    let term = block_on(async {
        let role = leadership.wait_for(|role| role.term().is_some()).await;
        role.unwrap().term().unwrap()
    });
    assert!(member.position().unwrap().shortage.is_some());
    let proposal = Proposal {
        request_id: 1,
        data: vec![1],
        term,
    };
    assert_eq!(member.propose(proposal), Ok(()));
    block_on(member.stop()).unwrap();
}

#[test]
fn applier_panic_is_fatal() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.machine
        .0
        .with(|recording| recording.poison = Some(b"poison".to_vec()));
    node.propose(term, b"poison").unwrap();
    let reason = node.wait_for_fatal_error();
    assert!(reason.contains("poisoned entry"), "{reason}");
}

#[test]
fn log_write_latency_is_recorded() {
    const WRITE_DELAY: Duration = Duration::from_millis(200);
    let total_latency_secs = || LOG_WRITE_LATENCY.as_ref().unwrap().get_sample_sum();
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    let before = total_latency_secs();
    node.log.0.with(|log| log.blocked = true);
    node.propose(term, b"slow").unwrap();
    node.log
        .0
        .wait("a write", |log| log.append_waiting.then_some(()));
    std::thread::sleep(WRITE_DELAY);
    node.log.0.with(|log| log.blocked = false);
    node.machine.wait_for(b"slow");
    assert!(total_latency_secs() - before >= WRITE_DELAY.as_secs_f64() * 0.99);
    node.stop();
}

#[test]
fn failed_log_write_is_fatal_and_unacknowledged() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    let broken = DiskError::Broken("the log file is corrupt".into());
    node.log.0.with(|log| log.write_error = Some(broken));
    node.propose(term, b"lost").unwrap();
    let reason = node.wait_for_fatal_error();
    assert!(reason.contains("the log file is corrupt"), "{reason}");
    let result = block_on(node.member.ended());
    assert!(result.is_err());
    let calls = node.machine.calls();
    assert!(!calls.iter().any(|call| matches!(call, Call::Request(..))));
    assert_eq!(node.propose(term, b"x"), Err(ProposeError::Stopped));
}

#[test]
fn unreadable_unapplied_entry_is_fatal() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    node.write(term, b"x");
    node.stop();
    node.log
        .0
        .with(|log| log.read_error = Some("checksum mismatch in file 3".into()));
    let node = TestMember::start(node.log.clone(), RecordingMachine::default());
    let reason = node.wait_for_fatal_error();
    assert!(
        reason.contains("reading entries 1 to 3: checksum mismatch in file 3"),
        "{reason}"
    );
}

#[test]
fn log_is_repaired_only_after_the_state_machine_is_verified() {
    let (hard_state, entries) = initial_log(&[raft_member(1)]);
    let (log, machine) = (MemLog::new(hard_state, entries), Default::default());
    let node = TestMember::start(log, machine);
    let index = node.write(node.wait_until_leader(), b"x");
    node.stop();

    // A restart empties the entry cache. The first verification fails, and the second passes.
    let first_indexes = Watched::new(Vec::new());
    let (log, recorded) = (node.log.clone(), first_indexes.clone());
    let verify = move |_| {
        recorded.with(|first_indexes| {
            first_indexes.push(log.0.with(|log| log.truncated.index + 1));
            (first_indexes.len() > 1).then_some(()).ok_or("busy".into())
        })
    };
    let adjust = |config: &mut Config| config.verify = Arc::new(verify);
    let node = TestMember::start_with(1, node.log, node.machine, Box::new(NoPeers), adjust);
    node.wait_until_leader();
    node.log
        .0
        .with(|log| log.read_error = Some("checksum mismatch".into()));
    assert!(node.member.changes_between(0, index).is_err());

    node.log.0.wait("the repair", |log| {
        (log.truncated.index >= index).then_some(())
    });
    assert_eq!(first_indexes.with(|indexes| indexes.clone()), [1, 1]);
    node.stop();
}

#[test]
fn inconsistent_state_fails_the_start() {
    let (mut hard_state, entries) = initial_log(&[raft_member(1)]);
    // A commit index beyond the end of the log.
    hard_state.commit = 7;
    let applied = Applied {
        index: 0,
        membership: Default::default(),
        retention: Default::default(),
    };
    let log = MemLog::new(hard_state, entries);
    let config = Config::new(1, std::env::temp_dir());
    let machine = RecordingMachine::default();
    let result = spawn(config, log, machine, applied, Box::new(NoPeers), |_| {});
    let text = result.err().unwrap().to_string();
    assert!(text.contains("commit 7 is out of range"), "{text}");
}

/// Set in the child process.
const CHILD_ENV_VAR: &str = "SWARM_TEST_RAFT_CHILD";

/// The child process of `process_aborts_when_its_member_fails`.
fn child_with_a_failing_member() {
    let (hard_state, entries) = initial_log(&[raft_member(1)]);
    let machine = RecordingMachine::default();
    machine
        .0
        .with(|recording| recording.poison = Some(b"poison".to_vec()));
    let applied = Applied {
        index: 0,
        membership: Default::default(),
        retention: Default::default(),
    };
    let log = MemLog::new(hard_state, entries);
    let config = Config::new(1, std::env::temp_dir());
    let member = spawn(config, log, machine, applied, Box::new(NoPeers), |_| {}).unwrap();
    let mut leadership = member.leadership();
    let term = block_on(async {
        let role = leadership.wait_for(|role| role.term().is_some()).await;
        role.unwrap().term().unwrap()
    });
    let proposal = Proposal {
        request_id: 1,
        data: b"poison".to_vec(),
        term,
    };
    member.propose(proposal).unwrap();
    std::thread::sleep(TIMEOUT);
}

#[test]
fn process_aborts_when_its_member_fails() {
    if std::env::var_os(CHILD_ENV_VAR).is_some() {
        return child_with_a_failing_member();
    }
    let mut child = crate::testutil::child::rerun_test()
        .env(CHILD_ENV_VAR, "1")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let status = child.wait().unwrap();
    assert_eq!(
        std::os::unix::process::ExitStatusExt::signal(&status),
        Some(6), // SIGABRT
        "{status}"
    );
}

#[test]
fn store_that_must_be_reopened_asks_for_a_restart_instead_of_an_abort() {
    let node = TestMember::bootstrap();
    let term = node.wait_until_leader();
    let error = DiskError::NeedsReopen("no space left on device".into());
    node.machine
        .0
        .with(|recording| recording.write_error = Some(error));
    node.propose(term, b"unlucky").unwrap();

    let exit_status = block_on(node.member.ended());
    assert_eq!(exit_status, Err(crate::raft::RaftError::RestartRequired));
    node.assert_no_fatal_error();
}
