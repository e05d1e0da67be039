//! The control loop shared by level-triggered leader services.
//!
//! A [`Reconciler`] is a state machine that loads from a consistent view, observes later changes in
//! log order, and plans work for the discrepancies it finds. The work runs in transactions that
//! reread their inputs, so stale decisions are harmless. [`drive`] connects a reconciler to the
//! store, the clock and the leadership term. A *pass* plans one unit of work, performs it, and
//! *settles* it by handing the result back to the reconciler.
//!
//! At most one unit of work is in flight. Events are consumed meanwhile, so that the work's own
//! writes do not overflow the subscription. Missed events and failed writes cause a
//! [`Reconciler::load`], which costs time but not correctness. Nothing is proposed after the
//! leadership term ends.
//!
//! Reconcilers receive the time and store views as arguments, so tests can run them in virtual
//! time.

use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::OptionFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost_types::Timestamp;
use tokio::time::Instant;
use tracing::{error, info, warn};

use super::burst::Burst;
use super::waits::Wait;
use super::{Ready, Term};
use crate::api::time;
use crate::raft::wedge_timeout;
use crate::runtime::{Backoff, Progress, sleep_until, spawn_blocking};
use crate::storage::{
    Batch, EventBatch, Interest, ProposeError, ReadTx, RecvError, Store, StoreError, Subscription,
    Tx,
};

/// A reading of both the monotonic and the wall clock.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// For delays and deadlines.
    pub instant: Instant,
    /// For timestamps stored in objects.
    pub wall: Timestamp,
}

impl Now {
    pub fn system() -> Now {
        Now {
            instant: Instant::now(),
            wall: time::now(),
        }
    }
}

/// A level-triggered state machine, run by [`drive`].
pub trait Reconciler: Send + 'static {
    /// The plan for one pass.
    type Work: Send + 'static;
    /// The result of one pass.
    type Outcome: Send + 'static;
    /// A short name for log messages.
    const NAME: &'static str;
    /// Whether work may wait on other managers or an external CA. If not, work that is pending
    /// while nothing is read or applied counts as stalled and ends the leadership term.
    const WAITS_ON_NETWORK: bool = false;

    /// The longest time for which a burst of new services delays the next pass, so that one pass
    /// handles many services. The default is too short for a client to notice.
    const BURST_COOLDOWN: Duration = Duration::from_millis(25);

    /// Returns the changes to subscribe to.
    fn interests(&self) -> Vec<Interest>;

    /// Rebuilds all state from `view` and schedules work for every discrepancy. Called at the start
    /// of a leadership term and after lost events or failed writes.
    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError>;

    /// Applies the changes of one committed entry.
    fn observe(&mut self, batch: &EventBatch, now: Now);

    /// Returns when to call [`Reconciler::plan`] next. A past instant means immediately.
    fn next_due(&self) -> Option<Instant>;

    /// Dequeues the work that is due.
    fn plan(&mut self, now: Now) -> Option<Self::Work>;

    /// Performs the work. After an error, any part of it may have been committed.
    fn perform(
        store: Store,
        work: Self::Work,
    ) -> impl Future<Output = Result<Self::Outcome, StoreError>> + Send;

    /// Receives the result of the work. `observe` has already seen the work's own changes and
    /// concurrent ones, so the result may be stale. In particular, if the result says to wait for a
    /// change, that change may already have been observed, and will not be delivered again.
    fn settle(&mut self, _outcome: Self::Outcome, _now: Now) {}
}

/// Initial delay before reloading after a failed write. It doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);

/// Maximum retry delay, reached when writes keep failing.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Maximum retry delay on a full disk. It is short, so that work resumes soon after space is freed.
const DISK_FULL_RETRY_MAX: Duration = Duration::from_secs(4);

/// Maximum number of changes buffered during a load. Each keeps two versions of its object alive.
/// Further changes stay in the subscription, whose backpressure then slows bulk writes down.
const BUFFERED_CHANGES_MAX: usize = 50_000;

/// Time to wait for the leadership term to end after raft reports that leadership is lost.
const TERM_END_WAIT_MAX: Duration = Duration::from_secs(30);

