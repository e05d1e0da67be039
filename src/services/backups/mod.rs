//! Online backups, on demand and on a schedule.
//!
//! Each manager backs up its own state, one backup at a time, on a low-priority thread while writes
//! continue. It takes a RocksDB checkpoint (hard links under `raft/backup`) together with the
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
//! backup suffers later is found by `scrub`.

mod command;
mod layout;
mod schedule;
mod scrub;
mod stopped;
mod unprotected;
mod unsaved;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use crate::api::admin::RestorePhase;
use crate::api::types::Service;
use crate::identity::pki::cert::sha256;
use crate::identity::{SecurityConfig, UnlockKey};
use crate::raft::Handle;
use crate::runtime::{TaskSet, blocking, sleep_aligned};
use crate::services::model::cluster::default_cluster;
use crate::services::model::history::{Row, each_change_from};
use crate::services::model::restore;
use crate::storage::backup::throttle::{self, IoThrottle};
use crate::storage::backup::{
    self, Backup, BackupError, BackupStatus, ListedBackup, Passphrase, Plan, Progress, SourceInfo,
    Step, mirror,
};
use crate::storage::db::DbError;
use crate::storage::dir::files;
use crate::storage::dir::remedy::shell_word;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::{StateDir, StateDirError, create_dir, require_free};
use crate::storage::{Interest, ReadTx, RecordTable, Store, StoreError, Table};
use command::{CommandError, CommandRunner, Ticket};
use scrub::Scrubber;

pub use stopped::{OfflineBackupOptions, back_up_stopped};

/// Directory under `raft/` that holds the checkpoint during a backup.
const STAGING_DIR: &str = "backup";
/// Interval for noticing the end of a join, a change of the wall clock, or a key rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a search for changes, as a multiple of the time that the search took. In a large
/// cluster it thus takes about 2% of a core.
const PAUSE_FACTOR: u32 = 50;
/// The longest such pause, for a search that met a stalled disk.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time between a change and its backup. One act, such as a join, consists of several changes.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Time for which a backup waits for the one in progress.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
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
    #[error("another backup is in progress; try again when it has finished")]
    Busy,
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
    #[error("cannot start a thread for the backup: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(transparent)]
    Backup(#[from] BackupError),
}

/// The backup status of this manager.
#[derive(Debug, Clone, Default)]
pub(crate) struct BackupState {
    pub running: bool,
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

/// The dependencies of [`Backups`].
pub(crate) struct BackupParts {
    pub options: BackupOptions,
    pub state_dir: Arc<StateDir>,
    pub cluster_id: String,
    pub node_id: String,
    /// This manager's advertised address.
    pub address: String,
    pub security: Arc<SecurityConfig>,
    pub store: Store,
    /// This manager's raft member.
    pub member: Handle,
    /// The ID of the recovery epoch, which changes with each forced recovery.
    pub epoch: u64,
}

/// The backup service of a manager.
pub(crate) struct Backups {
    parts: BackupParts,
    /// Held while a backup is written.
    backup_lock: Arc<tokio::sync::Mutex<()>>,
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
    pub(crate) fn start(parts: BackupParts, tasks: &mut TaskSet) -> Arc<Backups> {
        let script = parts.options.command.clone();
        let backups = Arc::new(Backups {
            command: script.map(|script| CommandRunner::new(script, &parts.state_dir)),
            parts,
            backup_lock: Arc::default(),
            state: Mutex::default(),
            unsaved: Mutex::default(),
            changed: tokio::sync::Notify::new(),
            stop: tasks.stop_token(),
        });

        let service = backups.clone();
        tasks.spawn("backups", |stop| async move {
            let run = futures::future::join5(
                service.run_schedule(),
                service.run_commands(),
                service.catch_up_mirror(),
                service.watch_unprotected(),
                service.watch_damage(),
            );
            stop.run_until_cancelled(run).await;
            drop(service.backup_lock.lock().await);
        });
        backups
    }

    pub(crate) fn options(&self) -> &BackupOptions {
        &self.parts.options
    }

    pub(crate) fn state(&self) -> BackupState {
        let mut state = self.state.lock().clone();
        if state.error.is_none() {
            state.error = self.command.as_ref().and_then(CommandRunner::error);
        }
        if state.mirror_error.is_none() && state.is_mirror_damaged {
            state.mirror_error = Some("its copy is damaged".to_owned());
        }
        state
    }

    /// Returns whether the root CA or the unlock key has changed since the latest backup.
    pub(crate) fn is_outdated(&self) -> bool {
        let saved = self.state().newest.map(|newest| newest.credentials);
        saved.is_some_and(|saved| !saved.is_empty() && !saved.starts_with(&self.credentials()))
    }

