//! The transactional object store.
//!
//! Reads never block: the apply thread publishes an immutable state after each batch of entries,
//! and a view holds a reference to one. Writers are serialized only while their closure runs and
//! the proposal is queued. The next transaction runs on top of the uncommitted ones (see
//! `pipeline.rs`), so many transactions share one raft log fsync.

pub(crate) mod apply;
pub(super) mod batch;
mod cache;
pub(super) mod history;
mod overlay;
mod pipeline;
pub mod proposal;
pub(super) mod read;
pub(crate) mod summary;
mod tx;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc};

use super::crypto::seal::DekRing;
use super::db::{Db, DbError};
use super::tables::upgrade::upgrade;
use super::tables::{By, rows};
use crate::api::types::{Task, TaskState};

use super::membership::Membership;
use super::tables::digest::TaskCounts;
use super::tables::object::{StoreObject, Table};
use super::watch::events::{Interest, Registry, Subscription};
use super::{ProposeError, StoreError, metrics};
use overlay::Overlay;
use pipeline::{Outcome, Pipeline};
use proposal::{Proposal, Proposer};
use read::{Reader, State};

pub(crate) use batch::Batch;
pub(crate) use tx::Tx;

/// The store's memory limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreOptions {
    /// Approximate capacity of the decoded object cache.
    pub object_cache_bytes: usize,
}

impl Default for StoreOptions {
    fn default() -> StoreOptions {
        StoreOptions {
            object_cache_bytes: 128 << 20,
        }
    }
}

/// The store of one manager. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pub(super) inner: Arc<Inner>,
}

/// The state at a marker: an empty raft entry at which all managers hash their objects.
pub struct MarkerState(pub(super) Arc<State>);

/// The state shared by all clones of a [`Store`].
pub(super) struct Inner {
    /// The newest applied state. Readers take it without a lock.
    pub state: ArcSwap<State>,
    pub pipeline: Mutex<Pipeline>,
    /// Held while a closure runs and its proposal is queued, but never while awaiting a commit.
    pub writer: Mutex<Writer>,
    /// Wakes the writer that is waiting for pipeline capacity.
    pub capacity: Notify,
    /// Held by the writer that waits on `capacity`, so that others queue behind it.
    pub queue: tokio::sync::Mutex<()>,
    /// Budget of the cache of decoded objects.
    pub cache_bytes: usize,
    pub proposer: RwLock<Option<Arc<dyn Proposer>>>,
    pub events: Arc<Registry>,
    /// Receives the state at each marker; see `MarkerState`.
    pub marker_states: Mutex<Option<mpsc::Sender<MarkerState>>>,
    /// Held while entries are applied.
    pub applier: Mutex<()>,
    pub membership: RwLock<Membership>,
    /// The counter from which request IDs are derived. A random start keeps requests of different
    /// runs and members apart.
    pub next_request: AtomicU64,
    pub closed: AtomicBool,
}

/// The state guarded by the writer lock.
#[derive(Default)]
pub(super) struct Writer {
    /// The part of a batch that is not proposed yet.
    open: Option<batch::OpenPart>,
}

/// The result of running a transaction closure.
enum TxResult<R, E> {
    /// Its changes are proposed.
    Proposed(R, Outcome),
    /// It failed or changed nothing, but may have read uncommitted changes.
    Unchanged(Result<R, E>, Outcome),
}

/// A consistent, immutable view.
#[derive(Clone)]
pub struct ReadTx {
    state: Arc<State>,
    /// Always empty, because a view shows only applied changes.
    overlay: Overlay,
}

impl ReadTx {
    fn new(state: Arc<State>) -> ReadTx {
        ReadTx {
            state,
            overlay: Overlay::default(),
        }
    }

