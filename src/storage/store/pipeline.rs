//! The speculative head: transactions that are proposed but not yet applied, and their writers.
//!
//! A transaction runs on top of everything proposed before it, without waiting for the disk: it sees the
//! overlays of all pending transactions. That is sound because the log keeps the order of the proposals
//! and because they live and die together: when leadership ends, all of them fail at once
//! ([`Store::end_term`]), and whatever of them was committed nevertheless arrives through the ordinary
//! apply path, exactly once. A transaction that found out something and wrote nothing (a refusal, for
//! example) waits for those below it as well: they may never come to be.
//!
//! Lock order: `writer` before `applier` before `head`. `head` is held for a few map operations only,
//! never across a closure, a proposal or the disk. A waiting or cancelled writer holds nothing: a pending
//! transaction belongs to the head alone.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::Store;
use super::batch::OpenBatch;
use super::overlay::{Overlay, TxChange};
use super::proposal::{self, MAX_REQUEST_BYTES, Proposal, ProposeError};
use super::tx::{Mode, Tx};
use crate::api::time;
use crate::storage::StoreError;
use crate::storage::tables::object::Action;

/// Transactions that may be pending at once. Far more than one disk flush can take in, so that the limit
/// shows only when the disk stands still.
pub const PENDING_MAX: usize = 4096;
/// Encoded bytes that may be pending at once, 14 MiB: bounds the memory of a standing disk, and leaves
/// the queue of the raft thread room for one more of the largest.
pub const PENDING_BYTES_MAX: usize = 14 << 20;
/// How long a task that waits for the writer lock may block its thread.
const BLOCK_MAX: Duration = Duration::from_millis(1);

/// What the writer lock protects.
#[derive(Default)]
pub(crate) struct Writer {
    /// The part of a batch that is not proposed yet.
    pub open: Option<OpenBatch>,
}

/// Pending transactions and what they add up to.
pub(crate) struct Head {
    /// The term of leadership, while this member is the signalled leader.
    pub term: Option<u64>,
    /// Rises whenever a term begins or ends. The same one may begin again, after a full disk for example, but
    /// not everything that was pending comes with it.
    reign: u64,
    /// Why there is none, or why the one before has ended.
    ended: ProposeError,
    /// The changes of all pending transactions, and of those in `applied`.
    overlay: Overlay,
    /// What was applied since the last transaction began, with its writer. Taken out of the overlay when the next
    /// one does: until then somebody may be reading a copy, which would have to be kept apart.
    applied: Vec<(u64, Arc<[TxChange]>)>,
    /// In the order of the log.
    pending: VecDeque<Pending>,
    /// How many of them, from the oldest on, are committed and being applied.
    committed: usize,
    pending_bytes: usize,
    next_writer: u64,
}

/// One pending transaction.
struct Pending {
    /// Identifies it in the overlay.
    writer: u64,
    stamp: u64,
    request_id: u64,
    term: u64,
    bytes: usize,
    since: Instant,
    changes: Arc<[TxChange]>,
    reply: oneshot::Sender<Reply>,
    /// Part of a batch, whose owner may be busy with something else when it is applied.
    is_part: bool,
    /// Others that wait for the same: what they found out rests on this transaction.
    followers: Vec<oneshot::Sender<Reply>>,
}

impl Pending {
    fn into_replies(self) -> impl Iterator<Item = oneshot::Sender<Reply>> {
        std::iter::once(self.reply).chain(self.followers)
    }
}

/// Where a transaction began.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub term: Option<u64>,
    pub reign: u64,
    pub stamp: Option<u64>,
}

/// Tells the writer what became of its transaction, and whom to tell next.
pub(crate) struct Reply {
    outcome: Result<(), ProposeError>,
    _others: Others,
}

impl From<Result<(), ProposeError>> for Reply {
    fn from(outcome: Result<(), ProposeError>) -> Reply {
        let _others = Others::default();
        Reply { outcome, _others }
    }
}

/// Writers whose transactions are applied. Whoever drops this tells them.
///
/// The applier wakes only the first writer of a run, and that one the others: a task that is woken by a
/// worker of the runtime goes into that worker's own queue, while each wake-up from outside takes a lock
/// and often a call of the system.
#[derive(Default)]
pub(super) struct Others(Vec<oneshot::Sender<Reply>>);

