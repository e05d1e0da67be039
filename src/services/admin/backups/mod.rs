//! Backups of this manager: when somebody asks for one, and on a schedule.
//!
//! Every manager makes its own, whoever leads. One is written at a time, on a thread of its own that gives way
//! to everything else; the manager goes on writing meanwhile. The tables are copied at one moment, while the
//! keys in the node key file cannot change, below `raft/backup` of the state directory (second names for
//! files, no space); from there they are written to their place, read back, and only then get their name.
//! Afterwards the oldest of this node's backups go.
//!
//! A failure never hurts the manager: it is logged, shown in the status, and tried again later.

mod schedule;
mod stopped;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use crate::identity::KeyFile;
use crate::identity::UnlockKey;
use crate::raft::Handle;
use crate::services::server::metrics::Metrics;
use crate::storage::backup::throttle::{self, IoThrottle};
use crate::storage::backup::{
    self, BackupError, Facts, Listed, Passphrase, Plan, Progress, Seen, SmallFile, Step, Written,
};
use crate::storage::crypto::seal::DekRing;
use crate::storage::state_dir::{StateDir, create_dir};
use crate::storage::{Store, Table, files};

pub use stopped::{StoppedBackup, StoppedPlan, back_up_stopped};

/// Where the copy of the tables lies while a backup is written, below `raft/`.
const STAGING: &str = "backup";
/// Longest sleep of the schedule: it looks at the clock again, which may have been set.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// Wait until a manager that has just started has a state to back up.
const STATE_WAIT: Duration = Duration::from_secs(1);
/// Largest file that holds a passphrase.
const PASSPHRASE_FILE_BYTES_MAX: u64 = 4096;

/// Which backups a manager makes by itself.
#[derive(Debug, Clone, Default)]
pub struct BackupOptions {
    /// Where they go; without it only those are made that name a directory.
    pub directory: Option<PathBuf>,
    /// Time from one to the next; none are made by themselves without it.
    pub interval: Option<Duration>,
    /// How many of its own a manager keeps, at least 1.
    pub keep: usize,
    /// File with the passphrase that seals them. Read for each backup.
    pub passphrase_file: Option<PathBuf>,
}

/// Why a backup was not made.
#[derive(Debug, thiserror::Error)]
pub enum BackupFailure {
    #[error("another backup is being written; try again when it is finished")]
    Busy,
    #[error("no directory for backups: name one, or start swarmd with --backup-dir")]
    NoDirectory,
    #[error("the backup directory {0} must be an absolute path")]
    Relative(PathBuf),
    #[error(
        "the backup directory {0} lies in the state directory, which a backup is to outlive; choose another one"
    )]
    InStateDir(PathBuf),
    #[error("cannot use the passphrase in {path}: {reason}", path = path.display())]
    Passphrase { path: PathBuf, reason: String },
    #[error("this manager has no state yet; try again when it has joined its group")]
    NoState,
    /// Of a stopped node.
    #[error(
        "the state cannot be backed up as it is: {0}; if only its log is unusable, --without-log makes a backup \
         that lacks what only the log holds"
    )]
    Unusable(String),
    #[error("cannot start a thread for the backup: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    Backup(#[from] BackupError),
}

/// What is known of the backups of this manager.
#[derive(Debug, Clone, Default)]
pub struct BackupState {
    pub running: bool,
    /// When the newest whole one in the directory was begun, in seconds since 1970.
    pub newest_unix_s: Option<i64>,
    /// Bytes of the last one of this process.
    pub newest_bytes: u64,
    /// Why the last attempt failed, and when.
    pub error: Option<(String, i64)>,
    /// When the next one is due.
    pub next_unix_s: Option<i64>,
}

/// What a backup is made from.
pub struct BackupParts {
    pub options: BackupOptions,
    pub state_dir: Arc<StateDir>,
    pub cluster_id: String,
    pub node_id: String,
    /// Where other members reach this one.
    pub address: String,
    pub keys: Arc<KeyFile>,
    pub store: Store,
    pub member: Handle,
    /// The ID of the recovery epoch.
    pub epoch: u64,
}

/// Makes this manager's backups. Cheap to clone.
#[derive(Clone)]
pub struct Backups {
    shared: Arc<Shared>,
}

struct Shared {
    parts: BackupParts,
    /// Held while a backup is written.
    turn: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<BackupState>,
    stop: CancellationToken,
}

