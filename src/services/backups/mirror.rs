//! The upkeep of a pair's [`mirror`]: the copy of its newest backup in Docker's swarm directory.
//!
//! The mirror is written right after each backup in the default directory, and again later if that
//! was not possible. A failure is only reported, because the backup itself is intact.

use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::context::Context;
use super::scrub::{self, Scrubber};
use super::{POLL_INTERVAL, configured_passphrase};
use crate::runtime::sleep_aligned;
use crate::storage::backup::throttle::IoThrottle;
use crate::storage::backup::{BackupError, Passphrase, mirror};
use crate::storage::external::workers::{Job, Worker};

/// Interval between attempts to write a mirror that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The relation of the mirror to the newest backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum State {
    /// There is nothing to copy.
    #[default]
    Current,
    /// This backup has yet to be copied. The error is that of the last attempt, if it failed.
    Behind(PathBuf, Option<String>),
    /// The last attempt failed, and only a new backup leads to another.
    Failed(String),
}

impl State {
    fn pending(&self) -> Option<PathBuf> {
        match self {
            State::Behind(backup, _) => Some(backup.clone()),
            State::Current | State::Failed(_) => None,
        }
    }

    fn error(&self) -> Option<String> {
        match self {
            State::Current => None,
            State::Behind(_, error) => error.clone(),
            State::Failed(error) => Some(error.clone()),
        }
    }

    /// Records the result of an attempt. A pending backup stays pending.
    fn set_error(&mut self, error: Option<String>) {
        *self = match (self.pending(), error) {
            (Some(backup), error) => State::Behind(backup, error),
            (None, Some(error)) => State::Failed(error),
            (None, None) => State::Current,
        };
    }

    /// Ends the attempts to copy `backup`. After a worker has hung, a newer backup may be pending
    /// instead, and stays so.
    fn finish(&mut self, backup: &Path) {
        if self.pending().as_deref() == Some(backup) {
            *self = self.error().map_or(State::Current, State::Failed);
        }
    }
}

/// The owner of the mirror. It does nothing on a host without a paired Engine.
pub(super) struct Mirror {
    context: Arc<Context>,
    state: Mutex<State>,
    /// The verdict of the last scrub.
    is_damaged: AtomicBool,
}

impl Mirror {
    pub(super) fn new(context: Arc<Context>) -> Mirror {
        Mirror {
            context,
            state: Mutex::default(),
            is_damaged: AtomicBool::new(false),
        }
    }

    /// Returns the reason why the mirror is not known to be an intact copy of the newest backup.
    pub(super) fn error(&self) -> Option<String> {
        let jobs = [Job::Mirror, Job::ScrubMirror];
        if let Some(hang) = self.context.find_hang(&jobs, self.job_dir()) {
            return Some(hang.to_string());
        }

        let is_damaged = self.is_damaged.load(Ordering::Relaxed);
        let error = self.state.lock().error();
        error.or_else(|| is_damaged.then(|| "its copy is damaged".to_owned()))
    }

    /// Notes that `backup` is the newest, and has to be copied.
    pub(super) fn mark_behind(&self, backup: &Path) {
        let mut state = self.state.lock();
        *state = State::Behind(backup.to_owned(), state.error());
    }

    /// Returns the directory under which the jobs of the mirror are registered. It is the state
    /// directory, because each job first reads the mirror's location from there.
    fn job_dir(&self) -> &Path {
        self.context.parts.state_dir.path()
    }

