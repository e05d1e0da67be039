//! Support for forced recovery: the dry run, and split-brain detection.

pub(super) mod monitor;

use std::path::Path;
use std::time::SystemTime;

use zeroize::Zeroizing;

use super::error::ManagerError;
use crate::api::types::{Node, RaftMember};
use crate::identity::{Kek, KeyFile, ParsedKeyFile, UnlockKey};
use crate::raft::ForcePlan;
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::safety::OneShotFlag;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::log::FORCED_MARKER;
use crate::storage::recovery::{RaftStoreOptions, ReadOnlyStores};
use crate::storage::{Store, Table};

/// The result of `--force-new-cluster --dry-run`.
#[derive(Debug)]
pub struct Preview {
    /// The error with which the recovery would fail without `--accept-corruption`.
    pub corruption: Option<ManagerError>,
    /// The planned change to the raft log.
    pub plan: ForcePlan,
    /// Whether `--force-new-cluster` has already been used and would not act again.
    pub already_used: bool,
    /// All members but this manager, with their hostnames where known.
    pub members_to_remove: Vec<(RaftMember, Option<String>)>,
    /// The applied index.
    pub applied: u64,
    pub last_index: u64,
    /// The approximate time of the last entry: the modification time of the watermark, the file
    /// that tracks the end of the raft log.
    pub last_write: Option<SystemTime>,
    /// The number of objects in each table at the applied index.
    pub objects: Vec<(Table, u64)>,
}

/// Plans a forced recovery of a stopped manager without changing its directory. A locked manager
/// needs one of `keys`. Does blocking I/O.
pub fn preview(
    dir: &Path,
    discard_uncommitted: bool,
    keys: &[UnlockKey],
) -> Result<Preview, ManagerError> {
    let dir = StateDir::open_shared(dir)?;
    let ring = data_keys(&dir, keys)?;
    let stores = ReadOnlyStores::open(&dir, &ring, &RaftStoreOptions::default())?;
    let (log, db) = (stores.log?, stores.db?);
    let applied = stores.status?.index;
    let corruption = db.verify_tables().err().map(ManagerError::CorruptSurvivor);
    let store = Store::open(db)?;
    let plan = ForcePlan::new(&log, &store.membership(), applied, discard_uncommitted)?;
    plan.check_complete()?;
    let hostname = |member: &RaftMember| -> Option<String> {
        let node = store.view(|tx| tx.get::<Node>(&member.node_id)).ok()??;
        Some(node.description.as_ref()?.hostname.clone())
    };
    let others = plan
        .members
        .iter()
        .filter(|member| member.node_id != plan.identity.node_id);
    Ok(Preview {
        corruption,
        members_to_remove: others
            .map(|member| (member.clone(), hostname(member)))
            .collect(),
        already_used: OneShotFlag::ForceNewCluster.is_disarmed(&dir)?
            || log.marker(FORCED_MARKER)?.is_some(),
        applied,
        last_index: log.last_index(),
        last_write: dir
            .raft_watermark()
            .metadata()
            .and_then(|file| file.modified())
            .ok(),
        objects: Table::ALL.map(|table| (table, store.len(table))).into(),
        plan,
    })
}

/// Reads the data keys from the node key file without modifying it.
fn data_keys(dir: &StateDir, keys: &[UnlockKey]) -> Result<DekRing, ManagerError> {
    let (key_file, kek) = read_node_key(dir, keys)?;
    let deks = key_file.deks(&kek).map_err(ManagerError::key)?;
    deks.ring().map_err(ManagerError::key)
}

/// Returns the node key of a stopped manager and the KEK that opens it.
pub(super) fn read_node_key(
    dir: &StateDir,
    keys: &[UnlockKey],
) -> Result<(ParsedKeyFile, Kek), ManagerError> {
    let path = KeyFile::new(&dir.certificates(), Kek::default()).key_path();
    let key_error = |reason: String| ManagerError::Key(format!("{}: {reason}", path.display()));
    let content = std::fs::read(&path).map(Zeroizing::new);
    let content = content.map_err(|error| key_error(error.to_string()))?;
    let key_file = ParsedKeyFile::parse(&content);
    let key_file = key_file.ok_or_else(|| key_error("invalid node key".to_owned()))?;
    let kek = key_file.find_kek(keys);
    let kek = kek.map_err(|error| key_error(format!("{error}; give it with --unlock-key-file")))?;
    Ok((key_file, kek))
}