impl Others {
    /// Tells all of them, those that wait through the first of them. A batch may look much later, so that nobody
    /// may depend on it.
    pub fn tell([mut waiting, parts]: [Vec<oneshot::Sender<Reply>>; 2]) {
        drop(Others(parts));
        let others = waiting.split_off(waiting.len().min(1));
        let Some(first) = waiting.pop() else {
            return;
        };
        let reply = Reply {
            outcome: Ok(()),
            _others: Others(others),
        };
        // If nobody listens any more, dropping the reply tells the others.
        let _ = first.send(reply);
    }
}

impl Drop for Others {
    fn drop(&mut self) {
        for other in self.0.drain(..) {
            // Nobody listens any more if the caller gave up.
            let _ = other.send(Ok(()).into());
        }
    }
}

/// The outcome of a submitted transaction.
#[must_use]
pub(super) struct Outcome(Option<oneshot::Receiver<Reply>>);

impl Outcome {
    fn settled() -> Outcome {
        Outcome(None)
    }

    /// Waits until the transaction is applied or has failed. May be cancelled and called again.
    pub async fn ready(&mut self) -> Result<(), StoreError> {
        let Some(reply) = &mut self.0 else {
            return Ok(());
        };
        let outcome = match reply.await {
            Ok(reply) => reply.outcome,
            // The applier gave up, which ends the process.
            Err(_) => Err(ProposeError::Stopped),
        };
        self.0 = None;
        Ok(outcome?)
    }

    pub async fn wait(mut self) -> Result<(), StoreError> {
        self.ready().await
    }

    /// Waits for what something rests on that wrote nothing itself: if that fails, nothing was done.
    pub async fn wait_below(mut self) -> Result<(), StoreError> {
        match self.ready().await {
            Err(StoreError::Propose(error)) => Err(not_begun(error).into()),
            outcome => outcome,
        }
    }
}

/// The error of a transaction that has not become a proposal: nothing of it can ever happen.
fn not_begun(error: ProposeError) -> ProposeError {
    match error {
        ProposeError::LostLeadership => ProposeError::NotLeader,
        error => error,
    }
}

impl Head {
    /// Why there are no transactions at present.
    fn refusal(&self) -> ProposeError {
        not_begun(self.ended.clone())
    }

    pub fn new() -> Head {
        Head {
            term: None,
            reign: 0,
            ended: ProposeError::LostLeadership,
            overlay: Overlay::default(),
            applied: Vec::new(),
            pending: VecDeque::new(),
            committed: 0,
            pending_bytes: 0,
            next_writer: 1,
        }
    }

    fn has_room(&self) -> bool {
        self.pending.len() < PENDING_MAX && self.pending_bytes < PENDING_BYTES_MAX
    }

    /// Adds the newest transaction; returns its writer number.
    fn push(&mut self, mut pending: Pending) -> u64 {
        let writer = self.next_writer;
        self.next_writer += 1;
        pending.writer = writer;
        self.overlay.apply_all(&pending.changes, writer);
        self.pending_bytes += pending.bytes;
        self.pending.push_back(pending);
        writer
    }

    /// Takes the newest transaction back, if it still is the one with this number.
    fn take_back(&mut self, writer: u64) {
        if self.pending.len() > self.committed
            && let Some(newest) = self.pending.pop_back_if(|newest| newest.writer == writer)
        {
            self.pending_bytes -= newest.bytes;
            self.lay_over();
        }
    }

    /// How many wait for the outcome of a transaction that is not theirs.
    pub fn followers(&self) -> usize {
        let pending = self.pending.iter();
        pending.map(|pending| pending.followers.len()).sum()
    }

    /// Makes the overlay anew.
    fn lay_over(&mut self) {
        self.overlay = Overlay::default();
        self.applied.clear();
        for pending in &self.pending {
            self.overlay.apply_all(&pending.changes, pending.writer);
        }
    }

    /// The changes that an entry commits, if it is the next transaction that was proposed here.
    pub fn commit(&mut self, request_id: u64, term: u64) -> Option<Arc<[TxChange]>> {
        let next = self.pending.get(self.committed)?;
        if next.request_id != request_id || next.term != term {
            return None;
        }
        self.committed += 1;
        Some(next.changes.clone())
    }

