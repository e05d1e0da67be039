//! One scan of the task table for all control loops that read most of it.
//!
//! These loops spend most of their load time decrypting and decoding tasks. At the start of a
//! leadership term they therefore load together, from one view. A loop that must reload later in
//! the term scans the tasks by itself.

use std::ops::ControlFlow;
use std::sync::{Arc, mpsc};
use std::thread;

use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::reconcile::{Now, Reconciler, drive_from, subscribe};
use super::{LeaderService, Term};
use crate::api::task::observed_state;
use crate::api::types::Task;
use crate::runtime::{Progress, spawn_blocking};
use crate::storage::{By, ReadTx, Store, StoreError};

/// The reading thread hands tasks over in chunks of this many, and is at most [`CHUNKS_AHEAD_MAX`]
/// chunks ahead.
const TASKS_PER_CHUNK: usize = 128;
const CHUNKS_AHEAD_MAX: usize = 16;

/// A reconciler that loads in three steps, so that it can share a scan of the tasks. Its
/// [`Reconciler::load`] must produce the same state, for example by calling [`load_alone`].
pub(crate) trait TaskLoader: Reconciler {
    /// The state that exists only during a load.
    type Partial;

    /// Returns true if the load needs the tasks with these desired and observed states.
    fn loads_tasks_in(_desired: i32, _observed: i32) -> bool {
        true
    }

    fn begin_load(&mut self, view: &ReadTx, now: Now) -> Result<Self::Partial, StoreError>;

    /// Adds a task. Tasks arrive in ID order.
    fn load_task(&mut self, partial: &mut Self::Partial, task: &Arc<Task>, now: Now);

    fn finish_load(
        &mut self,
        partial: Self::Partial,
        view: &ReadTx,
        now: Now,
    ) -> Result<(), StoreError>;
}

/// Loads one reconciler, with a scan of its own.
pub(crate) fn load_alone<R: TaskLoader>(
    reconciler: &mut R,
    view: &ReadTx,
    now: Now,
) -> Result<(), StoreError> {
    let mut partial = reconciler.begin_load(view, now)?;
    view.each_task_in_states(R::loads_tasks_in, |task| {
        reconciler.load_task(&mut partial, task, now);
    })?;
    reconciler.finish_load(partial, view, now)
}

/// Like [`control_loop`](super::control_loop), but the first load of each term joins the
/// [`SharedScan`].
pub(crate) fn scanning_loop<R: TaskLoader>(
    new: impl Fn(&Term) -> R + Send + Sync + 'static,
) -> Arc<dyn LeaderService> {
    super::from_fn(R::NAME, move |term, ready, scan| {
        let reconciler = new(&term);
        // The subscription precedes the scan's view, so that it misses no change.
        let events = subscribe(&term.store, &reconciler);
        let loading = scan.add(reconciler);
        drive_from(term, ready, events, loading).boxed()
    })
}

/// The reconciler loads that are registered to share one scan of the task table.
#[derive(Default)]
pub struct SharedScan(Vec<BeginLoad>);

/// The first step of a load. It returns `None` if it has failed.
type BeginLoad = Box<dyn FnOnce(&ReadTx, Now) -> Option<Box<dyn Load>> + Send>;

impl SharedScan {
    /// Adds a load. It yields the reconciler and the applied index of its view.
    fn add<R: TaskLoader>(
        &mut self,
        mut reconciler: R,
    ) -> BoxFuture<'static, anyhow::Result<(R, u64)>> {
        let (done, result) = oneshot::channel();
        self.0.push(Box::new(
            move |view: &ReadTx, now: Now| -> Option<Box<dyn Load>> {
                match reconciler.begin_load(view, now) {
                    Ok(partial) => Some(Box::new(Loading {
                        reconciler,
                        partial,
                        done,
                    })),
                    Err(error) => {
                        let _ = done.send(Err(error));
                        None
                    }
                }
            },
        ));

