//! The transactional object store.
//!
//! Reads never block: the apply thread publishes an immutable state after each batch of entries,
//! and a view holds a reference to one. Writers are serialized only while their closure runs and
//! the proposal is queued. The next transaction runs on top of the uncommitted ones (see
//! `pipeline.rs`), so many transactions share one raft log fsync.
//!
//! A *hash marker* is an empty raft entry at which all managers hash their objects, to compare
//! them (see `inspect::state_hash`).

pub(crate) mod apply;
pub(super) mod batch;
mod cache;
pub(super) mod catch_up;
pub(super) mod history;
pub(super) mod load;
mod node_versions;
mod overlay;
mod pipeline;
pub mod proposal;
pub(super) mod read;
pub(crate) mod shortage;
mod source;
pub(crate) mod summary;
pub(super) mod tx;
mod view;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard, RwLock};
use prost::bytes::Bytes;
use tokio::sync::{Notify, mpsc};

use super::db::{Db, DbError};
use super::log::LogPosition;
use super::membership::Membership;
use super::tables::{Table, auxiliary, rows};
use super::watch::{Interest, Registry, Subscription};
use super::{ProposeError, StoreError, metrics};
use crate::api::time;
use apply::{ApplyBatch, CommittedEntry, Payload};
use catch_up::CatchUp;
use history::{ResumeError, ResumedWatch};
use overlay::TxChange;
use pipeline::{Origin, Outcome, Pipeline, Submission, TxStart, not_proposed};
use proposal::{MAX_REQUEST_BYTES, Proposal, Proposer};
use read::State;
use tx::{Mode, ReplayError, Stamp};

pub(crate) use batch::Batch;
pub(crate) use source::Source;
pub(crate) use tx::Guarded;
pub use tx::Tx;
pub use view::ReadTx;

/// Maximum time that an async task blocks its thread on the writer lock.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(1);
/// The approximate capacity of the decoded object cache.
const OBJECT_CACHE_BYTES: usize = 128 << 20;

/// The store of one manager. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pub(super) inner: Arc<Inner>,
}

/// The state shared by all clones of a [`Store`]. Lock order: `writer`, `applier`, `pipeline`.
pub(super) struct Inner {
    /// The newest applied state. Readers take it without a lock.
    state: ArcSwap<State>,
    /// Held while a closure runs and its proposal is queued, but never while awaiting a commit.
    writer: Mutex<Writer>,
    /// Held while the database's rows are written or `state` is replaced.
    applier: Mutex<()>,
    /// Never held across a closure, a proposal or I/O.
    pipeline: Mutex<Pipeline>,
    /// Wakes the writer that is waiting for pipeline capacity.
    capacity_freed: Notify,
    /// Held by the writer that waits on `capacity_freed`, so that others queue behind it.
    capacity_queue: tokio::sync::Mutex<()>,
    /// Budget of the cache of decoded objects.
    cache_bytes: usize,
    proposer: RwLock<Option<Arc<dyn Proposer>>>,
    events: Arc<Registry>,
    /// See [`Store::take_catch_up`].
    catch_up: Mutex<Option<CatchUp>>,
    /// Receives the state at each hash marker.
    marker_states: Mutex<Option<mpsc::Sender<Arc<State>>>>,
    membership: RwLock<Membership>,
    /// The counter from which request IDs are derived. A random start keeps requests of different
    /// runs and members apart.
    next_request: AtomicU64,
    closed: AtomicBool,
}

/// The state guarded by the writer lock.
#[derive(Default)]
struct Writer {
    /// The part of a [`Batch`] that is not proposed yet.
    open: Option<batch::OpenPart>,
}

/// The result of running a transaction closure.
enum TxResult<R, E> {
    /// The closure's changes are proposed. The outcome tells whether they commit.
    Proposed(R, Outcome),
    /// The closure failed or changed nothing. The outcome tells whether the pending changes that it
    /// could read commit.
    Unchanged(Result<R, E>, Outcome),
}

