//! The making of one backup: its passphrase, its checkpoint, room for it, and the work that follows.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;

use parking_lot::Mutex;

use super::command::{CommandRunner, Ticket};
use super::context::Context;
use super::directory::Directory;
use super::mirror::Mirror;
use super::protection::directories;
use super::{BackupFailure, capture, read_passphrase, require_outside, unix_now};
use crate::api::ids::new_id;
use crate::runtime::blocking;
use crate::storage::backup::throttle::IoThrottle;
use crate::storage::backup::{
    self, Backup, BackupError, Destination, Passphrase, Progress, RESERVE_BYTES, RESERVE_BYTES_MIN,
    Reserve, SourceInfo, Step,
};
use crate::storage::dir::cached::Repairs;
use crate::storage::dir::files;
use crate::storage::dir::remedy::shell_word;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::{StateDirError, create_dir};
use crate::storage::external::workers::{Job, Worker};
use crate::storage::failure::FailureKind;
use crate::storage::{StoreError, Table};

/// Directory under `raft/` that holds the checkpoint of each backup in progress.
const STAGING_DIR: &str = "backup";
/// The checkpoint in that directory.
const CHECKPOINT_DIR: &str = "tables";
/// The most times that old backups are removed for one new backup. The second time makes up for a
/// state that has grown since the first.
const PRUNE_ROUNDS_MAX: usize = 2;

/// The reason for a backup.
#[derive(Clone, Copy)]
pub(super) enum Trigger {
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

/// The options of one attempt at a backup.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    passphrase: Option<&'a Passphrase>,
    trigger: Trigger,
    /// The free space that the manager must keep.
    reserve_bytes: u64,
}

/// The part of the backup status that describes the attempts of this process.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriterStatus {
    /// The number of backups that are being written, each to another directory.
    pub running: usize,
    /// Whether scheduled backups had to be removed early to make room for the last backup.
    pub pruned_for_space: bool,
    /// The damaged files that backups have found in the state directory.
    pub repairs: Repairs,
    /// Error and Unix time of the last attempt, if that failed.
    error: Option<(String, i64)>,
}

/// The writer of a manager's backups, both requested and scheduled.
pub(super) struct Writer {
    context: Arc<Context>,
    directory: Arc<Directory>,
    mirror: Arc<Mirror>,
    command: Option<CommandRunner>,
    tidied: Once,
    /// Held while a backup changes the entries of the state directory that all backups share.
    shared_files: Mutex<()>,
    status: Mutex<WriterStatus>,
}

impl Writer {
    pub(super) fn new(
        context: Arc<Context>,
        directory: Arc<Directory>,
        mirror: Arc<Mirror>,
    ) -> Writer {
        let script = context.options().command.clone();
        Writer {
            command: script.map(|script| CommandRunner::new(script, &context.parts.state_dir)),
            context,
            directory,
            mirror,
            tidied: Once::new(),
            shared_files: Mutex::default(),
            status: Mutex::default(),
        }
    }

    pub(super) fn status(&self) -> WriterStatus {
        self.status.lock().clone()
    }

    /// Returns the error and Unix time of the last attempt, or else of the last command, if that
    /// failed.
    pub(super) fn error(&self) -> Option<(String, i64)> {
        let error = self.status.lock().error.clone();
        error.or_else(|| self.command.as_ref()?.error())
    }

    /// Reports a passphrase that is unreadable. The next backup would reveal that too, but it may
    /// be a day away. Blocks.
    pub(super) fn inspect_passphrase(&self, worker: &Worker) {
        if let Some(path) = &self.context.options().passphrase_file {
            worker.enter(path);
            if let Err(error) = read_passphrase(path) {
                tracing::error!(%error, "backups will fail");
                self.status.lock().error = Some((error.to_string(), unix_now()));
            }
        }
    }

    /// Runs the backup command for each backup. Returns only if there is no such command.
    pub(super) async fn run_commands(&self) {
        if let Some(command) = &self.command {
            command.run().await;
        }
    }

    /// Queues a command that was left undone when the manager stopped.
    pub(super) async fn resume_command(self: &Arc<Self>) {
        let writer = self.clone();
        let remembered = blocking(move || writer.command.as_ref()?.remembered()).await;
        let Some(path) = remembered else {
            return;
        };

        // The manager may have been killed before that backup got its name.
        let partial = path.with_extension("partial");
        let is_partial = move |_: &Worker| partial.exists();
        let workers = &self.context.workers;
        let is_partial = workers.run(Job::List, files::parent_of(&path), is_partial);
        let is_partial = is_partial.await.unwrap_or(false);

        let Some(command) = &self.command else {
            return;
        };
        if is_partial {
            command.forget(&path).await;
        } else {
            command.resume(&path);
        }
    }