        async { Ok(result.await.context("the scan was interrupted")??) }.boxed()
    }

    /// Starts the registered loads, if any, on the blocking pool. The scan ends early if all their
    /// services have stopped, so that it does not compete with the scan of the next term.
    pub(super) fn start(self, store: Store) -> Option<JoinHandle<()>> {
        if self.0.is_empty() {
            return None;
        }
        Some(spawn_blocking(move || {
            store.view(|view| self.run(view, Now::system()))
        }))
    }

    fn run(self, view: &ReadTx, now: Now) {
        let mut loads: Vec<_> = self
            .0
            .into_iter()
            .filter_map(|begin| begin(view, now))
            .collect();

        let scanned = each_chunk(view, |tasks| {
            loads.retain(|load| load.is_awaited());
            if loads.is_empty() {
                return ControlFlow::Break(());
            }
            loads.iter_mut().for_each(|load| load.add(tasks, now));
            ControlFlow::Continue(())
        });

        for load in loads {
            load.finish(scanned.clone(), view, now);
        }
    }
}

/// A reconciler load in progress, with the reconciler's type erased.
trait Load {
    fn is_awaited(&self) -> bool;
    fn add(&mut self, tasks: &[Arc<Task>], now: Now);
    fn finish(self: Box<Self>, scanned: Result<(), StoreError>, view: &ReadTx, now: Now);
}

struct Loading<R: TaskLoader> {
    reconciler: R,
    partial: R::Partial,
    done: oneshot::Sender<Result<(R, u64), StoreError>>,
}

impl<R: TaskLoader> Load for Loading<R> {
    fn is_awaited(&self) -> bool {
        !self.done.is_closed()
    }

    fn add(&mut self, tasks: &[Arc<Task>], now: Now) {
        for task in tasks {
            // Store reads normally report progress to the stall detector, but this task was read on
            // a thread that is not tracked.
            Progress::report();
            if R::loads_tasks_in(task.desired_state, observed_state(task)) {
                self.reconciler.load_task(&mut self.partial, task, now);
            }
        }
    }

    fn finish(self: Box<Self>, scanned: Result<(), StoreError>, view: &ReadTx, now: Now) {
        let Loading {
            mut reconciler,
            partial,
            done,
        } = *self;
        let loaded = scanned.and_then(|()| reconciler.finish_load(partial, view, now));
        // Sending fails only if the term has ended, and the result is then not needed.
        let _ = done.send(loaded.map(|()| (reconciler, view.applied())));
    }
}

