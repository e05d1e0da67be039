//! The manager's knowledge of its backups: whether the default directory is on its mount, which
//! backup is the newest there, what that one lacks, and which are damaged or unprotected.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::context::{Context, Live};
use super::mirror::Mirror;
use super::mount::{Location, Record};
use super::protection::finder::{Finder, Owner};
use super::protection::rekey::{self, Outcome};
use super::scrub::{self, Scrubber};
use super::unsaved::Unsaved;
use super::{BackupFailure, POLL_INTERVAL, configured_passphrase, unix_now};
use crate::identity::Kek;
use crate::identity::keys::earlier::EarlierKeys;
use crate::runtime::{Backoff, blocking, sleep_aligned, sleep_until};
use crate::services::model::history::each_change_from;
use crate::storage::backup::{self, Backup, BackupError, BackupHeader, BackupStatus, ListedBackup};
use crate::storage::external::workers::{Job, Worker};
use crate::storage::{Interest, ReadTx, RecordTable, Table};

/// Interval for noticing that the directory's mount has come or gone. Each check makes a failing
/// automounter try again, and systemd gives up on one that fails too often.
const MOUNT_INTERVAL: Duration = Duration::from_secs(10);
/// The time after the start in which a missing mount is not reported, because the unit does not wait
/// for it. It is shorter than the time after which a finding is announced as cleared.
const MOUNT_GRACE: Duration = Duration::from_secs(30);
/// Interval for noticing that unprotected backups were removed.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The same for backups with an earlier key, which an operator may keep for years.
const OLD_KEY_RESCAN_INTERVAL: Duration = Duration::from_secs(10);
/// Interval for noticing new ones, as in a directory that was mounted late.
const IDLE_RESCAN_INTERVAL: Duration = Duration::from_secs(300);
/// The longest time after which a failed change of the backups' key is repeated, as on a full disk.
const KEY_RETRY_MAX: Duration = Duration::from_secs(300);

/// The part of the backup status that describes existing backups.
#[derive(Debug, Clone, Default)]
pub(crate) struct DirectoryStatus {
    /// The latest complete backup in the default directory.
    pub newest: Option<BackupHeader>,
    /// This manager's backups in the default directory that are known to be damaged.
    pub damaged: Vec<PathBuf>,
    /// The paths of the backups that need neither an unlock key nor a passphrase, and that autolock
    /// does not change.
    pub unprotected: Vec<String>,
    /// The paths of this manager's backups that need an unlock key which its state does not.
    pub with_old_key: Vec<String>,
    /// Whether the default directory is on a local disk, and no command copies backups from it.
    pub stays_on_host: bool,
    /// Whether it is on a share, or a command copies backups. While its mount is missing, both this
    /// and `stays_on_host` may be false.
    pub leaves_host: bool,
    /// The Unix time at which the layout was found to differ from that of `newest`.
    layout_changed_unix_s: Option<i64>,
    /// The result of the last check of the mount. `None` before the first.
    location: Option<Location>,
    /// The Unix time since which the mount is reported as missing.
    missing_unix_s: Option<i64>,
}

/// The owner of what is known about the default directory.
pub(super) struct Directory {
    context: Arc<Context>,
    mirror: Arc<Mirror>,
    status: Mutex<DirectoryStatus>,
    unsaved: Mutex<Unsaved>,
    /// Notified after a backup was written or removed.
    changed: Notify,
    /// Whether the directory is on its mount, and has been listed there.
    is_listed: watch::Sender<bool>,
    /// The key for which the last round of [`Directory::follow_key`] has ended, with its outcome.
    last_round: Mutex<Option<(Kek, Outcome)>>,
    started: Instant,
    /// The applied index at that time.
    applied_at_start: u64,
}

impl Directory {
    pub(super) fn new(context: Arc<Context>, mirror: Arc<Mirror>, applied: u64) -> Directory {
        Directory {
            context,
            mirror,
            status: Mutex::default(),
            unsaved: Mutex::default(),
            changed: Notify::new(),
            is_listed: watch::Sender::new(false),
            last_round: Mutex::default(),
            started: Instant::now(),
            applied_at_start: applied,
        }
    }

    pub(super) fn status(&self) -> DirectoryStatus {
        self.status.lock().clone()
    }

    pub(super) fn newest(&self) -> Option<BackupHeader> {
        self.status.lock().newest.clone()
    }

    /// Returns the error and Unix time of a missing mount.
    pub(super) fn error(&self) -> Option<(String, i64)> {
        let path = self.context.options().directory.as_ref()?;
        let status = self.status.lock();
        let error = status.location.as_ref()?.require(path).err()?;
        Some((error.to_string(), status.missing_unix_s?))
    }

    /// Returns whether the default directory is on its mount, and its newest backup is known.
    pub(super) fn is_listed(&self) -> bool {
        *self.is_listed.borrow()
    }

