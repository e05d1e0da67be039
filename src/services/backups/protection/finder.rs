//! The search for backups that do not need the key that the state needs.

use std::path::{Path, PathBuf};

use super::directories;
use super::rekey::Scope;
use crate::runtime::blocking;
use crate::storage::backup::{self, Author, BackupStatus};
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external::share::is_on_share;
use crate::storage::external::workers::{Job, Worker, Workers};

/// The most backups of each kind that are reported at a time.
const BACKUPS_MAX: usize = 100;

/// The running manager for which a search is made.
#[derive(Debug, Clone)]
pub(crate) struct Owner {
    pub author: Author,
    /// The fingerprint of its unlock key, if autolock is on.
    pub fingerprint: Option<String>,
    /// Whether it has failed to give a backup its key. Otherwise the backups that it is about to
    /// lock are not reported.
    pub has_failed: bool,
}

/// The paths of the backups that a search has found.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// The cluster's backups that need neither an unlock key nor a passphrase.
    pub unprotected: Vec<String>,
    /// The owner's backups that need an unlock key which its state does not.
    pub with_old_key: Vec<String>,
    /// The cluster's scheduled backups on this host's disks that need an unlock key.
    pub locked_on_host: Vec<String>,
}

/// A repeatable search. A directory that hangs costs it one thread.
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

    /// Searches all directories that respond.
    pub(crate) async fn find(&self, cluster_id: &str, owner: Option<&Owner>) -> Found {
        let dir = self.state_dir.view();
        let configured = self.configured.clone();
        let directories = blocking(move || directories::all(&dir, configured)).await;

        let mut all = Found::default();
        for directory in directories {
            let (cluster_id, owner) = (cluster_id.to_owned(), owner.cloned());
            let scope = Scope::of(&directory, self.configured.as_deref());
            let find = move |worker: &Worker| {
                find_in(worker.directory(), scope, &cluster_id, owner.as_ref())
            };
            let found = self.workers.run(Job::FindUnprotected, &directory, find);
            let found = found.await.unwrap_or_default();
            all.unprotected.extend(found.unprotected);
            all.with_old_key.extend(found.with_old_key);
            all.locked_on_host.extend(found.locked_on_host);
        }

        all.unprotected.truncate(BACKUPS_MAX);
        all.with_old_key.truncate(BACKUPS_MAX);
        all
    }
}

/// Searches one directory. Blocks, and may hang.
fn find_in(directory: &Path, scope: Scope, cluster_id: &str, owner: Option<&Owner>) -> Found {
    let backups = backup::list(directory).unwrap_or_default();
    let is_local = !is_on_share(directory);

    let mut found = Found::default();
    for backup in &backups {
        let BackupStatus::Complete {
            header,
            manifest: Some(manifest),
            ..
        } = &backup.status
        else {
            continue;
        };
        let path = backup.path.display().to_string();
        let owner = owner.filter(|owner| owner.author.has_written(backup));

        if manifest.locked {
            if is_local && backup.is_scheduled && header.cluster_id == cluster_id {
                found.locked_on_host.push(path.clone());
            }

            // The backup of a stopped node has no fingerprint.
            let needed = &manifest.unlock_key_fingerprint;
            let has_other_key = |owner: &Owner| {
                owner.fingerprint.is_none() || (needed.is_some() && *needed != owner.fingerprint)
            };
            found
                .with_old_key
                .extend(owner.is_some_and(has_other_key).then_some(path));
        } else if header.cluster_id == cluster_id {
            let will_be_locked =
                is_local && scope.covers(backup) && owner.is_some_and(|owner| !owner.has_failed);
            found.unprotected.extend((!will_be_locked).then_some(path));
        }
    }
    found
}
