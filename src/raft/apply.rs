//! The thread that applies committed entries, in log order, and is the only one to write the tables.
//!
//! It takes tasks from a bounded queue that the raft thread fills and never blocks on. Entries that have
//! gathered while a write was under way are applied together, as one batch; the markers between them
//! (a term begins, a term ends, make it durable) take effect exactly at their place in the log.
//!
//! A full disk is waited out. Any other failure ends the process: a member that skipped an entry would hold another state than the rest
//! of the group and pass it on.
//!
//! The queue in front of the apply thread.
//!
//! Nothing but a lock and a wake-up. Queues that look around for a while before they sleep take the processor from
//! whoever has the next step of the same write, and on a small machine a single caller waits for all of them.
//!
//! Applying what a log holds beyond the tables, without a running member.
//!
//! For tools that work on a copy of a stopped member's tables. Entries whose outcome is not known are applied
//! as well: they may have been acknowledged, and a copy only ever becomes a group of its own.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};
use raft::eraftpb::{Entry, EntryType};
use raft_engine::env::FileSystem;

use super::convert::{self, ChangeKind};
use super::error::Fatal;
use super::handle::Shared;
use super::membership::Members;
use super::node::compaction::Retention;
use super::storage::{DiskError, RETRY_AFTER, entry_cost};
use crate::storage::log::{LogError, RaftLog};
use crate::storage::{CommittedEntry, Membership, Payload, ProposeError, Store, StoreError};

/// Entries applied as one batch. Small, so that the writers of the first entries go on while the rest is
/// applied: with one large batch the writers and the applier take turns and half the machine idles.
const RUN_ENTRIES_MAX: usize = 64;
/// Bytes of entries applied as one batch; a single larger entry is applied alone.
const RUN_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The replicated state machine: the object store, or a double in unit tests.
pub trait Machine: Send + 'static {
    /// Applies entries that follow the last applied one, as one atomic write. After an error nothing of
    /// them is applied.
    fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<(), DiskError>;
    /// This member leads in `term` and everything before it is applied: transactions may start.
    fn begin_term(&mut self, term: u64);
    /// Transactions of the term fail with `why`; those already in the log may still be applied.
    fn end_term(&mut self, why: ProposeError);
    /// Makes everything applied so far durable.
    fn sync(&mut self) -> Result<(), DiskError>;
    /// How long the log is to be kept, according to the applied state.
    fn retention(&mut self) -> Retention;
    /// Puts the state in place that another member has sent and that was accepted; returns the membership in
    /// it, `None` if it cannot be used. Takes long: gives up with `Full` when `go_on` says no.
    fn install(&mut self, go_on: &dyn Fn() -> bool) -> Result<Option<Membership>, DiskError>;
    /// The log begins behind the installed state now.
    fn log_followed(&mut self) -> Result<(), DiskError>;
}

/// A committed entry, with the configuration it leads to if it changes that.
pub struct Handed {
    pub entry: Entry,
    pub membership: Option<Membership>,
}

/// Takes the membership in an installed state, or `None` if the state cannot be used. Dropped if the member is
/// to stop first.
pub type Installed = crossbeam_channel::Sender<Option<Membership>>;

/// One step of the applier.
pub enum Task {
    Entries(Vec<Handed>),
    BeginTerm(u64),
    EndTerm(ProposeError),
    /// Put a received state in place, which stands for all entries up to this one.
    Install(u64, Installed),
    /// The log begins behind the installed state now.
    LogFollowed,
    /// Make what is applied durable and report up to where that is.
    Sync,
    /// Make what is applied durable and end the thread.
    Stop,
}

/// The applier's state.
pub struct Applier<M> {
    pub machine: M,
    pub tasks: TaskReceiver<Task>,
    pub shared: Arc<Shared>,
    /// Index of the last applied entry.
    pub applied: u64,
    /// The disk was full when the member was told to stop: nothing more is applied.
    pub given_up: bool,
}

impl<M: Machine> Applier<M> {
    /// Works off tasks until told to stop.
    pub fn run(&mut self) -> Result<(), Fatal> {
        loop {
            let task = self.tasks.recv().ok_or(Fatal::ThreadGone("raft"))?;
            let mut next = Some(task);
            while let Some(task) = next.take() {
                match task {
                    Task::Entries(entries) => next = self.apply_run(entries)?,
                    Task::BeginTerm(term) => {
                        self.machine.begin_term(term);
                        self.shared.inbox.report(|progress| progress.begun += 1);
                    }
                    Task::EndTerm(why) => self.machine.end_term(why),
                    Task::Install(index, installed) => self.install(index, &installed)?,
                    Task::LogFollowed => {
                        // Not done, it is left to the next start.
                        self.until_there_is_space(M::log_followed)
                            .map_err(Fatal::Sync)?;
                    }
                    Task::Sync => self.sync()?,
                    Task::Stop => return self.sync(),
                }
            }
        }
    }

