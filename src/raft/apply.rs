//! The applier, the only writer of the state machine, and the bounded queue that feeds it.
//!
//! Entries that queued up during a write are applied in batches. Other applier tasks, such as a
//! sync, run in queue order between the entries. On a full disk the applier waits for space, or has
//! the member restart if the store must be reopened. Any other failure is fatal, because a member
//! that skipped an entry would diverge from its peers.

use super::config::{Retention, Verify, VerifyScope};
use super::convert;
use super::error::Fatal;
use super::inbox::{ApplyProgress, Inbox};
use super::membership::Members;
use super::storage::{DiskError, UNKNOWN_OUTCOME, entry_memory_bytes};
use crate::api::types::Cluster;
use crate::storage::failure::{FailureKind, rocksdb_resumes_after};
use crate::storage::log::{LogError, RaftLog};
use crate::storage::snapshot::Incoming;
use crate::storage::{
    By, CommittedEntry, Interest, Membership, Payload, ProposeError, Store, StoreError,
    Subscription, Table,
};
use crossbeam_channel::{Receiver, Sender};
use parking_lot::{Condvar, Mutex};
use raft::eraftpb::Entry;
use raft_engine::env::FileSystem;
use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

/// Maximum entries per batch. A client gets its response only when its whole batch is applied, so
/// small batches let it prepare the next write while the applier works on the rest.
const BATCH_ENTRIES_MAX: usize = 64;
/// A batch is not extended once it holds this many bytes.
const BATCH_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Queued bytes at which further committed entries are left in the log.
const BACKLOG_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Queued tasks at which further committed entries are left in the log.
const BACKLOG_TASKS_MAX: usize = 960;
/// The queue's capacity. The margin is for tasks without entries, which are rare.
const TASKS_MAX: usize = BACKLOG_TASKS_MAX + 64;
/// Entries per write of a replay. Each may hold 1.5 MiB.
const REPLAY_BATCH_ENTRIES: usize = 32;
/// The name of the cluster object that holds the raft settings.
const DEFAULT_CLUSTER: &str = "default";

/// The replicated state machine.
pub(crate) trait StateMachine: Send + 'static {
    /// Applies the next entries atomically. On error, none of them is applied.
    fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<(), DiskError>;
    /// Starts accepting transactions. Called only after all entries of earlier terms are applied.
    fn begin_term(&mut self, term: u64);
    /// Fails the term's transactions. Those already in the log may still be applied.
    fn end_term(&mut self, error: ProposeError);
    /// Makes all applied entries durable.
    fn sync(&mut self) -> Result<(), DiskError>;
    /// Prepares for a compaction, after which the log cannot replay the applied entries. The work
    /// may go on in the background, and ends with a call of [`FlushReport::send`].
    fn flush(&mut self, report: FlushReport) -> Result<(), DiskError> {
        self.sync()?;
        report.send(report.applied);
        Ok(())
    }
    /// Returns the log retention according to the applied state.
    fn retention(&mut self) -> Retention;
    /// Installs the received snapshot with this index and term.
    fn install(&mut self, index: u64, term: u64) -> Result<InstallOutcome, DiskError>;
    /// Completes an installation after the log was reset to the snapshot.
    fn finish_install(&mut self) -> Result<(), DiskError>;
}

/// The means of telling the raft loop that a flush has finished.
#[derive(Clone)]
pub(crate) struct FlushReport {
    inbox: Arc<Inbox>,
    /// The applied index at the start of the flush.
    applied: u64,
}

impl FlushReport {
    /// Reports that the log may drop the entries up to `flushed`.
    fn send(&self, flushed: u64) {
        self.inbox.report(|progress| {
            progress.flush_finished_for = self.applied;
            progress.flushed = flushed.min(self.applied);
        });
    }
}

/// The result of installing a snapshot.
pub(crate) enum InstallOutcome {
    Done(Membership),
    /// The snapshot is corrupt or was replaced by a newer one. The old state is intact.
    Unusable,
}

/// A committed entry and, for a configuration change, the resulting membership.
pub(crate) struct ApplyEntry {
    pub entry: Entry,
    pub membership: Option<Membership>,
}

impl ApplyEntry {
    fn to_committed(&self) -> CommittedEntry {
        CommittedEntry {
            index: self.entry.index,
            term: self.entry.term,
            payload: match &self.membership {
                Some(membership) => Payload::Membership(membership.clone()),
                None if self.entry.data.is_empty() => Payload::Empty,
                None => Payload::Request(self.entry.data.clone()),
            },
        }
    }
}

