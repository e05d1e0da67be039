//! Online backups, on demand and on a schedule.
//!
//! Each manager backs up its own state on a low-priority thread, while writes continue.
//! It takes a RocksDB checkpoint (hard links under `raft/backup`) together with the
//! keys that decrypt it, copies both to the destination, verifies the copy, and only then gives it
//! its final name. After a scheduled backup, the oldest scheduled ones are pruned. A pair also
//! keeps a `mirror` of its newest backup.
//!
//! A rotation of the root CA or the unlock key makes a scheduled backup due at once: nodes would not
//! trust a manager that is restored from an earlier one, or its key may have been discarded. So
//! does a change of the nodes or of the places of their data; see the module `layout`. Any other
//! change by a client does so after a short delay; see `unsaved`.
//!
//! A failure does not affect the manager. It is shown in the status, and a failed scheduled backup
//! is also logged and retried. So is a failed `--backup-command`; see `command`. Damage that a
//! backup suffers later is found by `scrub`. Any path outside the state directory may hang, and is
//! therefore used only through [`external`]. Its file system may also be missing; see `mount`.
//!
//! Each job has one owner: `writer` makes a backup, `scheduler` starts those that the
//! `schedule` calls for, `directory` knows the existing ones, `protection` has them follow the
//! state's key, and `mirror` copies the newest. This module starts their loops, and assembles the
//! status from them.

mod capture;
mod command;
mod context;
mod directory;
mod layout;
mod mirror;
mod mount;
pub(crate) mod protection;
mod schedule;
mod scheduler;
mod scrub;
mod stopped;
mod unsaved;
mod writer;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use zeroize::Zeroizing;

use crate::api::admin::NewestBackup;
use crate::identity::SecurityConfig;
use crate::raft::Handle;
use crate::runtime::{TaskSet, blocking};
use crate::storage::backup::{Backup, BackupError, ListedBackup, Passphrase, Progress};
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external::workers::{Job, Worker, WorkerError};
use crate::storage::{Store, external};
use command::CommandError;
use context::{Context, Live};
use directory::{Directory, DirectoryStatus};
use mirror::Mirror;
use scheduler::Scheduler;
use writer::{Trigger, Writer, WriterStatus};

pub use stopped::{OfflineBackupOptions, back_up_stopped, require_mounted};

/// Interval for noticing the end of a join, a change of the wall clock, or a key rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for noticing, during a stop, that the store was released.
const RELEASE_INTERVAL: Duration = Duration::from_millis(10);
/// The time by which a scheduled backup may be overdue, and its manager still count as current.
const LATE_BACKUP_MAX: Duration = Duration::from_secs(600);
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
    /// Whether the host has a paired Engine, whose swarm directory gets the mirror.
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
    #[error(
        "{mount_point} is not mounted, or no longer holds {directory}; mount it or, if it is gone \
         for good, set another backup-dir and reload swarmd"
    )]
    NotMounted {
        mount_point: PathBuf,
        directory: PathBuf,
    },
    #[error("cannot use the passphrase in {path}: {reason}", path = path.display())]
    Passphrase { path: PathBuf, reason: String },
    /// Holds the path of `Marker::SealBackups`, quoted for a shell.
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
#[derive(Debug, Clone)]
pub(crate) struct BackupState {
    pub writer: WriterStatus,
    pub directory: DirectoryStatus,
    /// The reason why backups fail, with its Unix time.
    pub error: Option<(String, i64)>,
    /// The reason why the mirror lacks the newest backup.
    pub mirror_error: Option<String>,
    /// Unix time of the next scheduled backup.
    pub next_unix_s: Option<i64>,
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

/// The backup service of a manager.
pub(crate) struct Backups {
    context: Arc<Context>,
    directory: Arc<Directory>,
    mirror: Arc<Mirror>,
    writer: Arc<Writer>,
    scheduler: Scheduler,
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
        let context = Arc::new(Context::new(parts, &live, tasks.stop_token()));
        let mirror = Arc::new(Mirror::new(context.clone()));
        let directory = Arc::new(Directory::new(
            context.clone(),
            mirror.clone(),
            live.store.applied(),
        ));
        let writer = Arc::new(Writer::new(
            context.clone(),
            directory.clone(),
            mirror.clone(),
        ));
        let backups = Arc::new(Backups {
            scheduler: Scheduler::new(context.clone(), directory.clone(), writer.clone()),
            context,
            directory,
            mirror,
            writer,
        });

