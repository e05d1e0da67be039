//! Online backups, on demand and on a schedule.
//!
//! Each manager backs up its own state on a low-priority thread, while writes continue.
//! It takes a RocksDB checkpoint (hard links under `raft/backup`) together with the
//! keys that decrypt it, copies both to the destination, verifies the copy, and only then gives it
//! its final name. After a scheduled backup, the oldest scheduled ones are pruned. A pair also
//! keeps a [`mirror`] of its newest backup.
//!
//! A rotation of the root CA or the unlock key makes a scheduled backup due at once: nodes would not
//! trust a manager that is restored from an earlier one, or its key may have been discarded. So
//! does a change of the nodes or of the places of their data; see the module `layout`. Any other
//! change by a client does so after a short delay; see `unsaved`.
//!
//! A failure does not affect the manager. It is shown in the status, and a failed scheduled backup
//! is also logged and retried. So is a failed `--backup-command`; see `command`. Damage that a
//! backup suffers later is found by `scrub`. Any path outside the state directory may hang, and is
//! therefore used only through [`external`].

mod capture;
mod command;
mod layout;
mod schedule;
mod scrub;
mod stopped;
pub(crate) mod unprotected;
mod unsaved;

use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use crate::api::admin::RestorePhase;
use crate::api::ids::new_id;
use crate::api::types::Service;
use crate::identity::pki::cert::sha256;
use crate::identity::{SecurityConfig, UnlockKey};
use crate::raft::Handle;
use crate::runtime::{TaskSet, blocking, sleep_aligned};
use crate::services::model::cluster::default_cluster;
use crate::services::model::history::{Row, each_change_from};
use crate::services::model::restore;
use crate::storage::backup::throttle::IoThrottle;
use crate::storage::backup::{
    self, Backup, BackupError, BackupStatus, ListedBackup, Passphrase, Plan, Progress, SourceInfo,
    Step, mirror,
};
use crate::storage::dir::cached::Repairs;
use crate::storage::dir::files;
use crate::storage::dir::remedy::shell_word;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::{StateDir, StateDirError, create_dir, require_allowed};
use crate::storage::external;
use crate::storage::external::share::is_on_share;
use crate::storage::external::workers::{Job, Worker, WorkerError, Workers};
use crate::storage::failure::FailureKind;
use crate::storage::{Interest, ReadTx, RecordTable, Store, StoreError, Table};
use command::{CommandError, CommandRunner, Ticket};
use scrub::Scrubber;

pub use stopped::{OfflineBackupOptions, back_up_stopped};

/// Directory under `raft/` that holds the checkpoint of each backup in progress.
const STAGING_DIR: &str = "backup";
/// The checkpoint in that directory.
const CHECKPOINT_DIR: &str = "tables";
/// Interval for noticing the end of a join, a change of the wall clock, or a key rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a search for changes, as a multiple of the time that the search took. In a large
/// cluster it thus takes about 2% of a core.
const PAUSE_FACTOR: u32 = 50;
/// The longest such pause, for a search that met a stalled disk.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The shortest pause between scheduled backups. If they take longer than their interval, a
/// requested backup would otherwise never get its turn.
const SCHEDULE_GAP_MIN: Duration = Duration::from_millis(250);
/// Time between a change and its backup. One act, such as a join, consists of several changes.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Interval for noticing, during a stop, that the store was released.
const RELEASE_INTERVAL: Duration = Duration::from_millis(10);
/// Interval for noticing that unprotected backups were removed.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for noticing new ones, as in a directory that was mounted late.
const IDLE_RESCAN_INTERVAL: Duration = Duration::from_secs(300);
/// Interval for noticing that the files of a backup have changed.
const SCRUB_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between attempts to write a mirror that has failed.
const MIRROR_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The free space that a backup after a deploy must leave. Doctor warns of a disk that has less.
const SPARE_BYTES_MIN: u64 = 1 << 30;
const PASSPHRASE_FILE_BYTES_MAX: u64 = 4096;

/// The backup settings of a manager.
#[derive(Debug, Clone, Default)]
pub struct BackupOptions {
    /// Default destination. If unset, each request must name one.
    pub directory: Option<PathBuf>,
    /// Interval between scheduled backups. `None` disables them.
    pub interval: Option<Duration>,
    /// Number of this node's backups to retain, at least 1.
    pub keep: usize,
    /// File with the encryption passphrase, reread for each backup.
    pub passphrase_file: Option<PathBuf>,
    /// Shell command that runs after each verified backup.
    pub command: Option<String>,
    /// Whether the host has a paired Engine, whose swarm directory gets the [`mirror`].
    pub is_paired: bool,
}

/// An error creating a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupFailure {
    #[error("no backup directory: specify one, or start swarmd with --backup-dir")]
    NoDirectory,
    #[error("the backup directory {0} must be an absolute path")]
    Relative(PathBuf),
    #[error("the backup directory {0} is inside the state directory; choose another one")]
    InStateDir(PathBuf),
    #[error("cannot use the passphrase in {path}: {reason}", path = path.display())]
    Passphrase { path: PathBuf, reason: String },
    /// Holds the path of [`Marker::SealBackups`], quoted for a shell.
    #[error(
        "this manager was restored from an encrypted backup, and has no passphrase for new ones; \
         set backup-passphrase-file and reload swarmd, or allow unencrypted backups with `rm {0}`"
    )]
    PassphraseMissing(String),
    #[error("this manager has no state yet; try again after it has joined")]
    NoState,
    #[error(
        "cannot back up this manager's key file: {0}; the manager may not start again, so make sure \
         that another manager has the cluster's state before you stop this one"
    )]
    KeyFile(String),
    /// The state of a stopped node is unreadable.
    #[error("cannot back up the state: {0}; `swarm-db verify` names the remedy")]
    Unusable(String),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Backup(#[from] BackupError),
}