    fn reader(&self) -> Reader<'_> {
        Reader {
            state: &self.state,
            overlays: [&self.overlay; 2],
        }
    }

    pub fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError> {
        metrics::time_occasionally(&metrics::LOOKUPS, || self.reader().get_as(id))
    }

    /// Returns the matching objects in index order, without duplicates.
    pub fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError> {
        self.reader().find(&by)
    }

    /// Streams the results of [`ReadTx::find`] to `f` without collecting them in memory.
    pub fn each<T: StoreObject>(
        &self,
        by: By,
        mut f: impl FnMut(&Arc<T>),
    ) -> Result<(), StoreError> {
        self.reader().each(T::TABLE, &by, |object| {
            if let Some(object) = T::from_any(&object) {
                f(object);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Streams like [`ReadTx::each`] until `f` fails.
    pub(crate) fn try_each<T: StoreObject, E: From<StoreError>>(
        &self,
        by: By,
        mut f: impl FnMut(Arc<T>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut result = Ok(());
        self.reader().each(T::TABLE, &by, |any| {
            let object = T::from_any(&any).cloned();
            // Lets `f` take an uncached object without copying it.
            drop(any);
            result = object.map_or(Ok(()), &mut f);
            Ok(if result.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })?;
        result
    }

    /// Counts the tasks last reported running on a node that is down. The result is cached.
    pub(crate) fn running_on_down_nodes(&self) -> Result<&summary::RunningOnDownNodes, StoreError> {
        let cached = &self.state.summary.running_on_down_nodes;
        if let Some(counts) = cached.get() {
            return Ok(counts);
        }
        let mut counts = summary::RunningOnDownNodes::new();
        for node_id in self.down_node_ids()? {
            self.each::<Task>(By::NodeId(node_id.clone()), |task| {
                let iteration = task.job_iteration.map(|version| version.index);
                let count = counts
                    .entry((task.service_id.clone(), iteration))
                    .or_default();
                *count += u64::from(task.status().state == TaskState::Running as i32);
            })?;
        }
        Ok(cached.get_or_init(|| counts))
    }

    /// Returns the sorted IDs of the nodes that are down. The result is cached.
    fn down_node_ids(&self) -> Result<&[String], StoreError> {
        let cached = &self.state.summary.down_node_ids;
        if let Some(ids) = cached.get() {
            return Ok(ids);
        }
        let mut ids = Vec::new();
        self.reader().each(Table::Node, &By::All, |node| {
            if summary::is_down_node(&node) {
                ids.push(node.id().to_owned());
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(cached.get_or_init(|| ids))
    }

    /// Counts the matching objects. Constant time for [`By::All`].
    pub fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError> {
        self.reader().count(T::TABLE, &by)
    }

    /// Calls `f`, in ID order, with each task whose desired and observed states satisfy `matches`.
    /// Reads only the services that have such tasks.
    pub(crate) fn each_task_in_states(
        &self,
        matches: impl Fn(i32, i32) -> bool,
        mut f: impl FnMut(&Arc<Task>),
    ) -> Result<(), StoreError> {
        self.reader().each_task_in_states(&matches, &mut |task| {
            f(task);
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Returns a service's task counts by state.
    pub(crate) fn task_counts_of_service(&self, service_id: &str) -> TaskCounts {
        self.state.summary.task_counts_of_service(service_id)
    }

    /// Returns the service IDs that tasks refer to, including those of removed services.
    pub(crate) fn task_service_ids(&self) -> impl Iterator<Item = &str> {
        self.state
            .summary
            .task_counts_by_service()
            .map(|(id, _)| id)
    }

    /// Returns the node IDs that tasks refer to, including those of removed nodes. Reads no tasks.
    pub(crate) fn task_node_ids(&self) -> Result<Vec<String>, StoreError> {
        rows::task_node_ids(&self.state.view)
    }

    /// Returns the cluster's task counts by state.
    pub fn task_totals(&self) -> &TaskCounts {
        self.state.summary.task_totals()
    }

    /// Returns the applied index of this view.
    pub fn applied(&self) -> u64 {
        self.state.applied
    }
}

impl Store {
    /// Opens a store with the default options.
    pub fn open(db: Arc<Db>) -> Result<Store, StoreError> {
        Store::open_with(db, &StoreOptions::default())
    }

    /// Opens a store and upgrades an old layout. Loads names and counts, but no objects.
    pub fn open_with(db: Arc<Db>, options: &StoreOptions) -> Result<Store, StoreError> {
        upgrade(&db)?;
        Store::load(db, options)
    }

    /// Opens a store without the irreversible layout upgrade. Call `upgrade_layout` before writing.
    pub(crate) fn load(db: Arc<Db>, options: &StoreOptions) -> Result<Store, StoreError> {
        let state = State::load(&db, options.object_cache_bytes)?;
        let membership = rows::read_membership(&state.view)?;
        Ok(Store {
            inner: Arc::new(Inner {
                state: ArcSwap::from_pointee(state),
                pipeline: Mutex::new(Pipeline::new()),
                writer: Mutex::default(),
                capacity: Notify::new(),
                queue: tokio::sync::Mutex::default(),
                cache_bytes: options.object_cache_bytes,
                proposer: RwLock::new(None),
                events: Arc::default(),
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

    /// Runs a closure under the writer lock and proposes its changes.
    fn run<R, E: From<StoreError>>(
        &self,
        writer: &mut Writer,
        f: impl FnOnce(&mut Tx) -> Result<R, E>,
    ) -> Result<TxResult<R, E>, StoreError> {
        self.flush_open_part(writer, None);
        let (mut tx, tx_start) = self.begin();
        match f(&mut tx) {
            Ok(value) if !tx.changes().is_empty() => {
                Ok(TxResult::Proposed(value, self.submit(tx, tx_start, false)?))
            }
            result => Ok(TxResult::Unchanged(
                result,
                self.outcome_of_pending(tx_start)?,
            )),
        }
    }

    /// Starts a batch; see [`Batch`].
    pub fn batch(&self) -> Batch {
        Batch::new(self.clone())
    }

    /// Subscribes to future changes that match any of `interests`.
    pub fn watch(&self, interests: &[Interest]) -> Subscription {
        self.inner.events.subscribe(interests)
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

    /// Returns the number of objects read so far, a cost that does not depend on the machine.
    #[cfg(test)]
    pub(crate) fn object_reads(&self) -> u64 {
        let state = self.inner.state.load();
        state.cache.lookups.load(Ordering::Relaxed)
    }

    /// Returns the memory that RocksDB's block cache uses.
    pub(crate) fn block_cache_bytes(&self) -> usize {
        self.db().block_cache_bytes()
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.inner.state.load().applied
    }

    /// Upgrades the layout of a store that was opened with [`Store::load`]. Blocks.
    pub(crate) fn upgrade_layout(&self) -> Result<(), StoreError> {
        upgrade(&self.db())
    }

    /// Returns the active database. Unlike a view, it does not keep deleted rows alive.
    pub(crate) fn db(&self) -> Arc<Db> {
        self.inner.state.load().view.db().clone()
    }

    /// Returns the database's current key ring.
    pub(crate) fn data_keys(&self) -> DekRing {
        self.db().sealer().keys()
    }

    /// Creates a checkpoint in the new directory `target`. It includes every applied entry.
    pub fn checkpoint(&self, target: &Path) -> Result<(), DbError> {
        let db = self.db();
        db.sync_wal()?;
        db.checkpoint(target)
    }

    /// Deletes a snapshot's `INSTALLING` record. Call it once the raft log is durably reset.
    pub fn finish_install(&self) -> Result<(), StoreError> {
        Ok(self.db().finish_install()?)
    }

    /// Makes everything that was applied so far durable.
    pub fn sync(&self) -> Result<(), StoreError> {
        Ok(self.db().sync_wal()?)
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

    /// Ends all subscriptions, fails pending transactions and rejects new ones.
    pub fn close(&self) {
        self.inner.closed.store(true, Ordering::Release);
        self.end_term(ProposeError::Stopped);
        self.inner.events.close();
        *self.inner.marker_states.lock() = None;
    }

    /// Proposes a marker entry at which every member hashes its state. Leader only.
    pub(crate) fn propose_hash_marker(&self) -> Result<(), ProposeError> {
        let proposer = self.inner.proposer.read().clone();
        let proposer = proposer.ok_or(ProposeError::Stopped)?;
        let term = self.inner.pipeline.lock().term;
        proposer.propose(Proposal {
            request_id: 0,
            data: Vec::new(),
            term: term.ok_or(ProposeError::NotLeader)?,
        })
    }

    /// Subscribes to the state at each marker, replacing any previous subscriber. A marker is
    /// skipped if the previous state has not been received yet.
    pub(crate) fn marker_states(&self) -> mpsc::Receiver<MarkerState> {
        let (sender, receiver) = mpsc::channel(1);
        *self.inner.marker_states.lock() = Some(sender);
        receiver
    }
}
