//! Transaction pipelining: the transactions that are proposed but not yet applied.
//!
//! A transaction sees the changes of all pending ones without waiting for their commit. This is
//! sound because the log preserves proposal order and all pending transactions fail together when
//! leadership ends ([`Store::end_term`]). Any that commit anyway are applied exactly once through
//! the normal replay path. A read-only or failed transaction also waits for the pending ones, since
//! its result may depend on changes that never commit.
//!
//! Lock order: `writer`, `applier`, `pipeline`. `pipeline` is never held across a closure, a
//! proposal or I/O. The pipeline owns pending transactions, so a waiting or cancelled caller holds
//! no locks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::overlay::{Overlay, TxChange};
use super::proposal::{self, MAX_REQUEST_BYTES, Proposal};
use super::tx::{Mode, Stamp, Tx};
use super::{Store, Writer};
use crate::api::time;
use crate::storage::metrics;
use crate::storage::{ProposeError, StoreError};

/// Maximum number of pending transactions. Reached only when the disk stalls.
pub const PENDING_MAX: usize = 4096;
/// Maximum encoded size of pending transactions. Bounds memory during a disk stall and leaves
/// capacity in the raft thread's queue for one more maximum-size request.
pub const PENDING_BYTES_MAX: usize = 14 << 20;
/// Maximum time that an async task blocks its thread on the writer lock.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(1);

/// The pending transactions and their combined changes.
pub(crate) struct Pipeline {
    /// The current raft term, while this member is the leader and has applied its whole log.
    pub term: Option<u64>,
    /// Incremented by each `fail_pending`. Comparing `term` is not enough: writes can resume in the
    /// same raft term, for example after a full disk, without the pending transactions.
    generation: u64,
    /// The reason why the store last stopped accepting transactions.
    end_reason: ProposeError,
    /// The changes of all pending transactions, and of those in `applied`.
    overlay: Arc<Overlay>,
    /// Applied transactions still in the overlay. They are pruned when the next transaction begins,
    /// because pruning while a clone is in use would force a copy.
    applied: Vec<(u64, Arc<[TxChange]>)>,
    /// In log order.
    pending: VecDeque<PendingTx>,
    /// The number of leading `pending` entries that are committed and being applied.
    committed: usize,
    pending_bytes: usize,
    next_sequence: u64,
}

/// One pending transaction.
struct PendingTx {
    /// The sequence number that identifies its overlay entries.
    sequence: u64,
    object_version: u64,
    request_id: u64,
    term: u64,
    bytes: usize,
    started_at: Instant,
    changes: Arc<[TxChange]>,
    reply: oneshot::Sender<Reply>,
    /// True if a `Batch` proposed it. A batch may poll for the reply only much later.
    is_batch_part: bool,
    /// Read-only or failed transactions whose result depends on this one.
    dependents: Vec<oneshot::Sender<Reply>>,
}

/// The leadership state and object version with which a transaction began.
#[derive(Clone, Copy)]
pub(super) struct TxStart {
    pub term: Option<u64>,
    pub generation: u64,
    pub object_version: Option<u64>,
}

/// A transaction's outcome, with further callers to wake when it is dropped.
pub(crate) struct Reply {
    outcome: Result<(), ProposeError>,
    _wake: WakeList,
}

impl From<Result<(), ProposeError>> for Reply {
    fn from(outcome: Result<(), ProposeError>) -> Reply {
        let _wake = WakeList::default();
        Reply { outcome, _wake }
    }
}

/// Callers whose transactions are applied. Dropping the list wakes them.
///
/// The applier (the apply thread) wakes only the first caller, which wakes the rest. A wakeup from
/// a runtime worker uses its local queue, while one from another thread takes a lock and often a
/// system call.
#[derive(Default)]
pub(super) struct WakeList(Vec<oneshot::Sender<Reply>>);

impl WakeList {
    /// Wakes all callers. Batch parts are woken directly, because a batch may not poll until much
    /// later and must not delay others.
    pub fn wake([mut waiting, parts]: [Vec<oneshot::Sender<Reply>>; 2]) {
        drop(WakeList(parts));
        let others = waiting.split_off(waiting.len().min(1));
        let Some(first) = waiting.pop() else {
            return;
        };
        let reply = Reply {
            outcome: Ok(()),
            _wake: WakeList(others),
        };
        // If the receiver is gone, dropping the reply wakes the rest.
        let _ = first.send(reply);
    }
}