/// The backup status of this manager.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackupState {
    /// The number of backups that are being written, each to another directory.
    pub running: usize,
    /// The latest complete backup in the default directory.
    pub newest: Option<backup::BackupHeader>,
    /// Error and Unix time of the last attempt, or else of the last command, if that failed.
    pub error: Option<(String, i64)>,
    /// Unix time of the next scheduled backup.
    pub next_unix_s: Option<i64>,
    /// The paths of the backups that need neither an unlock key nor a passphrase.
    pub unprotected: Vec<String>,
    /// Whether the default directory is on a local disk, and no command copies backups from it.
    pub stays_on_host: bool,
    /// Error of the last attempt to write the mirror, if it failed.
    pub mirror_error: Option<String>,
    /// Whether scheduled backups had to be removed early to make room for the last backup.
    pub pruned_for_space: bool,
    /// This manager's backups in the default directory that are known to be damaged.
    pub damaged: Vec<PathBuf>,
    /// The damaged files that backups have found in the state directory.
    pub repairs: Repairs,
    /// Whether the mirror is known to be damaged.
    is_mirror_damaged: bool,
    /// The path of `newest`, until it is known to be the mirror.
    unmirrored: Option<PathBuf>,
    /// The Unix time at which the layout was found to differ from that of `newest`.
    layout_changed_unix_s: Option<i64>,
}

/// The reason for a backup.
#[derive(Clone, Copy)]
enum Trigger {
    Request,
    /// The schedule with this interval. Older scheduled backups are pruned afterwards.
    Schedule(Duration),
}

impl Trigger {
    /// Returns the space that the backup may use. An operator may need a backup precisely because
    /// the disk is full, but the schedule must not take the last space of the host's containers.
    fn allowance(self) -> Allowance {
        match self {
            Trigger::Request => Allowance::Privileged,
            Trigger::Schedule(_) => Allowance::Unprivileged,
        }
    }
}

/// The dependencies of [`Backups`].
pub(crate) struct BackupParts {
    pub options: BackupOptions,
    /// A view, because a worker that hangs must not keep the directory locked.
    pub state_dir: StateDir,
    pub cluster_id: String,
    pub node_id: String,
    /// This manager's advertised address.
    pub address: String,
    pub security: Arc<SecurityConfig>,
    /// The ID of the recovery epoch, which changes with each forced recovery.
    pub epoch: u64,
}

/// The dependencies that must be released when the manager stops.
struct Live {
    store: Store,
    /// This manager's raft member.
    member: Handle,
}

/// The backup service of a manager.
pub(crate) struct Backups {
    parts: BackupParts,
    /// Weak, because a worker that hangs keeps this service after the manager has stopped.
    live: Weak<Live>,
    workers: Workers,
    tidied: Once,
    /// Held while a backup changes the entries of the state directory that all backups share.
    shared_files: Mutex<()>,
    state: Mutex<BackupState>,
    command: Option<CommandRunner>,
    unsaved: Mutex<unsaved::Unsaved>,
    /// Notified after a backup was written or removed.
    changed: tokio::sync::Notify,
    stop: CancellationToken,
}

impl Backups {
    /// Creates the service and starts the scheduled backups, if they are configured.
    /// Shutting down `tasks` cancels any backup, and waits until it has released the store.
    pub(crate) fn start(
        parts: BackupParts,
        store: Store,
        member: Handle,
        tasks: &mut TaskSet,
    ) -> Arc<Backups> {
        let live = Arc::new(Live { store, member });
        let script = parts.options.command.clone();
        let backups = Arc::new(Backups {
            command: script.map(|script| CommandRunner::new(script, &parts.state_dir)),
            parts,
            live: Arc::downgrade(&live),
            workers: Workers::new(),
            tidied: Once::new(),
            shared_files: Mutex::default(),
            state: Mutex::default(),
            unsaved: Mutex::default(),
            changed: tokio::sync::Notify::new(),
            stop: tasks.stop_token(),
        });

        let service = backups.clone();
        tasks.spawn("backups", |stop| async move {
            let run = futures::future::join5(
                service.run_schedule(&live),
                service.run_commands(),
                service.catch_up_mirror(),
                service.watch_unprotected(),
                futures::future::join(
                    service.watch_damage(Job::Scrub),
                    service.watch_damage(Job::ScrubMirror),
                ),
            );
            stop.run_until_cancelled(run).await;

            service.workers.drain().await;
            drop(live);
            while service.live.strong_count() > 0 {
                sleep(RELEASE_INTERVAL).await;
            }
        });
        backups
    }

    /// Returns the store and the member, unless the manager has stopped. A stop waits for the
    /// result to be dropped, so drop it before using any path outside the state directory.
    fn live(&self) -> Result<Arc<Live>, BackupError> {
        self.live.upgrade().ok_or(BackupError::Cancelled)
    }

    pub(crate) fn options(&self) -> &BackupOptions {
        &self.parts.options
    }

    pub(crate) fn state(&self) -> BackupState {
        let mut state = self.state.lock().clone();
        if let Some(directory) = &self.options().directory
            && let Some(error) = self.find_hang(&[Job::Backup, Job::List, Job::Scrub], directory)
        {
            state.error = Some((error.to_string(), unix_now()));
        }
        if let Some(error) = self.find_hang(&[Job::Mirror, Job::ScrubMirror], self.mirror_job_dir())
        {
            state.mirror_error = Some(error.to_string());
        }

        if state.error.is_none() {
            state.error = self.command.as_ref().and_then(CommandRunner::error);
        }
        if state.mirror_error.is_none() && state.is_mirror_damaged {
            state.mirror_error = Some("its copy is damaged".to_owned());
        }
        state
    }

    /// Returns the error of the first of `jobs` that hangs for `directory`.
    fn find_hang(&self, jobs: &[Job], directory: &Path) -> Option<WorkerError> {
        jobs.iter()
            .find_map(|job| self.workers.check(*job, directory).err())
    }

    /// Returns the directory under which the jobs of the mirror are registered. It is the state
    /// directory, because each job first reads the mirror's location from there.
    fn mirror_job_dir(&self) -> &Path {
        self.parts.state_dir.path()
    }

