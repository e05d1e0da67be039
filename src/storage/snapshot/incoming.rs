//! Receiving a snapshot, and installing it in a running store.
//!
//! A [`Transfer`] builds a database beside the active one while the chunks arrive, so the state is
//! written once. [`Incoming::install`] gives that database the next number, and switches over by
//! replacing the `ACTIVE` file. A crash therefore leaves either the old or the new state.
//!
//! The leader gets no acknowledgement before that switch, and sends the snapshot again if none
//! comes. So a snapshot that is not installed may be deleted at any time.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::bytes::Bytes;

use super::decode::{CHUNK_BYTES_MAX, Decoder};
use super::error::{SnapshotError, corrupt, file_error, load_error};
use crate::api::raftpb;
use crate::storage::crypto::seal::KeyId;
use crate::storage::db::{Db, active, meta};
use crate::storage::dir::files;
use crate::storage::dir::state_dir::{self, StateDir, StateDirError};
use crate::storage::failure::FailureKind;
use crate::storage::log::LogPosition;
use crate::storage::store::catch_up::KeptChanges;
use crate::storage::store::load::Loader;
use crate::storage::tables::rows;
use crate::storage::{Membership, Store};

/// Free space to preserve during a transfer.
const RESERVE_BYTES: u64 = 96 * 1024 * 1024;
/// The longest time for which a snapshot that did not fit is refused. The next may be smaller.
const SHORTAGE_BACKOFF: Duration = Duration::from_secs(300);
// The new database's successive names in `raft/db`: in transfer, and complete.
const PARTIAL: &str = "incoming.part";
pub(super) const RECEIVED: &str = "incoming.received";

/// The receiving side of snapshot transfers. It handles one transfer at a time.
pub struct Incoming {
    store: Store,
    shared: Arc<Shared>,
}

/// The state that an [`Incoming`] shares with its [`Transfer`]s.
struct Shared {
    state_dir: Arc<StateDir>,
    /// The snapshot in the directory `RECEIVED`. Locked while that directory is renamed.
    received: Mutex<Option<Received>>,
    /// The free bytes that the last transfer that did not fit is known to need, and when it failed.
    shortage: Mutex<Option<(u64, Instant)>>,
    /// Incremented for each chunk.
    progress: AtomicU64,
}

/// A complete snapshot that waits for its install.
struct Received {
    /// Its last entry.
    position: LogPosition,
    /// The data key that has sealed its rows.
    key: KeyId,
    created: KeptChanges,
}

/// A snapshot being received. Dropping it unfinished removes its database.
pub struct Transfer {
    shared: Arc<Shared>,
    position: LogPosition,
    conf_state: raftpb::ConfState,
    free_bytes_at_start: u64,
    decoder: Decoder,
    loader: Loader,
    /// Declared after `loader`, so that the database is closed first.
    directory: PartialDirectory,
}

/// A guard that removes the directory of an unfinished transfer.
struct PartialDirectory(PathBuf);

impl Drop for PartialDirectory {
    fn drop(&mut self) {
        // On failure, the next transfer or start tries again.
        let _ = remove(&self.0);
    }
}

impl Incoming {
    /// Creates a receiver that installs into `store`.
    pub fn new(state_dir: Arc<StateDir>, store: Store) -> Incoming {
        let shared = Arc::new(Shared {
            state_dir,
            received: Mutex::default(),
            shortage: Mutex::default(),
            progress: AtomicU64::new(0),
        });
        Incoming { store, shared }
    }

    /// Returns a counter that increases while a transfer makes progress.
    pub fn progress(&self) -> u64 {
        self.shared.progress.load(Ordering::Relaxed)
    }

