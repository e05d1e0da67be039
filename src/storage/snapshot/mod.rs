//! Streaming raft snapshots.
//!
//! The format is SwarmKit's `Snapshot` message, sent as chunks that are each a valid message.
//! Protobuf merges concatenated messages, so neither side needs more than one chunk in memory.
//!
//! An incoming snapshot is encrypted and written to a *spool* file under `raft/incoming`.
//! [`Incoming::install`] builds a new database from it and switches over by replacing the `ACTIVE`
//! file, so a crash leaves either the old or the new state. At startup, `install_at_startup`
//! repeats an interrupted install.
//!
//! Any subset of the chunks would decode as a snapshot. Each spooled chunk is therefore sealed with
//! its number, and an empty chunk marks the end.

mod decode;
pub(super) mod install;
#[cfg(test)]
mod tests;

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use prost::Message as _;
use prost::bytes::Bytes;
use prost::encoding::bytes::encode as encode_bytes_field;
use prost::encoding::encoded_len_varint;

use super::crypto::seal::{DekRing, Sealer};
use super::db::{ColumnFamily, Db, DbError, DbOptions, View, active, meta};
use super::log::LogPosition;
use super::state_dir::{self, FILE_MODE, StateDir, StateDirError};
use super::store::apply::{CommittedEntry, Payload};
use super::store::proposal;
use super::tables::object::{Action, Table};
use super::tables::rows;
use super::{Membership, Store, StoreError, files};
use crate::api::raftpb;
use crate::api::types::{ClusterSnapshot, Snapshot};
use decode::Decoder;

/// Target chunk size. A larger object gets a chunk of its own.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum accepted chunk size. An object fits in a raft entry, so it is at most 1.5 MiB.
const CHUNK_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Free space to preserve while spooling.
const RESERVE_BYTES: u64 = 96 * 1024 * 1024;
/// Fields of `Snapshot`.
const FIELD_VERSION: u32 = 1;
const FIELD_MEMBERSHIP: u32 = 2;
const FIELD_STORE: u32 = 3;
/// The spool file's successive names: in transfer, complete, and accepted by raft.
const PARTIAL: &str = "part";
const RECEIVED: &str = "received";
const ACCEPTED: &str = "accepted";
/// The prefix of a spooled chunk's associated data. The chunk's number follows it.
const CONTEXT: &[u8] = b"incoming snapshot";

/// An error receiving or installing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("cannot {operation} the incoming snapshot {path}: {error}", path = .path.display())]
    File {
        operation: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("not enough disk space for the incoming snapshot")]
    Full,
    #[error("the incoming snapshot is corrupt: {0}")]
    Corrupt(String),
    #[error("snapshot install was interrupted; it will resume at the next start")]
    Interrupted,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(transparent)]
    Dir(#[from] StateDirError),
}

fn corrupt(reason: impl ToString) -> SnapshotError {
    SnapshotError::Corrupt(reason.to_string())
}

/// Returns the `StoreSnapshot` field number for a table's objects.
fn field_of(table: Table) -> u32 {
    match table {
        Table::Node => 1,
        Table::Service => 2,
        Table::Network => 3,
        Table::Task => 4,
        Table::Cluster => 5,
        Table::Secret => 6,
        Table::Resource => 7,
        Table::Extension => 8,
        Table::Config => 9,
        Table::Volume => 10,
    }
}

/// A consistent snapshot to send or export.
pub struct OutgoingSnapshot {
    view: View,
    position: LogPosition,
    membership: Membership,
}

impl OutgoingSnapshot {
    /// Takes a snapshot of a store's current state.
    pub(crate) fn from_store(store: &Store) -> Result<OutgoingSnapshot, StoreError> {
        OutgoingSnapshot::from_database(&store.db())
    }

    /// Takes a snapshot of a database, which may be opened read-only.
    pub(crate) fn from_database(db: &Arc<Db>) -> Result<OutgoingSnapshot, StoreError> {
        let view = db.view();
        Ok(OutgoingSnapshot {
            position: view.record(meta::APPLIED)?.unwrap_or_default(),
            membership: rows::read_membership(&view)?,
            view,
        })
    }

