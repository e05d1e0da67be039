//! The threads on which paths outside the state directory are used.
//!
//! Nothing can cancel a call that hangs, so it is made by a *worker*: a thread that the manager
//! can do without. A worker that has reported no [`Progress`] for a while counts as hung. Its
//! caller then gets an error, doctor names the path, and a stop leaves the worker behind. If the
//! share returns first, the worker finishes its job.
//!
//! Each job has at most one worker per directory. A share that hangs for a week thus costs a few
//! threads, and delays no backup to another directory.
//!
//! While a worker uses such a path, it must hold no lock and no handle of the store: a forced
//! recovery has to open the database again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::{Instant, sleep, timeout};

use super::file::wait_for_share;
use crate::runtime::{Progress, STALL_TIMEOUT};
use crate::storage::backup::throttle::NICE;

/// The time without progress after which a path counts as hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for work on the checkpoint, in which one step can rewrite much of the database.
const LOCAL_HANG_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The time without progress after which a stop no longer waits for a path.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a job waits for the same job in the same directory.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most workers at a time. It leaves room even if every remembered directory hangs.
const WORKERS_MAX: usize = 128;

/// A kind of work in a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Job {
    /// Writing a backup, with all that follows it.
    Backup,
    /// Reading the list of backups, or the free space.
    List,
    /// Finding the mount of a backup directory.
    FindMount,
    Scrub,
    FindUnprotected,
    Mirror,
    ScrubMirror,
    RemoveMirror,
    /// A few short calls, such as reading a file in Docker's data root or in a volume.
    Access,
}

impl Job {
    /// Returns whether the job is short, and a request or a change of role waits for it.
    fn is_urgent(self) -> bool {
        matches!(self, Job::RemoveMirror | Job::Access)
    }

    fn hang_timeout(self) -> Duration {
        if self.is_urgent() {
            STALL_TIMEOUT
        } else {
            HANG_TIMEOUT
        }
    }
}

/// The reason why a job has no result.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error("another backup is in progress; try again when it has finished")]
    Busy,
    #[error(
        "{0} does not respond; repair its disk or share, and restart swarmd if you have mounted it \
         anew"
    )]
    Hung(PathBuf),
    #[error("cannot start a thread: {0}")]
    Thread(io::Error),
    #[error("a worker thread has failed; `journalctl -u swarmd` has the cause")]
    Panicked,
}

/// A job that is under way.
pub(crate) struct Worker {
    job: Job,
    directory: PathBuf,
    progress: Progress,
    activity: Mutex<Activity>,
}

struct Activity {
    /// The path that the worker uses, or `None` for the state directory.
    path: Option<PathBuf>,
    /// The count of steps that was last seen, and the time at which it was first seen.
    steps: u64,
    since: Instant,
}

impl Worker {
    /// Returns the directory of the job.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Notes that the next calls use `path`. A worker begins in its directory.
    ///
    /// If the worker comes from another path, this waits for a share that hangs. Unlike a call to
    /// that share, the wait does not keep the process from ending.
    pub(crate) fn enter(&self, path: &Path) {
        Progress::report();
        let previous = self.activity.lock().path.replace(path.to_owned());
        if previous.as_deref() != Some(path) {
            wait_for_share(path);
        }
    }

    /// Notes that the next calls use only the state directory.
    pub(crate) fn enter_state_dir(&self) {
        Progress::report();
        self.activity.lock().path = None;
    }

    /// Fails if the worker has waited `limit` for a path outside the state directory.
    fn check(&self, limit: Duration) -> Result<(), WorkerError> {
        let mut activity = self.activity.lock();
        let steps = self.progress.steps();
        if steps != activity.steps {
            activity.steps = steps;
            activity.since = Instant::now();
        }

        let (path, limit) = match &activity.path {
            Some(path) => (path, limit),
            None => (&self.directory, LOCAL_HANG_TIMEOUT),
        };
        if activity.since.elapsed() >= limit {
            return Err(WorkerError::Hung(path.clone()));
        }
        Ok(())
    }
}

