//! The end of a former manager's scheduled backups.
//!
//! They hold every secret and the join tokens, and workers are often less well guarded than
//! managers. But they may also be the cluster's last backups, so they go in two steps.
//! [`delete_earlier`] keeps the newest one, and [`LastBackup::delete_if_redundant`] gives that up
//! once a running manager has confirmed that it has a backup too. Two managers that are demoted
//! together cannot rely on each other, because each asks only after it has stopped.
//!
//! A failure is only logged, because it must not keep a node from being demoted.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;

use super::directories;
use crate::api::admin::backups_client::BackupsClient;
use crate::api::admin::{FindNewestBackupRequest, NewestBackup};
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::connect_manager;
use crate::runtime::blocking;
use crate::services::backups::BackupFailure;
use crate::services::backups::mount::Record;
use crate::storage::backup::{self, Author, Backup, BackupError, BackupStatus, ListedBackup};
use crate::storage::dir::files::parent_of;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external::share::is_below_automounter;
use crate::storage::external::workers::{Job, Worker, Workers};

/// The time that the other managers have to describe their backups.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// One of the node's scheduled backups on a local disk.
struct Scheduled {
    listed: ListedBackup,
    has_passphrase: bool,
    /// Whether it is known to be intact. Only the newest of a directory are examined.
    is_intact: bool,
}

/// The scheduled backup that [`delete_earlier`] has kept.
#[derive(Debug)]
#[must_use]
pub(crate) struct LastBackup(ListedBackup);

/// Deletes a former manager's scheduled backups on its local disks, except the newest intact one and
/// those with a passphrase. Returns that newest one, unless it has a passphrase.
pub(crate) async fn delete_earlier(
    dir: &StateDir,
    configured: Option<PathBuf>,
    author: Author,
) -> Option<LastBackup> {
    let dir = dir.view();
    let paths = blocking(move || local_directories(&dir, configured)).await;

    let workers = Workers::new();
    let mut backups = Vec::new();
    for path in paths {
        let author = author.clone();
        let list = move |worker: &Worker| list_scheduled(worker.directory(), &author);
        match run(&workers, &path, list).await {
            Ok(listed) => backups.extend(listed),
            Err(error) => tracing::warn!(%error, "cannot list the backups of a former manager"),
        }
    }

    // If none is intact, the newest can still be salvaged.
    backups.sort_by_key(|backup| (backup.is_intact, backup.listed.name.started_at));
    let last = backups.pop()?;
    for backup in backups.into_iter().filter(|backup| !backup.has_passphrase) {
        delete(&workers, backup.listed).await;
    }
    (!last.has_passphrase).then_some(LastBackup(last.listed))
}

impl LastBackup {
    /// Deletes the backup if one of the managers at `addresses` has one that can take its place.
    /// A manager that does not answer, or runs an earlier version, has none.
    pub(crate) async fn delete_if_redundant(self, security: &SecurityConfig, addresses: &[String]) {
        let answers = join_all(addresses.iter().map(|address| ask(security, address))).await;

        let own_unix_s = self.0.name.started_at.as_second();
        let mut answers = answers.into_iter().flatten();
        if answers.any(|other| can_replace(&other, own_unix_s)) {
            delete(&Workers::new(), self.0).await;
        } else {
            tracing::warn!(
                path = %self.0.path.display(),
                remedy = "delete it once a manager has a backup; it holds the cluster's secrets",
                "kept the newest backup, which may be the cluster's last"
            );
        }
    }
}

/// Returns whether another manager's backup makes one from `own_unix_s` redundant. A manager whose
/// disk has been full for a month does have a backup, but not of that month.
fn can_replace(other: &NewestBackup, own_unix_s: i64) -> bool {
    other.created_unix_seconds > 0
        && (other.is_kept_current || other.created_unix_seconds >= own_unix_s)
}

async fn ask(security: &SecurityConfig, address: &str) -> Option<NewestBackup> {
    let request = async {
        let channel = connect_manager(security, address).await.ok()?;
        let mut client = BackupsClient::new(channel);
        let response = client.find_newest_backup(FindNewestBackupRequest {}).await;
        Some(response.ok()?.into_inner())
    };
    tokio::time::timeout(ANSWER_TIMEOUT, request).await.ok()?
}

/// Returns the node's directories that are sure to be on a disk of this host. After a boot, a share
/// may not be in the mount table yet, and appear with the first access or a second later. Blocks.
fn local_directories(dir: &StateDir, configured: Option<PathBuf>) -> Vec<PathBuf> {
    let record = Record::load(dir);
    let is_recorded = |path: &Path| record.as_ref().is_some_and(|it| it.may_be_share(path));

    let mut paths = directories::own_local(dir, configured);
    paths.retain(|path| !is_below_automounter(path) && !is_recorded(path));
    paths
}

/// Lists a node's scheduled backups in a local directory. Blocks, and may hang.
fn list_scheduled(directory: &Path, author: &Author) -> Result<Vec<Scheduled>, BackupError> {
    let mut listed = directories::list_local(directory, &author.node_id)?;
    listed.retain(|backup| backup.is_scheduled && author.has_written(backup));

    let mut backups = Vec::new();
    let mut has_intact = false;
    for listed in listed.into_iter().rev() {
        let is_intact = !has_intact && is_intact(&listed);
        has_intact |= is_intact;
        backups.push(Scheduled {
            has_passphrase: directories::key_file(&listed).is_none(),
            is_intact,
            listed,
        });
    }
    Ok(backups)
}

/// Returns whether a backup passes verification. One with a passphrase needs only its manifest.
fn is_intact(listed: &ListedBackup) -> bool {
    if let BackupStatus::Complete { manifest: None, .. } = listed.status {
        return true;
    }
    let verify = |backup: Backup| backup.verify(&mut |_| ControlFlow::Continue(()));
    Backup::open(&listed.path, None).and_then(verify).is_ok()
}

async fn delete(workers: &Workers, listed: ListedBackup) {
    let path = listed.path.clone();
    let remove = move |worker: &Worker| backup::remove_finished(worker.directory(), vec![listed]);
    match run(workers, parent_of(&path), remove).await {
        Ok(_) => tracing::info!(path = %path.display(), "removed backup of a former manager"),
        Err(error) => tracing::warn!(%error, "cannot remove the backup of a former manager"),
    }
}

/// Runs `work` in a backup directory, which may hang.
async fn run<T: Send + 'static>(
    workers: &Workers,
    directory: &Path,
    work: impl FnOnce(&Worker) -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupFailure> {
    Ok(workers.run(Job::Backup, directory, work).await??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_or_a_newer_backup_replaces_the_last_one() {
        for (name, created_unix_seconds, is_kept_current, expected) in [
            ("no backup yet", 0, true, false),
            ("older, and nothing has changed since", 50, true, true),
            ("older, and the disk is full since", 50, false, false),
            ("newer, made by hand", 150, false, true),
        ] {
            let other = NewestBackup {
                created_unix_seconds,
                is_kept_current,
            };
            assert_eq!(can_replace(&other, 100), expected, "{name}");
        }
    }
}