    /// Starts a transfer, and deletes any received snapshot to make room for it. An earlier
    /// transfer must have been finished or dropped.
    pub fn begin(&self, metadata: &raftpb::SnapshotMetadata) -> Result<Transfer, SnapshotError> {
        let databases = self.shared.state_dir.raft_db();
        state_dir::create_dir(&databases)?;
        let directory = PartialDirectory(databases.join(PARTIAL));
        remove(&directory.0)?;
        self.discard_if(|_| true)?;

        // The leader retries at once, and would otherwise fill the disk again and again.
        let free_bytes = self.shared.free_bytes()?;
        let is_still_short = |(needed, failed_at): (u64, Instant)| {
            free_bytes < needed && failed_at.elapsed() < SHORTAGE_BACKOFF
        };
        if free_bytes < RESERVE_BYTES || self.shared.shortage.lock().is_some_and(is_still_short) {
            return Err(SnapshotError::Full);
        }

        fail::fail_point!("snapshot::before_create");
        let active = self.store.db();
        let db = Db::create_unsynced(&directory.0, &active.sealer().keys(), &active.options())?;
        fail::fail_point!("snapshot::before_build");

        let (index, term) = (metadata.index(), metadata.term());
        Ok(Transfer {
            shared: self.shared.clone(),
            position: LogPosition { index, term },
            conf_state: metadata.conf_state.clone().unwrap_or_default(),
            free_bytes_at_start: free_bytes,
            decoder: Decoder::default(),
            loader: Loader::new(db, index),
            directory,
        })
    }

    /// Deletes the received snapshot if it ends at this `index` and `term`, and is not installed.
    pub(crate) fn discard(&self, index: u64, term: u64) -> Result<(), SnapshotError> {
        self.discard_if(|received| received.position == LogPosition { index, term })
    }

    fn discard_if(&self, is_due: impl FnOnce(&mut Received) -> bool) -> Result<(), SnapshotError> {
        let mut slot = self.shared.received.lock();
        if slot.take_if(is_due).is_some() {
            remove(&self.shared.state_dir.raft_db().join(RECEIVED))?;
        }
        Ok(())
    }

