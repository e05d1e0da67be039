//! The manager's knowledge of its backups: which is the newest in the default directory, what that
//! one lacks, and which are damaged or unprotected.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::context::{Context, Live};
use super::mirror::Mirror;
use super::scrub::{self, Scrubber};
use super::unsaved::{self, Unsaved};
use super::{BackupFailure, POLL_INTERVAL, configured_passphrase, unix_now, unprotected};
use crate::api::types::Service;
use crate::runtime::{blocking, sleep_aligned};
use crate::services::model::history::{Row, each_change_from};
use crate::storage::backup::{self, Backup, BackupHeader, BackupStatus, ListedBackup};
use crate::storage::external::share::is_on_share;
use crate::storage::external::workers::{Job, Worker};
use crate::storage::{Interest, ReadTx, RecordTable, Store, Table};

/// Interval for noticing that unprotected backups were removed.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for noticing new ones, as in a directory that was mounted late.
const IDLE_RESCAN_INTERVAL: Duration = Duration::from_secs(300);

/// The part of the backup status that describes existing backups.
#[derive(Debug, Clone, Default)]
pub(crate) struct DirectoryStatus {
    /// The latest complete backup in the default directory.
    pub newest: Option<BackupHeader>,
    /// This manager's backups in the default directory that are known to be damaged.
    pub damaged: Vec<PathBuf>,
    /// The paths of the backups that need neither an unlock key nor a passphrase.
    pub unprotected: Vec<String>,
    /// Whether the default directory is on a local disk, and no command copies backups from it.
    pub stays_on_host: bool,
    /// The Unix time at which the layout was found to differ from that of `newest`.
    layout_changed_unix_s: Option<i64>,
}

/// The owner of what is known about the default directory.
pub(super) struct Directory {
    context: Arc<Context>,
    mirror: Arc<Mirror>,
    status: Mutex<DirectoryStatus>,
    unsaved: Mutex<Unsaved>,
    /// Notified after a backup was written or removed.
    changed: Notify,
}

impl Directory {
    pub(super) fn new(context: Arc<Context>, mirror: Arc<Mirror>) -> Directory {
        Directory {
            context,
            mirror,
            status: Mutex::default(),
            unsaved: Mutex::default(),
            changed: Notify::new(),
        }
    }

    pub(super) fn status(&self) -> DirectoryStatus {
        self.status.lock().clone()
    }

    pub(super) fn newest(&self) -> Option<BackupHeader> {
        self.status.lock().newest.clone()
    }

    /// Lists the backups in `directory`, oldest first.
    pub(super) async fn list(&self, directory: &Path) -> Result<Vec<ListedBackup>, BackupFailure> {
        let list = |worker: &Worker| backup::list(worker.directory());
        Ok(self
            .context
            .workers
            .run(Job::List, directory, list)
            .await??)
    }

    /// Returns whether the root CA or the unlock key has changed since the latest backup.
    pub(super) fn is_outdated(&self) -> bool {
        let saved = self.newest().and_then(|newest| newest.digests.keys);
        saved.is_some_and(|saved| saved != self.context.keys_digest())
    }

    /// Returns the Unix time of the oldest change that the latest backup lacks. Changes are followed
    /// only if backups are scheduled.
    pub(super) fn unsaved_since(&self) -> Option<i64> {
        let layout = self.status.lock().layout_changed_unix_s;
        layout.into_iter().chain(self.unsaved.lock().since()).min()
    }

    /// Returns whether the changes by clients call for a backup.
    pub(super) fn is_deploy_due(&self) -> bool {
        self.unsaved.lock().is_due(unix_now())
    }

    /// Returns whether the layout is known to differ from that of the newest backup.
    pub(super) fn has_layout_changed(&self) -> bool {
        self.status.lock().layout_changed_unix_s.is_some()
    }

    /// Notes that the layout differs from that of the newest backup.
    pub(super) fn mark_layout_changed(&self) {
        let changed_at = &mut self.status.lock().layout_changed_unix_s;
        changed_at.get_or_insert_with(unix_now);
    }

    /// Notes a new backup in the default directory.
    pub(super) fn record_backup(&self, backup: &Backup) {
        self.mirror.mark_behind(&backup.path);

        let mut status = self.status.lock();
        status.newest = Some(backup.header.clone());
        status.layout_changed_unix_s = None;
        self.unsaved.lock().mark_saved(backup.header.applied);
    }