    /// Removes the checkpoints of interrupted backups. Only the first call does so, which must
    /// precede this manager's first backup. Blocks.
    pub(super) fn tidy(&self) {
        let Ok(_live) = self.context.live() else {
            return;
        };
        self.tidied
            .call_once(|| self.remove_staging(&self.staging_root()));
    }

    /// Writes and verifies a backup, reporting progress to `observe`, and queues its command.
    pub(super) async fn back_up(
        self: &Arc<Self>,
        trigger: Trigger,
        directory: &Path,
        passphrase: Option<Passphrase>,
        mut observe: impl FnMut(Progress) + Send + 'static,
    ) -> Result<(Backup, Option<Ticket>), BackupFailure> {
        self.context.await_erasure().await;
        let mut throttle = IoThrottle::new(self.context.live()?.store.clone());

        // Dropping this future cancels the worker.
        let cancel = self.context.stop.child_token();
        let cancel_on_drop = cancel.clone().drop_guard();
        let writer = self.clone();
        let work = move |worker: &Worker| {
            let directory = worker.directory();
            require_outside(&writer.context.parts.state_dir, directory)?;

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

            writer.status.lock().running += 1;
            let result = writer.write(worker, trigger, passphrase.clone(), &mut observe);
            writer.record_result(directory, &result);
            let written = result?;
            let ticket = writer.follow_up(trigger, directory, &written.path, passphrase);
            Ok::<_, BackupFailure>((written, ticket))
        };
        let result = self.context.workers.run(Job::Backup, directory, work).await;

        // A worker that seems to hang may finish. Otherwise, a disk that is slow to wake up would
        // never get a backup.
        cancel_on_drop.disarm();
        result?
    }

    fn record_result(&self, directory: &Path, written: &Result<Backup, BackupFailure>) {
        let mut status = self.status.lock();
        status.running -= 1;
        match written {
            Ok(written) => {
                tracing::info!(
                    path = %written.path.display(),
                    index = written.header.applied,
                    bytes = written.header.bytes,
                    sealed = written.is_sealed(),
                    "backup written and verified"
                );
                if self.context.options().directory.as_deref() == Some(directory) {
                    self.directory.record_backup(written);
                }
                status.error = None;
            }
            Err(BackupFailure::Backup(BackupError::Cancelled)) => {}
            // The directory reports a missing mount, for just as long as it is missing.
            Err(BackupFailure::NotMounted { .. }) => {}
            Err(error) => status.error = Some((error.to_string(), unix_now())),
        }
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
        if let Trigger::Schedule(interval) = trigger {
            self.prune(directory, interval, path);
        }
        if self.context.options().directory.as_deref() == Some(directory) {
            self.mirror.update(passphrase);
        }
        self.directory.notify_changed();
        self.command.as_ref().map(|command| command.submit(path))
    }

    /// Notes a backup that is about to get its name in the state directory, for the next start.
    /// Blocks.
    fn remember(&self, directory: &Path, path: &Path) -> Result<(), BackupError> {
        // If a stop has left this worker behind, the state directory may be another manager's.
        let _live = self.context.live()?;
        let _shared_files = self.shared_files.lock();
        if let Some(command) = &self.command {
            command.remember(path);
        }
        let is_own = self.context.options().directory.as_deref() == Some(directory);
        directories::remember(&self.context.parts.state_dir, directory, is_own);
        Ok(())
    }

    /// Applies the retention limit after a successful backup. Blocks.
    fn prune(&self, directory: &Path, interval: Duration, newest: &Path) {
        let author = &self.context.author();
        let keep = self.context.options().keep;
        let in_use = self.backups_in_use();
        let damaged = self.directory.status().damaged;
        match backup::prune(directory, author, keep, interval, newest, &in_use, &damaged) {
            Ok(pruned) => {
                for path in pruned {
                    tracing::info!(path = %path.display(), "removed old backup");
                }
            }
            Err(error) => tracing::error!(%error, "failed to prune backups"),
        }
    }

