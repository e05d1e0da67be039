//! Backups that need neither an unlock key nor a passphrase, and so give the cluster's secrets to
//! anyone with the disk.
//!
//! A node's own scheduled backups on its local disks must be no more readable than its state. They
//! are locked when autolock is turned on, and deleted when the node gives up its raft data for good.
//! All other unprotected backups are only reported: an operator has asked for them, or they may be
//! the copy that is meant to outlive this host.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::ensure;
use zeroize::Zeroizing;

use crate::identity::{Kek, NodeKey, ParsedKeyFile, UnlockKey};
use crate::runtime::blocking;
use crate::storage::backup::lock::{self, LockedKey};
use crate::storage::backup::{self, Backup, BackupError, BackupStatus, ListedBackup, paths};
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external::share::is_on_share;
use crate::storage::external::workers::{Job, Worker, Workers};

/// The most directories that are remembered. The least recently used are dropped.
const DIRECTORIES_MAX: usize = 32;
/// The most backups that are reported at a time.
const BACKUPS_MAX: usize = 100;

fn remembered(dir: &StateDir) -> String {
    Marker::BackupDirectories
        .read(dir)
        .ok()
        .flatten()
        .unwrap_or_default()
}

/// Remembers that a backup was written to `directory`. Blocks.
pub(super) fn remember(dir: &StateDir, directory: &Path) {
    let text = remembered(dir);
    let directory = directory.to_string_lossy();
    let mut lines = vec![&*directory];
    lines.extend(text.lines().filter(|line| *line != directory));
    lines.truncate(DIRECTORIES_MAX);
    if let Err(error) = Marker::BackupDirectories.set(dir, &lines.join("\n")) {
        tracing::warn!(%error, "cannot remember the backup directory");
    }
}

/// A repeatable search for unprotected backups. A directory that hangs costs it one thread.
pub(crate) struct Finder {
    state_dir: StateDir,
    configured: Option<PathBuf>,
    workers: Workers,
}

impl Finder {
    /// Creates a search of the `configured` directory, and of those that this node has used before.
    pub(crate) fn new(state_dir: &StateDir, configured: Option<PathBuf>) -> Finder {
        Finder {
            state_dir: state_dir.view(),
            configured,
            workers: Workers::new(),
        }
    }

    /// Returns the paths of the cluster's unprotected backups in all directories that respond. Omits
    /// those that the node `locking_node_id` is about to lock.
    pub(crate) async fn find(
        &self,
        cluster_id: &str,
        locking_node_id: Option<&str>,
    ) -> Vec<String> {
        let dir = self.state_dir.view();
        let configured = self.configured.clone();
        let directories = blocking(move || directories(&dir, configured)).await;

        let mut paths = Vec::new();
        for directory in directories {
            let cluster_id = cluster_id.to_owned();
            let node_id = locking_node_id.map(str::to_owned);
            let find =
                move |worker: &Worker| find_in(worker.directory(), &cluster_id, node_id.as_deref());
            let found = self
                .workers
                .run(Job::FindUnprotected, &directory, find)
                .await;
            paths.extend(found.unwrap_or_default());
        }
        paths.truncate(BACKUPS_MAX);
        paths
    }
}

/// Returns all directories in which this node may have written backups. Reads only `dir`.
pub(crate) fn directories(dir: &StateDir, configured: Option<PathBuf>) -> BTreeSet<PathBuf> {
    let mut directories = BTreeSet::from_iter(configured);
    // Version 0.2.0 did not remember where it wrote backups.
    directories.extend(
        remembered(dir)
            .lines()
            .chain([backup::PACKAGED_BACKUP_DIR])
            .map(PathBuf::from),
    );
    directories
}

/// Returns those of the [`directories`] that are on a disk of this host.
pub(super) async fn local_directories(dir: &StateDir, configured: Option<PathBuf>) -> Vec<PathBuf> {
    let dir = dir.view();
    blocking(move || {
        let all = directories(&dir, configured).into_iter();
        all.filter(|directory| !is_on_share(directory)).collect()
    })
    .await
}

