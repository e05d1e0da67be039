//! Transaction pipelining: the transactions that are proposed but not yet applied.
//!
//! A transaction sees the changes of all pending ones without waiting for their commit. This is
//! sound because the log preserves proposal order and all pending transactions fail together when
//! leadership ends. Any that commit anyway are applied exactly once, like the entries of another
//! leader. A read-only or failed transaction also waits for the pending ones, since its result may
//! depend on changes that never commit.
//!
//! The pipeline owns the pending transactions, so a waiting or cancelled caller holds no locks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::oneshot;

use super::overlay::{Overlay, TxChange};
use super::proposal::Position;
use crate::storage::{ProposeError, StoreError, metrics};

/// Maximum number of pending transactions. Reached only when the disk stalls.
const PENDING_MAX: usize = 4096;
/// Maximum encoded size of pending transactions. Bounds memory during a disk stall and leaves
/// capacity in the raft thread's queue for one more maximum-size request.
const PENDING_BYTES_MAX: usize = 14 << 20;

/// The pending transactions and their combined changes.
pub(super) struct Pipeline {
    /// The raft term in which transactions are accepted. `None` unless this member is the leader,
    /// has applied its whole log and can write.
    term: Option<u64>,
    /// Incremented by each `fail_uncommitted`. Comparing `term` is not enough: writes can resume in
    /// the same raft term, for example after a full disk, without the pending transactions.
    generation: u64,
    /// The reason why the store last stopped accepting transactions.
    end_reason: ProposeError,
    /// The changes of all pending transactions, and of those in `applied`.
    overlay: Arc<Overlay>,
    /// The sequence numbers and changes of applied transactions that are still in the overlay. They
    /// are pruned when the next transaction begins, because pruning while a transaction holds the
    /// overlay would force a copy.
    applied: Vec<(u64, Arc<[TxChange]>)>,
    /// In log order.
    pending: VecDeque<PendingTx>,
    /// The number of leading `pending` entries that are committed and being applied.
    committed: usize,
    pending_bytes: usize,
    next_sequence: u64,
}

/// A transaction that is about to be proposed.
pub(super) struct Submission {
    pub request_id: u64,
    pub term: u64,
    /// The version of the objects that it writes.
    pub object_version: u64,
    /// The encoded size of the request.
    pub bytes: usize,
    pub changes: Arc<[TxChange]>,
    pub origin: Origin,
}

/// The interface through which a transaction was written.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    /// `Store::update`, whose caller is waiting for the outcome.
    Update,
    /// A `Batch`, which may poll for the outcome only much later.
    Batch,
}

/// A transaction that is proposed but not yet applied.
struct PendingTx {
    tx: Submission,
    /// The sequence number that identifies its overlay entries.
    sequence: u64,
    started_at: Instant,
    reply: oneshot::Sender<Reply>,
    /// Read-only or failed transactions whose result depends on this one.
    dependents: Vec<oneshot::Sender<Reply>>,
}

/// The state of the pipeline when a transaction began, and the version for its objects.
#[derive(Clone, Copy)]
pub(super) struct TxStart {
    /// `None` if the store was not accepting transactions.
    pub term: Option<u64>,
    generation: u64,
    /// `None` if the store was not connected to a running raft member.
    pub object_version: Option<u64>,
}

/// A transaction's outcome, with further callers to wake when it is dropped.
struct Reply {
    outcome: Result<(), ProposeError>,
    _others: WakeList,
}

impl From<Result<(), ProposeError>> for Reply {
    fn from(outcome: Result<(), ProposeError>) -> Reply {
        let _others = WakeList::default();
        Reply { outcome, _others }
    }
}

/// The callers and batches that wait for transactions which have been applied.
#[derive(Default)]
pub(super) struct AppliedWaiters {
    callers: WakeList,
    batches: WakeList,
}

impl AppliedWaiters {
    /// Reports success to all waiters.
    ///
    /// The apply thread wakes only the first caller, which wakes the rest. A wakeup from a runtime
    /// worker uses its local queue, while one from another thread takes a lock and often a system
    /// call. Batches are woken directly, because they may not poll soon and must not delay others.
    pub(crate) fn wake(mut self) {
        drop(self.batches);
        if !self.callers.0.is_empty() {
            let first = self.callers.0.remove(0);
            // If the receiver is gone, dropping the reply wakes the rest.
            let _ = first.send(Reply {
                outcome: Ok(()),
                _others: self.callers,
            });
        }
    }
}

