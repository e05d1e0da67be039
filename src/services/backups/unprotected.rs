//! Backups that need neither an unlock key nor a passphrase. Turning autolock on does not change
//! them, so they still give the cluster's secrets to anyone with the disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::runtime::blocking;
use crate::storage::backup::{self, BackupStatus};
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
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

    /// Returns the paths of the cluster's unprotected backups in all directories that respond.
    pub(crate) async fn find(&self, cluster_id: &str) -> Vec<String> {
        let dir = self.state_dir.view();
        let configured = self.configured.clone();
        let directories = blocking(move || directories(&dir, configured)).await;

        let mut paths = Vec::new();
        for directory in directories {
            let cluster_id = cluster_id.to_owned();
            let find = move |worker: &Worker| find_in(worker.directory(), &cluster_id);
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

/// Returns the paths of the cluster's unprotected backups in `directory`.
fn find_in(directory: &Path, cluster_id: &str) -> Vec<String> {
    let backups = backup::list(directory).unwrap_or_default().into_iter();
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