impl Drop for WakeList {
    fn drop(&mut self) {
        for other in self.0.drain(..) {
            // The caller may have been cancelled.
            let _ = other.send(Ok(()).into());
        }
    }
}

/// The future outcome of a submitted transaction; `None` if there is nothing to wait for.
#[must_use]
pub(super) struct Outcome(Option<oneshot::Receiver<Reply>>);

impl Outcome {
    fn completed() -> Outcome {
        Outcome(None)
    }

    /// Waits until the transaction is applied or fails. Cancel-safe.
    pub async fn wait(&mut self) -> Result<(), StoreError> {
        let Some(reply) = &mut self.0 else {
            return Ok(());
        };
        let outcome = match reply.await {
            Ok(reply) => reply.outcome,
            // The applier has stopped, which terminates the process.
            Err(_) => Err(ProposeError::Stopped),
        };
        self.0 = None;
        Ok(outcome?)
    }

    /// Waits on behalf of a transaction that wrote nothing, so a failure is safe to retry.
    pub async fn wait_read_only(mut self) -> Result<(), StoreError> {
        match self.wait().await {
            Err(StoreError::Propose(error)) => Err(not_proposed(error).into()),
            outcome => outcome,
        }
    }
}

/// Turns `LostLeadership` (outcome unknown) into `NotLeader`, for a transaction never proposed.
fn not_proposed(error: ProposeError) -> ProposeError {
    match error {
        ProposeError::LostLeadership => ProposeError::NotLeader,
        error => error,
    }
}

impl Pipeline {
    /// Returns the error with which new transactions are rejected.
    fn rejection(&self) -> ProposeError {
        not_proposed(self.end_reason.clone())
    }

    pub fn new() -> Pipeline {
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

    fn has_capacity(&self) -> bool {
        self.pending.len() < PENDING_MAX && self.pending_bytes < PENDING_BYTES_MAX
    }

    /// Appends a transaction and returns its sequence number.
    fn push(&mut self, mut pending: PendingTx) -> u64 {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        pending.sequence = sequence;
        Arc::make_mut(&mut self.overlay).apply_all(&pending.changes, sequence);
        self.pending_bytes += pending.bytes;
        self.pending.push_back(pending);
        sequence
    }

    /// Removes the newest transaction if it has this sequence number and is uncommitted.
    fn withdraw(&mut self, sequence: u64) {
        if self.pending.len() > self.committed
            && let Some(newest) = self
                .pending
                .pop_back_if(|newest| newest.sequence == sequence)
        {
            self.pending_bytes -= newest.bytes;
            self.rebuild_overlay();
        }
    }

    /// Counts the callers that wait on another transaction.
    #[cfg(test)]
    pub fn dependent_tx_count(&self) -> usize {
        let pending = self.pending.iter();
        pending.map(|pending| pending.dependents.len()).sum()
    }

    fn rebuild_overlay(&mut self) {
        self.overlay = Arc::default();
        self.applied.clear();
        for pending in &self.pending {
            Arc::make_mut(&mut self.overlay).apply_all(&pending.changes, pending.sequence);
        }
    }

    /// Marks the oldest uncommitted transaction committed and returns its changes, if it has this
    /// request ID and term.
    pub fn commit(&mut self, request_id: u64, term: u64) -> Option<Arc<[TxChange]>> {
        let next = self.pending.get(self.committed)?;
        if next.request_id != request_id || next.term != term {
            return None;
        }
        self.committed += 1;
        Some(next.changes.clone())
    }

    pub fn has_uncommitted(&self) -> bool {
        self.pending.len() > self.committed
    }

    /// Undoes `commit` after a failed database write, so that the entries can be applied again.
    pub fn uncommit(&mut self) {
        self.committed = 0;
    }

    /// Removes the applied transactions. Returns the senders for waiting callers and for batch
    /// parts.
    pub fn remove_applied(&mut self) -> [Vec<oneshot::Sender<Reply>>; 2] {
        let mut waiting = Vec::with_capacity(self.committed);
        let mut parts = Vec::new();
        for pending in self.pending.drain(..self.committed) {
            metrics::observe(&metrics::PROPOSALS, pending.started_at.elapsed());
            self.pending_bytes -= pending.bytes;
            self.applied
                .push((pending.sequence, pending.changes.clone()));
            if pending.is_batch_part {
                parts.push(pending.reply)
            } else {
                waiting.push(pending.reply)
            }
            waiting.extend(pending.dependents);
        }
        self.committed = 0;
        if self.pending.is_empty() {
            self.rebuild_overlay();
        }
        [waiting, parts]
    }

    /// Returns the changes that are not yet in the published state.
    fn overlay(&mut self) -> Arc<Overlay> {
        for (sequence, changes) in self.applied.drain(..) {
            Arc::make_mut(&mut self.overlay).prune(&changes, sequence);
        }
        self.overlay.clone()
    }

    /// Removes the uncommitted transactions and returns their senders.
    fn abandon(&mut self) -> Vec<oneshot::Sender<Reply>> {
        let failed: Vec<PendingTx> = self.pending.drain(self.committed..).collect();
        if !failed.is_empty() {
            self.rebuild_overlay();
        }
        let abandoned = failed.into_iter().flat_map(|pending| {
            self.pending_bytes -= pending.bytes;
            std::iter::once(pending.reply).chain(pending.dependents)
        });
        abandoned.collect()
    }
}

impl Store {
    /// Waits for pipeline capacity, then calls `f` under the writer lock.
    pub(super) async fn with_writer<T>(
        &self,
        f: impl FnOnce(&mut Writer) -> T,
    ) -> Result<T, StoreError> {
        loop {
            self.wait_for_capacity().await?;
            // The lock is usually held for microseconds, so blocking is cheaper than yielding.
            if let Some(mut writer) = self.inner.writer.try_lock_for(LOCK_WAIT_MAX) {
                fail::fail_point!("store::writing");
                return Ok(metrics::timed(&metrics::LOCK_HOLDS, || f(&mut writer)));
            }
            tokio::time::sleep(LOCK_WAIT_MAX).await;
        }
    }

