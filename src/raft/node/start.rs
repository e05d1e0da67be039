//! The raft and apply threads, which drive [`Node`] and [`Applier`] with the real clock.
//!
//! A manager needs both threads, so a panic or fatal error on either is logged and aborts the
//! process. Their state lives outside `catch_unwind`, so that a panic runs none of its destructors:
//! after a failed fsync nothing may touch the files again, not even to close them.

use super::{Applied, Node, Step};
use crate::raft::apply::{Applier, ApplyStep, StateMachine, StoreMachine};
use crate::raft::config::{Config, OnFatal};
use crate::raft::error::{Fatal, RaftError};
use crate::raft::handle::{ExitStatus, Handle};
use crate::raft::storage::{DISK_FULL_RETRY_INTERVAL, LogStore, LogView, ReadFailure};
use crate::raft::transport::Outbox;
use crate::storage::Store;
use crate::storage::log::RaftLog;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Instant;

/// Starts the member that owns `log` and makes it the store's proposer. The log and the store must
/// have been opened together, which validates them against each other.
pub fn start(
    mut config: Config,
    log: RaftLog,
    store: Store,
    outbox: Box<dyn Outbox>,
) -> Result<Handle, RaftError> {
    let monitored_store = store.clone();
    config.corruption = Arc::new(move || monitored_store.db().corruption());

    let mut machine = StoreMachine::new(store.clone(), config.incoming.clone());
    let applied = Applied {
        index: store.applied(),
        membership: store.membership(),
        retention: machine.retention(),
    };

    // This member may lead as soon as the threads run, so the store needs its proposer first.
    spawn(config, log, machine, applied, outbox, |handle| {
        store.set_proposer(Arc::new(handle.clone()));
    })
}

/// Starts both threads after calling `before_run`. Generic, so that tests can pass fakes.
pub(in crate::raft) fn spawn<L: LogStore, M: StateMachine>(
    config: Config,
    log: L,
    machine: M,
    applied: Applied,
    outbox: Box<dyn Outbox>,
    before_run: impl FnOnce(&Handle),
) -> Result<Handle, RaftError> {
    let log = LogView::new(log, applied.index, &applied.membership);
    let read_failure = log.read_failure();

    // raft-rs panics on an inconsistent log, which must become an error of the start.
    let build = || Node::new(&config, log, machine, applied, outbox, Instant::now());
    let (mut node, mut applier) = catch_unwind(AssertUnwindSafe(build))
        .map_err(|panic| RaftError::Start(panic_text(&*panic)))?
        .map_err(|error| RaftError::Start(error.to_string()))?;
    let handle = node.handle();
    before_run(&handle);

    // Start the apply thread. Its failure runs an extra hook before the common one.
    let on_fatal: OnFatal = {
        let on_apply_failure = config.on_apply_failure.clone();
        let on_fatal = config.on_fatal.clone();
        Arc::new(move |cause: &str| {
            on_apply_failure();
            on_fatal(cause);
        })
    };
    let apply_thread = spawn_thread("apply", move || {
        supervise(
            || run_applier(&mut applier),
            &ReadFailure::default(),
            &on_fatal,
        )
    })?;

    // The raft thread waits for the apply thread, and reports the exit of both.
    let shared = handle.shared.clone();
    let on_fatal = config.on_fatal;
    spawn_thread("raft", move || {
        let exit_status = supervise(|| run_node(&mut node), &read_failure, &on_fatal);
        // Close the files before any handle reports that the member has stopped.
        drop(node);
        let panicked = |_| Err(RaftError::Stopped("the apply thread panicked".into()));
        shared.close(exit_status.and(apply_thread.join().unwrap_or_else(panicked)));
    })?;
    Ok(handle)
}

fn run_node<L: LogStore>(node: &mut Node<L>) -> Result<(), Fatal> {
    let inbox = node.handle().shared.inbox.clone();
    loop {
        let slept_at = Instant::now();
        let deadline = node.deadline(slept_at);
        let batch = inbox.wait(node.wake_on(), deadline);
        let now = Instant::now();
        node.observe_sleep(slept_at..now, deadline);

        if node.step(batch, now)? == Step::Stopped {
            return Ok(());
        }
    }
}

fn run_applier<M: StateMachine>(applier: &mut Applier<M>) -> Result<(), Fatal> {
    loop {
        match applier.step()? {
            ApplyStep::Progressed => {}
            ApplyStep::Idle => applier.wait()?,
            ApplyStep::DiskFull => std::thread::sleep(DISK_FULL_RETRY_INTERVAL),
            ApplyStep::Stopped => return Ok(()),
        }
    }
}

fn spawn_thread<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, RaftError> {
    Builder::new()
        .name(name.into())
        .spawn(body)
        .map_err(|error| RaftError::Start(format!("cannot create the {name} thread: {error}")))
}

/// Runs a thread's loop and calls `on_fatal` if it fails or panics. If the member was removed from
/// the group or must restart, returns that error without calling `on_fatal`.
fn supervise(
    run: impl FnOnce() -> Result<(), Fatal>,
    read_failure: &ReadFailure,
    on_fatal: &OnFatal,
) -> ExitStatus {
    let error = RaftError::Stopped(match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(Fatal::Removed)) => return Err(RaftError::MemberRemoved),
        Ok(Err(Fatal::RestartRequired)) => return Err(RaftError::RestartRequired),
        Ok(Err(fatal)) => fatal.to_string(),
        Err(panic) => read_failure
            .lock()
            .take()
            .unwrap_or_else(|| panic_text(&*panic)),
    });

    let thread = std::thread::current();
    tracing::error!(thread = thread.name(), %error, "raft member failed; aborting");
    on_fatal(&error.to_string());
    Err(error)
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic without a message").to_owned()
}