fn memory_bytes(entries: &[ApplyEntry]) -> u64 {
    entries
        .iter()
        .map(|next| entry_memory_bytes(&next.entry))
        .sum()
}

/// A unit of work for the applier; see the matching method of [`StateMachine`].
pub(crate) enum ApplyTask {
    Entries(Vec<ApplyEntry>),
    BeginTerm(u64),
    EndTerm(ProposeError),
    Install {
        index: u64,
        term: u64,
        reply: Sender<InstallOutcome>,
    },
    FinishInstall,
    Flush,
    /// Sync and call [`Verify`]. Replies with the applied index if the state is intact.
    Verify(Sender<Result<u64, String>>),
    /// Sync and stop.
    Stop,
}

/// The queued tasks, behind a plain mutex and condition variable. A channel that spins before it
/// sleeps would take the CPU from the next stage of the same write, measurably so on small
/// machines.
#[derive(Default)]
struct TaskChannel {
    state: Mutex<ChannelState>,
    changed: Condvar,
}

#[derive(Default)]
struct ChannelState {
    tasks: VecDeque<ApplyTask>,
    closed: bool,
}

impl TaskChannel {
    fn close(&self) {
        self.state.lock().closed = true;
        self.changed.notify_one();
    }

    /// Takes the next task, merging or splitting entries into one batch.
    fn pop(&self) -> Option<ApplyTask> {
        let tasks = &mut self.state.lock().tasks;
        let mut task = tasks.pop_front()?;

        if let ApplyTask::Entries(batch) = &mut task {
            let mut bytes = memory_bytes(batch);
            while batch.len() < BATCH_ENTRIES_MAX
                && bytes < BATCH_BYTES_MAX
                && let Some(ApplyTask::Entries(more)) = tasks.front_mut()
            {
                bytes += memory_bytes(more);
                batch.append(more);
                tasks.pop_front();
            }

            if batch.len() > BATCH_ENTRIES_MAX {
                tasks.push_front(ApplyTask::Entries(batch.split_off(BATCH_ENTRIES_MAX)));
            }
        }
        Some(task)
    }
}

/// The raft loop's end of the queue. It never blocks.
pub(crate) struct ApplyQueue {
    channel: Arc<TaskChannel>,
    /// The last index sent to the applier, and the total size of the entries sent so far.
    dispatched: u64,
    dispatched_bytes: u64,
    /// The same two figures as of the applier's last report.
    applied: u64,
    applied_bytes: u64,
}

impl ApplyQueue {
    /// Creates a queue and its applier, which reports its progress to `inbox`.
    pub(crate) fn new<M: StateMachine>(
        machine: M,
        verify: Arc<Verify>,
        inbox: Arc<Inbox>,
        applied: u64,
    ) -> (ApplyQueue, Applier<M>) {
        let channel = Arc::<TaskChannel>::default();
        let queue = ApplyQueue {
            channel: channel.clone(),
            dispatched: applied,
            dispatched_bytes: 0,
            applied,
            applied_bytes: 0,
        };
        let applier = Applier {
            machine,
            verify,
            channel,
            inbox,
            applied,
            task_to_retry: None,
            abandoned: false,
        };
        (queue, applier)
    }

    /// Returns the last index sent to the applier.
    pub(crate) fn dispatched_index(&self) -> u64 {
        self.dispatched
    }

    /// Returns the last index that the applier has reported.
    pub(crate) fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns whether more entries may be dispatched.
    pub(crate) fn has_capacity(&self) -> bool {
        self.dispatched_bytes - self.applied_bytes < BACKLOG_BYTES_MAX
            && self.channel.state.lock().tasks.len() < BACKLOG_TASKS_MAX
    }

    /// Records the applier's report. Returns whether the applied index advanced.
    pub(crate) fn advance(&mut self, progress: &ApplyProgress) -> bool {
        self.applied_bytes = progress.applied_bytes;
        std::mem::replace(&mut self.applied, progress.applied) < progress.applied
    }

    pub(crate) fn dispatch(&mut self, entries: Vec<ApplyEntry>) -> Result<(), Fatal> {
        let Some(last) = entries.last() else {
            return Ok(());
        };
        self.dispatched = last.entry.index;
        self.dispatched_bytes += memory_bytes(&entries);
        self.send(ApplyTask::Entries(entries))
    }