    pub(crate) async fn wait_for_writer_unlocked(&self) {
        while self.inner.writer.try_lock_for(LOCK_WAIT_MAX).is_none() {
            tokio::time::sleep(LOCK_WAIT_MAX * 10).await;
        }
    }

    async fn wait_for_capacity(&self) -> Result<(), StoreError> {
        // Only one caller waits for the notification; the rest queue on the mutex.
        let mut queue_guard = None;
        loop {
            let capacity = self.inner.capacity.notified();
            if self.inner.closed.load(Ordering::Acquire) {
                return Err(StoreError::Closed);
            }
            if self.inner.pipeline.lock().has_capacity() {
                return Ok(());
            }
            match queue_guard {
                None => queue_guard = Some(self.inner.queue.lock().await),
                Some(_) => capacity.await,
            }
        }
    }

    /// Starts a transaction on top of the pending ones. The caller holds the writer lock.
    pub(super) fn begin(&self) -> (Tx, TxStart) {
        let proposer = self.inner.proposer.read().clone();
        let position = proposer.as_ref().and_then(|proposer| proposer.position());
        let mut pipeline = self.inner.pipeline.lock();
        // Load the state under the lock, so that every change is in either it or the overlay.
        let state = self.inner.state.load_full();
        // Objects are versioned with the index preceding the entry's expected index. The version
        // must exceed that of every pending transaction, and the log may also have grown by other
        // entries.
        let object_version = position.map(|position| match pipeline.pending.back() {
            Some(newest) => position.last.max(newest.object_version + 1),
            None => position.last.max(state.applied),
        });
        let tx_start = TxStart {
            term: pipeline.term,
            generation: pipeline.generation,
            object_version,
        };
        let overlay = pipeline.overlay();
        drop(pipeline);
        let now = time::now();
        let stamp = object_version.map(|version| Stamp { version, now });
        (Tx::new(state, overlay, Mode::Propose(stamp)), tx_start)
    }

