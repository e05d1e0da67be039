//! Offline backup of a stopped node.
//!
//! The state directory is only read. The database is copied to the destination and unapplied raft
//! log entries are replayed into the copy, because after a power loss they may include acknowledged
//! writes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::mount::Record;
use super::{BackupFailure, require_outside};
use crate::raft;
use crate::storage::Store;
use crate::storage::backup::{
    self, Backup, BackupError, BackupName, Destination, Observer, PartialLock, Passphrase,
    SourceInfo,
};
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{Db, DbOptions};
use crate::storage::dir::files;
use crate::storage::dir::quarantine::copy_files;
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::open::{RaftStoreOptions, ReadOnlyStores};

/// Options for [`back_up_stopped`].
pub struct OfflineBackupOptions<'a> {
    /// Directory in which to create the backup.
    pub directory: &'a Path,
    pub passphrase: Option<&'a Passphrase>,
    /// Whether the node's key file is encrypted with an unlock key (autolock).
    pub locked: bool,
    /// The content to save instead of that of the key file.
    pub key_file: Option<&'a [u8]>,
    /// The time that the backup shows.
    pub created_at: jiff::Timestamp,
}

/// The result of an offline backup.
pub struct OfflineBackup {
    pub written: Backup,
    /// Raft log entries that were not in the database yet and were applied to the copy.
    pub replayed_entries: u64,
    /// Replayed entries that are not known to be committed.
    pub uncertain_entries: u64,
}

/// Fails if `directory` is below the mount point of the backups of the node in `dir`, and nothing
/// is mounted there. Blocks.
pub fn require_mounted(dir: &StateDir, directory: &Path) -> Result<(), BackupFailure> {
    Record::load(dir).map_or(Ok(()), |record| record.protect(dir, directory))
}

/// Backs up a state directory that is not in use.
pub fn back_up_stopped(
    dir: &StateDir,
    ring: &DekRing,
    options: &OfflineBackupOptions<'_>,
    observe: Observer<'_>,
) -> Result<OfflineBackup, BackupFailure> {
    require_outside(dir, options.directory)?;
    let stores =
        ReadOnlyStores::open(dir, ring, &RaftStoreOptions::default()).map_err(BackupError::Open)?;
    if let Err(error) = &stores.status {
        return Err(BackupFailure::Unusable(error.to_string()));
    }
    let info = source_info(dir, &stores, options)?;

    backup::prepare_directory(options.directory)?;
    backup::remove_partials(options.directory, &info.node_id)?;
    // The staging directory is named like a partial backup, so that the next backup removes it if
    // this one crashes. The name is backdated so that it does not collide with the real backup's.
    let backdated = info.created_at.saturating_sub(Duration::from_secs(1));
    let backdated = backdated.unwrap_or(jiff::Timestamp::UNIX_EPOCH);
    let name = BackupName::new(&info.node_id, backdated)?.partial();
    let staging = options.directory.join(name.to_string());
    let _partial_lock = PartialLock::acquire(&staging)?;

    let result = stage_and_write(&staging, dir, &stores, ring, &info, options, observe);
    let removed = files::remove_directory(&staging);
    let completed = result?;
    removed.map_err(BackupError::io("remove", &staging))?;
    Ok(completed)
}

/// Copies the database into `staging`, replays the log into the copy, and backs up the copy.
fn stage_and_write(
    staging: &Path,
    dir: &StateDir,
    stores: &ReadOnlyStores,
    ring: &DekRing,
    info: &SourceInfo,
    options: &OfflineBackupOptions<'_>,
    observe: Observer<'_>,
) -> Result<OfflineBackup, BackupFailure> {
    let copy = staging.join("tables");
    let source = stores.db.as_ref().map_err(unusable)?.path();
    copy_files(source, &copy).map_err(BackupError::io("copy", source))?;

    // The stored commit index may lag, so replay the whole log. Entries beyond that index are
    // reported as uncertain.
    let mut replayed_entries = 0;
    let mut uncertain_entries = 0;
    if let (Ok(log), Ok(applied)) = (&stores.log, &stores.status)
        && log.last_index() > applied.index
    {
        let db = Db::open(&copy, ring, &DbOptions::default()).map_err(BackupError::Db)?;
        let store = Store::open(Arc::new(db)).map_err(BackupError::Store)?;
        replayed_entries = raft::replay(log, &store).map_err(unusable)?;
        uncertain_entries = log.last_index() - log.hard_state().commit.max(applied.index);
        store.close();
    }

    let destination = Destination {
        directory: options.directory,
        passphrase: options.passphrase,
        manager: None,
        allowance: Allowance::Privileged,
    };
    let mut small_files = backup::read_small_files(dir.path())?;
    if let Some(content) = options.key_file
        && let Some(file) = small_files
            .iter_mut()
            .find(|file| file.path == backup::paths::KEY)
    {
        file.bytes = content.to_vec().into();
    }
    let written = backup::write(
        &destination,
        info,
        &small_files,
        &copy,
        ring,
        observe,
        |_, _| Ok(()),
    )?;
    Ok(OfflineBackup {
        written,
        replayed_entries,
        uncertain_entries,
    })
}

fn unusable(error: impl ToString) -> BackupFailure {
    BackupFailure::Unusable(error.to_string())
}

/// Describes the node and cluster that are backed up.
fn source_info(
    dir: &StateDir,
    stores: &ReadOnlyStores,
    options: &OfflineBackupOptions<'_>,
) -> Result<SourceInfo, BackupFailure> {
    let log = stores.log.as_ref().map_err(unusable)?;
    let identity = log.identity().ok_or(BackupFailure::NoState)?;
    Ok(SourceInfo {
        cluster_id: identity.cluster_id.clone(),
        node_id: identity.node_id.clone(),
        raft_id: identity.raft_id,
        epoch: log.epoch().map_err(unusable)?.id,
        state_dir: dir.path().to_owned(),
        address: identity.address.clone(),
        applied: stores.status.as_ref().map_err(unusable)?.index,
        term: log.hard_state().term,
        locked: options.locked,
        unlock_key_fingerprint: None,
        digests: Default::default(),
        created_at: options.created_at,
    })
}