    /// Lists the backups in `directory`, oldest first.
    pub(crate) async fn list(&self, directory: &Path) -> Result<Vec<ListedBackup>, BackupFailure> {
        let list = |worker: &Worker| backup::list(worker.directory());
        Ok(self.workers.run(Job::List, directory, list).await??)
    }

    /// Returns whether the root CA or the unlock key has changed since the latest backup.
    pub(crate) fn is_outdated(&self) -> bool {
        let saved = self.state().newest.map(|newest| newest.credentials);
        saved.is_some_and(|saved| !saved.is_empty() && !saved.starts_with(&self.credentials()))
    }

    /// Returns whether the schedule waits for the end of a restore. The operator may have restored
    /// the wrong backup, and a backup of that state would then pass for the newest.
    pub(crate) fn is_paused(&self) -> bool {
        let Ok(live) = self.live() else {
            return false;
        };
        let phase = live.store.view(restore::phase);
        phase.is_ok_and(|phase| phase != RestorePhase::Running)
    }

    /// Returns the Unix time of the oldest change that the latest backup lacks. Changes are followed
    /// only if backups are scheduled.
    pub(crate) fn unsaved_since(&self) -> Option<i64> {
        let layout = self.state.lock().layout_changed_unix_s;
        layout.into_iter().chain(self.unsaved.lock().since()).min()
    }

    /// Returns `requested` or the configured directory, which must be absolute.
    pub(crate) fn directory(&self, requested: Option<PathBuf>) -> Result<PathBuf, BackupFailure> {
        let configured = || self.options().directory.clone();
        let directory = requested
            .or_else(configured)
            .ok_or(BackupFailure::NoDirectory)?;
        if directory.is_absolute() {
            Ok(directory)
        } else {
            Err(BackupFailure::Relative(directory))
        }
    }

    /// Makes a backup for a client, and waits for its command. `requested` overrides the configured
    /// directory. Dropping the future cancels the backup, but not the command.
    pub(crate) async fn create(
        self: &Arc<Self>,
        requested: Option<PathBuf>,
        passphrase: Option<Passphrase>,
        observe: impl FnMut(Progress) + Send + 'static,
    ) -> Result<Backup, BackupFailure> {
        let backup = self.back_up(Trigger::Request, requested, passphrase, observe);
        let result = self.stop.run_until_cancelled(backup).await;
        let (written, ticket) = result.ok_or(BackupError::Cancelled)??;

        if let Some(ticket) = ticket {
            let result = self.stop.run_until_cancelled(ticket.wait()).await;
            result.ok_or(BackupError::Cancelled)??;
        }
        Ok(written)
    }

    /// Writes and verifies a backup, reporting progress to `observe`, and queues its command.
    async fn back_up(
        self: &Arc<Self>,
        trigger: Trigger,
        requested: Option<PathBuf>,
        passphrase: Option<Passphrase>,
        mut observe: impl FnMut(Progress) + Send + 'static,
    ) -> Result<(Backup, Option<Ticket>), BackupFailure> {
        let directory = self.directory(requested)?;
        let mut throttle = IoThrottle::new(self.live()?.store.clone());

        // Dropping this future cancels the worker.
        let cancel = self.stop.child_token();
        let cancel_on_drop = cancel.clone().drop_guard();
        let backups = self.clone();
        let work = move |worker: &Worker| {
            let directory = worker.directory();
            require_outside(&backups.parts.state_dir, directory)?;

            // Each progress report is also the point at which the backup is throttled or cancelled.
            let mut observe = |progress: Progress| {
                throttle.pause();
                observe(progress);
                if cancel.is_cancelled() {
                    // The partial backup is removed next.
                    worker.enter(directory);
                    return ControlFlow::Break(());
                }

                if progress.step == Step::Checkpoint {
                    worker.enter_state_dir();
                } else {
                    worker.enter(directory);
                }
                ControlFlow::Continue(())
            };

            backups.state.lock().running += 1;
            let result = backups.write(
                worker,
                trigger.allowance(),
                passphrase.clone(),
                &mut observe,
            );
            backups.record_result(directory, &result);
            let written = result?;
            let ticket = backups.follow_up(trigger, directory, &written.path, passphrase)?;
            Ok::<_, BackupFailure>((written, ticket))
        };
        let result = self.workers.run(Job::Backup, &directory, work).await;

        // A worker that seems to hang may finish. Otherwise, a disk that is slow to wake up would
        // never get a backup.
        cancel_on_drop.disarm();
        result?
    }

    /// Does the work that follows a new backup at `path`. The command comes last, because it may
    /// move the backup. Blocks.
    fn follow_up(
        self: &Arc<Self>,
        trigger: Trigger,
        directory: &Path,
        path: &Path,
        passphrase: Option<Passphrase>,
    ) -> Result<Option<Ticket>, BackupError> {
        self.remember(directory, path)?;
        if let Trigger::Schedule(interval) = trigger {
            self.prune(directory, interval, path);
        }
        if self.options().directory.as_deref() == Some(directory) {
            self.update_mirror(passphrase);
        }
        self.changed.notify_one();
        Ok(self.command.as_ref().map(|command| command.submit(path)))
    }

    /// Notes a new backup in the state directory, for the next start. Blocks.
    fn remember(&self, directory: &Path, path: &Path) -> Result<(), BackupError> {
        // If a stop has left this worker behind, the state directory may be another manager's.
        let _live = self.live()?;
        let _shared_files = self.shared_files.lock();
        if let Some(command) = &self.command {
            command.remember(path);
        }
        unprotected::remember(&self.parts.state_dir, directory);
        Ok(())
    }