impl Store {
    /// Opens a store with an object cache of 128 MiB.
    pub fn open(db: Arc<Db>) -> Result<Store, StoreError> {
        Store::open_with_cache(db, OBJECT_CACHE_BYTES)
    }

    /// Opens a store. Loads the names and counts of objects, but not the objects themselves.
    pub fn open_with_cache(db: Arc<Db>, cache_bytes: usize) -> Result<Store, StoreError> {
        let state = State::load(&db, cache_bytes)?;
        let membership = rows::read_membership(&state.view)?;
        Ok(Store {
            inner: Arc::new(Inner {
                state: ArcSwap::from_pointee(state),
                pipeline: Mutex::new(Pipeline::new()),
                writer: Mutex::default(),
                capacity_freed: Notify::new(),
                capacity_queue: tokio::sync::Mutex::default(),
                cache_bytes,
                proposer: RwLock::new(None),
                events: Arc::default(),
                catch_up: Mutex::default(),
                marker_states: Mutex::default(),
                applier: Mutex::new(()),
                membership: RwLock::new(membership),
                next_request: AtomicU64::new(rand::random()),
                closed: AtomicBool::new(false),
            }),
        })
    }

    /// Runs `f` on the last applied state. Never blocks writers.
    pub fn view<R>(&self, f: impl FnOnce(&ReadTx) -> R) -> R {
        metrics::time_occasionally(&metrics::VIEWS, || {
            f(&ReadTx::new(self.inner.state.load_full()))
        })
    }

    /// Runs `f` as a transaction and waits until it is committed and applied locally.
    ///
    /// If `f` fails or changes nothing, nothing is written, and its result is returned once all
    /// changes that it could see are committed. `f` must not perform I/O. Dropping the future does
    /// not withdraw the proposal.
    pub async fn update<R, E>(&self, f: impl FnOnce(&mut Tx) -> Result<R, E> + Send) -> Result<R, E>
    where
        R: Send,
        E: From<StoreError> + Send,
    {
        let started_at = Instant::now();
        match self.with_writer(|writer| self.run(writer, f)).await?? {
            TxResult::Proposed(value, mut outcome) => {
                outcome.wait().await?;
                metrics::observe(&metrics::TRANSACTIONS, started_at.elapsed());
                Ok(value)
            }
            TxResult::Unchanged(result, dependencies) => {
                dependencies.wait_read_only().await?;
                result
            }
        }
    }

    /// Runs `f` like [`Store::update`], but discards its changes.
    pub(crate) async fn dry_run<R: Send>(
        &self,
        f: impl FnOnce(&mut Tx) -> R + Send,
    ) -> Result<R, StoreError> {
        self.update(|tx| {
            let start = tx.savepoint();
            let value = f(tx);
            tx.roll_back(&start);
            Ok(value)
        })
        .await
    }

    /// Runs a closure under the writer lock and proposes its changes.
    fn run<R, E: From<StoreError>>(
        &self,
        writer: &mut Writer,
        f: impl FnOnce(&mut Tx) -> Result<R, E>,
    ) -> Result<TxResult<R, E>, StoreError> {
        self.propose_open_part(writer);
        let (mut tx, tx_start) = self.begin();
        match f(&mut tx) {
            Ok(value) if !tx.changes().is_empty() => {
                let outcome = self.submit(tx, tx_start, Origin::Update)?;
                Ok(TxResult::Proposed(value, outcome))
            }
            result => {
                let outcome = self.inner.pipeline.lock().outcome_of_pending(tx_start)?;
                Ok(TxResult::Unchanged(result, outcome))
            }
        }
    }

    /// Waits for pipeline capacity, then calls `f` under the writer lock.
    async fn with_writer<T>(&self, f: impl FnOnce(&mut Writer) -> T) -> Result<T, StoreError> {
        let started_at = Instant::now();
        loop {
            self.wait_for_capacity().await?;
            // The lock is usually held for microseconds, so blocking is cheaper than yielding.
            if let Some(mut writer) = self.inner.writer.try_lock_for(LOCK_WAIT_MAX) {
                metrics::observe(&metrics::LOCK_WAITS, started_at.elapsed());
                fail::fail_point!("store::writing");
                return Ok(metrics::timed(&metrics::LOCK_HOLDS, || f(&mut writer)));
            }
            tokio::time::sleep(LOCK_WAIT_MAX).await;
        }
    }