    pub fn metadata(&self) -> raftpb::SnapshotMetadata {
        raftpb::SnapshotMetadata {
            conf_state: Some(self.membership.conf_state.clone()),
            index: Some(self.position.index),
            term: Some(self.position.term),
        }
    }

    /// Passes each chunk to `sink` until it returns false. Returns true if all chunks were
    /// accepted. Blocks on disk I/O.
    pub fn write(&self, mut sink: impl FnMut(Vec<u8>) -> bool) -> Result<bool, StoreError> {
        let head = Snapshot {
            membership: Some(ClusterSnapshot {
                members: self.membership.members.clone(),
                removed: self.membership.removed.clone(),
            }),
            ..Snapshot::default()
        };
        if !sink(head.encode_to_vec()) {
            return Ok(false);
        }
        let view = &self.view;
        let mut objects = Vec::with_capacity(CHUNK_BYTES);
        for family in [ColumnFamily::Obj, ColumnFamily::Task] {
            let mut cursor = view.all_rows(family);
            while let Some((key, sealed)) = cursor.next_row()? {
                let table = rows::table_of(key).ok_or_else(|| {
                    StoreError::corrupt("row belongs to an unknown table".to_owned())
                })?;
                let payload = rows::open(view.db(), key, sealed)?.payload;
                let bytes = payload.len() + encoded_len_varint(payload.len() as u64) + 2;
                if !objects.is_empty()
                    && objects.len() + bytes > CHUNK_BYTES
                    && !sink(wrap_chunk(std::mem::take(&mut objects)))
                {
                    return Ok(false);
                }
                encode_bytes_field(field_of(table), &payload, &mut objects);
            }
        }
        Ok(objects.is_empty() || sink(wrap_chunk(objects)))
    }
}

/// Wraps encoded objects in a `Snapshot` message.
fn wrap_chunk(objects: Vec<u8>) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(objects.len() + 8);
    encode_bytes_field(FIELD_STORE, &objects, &mut chunk);
    chunk
}

/// The receiving side of snapshot transfers. It handles one snapshot at a time.
pub struct Incoming {
    dir: PathBuf,
    state_dir: Arc<StateDir>,
    store: Store,
    received: Received,
    /// Incremented for each chunk received or installed.
    progress: Arc<AtomicU64>,
}

/// The index and term of the fully received snapshot. Locked while spool files are renamed.
type Received = Arc<Mutex<Option<(u64, u64)>>>;

/// A snapshot being received. Dropping it unfinished removes its file.
pub struct Spool {
    dir: PathBuf,
    state_dir: Arc<StateDir>,
    sealer: Arc<Sealer>,
    file: BufWriter<File>,
    position: (u64, u64),
    next_chunk: u64,
    is_complete: bool,
    received: Received,
    progress: Arc<AtomicU64>,
}

impl Incoming {
    /// Creates a receiver that installs into `store`.
    pub fn new(state_dir: Arc<StateDir>, store: Store) -> Incoming {
        Incoming {
            dir: state_dir.raft_incoming(),
            state_dir,
            store,
            received: Received::default(),
            progress: Arc::default(),
        }
    }