/// The reason why [`event_loop`] returned and the reconciler must be reloaded.
enum LoopExit {
    /// Events were missed.
    Lagged,
    StoreFailed(StoreError),
}

/// Runs a reconciler until the leadership term ends.
pub(crate) async fn drive<R: Reconciler>(
    term: Term,
    ready: Ready,
    reconciler: R,
) -> anyhow::Result<()> {
    let events = subscribe(&term.store, &reconciler);
    let loading = load(term.store.clone(), reconciler);
    drive_from(term, ready, events, loading).await
}

/// Like [`drive`], but the caller supplies the initial load. `loading` yields the loaded reconciler
/// and the applied index of its view. `events` must have been subscribed before that view was
/// taken.
pub(super) async fn drive_from<R: Reconciler>(
    term: Term,
    ready: Ready,
    events: Subscription,
    loading: impl Future<Output = anyhow::Result<(R, u64)>>,
) -> anyhow::Result<()> {
    let running = async {
        let (reconciler, events) = wait_for_load(events, loading).await?;
        ready.loaded();
        run(&term.store, reconciler, events).await
    };
    tokio::select! {
        biased;
        () = term.cancel.cancelled() => Ok(()),
        result = running => result,
    }
}

/// Runs a loaded reconciler, reloading it whenever needed. Returns only on a fatal error.
async fn run<R: Reconciler>(
    store: &Store,
    mut reconciler: R,
    mut events: EventsAfterView,
) -> anyhow::Result<()> {
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    loop {
        let started = Instant::now();
        match event_loop(store, &mut reconciler, &mut events).await? {
            LoopExit::Lagged => info!(service = R::NAME, "missed events; reloading"),
            LoopExit::StoreFailed(failure) => {
                // While nothing reads the subscription, its backpressure would slow writers down.
                drop(events);

                // After a long time without failures, start again from the shortest delay.
                if started.elapsed() > RETRY_MAX {
                    backoff.reset();
                }
                let mut delay = backoff.next_delay();
                if failure.is_refused_for_space() {
                    delay = delay.min(DISK_FULL_RETRY_MAX);
                }
                wait_to_retry(R::NAME, failure, delay).await?;
            }
        }

        // Subscribe before loading, so that no change falls between the view and the events.
        let subscription = subscribe(store, &reconciler);
        (reconciler, events) = wait_for_load(subscription, load(store.clone(), reconciler)).await?;
    }
}

pub(super) fn subscribe(store: &Store, reconciler: &impl Reconciler) -> Subscription {
    store.watch(&reconciler.interests()).with_backpressure()
}

/// Loads the reconciler on the blocking pool. Also returns the applied index of its view.
async fn load<R: Reconciler>(store: Store, mut reconciler: R) -> anyhow::Result<(R, u64)> {
    let loaded = read(&store, move |view| {
        reconciler.load(view, Now::system())?;
        Ok((reconciler, view.applied()))
    })
    .await?;
    Ok(loaded)
}

/// Waits for a load, then replays the changes since its view. Events are buffered during the load;
/// otherwise a busy store would overflow the subscription every time.
async fn wait_for_load<R: Reconciler>(
    mut events: Subscription,
    loading: impl Future<Output = anyhow::Result<(R, u64)>>,
) -> anyhow::Result<(R, EventsAfterView)> {
    let mut loading = std::pin::pin!(loading);
    let mut buffered = Vec::new();
    let mut buffered_changes = 0;
    let loaded = loop {
        tokio::select! {
            biased;
            loaded = &mut loading => break loaded,
            // An error is ignored here: `recv` returns it again in the event loop.
            Ok(batch) = events.recv(), if buffered_changes < BUFFERED_CHANGES_MAX => {
                buffered_changes += batch.changes.len();
                buffered.push(batch);
            }
        }
    };
    let (mut reconciler, view_index) =
        loaded.with_context(|| format!("{}: cannot load state from the store", R::NAME))?;

    // The subscription is older than the view, so skip the events that the view already includes.
    for batch in buffered.iter().filter(|batch| batch.index > view_index) {
        reconciler.observe(batch, Now::system());
    }

    let events = EventsAfterView {
        events,
        view_index,
        burst: Burst::default(),
    };
    Ok((reconciler, events))
}