    /// Waits until the writer lock is free, which shows that no transaction is stuck.
    pub(crate) async fn wait_for_writer_unlocked(&self) {
        while self.inner.writer.try_lock_for(LOCK_WAIT_MAX).is_none() {
            tokio::time::sleep(LOCK_WAIT_MAX * 10).await;
        }
    }

    async fn wait_for_capacity(&self) -> Result<(), StoreError> {
        // Only one caller waits for the notification; the rest queue on the mutex.
        let mut queue_guard = None;
        loop {
            let capacity_freed = self.inner.capacity_freed.notified();
            if self.inner.closed.load(Ordering::Acquire) {
                return Err(StoreError::Closed);
            }
            if self.inner.pipeline.lock().has_capacity() {
                return Ok(());
            }
            match queue_guard {
                None => queue_guard = Some(self.inner.capacity_queue.lock().await),
                Some(_) => capacity_freed.await,
            }
        }
    }

    /// Proposes the unproposed part of a [`Batch`], if there is one.
    fn propose_open_part(&self, writer: &mut Writer) {
        if let Some(part) = writer.open.take() {
            part.propose(self);
        }
    }

    /// Starts a transaction on top of the pending ones. The caller holds the writer lock.
    fn begin(&self) -> (Tx, TxStart) {
        let position = self.proposer().and_then(|proposer| proposer.position());
        let mut pipeline = self.inner.pipeline.lock();
        // Load under the pipeline lock, so that every change is in the state or in the overlay.
        let state = self.inner.state.load_full();
        let (overlay, tx_start) = pipeline.begin(position, state.applied.index);
        drop(pipeline);

        let stamp = tx_start.object_version.map(|version| Stamp {
            version,
            now: time::now(),
            shortage: position.and_then(|position| position.shortage),
        });
        (Tx::new(state, overlay, Mode::Propose(stamp)), tx_start)
    }

    /// Proposes a transaction. The caller holds the writer lock and guarantees that nothing else
    /// was proposed since [`Store::begin`].
    fn submit(&self, tx: Tx, tx_start: TxStart, origin: Origin) -> Result<Outcome, StoreError> {
        if tx.changes().is_empty() {
            return Ok(Outcome::completed());
        }

        // A store without raft, as in offline tools, applies the changes itself.
        let Some(proposer) = self.proposer() else {
            self.apply_directly(tx.into_changes())?;
            return Ok(Outcome::completed());
        };

        // The proposal must fit into a log entry, and the transaction must have begun on a leader.
        let bytes = tx.request_bytes();
        if bytes > MAX_REQUEST_BYTES {
            return Err(ProposeError::TooLarge(bytes).into());
        }
        let object_version = tx_start.object_version.ok_or(ProposeError::NotLeader)?;
        let Some(term) = tx_start.term else {
            return Err(self.inner.pipeline.lock().rejection().into());
        };

        // The top bit gives every ID the same encoded length, which `bytes` assumes.
        let request_id = self.inner.next_request.fetch_add(1, Ordering::Relaxed) | 1 << 63;
        let data = tx.encode(request_id);
        let changes = tx.into_changes().into();
        let submission = Submission {
            request_id,
            term,
            object_version,
            bytes,
            changes,
            origin,
        };

        // Push before proposing, because the entry may be applied before `propose` returns.
        let outcome = self.inner.pipeline.lock().push(submission, tx_start)?;
        let proposal = Proposal {
            request_id,
            data,
            term,
        };
        if let Err(error) = proposer.propose(proposal) {
            self.inner.pipeline.lock().withdraw(request_id);
            return Err(not_proposed(error).into());
        }
        Ok(outcome)
    }

    #[cfg(test)]
    pub(crate) fn pending_tx_count(&self) -> usize {
        self.inner.pipeline.lock().pending_tx_count()
    }