    /// Whether transactions wait for their commit.
    pub fn is_waiting(&self) -> bool {
        self.pending.len() > self.committed
    }

    /// The run that held the committed transactions was not written: they wait as before.
    pub fn uncommit(&mut self) {
        self.committed = 0;
    }

    /// Drops the committed transactions, which are applied now. Returns whom to tell: who waits for nothing else,
    /// and the batches.
    pub fn settle(&mut self) -> [Vec<oneshot::Sender<Reply>>; 2] {
        let mut waiting = Vec::with_capacity(self.committed);
        let mut parts = Vec::new();
        for pending in self.pending.drain(..self.committed) {
            self.pending_bytes -= pending.bytes;
            self.applied.push((pending.writer, pending.changes.clone()));
            match pending.is_part {
                true => parts.push(pending.reply),
                false => waiting.push(pending.reply),
            }
            waiting.extend(pending.followers);
        }
        self.committed = 0;
        if self.pending.is_empty() {
            self.lay_over();
        }
        [waiting, parts]
    }

    /// The changes that are not in the state yet.
    fn overlay(&mut self) -> Overlay {
        for (writer, changes) in self.applied.drain(..) {
            self.overlay.prune(&changes, writer);
        }
        self.overlay.clone()
    }

    /// Drops the transactions that wait for their commit. Returns whom to tell.
    fn abandon(&mut self) -> Vec<oneshot::Sender<Reply>> {
        let failed: Vec<Pending> = self.pending.drain(self.committed..).collect();
        if !failed.is_empty() {
            self.lay_over();
        }
        let abandoned = failed.into_iter().flat_map(|pending| {
            self.pending_bytes -= pending.bytes;
            pending.into_replies()
        });
        abandoned.collect()
    }
}

impl Store {
    /// Calls `f` under the writer lock, once there is room among the pending transactions.
    pub(super) async fn in_turn<T>(
        &self,
        f: impl FnOnce(&mut Writer) -> T,
    ) -> Result<T, StoreError> {
        loop {
            self.wait_for_room().await?;
            // Most hold it for microseconds: putting the task to sleep would cost more than its thread's time.
            if let Some(mut writer) = self.inner.writer.try_lock_for(BLOCK_MAX) {
                fail::fail_point!("store::writing");
                return Ok(f(&mut writer));
            }
            tokio::time::sleep(BLOCK_MAX).await;
        }
    }

    /// Waits until nobody holds the writer lock.
    pub async fn writer_free(&self) {
        while self.inner.writer.try_lock_for(BLOCK_MAX).is_none() {
            tokio::time::sleep(BLOCK_MAX * 10).await;
        }
    }

    async fn wait_for_room(&self) -> Result<(), StoreError> {
        // One at a time waits for the applier; the others queue up behind it.
        let mut turn = None;
        loop {
            let room = self.inner.room.notified();
            if self.inner.closed.load(Ordering::Acquire) {
                return Err(StoreError::Closed);
            }
            if self.inner.head.lock().has_room() {
                return Ok(());
            }
            match turn {
                None => turn = Some(self.inner.queue.lock().await),
                Some(_) => room.await,
            }
        }
    }

    /// Starts a transaction on top of the head. The caller holds the writer lock.
    pub(super) fn begin(&self) -> (Tx, Origin) {
        let proposer = self.inner.proposer.read().clone();
        let position = proposer.as_ref().and_then(|proposer| proposer.position());
        let mut head = self.inner.head.lock();
        // The state is loaded under the lock: what is missing in it is still in the overlay.
        let state = self.inner.state.load_full();
        // The index before the one the entry is expected to get. While others are pending
        // that is at least one more than theirs; the log may have grown by other entries, too.
        let stamp = position.map(|position| match head.pending.back() {
            Some(newest) => position.last.max(newest.stamp + 1),
            None => position.last.max(state.applied),
        });
        let origin = Origin {
            term: head.term,
            reign: head.reign,
            stamp,
        };
        let below = head.overlay();
        drop(head);
        let mode = Mode::Propose {
            stamp,
            now: time::now(),
        };
        let tx = Tx::new(state, below, mode);
        (tx, origin)
    }