    /// Returns whether the schedule waits for the end of a restore. The operator may have restored
    /// the wrong backup, and a backup of that state would then pass for the newest.
    pub(crate) fn is_paused(&self) -> bool {
        let phase = self.parts.store.view(restore::phase);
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
        let (written, ticket) = self
            .back_up(Trigger::Request, requested, passphrase, observe)
            .await?;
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
        require_outside(&self.parts.state_dir, &directory)?;
        let backup_lock = timeout(BUSY_TIMEOUT, self.backup_lock.clone().lock_owned()).await;
        let backup_lock = backup_lock.map_err(|_| BackupFailure::Busy)?;

        // Dropping this future cancels the thread, which holds the lock until it has ended.
        let cancel = CancellationToken::new();
        let _on_drop = cancel.clone().drop_guard();
        let backups = self.clone();
        let result = throttle::spawn_low_priority("backup", move || {
            let stop = backups.stop.clone();
            let mut throttle = IoThrottle::new(backups.parts.store.clone());

            // Each progress report is also the point at which the backup is throttled or cancelled.
            let mut observe = |progress| {
                throttle.pause();
                observe(progress);
                if cancel.is_cancelled() || stop.is_cancelled() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };

            backups.state.lock().running = true;
            let result = backups.write(&directory, passphrase.clone(), &mut observe);
            if let Err(BackupFailure::Backup(BackupError::Db(DbError::CorruptTable { .. }))) =
                result
            {
                // The checkpoint shares its files with the live database, which must report this too.
                let _ = backups.parts.store.db().verify_tables();
            }

            backups.record_result(&directory, &result);
            let result = result.map(|written| {
                let ticket = backups.follow_up(trigger, &directory, &written.path, passphrase);
                (written, ticket)
            });
            (result, backup_lock)
        });

        let written = result.map_err(BackupFailure::Thread)?.await;
        let (written, _backup_lock) = written.map_err(|_| BackupError::Cancelled)?;
        written
    }

    /// Does the work that follows a new backup at `path`. The command comes last, because it may
    /// move the backup. Blocks.
    fn follow_up(
        &self,
        trigger: Trigger,
        directory: &Path,
        path: &Path,
        passphrase: Option<Passphrase>,
    ) -> Option<Ticket> {
        if let Some(command) = &self.command {
            command.remember(path);
        }
        unprotected::remember(&self.parts.state_dir, directory);
        if let Trigger::Schedule(interval) = trigger {
            self.prune(directory, interval, path);
        }
        self.update_mirror(passphrase);
        self.changed.notify_one();
        self.command.as_ref().map(|command| command.submit(path))
    }

    /// Writes the mirror whenever that was not possible right after the backup, as when the backup
    /// was made before the Engine had joined, or by an earlier version.
    async fn catch_up_mirror(self: &Arc<Self>) {
        if !self.options().is_paired {
            return;
        }
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let is_current = self.state.lock().unmirrored.is_none();
            if is_current || self.is_paused() {
                continue;
            }

            let guard = self.backup_lock.clone().lock_owned().await;
            let backups = self.clone();
            let update = move || {
                backups.update_mirror(None);
                guard
            };
            drop(blocking(update).await);

            if self.state().mirror_error.is_some() {
                sleep(MIRROR_RETRY_INTERVAL).await;
            }
        }
    }