    /// Queues the installation of a snapshot and returns the receiver of its result.
    pub(crate) fn install(&self, index: u64, term: u64) -> Result<Receiver<InstallOutcome>, Fatal> {
        let (reply, result) = crossbeam_channel::bounded(1);
        self.send(ApplyTask::Install { index, term, reply })?;
        Ok(result)
    }

    /// Queues the last step of an installation. The log must already have been reset to `index`.
    pub(crate) fn finish_install(&mut self, index: u64) -> Result<(), Fatal> {
        self.dispatched = index;
        self.send(ApplyTask::FinishInstall)
    }

    pub(crate) fn send(&self, task: ApplyTask) -> Result<(), Fatal> {
        let mut state = self.channel.state.lock();
        if state.closed {
            return Err(Fatal::ThreadGone("apply"));
        }
        if state.tasks.len() >= TASKS_MAX {
            return Err(Fatal::Internal("the apply queue overflowed".into()));
        }

        state.tasks.push_back(task);
        drop(state);
        self.channel.changed.notify_one();
        Ok(())
    }
}

impl Drop for ApplyQueue {
    fn drop(&mut self) {
        self.channel.close();
    }
}

/// The outcome of [`Applier::step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApplyStep {
    Progressed,
    Idle,
    /// The next step retries the same task.
    DiskFull,
    Stopped,
}

/// The consumer of the apply queue.
pub(crate) struct Applier<M> {
    machine: M,
    verify: Arc<Verify>,
    channel: Arc<TaskChannel>,
    inbox: Arc<Inbox>,
    applied: u64,
    /// The task that found the disk full.
    task_to_retry: Option<ApplyTask>,
    /// Whether all tasks but `EndTerm` are skipped, because the store must be reopened or the
    /// member is stopping with a full disk. The next start applies the remaining entries.
    abandoned: bool,
}

impl<M: StateMachine> Applier<M> {
    /// Blocks until a task is queued.
    pub(crate) fn wait(&self) -> Result<(), Fatal> {
        let mut state = self.channel.state.lock();
        while state.tasks.is_empty() {
            if state.closed {
                return Err(Fatal::ThreadGone("raft"));
            }
            self.channel.changed.wait(&mut state);
        }
        Ok(())
    }

    /// Runs at most one task.
    pub(crate) fn step(&mut self) -> Result<ApplyStep, Fatal> {
        // A stop must not wait for disk space. The next start applies the remaining entries.
        let is_retry = self.task_to_retry.is_some();
        self.abandoned |= is_retry && self.inbox.is_stopping();
        let Some(task) = self.task_to_retry.take().or_else(|| self.channel.pop()) else {
            return Ok(ApplyStep::Idle);
        };

        // A full disk is not fatal. The task is kept for a retry, unless the database must be
        // reopened first, in which case all further writes are abandoned.
        match self.run(&task) {
            Ok(()) => {}
            Err(DiskError::Broken(reason)) => {
                return Err(Fatal::Apply {
                    applied: self.applied,
                    reason,
                });
            }
            Err(DiskError::NeedsReopen(reason)) => {
                self.abandoned = true;
                self.end_term_on_full_disk(reason);
                self.inbox.report(|progress| progress.needs_reopen = true);
            }
            Err(DiskError::Full(reason)) => {
                if !is_retry {
                    self.end_term_on_full_disk(reason);
                }
                self.task_to_retry = Some(task);
                return Ok(ApplyStep::DiskFull);
            }
        }

        if is_retry && !self.abandoned {
            tracing::info!("store writes resumed");
            self.inbox
                .report(|progress| progress.disk_full_error = None);
        }

        Ok(if matches!(task, ApplyTask::Stop) {
            ApplyStep::Stopped
        } else {
            ApplyStep::Progressed
        })
    }