/// The workers of one component.
pub(crate) struct Workers {
    /// Each worker is owned by its thread.
    running: Mutex<Vec<Weak<Worker>>>,
}

impl Workers {
    pub(crate) const fn new() -> Workers {
        Workers {
            running: Mutex::new(Vec::new()),
        }
    }

    /// Calls `work` with `path` as a [`Job::Access`]. The error is `TimedOut` if `work` has not
    /// finished, and may yet do so.
    pub(crate) async fn access<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let work = move |worker: &Worker| work(worker.directory());
        match self.run(Job::Access, path, work).await {
            Ok(result) => result,
            Err(WorkerError::Busy) => Err(io::ErrorKind::TimedOut.into()),
            Err(error @ WorkerError::Hung(_)) => {
                Err(io::Error::new(io::ErrorKind::TimedOut, error))
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Runs `work` on a thread of its own, after any such job in the same directory. Once
    /// started, the work goes on even if this call fails or is cancelled.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: Job,
        directory: &Path,
        work: impl FnOnce(&Worker) -> T + Send + 'static,
    ) -> Result<T, WorkerError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        let worker = loop {
            match self.register(job, directory) {
                Err(WorkerError::Busy) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                result => break result?,
            }
        };

        let mut result = spawn(worker, work)?;
        loop {
            match timeout(POLL_INTERVAL, &mut result).await {
                Ok(result) => return result.map_err(|_| WorkerError::Panicked),
                Err(_) => self.check(job, directory)?,
            }
        }
    }

    /// Like [`Workers::run`], for a thread, such as a worker that must go on if a part of its job
    /// hangs. Does not wait for its turn. Blocks.
    pub(crate) fn run_blocking<T: Send + 'static>(
        &self,
        job: Job,
        directory: &Path,
        work: impl FnOnce(&Worker) -> T + Send + 'static,
    ) -> Result<T, WorkerError> {
        let mut result = spawn(self.register(job, directory)?, work)?;
        loop {
            std::thread::sleep(POLL_INTERVAL);
            match result.try_recv() {
                Ok(result) => return Ok(result),
                Err(TryRecvError::Closed) => return Err(WorkerError::Panicked),
                Err(TryRecvError::Empty) => self.check(job, directory)?,
            }
            // The waiting worker is not the one that hangs.
            Progress::report();
        }
    }

    pub(crate) fn is_running(&self, job: Job, directory: &Path) -> bool {
        find(&self.running.lock(), job, directory).is_some()
    }

    /// Fails if this job hangs.
    pub(crate) fn check(&self, job: Job, directory: &Path) -> Result<(), WorkerError> {
        match find(&self.running.lock(), job, directory) {
            Some(worker) => worker.check(job.hang_timeout()),
            None => Ok(()),
        }
    }

    /// Gives the workers time to remove their partial files, except for those that hang. The caller
    /// must have told them to stop.
    pub(crate) async fn drain(&self) {
        let is_any_active = || {
            let running = self.running.lock();
            let mut workers = running.iter().filter_map(Weak::upgrade);
            workers.any(|worker| worker.check(STOP_TIMEOUT).is_ok())
        };

        let deadline = Instant::now() + STALL_TIMEOUT;
        while is_any_active() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Adds a worker, unless the directory already has one for this job.
    fn register(&self, job: Job, directory: &Path) -> Result<Arc<Worker>, WorkerError> {
        let mut running = self.running.lock();
        running.retain(|worker| worker.strong_count() > 0);
        if let Some(other) = find(&running, job, directory) {
            other.check(job.hang_timeout())?;
            return Err(WorkerError::Busy);
        }
        if running.len() >= WORKERS_MAX {
            return Err(WorkerError::Busy);
        }

        let worker = Arc::new(Worker {
            job,
            directory: directory.to_owned(),
            progress: Progress::default(),
            activity: Mutex::new(Activity {
                path: Some(directory.to_owned()),
                steps: 0,
                since: Instant::now(),
            }),
        });
        running.push(Arc::downgrade(&worker));
        Ok(worker)
    }
}