/// A subscription that skips the events already included in a view.
struct EventsAfterView {
    events: Subscription,
    /// Applied index of the view.
    view_index: u64,
    burst: Burst,
}

impl EventsAfterView {
    fn deliver(&mut self, reconciler: &mut impl Reconciler, batch: &EventBatch) {
        let now = Now::system();
        self.burst.observe(batch, now.instant);
        reconciler.observe(batch, now);
    }

    /// Delivers the queued changes up to log index `applied`. The store publishes a change before
    /// it acknowledges the write, so the queue includes all completed writes.
    fn catch_up(
        &mut self,
        reconciler: &mut impl Reconciler,
        applied: u64,
    ) -> Result<(), RecvError> {
        while let Some(batch) = self.events.try_recv()? {
            if batch.index > self.view_index {
                self.deliver(reconciler, &batch);
            }
            if batch.index >= applied {
                break;
            }
        }
        Ok(())
    }

    async fn recv(&mut self) -> Result<EventBatch, RecvError> {
        loop {
            let batch = self.events.recv().await?;
            if batch.index > self.view_index {
                return Ok(batch);
            }
        }
    }
}

/// Only a pass that takes longer than this is followed by a cooldown.
const COOLDOWN_THRESHOLD: Duration = Duration::from_millis(5);

/// Short, because a task passes through several loops in turn and waits for the cooldown of each.
const COOLDOWN_MAX: Duration = Duration::from_millis(10);

/// Returns how long to accumulate changes after a pass. Under load this yields fewer, larger
/// transactions.
fn cooldown(pass_duration: Duration) -> Duration {
    pass_duration
        .saturating_sub(COOLDOWN_THRESHOLD)
        .min(COOLDOWN_MAX)
}

/// Processes events and work until a reload is needed.
async fn event_loop<R: Reconciler>(
    store: &Store,
    reconciler: &mut R,
    events: &mut EventsAfterView,
) -> anyhow::Result<LoopExit> {
    let mut in_flight = None;
    let mut started = Instant::now();
    let mut finished = started;
    let mut cooldown_end = started;
    loop {
        // Deliver all queued events. One poll of `in_flight` can write several entries, so taking
        // only one event per iteration would overflow the subscription. If `catch_up` fails, `recv`
        // below returns the same error and handles it.
        let is_caught_up = events.catch_up(reconciler, store.applied()).is_ok();

        // Start a pass if work is due and the cooldown after the previous pass has ended.
        let next_pass_at = events
            .burst
            .postpone(cooldown_end, finished + R::BURST_COOLDOWN);
        if is_caught_up && in_flight.is_none() {
            let now = Now::system();
            if let Some(due) = reconciler.next_due()
                && due.max(next_pass_at) <= now.instant
            {
                let held_back = next_pass_at.saturating_duration_since(due.max(finished));
                Wait::Cooldown.record(R::NAME, held_back);

                started = now.instant;
                if let Some(work) = reconciler.plan(now) {
                    let pass = R::perform(store.clone(), work);
                    in_flight = Some(Wait::Commit.measure(R::NAME, pass).boxed());
                }
            }
        }

        // Only one pass runs at a time, so no timer is needed while a pass is in flight.
        let due = match in_flight {
            Some(_) => None,
            None => reconciler.next_due().map(|due| due.max(next_pass_at)),
        };

        // The work comes first. It cannot starve the events, which every iteration delivers.
        tokio::select! {
            biased;
            Some(outcome) = OptionFuture::from(in_flight.as_mut()) => {
                in_flight = None;
                finished = Instant::now();
                cooldown_end = finished + cooldown(finished - started);
                match outcome {
                    Ok(outcome) => {
                        // The reconciler must see its own writes before it learns the outcome.
                        if events.catch_up(reconciler, store.applied()).is_err() {
                            return Ok(LoopExit::Lagged);
                        }
                        reconciler.settle(outcome, Now::system());
                    }
                    Err(failure) => return Ok(LoopExit::StoreFailed(failure)),
                }
            }
            event = events.recv() => match event {
                Ok(batch) => events.deliver(reconciler, &batch),
                Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return Ok(LoopExit::StoreFailed(StoreError::Closed)),
            },
            () = stalled(store), if in_flight.is_some() && !R::WAITS_ON_NETWORK => {
                bail!("{}: work is stalled and no entries are being applied", R::NAME);
            }
            () = sleep_until(due) => {}
        }
    }

    // Finish the work before reloading. Otherwise the new view might lack writes that the work has
    // already proposed, and the reconciler would make them again.
    Ok(match OptionFuture::from(in_flight).await {
        Some(Err(failure)) => LoopExit::StoreFailed(failure),
        _ => LoopExit::Lagged,
    })
}