    fn run(&mut self, task: &ApplyTask) -> Result<(), DiskError> {
        // Even after writes are abandoned, a term must end, so that waiting proposals fail.
        if self.abandoned && !matches!(task, ApplyTask::EndTerm(_)) {
            return Ok(());
        }

        match task {
            // The transactions of the skipped entries are committed, and must not be repeated.
            ApplyTask::EndTerm(ProposeError::NotLeader) if self.abandoned => {
                self.machine.end_term(ProposeError::LostLeadership);
            }
            ApplyTask::EndTerm(error) => self.machine.end_term(error.clone()),
            ApplyTask::BeginTerm(term) => {
                self.machine.begin_term(*term);
                self.inbox.report(|progress| progress.terms_started += 1);
            }
            ApplyTask::Entries(entries) => {
                self.machine
                    .apply(entries.iter().map(ApplyEntry::to_committed).collect())?;
                self.applied += entries.len() as u64;
                self.report_applied(memory_bytes(entries));
            }
            ApplyTask::Install { index, term, reply } => {
                let installed = self.machine.install(*index, *term)?;
                if matches!(installed, InstallOutcome::Done(_)) {
                    self.applied = *index;
                }
                let _ = reply.send(installed);
                // The report wakes the raft thread, so it must follow the reply.
                self.report_applied(0);
            }
            ApplyTask::FinishInstall => self.machine.finish_install()?,
            ApplyTask::Stop => self.machine.sync()?,
            ApplyTask::Flush => self.machine.flush(FlushReport {
                inbox: self.inbox.clone(),
                applied: self.applied,
            })?,
            ApplyTask::Verify(reply) => {
                self.machine.sync()?;
                let verified = (self.verify)(VerifyScope::StateMachine);
                let _ = reply.send(verified.map(|()| self.applied));
                // The report wakes the raft thread, so it must follow the reply.
                self.report_applied(0);
            }
        }
        Ok(())
    }

    fn report_applied(&mut self, bytes: u64) {
        let retention = self.machine.retention();
        self.inbox.report(|progress| {
            progress.applied = self.applied;
            progress.applied_bytes += bytes;
            progress.retention = retention;
        });
    }

    fn end_term_on_full_disk(&mut self, reason: String) {
        tracing::error!(%reason, "cannot write the store; waiting for disk space");
        self.machine
            .end_term(ProposeError::DiskFull(reason.clone()));
        self.inbox.report(|progress| {
            progress.disk_full_error = Some(reason);
            progress.disk_full_count += 1;
        });
    }
}

impl<M> Drop for Applier<M> {
    fn drop(&mut self) {
        self.channel.close();
    }
}

/// The object store as a state machine.
pub(crate) struct StoreMachine {
    store: Store,
    /// The receiver of snapshots. Without one, every snapshot is unusable.
    incoming: Option<Arc<Incoming>>,
    cluster_events: Subscription,
    retention: Retention,
    /// The thread of the last flush.
    flusher: Option<JoinHandle<()>>,
}

impl StoreMachine {
    pub(crate) fn new(store: Store, incoming: Option<Arc<Incoming>>) -> StoreMachine {
        let (retention, cluster_events) = watch_retention(&store);
        StoreMachine {
            store,
            incoming,
            cluster_events,
            retention,
            flusher: None,
        }
    }

    fn wait_for_flush(&mut self) {
        if let Some(flusher) = self.flusher.take() {
            let _ = flusher.join();
        }
    }
}

impl Drop for StoreMachine {
    fn drop(&mut self) {
        // The thread keeps the database open, and the manager may be about to reopen it.
        self.wait_for_flush();
    }
}

impl StateMachine for StoreMachine {
    fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<(), DiskError> {
        self.store.apply(entries).map_err(disk_error)
    }

    fn begin_term(&mut self, term: u64) {
        self.store.begin_term(term);
    }

    fn end_term(&mut self, error: ProposeError) {
        self.store.end_term(error);
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.store.sync().map_err(disk_error)
    }

    /// Flushes on another thread, so that writes do not wait for the table files.
    ///
    /// A failed flush only leaves the log as it is. If the failure lasts, RocksDB also rejects the
    /// next write, which the applier handles.
    fn flush(&mut self, report: FlushReport) -> Result<(), DiskError> {
        // Reports must arrive in order. The previous flush has nearly always finished by now.
        self.wait_for_flush();

        let db = self.store.db();
        let thread_report = report.clone();
        let thread = thread::Builder::new().name("raft-flush".into());
        let spawned = thread.spawn(move || match db.flush_for_log_compaction() {
            Ok(flushed) => thread_report.send(flushed),
            Err(error) => {
                tracing::warn!(%error, "raft log compaction postponed");
                thread_report.send(0);
            }
        });

        match spawned {
            Ok(flusher) => self.flusher = Some(flusher),
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread to flush the database");
                report.send(0);
            }
        }
        Ok(())
    }

    fn retention(&mut self) -> Retention {
        // Reload if the cluster object changed or the subscription overflowed. Both are rare.
        if !matches!(self.cluster_events.try_recv(), Ok(None)) {
            (self.retention, self.cluster_events) = watch_retention(&self.store);
        }
        self.retention
    }

    fn install(&mut self, index: u64, term: u64) -> Result<InstallOutcome, DiskError> {
        let Some(incoming) = &self.incoming else {
            return Ok(InstallOutcome::Unusable);
        };

        let membership = incoming.install(index, term);
        let membership = membership.map_err(|error| DiskError::Broken(error.to_string()))?;
        Ok(membership.map_or(InstallOutcome::Unusable, InstallOutcome::Done))
    }

    fn finish_install(&mut self) -> Result<(), DiskError> {
        self.store.finish_install().map_err(disk_error)
    }
}

