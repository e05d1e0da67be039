//! Retained checkpoints of the database, the equivalent of SwarmKit's `KeepOldSnapshots`.
//!
//! A checkpoint hard-links the immutable SST files, so it costs only the space of data that has
//! been replaced since.
//!
//! ```text
//! raft/checkpoints/<index>/  named after its applied index
//!   CHECKPOINT               metadata; written last
//!   certificates             symlink to the node's certificates/, which holds the data key
//!   raft/FORMAT, raft/db/    as in a state directory
//! ```
//!
//! `swarm-db` can read or back up a checkpoint while the manager runs. A checkpoint gets its final
//! name only after it has been verified and opened. Checkpoints are removed when their data key is
//! rotated and when disk space runs low.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::BackupError;
use super::write::{open_checkpoint, read_checkpoint_info};
use crate::storage::db::active;
use crate::storage::dir::files;
use crate::storage::dir::state_dir::{self, CHECKPOINT_FILE, FILE_MODE, StateDir, StateDirError};
use crate::storage::recovery;
use crate::storage::store::Store;

/// Upper limit on retained checkpoints, regardless of the cluster setting.
pub const KEPT_MAX: u64 = 100;
/// The staging directory, for a checkpoint that is being written or removed.
const PARTIAL: &str = ".partial";
/// Maximum size of a `CHECKPOINT` file.
const METADATA_BYTES_MAX: u64 = 64 << 10;

/// The JSON contents of a `CHECKPOINT` file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointMetadata {
    /// The applied index.
    pub index: u64,
    pub term: u64,
    pub created_unix_s: u64,
    /// Number of objects by table.
    pub objects: BTreeMap<String, u64>,
}

/// The checkpoints of one state directory. Only its running manager modifies them.
pub struct Checkpoints {
    root: PathBuf,
    /// Sorted applied indexes of the checkpoints. Locked while one is created or removed.
    indexes: Mutex<Vec<u64>>,
}

impl Checkpoints {
    /// Loads the existing checkpoints and removes any partial one.
    pub fn open(dir: &StateDir) -> Result<Checkpoints, StateDirError> {
        let root = dir.raft_checkpoints();
        clear_partial(&root)?;
        Ok(Checkpoints {
            indexes: Mutex::new(list_indexes(&root)?),
            root,
        })
    }

    /// Returns the newest checkpoint's index and the number of checkpoints.
    pub fn newest_and_count(&self) -> (Option<u64>, usize) {
        let indexes = self.indexes.lock();
        (indexes.last().copied(), indexes.len())
    }

    /// Checkpoints the current state, unless it already has a checkpoint, and returns its applied
    /// index. Blocks on disk I/O.
    pub fn take(&self, store: &Store) -> Result<u64, BackupError> {
        let mut indexes = self.indexes.lock();
        let partial = clear_partial(&self.root)?;
        let result = self.write_partial(&partial, store).and_then(|index| {
            if !indexes.contains(&index) {
                let path = self.path(index);
                fs::rename(&partial, &path)
                    .map_err(|error| StateDirError::io("rename to", &path, error))?;
                state_dir::sync_dir(&self.root)?;
                indexes.push(index);
                indexes.sort_unstable();
            }
            Ok(index)
        });
        // If this removal fails, the next call removes the staging directory.
        let _ = files::remove_directory(&partial);
        result
    }

    fn write_partial(&self, partial: &Path, store: &Store) -> Result<u64, BackupError> {
        let db_root = partial.join("raft/db");
        state_dir::create_dir(&db_root)?;
        let database = db_root.join(active::FIRST_NUMBER.to_string());
        store.checkpoint(&database)?;
        // A corrupt checkpoint would displace an intact one. It shares the live database's files.
        store.db().verify_tables()?;
        let info = read_checkpoint_info(&open_checkpoint(&database, &store.data_keys())?)?;
        let write =
            |name: &str, text: &[u8]| state_dir::write_atomic(&partial.join(name), text, FILE_MODE);
        let active = active::active_text(active::FIRST_NUMBER);
        write("raft/db/ACTIVE", active.as_bytes())?;
        write("raft/FORMAT", recovery::format_text().as_bytes())?;
        let link = partial.join("certificates");
        // A relative link stays valid if the state directory is moved.
        symlink("../../../certificates", &link)
            .map_err(|error| StateDirError::io("create", &link, error))?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let metadata = CheckpointMetadata {
            index: info.applied.index,
            term: info.applied.term,
            created_unix_s: now.map_or(0, |now| now.as_secs()),
            objects: info.objects,
        };
        let text = serde_json::to_vec_pretty(&metadata).unwrap_or_default();
        write(CHECKPOINT_FILE, &text)?;
        Ok(metadata.index)
    }

    /// Removes all but the newest `count` checkpoints. Blocks on disk I/O.
    pub fn keep_newest(&self, count: usize) -> Result<(), StateDirError> {
        let mut indexes = self.indexes.lock();
        let partial = clear_partial(&self.root)?;
        while indexes.len() > count {
            let path = self.path(indexes[0]);
            // Rename first, so that a crash cannot leave a half-deleted checkpoint.
            // An operator may have removed it already.
            files::if_exists(fs::rename(&path, &partial))
                .and_then(|_| files::remove_directory(&partial))
                .map_err(|error| StateDirError::io("remove", &path, error))?;
            indexes.remove(0);
        }
        Ok(())
    }