    /// Writes the mirror whenever that was not possible right after the backup, as when the backup
    /// was made before the Engine had joined, or by an earlier version.
    async fn catch_up_mirror(self: &Arc<Self>) {
        let Some(directory) = &self.options().directory else {
            return;
        };
        if !self.options().is_paired {
            return;
        }
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let is_current = self.state.lock().unmirrored.is_none();
            if is_current || self.is_paused() {
                continue;
            }

            // This counts as a backup, so that no other one prunes the original meanwhile.
            let backups = self.clone();
            let update = move |_: &Worker| backups.update_mirror(None);
            let _ = self.workers.run(Job::Backup, directory, update).await;

            if self.state().mirror_error.is_some() {
                sleep(MIRROR_RETRY_INTERVAL).await;
            }
        }
    }

    /// Makes the newest backup the mirror, if the pairing is complete. A failure is only recorded,
    /// because the backup itself is intact. The caller must be the [`Job::Backup`] of the default
    /// directory. Blocks.
    ///
    /// `passphrase` is the one that a client has given for that backup, if any.
    fn update_mirror(self: &Arc<Self>, passphrase: Option<Passphrase>) {
        if !self.options().is_paired {
            return;
        }
        // A backup of a diverged state must not replace the mirror.
        if self.has_diverged() {
            self.state.lock().unmirrored = None;
        }
        let Some(backup) = self.state().unmirrored else {
            return;
        };

        // Docker's directory may hang too. The status then reports that worker, and the backup
        // stays marked as unmirrored.
        let backups = self.clone();
        let copy = move |worker: &Worker| backups.write_mirror(worker, &backup, passphrase);
        let directory = self.mirror_job_dir();
        if let Err(error) = self.workers.run_blocking(Job::Mirror, directory, copy) {
            tracing::warn!(%error, "cannot copy the backup to Docker's swarm directory");
        }
    }

    /// Makes `backup` the mirror, and records the result. Blocks.
    fn write_mirror(&self, worker: &Worker, backup: &Path, passphrase: Option<Passphrase>) {
        let Ok(mut throttle) = self.live().map(|live| IoThrottle::new(live.store.clone())) else {
            return;
        };
        let mut observe = |_| {
            throttle.pause();
            if self.stop.is_cancelled() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        let passphrase = passphrase.or_else(|| configured_passphrase(worker, self.options()));
        let result = match mirror::swarm_dir(&self.parts.state_dir) {
            Ok(Some(swarm_dir)) => {
                worker.enter(&swarm_dir);
                // Wait for Docker's disk. Its mount would hide a copy of the cluster's keys, which
                // nothing would ever remove. The pairing reports an Engine that runs without it.
                if mirror::is_unused(&swarm_dir) {
                    let is_missing = !swarm_dir.exists();
                    let error = is_missing.then(|| format!("{} is missing", swarm_dir.display()));
                    self.state.lock().mirror_error = error;
                    return;
                }
                mirror::update(&swarm_dir, backup, passphrase.as_ref(), &mut observe)
            }
            Ok(None) => return,
            Err(error) => Err(error),
        };

        // After most failures the backup stays marked as unmirrored, so the next call tries again.
        // If this worker has hung, the mark may be that of a newer backup.
        let error = match result {
            Ok(()) => {
                let mut state = self.state.lock();
                state.unmirrored.take_if(|path| path.as_path() == backup);
                state.mirror_error = None;
                state.is_mirror_damaged = false;
                return;
            }
            Err(BackupError::Cancelled) => return,
            // Omit the advice to choose another directory.
            Err(BackupError::NoSpace(cause)) => cause.to_string(),
            // Another attempt would copy the same damaged files, so wait for the next backup.
            Err(error) if error.is_damage() => {
                self.state
                    .lock()
                    .unmirrored
                    .take_if(|path| path.as_path() == backup);
                error.to_string()
            }
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, "cannot copy the backup to Docker's swarm directory");
        self.state.lock().mirror_error = Some(error);
    }

    async fn run_commands(&self) {
        if let Some(command) = &self.command {
            command.run().await;
        }
    }

    /// Removes the checkpoints of interrupted backups, and queues a command that was left undone.
    /// Only the first call does so, which must precede this manager's first backup. Blocks.
    fn tidy(&self) {
        let Ok(_live) = self.live() else { return };
        self.tidied.call_once(|| {
            self.remove_staging(&self.staging_root());
            if let Some(command) = &self.command {
                command.submit_remembered();
            }
        });
    }

    async fn run_schedule(self: &Arc<Self>, live: &Arc<Live>) {
        let parts = &self.parts;
        let backups = self.clone();
        blocking(move || backups.tidy()).await;

        // Load what the status reports about the backup directory, even if there is no schedule.
        let Some(directory) = parts.options.directory.clone() else {
            return;
        };
        self.load_newest(&live.store, &directory).await;
        let backups = self.clone();
        let inspect = move |worker: &Worker| backups.inspect_settings(worker);
        let _ = self.workers.run(Job::Scrub, &directory, inspect).await;

        let Some(interval) = parts.options.interval else {
            return;
        };
        // A restore begins before the manager starts, so the cluster cannot pause later.
        while !self.has_joined(live) || self.is_paused() {
            sleep(POLL_INTERVAL).await;
        }
        futures::future::join(
            self.watch_history(live),
            self.repeat(live, directory, interval),
        )
        .await;
    }

    /// Records whether backups stay on this host, and whether their passphrase is unreadable. The
    /// next backup would reveal the latter too, but it may be a day away. Blocks.
    fn inspect_settings(&self, worker: &Worker) {
        let is_remote = is_on_share(worker.directory());
        self.state.lock().stays_on_host = !is_remote && self.command.is_none();

        if let Some(path) = &self.options().passphrase_file {
            worker.enter(path);
            if let Err(error) = read_passphrase(path) {
                tracing::error!(%error, "backups will fail");
                self.state.lock().error = Some((error.to_string(), unix_now()));
            }
        }
    }

    /// Makes a backup whenever one is due.
    async fn repeat(self: &Arc<Self>, live: &Live, directory: PathBuf, interval: Duration) {
        let mut failures = 0;
        // With a shared budget, a busy CI would delay the backup after a database has moved.
        let mut layout_budget = schedule::Budget::default();
        let mut deploy_budget = schedule::Budget::default();
        loop {
            let now = unix_now();
            let started = Instant::now();
            let newest = self.state().newest.map(|newest| newest.created_unix_s);
            let mut delay = schedule::due_in(newest, now, interval, failures);
            if newest.is_some() {
                delay = delay.max(SCHEDULE_GAP_MIN);
            }
            let next = now.saturating_add_unsigned(delay.as_secs());
            self.state.lock().next_unix_s = Some(next);

            // Either clock ends the wait, so a backward jump of the wall clock does not extend it.
            let due = async {
                while started.elapsed() < delay && unix_now() <= next {
                    let left = delay.saturating_sub(started.elapsed());
                    let _ = tokio::time::timeout(left, sleep_aligned(POLL_INTERVAL)).await;
                }
            };
            // An operator's backup shows that the cause of the failures is gone.
            let repaired = async {
                while self.state().newest.map(|newest| newest.created_unix_s) == newest {
                    sleep(POLL_INTERVAL).await;
                }
            };

            // A change of the layout or a deploy brings the backup forward, except while backing
            // off after a failure.
            tokio::select! {
                biased;
                () = due => {}
                () = repaired, if failures > 0 => {
                    failures = 0;
                    continue;
                }
                () = self.wait_for_change(live, &mut layout_budget, &directory), if failures == 0 => {}
                () = self.wait_for_deploy(&mut deploy_budget, &directory), if failures == 0 => {}
            }

            // Backups of a wrong state would displace the good ones. Both a rejoin and a forced
            // recovery start a new schedule.
            if self.has_diverged() {
                tracing::warn!("scheduled backups stopped: state differs from the majority");
                self.state.lock().next_unix_s = None;
                return;
            }

            let trigger = Trigger::Schedule(interval);
            match self.back_up(trigger, None, None, |_| {}).await {
                Ok(_) => failures = 0,
                // Check again shortly: the backup in progress may make this one unnecessary.
                Err(BackupFailure::Worker(WorkerError::Busy)) => sleep(POLL_INTERVAL).await,
                Err(_) if self.stop.is_cancelled() => return,
                Err(error) => {
                    failures += 1;
                    tracing::error!(%error, failures, "scheduled backup failed; will retry");
                }
            }
        }
    }

    /// Returns whether this manager has caught up with the cluster and, with autolock, has encrypted
    /// its key. An earlier backup would lack objects, or give away the secrets.
    fn has_joined(&self, live: &Live) -> bool {
        let Live { store, member } = live;
        let Ok(Some(cluster)) = store.view(default_cluster) else {
            return false;
        };
        let has_autolock = cluster.spec().encryption_config().auto_lock_managers;
        let voters = store.membership().conf_state.voters;
        voters.contains(&member.raft_id())
            && (!has_autolock || self.unlock_key_fingerprint().is_some())
    }

    /// Waits until the keys or the layout differ from those in the latest backup, and `budget`
    /// allows another backup.
    async fn wait_for_change(
        self: &Arc<Self>,
        live: &Live,
        budget: &mut schedule::Budget,
        directory: &Path,
    ) {
        let mut searched_index = 0;
        while !self.is_outdated() {
            // A backup in progress may already have the change.
            let index = live.store.applied();
            if index != searched_index && !self.workers.is_running(Job::Backup, directory) {
                let backups = self.clone();
                let started = Instant::now();
                let current = blocking(move || backups.fingerprint().ok()).await;
                if current != self.state().newest.map(|newest| newest.credentials) {
                    let changed_at = &mut self.state.lock().layout_changed_unix_s;
                    changed_at.get_or_insert_with(unix_now);
                    break;
                }
                searched_index = index;
                sleep(PAUSE_MAX.min(PAUSE_FACTOR * started.elapsed())).await;
            }
            sleep_aligned(POLL_INTERVAL).await;
        }

        // A key rotation bypasses the budget: only an operator causes one, and doctor warns until
        // its backup is made.
        while !self.is_outdated() && !budget.try_spend(Instant::now()) {
            sleep(POLL_INTERVAL).await;
        }
        sleep(SETTLE_TIME).await;
    }

    /// Waits until clients' changes call for a backup, and both the disk and `budget` allow one.
    async fn wait_for_deploy(&self, budget: &mut schedule::Budget, directory: &Path) {
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let is_due = self.unsaved.lock().is_due(unix_now());
            if is_due && self.has_spare_space(directory).await && budget.try_spend(Instant::now()) {
                return;
            }
        }
    }

    /// Returns false if a disk is known to be short. The backup itself reports any other problem.
    async fn has_spare_space(&self, directory: &Path) -> bool {
        let bytes = self.state().newest.map_or(0, |newest| newest.bytes);
        let state_dir = self.parts.state_dir.path().to_owned();
        let needed = bytes.saturating_add(SPARE_BYTES_MIN);
        let measure = move |worker: &Worker| {
            let target = require_allowed(worker.directory(), needed, Allowance::Unprivileged);
            let source = backup::require_reserve(&state_dir, 0);
            !matches!(target, Err(StateDirError::NoSpace { .. }))
                && !matches!(source, Err(BackupError::NoSpace(_)))
        };
        self.workers
            .run(Job::List, directory, measure)
            .await
            .unwrap_or(true)
    }

    /// Keeps `unsaved` current. Never returns.
    async fn watch_history(self: &Arc<Self>, live: &Arc<Live>) {
        let history = Interest::Records(RecordTable::History);
        let interests = [history, Interest::Table(Table::Service)];
        loop {
            // The guard makes a shutdown wait until the scan has released the store.
            let backups = self.clone();
            let guard = live.clone();
            let (view, mut events) = live.store.view_and_watch(&interests, ReadTx::clone);
            let first = self.unsaved.lock().saved_index;
            let add = move |change| backups.unsaved.lock().add(&change);
            let scan = move || (each_change_from(&view, first, add), guard);
            if let (Err(error), _) = blocking(scan).await {
                tracing::warn!(%error, "cannot find the changes since the last backup");
            }

            // Follow new history records and finished rollouts. If events are lost, scan again.
            while let Ok(batch) = events.recv().await {
                let changes = batch.changes.iter();
                let mut services = changes
                    .filter_map(|change| change.old::<Service>().zip(change.get::<Service>()));
                if services.any(|(old, new)| unsaved::ends_rollout(old, new)) {
                    let after = batch.index.saturating_sub(1);
                    self.unsaved.lock().add_at(after, unix_now());
                }
                for row in batch.changes.iter().filter_map(|change| change.records().1) {
                    if let Some(Row::Change(_, change)) = Row::new(&row.id, row.record) {
                        self.unsaved.lock().add(&change);
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps the list of unprotected backups current. Never returns. No request waits for this,
    /// because a directory may be on a network file system that has gone away.
    async fn watch_unprotected(&self) {
        let finder =
            unprotected::Finder::new(&self.parts.state_dir, self.options().directory.clone());
        loop {
            let paths = finder.find(&self.parts.cluster_id).await;
            let is_settled = paths.is_empty() && self.unlock_key_fingerprint().is_some();
            let interval = if is_settled {
                IDLE_RESCAN_INTERVAL
            } else {
                RESCAN_INTERVAL
            };
            self.state.lock().unprotected = paths;

            // Unprotected backups matter only with autolock, so there is no rescan without it.
            let rescan_due = async {
                sleep(interval).await;
                while self.unlock_key_fingerprint().is_none() {
                    sleep_aligned(RESCAN_INTERVAL).await;
                }
            };
            tokio::select! {
                () = self.changed.notified() => {}
                () = rescan_due => {}
            }
        }
    }

    /// Keeps the list of damaged backups current or, for [`Job::ScrubMirror`], the verdict on the
    /// mirror. The two are separate because either directory may hang. Returns only if there is
    /// nothing to watch.
    async fn watch_damage(self: &Arc<Self>, job: Job) {
        let directory = match self.options().directory.as_deref() {
            Some(directory) if job == Job::Scrub => directory,
            Some(_) if self.options().is_paired => self.mirror_job_dir(),
            _ => return,
        };

        let scrubber = Arc::new(Mutex::new(Scrubber::default()));
        loop {
            sleep_aligned(SCRUB_INTERVAL).await;

            // The status reports a pass that hangs.
            let backups = self.clone();
            let scrubber = scrubber.clone();
            let pass = move |worker: &Worker| {
                if job == Job::ScrubMirror {
                    backups.scrub_mirror(worker, &mut scrubber.lock());
                } else {
                    backups.scrub_directory(worker, &mut scrubber.lock());
                }
            };
            let _ = self.workers.run(job, directory, pass).await;
        }
    }

    /// Makes one pass over this node's backups in the default directory. Blocks.
    fn scrub_directory(&self, worker: &Worker, scrubber: &mut Scrubber) {
        let passphrase = configured_passphrase(worker, self.options());

        worker.enter(worker.directory());
        let backups = list_own(worker.directory(), &self.parts.node_id);
        let damaged = scrubber.run_pass(&backups, passphrase.as_ref(), &self.stop);
        self.state.lock().damaged = damaged;
    }

    /// Makes one pass over the mirror. Blocks.
    fn scrub_mirror(&self, worker: &Worker, scrubber: &mut Scrubber) {
        let Ok(Some(swarm_dir)) = mirror::swarm_dir(&self.parts.state_dir) else {
            return;
        };
        let passphrase = configured_passphrase(worker, self.options());

        worker.enter(&swarm_dir);
        let mirror = mirror::find(&swarm_dir)
            .unwrap_or_default()
            .map(|mirror| mirror.path);
        let damaged = scrubber.run_pass(mirror.as_slice(), passphrase.as_ref(), &self.stop);
        self.state.lock().is_mirror_damaged = !damaged.is_empty();
    }

    /// Applies the retention limit after a successful backup. Blocks.
    fn prune(&self, directory: &Path, interval: Duration, newest: &Path) {
        let node_id = &self.parts.node_id;
        let keep = self.options().keep;
        let in_use = self.backups_in_use();
        let damaged = self.state().damaged;
        match backup::prune(
            directory, node_id, keep, interval, newest, &in_use, &damaged,
        ) {
            Ok(pruned) => {
                for path in pruned {
                    tracing::info!(path = %path.display(), "removed old backup");
                }
            }
            Err(error) => tracing::error!(%error, "failed to prune backups"),
        }
    }

    /// Returns the backups that the backup command has yet to finish with.
    fn backups_in_use(&self) -> Vec<PathBuf> {
        self.command
            .iter()
            .flat_map(CommandRunner::backups_in_use)
            .collect()
    }

    fn unlock_key_fingerprint(&self) -> Option<String> {
        let kek = self.parts.security.key_file().kek();
        Some(UnlockKey::from_bytes(kek.key()?)?.fingerprint())
    }

    /// Returns the current value of [`backup::BackupHeader::credentials`]. Blocks.
    fn fingerprint(&self) -> Result<String, BackupError> {
        Ok(self.credentials() + &layout::digest(&self.live()?.store)?)
    }

    /// Returns a digest of the root CA and the unlock key.
    fn credentials(&self) -> String {
        let root = self.parts.security.current().root().digest_text();
        let both = root + &self.unlock_key_fingerprint().unwrap_or_default();
        data_encoding::HEXLOWER.encode(&sha256(both.as_bytes()))
    }

    fn staging_root(&self) -> PathBuf {
        self.parts.state_dir.raft().join(STAGING_DIR)
    }

    fn create_staging(&self, path: &Path) -> Result<(), StateDirError> {
        let _shared_files = self.shared_files.lock();
        create_dir(path)
    }

    /// Removes `path`, and the root of the staging directories unless another backup uses it.
    fn remove_staging(&self, path: &Path) {
        if let Err(error) = files::remove_directory(path) {
            tracing::warn!(%error, ?path, "failed to remove backup staging directory");
        }
        let _shared_files = self.shared_files.lock();
        let _ = std::fs::remove_dir(self.staging_root());
    }

    /// Loads the header of this node's latest complete backup into `state`. Waits for as long as
    /// the directory hangs, because the schedule could not write to it either.
    async fn load_newest(&self, store: &Store, directory: &Path) {
        let listed = loop {
            match self.list(directory).await {
                Err(BackupFailure::Worker(_)) => sleep_aligned(POLL_INTERVAL).await,
                listed => break listed,
            }
        };
        let listed = listed.inspect_err(|error| tracing::error!(%error, "failed to list backups"));
        let newest = listed
            .iter()
            .flatten()
            .rfind(|backup| backup.is_complete() && backup.name.node_id == self.parts.node_id);

        if let Some(newest) = newest
            && let BackupStatus::Complete { header, origin, .. } = &newest.status
        {
            // A backup from before a restore must not replace the mirror that was restored.
            if origin
                .as_ref()
                .is_none_or(|origin| origin.epoch == self.parts.epoch)
            {
                self.state.lock().unmirrored = Some(newest.path.clone());
            }
            self.state.lock().newest = Some(*header.clone());
            // After the restore of an older backup, new changes reuse the indexes of this one.
            let applied = header.applied.min(store.applied());
            self.unsaved.lock().mark_saved(applied);
        }
    }

    /// Returns the passphrase of a backup: the `requested` one, or else the configured one. Blocks.
    fn passphrase(
        &self,
        worker: &Worker,
        requested: Option<Passphrase>,
    ) -> Result<Option<Passphrase>, BackupFailure> {
        if requested.is_some() {
            return Ok(requested);
        }

        let dir = &self.parts.state_dir;
        if let Some(path) = &self.options().passphrase_file {
            // A passphrase is configured again, so the marker that a restore has left is obsolete.
            Marker::SealBackups.clear(dir).map_err(BackupError::from)?;
            worker.enter(path);
            return read_passphrase(path).map(Some);
        }
        if Marker::SealBackups.is_set(dir).map_err(BackupError::from)? {
            let marker = shell_word(&Marker::SealBackups.path(dir).to_string_lossy());
            return Err(BackupFailure::PassphraseMissing(marker));
        }
        Ok(None)
    }

    /// Writes and verifies a backup. Blocks.
    fn write(
        &self,
        worker: &Worker,
        allowance: Allowance,
        passphrase: Option<Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupFailure> {
        self.tidy();
        if self.live()?.store.len(Table::Cluster) == 0 {
            return Err(BackupFailure::NoState);
        }

        // The manager runs on the keys in its memory, but a backup gets the file. If that is
        // damaged, backups that nothing can decrypt would displace the intact ones.
        if let Err(error) = self.parts.security.key_file().with_verified_key(|_| ()) {
            return Err(BackupFailure::KeyFile(error.to_string()));
        }

        let passphrase = self.passphrase(worker, passphrase)?;
        let passphrase = passphrase.as_ref();
        let written = self.write_once(worker, allowance, passphrase, observe);

        // Only in the configured directory may old backups be removed to make room.
        if self.options().directory.as_deref() != Some(worker.directory()) {
            return Ok(written?);
        }

        match written {
            Ok(written) => {
                self.state.lock().pruned_for_space = false;
                Ok(written)
            }
            // Retention runs only after a backup, so a disk that is full of backups would never
            // get a new one.
            Err(error) if error.is_disk_full() => {
                let pruned = self.prune_for_space(worker, allowance, passphrase, observe)?;
                if pruned.is_empty() {
                    return Err(error.into());
                }
                self.state.lock().pruned_for_space = true;
                Ok(self.write_once(worker, allowance, passphrase, observe)?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Makes one attempt at a backup, and removes its checkpoint. Blocks.
    fn write_once(
        &self,
        worker: &Worker,
        allowance: Allowance,
        passphrase: Option<&Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupError> {
        let staging = self.staging_root().join(new_id());
        worker.enter(worker.directory());
        let written = self.write_via_staging(&staging, worker, allowance, passphrase, observe);
        self.remove_staging(&staging);

        written.map_err(|error| match error {
            BackupError::Db(error) if error.kind() == FailureKind::Corruption => {
                self.report_corruption(&staging, &error.to_string())
            }
            BackupError::Store(error @ StoreError::Disk(FailureKind::Corruption, _)) => {
                self.report_corruption(&staging, &error.to_string())
            }
            error => error,
        })
    }

    /// Marks the live database as corrupt after a backup has found that. Returns an error that names
    /// the live file, of which the checkpoint had a link or a copy.
    fn report_corruption(&self, staging: &Path, error: &str) -> BackupError {
        let Ok(live) = self.live() else {
            return BackupError::Cancelled;
        };
        let db = live.store.db();
        let checkpoint = staging.join(CHECKPOINT_DIR);
        let cause = error.replace(&*checkpoint.to_string_lossy(), &db.path().to_string_lossy());
        db.record_corruption(&cause);
        self.corruption_error(cause)
    }

    /// Checks the files of the live database. Blocks.
    fn verify_database(&self) -> Result<(), BackupError> {
        let live = self.live()?;
        let db = live.store.db();
        match db.verify_manifest().and_then(|()| db.verify_tables()) {
            Err(error) if error.kind() == FailureKind::Corruption => {
                Err(self.corruption_error(error.to_string()))
            }
            result => Ok(result?),
        }
    }

    fn corruption_error(&self, cause: String) -> BackupError {
        BackupError::CorruptSource {
            cause,
            state_dir: shell_word(&self.parts.state_dir.path().to_string_lossy()),
        }
    }

    /// Returns whether this manager's state is known to differ from that of the majority.
    fn has_diverged(&self) -> bool {
        self.live()
            .is_ok_and(|live| live.member.status().health.diverged)
    }

    /// Removes old scheduled backups so that a new one fits, and returns their paths. Blocks.
    fn prune_for_space(
        &self,
        worker: &Worker,
        allowance: Allowance,
        passphrase: Option<&Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Vec<PathBuf>, BackupError> {
        // The earlier backups may be better than a diverged state, or than a restored one that the
        // operator has not accepted yet.
        if self.has_diverged() || self.is_paused() {
            return Ok(Vec::new());
        }
        // The disk may have been too full even to create the directory.
        let directory = worker.directory();
        worker.enter(directory);
        if !directory.is_dir() {
            return Ok(Vec::new());
        }

        let mirror_device = self.mirror_device();
        let db = self.live()?.store.db();
        let state_dir = &self.parts.state_dir;
        let bytes = backup::missing_space(db, state_dir, directory, mirror_device, allowance)?;

        // No intact backup is given up for a corrupt database. The disk may have been too full for
        // a checkpoint, so check the files that the checkpoint will have.
        worker.enter_state_dir();
        self.verify_database()?;
        worker.enter(directory);

        let node_id = &self.parts.node_id;
        let in_use = self.backups_in_use();
        let pruned =
            backup::prune_for_space(directory, node_id, bytes, passphrase, &in_use, observe)?;
        for path in &pruned {
            tracing::warn!(path = %path.display(), "removed old backup for lack of space");
        }
        Ok(pruned)
    }

    /// Returns the device of the mirror. A directory that is missing or hangs has none, because it
    /// will get no copy of the next backup. Blocks.
    fn mirror_device(&self) -> Option<u64> {
        let swarm_dir = mirror::swarm_dir(&self.parts.state_dir).ok()??;
        let stat = |worker: &Worker| worker.directory().metadata();
        let metadata = self.workers.run_blocking(Job::Access, &swarm_dir, stat);
        Some(metadata.ok()?.ok()?.dev())
    }

    /// Takes a checkpoint in `staging`, which the caller must remove, and backs it up. Blocks.
    fn write_via_staging(
        &self,
        staging: &Path,
        worker: &Worker,
        allowance: Allowance,
        passphrase: Option<&Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupError> {
        let parts = &self.parts;
        let directory = worker.directory();

        // Clear away what an interrupted backup has left, before checking for space.
        backup::prepare_directory(directory)?;
        backup::remove_partials(directory, &parts.node_id)?;
        backup::require_reserve(parts.state_dir.path(), 0)?;

        let started = Progress {
            step: Step::Checkpoint,
            bytes_done: 0,
            bytes_total: 0,
        };
        if observe(started).is_break() {
            return Err(BackupError::Cancelled);
        }

        let live = self.live()?;
        self.create_staging(staging)?;
        let checkpoint = staging.join(CHECKPOINT_DIR);
        // Read first, so that a change during the backup makes it count as outdated.
        let credentials = self.fingerprint()?;
        let mut repairs = Repairs::default();
        let capture = capture::take(
            &live.store,
            &parts.state_dir,
            &parts.security,
            &checkpoint,
            &mut repairs,
        )?;
        self.state.lock().repairs.update(repairs);

        let source = SourceInfo {
            cluster_id: parts.cluster_id.clone(),
            node_id: parts.node_id.clone(),
            raft_id: live.member.raft_id(),
            epoch: parts.epoch,
            address: parts.address.clone(),
            term: live.member.status().term,
            applied: capture.applied,
            locked: capture.locked,
            unlock_key_fingerprint: self.unlock_key_fingerprint(),
            credentials,
            created_at: jiff::Timestamp::now(),
        };
        drop(live);

        worker.enter(directory);
        let plan = Plan {
            directory,
            passphrase,
            live_state_dir: Some(parts.state_dir.path()),
            allowance,
        };
        backup::write(
            &plan,
            &source,
            &capture.small_files,
            &checkpoint,
            &capture.ring,
            observe,
        )
    }

    fn record_result(&self, directory: &Path, written: &Result<Backup, BackupFailure>) {
        let mut state = self.state.lock();
        state.running -= 1;
        match written {
            Ok(written) => {
                tracing::info!(
                    path = %written.path.display(),
                    index = written.header.applied,
                    bytes = written.header.bytes,
                    sealed = written.is_sealed(),
                    "backup written and verified"
                );
                if self.parts.options.directory.as_deref() == Some(directory) {
                    state.newest = Some(written.header.clone());
                    state.unmirrored = Some(written.path.clone());
                    state.layout_changed_unix_s = None;
                    self.unsaved.lock().mark_saved(written.header.applied);
                }
                state.error = None;
            }
            Err(BackupFailure::Backup(BackupError::Cancelled)) => {}
            Err(error) => state.error = Some((error.to_string(), unix_now())),
        }
    }
}

/// Lists a node's finished backups, newest first. A directory that cannot be listed counts as
/// empty. Blocks.
fn list_own(directory: &Path, node_id: &str) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (name, path) in backup::list_names(directory).unwrap_or_default() {
        if !name.partial && name.node_id == node_id {
            paths.push(path);
        }
    }
    paths.reverse();
    paths
}

/// Returns the configured passphrase, if it is readable. A backup reports an unreadable one.
/// Blocks.
fn configured_passphrase(worker: &Worker, options: &BackupOptions) -> Option<Passphrase> {
    let path = options.passphrase_file.as_ref()?;
    worker.enter(path);
    read_passphrase(path).ok()
}

/// Reads a backup passphrase from a file.
pub fn read_passphrase(path: &Path) -> Result<Passphrase, BackupFailure> {
    let invalid = |reason: String| BackupFailure::Passphrase {
        path: path.to_owned(),
        reason,
    };
    let size = std::fs::metadata(path)
        .map_err(|error| invalid(error.to_string()))?
        .len();
    if size > PASSPHRASE_FILE_BYTES_MAX {
        return Err(invalid(format!("file is too large ({size} bytes)")));
    }
    let bytes = external::file::read(path).map(Zeroizing::new);
    let bytes = bytes.map_err(|error| invalid(error.to_string()))?;
    Passphrase::new(&bytes).map_err(|error| invalid(error.to_string()))
}

/// Rejects a destination inside the state directory, because the backup would be lost with it.
fn require_outside(state_dir: &StateDir, directory: &Path) -> Result<(), BackupFailure> {
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    if resolve_symlinks(&absolute).starts_with(state_dir.path()) {
        Err(BackupFailure::InStateDir(directory.to_owned()))
    } else {
        Ok(())
    }
}

/// Resolves symbolic links in the existing prefix of `path`.
fn resolve_symlinks(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(resolved), _, _) => resolved,
        (Err(_), Some(parent), Some(name)) => resolve_symlinks(parent).join(name),
        _ => path.to_owned(),
    }
}

fn unix_now() -> i64 {
    jiff::Timestamp::now().as_second().max(0)
}
