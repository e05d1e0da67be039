//! Small additions to tokio that all modules share.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use futures::FutureExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The shortest timeout for a step whose failure a client would see. Disks, links and virtual
/// machines of cheap hosts stall for up to 8 s, and that must fail no request.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `work` on the blocking pool. Once started, it completes even if the caller is cancelled. A
/// panic propagates to the caller, as if `work` had run inline.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down and will drop the caller.
        Err(_) => std::future::pending().await,
    }
}

/// Starts `work` on the blocking pool or, in a simulation, on the simulation's only thread.
/// The work reports to the caller's [`Progress`].
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let progress = Progress::current();
    let work = move || match progress {
        Some(progress) => progress.track_sync(work),
        None => work(),
    };

    #[cfg(test)]
    if crate::testutil::determinism::is_enabled() {
        return tokio::spawn(async move { work() });
    }
    tokio::task::spawn_blocking(work)
}

tokio::task_local! {
    static PROGRESS: Progress;
}

/// A count of the steps that a task has taken, by which a supervisor tells slow work from a hang.
/// The store reports a step for each object that the task reads.
#[derive(Clone, Default)]
pub(crate) struct Progress(Arc<AtomicU64>);

impl Progress {
    /// Returns the count of the calling task, if that is tracked.
    pub(crate) fn current() -> Option<Progress> {
        PROGRESS.try_with(Progress::clone).ok()
    }

    /// Counts one step of the calling task, if that is tracked.
    pub(crate) fn report() {
        let _ = PROGRESS.try_with(|progress| progress.0.fetch_add(1, Ordering::Relaxed));
    }

    /// Runs `work`, and counts its steps, including those within [`spawn_blocking`].
    pub(crate) async fn track<F: Future>(self, work: F) -> F::Output {
        PROGRESS.scope(self, work).await
    }

    /// Like [`Progress::track`], for a function.
    pub(crate) fn track_sync<T>(self, work: impl FnOnce() -> T) -> T {
        PROGRESS.sync_scope(self, work)
    }