    fn path(&self, index: u64) -> PathBuf {
        self.root.join(index.to_string())
    }
}

/// Lists checkpoints, oldest first, skipping those with unreadable metadata.
pub fn list(dir: &StateDir) -> Result<Vec<(PathBuf, CheckpointMetadata)>, StateDirError> {
    let root = dir.raft_checkpoints();
    let checkpoints = list_indexes(&root)?.into_iter().filter_map(|index| {
        let path = root.join(index.to_string());
        let file = path.join(CHECKPOINT_FILE);
        let within_limit = fs::metadata(&file).is_ok_and(|file| file.len() <= METADATA_BYTES_MAX);
        let text = within_limit.then(|| fs::read(&file).ok()).flatten()?;
        Some((path, serde_json::from_slice(&text).ok()?))
    });
    Ok(checkpoints.collect())
}

/// Removes the staging directory and returns its path.
fn clear_partial(root: &Path) -> Result<PathBuf, StateDirError> {
    let partial = root.join(PARTIAL);
    files::remove_directory(&partial)
        .map_err(|error| StateDirError::io("remove", &partial, error))?;
    Ok(partial)
}

/// Returns the sorted applied indexes of the checkpoints in `root`.
fn list_indexes(root: &Path) -> Result<Vec<u64>, StateDirError> {
    let read_error = |error| StateDirError::read(root, error);
    let entries = files::if_exists(fs::read_dir(root)).map_err(read_error)?;
    let mut indexes = Vec::new();
    for entry in entries.into_iter().flatten() {
        let name = entry.map_err(read_error)?.file_name();
        indexes.extend(name.to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    indexes.sort_unstable();
    Ok(indexes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Service;
    use crate::storage::Table;
    use crate::storage::recovery::{RaftStoreOptions, ReadOnlyStores};
    use crate::storage::tests::support::{create, service};
    use crate::storage::testutil::{TestStore, ring};

    #[tokio::test]
    async fn deleted_object_is_still_in_the_checkpoint() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let checkpoints = Checkpoints::open(&dir).unwrap();
        let store = TestStore::new();
        create(&store, service("a", "kept")).await;
        let first = checkpoints.take(&store).unwrap();
        let created = create(&store, service("b", "deleted")).await;
        let second = checkpoints.take(&store).unwrap();
        let again = checkpoints.take(&store).unwrap();
        assert!(first < second && again == second);
        store
            .update::<_, crate::storage::StoreError>(|tx| tx.delete::<Service>(&created.id))
            .await
            .unwrap();
        let third = checkpoints.take(&store).unwrap();
        assert_eq!(checkpoints.newest_and_count(), (Some(third), 3));

        let listed = list(&dir).unwrap();
        let summary: Vec<_> = listed
            .iter()
            .map(|(_, metadata)| (metadata.index, metadata.objects[Table::Service.name()]))
            .collect();
        assert_eq!(summary, [(first, 1), (second, 2), (third, 1)]);
        for (path, metadata) in &listed {
            let found = service_ids(path);
            assert_eq!(found.contains(&"b".to_owned()), metadata.index == second);
            assert!(found.contains(&"a".to_owned()));
        }

        fs::create_dir_all(dir.raft_checkpoints().join(PARTIAL).join("raft")).unwrap();
        checkpoints.keep_newest(1).unwrap();
        assert_eq!(list(&dir).unwrap().len(), 1);
        // Reopening removes a partial checkpoint and keeps the complete one.
        fs::create_dir_all(dir.raft_checkpoints().join(PARTIAL).join("raft")).unwrap();
        let reopened = Checkpoints::open(&dir).unwrap();
        assert_eq!(reopened.newest_and_count(), (Some(third), 1));
        assert_eq!(fs::read_dir(dir.raft_checkpoints()).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn manually_removed_checkpoint_is_ignored() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let checkpoints = Checkpoints::open(&dir).unwrap();
        let store = TestStore::new();
        create(&store, service("a", "first")).await;
        let first = checkpoints.take(&store).unwrap();
        create(&store, service("b", "second")).await;
        checkpoints.take(&store).unwrap();
        fs::remove_dir_all(dir.raft_checkpoints().join(first.to_string())).unwrap();
        checkpoints.keep_newest(0).unwrap();
        assert_eq!(checkpoints.newest_and_count(), (None, 0));
        assert!(list(&dir).unwrap().is_empty());
    }

    /// Returns the service IDs in a checkpoint.
    fn service_ids(path: &Path) -> Vec<String> {
        let dir = StateDir::open_shared(path).unwrap();
        let stores = ReadOnlyStores::open(&dir, &ring(), &RaftStoreOptions::default()).unwrap();
        assert!(stores.status.is_ok());
        let store = Store::open(stores.db.unwrap()).unwrap();
        crate::storage::tests::support::ids::<Service>(&store, crate::storage::By::All)
    }
}