        let service = backups.clone();
        tasks.spawn("backups", |stop| async move {
            stop.run_until_cancelled(service.run(&live)).await;

            service.context.workers.drain().await;
            let holders = Arc::downgrade(&live);
            drop(live);
            while holders.strong_count() > 0 {
                sleep(RELEASE_INTERVAL).await;
            }
        });
        backups
    }

    /// Runs all loops. Never returns.
    async fn run(&self, live: &Arc<Live>) {
        tokio::join!(
            self.run_writers(live),
            self.writer.run_commands(),
            self.directory.watch_mount(),
            self.directory.watch_unprotected(),
            self.directory.watch_damage(),
            self.mirror.catch_up(),
            self.mirror.watch_damage(),
        );
    }

    /// Finishes what the last run has left, and then runs the loops that write backups.
    async fn run_writers(&self, live: &Arc<Live>) {
        let writer = self.writer.clone();
        blocking(move || writer.tidy()).await;

        // The backup that the command was copying, and the passphrase, may be on a late mount.
        self.directory.wait_until_listed().await;
        self.writer.resume_command().await;

        let writer = self.writer.clone();
        let follow_key = self.directory.follow_key(move || writer.backups_in_use());
        tokio::join!(follow_key, self.run_schedule(live));
    }

    async fn run_schedule(&self, live: &Arc<Live>) {
        let Some(path) = &self.options().directory else {
            return;
        };
        let writer = self.writer.clone();
        let inspect = move |worker: &Worker| writer.inspect_passphrase(worker);
        let _ = self.context.workers.run(Job::Scrub, path, inspect).await;

        if let Some(interval) = self.options().interval {
            self.scheduler.run(live, path, interval).await;
        }
    }

    pub(crate) fn options(&self) -> &BackupOptions {
        self.context.options()
    }

    pub(crate) fn state(&self) -> BackupState {
        let jobs = [Job::Backup, Job::List, Job::FindMount, Job::Scrub];
        let path = self.options().directory.as_deref();
        let hang = path.and_then(|path| self.context.find_hang(&jobs, path));
        let hang = hang.map(|error| (error.to_string(), unix_now()));

        BackupState {
            writer: self.writer.status(),
            directory: self.directory.status(),
            error: hang
                .or_else(|| self.directory.error())
                .or_else(|| self.writer.error()),
            mirror_error: self.mirror.error(),
            next_unix_s: self.scheduler.next_unix_s(),
        }
    }

    /// Lists the backups in `directory`, oldest first.
    pub(crate) async fn list(&self, directory: &Path) -> Result<Vec<ListedBackup>, BackupFailure> {
        self.directory.list(directory).await
    }

    /// Describes the newest intact backup in the default directory to a former manager, which then
    /// may delete its own. The directory is listed again, because a command may have emptied it.
    pub(crate) async fn find_newest(&self) -> Result<NewestBackup, BackupFailure> {
        let Some(path) = &self.options().directory else {
            return Ok(NewestBackup::default());
        };
        if self.context.has_diverged() {
            return Ok(NewestBackup::default());
        }

        let backups = self.list(path).await?;
        let (state, author) = (self.state(), self.context.author());
        let newest = backups.iter().rfind(|backup| {
            backup.is_complete()
                && author.has_written(backup)
                && !state.directory.damaged.contains(&backup.path)
        });

        let created_unix_seconds = newest.map_or(0, |backup| backup.name.started_at.as_second());
        let age = Duration::from_secs((unix_now() - created_unix_seconds).max(0).unsigned_abs());
        let interval = self.options().interval;
        let is_recent = interval.is_some_and(|it| age <= it.saturating_add(LATE_BACKUP_MAX));

        // The error is not stored, and a backup that lacks room is not even tried.
        let is_held_up = state.error.is_some()
            || self.is_paused()
            || self.is_outdated()
            || self.directory.is_deploy_due();
        Ok(NewestBackup {
            created_unix_seconds,
            is_kept_current: is_recent && !is_held_up,
        })
    }

