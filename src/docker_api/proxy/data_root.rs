//! The *data root* of a pair's Engine: the directory of its containers and volumes, normally
//! `/var/lib/docker`.
//!
//! A host may boot without the disk of that directory, or without the disk of `swarmd`'s state
//! directory. The program concerned then starts on the empty mount point, as if it had just been
//! installed. To tell the two apart, a pairing leaves a *mark* in the data root: a file with the
//! Engine's node ID, which the state directory records too. Each directory thus shows that the
//! other is missing.
//!
//! The Engine's daemon ID is not enough for that, because Engine 20.10 keeps it in `/etc/docker`.
//! The mark is outside the swarm directory, which an Engine empties when it leaves.

use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::storage::backup::mirror;
use crate::storage::dir::files;
use crate::storage::dir::state_dir::FILE_MODE;
use crate::storage::external::file;
use crate::storage::external::workers::Workers;

/// The name of the mark. It has no leading dot, so that `rm -r /var/lib/docker/*` removes it.
const MARK_FILE: &str = "swarmd-pair";
/// The file with the Engine's addresses, which exists while the Engine is in a swarm.
pub(crate) const SWARM_STATE_FILE: &str = "swarm/docker-state.json";

static WORKERS: Workers = Workers::new();

/// The path of a data root. Its disk may hang, so each access has a deadline.
#[derive(Clone, Default)]
pub(crate) struct DataRoot(PathBuf);

impl DataRoot {
    /// Returns the data root that an Engine's `/info` names.
    pub(crate) fn of(info: &Value) -> DataRoot {
        DataRoot(info["DockerRootDir"].as_str().unwrap_or_default().into())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Calls `work` with the path, on a worker; see [`Workers::access`].
    pub(crate) async fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        WORKERS.access(&self.0, work).await
    }

    /// Returns whether the Engine was last paired as the node `node_id` with this data root.
    pub(crate) async fn has_mark(&self, node_id: &str) -> io::Result<bool> {
        let read = |root: &Path| files::if_exists(file::read(&root.join(MARK_FILE)));
        Ok(self.access(read).await?.as_deref() == Some(node_id.as_bytes()))
    }

    /// Durably marks the data root of an Engine that is in the swarm as the node `node_id`.
    pub(crate) async fn mark(&self, node_id: &str) -> io::Result<()> {
        if self.has_mark(node_id).await? {
            return Ok(());
        }

        let node_id = node_id.to_owned();
        self.access(move |root| {
            // A running Engine still reports its node ID after its disk has been unmounted or
            // wiped. The empty directory must not get the mark then.
            std::fs::metadata(root.join(SWARM_STATE_FILE))?;
            file::replace(&root.join(MARK_FILE), node_id.as_bytes(), FILE_MODE)
        })
        .await
    }

    pub(crate) async fn remove_mark(&self) -> io::Result<()> {
        let remove = |root: &Path| files::if_exists(std::fs::remove_file(root.join(MARK_FILE)));
        self.access(remove).await.map(drop)
    }

    /// Returns whether an Engine that started on this data root now would be in a swarm.
    pub(crate) async fn has_swarm_state(&self) -> io::Result<bool> {
        self.access(|root| root.join(SWARM_STATE_FILE).try_exists())
            .await
    }

    /// Returns the path of the [`mirror`], if there is a readable one.
    pub(crate) async fn find_backup(&self) -> Option<PathBuf> {
        let find = |root: &Path| mirror::find(&root.join("swarm")).map_err(io::Error::other);
        Some(self.access(find).await.ok()??.path)
    }

    /// Returns the advice for a `swarmd` whose `state_dir` is empty, if this data root shows that it
    /// once had a state. `node_id` is the ID that the Engine reports.
    ///
    /// The mount comes first, because a backup is older than the state on a disk that is merely
    /// not mounted. A host that joins again is a new member, and the lost one counts towards the
    /// quorum until it is demoted.
    pub(crate) async fn explain_missing_state(
        &self,
        state_dir: &Path,
        node_id: &str,
    ) -> Option<String> {
        let restore = match self.find_backup().await {
            Some(backup) => format!(
                "run `swarmctl cluster recover`: Docker's swarm directory holds a backup, {}",
                backup.display()
            ),
            None if self.has_mark(node_id).await.ok()? => {
                String::from("restore a backup with `swarm-db restore`")
            }
            None => return None,
        };

        Some(format!(
            "swarmd has no state in {}, but Docker's directory belongs to a cluster. If that state \
             is on a disk that is not mounted, mount it and restart swarmd. If it is lost and no \
             other manager is left, {restore}. If other managers still run, join them again with \
             `docker swarm join`, and then demote the lost manager, which `swarmctl doctor` names",
            state_dir.display()
        ))
    }
}
