//! The warning about backups that a former manager still has.
//!
//! A confirmed demotion deletes the node's scheduled backups on its local disks, but no others, and
//! not the cluster's last. An unencrypted backup holds the secrets, the CA key and the manager
//! token, and workers are often less well guarded than managers. A locked one yields them to its
//! unlock key, which no rotation changes any more. So `docker info` and the log name the directory
//! of each unencrypted backup, and of a locked one that the demotion has kept.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;

use super::pairing::Pairing;
use crate::api::roles::Role;
use crate::docker_api::{LocalNode, NodeState};
use crate::identity::enroll::start::read_subject;
use crate::runtime::{blocking, sleep_aligned};
use crate::services::backups::protection::finder::Finder;
use crate::storage::dir::state_dir::StateDir;

/// The interval for noticing that the backups were deleted, or that their disk was mounted.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps [`LocalNode::left_backups`] current until it is dropped. No request waits for this, because
/// a backup directory may hang.
pub(super) async fn report(
    state_dir: &StateDir,
    backup_dir: Option<PathBuf>,
    pairing: Option<&Pairing>,
    status: &watch::Sender<LocalNode>,
) -> ! {
    let finder = Finder::new(state_dir, backup_dir);
    let mut changes = status.subscribe();
    let mut cluster_id: Option<String> = None;
    loop {
        // A node that leaves erases its certificate, so remember the cluster that it was part of.
        let has_no_manager = matches!(
            changes.borrow_and_update().state,
            NodeState::Worker | NodeState::Inactive
        );
        let dir = state_dir.view();
        let (subject, has_raft_data) =
            blocking(move || (read_subject(dir.path()), dir.has_raft_data())).await;
        let role = subject.as_ref().and_then(|subject| subject.role);
        cluster_id = subject.map(|subject| subject.organization).or(cluster_id);

        // A manager that is restarting has the state of a worker, but not its certificate. One that
        // was just demoted keeps its raft data until it has deleted its backups.
        let mut directories: BTreeSet<PathBuf> = BTreeSet::new();
        if has_no_manager
            && role != Some(Role::Manager)
            && !has_raft_data
            && let Some(cluster_id) = &cluster_id
        {
            let found = finder.find(cluster_id, /* owner */ None).await;
            let backups = found.unprotected.iter().chain(&found.locked_on_host);
            let parents = backups.filter_map(|path| Path::new(path).parent());
            directories.extend(parents.map(Path::to_owned));
        }

        // After a revert the host is still a manager, through its Engine.
        let has_news = !directories.is_subset(&status.borrow().left_backups);
        if has_news
            && let Some(pairing) = pairing
            && pairing.is_manager().await
        {
            directories.clear();
        }
        publish(status, directories);

        tokio::select! {
            _ = changes.changed() => {}
            () = sleep_aligned(RESCAN_INTERVAL), if has_no_manager => {}
        }
    }
}

/// Stores the directories for `docker info`, and logs those that are new.
fn publish(status: &watch::Sender<LocalNode>, directories: BTreeSet<PathBuf>) {
    let known = status.borrow().left_backups.clone();
    for directory in directories.difference(&known) {
        tracing::warn!(
            directory = %directory.display(),
            remedy = "once a manager has a backup, move or delete them, unless a manager uses \
                      this directory",
            "node is no manager, but still has backups"
        );
    }

    // Subscribers are not woken, because they would restart their streams.
    status.send_if_modified(|status| {
        status.left_backups = directories;
        false
    });
}