/// The reply channels of applied transactions. Dropping the list reports success to each.
#[derive(Default)]
struct WakeList(Vec<oneshot::Sender<Reply>>);

impl Drop for WakeList {
    fn drop(&mut self) {
        for other in self.0.drain(..) {
            // The caller may have been cancelled.
            let _ = other.send(Ok(()).into());
        }
    }
}

/// The callers that wait for transactions which have failed, and the reason.
pub(super) struct FailedWaiters(Vec<oneshot::Sender<Reply>>, ProposeError);

impl FailedWaiters {
    pub(crate) fn wake(self) {
        for reply in self.0 {
            // The caller may have been cancelled.
            let _ = reply.send(Err(self.1.clone()).into());
        }
    }
}

/// The future outcome of a submitted transaction; `None` if there is nothing to wait for.
#[must_use]
pub(super) struct Outcome(Option<oneshot::Receiver<Reply>>);

impl Outcome {
    pub(crate) fn completed() -> Outcome {
        Outcome(None)
    }

    /// Waits until the transaction is applied or fails. Cancel-safe.
    pub(crate) async fn wait(&mut self) -> Result<(), StoreError> {
        let Some(reply) = &mut self.0 else {
            return Ok(());
        };
        let outcome = match reply.await {
            Ok(reply) => reply.outcome,
            // The apply thread has stopped, which terminates the process.
            Err(_) => Err(ProposeError::Stopped),
        };
        self.0 = None;
        Ok(outcome?)
    }

    /// Waits on behalf of a transaction that wrote nothing, so a failure is safe to retry.
    pub(crate) async fn wait_read_only(mut self) -> Result<(), StoreError> {
        match self.wait().await {
            Err(StoreError::Propose(error)) => Err(not_proposed(error).into()),
            outcome => outcome,
        }
    }
}

/// Turns an error with an unknown outcome into `NotLeader`, for a transaction never proposed.
pub(crate) fn not_proposed(error: ProposeError) -> ProposeError {
    match error {
        ProposeError::LostLeadership | ProposeError::Stopped => ProposeError::NotLeader,
        error => error,
    }
}

impl Pipeline {
    /// Returns the error with which new transactions are rejected.
    pub(crate) fn rejection(&self) -> ProposeError {
        not_proposed(self.end_reason.clone())
    }

    pub(crate) fn new() -> Pipeline {
        Pipeline {
            term: None,
            generation: 0,
            end_reason: ProposeError::LostLeadership,
            overlay: Arc::default(),
            applied: Vec::new(),
            pending: VecDeque::new(),
            committed: 0,
            pending_bytes: 0,
            next_sequence: 1,
        }
    }

    pub(crate) fn term(&self) -> Option<u64> {
        self.term
    }

    #[cfg(test)]
    pub(crate) fn pending_tx_count(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.pending.len() < PENDING_MAX && self.pending_bytes < PENDING_BYTES_MAX
    }

    /// Begins a transaction on the published state with index `applied`. Returns the changes that
    /// are not yet in that state.
    pub(crate) fn begin(
        &mut self,
        position: Option<Position>,
        applied: u64,
    ) -> (Arc<Overlay>, TxStart) {
        // Objects are versioned with the index preceding the entry's expected index. That is the
        // log's last index, unless pending transactions are not in the log yet: the version must
        // exceed all of theirs.
        let object_version = position.map(|position| match self.pending.back() {
            Some(newest) => position.last.max(newest.tx.object_version + 1),
            None => position.last.max(applied),
        });
        let tx_start = TxStart {
            term: self.term,
            generation: self.generation,
            object_version,
        };

        for (sequence, changes) in self.applied.drain(..) {
            Arc::make_mut(&mut self.overlay).prune(&changes, sequence);
        }
        (self.overlay.clone(), tx_start)
    }

    /// Fails if the pending transactions that were visible at `tx_start` have failed since.
    fn check_generation(&self, tx_start: TxStart) -> Result<(), ProposeError> {
        if self.generation != tx_start.generation {
            return Err(self.rejection());
        }
        Ok(())
    }