fn find(running: &[Weak<Worker>], job: Job, directory: &Path) -> Option<Arc<Worker>> {
    let mut workers = running.iter().filter_map(Weak::upgrade);
    workers.find(|worker| worker.job == job && worker.directory == directory)
}

fn spawn<T: Send + 'static>(
    worker: Arc<Worker>,
    work: impl FnOnce(&Worker) -> T + Send + 'static,
) -> Result<oneshot::Receiver<T>, WorkerError> {
    let name: &str = worker.job.into();
    let (done, result) = oneshot::channel();
    let run = move || {
        if !worker.job.is_urgent() {
            // On Linux this affects only the calling thread. Failure is harmless.
            let _ = rustix::process::nice(NICE);
        }
        wait_for_share(&worker.directory);
        let output = worker.progress.clone().track_sync(|| work(&worker));

        // The caller may start the same job again as soon as it has the result.
        drop(worker);
        let _ = done.send(output);
    };

    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(run).map_err(WorkerError::Thread)?;
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_job_gets_no_second_thread_and_delays_nothing_else() {
        let workers = Workers::new();
        let share = Path::new("/share");
        let (_release, released) = std::sync::mpsc::channel::<()>();

        let first = workers.run(Job::Backup, share, move |_| released.recv());
        assert!(matches!(first.await, Err(WorkerError::Hung(path)) if path == share));

        let hung_at = Instant::now();
        let second = workers.run(Job::Backup, share, |_| ()).await;
        assert!(matches!(second, Err(WorkerError::Hung(_))));
        assert!(workers.register(Job::Backup, Path::new("/other")).is_ok());
        workers.drain().await;
        assert_eq!(hung_at.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_job_does_not_hang_while_it_makes_progress() {
        let workers = Workers::new();
        let share = Path::new("/share");
        let worker = workers.register(Job::Backup, share).unwrap();

        for _ in 0..10 {
            sleep(HANG_TIMEOUT / 2).await;
            worker.progress.clone().track_sync(Progress::report);
            workers.check(Job::Backup, share).unwrap();
        }

        sleep(HANG_TIMEOUT).await;
        workers.check(Job::Backup, share).unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn job_runs_once_per_directory_and_workers_are_limited() {
        let workers = Workers::new();
        let is_busy = |job, directory: &str| {
            let registered = workers.register(job, Path::new(directory));
            matches!(registered, Err(WorkerError::Busy))
        };
        let register = |number: usize| workers.register(Job::Backup, number.to_string().as_ref());

        let first = register(0).unwrap();
        assert!(is_busy(Job::Backup, "0"));
        assert!(!is_busy(Job::Scrub, "0"));

        let _others = Vec::from_iter((1..WORKERS_MAX).map(|number| register(number).unwrap()));
        assert!(is_busy(Job::Scrub, "0"));
        drop(first);
        assert!(!is_busy(Job::Backup, "0"));
    }

    #[tokio::test(start_paused = true)]
    async fn stop_waits_longer_for_a_worker_in_the_state_directory() {
        let workers = Workers::new();
        let share = Path::new("/share");
        let worker = workers.register(Job::Backup, share).unwrap();

        worker.enter_state_dir();
        let start = Instant::now();
        workers.drain().await;
        assert!(start.elapsed() >= STALL_TIMEOUT);

        // Work on the checkpoint may take long without a step.
        sleep(HANG_TIMEOUT).await;
        workers.check(Job::Backup, share).unwrap();
        worker.enter(share);
        workers.check(Job::Backup, share).unwrap_err();
    }

    /// The caller must learn that the work may still take effect.
    #[tokio::test(start_paused = true)]
    async fn hung_access_times_out() {
        let (_release, released) = std::sync::mpsc::channel::<()>();
        let work = move |_: &Path| released.recv().map_err(io::Error::other);

        let error = Workers::new()
            .access(Path::new("/share"), work)
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