    /// Applies these entries and those queued right behind them, then reports. Returns the task that
    /// ended the run.
    fn apply_run(&mut self, mut entries: Vec<Handed>) -> Result<Option<Task>, Fatal> {
        let mut bytes = bytes_of(&entries);
        let mut next = None;
        while entries.len() < RUN_ENTRIES_MAX && bytes < RUN_BYTES_MAX {
            match self.tasks.try_recv() {
                Some(Task::Entries(more)) => {
                    bytes += bytes_of(&more);
                    entries.extend(more);
                }
                Some(other) => {
                    next = Some(other);
                    break;
                }
                None => break,
            }
        }
        while entries.len() > RUN_ENTRIES_MAX {
            let rest = entries.split_off(RUN_ENTRIES_MAX);
            self.apply(entries)?;
            entries = rest;
        }
        self.apply(entries)?;
        Ok(next)
    }

    fn apply(&mut self, entries: Vec<Handed>) -> Result<(), Fatal> {
        let Some(last) = entries.last().map(|handed| handed.entry.index) else {
            return Ok(());
        };
        let bytes = bytes_of(&entries);
        let from = self.applied + 1;
        let applied = self.until_there_is_space(|machine| {
            machine.apply(entries.iter().map(committed_entry).collect())
        });
        let applied = applied.map_err(|reason| Fatal::Apply {
            from,
            to: last,
            reason,
        })?;
        if !applied {
            return Ok(());
        }
        self.applied = last;
        let retention = self.machine.retention();
        self.shared.inbox.report(|progress| {
            progress.applied = last;
            progress.applied_bytes += bytes;
            progress.retention = retention;
        });
        Ok(())
    }

    fn install(&mut self, index: u64, installed: &Installed) -> Result<(), Fatal> {
        let from = self.applied + 1;
        let shared = self.shared.clone();
        let go_on = || !shared.inbox.is_stopping();
        let mut found = None;
        let done = self.until_there_is_space(|machine| {
            found = machine.install(&go_on)?;
            Ok(())
        });
        let done = done.map_err(|reason| Fatal::Apply {
            from,
            to: index,
            reason,
        })?;
        if !done {
            return Ok(());
        }
        if found.is_some() {
            self.applied = index;
            let retention = self.machine.retention();
            self.shared.inbox.report(|progress| {
                progress.applied = index;
                progress.retention = retention;
            });
        }
        // Without a raft thread there is nobody to go on.
        let _ = installed.send(found);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Fatal> {
        let synced = self.until_there_is_space(M::sync).map_err(Fatal::Sync)?;
        if synced {
            let applied = self.applied;
            self.shared
                .inbox
                .report(|progress| progress.synced = applied);
        }
        Ok(())
    }

    /// Does something that needs disk space, again and again for as long as there is none. Transactions
    /// fail meanwhile, reads go on. False if it was not done because the member is to stop; then nothing
    /// more is applied, which the next start makes up for.
    fn until_there_is_space(
        &mut self,
        mut attempt: impl FnMut(&mut M) -> Result<(), DiskError>,
    ) -> Result<bool, String> {
        let mut full = false;
        while !self.given_up {
            match attempt(&mut self.machine) {
                Ok(()) => {
                    if full {
                        tracing::info!("the object store can be written again");
                        self.shared.inbox.report(|progress| progress.full = None);
                    }
                    return Ok(true);
                }
                Err(DiskError::Broken(reason)) => return Err(reason),
                Err(DiskError::Full(reason)) => {
                    if !full {
                        full = true;
                        self.report_full(reason);
                    }
                    std::thread::sleep(RETRY_AFTER);
                    self.given_up = self.shared.inbox.is_stopping();
                }
            }
        }
        Ok(false)
    }

    fn report_full(&mut self, reason: String) {
        tracing::error!(%reason, "the object store cannot be written; retrying until there is space");
        let refusal = ProposeError::DiskFull(reason.clone());
        self.machine.end_term(refusal);
        self.shared.inbox.report(|progress| {
            progress.full = Some(reason);
            progress.shortages += 1;
        });
    }
}

fn bytes_of(entries: &[Handed]) -> u64 {
    entries.iter().map(|handed| entry_cost(&handed.entry)).sum()
}

fn committed_entry(handed: &Handed) -> CommittedEntry {
    let payload = match &handed.membership {
        Some(membership) => Payload::Membership(membership.clone()),
        None if handed.entry.data.is_empty() => Payload::Empty,
        None => Payload::Request(handed.entry.data.clone()),
    };
    CommittedEntry {
        index: handed.entry.index,
        term: handed.entry.term,
        payload,
    }
}

struct State<T> {
    tasks: VecDeque<T>,
    /// One of the two ends is gone.
    closed: bool,
}

struct QueueState<T> {
    state: Mutex<State<T>>,
    arrived: Condvar,
    max: usize,
}

/// Why a task was not queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendError {
    Full,
    /// Nobody will take it.
    Closed,
}

pub struct TaskSender<T>(Arc<QueueState<T>>);
pub struct TaskReceiver<T>(Arc<QueueState<T>>);