    /// Appends a transaction that began at `tx_start`.
    pub(crate) fn push(
        &mut self,
        tx: Submission,
        tx_start: TxStart,
    ) -> Result<Outcome, ProposeError> {
        self.check_generation(tx_start)?;

        let sequence = self.next_sequence;
        self.next_sequence += 1;
        Arc::make_mut(&mut self.overlay).apply_all(&tx.changes, sequence);
        self.pending_bytes += tx.bytes;

        let (reply, outcome) = oneshot::channel();
        self.pending.push_back(PendingTx {
            tx,
            sequence,
            started_at: Instant::now(),
            reply,
            dependents: Vec::new(),
        });
        Ok(Outcome(Some(outcome)))
    }

    /// Returns the outcome of the pending transactions, for a transaction that began at `tx_start`
    /// and wrote nothing. No transaction may have been pushed since then.
    pub(crate) fn outcome_of_pending(
        &mut self,
        tx_start: TxStart,
    ) -> Result<Outcome, ProposeError> {
        self.check_generation(tx_start)?;
        let Some(newest) = self.pending.back_mut() else {
            return Ok(Outcome::completed());
        };
        let (dependent, outcome) = oneshot::channel();
        newest.dependents.push(dependent);
        Ok(Outcome(Some(outcome)))
    }

    /// Removes the newest transaction if it has this request ID and is uncommitted.
    pub(crate) fn withdraw(&mut self, request_id: u64) {
        let has_id = |newest: &mut PendingTx| newest.tx.request_id == request_id;
        if self.has_uncommitted()
            && let Some(newest) = self.pending.pop_back_if(has_id)
        {
            self.pending_bytes -= newest.tx.bytes;
            self.rebuild_overlay();
        }
    }

    /// Counts the callers that wait on another transaction.
    #[cfg(test)]
    pub(crate) fn dependent_tx_count(&self) -> usize {
        let pending = self.pending.iter();
        pending.map(|pending| pending.dependents.len()).sum()
    }

    fn rebuild_overlay(&mut self) {
        self.overlay = Arc::default();
        self.applied.clear();
        for pending in &self.pending {
            Arc::make_mut(&mut self.overlay).apply_all(&pending.tx.changes, pending.sequence);
        }
    }

    /// Marks the oldest uncommitted transaction committed and returns its changes, if it has this
    /// request ID and term.
    pub(crate) fn commit(&mut self, request_id: u64, term: u64) -> Option<Arc<[TxChange]>> {
        let next = &self.pending.get(self.committed)?.tx;
        if next.request_id != request_id || next.term != term {
            return None;
        }
        self.committed += 1;
        Some(next.changes.clone())
    }

    pub(crate) fn has_uncommitted(&self) -> bool {
        self.pending.len() > self.committed
    }

    /// Undoes `commit` after a failed database write, so that the entries can be applied again.
    pub(crate) fn uncommit(&mut self) {
        self.committed = 0;
    }

    /// Removes the committed transactions, which must have been applied.
    pub(crate) fn remove_applied(&mut self) -> AppliedWaiters {
        let mut waiters = AppliedWaiters::default();
        for pending in self.pending.drain(..self.committed) {
            metrics::observe(&metrics::PROPOSALS, pending.started_at.elapsed());
            self.pending_bytes -= pending.tx.bytes;
            self.applied.push((pending.sequence, pending.tx.changes));
            match pending.tx.origin {
                Origin::Update => waiters.callers.0.push(pending.reply),
                Origin::Batch => waiters.batches.0.push(pending.reply),
            }
            waiters.callers.0.extend(pending.dependents);
        }
        self.committed = 0;

        if self.pending.is_empty() {
            self.rebuild_overlay();
        }
        waiters
    }