    /// Returns a counter that increases while a transfer or install makes progress.
    pub fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Starts spooling a snapshot, replacing any partial one.
    pub fn begin(&self, metadata: &raftpb::SnapshotMetadata) -> Result<Spool, SnapshotError> {
        state_dir::create_dir(&self.dir)?;
        let path = self.dir.join(PARTIAL);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE)
            .open(&path)
            .map_err(file_error("create", &path))?;
        let mut spool = Spool {
            dir: self.dir.clone(),
            state_dir: self.state_dir.clone(),
            sealer: self.store.db().sealer().clone(),
            file: BufWriter::new(file),
            position: (metadata.index(), metadata.term()),
            next_chunk: 0,
            is_complete: false,
            received: self.received.clone(),
            progress: self.progress.clone(),
        };
        spool.push(&metadata.encode_to_vec())?;
        Ok(spool)
    }

    /// Durably marks the received snapshot for install. Returns false, without changes, if it is
    /// not the one at `index` and `term`; the leader then sends it again.
    pub fn accept(&self, index: u64, term: u64) -> Result<bool, SnapshotError> {
        let mut received = self.received.lock();
        if *received != Some((index, term)) {
            return Ok(false);
        }
        fail::fail_point!("snapshot::before_accept");
        rename(&self.dir, RECEIVED, ACCEPTED)?;
        fail::fail_point!("snapshot::after_accept");
        *received = None;
        Ok(true)
    }

    /// Installs the accepted snapshot while reads continue. Returns its membership, or `None` if it
    /// is corrupt. Blocks until done or until `should_continue` returns false. Afterwards, reset
    /// the raft log and call [`Store::finish_install`].
    pub fn install(
        &self,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<Membership>, SnapshotError> {
        if self.state_dir.free_bytes()? < space_needed_to_install(&self.state_dir) + RESERVE_BYTES {
            return Err(SnapshotError::Full);
        }
        let should_continue = || {
            self.progress.fetch_add(1, Ordering::Relaxed);
            should_continue()
        };
        let installed = install::install_online(&self.store, &self.state_dir, &should_continue);
        // The install also removed any snapshot received in the meantime.
        *self.received.lock() = None;
        installed
    }
}

impl Spool {
    /// Seals and appends a chunk. Skips an empty one, which would read as the end marker.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        if chunk.is_empty() {
            return Ok(());
        }
        self.append(chunk)
    }

    fn append(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        let path = self.dir.join(PARTIAL);
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(corrupt(format!("chunk too large: {} bytes", chunk.len())));
        }
        if self.state_dir.free_bytes()? < RESERVE_BYTES + chunk.len() as u64 {
            return Err(SnapshotError::Full);
        }
        self.progress.fetch_add(1, Ordering::Relaxed);
        let context = [CONTEXT, &self.next_chunk.to_be_bytes()];
        self.next_chunk += 1;
        let sealed = self.sealer.seal(&context, &[], chunk);
        let sealed = sealed.map_err(corrupt)?;
        let [sealed_len, plain_len] = [sealed.len(), chunk.len()].map(u32::try_from);
        let sealed_len = sealed_len.map_err(corrupt)?.to_be_bytes();
        let plain_len = plain_len.map_err(corrupt)?.to_be_bytes();
        self.file
            .write_all([sealed_len, plain_len].as_flattened())
            .and_then(|()| self.file.write_all(&sealed))
            .map_err(file_error("write", &path))
    }

    /// Syncs the spool and marks the snapshot as received.
    pub fn finish(mut self) -> Result<(), SnapshotError> {
        self.append(&[])?;
        let path = self.dir.join(PARTIAL);
        self.file
            .flush()
            .and_then(|()| self.file.get_ref().sync_all())
            .map_err(file_error("sync", &path))?;
        let mut received = self.received.lock();
        *received = None;
        rename(&self.dir, PARTIAL, RECEIVED)?;
        *received = Some(self.position);
        self.is_complete = true;
        Ok(())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if !self.is_complete {
            // On failure, the next transfer truncates the file.
            let _ = fs::remove_file(self.dir.join(PARTIAL));
        }
    }
}

fn file_error<'a>(
    operation: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> SnapshotError + use<'a> {
    move |error| SnapshotError::File {
        operation,
        path: path.to_owned(),
        error,
    }
}

fn rename(dir: &Path, from: &str, to: &str) -> Result<(), SnapshotError> {
    let path = dir.join(from);
    fs::rename(&path, dir.join(to)).map_err(file_error("rename", &path))?;
    Ok(state_dir::sync_dir(dir)?)
}