    /// Returns the number of read-only or failed transactions that wait for a pending one.
    #[cfg(test)]
    pub(crate) fn dependent_tx_count(&self) -> usize {
        self.inner.pipeline.lock().dependent_tx_count()
    }

    /// Starts accepting transactions in `term`. Called by the apply thread, in log order.
    pub(crate) fn begin_term(&self, term: u64) {
        self.fail_pending(ProposeError::LostLeadership, Some(term));
    }

    /// Stops accepting transactions and fails the pending ones with `reason`; they may still
    /// commit. Called by the apply thread, in log order.
    pub(crate) fn end_term(&self, reason: ProposeError) {
        self.fail_pending(reason, None);
    }

    fn fail_pending(&self, reason: ProposeError, term: Option<u64>) {
        let waiters = self.inner.pipeline.lock().fail_uncommitted(reason, term);
        self.inner.capacity_freed.notify_one();
        waiters.wake();
    }

    /// Applies committed entries in order, skipping those already applied. Only the apply thread
    /// may call this.
    ///
    /// An error means that the database could not be read or written. The same entries may then be
    /// retried, even after leadership is lost.
    pub fn apply(&self, entries: Vec<CommittedEntry>) -> Result<(), StoreError> {
        let _applier = self.lock_applier();
        let result = metrics::timed(&metrics::APPLIES, || self.apply_entries(entries));
        if result.is_err() {
            self.inner.pipeline.lock().uncommit();
        }
        result
    }

    fn apply_entries(&self, entries: Vec<CommittedEntry>) -> Result<(), StoreError> {
        let mut batch = ApplyBatch::new(self.inner.state.load_full());
        for entry in entries {
            let index = entry.index;
            let term = entry.term;
            if index <= batch.applied.index {
                continue;
            }

            let mut is_hash_marker = false;
            match entry.payload {
                Payload::Membership(membership) => batch.membership = Some(membership),
                Payload::Request(data) if !data.is_empty() => {
                    self.apply_request(&mut batch, index, term, data)?;
                }
                // Every empty entry is a hash marker, except the first entry of a raft term.
                Payload::Empty | Payload::Request(_) => is_hash_marker = term == batch.applied.term,
            }
            batch.applied = LogPosition { index, term };

            // All managers must hash the state at exactly this index, so the batch ends here.
            if is_hash_marker {
                self.write_and_publish(batch)?;
                if let Some(marker_states) = &*self.inner.marker_states.lock() {
                    // Skip this marker if the previous one is still queued.
                    let _ = marker_states.try_send(self.inner.state.load_full());
                }
                batch = ApplyBatch::new(self.inner.state.load_full());
            }
        }
        self.write_and_publish(batch)
    }

    /// Applies changes without a log, for a store that has no proposer.
    fn apply_directly(&self, changes: Vec<TxChange>) -> Result<(), StoreError> {
        let _applier = self.lock_applier();
        let mut batch = ApplyBatch::new(self.inner.state.load_full());
        batch.applied.index += 1;
        batch.add_entry(batch.applied.index, changes.into());
        self.write_and_publish(batch)
    }

    fn apply_request(
        &self,
        batch: &mut ApplyBatch,
        index: u64,
        term: u64,
        data: Bytes,
    ) -> Result<(), StoreError> {
        // An entry that this store proposed needs no decoding, because the pipeline has its changes.
        let id = proposal::id_of(&data).unwrap_or_default();
        let prepared = self.inner.pipeline.lock().commit(id, term);
        if let Some(changes) = prepared {
            batch.add_entry(index, changes);
            batch.has_local_proposals = true;
            return Ok(());
        }

        let request = match proposal::decode(data) {
            Ok(request) => request,
            Err(error) => {
                batch.discard(index, &error);
                return Ok(());
            }
        };

        // Another leader's entry invalidates the pending transactions, which did not see it.
        if self.inner.pipeline.lock().has_uncommitted() {
            self.end_term(ProposeError::LostLeadership);
        }

        // An invalid entry is invalid on every manager, and is discarded. A disk error is local, so
        // discarding the entry would make this replica diverge.
        match batch.replay(index, request) {
            Ok(()) => {}
            Err(ReplayError::Store(error @ StoreError::Disk(..))) => return Err(error),
            Err(error) => batch.discard(index, &error),
        }
        Ok(())
    }