/// Waits until no entry has been applied, and the loop has read nothing, for [`wedge_timeout`].
async fn stalled(store: &Store) {
    let progress = Progress::current().unwrap_or_default();
    let position = || (store.applied(), progress.steps());
    loop {
        let before = position();
        tokio::time::sleep(wedge_timeout()).await;
        if position() == before {
            return;
        }
    }
}

/// Waits before the reload that follows a failed write. Fails if a retry cannot succeed.
async fn wait_to_retry(service: &str, failure: StoreError, retry: Duration) -> anyhow::Result<()> {
    match failure {
        StoreError::Propose(
            ProposeError::LostLeadership | ProposeError::NotLeader | ProposeError::Stopped,
        )
        | StoreError::Closed => {
            // The end of the term normally cancels this sleep.
            tokio::time::sleep(TERM_END_WAIT_MAX).await;
            bail!("{service}: writes are rejected ({failure}), but the term has not ended")
        }
        StoreError::Disk(..) => Err(failure).with_context(|| format!("{service}: store failure")),
        _ => {
            warn!(service, %failure, retry_s = retry.as_secs(), "write failed; will retry");
            tokio::time::sleep(retry).await;
            Ok(())
        }
    }
}

/// Runs a potentially large read on the blocking pool.
pub async fn read<R: Send + 'static>(
    store: &Store,
    f: impl FnOnce(&ReadTx) -> Result<R, StoreError> + Send + 'static,
) -> Result<R, StoreError> {
    let store = store.clone();
    spawn_blocking(move || store.view(f))
        .await
        .map_err(|error| StoreError::inaccessible(format!("read was interrupted: {error}")))?
}

/// Number of tasks up to which [`read_tasks`] stays on the calling thread.
const INLINE_TASKS_MAX: u64 = 32;

/// Like [`read`], for a read that is limited to one service, its tasks and their nodes.
///
/// Most services have a few tasks, and reading them costs less than the switch to another thread.
/// During that switch other writers would also end the caller's batch, so that each service of a
/// stack would get a raft entry of its own.
pub(crate) async fn read_tasks<R: Send + 'static>(
    store: &Store,
    service_id: &str,
    f: impl FnOnce(&ReadTx) -> Result<R, StoreError> + Send + 'static,
) -> Result<R, StoreError> {
    // A pass over thousands of small services must still let other tokio tasks run.
    tokio::task::coop::consume_budget().await;

    let task_count = store.view(|view| view.task_counts_of_service(service_id).total());
    if task_count <= INLINE_TASKS_MAX {
        return store.view(f);
    }
    read(store, f).await
}

/// Adds one change to a batch. An error specific to the object is logged as "cannot `action`" and
/// yields `Ok(None)`. Other errors fail the batch.
pub(crate) async fn update_item<R: Send>(
    batch: &mut Batch,
    action: &'static str,
    id: &str,
    change: impl FnMut(&mut Tx) -> Result<R, StoreError> + Send,
) -> Result<Option<R>, StoreError> {
    skip_object_error(batch.update(change).await, action, id)
}

/// Like [`update_item`] for each of `items`, but takes the store's writer lock less often. An
/// item's `AsRef<str>` gives the ID that is logged if its change fails.
pub(crate) async fn update_items<I, R>(
    batch: &mut Batch,
    action: &'static str,
    items: &[I],
    change: impl FnMut(&mut Tx, &I) -> Result<R, StoreError> + Send,
) -> Result<Vec<Option<R>>, StoreError>
where
    I: AsRef<str> + Sync,
    R: Send,
{
    let results = batch.update_each(items, change).await?;
    items
        .iter()
        .zip(results)
        .map(|(item, result)| skip_object_error(result, action, item.as_ref()))
        .collect()
}