    /// Returns whether the root CA or the unlock key has changed since the latest backup.
    pub(crate) fn is_outdated(&self) -> bool {
        self.directory.is_outdated()
    }

    /// Returns whether the schedule waits for the end of a restore.
    pub(crate) fn is_paused(&self) -> bool {
        self.context.is_paused()
    }

    /// Returns the Unix time of the oldest change that the latest backup lacks.
    pub(crate) fn unsaved_since(&self) -> Option<i64> {
        self.directory.unsaved_since()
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
        &self,
        requested: Option<PathBuf>,
        passphrase: Option<Passphrase>,
        observe: impl FnMut(Progress) + Send + 'static,
    ) -> Result<Backup, BackupFailure> {
        let directory = self.directory(requested)?;
        let backup = self
            .writer
            .back_up(Trigger::Request, &directory, passphrase, observe);
        let result = self.context.stop.run_until_cancelled(backup).await;
        let (written, ticket) = result.ok_or(BackupError::Cancelled)??;

        if let Some(ticket) = ticket {
            let result = self.context.stop.run_until_cancelled(ticket.wait()).await;
            result.ok_or(BackupError::Cancelled)??;
        }
        Ok(written)
    }
}

/// Returns the configured passphrase, if it is readable. A backup reports an unreadable one.
/// Blocks.
fn configured_passphrase(worker: &Worker, options: &BackupOptions) -> Option<Passphrase> {
    let path = options.passphrase_file.as_ref()?;
    worker.enter(path);
    read_passphrase(path).ok()
}

/// Reads the passphrase for new backups from a file.
pub fn read_passphrase(path: &Path) -> Result<Passphrase, BackupFailure> {
    let content = read_passphrase_file(path)?;
    Passphrase::new(&content).map_err(|error| invalid_passphrase(path, error))
}

/// Reads the passphrase of a backup that may exist already from a file.
pub(crate) fn read_existing_passphrase(path: &Path) -> Result<Passphrase, BackupFailure> {
    let content = read_passphrase_file(path)?;
    Passphrase::of_existing_backup(&content).map_err(|error| invalid_passphrase(path, error))
}

fn read_passphrase_file(path: &Path) -> Result<Zeroizing<Vec<u8>>, BackupFailure> {
    let metadata = std::fs::metadata(path).map_err(|error| invalid_passphrase(path, error))?;
    if metadata.len() > PASSPHRASE_FILE_BYTES_MAX {
        let reason = format!("file is too large ({} bytes)", metadata.len());
        return Err(invalid_passphrase(path, reason));
    }

    let content = external::file::read(path).map(Zeroizing::new);
    content.map_err(|error| invalid_passphrase(path, error))
}

fn invalid_passphrase(path: &Path, reason: impl ToString) -> BackupFailure {
    BackupFailure::Passphrase {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}

/// Rejects a destination inside the state directory, because the backup would be lost with it.
fn require_outside(state_dir: &StateDir, directory: &Path) -> Result<(), BackupFailure> {
    if external::share::resolve(directory).starts_with(state_dir.path()) {
        Err(BackupFailure::InStateDir(directory.to_owned()))
    } else {
        Ok(())
    }
}

fn unix_now() -> i64 {
    jiff::Timestamp::now().as_second().max(0)
}