/// What was taken from the manager at one moment.
struct Taken {
    ring: DekRing,
    locked: bool,
    small: Vec<SmallFile>,
}

impl Backups {
    /// Starts the schedule, if there is one.
    pub fn start(parts: BackupParts) -> Backups {
        let backups = Backups {
            shared: Arc::new(Shared {
                parts,
                turn: Arc::default(),
                state: Mutex::default(),
                stop: CancellationToken::new(),
            }),
        };
        tokio::spawn(backups.clone().keep_schedule());
        backups
    }

    pub fn options(&self) -> &BackupOptions {
        &self.shared.parts.options
    }

    pub fn state(&self) -> BackupState {
        self.shared.state.lock().clone()
    }

    /// The directory that is meant: the given one, or the one that the manager was started with.
    pub fn directory(&self, given: Option<PathBuf>) -> Result<PathBuf, BackupFailure> {
        let configured = || self.options().directory.clone();
        let directory = given
            .or_else(configured)
            .ok_or(BackupFailure::NoDirectory)?;
        match directory.is_absolute() {
            true => Ok(directory),
            false => Err(BackupFailure::Relative(directory)),
        }
    }

    /// Writes a backup and reads it back. `observe` is told how far it is. It is given up when the future is
    /// dropped.
    pub async fn create(
        &self,
        given: Option<PathBuf>,
        passphrase: Option<Passphrase>,
        mut observe: impl FnMut(Progress) + Send + 'static,
    ) -> Result<Written, BackupFailure> {
        let configured = given.is_none();
        let directory = self.directory(given)?;
        require_outside(&self.shared.parts.state_dir, &directory)?;
        let turn = self.shared.turn.clone().try_lock_owned();
        let turn = turn.map_err(|_| BackupFailure::Busy)?;
        let given_up = CancellationToken::new();
        let _on_drop = given_up.clone().drop_guard();
        let shared = self.shared.clone();
        let written = throttle::run("backup", move || {
            let stop = shared.stop.clone();
            let mut courtesy = IoThrottle::new(shared.parts.store.clone());
            let mut observe = |progress| {
                courtesy.rest();
                observe(progress);
                match given_up.is_cancelled() || stop.is_cancelled() {
                    true => ControlFlow::Break(()),
                    false => ControlFlow::Continue(()),
                }
            };
            shared.state.lock().running = true;
            let written = shared
                .passphrase(passphrase, configured)
                .and_then(|passphrase| shared.write(&directory, passphrase, &mut observe));
            shared.note(&directory, &written);
            shared.show();
            drop(turn);
            written
        });
        written
            .map_err(BackupFailure::Thread)?
            .await
            .unwrap_or(Err(BackupFailure::Backup(BackupError::Cancelled)))
    }

    /// The backups in a directory.
    pub async fn list(&self, directory: PathBuf) -> Result<Vec<Listed>, BackupFailure> {
        let listing = tokio::task::spawn_blocking(move || backup::list(&directory));
        let listed = listing.await.unwrap_or(Err(BackupError::Cancelled));
        Ok(listed?)
    }

    /// Gives up what is under way and waits for its end. Nothing holds on to the store afterwards.
    pub async fn stop(&self) {
        self.shared.stop.cancel();
        drop(self.shared.turn.lock().await);
    }

    async fn keep_schedule(self) {
        let shared = &self.shared;
        let parts = &shared.parts;
        shared.sweep().await;
        let Some(directory) = parts.options.directory.clone() else {
            return;
        };
        shared.find_newest(directory).await;
        shared.show();
        let Some(interval) = parts.options.interval else {
            return;
        };
        let mut failures = 0;
        loop {
            let newest = shared.state.lock().newest_unix_s;
            let now = unix_now();
            let due = match parts.store.len(Table::Cluster) {
                0 => STATE_WAIT,
                _ => schedule::due_in(newest, now, interval, failures),
            };
            let next = now.saturating_add(due.as_secs().try_into().unwrap_or(i64::MAX));
            shared.state.lock().next_unix_s = Some(next);
            if shared.sleep_until(next).await.is_break() {
                return;
            }
            if parts.store.len(Table::Cluster) == 0 {
                continue;
            }
            match self.create(None, None, |_| {}).await {
                Ok(written) => {
                    failures = 0;
                    self.thin_out(written.path).await;
                }
                // The one that is being written counts as well.
                Err(BackupFailure::Busy) => {
                    if shared.sleep_until(unix_now() + 1).await.is_break() {
                        return;
                    }
                }
                Err(_) if shared.stop.is_cancelled() => return,
                Err(error) => {
                    failures += 1;
                    tracing::error!(%error, failures, "no backup was made; trying again");
                }
            }
        }
    }