    /// Writes the mirror whenever that was not possible right after the backup, as when the backup
    /// was made before the Engine had joined, or by an earlier version.
    pub(super) async fn catch_up(self: &Arc<Self>) {
        let Some(directory) = &self.context.options().directory else {
            return;
        };
        if !self.context.options().is_paired {
            return;
        }
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let is_current = self.state.lock().pending().is_none();
            if is_current || self.context.is_paused() {
                continue;
            }

            // This counts as a backup, so that no other one prunes the original meanwhile.
            let mirror = self.clone();
            let update = move |_: &Worker| mirror.update(None);
            let _ = self
                .context
                .workers
                .run(Job::Backup, directory, update)
                .await;

            if self.error().is_some() {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Makes the newest backup the mirror, if the pairing is complete. A failure is only recorded,
    /// because the backup itself is intact. The caller must be the [`Job::Backup`] of the default
    /// directory. Blocks.
    ///
    /// `passphrase` is the one that a client has given for that backup, if any.
    pub(super) fn update(self: &Arc<Self>, passphrase: Option<Passphrase>) {
        if !self.context.options().is_paired {
            return;
        }
        let Some(backup) = self.state.lock().pending() else {
            return;
        };
        // A backup of a diverged state must not replace the mirror.
        if self.context.has_diverged() {
            self.state.lock().finish(&backup);
            return;
        }

        // Docker's directory may hang too. The status then reports that worker, and the backup
        // stays pending.
        let mirror = self.clone();
        let copy = move |worker: &Worker| mirror.write(worker, &backup, passphrase);
        let directory = self.job_dir();
        if let Err(error) = self
            .context
            .workers
            .run_blocking(Job::Mirror, directory, copy)
        {
            tracing::warn!(%error, "cannot copy the backup to Docker's swarm directory");
        }
    }

    /// Makes `backup` the mirror, and records the result. Blocks.
    fn write(&self, worker: &Worker, backup: &Path, passphrase: Option<Passphrase>) {
        let Ok(mut throttle) = self
            .context
            .live()
            .map(|live| IoThrottle::new(live.store.clone()))
        else {
            return;
        };
        let mut observe = |_| {
            throttle.pause();
            if self.context.stop.is_cancelled() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        let passphrase =
            passphrase.or_else(|| configured_passphrase(worker, self.context.options()));
        let result = match mirror::swarm_dir(&self.context.parts.state_dir) {
            Ok(Some(swarm_dir)) => {
                worker.enter(&swarm_dir);
                // Wait for Docker's disk. Its mount would hide a copy of the cluster's keys, which
                // nothing would ever remove. The pairing reports an Engine that runs without it.
                if mirror::is_unused(&swarm_dir) {
                    let is_missing = !swarm_dir.exists();
                    let error = is_missing.then(|| format!("{} is missing", swarm_dir.display()));
                    self.state.lock().set_error(error);
                    return;
                }
                mirror::update(&swarm_dir, backup, passphrase.as_ref(), &mut observe)
            }
            Ok(None) => return,
            Err(error) => Err(error),
        };

        // After most failures the backup stays pending, so the next call tries again.
        let error = match result {
            Ok(()) => {
                let mut state = self.state.lock();
                state.finish(backup);
                state.set_error(None);
                self.is_damaged.store(false, Ordering::Relaxed);
                return;
            }
            Err(BackupError::Cancelled) => return,
            // Omit the advice to choose another directory.
            Err(BackupError::NoSpace(cause)) => cause.to_string(),
            // Another attempt would copy the same damaged files, so wait for the next backup.
            Err(error) if error.is_damage() => {
                self.state.lock().finish(backup);
                error.to_string()
            }
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, "cannot copy the backup to Docker's swarm directory");
        self.state.lock().set_error(Some(error));
    }

    /// Keeps the verdict on the mirror current. Returns only if there is no mirror to watch.
    pub(super) async fn watch_damage(self: &Arc<Self>) {
        let options = self.context.options();
        if options.directory.is_none() || !options.is_paired {
            return;
        }

        let mirror = self.clone();
        let pass = move |worker: &Worker, scrubber: &mut Scrubber| mirror.scrub(worker, scrubber);
        scrub::repeat(
            &self.context.workers,
            Job::ScrubMirror,
            self.job_dir(),
            pass,
        )
        .await;
    }

    /// Makes one pass over the mirror. Blocks.
    fn scrub(&self, worker: &Worker, scrubber: &mut Scrubber) {
        let Ok(Some(swarm_dir)) = mirror::swarm_dir(&self.context.parts.state_dir) else {
            return;
        };
        let passphrase = configured_passphrase(worker, self.context.options());

        worker.enter(&swarm_dir);
        let mirror = mirror::find(&swarm_dir)
            .unwrap_or_default()
            .map(|mirror| mirror.path);
        let damaged = scrubber.run_pass(mirror.as_slice(), passphrase.as_ref(), &self.context.stop);
        self.is_damaged
            .store(!damaged.is_empty(), Ordering::Relaxed);
    }

    /// Returns the device of the mirror. A directory that is missing or hangs has none, because it
    /// will get no copy of the next backup. Blocks.
    pub(super) fn device(&self) -> Option<u64> {
        let swarm_dir = mirror::swarm_dir(&self.context.parts.state_dir).ok()??;
        let stat = |worker: &Worker| worker.directory().metadata();
        let metadata = self
            .context
            .workers
            .run_blocking(Job::Access, &swarm_dir, stat);
        Some(metadata.ok()?.ok()?.dev())
    }
}