    pub(crate) fn steps(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A first-come, first-served queue of work for a limited number of threads of the blocking pool.
///
/// A thread takes the next job as soon as it has finished one. With a semaphore it would be idle
/// until the runtime has polled the next caller, which on a busy runtime takes longer than the job.
pub(crate) struct BlockingQueue(Arc<Mutex<Jobs>>);

struct Jobs {
    waiting: VecDeque<Box<dyn FnOnce() + Send>>,
    unused_threads: usize,
}

impl BlockingQueue {
    pub(crate) fn new(threads: usize) -> BlockingQueue {
        BlockingQueue(Arc::new(Mutex::new(Jobs {
            waiting: VecDeque::new(),
            unused_threads: threads,
        })))
    }

    /// Runs `work` like [`blocking`]. Skips it if the caller is cancelled before its turn.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let (done, result) = oneshot::channel();
        self.push(Box::new(move || {
            if !done.is_closed() {
                let _ = done.send(catch_unwind(AssertUnwindSafe(work)));
            }
        }));

        let result = result.await.expect("a job that is awaited is run");
        result.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn push(&self, job: Box<dyn FnOnce() + Send>) {
        let mut jobs = self.0.lock();
        jobs.waiting.push_back(job);

        if jobs.unused_threads > 0 {
            jobs.unused_threads -= 1;
            let shared = Arc::clone(&self.0);
            spawn_blocking(move || {
                let mut jobs = shared.lock();
                while let Some(job) = jobs.waiting.pop_front() {
                    MutexGuard::unlocked(&mut jobs, job);
                }
                jobs.unused_threads += 1;
            });
        }
    }
}

/// Returns the number of processors that this process may use.
pub(crate) fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Sleeps until `deadline`, or forever if it is `None`.
pub(crate) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Sleeps until the next multiple of `interval` on a clock that the whole process shares.
///
/// Use it in a loop that also runs on an idle manager. Five checks that each run once a second then
/// wake the process once, not five times.
pub(crate) async fn sleep_aligned(interval: Duration) {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let origin = *ORIGIN;
    let now = Instant::now();
    let phase = (now - origin).as_nanos() % interval.as_nanos().max(1);
    tokio::time::sleep_until(now + interval - Duration::from_nanos(phase as u64)).await;
}

/// The owner of background tasks that stop together. Dropping it leaves them running.
#[derive(Default)]
pub(crate) struct TaskSet {
    stop: CancellationToken,
    tasks: Vec<(&'static str, JoinHandle<()>)>,
    /// The name of the first task that panicked.
    first_panic: watch::Sender<Option<&'static str>>,
}

impl TaskSet {
    /// Spawns a task that cleans up and returns once its token is cancelled.
    pub(crate) fn spawn<F>(&mut self, name: &'static str, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // Boxed, because each enclosing future would otherwise reserve space for a copy.
        let task = Box::pin(task(self.stop.clone()));
        let first_panic = self.first_panic.clone();
        let handle = tokio::spawn(async move {
            let run = async move {
                fail::fail_point!(&format!("task::{name}"));
                task.await;
            };
            if let Err(panic) = AssertUnwindSafe(run).catch_unwind().await {
                let formatted = panic.downcast_ref::<String>().map(String::as_str);
                let reason = formatted.or(panic.downcast_ref::<&str>().copied());
                tracing::error!(task = name, reason, "background task panicked");
                first_panic.send_modify(|first| *first = first.or(Some(name)));
            }
        });
        self.tasks.push((name, handle));
    }

    /// Spawns a task that needs no cleanup, and is dropped when the set is cancelled.
    pub(crate) fn spawn_abortable(
        &mut self,
        name: &'static str,
        task: impl Future + Send + 'static,
    ) {
        self.spawn(name, |stop| async move {
            stop.run_until_cancelled(task).await;
        });
    }

    /// Waits until a task has panicked, and returns its name. Cancel-safe.
    pub(crate) async fn panicked(&self) -> &'static str {
        let mut receiver = self.first_panic.subscribe();
        let first = receiver.wait_for(Option::is_some).await;
        // The wait cannot fail, because this set holds a sender.
        first.ok().and_then(|name| *name).unwrap_or_default()
    }

    /// Returns the token that the tasks get.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.stop.clone()
    }

    /// Tells the tasks to stop, without waiting for them.
    pub(crate) fn cancel(&self) {
        self.stop.cancel();
    }

    /// Tells the tasks to stop, and waits for all of them.
    pub(crate) async fn shutdown(self) {
        self.cancel();
        for (task, handle) in self.tasks {
            if let Err(error) = handle.await {
                tracing::error!(task, %error, "background task failed");
            }
        }
    }
}

/// An endless series of retry delays that double from `min` to `max`.
#[derive(Debug)]
pub(crate) struct Backoff {
    builder: ExponentialBuilder,
    delays: ExponentialBackoff,
}

impl Backoff {
    pub(crate) fn new(min: Duration, max: Duration) -> Backoff {
        let builder = ExponentialBuilder::new()
            .with_min_delay(min)
            .with_max_delay(max)
            .without_max_times();
        let delays = builder.build();
        Backoff { builder, delays }
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        self.delays.next().unwrap_or_default()
    }

    pub(crate) fn reset(&mut self) {
        self.delays = self.builder.build();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn panic_is_reported_before_shutdown_and_a_normal_end_is_not() {
        let mut tasks = TaskSet::default();
        tasks.spawn("ends", |_| async {});
        let early = tokio::time::timeout(Duration::from_secs(1), tasks.panicked()).await;
        assert!(early.is_err());
        tasks.spawn("panics", |_| async { panic!("injected") });
        assert_eq!(tasks.panicked().await, "panics");
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_waits_for_every_task_even_after_a_panic() {
        let resource = Arc::new(());
        let mut tasks = TaskSet::default();
        tasks.spawn("panics", |_| async { panic!("injected") });
        let held = resource.clone();
        tasks.spawn("cleans up", |stop| async move {
            stop.cancelled().await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(held);
        });
        let held = resource.clone();
        tasks.spawn_abortable("never ends", async move {
            sleep_until(None).await;
            drop(held);
        });
        tasks.shutdown().await;
        assert_eq!(Arc::strong_count(&resource), 1);
    }

    #[tokio::test]
    async fn queue_runs_jobs_in_order_without_polls_and_skips_cancelled_ones() {
        let queue = BlockingQueue::new(1);
        let (log, logged) = std::sync::mpsc::sync_channel(0);
        let [_first, second, _third] = [1, 2, 3].map(|number| {
            let log = log.clone();
            let mut call = Box::pin(queue.run(move || log.send(number)));
            assert!(call.as_mut().now_or_never().is_none());
            call
        });
        drop((second, log));
        assert_eq!(Vec::from_iter(logged), [1, 3]);

        let panicking = AssertUnwindSafe(queue.run::<()>(|| panic!("in a job")));
        assert!(panicking.catch_unwind().await.is_err());
        assert_eq!(queue.run(|| 4).await, 4);
    }
}