    /// Returns the backups that the backup command has yet to finish with.
    pub(super) fn backups_in_use(&self) -> Vec<PathBuf> {
        self.command
            .iter()
            .flat_map(CommandRunner::backups_in_use)
            .collect()
    }

    /// Writes and verifies a backup. Blocks.
    fn write(
        &self,
        worker: &Worker,
        trigger: Trigger,
        passphrase: Option<Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupFailure> {
        self.tidy();
        if self.context.live()?.store.len(Table::Cluster) == 0 {
            return Err(BackupFailure::NoState);
        }
        self.directory.require_mounted(worker.directory())?;

        // The manager runs on the keys in its memory, but a backup gets the file. If that is
        // damaged, backups that nothing can decrypt would displace the intact ones.
        let key_file = self.context.parts.security.key_file();
        if let Err(error) = key_file.with_verified_key(|_| ()) {
            return Err(BackupFailure::KeyFile(error.to_string()));
        }

        let passphrase = self.passphrase(worker, passphrase)?;
        let mut attempt = Attempt {
            passphrase: passphrase.as_ref(),
            trigger,
            reserve_bytes: RESERVE_BYTES,
        };
        let mut written = self.write_once(worker, attempt, observe);

        // Only in the configured directory may old backups be removed to make room.
        if self.context.options().directory.as_deref() != Some(worker.directory()) {
            return written;
        }
        if written.is_ok() {
            self.status.lock().pruned_for_space = false;
        }

        // Retention runs only after a backup, so a disk that is full of backups would never get a
        // new one.
        for _ in 0..PRUNE_ROUNDS_MAX {
            let lacks_space =
                matches!(&written, Err(BackupFailure::Backup(error)) if error.is_disk_full());
            if !lacks_space || self.prune_for_space(worker, attempt, observe)?.is_empty() {
                break;
            }
            self.status.lock().pruned_for_space = true;

            // The room was made for the backup and the whole reserve. Writes go on meanwhile, and
            // the reserve has headroom for them. To demand all of it again would fail the backup
            // for which an older one has just been given up.
            attempt.reserve_bytes = RESERVE_BYTES_MIN;
            self.directory.require_mounted(worker.directory())?;
            written = self.write_once(worker, attempt, observe);
        }
        written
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

        let dir = &self.context.parts.state_dir;
        if let Some(path) = &self.context.options().passphrase_file {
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

    /// Makes one attempt at a backup, and removes its checkpoint. Blocks.
    fn write_once(
        &self,
        worker: &Worker,
        attempt: Attempt<'_>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupFailure> {
        let staging = self.staging_root().join(new_id());
        worker.enter(worker.directory());
        let written = self.write_via_staging(&staging, worker, attempt, observe);
        self.remove_staging(&staging);

        let corruption = match &written {
            Err(BackupFailure::Backup(BackupError::Db(error)))
                if error.kind() == FailureKind::Corruption =>
            {
                error.to_string()
            }
            Err(BackupFailure::Backup(BackupError::Store(
                error @ StoreError::Disk(FailureKind::Corruption, _),
            ))) => error.to_string(),
            _ => return written,
        };
        Err(self.report_corruption(&staging, &corruption).into())
    }

    /// Takes a checkpoint in `staging`, which the caller must remove, and backs it up. Blocks.
    fn write_via_staging(
        &self,
        staging: &Path,
        worker: &Worker,
        attempt: Attempt<'_>,
        observe: backup::Observer<'_>,
    ) -> Result<Backup, BackupFailure> {
        let parts = &self.context.parts;
        let directory = worker.directory();

        // Clear away what an interrupted backup has left, before checking for space.
        backup::prepare_directory(directory)?;
        backup::remove_partials(directory, &parts.node_id)?;
        backup::require_free(parts.state_dir.path(), attempt.reserve_bytes)?;

        let started = Progress {
            step: Step::Checkpoint,
            bytes_done: 0,
            bytes_total: 0,
        };
        if observe(started).is_break() {
            return Err(BackupError::Cancelled.into());
        }

        let live = self.context.live()?;
        self.create_staging(staging).map_err(BackupError::from)?;
        let checkpoint = staging.join(CHECKPOINT_DIR);
        // Read first, so that a change during the backup makes it count as outdated.
        let digests = self.context.digests()?;
        let mut repairs = Repairs::default();
        let capture = capture::take(
            &live.store,
            &parts.state_dir,
            &parts.security,
            &checkpoint,
            &mut repairs,
        )?;
        self.status.lock().repairs.update(repairs);

        let source = SourceInfo {
            cluster_id: parts.cluster_id.clone(),
            node_id: parts.node_id.clone(),
            raft_id: live.member.raft_id(),
            epoch: parts.epoch,
            state_dir: parts.state_dir.path().to_owned(),
            address: parts.address.clone(),
            term: live.member.status().term,
            applied: capture.applied,
            locked: capture.unlock_key_fingerprint.is_some(),
            unlock_key_fingerprint: capture.unlock_key_fingerprint,
            digests,
            created_at: jiff::Timestamp::now(),
        };
        drop(live);

        // The checkpoint may have taken long. From here on, an open directory keeps the mount busy.
        worker.enter(directory);
        self.directory.require_mounted(directory)?;
        let destination = Destination {
            directory,
            passphrase: attempt.passphrase,
            manager: Some(Reserve {
                state_dir: parts.state_dir.path(),
                bytes: attempt.reserve_bytes,
            }),
            allowance: attempt.trigger.allowance(),
        };
        let record = |partial: &Path, path: &Path| {
            if let Trigger::Schedule(_) = attempt.trigger {
                backup::mark_scheduled(partial)?;
            }
            self.remember(directory, path)
        };
        Ok(backup::write(
            &destination,
            &source,
            &capture.small_files,
            &checkpoint,
            &capture.ring,
            observe,
            record,
        )?)
    }

    fn staging_root(&self) -> PathBuf {
        self.context.parts.state_dir.raft().join(STAGING_DIR)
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

    /// Removes old scheduled backups so that a new one fits, and returns their paths. Blocks.
    fn prune_for_space(
        &self,
        worker: &Worker,
        attempt: Attempt<'_>,
        observe: backup::Observer<'_>,
    ) -> Result<Vec<PathBuf>, BackupError> {
        // The earlier backups may be better than a diverged state, or than a restored one that the
        // operator has not accepted yet.
        if self.context.has_diverged() || self.context.is_paused() {
            return Ok(Vec::new());
        }
        // The disk may have been too full even to create the directory.
        let directory = worker.directory();
        worker.enter(directory);
        if !directory.is_dir() {
            return Ok(Vec::new());
        }

        let mirror_device = self.mirror.device();
        let db = self.context.live()?.store.db();
        let state_dir = &self.context.parts.state_dir;
        let bytes = backup::missing_space(
            db,
            state_dir,
            directory,
            mirror_device,
            attempt.trigger.allowance(),
        )?;

        // No intact backup is given up for a corrupt database. The disk may have been too full for
        // a checkpoint, so check the files that the checkpoint will have.
        worker.enter_state_dir();
        self.verify_database()?;
        worker.enter(directory);

        let author = &self.context.author();
        let in_use = self.backups_in_use();
        let pruned = backup::prune_for_space(
            directory,
            author,
            bytes,
            attempt.passphrase,
            &in_use,
            observe,
        )?;
        for path in &pruned {
            tracing::warn!(path = %path.display(), "removed old backup for lack of space");
        }
        Ok(pruned)
    }

    /// Checks the files of the live database. Blocks.
    fn verify_database(&self) -> Result<(), BackupError> {
        let live = self.context.live()?;
        let db = live.store.db();
        match db.verify_manifest().and_then(|()| db.verify_tables()) {
            Err(error) if error.kind() == FailureKind::Corruption => {
                Err(self.corruption_error(error.to_string()))
            }
            result => Ok(result?),
        }
    }

    /// Marks the live database as corrupt after a backup has found that. Returns an error that names
    /// the live file, of which the checkpoint had a link or a copy.
    fn report_corruption(&self, staging: &Path, error: &str) -> BackupError {
        let Ok(live) = self.context.live() else {
            return BackupError::Cancelled;
        };
        let db = live.store.db();
        let checkpoint = staging.join(CHECKPOINT_DIR);
        let cause = error.replace(&*checkpoint.to_string_lossy(), &db.path().to_string_lossy());
        db.record_corruption(&cause);
        self.corruption_error(cause)
    }

    fn corruption_error(&self, cause: String) -> BackupError {
        BackupError::CorruptSource {
            cause,
            state_dir: shell_word(&self.context.parts.state_dir.path().to_string_lossy()),
        }
    }
}