/// Calls `visit` with the tasks in ID order until it breaks, while another thread reads ahead.
fn each_chunk(
    view: &ReadTx,
    mut visit: impl FnMut(&[Arc<Task>]) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    let (sender, chunks) = mpsc::sync_channel(CHUNKS_AHEAD_MAX);

    // Sending fails only if `visit` has ended the scan or panicked.
    let read = move || {
        let mut chunk = Vec::new();
        view.each_until::<Task>(By::All, |task| {
            chunk.push(task);
            if chunk.len() == TASKS_PER_CHUNK && sender.send(std::mem::take(&mut chunk)).is_err() {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        })?;
        let _ = sender.send(chunk);
        Ok(())
    };

    thread::scope(|scope| {
        let reader = thread::Builder::new().name("task-scan".to_owned());
        let reader = reader.spawn_scoped(scope, read).map_err(|error| {
            StoreError::inaccessible(format!("cannot start a thread to read tasks: {error}"))
        })?;

        // This drops the receiver, which unblocks the reader if `visit` ends the scan early.
        let _ = chunks.into_iter().try_for_each(|chunk| visit(&chunk));
        let result = reader.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::time::Instant;

    use super::*;
    use crate::api::task::{RUNNING, SHUTDOWN};
    use crate::storage::testutil::TestStore;
    use crate::storage::{EventBatch, Interest};

    /// A reconciler that lists the tasks with one desired state.
    #[derive(Debug, Default)]
    struct Lister<const DESIRED: i32> {
        ids: Vec<String>,
        fails: bool,
    }

    impl<const DESIRED: i32> Reconciler for Lister<DESIRED> {
        type Work = ();
        type Outcome = ();
        const NAME: &'static str = "lister";

        fn interests(&self) -> Vec<Interest> {
            Vec::new()
        }
        fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
            load_alone(self, view, now)
        }
        fn observe(&mut self, _: &EventBatch, _: Now) {}
        fn next_due(&self) -> Option<Instant> {
            None
        }
        fn plan(&mut self, _: Now) -> Option<()> {
            None
        }
        async fn perform(_: Store, (): ()) -> Result<(), StoreError> {
            Ok(())
        }
    }

    impl<const DESIRED: i32> TaskLoader for Lister<DESIRED> {
        type Partial = Vec<String>;

        fn loads_tasks_in(desired: i32, _: i32) -> bool {
            desired == DESIRED
        }
        fn begin_load(&mut self, _: &ReadTx, _: Now) -> Result<Vec<String>, StoreError> {
            if self.fails {
                return Err(StoreError::Closed);
            }
            Ok(Vec::new())
        }
        fn load_task(&mut self, ids: &mut Vec<String>, task: &Arc<Task>, _: Now) {
            ids.push(task.id.clone());
        }
        fn finish_load(&mut self, ids: Vec<String>, _: &ReadTx, _: Now) -> Result<(), StoreError> {
            self.ids = ids;
            Ok(())
        }
    }

    /// A load that counts its chunks, and whose term ends after the first.
    struct Abandoned(Arc<AtomicUsize>);

    impl Load for Abandoned {
        fn is_awaited(&self) -> bool {
            self.0.load(Ordering::Relaxed) == 0
        }
        fn add(&mut self, _: &[Arc<Task>], _: Now) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        fn finish(self: Box<Self>, _: Result<(), StoreError>, _: &ReadTx, _: Now) {
            panic!("finished a load that lacks tasks");
        }
    }

    #[tokio::test]
    async fn scan_ends_when_no_load_is_awaited() {
        let store = TestStore::new();
        // The reader must not stay blocked on its full channel.
        for number in 0..(CHUNKS_AHEAD_MAX + 3) * TASKS_PER_CHUNK {
            let task = Task {
                id: format!("t{number}"),
                ..Default::default()
            };
            let created: Result<_, StoreError> = store.update(|tx| tx.create(task)).await;
            created.unwrap();
        }
        let chunks = Arc::new(AtomicUsize::new(0));
        let load = Abandoned(chunks.clone());
        let begin: BeginLoad = Box::new(move |_, _| Some(Box::new(load)));
        SharedScan(vec![begin])
            .start(store.store())
            .unwrap()
            .await
            .unwrap();
        assert_eq!(chunks.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn each_load_gets_its_tasks_in_order_although_another_fails() {
        let store = TestStore::new();
        let ids = (0..2 * TASKS_PER_CHUNK + 3).map(|number| format!("t{number:04}"));
        let (running, stopped): (Vec<_>, Vec<_>) = ids.partition(|id| !id.ends_with('7'));
        for (ids, desired_state) in [(&running, RUNNING), (&stopped, SHUTDOWN)] {
            for id in ids {
                let task = Task {
                    id: id.clone(),
                    desired_state,
                    ..Default::default()
                };
                let created: Result<_, StoreError> = store.update(|tx| tx.create(task)).await;
                created.unwrap();
            }
        }

        let mut scan = SharedScan::default();
        let first = scan.add(Lister::<RUNNING>::default());
        let failing = scan.add(Lister::<RUNNING> {
            fails: true,
            ..Default::default()
        });
        let last = scan.add(Lister::<SHUTDOWN>::default());
        let progress = Progress::default();
        progress.clone().track_sync(|| scan.start(store.store()));

        let (first, view_index) = first.await.unwrap();
        assert_eq!((first.ids, view_index), (running, store.applied()));
        let error = failing.await.unwrap_err();
        assert!(matches!(error.downcast_ref(), Some(StoreError::Closed)));
        assert_eq!(last.await.unwrap().0.ids, stopped);
        assert!(progress.steps() > 2 * TASKS_PER_CHUNK as u64);
    }
}