    /// Makes the newest backup the mirror, if the pairing is complete. A failure is only recorded,
    /// because the backup itself is intact. The caller must hold `backup_lock`. Blocks.
    ///
    /// `passphrase` is the one that a client has given for that backup, if any.
    fn update_mirror(&self, passphrase: Option<Passphrase>) {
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

        let mut throttle = IoThrottle::new(self.parts.store.clone());
        let mut observe = |_| {
            throttle.pause();
            if self.stop.is_cancelled() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        let passphrase = passphrase.or_else(|| configured_passphrase(self.options()));
        let result = match mirror::swarm_dir(&self.parts.state_dir) {
            Ok(Some(swarm_dir)) => {
                mirror::update(&swarm_dir, &backup, passphrase.as_ref(), &mut observe)
            }
            Ok(None) => return,
            Err(error) => Err(error),
        };

        // After most failures the backup stays marked as unmirrored, so the next call tries again.
        let error = match result {
            Ok(()) => {
                let mut state = self.state.lock();
                state.unmirrored = None;
                state.mirror_error = None;
                state.is_mirror_damaged = false;
                return;
            }
            Err(BackupError::Cancelled) => return,
            // Omit the advice to choose another directory.
            Err(BackupError::NoSpace(cause)) => cause.to_string(),
            // Another attempt would copy the same damaged files, so wait for the next backup.
            Err(error) if error.is_damage() => {
                self.state.lock().unmirrored = None;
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

    async fn run_schedule(self: &Arc<Self>) {
        let parts = &self.parts;
        // An interrupted backup may have left its checkpoint behind, or its command undone.
        let guard = self.backup_lock.clone().lock_owned().await;
        let backups = self.clone();
        let tidy = move || {
            backups.remove_staging();
            if let Some(command) = &backups.command {
                command.submit_remembered();
            }
            guard
        };
        drop(blocking(tidy).await);

        // Load what the status reports about the backup directory, even if there is no schedule.
        let Some(directory) = parts.options.directory.clone() else {
            return;
        };
        self.load_newest(directory.clone()).await;
        let path = directory.clone();
        let is_remote = blocking(move || is_on_network(&path)).await;
        self.state.lock().stays_on_host = !is_remote && parts.options.command.is_none();

        let Some(interval) = parts.options.interval else {
            return;
        };
        // A restore begins before the manager starts, so the cluster cannot pause later.
        while !self.has_joined() || self.is_paused() {
            sleep(POLL_INTERVAL).await;
        }
        futures::future::join(self.watch_history(), self.repeat(directory, interval)).await;
    }

    /// Makes a backup whenever one is due.
    async fn repeat(self: &Arc<Self>, directory: PathBuf, interval: Duration) {
        let mut failures = 0;
        // With a shared budget, a busy CI would delay the backup after a database has moved.
        let mut layout_budget = schedule::Budget::default();
        let mut deploy_budget = schedule::Budget::default();
        loop {
            let now = unix_now();
            let started = Instant::now();
            let newest = self.state().newest.map(|newest| newest.created_unix_s);
            let delay = schedule::due_in(newest, now, interval, failures);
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
                () = self.wait_for_change(&mut layout_budget), if failures == 0 => {}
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
                Err(BackupFailure::Busy) => sleep(POLL_INTERVAL).await,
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
    fn has_joined(&self) -> bool {
        let BackupParts { store, member, .. } = &self.parts;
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
    async fn wait_for_change(self: &Arc<Self>, budget: &mut schedule::Budget) {
        let mut searched_index = 0;
        while !self.is_outdated() {
            let index = self.parts.store.applied();
            if index != searched_index {
                // The lock makes a shutdown wait until the search has released the store.
                let backups = self.clone();
                let guard = self.backup_lock.clone().lock_owned().await;
                let started = Instant::now();
                let (current, _) = blocking(move || (backups.fingerprint().ok(), guard)).await;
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
        let directory = directory.to_owned();
        blocking(move || {
            let target = require_free(&directory, bytes.saturating_add(SPARE_BYTES_MIN));
            let source = backup::require_reserve(&state_dir, 0);
            !matches!(target, Err(StateDirError::NoSpace { .. }))
                && !matches!(source, Err(BackupError::NoSpace(_)))
        })
        .await
    }

    /// Keeps `unsaved` current. Never returns.
    async fn watch_history(self: &Arc<Self>) {
        let history = Interest::Records(RecordTable::History);
        let interests = [history, Interest::Table(Table::Service)];
        loop {
            // The lock makes a shutdown wait until the scan has released the store.
            let backups = self.clone();
            let guard = self.backup_lock.clone().lock_owned().await;
            let (view, mut events) = self.parts.store.view_and_watch(&interests, ReadTx::clone);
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
        loop {
            let dir = self.parts.state_dir.view();
            let configured = self.parts.options.directory.clone();
            let cluster_id = self.parts.cluster_id.clone();
            let paths = blocking(move || unprotected::find(&dir, configured, &cluster_id)).await;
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

    /// Keeps the list of damaged backups current. Returns only if there is no backup directory.
    ///
    /// Each pass has a thread of its own and does not use the store, so a shutdown need not wait
    /// for a hanging file system.
    async fn watch_damage(&self) {
        let Some(directory) = &self.options().directory else {
            return;
        };
        let mut scrubber = Scrubber::default();
        loop {
            sleep_aligned(SCRUB_INTERVAL).await;

            let dir = self.parts.state_dir.view();
            let options = self.options().clone();
            let node_id = self.parts.node_id.clone();
            let stop = self.stop.clone();
            let pass = throttle::spawn_low_priority("backup-scrub", move || {
                let backups = list_own(&dir, &options, &node_id);
                let passphrase = configured_passphrase(&options);
                let damaged = scrubber.run_pass(&backups, passphrase.as_ref(), &stop);
                (scrubber, damaged)
            });

            // If the thread fails, its verdicts are lost, and the next pass verifies all backups.
            scrubber = Scrubber::default();
            let Ok(pass) = pass else { continue };
            let Ok((used, damaged)) = pass.await else {
                continue;
            };
            scrubber = used;

            let (backups, mirrors): (Vec<_>, Vec<_>) = damaged
                .into_iter()
                .partition(|path| path.starts_with(directory));
            let mut state = self.state.lock();
            state.damaged = backups;
            state.is_mirror_damaged = !mirrors.is_empty();
        }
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
    fn fingerprint(&self) -> Result<String, StoreError> {
        Ok(self.credentials() + &layout::digest(&self.parts.store)?)
    }

    /// Returns a digest of the root CA and the unlock key.
    fn credentials(&self) -> String {
        let root = self.parts.security.current().root().digest_text();
        let both = root + &self.unlock_key_fingerprint().unwrap_or_default();
        data_encoding::HEXLOWER.encode(&sha256(both.as_bytes()))
    }

    fn staging(&self) -> PathBuf {
        self.parts.state_dir.raft().join(STAGING_DIR)
    }

    fn remove_staging(&self) {
        let path = self.staging();
        if let Err(error) = files::remove_directory(&path) {
            tracing::warn!(%error, ?path, "failed to remove backup staging directory");
        }
    }

    /// Loads the header of this node's latest complete backup into `state`.
    async fn load_newest(&self, directory: PathBuf) {
        let listed = list(directory).await;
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
            let applied = header.applied.min(self.parts.store.applied());
            self.unsaved.lock().mark_saved(applied);
        }
    }

    /// Returns the passphrase of a backup: the `requested` one, or else the configured one. Blocks.
    fn passphrase(
        &self,
        requested: Option<Passphrase>,
    ) -> Result<Option<Passphrase>, BackupFailure> {
        if requested.is_some() {
            return Ok(requested);
        }

        let dir = &self.parts.state_dir;
        if let Some(path) = &self.options().passphrase_file {
            // A passphrase is configured again, so the marker that a restore has left is obsolete.
            Marker::SealBackups.clear(dir).map_err(BackupError::from)?;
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
        directory: &Path,
        passphrase: Option<Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupFailure> {
        if self.parts.store.len(Table::Cluster) == 0 {
            return Err(BackupFailure::NoState);
        }

        // The manager runs on the keys in its memory, but a backup gets the file. If that is
        // damaged, backups that nothing can decrypt would displace the intact ones.
        if let Err(error) = self.parts.security.key_file().verify() {
            return Err(BackupFailure::KeyFile(error.to_string()));
        }

        let passphrase = self.passphrase(passphrase)?;
        let passphrase = passphrase.as_ref();
        let written = self.write_once(directory, passphrase, observe);

        // Only in the configured directory may old backups be removed to make room.
        if self.options().directory.as_deref() != Some(directory) {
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
                let pruned = self.prune_for_space(directory, passphrase, observe)?;
                if pruned.is_empty() {
                    return Err(error.into());
                }
                self.state.lock().pruned_for_space = true;
                Ok(self.write_once(directory, passphrase, observe)?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Makes one attempt at a backup, and removes its checkpoint. Blocks.
    fn write_once(
        &self,
        directory: &Path,
        passphrase: Option<&Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupError> {
        let written = self.write_via_staging(&self.staging(), directory, passphrase, observe);
        self.remove_staging();
        written
    }

    /// Returns whether this manager's state is known to differ from that of the majority.
    fn has_diverged(&self) -> bool {
        self.parts.member.status().health.diverged
    }

    /// Removes old scheduled backups so that a new one fits, and returns their paths. Blocks.
    fn prune_for_space(
        &self,
        directory: &Path,
        passphrase: Option<&Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Vec<PathBuf>, BackupError> {
        // The earlier backups may be better than a diverged state, or than a restored one that the
        // operator has not accepted yet.
        if self.has_diverged() || self.is_paused() {
            return Ok(Vec::new());
        }
        // The disk may have been too full even to create the directory.
        if !directory.is_dir() {
            return Ok(Vec::new());
        }

        let db = self.parts.store.db();
        let bytes = backup::missing_space(&db, &self.parts.state_dir, directory)?;

        // No intact backup is given up for a corrupt database. The checkpoint will have these files.
        db.verify_tables()?;

        let node_id = &self.parts.node_id;
        let in_use = self.backups_in_use();
        let pruned =
            backup::prune_for_space(directory, node_id, bytes, passphrase, &in_use, observe)?;
        for path in &pruned {
            tracing::warn!(path = %path.display(), "removed old backup for lack of space");
        }
        Ok(pruned)
    }

    /// Takes a checkpoint in `staging`, which the caller must remove, and backs it up. Blocks.
    fn write_via_staging(
        &self,
        staging: &Path,
        directory: &Path,
        passphrase: Option<&Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupError> {
        let parts = &self.parts;

        // Clear away what an interrupted backup has left, before checking for space.
        files::remove_directory(staging).map_err(BackupError::io("remove", staging))?;
        backup::prepare_directory(directory)?;
        backup::remove_partials(directory, &parts.node_id)?;
        backup::require_reserve(parts.state_dir.path(), 0)?;
        create_dir(staging)?;

        let started = Progress {
            step: Step::Checkpoint,
            bytes_done: 0,
            bytes_total: 0,
        };
        if observe(started).is_break() {
            return Err(BackupError::Cancelled);
        }

        let checkpoint = staging.join("tables");
        // Read first, so that a change during the backup makes it count as outdated.
        let credentials = self.fingerprint()?;
        // Capture the database, keys and certificates under the key file lock. A concurrent key
        // rotation could otherwise leave data that the saved keys cannot decrypt.
        // `locked` is unrelated to that lock: it means that an unlock key encrypts the key file.
        let (ring, locked, small_files) = parts.security.key_file().with_lock(|deks, locked| {
            let ring = deks
                .ring()
                .map_err(|error| BackupError::Keys(error.to_string()))?;
            parts.store.checkpoint(&checkpoint)?;
            fail::fail_point!("backup::after_checkpoint");
            let small_files = backup::read_small_files(parts.state_dir.path())?;
            Ok::<_, BackupError>((ring, locked, small_files))
        })?;

        let source = SourceInfo {
            cluster_id: parts.cluster_id.clone(),
            node_id: parts.node_id.clone(),
            raft_id: parts.member.raft_id(),
            epoch: parts.epoch,
            address: parts.address.clone(),
            term: parts.member.status().term,
            locked,
            unlock_key_fingerprint: self.unlock_key_fingerprint(),
            credentials,
            created_at: jiff::Timestamp::now(),
        };
        let plan = Plan {
            directory,
            passphrase,
            live_state_dir: Some(parts.state_dir.path()),
        };
        backup::write(&plan, &source, &small_files, &checkpoint, &ring, observe)
    }

    fn record_result(&self, directory: &Path, written: &Result<Backup, BackupFailure>) {
        let mut state = self.state.lock();
        state.running = false;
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

/// Lists the backups in `directory`, oldest first.
pub(super) async fn list(directory: PathBuf) -> Result<Vec<ListedBackup>, BackupFailure> {
    Ok(blocking(move || backup::list(&directory)).await?)
}

/// Lists a node's finished backups in the default directory, newest first, and then its mirror. A
/// directory that cannot be listed counts as empty. Blocks.
fn list_own(dir: &StateDir, options: &BackupOptions, node_id: &str) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    if let Some(directory) = &options.directory {
        for (name, path) in backup::list_names(directory).unwrap_or_default() {
            if !name.partial && name.node_id == node_id {
                paths.push(path);
            }
        }
        paths.reverse();
    }

    if let Ok(Some(swarm_dir)) = mirror::swarm_dir(dir) {
        let mirror = mirror::find(&swarm_dir).unwrap_or_default();
        paths.extend(mirror.map(|mirror| mirror.path));
    }
    paths
}

/// Returns the configured passphrase, if it is readable. A backup reports an unreadable one.
/// Blocks.
fn configured_passphrase(options: &BackupOptions) -> Option<Passphrase> {
    read_passphrase(options.passphrase_file.as_ref()?).ok()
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
    let bytes = std::fs::read(path).map(Zeroizing::new);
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

/// Returns whether `path` is, or would be created, on a network file system. Blocks.
fn is_on_network(path: &Path) -> bool {
    /// The magic numbers of NFS, CIFS, SMB2, Ceph and FUSE; see statfs(2).
    const TYPES: [u32; 5] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x6573_5546];
    let stats = path
        .ancestors()
        .find_map(|dir| rustix::fs::statfs(dir).ok());
    stats.is_some_and(|stats| TYPES.contains(&(stats.f_type as u32)))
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