/// Estimates the disk space needed to install the accepted snapshot, or 0 if there is none. Objects
/// are written twice, to RocksDB's WAL and to SST files, and barely compress individually.
pub(super) fn space_needed_to_install(dir: &StateDir) -> u64 {
    let Ok(file) = File::open(dir.raft_incoming().join(ACCEPTED)) else {
        return 0;
    };
    let (mut file, mut bytes) = (BufReader::new(file), 0);
    while let Ok(Some((sealed_len, plain_len))) = next_lengths(&mut file)
        && file.seek_relative(i64::from(sealed_len)).is_ok()
    {
        bytes += u64::from(plain_len).min(CHUNK_BYTES_MAX as u64);
    }
    2 * bytes
}

/// Reads a spooled chunk's sealed and plain lengths. Returns `None` at the end of the file.
fn next_lengths(file: &mut impl Read) -> io::Result<Option<(u32, u32)>> {
    let mut lengths = [0; 8];
    match file.read_exact(&mut lengths) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let lengths = u64::from_be_bytes(lengths);
    Ok(Some(((lengths >> 32) as u32, lengths as u32)))
}

/// Installs the accepted snapshot, if any. Call it before opening the database and raft log;
/// recovery then resets that log. Blocks.
pub(super) fn install_at_startup(
    dir: &StateDir,
    ring: &DekRing,
    options: &DbOptions,
) -> Result<(), SnapshotError> {
    let incoming = dir.raft_incoming();
    let build = || {
        let number = active::read_active(dir).map_err(corrupt)?;
        let number = number.ok_or_else(|| corrupt("no active database"))?;
        let path = active::database_path(dir, number);
        let sealer = Db::open(&path, ring, options)?.sealer().clone();
        build_accepted(dir, number, &sealer, *options, &|| true)
    };
    if incoming.join(ACCEPTED).exists()
        && let Some(db) = discard_if_corrupt(build(), &incoming)?
    {
        let index = db.applied()?.index;
        tracing::info!(index, "installed snapshot");
    }
    clear_spool(&incoming)
}

/// Discards a corrupt snapshot and returns `None`. The old state remains and the leader resends.
fn discard_if_corrupt<T>(
    result: Result<T, SnapshotError>,
    incoming: &Path,
) -> Result<Option<T>, SnapshotError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(SnapshotError::Corrupt(reason)) => {
            tracing::error!(reason, "discarding corrupt snapshot");
            clear_spool(incoming)?;
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Builds database `number + 1` from the accepted snapshot and durably activates it. `sealer` is
/// the old database's, which sealed the spool. On error the old database stays active, unless only
/// the final sync failed.
fn build_accepted(
    dir: &StateDir,
    number: u64,
    sealer: &Arc<Sealer>,
    options: DbOptions,
    should_continue: &dyn Fn() -> bool,
) -> Result<Arc<Db>, SnapshotError> {
    let accepted = dir.raft_incoming().join(ACCEPTED);
    let file = File::open(&accepted).map_err(file_error("open", &accepted))?;
    let mut chunks = SpoolReader {
        file: BufReader::new(file),
        path: accepted,
        next_chunk: 0,
        sealer: sealer.clone(),
    };
    let path = active::database_path(dir, number + 1);
    remove(&path)?;
    let result = Db::create(&path, &sealer.keys(), &options)
        .map(Arc::new)
        .map_err(SnapshotError::from)
        .and_then(|db| {
            fail::fail_point!("snapshot::before_build");
            build(&mut chunks, &db, should_continue)?;
            // The database has no other user: the store that built it is gone.
            db.flush()?;
            fail::fail_point!("snapshot::before_active");
            active::set_active(dir, number + 1)?;
            fail::fail_point!("snapshot::after_active", |_| {
                let file_error = file_error("sync the directory of", &path);
                Err(file_error(io::Error::other("injected")))
            });
            Ok(db)
        });
    // Remove a failed build, which may have filled the disk. Keep it if `ACTIVE` already names it
    // (only the sync failed), because the next start needs it.
    let is_inactive = || active::read_active(dir).is_ok_and(|active| active != Some(number + 1));
    if result.is_err() && is_inactive() {
        remove(&path)?;
    }
    result
}

fn clear_spool(incoming: &Path) -> Result<(), SnapshotError> {
    remove(incoming)?;
    Ok(state_dir::create_dir(incoming)?)
}

fn remove(path: &Path) -> Result<(), SnapshotError> {
    files::remove_directory(path).map_err(file_error("remove", path))
}

struct SpoolReader {
    file: BufReader<File>,
    path: PathBuf,
    next_chunk: u64,
    sealer: Arc<Sealer>,
}

impl SpoolReader {
    fn next(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        let lengths = next_lengths(&mut self.file).map_err(file_error("read", &self.path))?;
        let (sealed_len, _) = lengths.ok_or_else(|| corrupt("missing end marker"))?;
        let sealed_len = sealed_len as usize;
        if sealed_len > 2 * CHUNK_BYTES_MAX {
            return Err(corrupt(format!("chunk too large: {sealed_len} bytes")));
        }
        let mut sealed = vec![0; sealed_len];
        self.file
            .read_exact(&mut sealed)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => corrupt("truncated chunk"),
                _ => file_error("read", &self.path)(error),
            })?;
        let context = [CONTEXT, &self.next_chunk.to_be_bytes()];
        self.next_chunk += 1;
        let body = self
            .sealer
            .open(&context, 0, &sealed)
            .map_err(corrupt)?
            .body;
        Ok((!body.is_empty()).then(|| body.into()))
    }
}