    /// Fails the uncommitted transactions with `reason`. Afterwards, transactions are accepted in
    /// `term`, or not at all if it is `None`.
    pub(crate) fn fail_uncommitted(
        &mut self,
        reason: ProposeError,
        term: Option<u64>,
    ) -> FailedWaiters {
        // Keep the previous reason when writes resume, for example after a full disk. Transactions
        // that began earlier are still rejected with it, and a caller that was wrongly told it lost
        // leadership would wait forever for the term to end.
        if term.is_none() || self.term.is_some() {
            self.end_reason = reason.clone();
        }
        self.term = term;
        self.generation += 1;

        let mut replies = Vec::new();
        for pending in self.pending.drain(self.committed..) {
            self.pending_bytes -= pending.tx.bytes;
            replies.push(pending.reply);
            replies.extend(pending.dependents);
        }
        if !replies.is_empty() {
            self.rebuild_overlay();
        }
        FailedWaiters(replies, reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: u64 = 2;

    fn leading() -> Pipeline {
        let mut pipeline = Pipeline::new();
        pipeline.fail_uncommitted(ProposeError::LostLeadership, Some(TERM));
        pipeline
    }

    fn push(pipeline: &mut Pipeline, request_id: u64, bytes: usize) -> Outcome {
        let (_, tx_start) = pipeline.begin(None, 0);
        let submission = Submission {
            request_id,
            term: TERM,
            object_version: 10,
            bytes,
            changes: Arc::from([]),
            origin: Origin::Update,
        };
        pipeline.push(submission, tx_start).unwrap()
    }

    #[test]
    fn entry_commits_only_the_oldest_transaction_and_only_in_its_term() {
        let mut pipeline = leading();
        let _outcomes = [1, 2].map(|id| push(&mut pipeline, id, 0));

        assert!(pipeline.commit(2, TERM).is_none(), "out of order");
        assert!(pipeline.commit(1, TERM + 1).is_none(), "another term");
        assert!(pipeline.commit(1, TERM).is_some());
    }

    #[tokio::test]
    async fn committed_transaction_is_neither_withdrawn_nor_failed() {
        let mut pipeline = leading();
        let mut committed = push(&mut pipeline, 1, 0);
        pipeline.commit(1, TERM).unwrap();
        pipeline.withdraw(1);
        let mut uncommitted = push(&mut pipeline, 2, 0);
        pipeline.withdraw(3);
        assert_eq!(pipeline.pending_tx_count(), 2);

        pipeline
            .fail_uncommitted(ProposeError::LostLeadership, None)
            .wake();
        pipeline.remove_applied().wake();
        committed.wait().await.unwrap();
        assert!(uncommitted.wait().await.is_err());
    }

    #[tokio::test]
    async fn transaction_is_not_acknowledged_if_the_pipeline_goes_away() {
        let mut outcome = push(&mut leading(), 1, 0);
        let error = outcome.wait().await.unwrap_err();
        assert!(matches!(error, StoreError::Propose(ProposeError::Stopped)));
    }

    #[test]
    fn read_fails_if_the_changes_that_it_could_see_have_failed() {
        let mut pipeline = leading();
        let (_, tx_start) = pipeline.begin(None, 0);
        pipeline.fail_uncommitted(ProposeError::LostLeadership, Some(TERM));

        let error = pipeline.outcome_of_pending(tx_start).err();
        assert_eq!(error, Some(ProposeError::NotLeader));
    }

    /// With a repeated version, a stale update would pass for a current one.
    #[test]
    fn object_version_exceeds_those_of_all_earlier_transactions() {
        let mut pipeline = leading();
        let version = |pipeline: &mut Pipeline, last, applied| {
            let position = Position {
                leader_term: Some(TERM),
                commit: last,
                last,
                shortage: None,
            };
            pipeline.begin(Some(position), applied).1.object_version
        };
        assert_eq!(version(&mut pipeline, 8, 5), Some(8));
        assert_eq!(version(&mut pipeline, 5, 8), Some(8));

        // The pending transaction has version 10.
        let _outcome = push(&mut pipeline, 1, 0);
        assert_eq!(version(&mut pipeline, 8, 8), Some(11));
        assert_eq!(version(&mut pipeline, 20, 8), Some(20));
    }

    #[test]
    fn capacity_is_limited_by_count_and_by_size_and_returns_on_every_exit() {
        let mut pipeline = leading();
        let exits: [fn(&mut Pipeline); 3] = [
            |pipeline| pipeline.withdraw(1),
            |pipeline| {
                pipeline
                    .fail_uncommitted(ProposeError::Stopped, None)
                    .wake()
            },
            |pipeline| {
                pipeline.commit(1, TERM).unwrap();
                pipeline.remove_applied().wake();
            },
        ];
        for exit in exits {
            let _outcome = push(&mut pipeline, 1, PENDING_BYTES_MAX);
            assert!(!pipeline.has_capacity());
            exit(&mut pipeline);
            assert!(pipeline.has_capacity());
        }

        for _ in 0..PENDING_MAX {
            let _outcome = push(&mut pipeline, 1, 0);
        }
        assert!(!pipeline.has_capacity());
    }
}