    /// Removes the oldest backups of this node, now that a new one is whole.
    async fn thin_out(&self, newest: PathBuf) {
        let parts = &self.shared.parts;
        let Some(directory) = parts.options.directory.clone() else {
            return;
        };
        let (node_id, keep) = (parts.node_id.clone(), parts.options.keep);
        let pruning =
            tokio::task::spawn_blocking(move || backup::prune(&directory, &node_id, keep, &newest));
        match pruning.await {
            Ok(Ok(pruned)) => {
                for path in pruned.removed {
                    tracing::info!(path = %path.display(), "an old backup was removed");
                }
            }
            Ok(Err(error)) => tracing::error!(%error, "old backups are not removed"),
            Err(error) => tracing::error!(%error, "old backups are not removed"),
        }
    }
}

impl Shared {
    fn staging(&self) -> PathBuf {
        self.parts.state_dir.raft().join(STAGING)
    }

    /// Removes the copy of the tables that a backup left which was cut short.
    async fn sweep(&self) {
        let _turn = self.turn.lock().await;
        let staging = self.staging();
        let swept = tokio::task::spawn_blocking(move || files::remove_directory(&staging));
        if let Ok(Err(error)) = swept.await {
            tracing::warn!(%error, "what an interrupted backup left cannot be removed");
        }
    }

    /// Sleeps until this time has come on the clock, or would have come if that had not been set back; breaks if the
    /// manager stops.
    async fn sleep_until(&self, unix_s: i64) -> ControlFlow<()> {
        let (begun, begin) = (unix_now(), Instant::now());
        loop {
            let left = schedule::left(unix_s, begun, unix_now(), begin.elapsed());
            let sleep = tokio::time::sleep(left.min(LOOK_EVERY));
            if self.stop.run_until_cancelled(sleep).await.is_none() {
                return ControlFlow::Break(());
            }
            if left <= LOOK_EVERY {
                return ControlFlow::Continue(());
            }
        }
    }

    /// The newest whole backup of this node says when the next is due.
    async fn find_newest(&self, directory: PathBuf) {
        let listing = tokio::task::spawn_blocking(move || backup::list(&directory));
        match listing.await {
            Ok(Ok(listed)) => {
                let own = listed.iter().rev().find(|backup| {
                    backup.is_complete() && backup.name.node_id == self.parts.node_id
                });
                if let Some(Seen::Complete { label, .. }) = own.map(|backup| &backup.seen) {
                    let mut state = self.state.lock();
                    state.newest_unix_s = Some(label.created_unix_s);
                    state.newest_bytes = label.bytes;
                }
            }
            Ok(Err(error)) => tracing::error!(%error, "the backups that are there are not known"),
            Err(error) => tracing::error!(%error, "the backups that are there are not known"),
        }
    }

    fn passphrase(
        &self,
        given: Option<Passphrase>,
        configured: bool,
    ) -> Result<Option<Passphrase>, BackupFailure> {
        match (&self.parts.options.passphrase_file, given) {
            (Some(path), None) if configured => read_passphrase(path).map(Some),
            (_, given) => Ok(given),
        }
    }