/// Classifies a failed write to the store.
fn disk_error(error: StoreError) -> DiskError {
    let StoreError::Disk(FailureKind::NoSpace, text) = error else {
        return DiskError::Broken(error.to_string());
    };
    if rocksdb_resumes_after(&text) {
        DiskError::Full(text + UNKNOWN_OUTCOME)
    } else {
        DiskError::NeedsReopen(text + UNKNOWN_OUTCOME)
    }
}

/// Returns the current retention and a subscription to its changes.
fn watch_retention(store: &Store) -> (Retention, Subscription) {
    store.view_and_watch(&[Interest::Table(Table::Cluster)], |tx| {
        let clusters = tx.find::<Cluster>(By::Name(DEFAULT_CLUSTER.into()));
        let clusters = clusters.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the cluster's raft settings");
            Vec::new()
        });
        let config = clusters
            .first()
            .and_then(|cluster| cluster.spec.as_ref()?.raft.as_ref());
        config.map(Retention::from).unwrap_or_default()
    })
}

/// A failed [`replay`]. Some entries may have been applied.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error(transparent)]
    Entry(#[from] convert::ConvertError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Applies the rest of a stopped member's log to a copy of its store, and returns the entry count.
///
/// Entries beyond the stored commit index are included, because they may have been acknowledged.
/// That is safe even if they never commit: the copy can only start a new group.
pub fn replay<F: FileSystem>(log: &RaftLog<F>, store: &Store) -> Result<u64, ReplayError> {
    replay_until(log, store, log.last_index())
}

/// Like [`replay`], but stops after entry `end`.
pub(crate) fn replay_until<F: FileSystem>(
    log: &RaftLog<F>,
    store: &Store,
    end: u64,
) -> Result<u64, ReplayError> {
    let first = store.applied() + 1;
    let mut members = Members::from(&store.membership());

    let mut batch = Vec::new();
    for (index, entry) in log.read_each(first..=end) {
        let entry = entry?;
        let membership = members.apply_entry(&entry)?;
        batch.push(ApplyEntry { entry, membership }.to_committed());
        if batch.len() == REPLAY_BATCH_ENTRIES || index == end {
            store.apply(std::mem::take(&mut batch))?;
        }
    }

    Ok((end + 1).saturating_sub(first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_and_exceeded_quota_are_not_fatal() {
        for (cause, expected) in [
            ("000009.sst: No space left on device", "retry"),
            ("000008.log: No space left on device", "reopen"),
            ("000009.sst: Disk quota exceeded", "reopen"),
            ("000008.log: Disk quota exceeded", "reopen"),
            ("000008.log: Input/output error", "exit"),
        ] {
            let status = format!("IO error: While appending to file: {cause}");
            let error = StoreError::Disk(FailureKind::of_rocksdb(&status), status);
            let reaction = match disk_error(error) {
                DiskError::Full(_) => "retry",
                DiskError::NeedsReopen(_) => "reopen",
                DiskError::Broken(_) => "exit",
            };
            assert_eq!(reaction, expected, "{cause}");
        }
    }

    /// Entries that are applied during a flush may have missed it.
    #[test]
    fn flush_covers_at_most_the_entries_applied_before_it() {
        let report = FlushReport {
            inbox: Arc::default(),
            applied: 10,
        };
        for (flushed, expected) in [(0, 0), (8, 8), (12, 10)] {
            report.send(flushed);
            report.inbox.report(|progress| {
                assert_eq!(
                    (progress.flush_finished_for, progress.flushed),
                    (10, expected)
                );
            });
        }
    }
}