/// Returns whether this process may not use `directory`, and so has no backups there. The package's
/// directory is searched even if `swarmd` does not run as root. Blocks.
fn is_foreign(directory: &Path) -> bool {
    fs::read_dir(directory).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Lists a node's scheduled backups whose key file is not encrypted. The file decides, because it
/// gives away the secrets even if the manifest is damaged. Blocks.
fn list_own(directory: &Path, node_id: &str) -> Result<Vec<ListedBackup>, BackupError> {
    let mut backups = backup::list_scheduled(directory, node_id)?;
    backups.retain(|backup| {
        let content = Zeroizing::new(fs::read(backup.path.join(paths::KEY)).unwrap_or_default());
        ParsedKeyFile::parse(&content).is_some_and(|key| !key.is_locked())
    });
    Ok(backups)
}

/// Deletes the unprotected scheduled backups that a former manager has on its local disks. A failure
/// is only logged, because it must not keep a node from being demoted. What remains is reported.
pub(crate) async fn delete_own(dir: &StateDir, configured: Option<PathBuf>, node_id: &str) {
    let workers = Workers::new();
    for directory in local_directories(dir, configured).await {
        let node_id = node_id.to_owned();
        let delete = move |worker: &Worker| {
            let directory = worker.directory();
            if is_foreign(directory) {
                return Ok(Vec::new());
            }
            backup::remove_partials(directory, &node_id)?;
            backup::remove_finished(directory, list_own(directory, &node_id)?)
        };
        match workers.run(Job::Backup, &directory, delete).await {
            Ok(Ok(paths)) => {
                for path in paths {
                    tracing::info!(path = %path.display(), "removed backup of a former manager");
                }
            }
            Ok(Err(error)) => tracing::warn!(%error, "cannot remove unencrypted backups"),
            Err(error) => tracing::warn!(%error, "cannot remove unencrypted backups"),
        }
    }
}

/// The result of [`lock_own`]. It is ordered from best to worst, so `max` combines several results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Locking {
    Done,
    /// A backup or its directory is in use, so the call must be repeated.
    Postponed,
    Failed,
}

/// Encrypts the key files of a node's scheduled backups in a local directory with `kek`. The backup
/// command could copy a mixture of both forms, so the backups `in_use` are left. Blocks.
pub(super) fn lock_own(directory: &Path, node_id: &str, kek: &Kek, in_use: &[PathBuf]) -> Locking {
    if is_foreign(directory) {
        return Locking::Done;
    }

    // An interrupted call may have left the old form of a backup as a partial one.
    let backups = backup::remove_partials(directory, node_id);
    let backups = match backups.and_then(|_| list_own(directory, node_id)) {
        Ok(backups) => backups,
        Err(error) => {
            tracing::warn!(%error, "cannot lock earlier backups");
            return Locking::Failed;
        }
    };

    let results = backups.iter().map(|backup| {
        let path = backup.path.display();
        if in_use.contains(&backup.path) {
            Locking::Postponed
        } else if let Err(error) = lock_backup(backup, kek) {
            tracing::warn!(%path, error = format!("{error:#}"), "cannot lock earlier backup");
            Locking::Failed
        } else {
            tracing::info!(%path, "locked earlier backup with the unlock key");
            Locking::Done
        }
    });
    results.max().unwrap_or(Locking::Done)
}

fn lock_backup(listed: &ListedBackup, kek: &Kek) -> anyhow::Result<()> {
    let backup = Backup::open(&listed.path, None)?;
    let key = NodeKey::of_backup(&backup, &[])?;
    ensure!(key.private_key.is_some(), "its private key is damaged");

    // The backup's own cluster is older than the key, and has no autolock. With the key's version,
    // a restored node would ignore that cluster's setting, and the unlock keys that it gets later.
    let content = key.encode(&Kek::new(kek.key().unwrap_or_default(), 0))?;
    let unlock_key = kek.key().and_then(UnlockKey::from_bytes);
    let locked = LockedKey {
        content: content.as_bytes(),
        fingerprint: unlock_key.map(|key| key.fingerprint()),
    };
    Ok(lock::replace_key(&backup, &listed.name, locked)?)
}

/// Returns the paths of the cluster's unprotected backups in `directory`.
fn find_in(directory: &Path, cluster_id: &str, locking_node_id: Option<&str>) -> Vec<String> {
    // These are listed first, because one that is locked meanwhile is then no longer unprotected.
    let locking_node_id = locking_node_id.filter(|_| !is_on_share(directory));
    let own = locking_node_id.and_then(|node_id| list_own(directory, node_id).ok());
    let own = own.unwrap_or_default();

    let backups = backup::list(directory).unwrap_or_default().into_iter();
    let backups = backups.filter(|backup| own.iter().all(|own| own.path != backup.path));
    let unprotected = backups.filter(|backup| match &backup.status {
        BackupStatus::Complete {
            header,
            manifest: Some(manifest),
            ..
        } => header.cluster_id == cluster_id && !manifest.locked,
        _ => false,
    });
    let paths = unprotected.map(|backup| backup.path.display().to_string());
    paths.take(BACKUPS_MAX).collect()
}