    /// Returns a receiver of [`Directory::is_listed`]. It sees a change whenever the mount changes.
    pub(super) fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_listed.subscribe()
    }

    /// Waits for [`Directory::is_listed`], unless there is no default directory.
    pub(super) async fn wait_until_listed(&self) {
        if self.context.options().directory.is_some() {
            let mut listed = self.is_listed.subscribe();
            let _ = listed.wait_for(|is_listed| *is_listed).await;
        }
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

    /// Fails unless a backup may be written to `path`, which need not be the default directory.
    /// Blocks, and may hang.
    pub(super) fn require_mounted(&self, path: &Path) -> Result<(), BackupFailure> {
        let Some(configured) = &self.context.options().directory else {
            return Ok(());
        };
        let dir = &self.context.parts.state_dir;
        let saved = Record::load(dir);
        let record = saved.as_ref().filter(|record| record.is_for(configured));
        if path != configured {
            return record.map_or(Ok(()), |record| record.protect(dir, path));
        }

        let location = Location::find(dir, path, record);
        self.set_location(&location);
        location.require(path)?;

        let current = match &location {
            Location::Mounted(mount) => Some(Record::new(path, mount)),
            Location::WithState { .. } | Location::Missing(_) => None,
        };
        if current == saved {
            return Ok(());
        }

        // If a stop has left this worker behind, the state directory may be another manager's.
        let _live = self.context.live()?;
        if current.is_some() {
            Record::save(dir, current).map_err(BackupError::from)?;
        } else {
            // The old record is ignored anyway, so a full disk need not fail this backup.
            let _ = Record::save(dir, None);
        }
        Ok(())
    }

    /// Stores the result of a check of the default directory's mount.
    fn set_location(&self, location: &Location) {
        let mut status = self.status.lock();
        if status.location.as_ref() != Some(location) {
            status.location = Some(location.clone());
            let has_command = self.context.options().command.is_some();
            status.stays_on_host = location.is_local() && !has_command;
            status.leaves_host = location.is_share() || has_command;
            status.missing_unix_s = None;
            self.is_listed.send_replace(false);
        }

        if let Location::Missing(mount_point) = location
            && status.missing_unix_s.is_none()
            && self.started.elapsed() >= MOUNT_GRACE
        {
            status.missing_unix_s = Some(unix_now());
            tracing::error!(mount_point = %mount_point.display(), "backups wait for a missing mount");
        }
    }

    /// Checks the mount of the default directory at intervals, and lists its backups whenever it has
    /// changed. Returns only if there is no such directory. The status reports a call that hangs.
    pub(super) async fn watch_mount(self: &Arc<Self>) {
        let Some(path) = &self.context.options().directory else {
            return;
        };
        let workers = &self.context.workers;
        loop {
            // A failure to save the record is left to the next backup, which reports it.
            let directory = self.clone();
            let check = move |worker: &Worker| directory.require_mounted(worker.directory());
            let checked = workers.run(Job::FindMount, path, check).await;
            let is_absent = matches!(checked, Err(_) | Ok(Err(BackupFailure::NotMounted { .. })));

            // The listing counts as a backup, so that it cannot miss one that finishes meanwhile.
            if !is_absent && !self.is_listed() {
                let directory = self.clone();
                let load = move |worker: &Worker| directory.load_newest(worker.directory());
                let _ = workers.run(Job::Backup, path, load).await;
            }
            sleep(MOUNT_INTERVAL).await;
        }
    }

    /// Finds this node's latest complete backup in the default directory. Blocks.
    fn load_newest(&self, path: &Path) {
        let parts = &self.context.parts;
        let location = self.status.lock().location.clone();
        let listed = backup::list(path).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to list backups");
            Vec::new()
        });
        let author = self.context.author();
        let own = listed
            .iter()
            .rfind(|backup| backup.is_complete() && author.has_written(backup));

        let mut status = self.status.lock();
        let mut newest = None;
        if let Some(own) = own
            && let BackupStatus::Complete { header, origin, .. } = &own.status
        {
            // The mirror must not go back to a backup from before a restore, nor to one that a late
            // mount has revealed.
            let is_same_epoch = origin
                .as_ref()
                .is_none_or(|origin| origin.epoch == parts.epoch);
            let known_unix_s = status.newest.as_ref().map(|known| known.created_unix_s);
            if is_same_epoch && known_unix_s <= Some(header.created_unix_s) {
                self.mirror.mark_behind(&own.path);
            }
            newest = Some(BackupHeader::clone(header));
        }

        if status.newest != newest {
            // After the restore of an older backup, new changes reuse the indexes of this one.
            let applied = newest.as_ref().map_or(0, |newest| newest.applied);
            self.unsaved
                .lock()
                .mark_saved(applied.min(self.applied_at_start));
            status.newest = newest;
            status.layout_changed_unix_s = None;
        }

        // The mount may have gone during the listing.
        let is_missing = matches!(location, Some(Location::Missing(_)));
        self.is_listed
            .send_replace(status.location == location && !is_missing);
        self.notify_changed();
    }

    /// Keeps `unsaved` current. Never returns.
    pub(super) async fn watch_history(self: &Arc<Self>, live: &Arc<Live>) {
        let history = Interest::Records(RecordTable::History);
        let interests = [history, Interest::Table(Table::Service)];
        let mut listings = self.is_listed.subscribe();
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

            // Follow new history records and finished rollouts. Scan again if events are lost, or if
            // the mount changes, because its newest backup may be older than the last one.
            loop {
                let batch = tokio::select! {
                    biased;
                    _ = listings.changed() => break,
                    batch = events.recv() => batch,
                };
                let Ok(batch) = batch else { break };
                self.unsaved.lock().add_batch(&batch, unix_now());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps the lists of backups without the state's key current. Never returns. No request waits
    /// for this, because a directory may be on a network file system that has gone away.
    pub(super) async fn watch_unprotected(&self) {
        let parts = &self.context.parts;
        let finder = Finder::new(&parts.state_dir, self.context.options().directory.clone());
        loop {
            let kek = parts.security.key_file().kek();
            let last_round = self.last_round.lock().clone();
            let outcome = last_round.and_then(|(key, outcome)| (key == kek).then_some(outcome));
            let owner = Owner {
                author: self.context.author(),
                fingerprint: kek.fingerprint(),
                has_failed: outcome == Some(Outcome::Failed),
            };
            let mut found = finder.find(&parts.cluster_id, Some(&owner)).await;

            // Most backups with an earlier key are about to get the current one.
            if matches!(outcome, None | Some(Outcome::Postponed)) {
                found.with_old_key.clear();
            }

            // Unprotected backups matter only with autolock, so there is no rescan without it.
            let interval = match (kek.key(), &found.unprotected[..], &found.with_old_key[..]) {
                (Some(_), [_, ..], _) => Some(RESCAN_INTERVAL),
                (_, _, [_, ..]) => Some(OLD_KEY_RESCAN_INTERVAL),
                (Some(_), [], []) => Some(IDLE_RESCAN_INTERVAL),
                (None, _, []) => None,
            };
            {
                let mut status = self.status.lock();
                status.unprotected = found.unprotected;
                status.with_old_key = found.with_old_key;
            }

            let key_changed = async {
                while parts.security.key_file().kek() == kek {
                    sleep_aligned(RESCAN_INTERVAL).await;
                }
            };
            tokio::select! {
                () = self.changed.notified() => {}
                () = key_changed => {}
                () = sleep_until(interval.map(|interval| Instant::now() + interval)) => {}
            }
        }
    }

    /// Gives this node's earlier backups the key that its state has; see [`rekey`]. `in_use` returns
    /// those that the backup command needs. Never returns.
    pub(super) async fn follow_key(
        self: &Arc<Self>,
        in_use: impl Fn() -> Vec<PathBuf> + Clone + Send + 'static,
    ) {
        let mut finished_for = None;
        let mut retry_at: Option<Instant> = None;
        let mut backoff = Backoff::new(RESCAN_INTERVAL, KEY_RETRY_MAX);
        loop {
            // Each new backup starts another round. It may have been begun before the key changed,
            // or be on a disk that was mounted late.
            let kek = self.context.parts.security.key_file().kek();
            let subject = Some((kek.clone(), self.newest(), self.is_listed()));
            if finished_for != subject || retry_at.is_some_and(|at| at <= Instant::now()) {
                let outcome = self.run_key_round(&kek, in_use.clone()).await;
                retry_at =
                    (outcome != Outcome::Done).then(|| Instant::now() + backoff.next_delay());
                if outcome == Outcome::Done {
                    backoff.reset();
                }
                if outcome != Outcome::Postponed {
                    finished_for = subject;
                }

                let round = Some((kek, outcome));
                let is_news =
                    std::mem::replace(&mut *self.last_round.lock(), round.clone()) != round;
                if is_news || outcome != Outcome::Postponed {
                    self.notify_changed();
                }
            }
            sleep_aligned(RESCAN_INTERVAL).await;
        }
    }

    /// Makes one round of [`Directory::follow_key`], and forgets the earlier keys if it has reached
    /// every backup.
    async fn run_key_round(
        self: &Arc<Self>,
        kek: &Kek,
        in_use: impl Fn() -> Vec<PathBuf> + Clone + Send + 'static,
    ) -> Outcome {
        let mut listed = self.is_listed.subscribe();
        let was_listed = *listed.borrow_and_update();
        let outcome = rekey::run_round(&self.context, kek, in_use).await;
        let earlier = EarlierKeys::new(&self.context.parts.state_dir);
        if outcome != Outcome::Done || blocking(move || earlier.is_empty()).await {
            return outcome;
        }

        // An empty mount point has no backups to change, but its disk will return with some.
        if let Some(path) = &self.context.options().directory {
            let directory = self.clone();
            let check = move |worker: &Worker| directory.require_mounted(worker.directory());
            let checked = self.context.workers.run(Job::FindMount, path, check).await;
            let has_stayed = was_listed && listed.has_changed().is_ok_and(|it| !it);
            if !has_stayed || !matches!(checked, Ok(Ok(()))) {
                return outcome;
            }
        }

        let (context, kek) = (self.context.clone(), kek.clone());
        blocking(move || {
            let parts = &context.parts;
            EarlierKeys::new(&parts.state_dir).forget(parts.security.key_file(), &kek);
        })
        .await;
        outcome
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
        if !self.is_listed() {
            return;
        }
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