    /// Writes a batch, publishes its state and events, and wakes the waiting callers.
    fn write_and_publish(&self, mut batch: ApplyBatch) -> Result<(), StoreError> {
        let state = batch.write()?;
        if let Some(membership) = batch.membership.take() {
            *self.inner.membership.write() = membership;
        }
        self.inner.state.store(Arc::new(state));
        batch.publish_events(&self.inner.events);

        // Callers are woken last, so that they can read their own writes.
        if batch.has_local_proposals {
            let waiters = self.inner.pipeline.lock().remove_applied();
            self.inner.capacity_freed.notify_one();
            waiters.wake();
        }
        Ok(())
    }

    /// Keeps entries from being applied until the guard is dropped.
    pub(super) fn lock_applier(&self) -> MutexGuard<'_, ()> {
        self.inner.applier.lock()
    }

    /// Switches to the database of an installed snapshot and returns its membership. The caller
    /// holds [`Store::lock_applier`].
    ///
    /// Existing views keep the old database, which is removed when the last one is dropped.
    /// All subscriptions end, because a snapshot does not contain the changes that led to it.
    pub(super) fn replace_database(
        &self,
        db: &Arc<Db>,
        created: catch_up::KeptChanges,
    ) -> Result<Membership, StoreError> {
        let old = self.inner.state.load_full();
        let new = Arc::new(State::load(db, self.inner.cache_bytes)?);
        let membership = rows::read_membership(&new.view)?;

        // The snapshot may be the cure for a damaged database, which must not keep it out.
        match CatchUp::between(&old, &new, created) {
            Ok(catch_up) => {
                let mut stored = self.inner.catch_up.lock();
                *stored = Some(catch_up.after(stored.take()));
            }
            Err(error) => tracing::warn!(%error, "cannot list the changes of a snapshot"),
        }

        // Only followers install snapshots, so any pending transaction has lost its leader.
        self.end_term(ProposeError::LostLeadership);
        *self.inner.membership.write() = membership.clone();
        self.inner.state.store(new.clone());
        self.inner.events.end_at_snapshot(new.applied.index);
        old.view.db().remove_when_closed();
        Ok(membership)
    }

    /// Returns the differences that snapshots have made since the last call, if any was installed.
    pub(crate) fn take_catch_up(&self) -> Option<CatchUp> {
        self.inner.catch_up.lock().take()
    }

    /// Moves later views to a new RocksDB snapshot, so that compaction can drop overwritten rows.
    pub(super) fn refresh_view(&self) {
        let _applier = self.lock_applier();
        let state = self.inner.state.load_full();
        let next = state.next(state.applied, state.summary.clone());
        self.inner.state.store(Arc::new(next));
    }

    /// Returns the membership at the applied index.
    pub fn membership(&self) -> Membership {
        self.inner.membership.read().clone()
    }

    /// Returns the indexes of the latest committed entries that were discarded as invalid.
    pub(crate) fn discarded_indexes(&self) -> Result<Vec<u64>, StoreError> {
        Ok(auxiliary::read_discarded_indexes(&self.db().view())?.0)
    }

    /// Starts a batch; see [`Batch`].
    pub fn batch(&self) -> Batch {
        Batch::new(self.clone())
    }

    /// Subscribes to future changes that match any of `interests`.
    pub fn watch(&self, interests: &[Interest]) -> Subscription {
        self.inner.events.subscribe(interests)
    }

    /// Subscribes to matching changes after index `version`. Fails if that index is compacted or
    /// not yet committed.
    pub(crate) async fn watch_from(
        &self,
        version: u64,
        interests: &[Interest],
    ) -> Result<ResumedWatch, ResumeError> {
        ResumedWatch::start(self, version, interests).await
    }

    /// Runs `f` on a view and subscribes to exactly the changes that follow it.
    pub(crate) fn view_and_watch<R>(
        &self,
        interests: &[Interest],
        f: impl FnOnce(&ReadTx) -> R,
    ) -> (R, Subscription) {
        // Events are published after their state, so subscribing first misses nothing.
        let mut subscription = self.watch(interests);
        let view = ReadTx::new(self.inner.state.load_full());
        subscription.skip_through(view.applied());
        (f(&view), subscription)
    }

    /// Returns the number of objects in a table, in constant time.
    pub fn len(&self, table: Table) -> u64 {
        self.inner.state.load().summary.count(table)
    }

    /// Returns the number and estimated total size of cached objects.
    pub fn cached_objects(&self) -> (usize, usize) {
        self.inner.state.load().cache.usage()
    }

    /// Returns the number of objects read so far. Tests use it as a cost that is the same on every
    /// machine.
    #[cfg(test)]
    pub(crate) fn object_reads(&self) -> u64 {
        let state = self.inner.state.load();
        state.cache.lookups.load(Ordering::Relaxed)
    }

    /// Returns the memory that RocksDB's block cache uses.
    pub(crate) fn block_cache_bytes(&self) -> usize {
        self.db().block_cache_bytes()
    }

    /// Returns the memory that RocksDB's memtables use.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        self.db().memtable_bytes()
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.inner.state.load().applied.index
    }

    /// Returns the active database. Unlike a view, it does not keep deleted rows alive.
    pub(crate) fn db(&self) -> Arc<Db> {
        self.inner.state.load().view.db().clone()
    }

    /// Creates a checkpoint in the new directory `target`. It includes every applied entry.
    pub fn checkpoint(&self, target: &Path) -> Result<(), DbError> {
        let db = self.db();
        db.sync_wal()?;
        db.checkpoint(target)
    }

    /// Records that a snapshot install is complete. Call it once the raft log is durably reset.
    pub fn finish_install(&self) -> Result<(), StoreError> {
        Ok(self.db().finish_install()?)
    }

    /// Makes everything that was applied so far durable.
    pub fn sync(&self) -> Result<(), StoreError> {
        Ok(self.db().sync_wal()?)
    }

    /// Writes everything that was applied so far to table files, so that it needs no WAL.
    pub fn flush(&self) -> Result<(), StoreError> {
        Ok(self.db().flush()?)
    }

    /// Compacts the database if worthwhile and returns whether it did. Blocks.
    pub(crate) fn reclaim_space(&self, cancelled: &dyn Fn() -> bool) -> Result<bool, StoreError> {
        Ok(self.db().reclaim_space(cancelled)?)
    }

    /// Sets the proposer. Without one, as in offline tools, transactions are applied directly and
    /// object versions are neither set nor checked.
    pub(crate) fn set_proposer(&self, proposer: Arc<dyn Proposer>) {
        *self.inner.proposer.write() = Some(proposer);
    }

    fn proposer(&self) -> Option<Arc<dyn Proposer>> {
        self.inner.proposer.read().clone()
    }

    /// Ends all subscriptions, fails pending transactions and rejects new ones.
    pub fn close(&self) {
        self.inner.closed.store(true, Ordering::Release);
        self.end_term(ProposeError::Stopped);
        self.inner.events.close();
        *self.inner.marker_states.lock() = None;
    }

    /// Proposes a hash marker. Fails unless this manager is the leader.
    pub(crate) fn propose_hash_marker(&self) -> Result<(), ProposeError> {
        let proposer = self.proposer().ok_or(ProposeError::Stopped)?;
        let term = self.inner.pipeline.lock().term();
        proposer.propose(Proposal {
            request_id: 0,
            data: Vec::new(),
            term: term.ok_or(ProposeError::NotLeader)?,
        })
    }

    /// Subscribes to the state at each hash marker, replacing any previous subscriber. A marker is
    /// skipped if the previous state has not been received yet.
    pub(super) fn marker_states(&self) -> mpsc::Receiver<Arc<State>> {
        let (sender, receiver) = mpsc::channel(1);
        *self.inner.marker_states.lock() = Some(sender);
        receiver
    }
}