/// Logs an error that concerns only one object and turns it into `Ok(None)`.
pub(crate) fn skip_object_error<R>(
    result: Result<R, StoreError>,
    action: &str,
    id: &str,
) -> Result<Option<R>, StoreError> {
    match result {
        Err(failure) if concerns_one_object(&failure) => {
            error!(id, %failure, "cannot {action}");
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Number of items per batch in [`update_in_batches`]. It equals the number of changes at which the
/// store splits a batch, so that each batch normally becomes one raft entry.
const ITEMS_PER_BATCH: usize = 200;

const BATCHES_IN_FLIGHT_MAX: usize = 4;

/// Runs one transaction per item in pipelined batches, to avoid waiting for an fsync after each
/// batch. Returns each item with its result, or `None` if that item alone failed.
pub(crate) async fn update_in_batches<I, R>(
    store: &Store,
    items: Vec<I>,
    action: &'static str,
    apply: impl Fn(&mut Tx, &I) -> Result<R, StoreError> + Clone + Send + Sync,
) -> Result<Vec<(I, Option<R>)>, StoreError>
where
    I: AsRef<str> + Send + Sync,
    R: Send,
{
    let mut batches = Vec::with_capacity(items.len() / ITEMS_PER_BATCH + 1);
    let mut items = items.into_iter().peekable();
    while items.peek().is_some() {
        let items: Vec<I> = items.by_ref().take(ITEMS_PER_BATCH).collect();
        let mut batch = store.batch();
        let apply = apply.clone();
        batches.push(async move {
            let results = update_items(&mut batch, action, &items, apply).await?;
            batch.commit().await?;
            Ok::<Vec<_>, StoreError>(items.into_iter().zip(results).collect())
        });
    }

    let results: Vec<Vec<_>> = stream::iter(batches)
        .buffered(BATCHES_IN_FLIGHT_MAX)
        .try_collect()
        .await?;
    Ok(results.into_iter().flatten().collect())
}

fn concerns_one_object(failure: &StoreError) -> bool {
    match failure {
        StoreError::Exist
        | StoreError::NotExist
        | StoreError::NameConflict
        | StoreError::InvalidFindBy
        | StoreError::SequenceConflict { .. }
        | StoreError::NoKind
        | StoreError::Rule(_)
        | StoreError::Undecodable(_)
        | StoreError::Propose(ProposeError::TooLarge(_)) => true,
        StoreError::Propose(_) | StoreError::Disk(..) | StoreError::Closed => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::{Now, Reconciler, RecvError, drive, update_in_batches, update_item, update_items};
    use crate::api::types::{Annotations, Service, ServiceSpec};
    use crate::services::leader::{Ready, Term};
    use crate::storage::testutil::TestStore;
    use crate::storage::{
        AnyObject, By, EventBatch, Interest, ProposeError, ReadTx, Store, StoreError, Table, Tx,
    };

    /// A reconciler that sets `pending_delete` on every service.
    #[derive(Default)]
    struct MarkingReconciler {
        unmarked: BTreeSet<String>,
        due: Option<Instant>,
        loads: Arc<AtomicUsize>,
    }

    impl MarkingReconciler {
        fn track(&mut self, service: &Service, now: Now) {
            if !service.pending_delete {
                self.unmarked.insert(service.id.clone());
                self.due = Some(now.instant);
            }
        }
    }

    impl Reconciler for MarkingReconciler {
        type Work = Vec<String>;
        type Outcome = ();
        const NAME: &'static str = "marker";

        fn interests(&self) -> Vec<Interest> {
            vec![Interest::Table(Table::Service)]
        }

        fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
            self.loads.fetch_add(1, Ordering::Relaxed);
            self.unmarked.clear();
            view.each::<Service>(By::All, |service| self.track(service, now))
        }

        fn observe(&mut self, batch: &EventBatch, now: Now) {
            for change in &batch.changes {
                if let AnyObject::Service(service) = &change.object {
                    self.track(service, now);
                }
            }
        }

        fn next_due(&self) -> Option<Instant> {
            self.due
        }

        fn plan(&mut self, _now: Now) -> Option<Vec<String>> {
            self.due = None;
            let unmarked = std::mem::take(&mut self.unmarked);
            (!unmarked.is_empty()).then(|| unmarked.into_iter().collect())
        }

        async fn perform(store: Store, work: Vec<String>) -> Result<(), StoreError> {
            update_in_batches(&store, work, "mark a service", |tx, id| mark(tx, id)).await?;
            Ok(())
        }
    }

    fn mark(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
        if let Some(stored) = tx.get::<Service>(id)?
            && !stored.pending_delete
        {
            let mut service = Service::clone(&stored);
            service.pending_delete = true;
            tx.update(service)?;
        }
        Ok(())
    }

    fn service(id: &str) -> Service {
        Service {
            id: id.to_owned(),
            spec: Some(ServiceSpec {
                annotations: Some(Annotations {
                    name: id.to_owned(),
                    ..Annotations::default()
                }),
                ..ServiceSpec::default()
            }),
            ..Service::default()
        }
    }

    async fn create(store: &Store, ids: impl Iterator<Item = String>) {
        let ids: Vec<String> = ids.collect();
        let created: Result<(), StoreError> = store
            .update(|tx: &mut Tx| {
                for id in &ids {
                    tx.create(service(id))?;
                }
                Ok(())
            })
            .await;
        created.expect("create");
    }

    struct Fixture {
        store: TestStore,
        cancel: CancellationToken,
        task: JoinHandle<anyhow::Result<()>>,
        loaded: oneshot::Receiver<()>,
        loads: Arc<AtomicUsize>,
    }

    fn start() -> Fixture {
        let store = TestStore::new();
        let cancel = CancellationToken::new();
        let term = Term {
            raft_term: 1,
            store: store.store(),
            cluster_id: "cluster".to_owned(),
            node_id: "node".to_owned(),
            cancel: cancel.clone(),
        };
        let (sender, loaded) = oneshot::channel();
        let marker = MarkingReconciler::default();
        let loads = Arc::clone(&marker.loads);
        let task = tokio::spawn(drive(term, Ready(sender), marker));
        Fixture {
            store,
            cancel,
            task,
            loaded,
            loads,
        }
    }

    impl Fixture {
        /// Waits until `count` services are marked.
        async fn wait_until_marked(&self, count: usize) {
            let mut events = self.store.watch(&[Interest::Table(Table::Service)]);
            loop {
                let mut marked = 0;
                self.store
                    .view(|view| {
                        view.each::<Service>(By::All, |service| {
                            marked += usize::from(service.pending_delete);
                        })
                    })
                    .expect("read");
                if marked == count {
                    return;
                }
                if events.recv().await.is_err() {
                    events = self.store.watch(&[Interest::Table(Table::Service)]);
                }
            }
        }

        async fn stop(self) -> anyhow::Result<()> {
            self.cancel.cancel();
            self.task.await.expect("no panic")
        }
    }

    #[tokio::test]
    async fn reconciles_until_term_ends() {
        let mut fixture = start();
        (&mut fixture.loaded).await.expect("loaded");
        create(&fixture.store, (0..300).map(|n| format!("s{n}"))).await;
        fixture.wait_until_marked(300).await;
        fixture.stop().await.expect("clean shutdown");
    }

    /// Overflows the subscription before the reconciler can run.
    #[tokio::test]
    async fn reloads_after_missed_events() {
        let mut fixture = start();
        (&mut fixture.loaded).await.expect("loaded");
        fixture.store.hold();
        let mut entries = Vec::new();
        // 21 entries of 500 changes exceed `QUEUE_CHANGES_MAX`, which is 10,000.
        for entry in 0..21 {
            let store = fixture.store.store();
            entries.push(tokio::spawn(async move {
                create(&store, (0..500).map(|n| format!("s{entry}-{n}"))).await;
            }));
        }
        while fixture.store.proposer().held_count() < entries.len() {
            tokio::task::yield_now().await;
        }
        fixture.store.release();
        fixture.wait_until_marked(21 * 500).await;
        assert!(fixture.loads.load(Ordering::Relaxed) > 1);
        fixture.stop().await.expect("clean shutdown");
    }

    /// Creates services in one batch, with more changes than a subscription can queue.
    async fn create_in_bulk(store: &Store) {
        let ids: Vec<String> = (0..12_000).map(|n| format!("s{n}")).collect();
        let mut batch = store.batch();
        let created = update_items(&mut batch, "create", &ids, |tx, id| tx.create(service(id)));
        created.await.expect("created");
        batch.commit().await.expect("committed");
    }

    #[tokio::test(start_paused = true)]
    async fn bulk_write_waits_for_a_slow_subscriber() {
        let test_store = TestStore::new();
        let store = test_store.store();
        let mut events = store.watch(&[Interest::All]).with_backpressure();
        let read_slowly = async {
            loop {
                tokio::time::sleep(Duration::from_millis(500)).await;
                events.recv().await.expect("no lag");
            }
        };
        tokio::select! {
            () = create_in_bulk(&store) => {}
            () = read_slowly => {}
        }
        assert!(events.try_recv().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_subscriber_does_not_stop_a_bulk_write() {
        let test_store = TestStore::new();
        let store = test_store.store();
        let mut events = store.watch(&[Interest::All]).with_backpressure();
        create_in_bulk(&store).await;
        assert!(matches!(events.try_recv(), Err(RecvError::Lagged(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_write_is_retried() {
        let mut fixture = start();
        (&mut fixture.loaded).await.expect("loaded");
        let started = Instant::now();
        create(&fixture.store, std::iter::once("s".to_owned())).await;
        fixture.store.proposer().refuse(Some(ProposeError::Busy));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(!fixture.task.is_finished());
        fixture.store.proposer().refuse(None);
        fixture.wait_until_marked(1).await;
        assert!(started.elapsed() < Duration::from_secs(10));
        fixture.stop().await.expect("clean shutdown");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_work_fails_the_loop() {
        let mut fixture = start();
        (&mut fixture.loaded).await.expect("loaded");
        fixture.store.hold();
        let store = fixture.store.store();
        let created =
            tokio::spawn(async move { create(&store, std::iter::once("s".to_owned())).await });
        while fixture.store.proposer().held_count() == 0 {
            tokio::task::yield_now().await;
        }
        // Commit the creation, but hold back the reconciler's write for the new service forever.
        fixture.store.release();
        fixture.store.hold();
        created.await.expect("created");
        let result = tokio::time::timeout(Duration::from_secs(60), fixture.task).await;
        let error = result
            .expect("the loop exits")
            .expect("no panic")
            .unwrap_err();
        assert!(error.to_string().contains("marker: "), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn lost_leadership_waits_for_the_end_of_the_term() {
        let mut fixture = start();
        (&mut fixture.loaded).await.expect("loaded");
        fixture.store.hold();
        let store = fixture.store.store();
        let created =
            tokio::spawn(async move { create(&store, std::iter::once("s".to_owned())).await });
        tokio::task::yield_now().await;
        fixture.store.release();
        created.await.expect("created");
        fixture.store.lose_leadership();
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.stop().await.expect("clean shutdown");
    }

    #[tokio::test]
    async fn failed_item_does_not_fail_batch() {
        let store = TestStore::new();
        create(&store, std::iter::once("b".to_owned())).await;
        let ids: Vec<String> = ["a", "b", "c"].map(str::to_owned).to_vec();
        // Creating `b` fails, because it already exists.
        let results = update_in_batches(&store, ids, "create a service", |tx, id| {
            tx.create(service(id)).map(|_| ())
        });
        let results = results.await.expect("batch");
        let results: Vec<&str> = results
            .into_iter()
            .map(|(_, created)| created.map_or("failed", |()| "created"))
            .collect();
        assert_eq!(results, ["created", "failed", "created"]);
        assert_eq!(store.len(Table::Service), 3);

        // An error that does not concern one item fails the whole batch when it is committed.
        let mut batch = store.batch();
        store.proposer().refuse(Some(ProposeError::Busy));
        let created = update_item(&mut batch, "create a service", "d", |tx| {
            tx.create(service("d"))
        })
        .await;
        assert!(created.is_ok_and(|created: Option<Arc<Service>>| created.is_some()));
        assert!(batch.commit().await.is_err());
    }
}