    /// Proposes a transaction. The caller holds the writer lock and guarantees that nothing else
    /// was proposed since [`Store::begin`].
    pub(super) fn submit(
        &self,
        tx: Tx,
        tx_start: TxStart,
        is_batch_part: bool,
    ) -> Result<Outcome, StoreError> {
        if tx.changes().is_empty() {
            return Ok(Outcome::completed());
        }
        let Some(proposer) = self.inner.proposer.read().clone() else {
            self.apply_directly(tx.into_changes())?;
            return Ok(Outcome::completed());
        };
        let bytes = tx.request_bytes();
        if bytes > MAX_REQUEST_BYTES {
            return Err(ProposeError::TooLarge(bytes).into());
        }
        let Some(object_version) = tx_start.object_version else {
            return Err(ProposeError::Stopped.into());
        };
        let Some(term) = tx_start.term else {
            return Err(self.inner.pipeline.lock().rejection().into());
        };

        // The top bit gives every ID the same encoded length, which `bytes` assumes.
        let request_id = self.inner.next_request.fetch_add(1, Ordering::Relaxed) | 1 << 63;
        let changes = tx.into_changes();
        let data = encode(request_id, bytes, &changes);
        let (reply, outcome) = oneshot::channel();
        let sequence = {
            let mut pipeline = self.inner.pipeline.lock();
            if pipeline.generation != tx_start.generation {
                return Err(pipeline.rejection().into());
            }
            pipeline.push(PendingTx {
                sequence: 0,
                object_version,
                request_id,
                term,
                bytes,
                started_at: Instant::now(),
                changes: changes.into(),
                reply,
                is_batch_part,
                dependents: Vec::new(),
            })
        };
        let proposal = Proposal {
            request_id,
            data,
            term,
        };
        // The transaction was pushed first, because the entry may be applied before this call
        // returns.
        if let Err(error) = proposer.propose(proposal) {
            self.inner.pipeline.lock().withdraw(sequence);
            return Err(not_proposed(error).into());
        }
        Ok(Outcome(Some(outcome)))
    }

    /// Returns the outcome of the pending transactions that a read-only transaction could see. The
    /// caller has held the writer lock since [`Store::begin`].
    pub(super) fn outcome_of_pending(&self, tx_start: TxStart) -> Result<Outcome, StoreError> {
        let mut pipeline = self.inner.pipeline.lock();
        if pipeline.generation != tx_start.generation {
            return Err(pipeline.rejection().into());
        }
        let Some(newest) = pipeline.pending.back_mut() else {
            return Ok(Outcome::completed());
        };
        let (dependent, outcome) = oneshot::channel();
        newest.dependents.push(dependent);
        Ok(Outcome(Some(outcome)))
    }

    /// Returns the number of pending transactions and the start time of the oldest.
    pub fn pending(&self) -> (usize, Option<Instant>) {
        let pipeline = self.inner.pipeline.lock();
        let oldest = pipeline.pending.front().map(|pending| pending.started_at);
        (pipeline.pending.len(), oldest)
    }

    /// Starts accepting transactions in `term`. Called by the applier, in log order.
    pub(crate) fn begin_term(&self, term: u64) {
        self.fail_pending(ProposeError::LostLeadership, Some(term));
    }

    /// Stops accepting transactions and fails the pending ones with `reason`; they may still
    /// commit. Called by the applier, in log order.
    pub(crate) fn end_term(&self, reason: ProposeError) {
        self.fail_pending(reason, None);
    }

    /// Fails all uncommitted transactions and sets the term.
    pub(crate) fn fail_pending(&self, reason: ProposeError, term: Option<u64>) {
        let failed = {
            let mut pipeline = self.inner.pipeline.lock();
            // Keep the previous reason when a term resumes, for example after a full disk. A caller
            // that was wrongly told it lost leadership would wait forever for the term to end.
            if term.is_none() || pipeline.term.is_some() {
                pipeline.end_reason = reason.clone();
            }
            pipeline.term = term;
            pipeline.generation += 1;
            pipeline.abandon()
        };
        self.inner.capacity.notify_one();
        for reply in failed {
            // The caller may have been cancelled.
            let _ = reply.send(Err(reason.clone()).into());
        }
    }
}

fn encode(request_id: u64, bytes: usize, changes: &[TxChange]) -> Vec<u8> {
    let actions = changes
        .iter()
        .map(|change| (change.change.action, change.table(), &change.payload));
    let data = proposal::encode(request_id, bytes, actions);
    debug_assert_eq!(data.len(), bytes);
    data
}