/// Populates an empty database from a spooled snapshot.
fn build(
    chunks: &mut SpoolReader,
    db: &Arc<Db>,
    should_continue: &dyn Fn() -> bool,
) -> Result<(), SnapshotError> {
    let first = chunks.next()?.ok_or_else(|| corrupt("no data"))?;
    let metadata = raftpb::SnapshotMetadata::decode(first).map_err(corrupt)?;
    let (index, term) = (metadata.index(), metadata.term());
    let store = Store::open(db.clone())?;
    let mut batches = 0;
    let mut put = |objects: &[(Table, Bytes)]| -> Result<(), SnapshotError> {
        if objects.is_empty() {
            return Ok(());
        }
        let bytes = objects
            .iter()
            .map(|(table, payload)| proposal::change_bytes(*table, payload.len()))
            .sum();
        let changes = objects
            .iter()
            .map(|(table, payload)| (Action::Create, *table, payload));
        let data = proposal::encode(0, bytes, changes);
        batches += 1;
        Ok(store.apply(vec![CommittedEntry {
            index: batches,
            term,
            payload: Payload::Request(data.into()),
        }])?)
    };
    let mut decoder = Decoder::default();
    // SwarmKit sends the few `Resource` objects before the extensions they need, so defer them.
    let mut resources = Vec::new();
    while let Some(chunk) = chunks.next()? {
        if !should_continue() {
            return Err(SnapshotError::Interrupted);
        }
        let mut objects = decoder.push(&chunk)?;
        resources.extend(objects.extract_if(.., |(table, _)| *table == Table::Resource));
        put(&objects)?;
    }
    put(&resources)?;
    let cluster = decoder.finish()?;
    if !store.discarded_indexes()?.is_empty() {
        return Err(corrupt("its objects violate store constraints"));
    }
    let membership = Membership {
        conf_state: metadata.conf_state.unwrap_or_default(),
        members: cluster.members,
        removed: cluster.removed,
    };
    store.close();
    // So far the applied index counts the batches above. Replace it with the snapshot's index.
    let position = LogPosition { index, term };
    let mut changes = db.changes();
    rows::put_membership(&mut changes, db, &membership)?;
    changes.put_record(meta::APPLIED, &position)?;
    changes.put_record(meta::INSTALLING, &position)?;
    Ok(changes.commit_synced()?)
}