    /// Blocks until the backup is written and read back.
    fn write(
        &self,
        directory: &Path,
        passphrase: Option<Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Written, BackupFailure> {
        if self.parts.store.len(Table::Cluster) == 0 {
            return Err(BackupFailure::NoState);
        }
        let staging = self.staging();
        let written = self.write_from(&staging, directory, passphrase, observe);
        let removed = files::remove_directory(&staging);
        if let Err(error) = removed {
            tracing::warn!(%error, path = %staging.display(), "a copy of the tables cannot be removed");
        }
        Ok(written?)
    }

    fn write_from(
        &self,
        staging: &Path,
        directory: &Path,
        passphrase: Option<Passphrase>,
        observe: backup::Observer<'_>,
    ) -> Result<Written, BackupError> {
        let parts = &self.parts;
        let failed = |error| BackupError::Io {
            attempt: "remove",
            path: staging.to_owned(),
            error,
        };
        files::remove_directory(staging).map_err(failed)?;
        backup::prepare_directory(directory)?;
        backup::remove_partials(directory, &parts.node_id)?;
        backup::require_reserve(parts.state_dir.path(), 0)?;
        create_dir(staging)?;
        let begun = Progress {
            step: Step::Checkpoint,
            bytes_done: 0,
            bytes_total: 0,
        };
        if observe(begun).is_break() {
            return Err(BackupError::Cancelled);
        }
        let copy = staging.join("tables");
        let taken = self.take(&copy)?;
        let unlock_key = parts.keys.kek().key().and_then(UnlockKey::from_bytes);
        let facts = Facts {
            cluster_id: parts.cluster_id.clone(),
            node_id: parts.node_id.clone(),
            raft_id: parts.member.raft_id(),
            epoch: parts.epoch,
            address: parts.address.clone(),
            term: parts.member.status().term,
            locked: taken.locked,
            unlock_key_fingerprint: unlock_key.map(|key| key.fingerprint()),
            log_left_out: false,
        };
        let plan = Plan {
            directory,
            passphrase: passphrase.as_ref(),
            at_work: Some(parts.state_dir.path()),
        };
        backup::write(&plan, &facts, &taken.small, &copy, &taken.ring, observe)
    }

    /// Tables, keys and certificates of one moment: nobody exchanges a key meanwhile, or what is sealed with
    /// the one could not be opened with the other.
    fn take(&self, copy: &Path) -> Result<Taken, BackupError> {
        let parts = &self.parts;
        parts.keys.while_unchanged(|deks, locked| {
            let ring = deks
                .ring()
                .map_err(|error| BackupError::Keys(error.to_string()))?;
            parts.store.checkpoint(copy)?;
            fail::fail_point!("backup::after_checkpoint");
            Ok(Taken {
                ring,
                locked,
                small: backup::read_small_files(parts.state_dir.path())?,
            })
        })
    }

    /// Shows on the metrics page what the status shows.
    fn show(&self) {
        let Ok(metrics) = Metrics::of_process() else {
            return;
        };
        let state = self.state.lock();
        metrics.backup_time.set(state.newest_unix_s.unwrap_or(0));
        let bytes = i64::try_from(state.newest_bytes).unwrap_or(i64::MAX);
        metrics.backup_bytes.set(bytes);
        metrics.backup_failed.set(state.error.is_some().into());
    }

    fn note(&self, directory: &Path, written: &Result<Written, BackupFailure>) {
        let mut state = self.state.lock();
        state.running = false;
        match written {
            Ok(written) => {
                tracing::info!(
                    path = %written.path.display(),
                    index = written.label.applied,
                    bytes = written.label.bytes,
                    sealed = written.sealed,
                    "a backup was written and read back"
                );
                if self.parts.options.directory.as_deref() == Some(directory) {
                    state.newest_unix_s = Some(written.label.created_unix_s);
                    state.newest_bytes = written.label.bytes;
                }
                state.error = None;
            }
            Err(BackupFailure::Backup(BackupError::Cancelled)) => {}
            Err(error) => state.error = Some((error.to_string(), unix_now())),
        }
    }
}

/// The passphrase in a file.
pub fn read_passphrase(path: &Path) -> Result<Passphrase, BackupFailure> {
    let refused = |reason: String| BackupFailure::Passphrase {
        path: path.to_owned(),
        reason,
    };
    let size = std::fs::metadata(path)
        .map_err(|error| refused(error.to_string()))?
        .len();
    if size > PASSPHRASE_FILE_BYTES_MAX {
        return Err(refused(format!("the file has {size} bytes")));
    }
    let bytes = std::fs::read(path).map(Zeroizing::new);
    let bytes = bytes.map_err(|error| refused(error.to_string()))?;
    Passphrase::new(&bytes).map_err(|error| refused(error.to_string()))
}

/// A backup must outlive its state directory.
fn require_outside(state_dir: &StateDir, directory: &Path) -> Result<(), BackupFailure> {
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    match resolve(&absolute).starts_with(state_dir.path()) {
        true => Err(BackupFailure::InStateDir(directory.to_owned())),
        false => Ok(()),
    }
}

/// The path without links, as far as it exists.
fn resolve(path: &Path) -> PathBuf {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(resolved), _, _) => resolved,
        (Err(_), Some(parent), Some(name)) => resolve(parent).join(name),
        _ => path.to_owned(),
    }
}

fn unix_now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs().try_into().unwrap_or(i64::MAX))
}