    /// Durably installs the received snapshot while reads continue, and returns its membership.
    /// Returns `None`, and leaves the store as it is, if no usable snapshot ends at this `index`
    /// and `term`. Only the apply thread may call this.
    ///
    /// The caller must then reset the raft log and call [`Store::finish_install`]. After a crash,
    /// the next start does both.
    pub fn install(&self, index: u64, term: u64) -> Result<Option<Membership>, SnapshotError> {
        // This also keeps a rotation from changing the data key.
        let _applier = self.store.lock_applier();
        let dir = &self.shared.state_dir;
        let read_active = || {
            let number = active::read_active(dir);
            let number = number.map_err(file_error("read", &dir.raft_active()))?;
            Ok::<_, SnapshotError>(number.unwrap_or(active::FIRST_NUMBER))
        };
        let number = read_active()? + 1;

        match self.activate(LogPosition { index, term }, number) {
            Ok(Some((db, created))) => Ok(Some(self.store.replace_database(&db, created)?)),
            Ok(None) => Ok(None),
            // If only the last sync has failed, `ACTIVE` names the database, and a start needs it.
            Err(error) if is_cured_by_new_transfer(&error) && read_active()? != number => {
                tracing::error!(%error, "discarding snapshot");
                remove(&active::database_path(dir, number))?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Makes the received snapshot the active database `number`, if it ends at `position`.
    fn activate(
        &self,
        position: LogPosition,
        number: u64,
    ) -> Result<Option<(Arc<Db>, KeptChanges)>, SnapshotError> {
        let dir = &self.shared.state_dir;
        let old = self.store.db();
        let path = active::database_path(dir, number);

        let mut slot = self.shared.received.lock();
        let Some(received) = slot.take_if(|received| received.position == position) else {
            return Ok(None);
        };
        let source = dir.raft_db().join(RECEIVED);
        // A rotation that began during the transfer would miss these rows, and drop their key.
        if received.key != old.sealer().current_key_id() {
            remove(&source)?;
            return Ok(None);
        }

        fail::fail_point!("snapshot::before_move");
        replace_directory(&source, &path)?;
        drop(slot);
        state_dir::sync_dir(&dir.raft_db())?;
        fail::fail_point!("snapshot::after_move");

        let db = Arc::new(Db::open(&path, &old.sealer().keys(), &old.options())?);
        if db.applied()? != position {
            return Err(corrupt("its database has lost writes"));
        }

        fail::fail_point!("snapshot::before_active");
        active::set_active(dir, number)?;
        fail::fail_point!("snapshot::after_active", |_| {
            let file_error = file_error("sync the directory of", &path);
            Err(file_error(std::io::ErrorKind::StorageFull.into()))
        });
        Ok(Some((db, received.created)))
    }
}

impl Shared {
    /// Returns the free space on the disk of the databases, which may have one of their own.
    fn free_bytes(&self) -> Result<u64, StateDirError> {
        state_dir::free_bytes(&self.state_dir.raft_db())
    }
}

impl Transfer {
    /// Returns the snapshot's last entry.
    pub(crate) fn position(&self) -> LogPosition {
        self.position
    }

    /// Writes the objects that a chunk completes. After an error, the transfer must be dropped.
    pub fn push(&mut self, chunk: Bytes) -> Result<(), SnapshotError> {
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(corrupt(format!("chunk too large: {} bytes", chunk.len())));
        }

        let unflushed = self.loader.db().memtable_bytes() + chunk.len() as u64;
        let free_bytes = self.shared.free_bytes()?;
        if free_bytes < RESERVE_BYTES + unflushed {
            tracing::warn!(
                free_mib = free_bytes >> 20,
                "the leader's snapshot does not fit; free disk space on this manager"
            );

            // Count only this transfer's own data, since another program may have filled the disk.
            // The margin keeps a disk that is too small from getting a second attempt by rounding.
            let own_bytes = files::disk_usage(&self.directory.0) + unflushed;
            let needed = RESERVE_BYTES + own_bytes + own_bytes / 8;
            let needed = needed.min(self.free_bytes_at_start + 1);
            *self.shared.shortage.lock() = Some((needed, Instant::now()));
            return Err(SnapshotError::Full);
        }

        self.shared.progress.fetch_add(1, Ordering::Relaxed);
        let objects = self.decoder.push(chunk)?;
        self.loader.add(objects).map_err(load_error)?;
        fail::fail_point!("snapshot::after_chunk");
        Ok(())
    }

    /// Completes the database durably, and makes it the received snapshot.
    pub fn finish(self) -> Result<(), SnapshotError> {
        // On an error, the database is closed before its directory is removed.
        let directory = self.directory;
        let (decoder, loader) = (self.decoder, self.loader);
        let cluster = decoder.finish()?;
        let (db, created) = loader.finish().map_err(load_error)?;

        let membership = Membership {
            conf_state: self.conf_state,
            members: cluster.members,
            removed: cluster.removed,
        };
        let mut changes = db.changes();
        rows::put_membership(&mut changes, &membership)?;
        changes.put_record(meta::APPLIED, &self.position)?;
        changes.put_record(meta::INSTALLING, &self.position)?;
        changes.commit_without_wal()?;

        fail::fail_point!("snapshot::before_flush");
        db.flush()?;
        let key = db.sealer().current_key_id();
        drop(db);

        let mut slot = self.shared.received.lock();
        replace_directory(&directory.0, &directory.0.with_file_name(RECEIVED))?;
        *slot = Some(Received {
            position: self.position,
            key,
            created,
        });
        Ok(())
    }
}

/// Deletes the snapshots that an earlier process has left.
pub(in crate::storage) fn clear(dir: &StateDir) -> Result<(), StateDirError> {
    // Version 0.9 kept them in a directory of their own.
    remove(&dir.raft().join("incoming"))?;
    remove(&dir.raft_db().join(PARTIAL))?;
    remove(&dir.raft_db().join(RECEIVED))
}

/// Returns whether an entry of `raft/db` is a snapshot that is not installed.
pub(in crate::storage) fn is_incoming(path: &Path) -> bool {
    path.ends_with(PARTIAL) || path.ends_with(RECEIVED)
}

/// Returns whether an install can succeed if the leader sends the snapshot again. That transfer
/// waits for free space.
fn is_cured_by_new_transfer(error: &SnapshotError) -> bool {
    matches!(error.kind(), FailureKind::Corruption | FailureKind::NoSpace)
}

fn replace_directory(source: &Path, target: &Path) -> Result<(), SnapshotError> {
    remove(target)?;
    fs::rename(source, target).map_err(file_error("rename", source))
}

fn remove(path: &Path) -> Result<(), StateDirError> {
    files::remove_directory(path).map_err(|error| StateDirError::io("remove", path, error))
}