/// A queue with room for so many tasks.
pub fn queue<T>(max: usize) -> (TaskSender<T>, TaskReceiver<T>) {
    let state = State {
        tasks: VecDeque::new(),
        closed: false,
    };
    let shared = Arc::new(QueueState {
        state: Mutex::new(state),
        arrived: Condvar::new(),
        max,
    });
    (TaskSender(shared.clone()), TaskReceiver(shared))
}

impl<T> QueueState<T> {
    fn close(&self) {
        self.state.lock().closed = true;
        self.arrived.notify_one();
    }
}

impl<T> TaskSender<T> {
    /// Queues a task; never waits.
    pub fn try_send(&self, task: T) -> Result<(), SendError> {
        let mut state = self.0.state.lock();
        if state.closed {
            return Err(SendError::Closed);
        }
        if state.tasks.len() >= self.0.max {
            return Err(SendError::Full);
        }
        state.tasks.push_back(task);
        drop(state);
        self.0.arrived.notify_one();
        Ok(())
    }

    pub fn len(&self) -> usize {
        self.0.state.lock().tasks.len()
    }
}

impl<T> TaskReceiver<T> {
    /// Waits for a task; nothing once the sender is gone and the queue is empty.
    pub fn recv(&self) -> Option<T> {
        let mut state = self.0.state.lock();
        loop {
            if let Some(task) = state.tasks.pop_front() {
                return Some(task);
            }
            if state.closed {
                return None;
            }
            self.0.arrived.wait(&mut state);
        }
    }

    /// A task that waits already.
    pub fn try_recv(&self) -> Option<T> {
        self.0.state.lock().tasks.pop_front()
    }
}

impl<T> Drop for TaskSender<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl<T> Drop for TaskReceiver<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Bytes of log entries read and applied at a time.
const READ_BYTES: u64 = 1024 * 1024;

/// Why it was not done. The tables may hold a part of it.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("entry {index} of the raft log cannot be understood: {reason}")]
    Entry { index: u64, reason: String },
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Applies every entry that the store has not seen. Returns how many those were.
pub fn replay<F: FileSystem>(log: &RaftLog<F>, store: &Store) -> Result<u64, ReplayError> {
    let first = store.applied() + 1;
    let mut next = first;
    let mut membership = store.membership();
    while next <= log.last_index() {
        let entries = log.entries(next, log.last_index() + 1, READ_BYTES)?;
        let Some(last) = entries.last() else { break };
        next = last.index + 1;
        let committed = entries
            .iter()
            .map(|entry| committed(entry, &mut membership));
        store.apply(committed.collect::<Result<_, _>>()?)?;
    }
    Ok(next - first)
}

fn committed(entry: &Entry, membership: &mut Membership) -> Result<CommittedEntry, ReplayError> {
    let payload = match (entry.get_entry_type(), entry.data.is_empty()) {
        (_, true) => Payload::Empty,
        (EntryType::EntryNormal, false) => Payload::Request(entry.data.clone()),
        (_, false) => {
            change(entry, membership)?;
            Payload::Membership(membership.clone())
        }
    };
    Ok(CommittedEntry {
        index: entry.index,
        term: entry.term,
        payload,
    })
}

/// Follows a configuration change in the membership.
fn change(entry: &Entry, membership: &mut Membership) -> Result<(), ReplayError> {
    let decoded = convert::decode_conf_change(entry.index, &entry.data);
    let (kind, change) = decoded.map_err(|error| ReplayError::Entry {
        index: entry.index,
        reason: error.to_string(),
    })?;
    let mut book = Members::new(membership.members.clone(), membership.removed.clone());
    book.process(kind, &change);
    membership.members = book.members().cloned().collect();
    membership.removed = book.removed().collect();
    let (voters, id) = (&mut membership.conf_state.voters, change.node_id());
    match kind {
        ChangeKind::Add if !voters.contains(&id) && id != raft::INVALID_ID => voters.push(id),
        ChangeKind::Remove => voters.retain(|voter| *voter != id),
        ChangeKind::Add | ChangeKind::Update => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_come_in_order_and_are_bounded() {
        let (sender, receiver) = queue(2);
        assert_eq!(receiver.try_recv(), None);
        assert_eq!(sender.try_send(1), Ok(()));
        assert_eq!(sender.try_send(2), Ok(()));
        assert_eq!(sender.try_send(3), Err(SendError::Full));
        assert_eq!(sender.len(), 2);
        assert_eq!(receiver.recv(), Some(1));
        drop(sender);
        assert_eq!((receiver.recv(), receiver.recv()), (Some(2), None));

        let (sender, receiver) = queue(2);
        drop(receiver);
        assert_eq!(sender.try_send(1), Err(SendError::Closed));
    }

    #[test]
    fn a_sleeper_is_woken() {
        let (sender, receiver) = queue(1000);
        let taking =
            std::thread::spawn(move || std::iter::from_fn(|| receiver.recv()).sum::<u64>());
        for number in 1..=100 {
            while sender.try_send(number).is_err() {}
            std::thread::yield_now();
        }
        drop(sender);
        assert_eq!(taking.join().unwrap(), 5050);
    }
}