    /// Proposes a transaction. The caller holds the writer lock, and has since [`Store::begin`] or has
    /// made sure that nobody else proposed in between.
    pub(super) fn submit(
        &self,
        tx: Tx,
        origin: Origin,
        is_part: bool,
    ) -> Result<Outcome, StoreError> {
        if tx.changes().is_empty() {
            return Ok(Outcome::settled());
        }
        let Some(proposer) = self.inner.proposer.read().clone() else {
            self.apply_directly(tx.into_changes())?;
            return Ok(Outcome::settled());
        };
        let bytes = tx.request_bytes();
        if bytes > MAX_REQUEST_BYTES {
            return Err(ProposeError::TooLarge(bytes).into());
        }
        let Some(stamp) = origin.stamp else {
            return Err(ProposeError::Stopped.into());
        };
        let Some(term) = origin.term else {
            return Err(self.inner.head.lock().refusal().into());
        };

        let request_id = self.inner.next_request.fetch_add(1, Ordering::Relaxed) | 1 << 63;
        let changes = tx.into_changes();
        let data = encode(request_id, bytes, &changes);
        let (reply, outcome) = oneshot::channel();
        let writer = {
            let mut head = self.inner.head.lock();
            if head.reign != origin.reign {
                return Err(head.refusal().into());
            }
            head.push(Pending {
                writer: 0,
                stamp,
                request_id,
                term,
                bytes,
                since: Instant::now(),
                changes: changes.into(),
                reply,
                is_part,
                followers: Vec::new(),
            })
        };
        let proposal = Proposal {
            request_id,
            data,
            term,
        };
        // Registered first: the entry may be applied before this call returns.
        if let Err(error) = proposer.propose(proposal) {
            self.inner.head.lock().take_back(writer);
            return Err(not_begun(error).into());
        }
        Ok(Outcome(Some(outcome)))
    }

    /// The outcome of what lies below a transaction that wrote nothing. The caller has held the writer lock
    /// since [`Store::begin`].
    pub(super) fn below(&self, origin: Origin) -> Result<Outcome, StoreError> {
        let mut head = self.inner.head.lock();
        if head.reign != origin.reign {
            return Err(head.refusal().into());
        }
        let Some(newest) = head.pending.back_mut() else {
            return Ok(Outcome::settled());
        };
        let (follower, outcome) = oneshot::channel();
        newest.followers.push(follower);
        Ok(Outcome(Some(outcome)))
    }

    /// How many transactions are pending, and since when the oldest one is.
    pub fn pending(&self) -> (usize, Option<Instant>) {
        let head = self.inner.head.lock();
        let oldest = head.pending.front().map(|pending| pending.since);
        (head.pending.len(), oldest)
    }

    /// This member is the signalled leader of `term` from here on. Called by the applier, in order.
    pub fn begin_term(&self, term: u64) {
        self.fail_pending(ProposeError::LostLeadership, Some(term));
    }

    /// Leadership is over: all pending transactions fail with `why`, their outcome being unknown. Called
    /// by the applier, in order between applies.
    pub fn end_term(&self, why: ProposeError) {
        self.fail_pending(why, None);
    }

    /// Fails everything that is pending and goes over to another term.
    pub(crate) fn fail_pending(&self, why: ProposeError, term: Option<u64>) {
        let failed = {
            let mut head = self.inner.head.lock();
            // That a term begins is not why the one before has ended. Who leads on in it after a full disk and is told
            // that somebody else leads would wait for an end that does not come.
            if term.is_none() || head.term.is_some() {
                head.ended = why.clone();
            }
            head.term = term;
            head.reign += 1;
            head.abandon()
        };
        self.inner.room.notify_one();
        for reply in failed {
            // Nobody listens any more if the caller gave up.
            let _ = reply.send(Err(why.clone()).into());
        }
    }
}

fn encode(request_id: u64, bytes: usize, changes: &[TxChange]) -> Vec<u8> {
    let actions = changes.iter().map(|change| {
        let action: Action = change.change.action;
        (action, change.table(), &change.payload)
    });
    let data = proposal::encode(request_id, bytes, actions);
    debug_assert_eq!(data.len(), bytes);
    data
}