    /// Starts a search for unprotected backups, after one was written or removed in any directory.
    pub(super) fn notify_changed(&self) {
        self.changed.notify_one();
    }

    /// Loads the header of this node's latest complete backup. Waits for as long as
    /// the directory hangs, because the schedule could not write to it either.
    pub(super) async fn load_newest(&self, store: &Store, directory: &Path) {
        let listed = loop {
            match self.list(directory).await {
                Err(BackupFailure::Worker(_)) => sleep_aligned(POLL_INTERVAL).await,
                listed => break listed,
            }
        };
        let listed = listed.inspect_err(|error| tracing::error!(%error, "failed to list backups"));
        let newest = listed.iter().flatten().rfind(|backup| {
            backup.is_complete() && backup.name.node_id == self.context.parts.node_id
        });

        if let Some(newest) = newest
            && let BackupStatus::Complete { header, origin, .. } = &newest.status
        {
            // A backup from before a restore must not replace the mirror that was restored.
            if origin
                .as_ref()
                .is_none_or(|origin| origin.epoch == self.context.parts.epoch)
            {
                self.mirror.mark_behind(&newest.path);
            }
            self.status.lock().newest = Some(*header.clone());
            // After the restore of an older backup, new changes reuse the indexes of this one.
            let applied = header.applied.min(store.applied());
            self.unsaved.lock().mark_saved(applied);
        }
    }

    /// Records whether backups stay on this host. Blocks.
    pub(super) fn inspect_location(&self, worker: &Worker) {
        let is_remote = is_on_share(worker.directory());
        let has_command = self.context.options().command.is_some();
        self.status.lock().stays_on_host = !is_remote && !has_command;
    }

    /// Keeps `unsaved` current. Never returns.
    pub(super) async fn watch_history(self: &Arc<Self>, live: &Arc<Live>) {
        let history = Interest::Records(RecordTable::History);
        let interests = [history, Interest::Table(Table::Service)];
        loop {
            // The guard makes a shutdown wait until the scan has released the store.
            let directory = self.clone();
            let guard = live.clone();
            let (view, mut events) = live.store.view_and_watch(&interests, ReadTx::clone);
            let first = self.unsaved.lock().saved_index;
            let add = move |change| directory.unsaved.lock().add(&change);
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
    pub(super) async fn watch_unprotected(&self) {
        let finder = unprotected::Finder::new(
            &self.context.parts.state_dir,
            self.context.options().directory.clone(),
        );
        loop {
            let paths = finder.find(&self.context.parts.cluster_id).await;
            let is_settled = paths.is_empty() && self.context.unlock_key_fingerprint().is_some();
            let interval = if is_settled {
                IDLE_RESCAN_INTERVAL
            } else {
                RESCAN_INTERVAL
            };
            self.status.lock().unprotected = paths;

            // Unprotected backups matter only with autolock, so there is no rescan without it.
            let rescan_due = async {
                sleep(interval).await;
                while self.context.unlock_key_fingerprint().is_none() {
                    sleep_aligned(RESCAN_INTERVAL).await;
                }
            };
            tokio::select! {
                () = self.changed.notified() => {}
                () = rescan_due => {}
            }
        }
    }

    /// Keeps the list of damaged backups current. Returns only if there is no default directory.
    pub(super) async fn watch_damage(self: &Arc<Self>) {
        let Some(path) = &self.context.options().directory else {
            return;
        };

        let directory = self.clone();
        let pass =
            move |worker: &Worker, scrubber: &mut Scrubber| directory.scrub(worker, scrubber);
        scrub::repeat(&self.context.workers, Job::Scrub, path, pass).await;
    }

    /// Makes one pass over this node's backups in the default directory. Blocks.
    fn scrub(&self, worker: &Worker, scrubber: &mut Scrubber) {
        let passphrase = configured_passphrase(worker, self.context.options());

        worker.enter(worker.directory());
        let backups = list_own(worker.directory(), &self.context.parts.node_id);
        let damaged = scrubber.run_pass(&backups, passphrase.as_ref(), &self.context.stop);
        self.status.lock().damaged = damaged;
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
