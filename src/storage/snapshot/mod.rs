//! Streaming raft snapshots.
//!
//! The format is SwarmKit's `Snapshot` message, sent as chunks that are each a valid message.
//! Protobuf merges concatenated messages, so neither side needs more than one chunk in memory.
//!
//! An incoming snapshot is encrypted and written to a *spool* file under `raft/incoming`.
//! [`Incoming::install`] builds a new database from it and switches over by replacing the `ACTIVE`
//! file, which names the database in use, so a crash leaves either the old or the new state. At
//! startup, `install_at_startup` repeats an interrupted install.
//!
//! Any subset of the chunks would decode as a snapshot. To detect missing ones, each spooled chunk
//! is sealed with its number, and an empty chunk marks the end.

mod decode;
mod error;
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
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::crypto::seal::{DekRing, Sealer};
use super::db::{ColumnFamily, Db, DbOptions, View, active, meta};
use super::dir::files;
use super::dir::state_dir::{self, FILE_MODE, StateDir};
use super::log::LogPosition;
use super::store::load::Loader;
use super::tables::rows;
use super::{Membership, Store, StoreError};
use crate::api::raftpb;
use crate::api::types::{ClusterSnapshot, Snapshot};
use decode::{CHUNK_BYTES_MAX, Decoder, FIELD_STORE, field_of};
use error::{corrupt, file_error, load_error};

pub use error::SnapshotError;

/// Target chunk size. A larger object gets a chunk of its own.
const CHUNK_BYTES: usize = 256 * 1024;
/// Free space to preserve while spooling.
const RESERVE_BYTES: u64 = 96 * 1024 * 1024;
// The spool file's successive names: in transfer, complete, and accepted by raft.
const PARTIAL: &str = "part";
const RECEIVED: &str = "received";
const ACCEPTED: &str = "accepted";
/// The prefix of a spooled chunk's associated data. The chunk's number follows it.
const CONTEXT: &[u8] = b"incoming snapshot";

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

    /// Passes each chunk to `sink`. Stops and returns false as soon as `sink` returns false. Blocks
    /// on disk I/O.
    pub fn write(&self, mut sink: impl FnMut(Vec<u8>) -> bool) -> Result<bool, StoreError> {
        // Protobuf merges concatenated messages, so each chunk is a partial snapshot. The first has
        // the membership.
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

        // The others have the objects, whose stored encoding is copied without decoding it.
        let view = &self.view;
        let mut objects = Vec::with_capacity(CHUNK_BYTES);
        for family in [ColumnFamily::Obj, ColumnFamily::Task] {
            let mut cursor = view.all_rows(family);
            while let Some((key, sealed)) = cursor.next_row()? {
                let table = rows::table_of(key).ok_or_else(|| {
                    StoreError::corrupt("row belongs to an unknown table".to_owned())
                })?;
                let payload = rows::open(view.db(), key, sealed)?.payload;

                // The protobuf field's tag takes at most 2 bytes.
                let bytes = 2 + encoded_len_varint(payload.len() as u64) + payload.len();
                if !objects.is_empty() && objects.len() + bytes > CHUNK_BYTES {
                    if !sink(wrap_chunk(&objects)) {
                        return Ok(false);
                    }
                    objects.clear();
                }
                encode_bytes_field(field_of(table), &payload, &mut objects);
            }
        }
        Ok(objects.is_empty() || sink(wrap_chunk(&objects)))
    }
}

/// Wraps encoded objects in a `Snapshot` message.
fn wrap_chunk(objects: &[u8]) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(objects.len() + 8);
    encode_key(FIELD_STORE, WireType::LengthDelimited, &mut chunk);
    encode_varint(objects.len() as u64, &mut chunk);
    chunk.extend_from_slice(objects);
    chunk
}

/// The receiving side of snapshot transfers. It handles one snapshot at a time.
pub struct Incoming {
    store: Store,
    shared: Arc<Shared>,
}

/// The state that an [`Incoming`] shares with its [`Spool`]s.
struct Shared {
    state_dir: Arc<StateDir>,
    /// The last entry of the snapshot in the `RECEIVED` file. Locked while spool files are renamed.
    received: Mutex<Option<LogPosition>>,
    /// Incremented for each chunk received or installed.
    progress: AtomicU64,
}

/// A snapshot being received. Dropping it unfinished removes its file.
pub struct Spool {
    shared: Arc<Shared>,
    sealer: Arc<Sealer>,
    path: PathBuf,
    file: BufWriter<File>,
    /// The snapshot's last entry.
    position: LogPosition,
    next_chunk: u64,
    is_complete: bool,
}

impl Incoming {
    /// Creates a receiver that installs into `store`.
    pub fn new(state_dir: Arc<StateDir>, store: Store) -> Incoming {
        let shared = Arc::new(Shared {
            state_dir,
            received: Mutex::default(),
            progress: AtomicU64::new(0),
        });
        Incoming { store, shared }
    }

    /// Returns a counter that increases while a transfer or install makes progress.
    pub fn progress(&self) -> u64 {
        self.shared.progress.load(Ordering::Relaxed)
    }

    /// Starts spooling a snapshot, replacing any partial one.
    pub fn begin(&self, metadata: &raftpb::SnapshotMetadata) -> Result<Spool, SnapshotError> {
        let dir = self.shared.state_dir.raft_incoming();
        state_dir::create_dir(&dir)?;
        let path = dir.join(PARTIAL);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE)
            .open(&path)
            .map_err(file_error("create", &path))?;

        let index = metadata.index();
        let term = metadata.term();
        let mut spool = Spool {
            shared: self.shared.clone(),
            sealer: self.store.db().sealer().clone(),
            path,
            file: BufWriter::new(file),
            position: LogPosition { index, term },
            next_chunk: 0,
            is_complete: false,
        };
        spool.push(&metadata.encode_to_vec())?;
        Ok(spool)
    }

    /// Durably marks the received snapshot for install. Returns false, without changes, unless its
    /// last entry has this `index` and `term`; the leader then sends a snapshot again.
    pub fn accept(&self, index: u64, term: u64) -> Result<bool, SnapshotError> {
        let mut received = self.shared.received.lock();
        if *received != Some(LogPosition { index, term }) {
            return Ok(false);
        }
        fail::fail_point!("snapshot::before_accept");
        rename_spool(&self.shared.state_dir, RECEIVED, ACCEPTED)?;
        fail::fail_point!("snapshot::after_accept");
        *received = None;
        Ok(true)
    }

    /// Durably installs the accepted snapshot while reads continue, and returns its membership. A
    /// corrupt snapshot is discarded and yields `None`. Only the apply thread may call this. Blocks
    /// until done or until `should_continue` returns false.
    ///
    /// The caller must then reset the raft log and call [`Store::finish_install`]. After a crash,
    /// the next start does both.
    pub fn install(
        &self,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<Membership>, SnapshotError> {
        let dir = &self.shared.state_dir;
        if dir.free_bytes()? < space_needed_to_install(dir) + RESERVE_BYTES {
            return Err(SnapshotError::Full);
        }

        let should_continue = || {
            self.shared.progress.fetch_add(1, Ordering::Relaxed);
            should_continue()
        };
        let installed = install_online(&self.store, dir, &should_continue);
        // The install also removed any snapshot received in the meantime.
        *self.shared.received.lock() = None;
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

    /// Writes a chunk's sealed and plain lengths, as big-endian `u32`s, and then the sealed chunk.
    fn append(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        if chunk.len() > CHUNK_BYTES_MAX {
            return Err(corrupt(format!("chunk too large: {} bytes", chunk.len())));
        }
        if self.shared.state_dir.free_bytes()? < RESERVE_BYTES + chunk.len() as u64 {
            return Err(SnapshotError::Full);
        }

        self.shared.progress.fetch_add(1, Ordering::Relaxed);
        let context = [CONTEXT, &self.next_chunk.to_be_bytes()];
        self.next_chunk += 1;
        let sealed = self.sealer.seal(&context, &[], chunk).map_err(corrupt)?;

        // The size limit above keeps both lengths far below 4 GiB.
        let lengths = [sealed.len(), chunk.len()].map(|len| (len as u32).to_be_bytes());
        self.file
            .write_all(lengths.as_flattened())
            .and_then(|()| self.file.write_all(&sealed))
            .map_err(file_error("write", &self.path))
    }

    /// Syncs the spool and marks the snapshot as received.
    pub fn finish(mut self) -> Result<(), SnapshotError> {
        self.append(&[])?;
        self.file
            .flush()
            .and_then(|()| self.file.get_ref().sync_all())
            .map_err(file_error("sync", &self.path))?;

        let mut received = self.shared.received.lock();
        *received = None;
        rename_spool(&self.shared.state_dir, PARTIAL, RECEIVED)?;
        *received = Some(self.position);
        self.is_complete = true;
        Ok(())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if !self.is_complete {
            // On failure, the next transfer truncates the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Durably renames a spool file.
fn rename_spool(state_dir: &StateDir, from: &str, to: &str) -> Result<(), SnapshotError> {
    let dir = state_dir.raft_incoming();
    let path = dir.join(from);
    fs::rename(&path, dir.join(to)).map_err(file_error("rename", &path))?;
    Ok(state_dir::sync_dir(&dir)?)
}

/// Estimates the disk space needed to install the accepted snapshot, or 0 if there is none. Objects
/// barely compress individually, and their indexes and a compaction may take as much again.
pub(super) fn space_needed_to_install(dir: &StateDir) -> u64 {
    let Ok(file) = File::open(dir.raft_incoming().join(ACCEPTED)) else {
        return 0;
    };
    let mut file = BufReader::new(file);
    let mut bytes = 0;
    while let Ok(Some((sealed_len, plain_len))) = next_lengths(&mut file)
        && file.seek_relative(i64::from(sealed_len)).is_ok()
    {
        bytes += u64::from(plain_len).min(CHUNK_BYTES_MAX as u64);
    }
    2 * bytes
}

/// Reads a spooled chunk's sealed and plain lengths. Returns `None` at the end of the file.
fn next_lengths(file: &mut impl Read) -> io::Result<Option<(u32, u32)>> {
    let mut lengths = [[0; 4]; 2];
    match file.read_exact(lengths.as_flattened_mut()) {
        Ok(()) => Ok(Some(lengths.map(u32::from_be_bytes).into())),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

/// Installs the accepted snapshot in a running store; see [`Incoming::install`].
fn install_online(
    store: &Store,
    dir: &StateDir,
    should_continue: &dyn Fn() -> bool,
) -> Result<Option<Membership>, SnapshotError> {
    let _applier = store.lock_applier();
    let old = store.db();
    let number = active::read_active(dir).map_err(corrupt)?;
    let number = number.unwrap_or(active::FIRST_NUMBER);
    let built = build_accepted(dir, number, old.sealer(), old.options(), should_continue);
    let Some(db) = discard_if_corrupt(built, &dir.raft_incoming())? else {
        return Ok(None);
    };

    let membership = store.replace_database(&db)?;
    clear_spool(&dir.raft_incoming())?;
    Ok(Some(membership))
}

/// Installs the accepted snapshot, if any. Call it before opening the database and raft log;
/// opening them then resets that log. Blocks.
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

    // Build beside the active database, after removing the remains of any earlier attempt.
    // Switching `ACTIVE` is the commit point.
    let path = active::database_path(dir, number + 1);
    remove(&path)?;
    let mut build_and_activate = || -> Result<Arc<Db>, SnapshotError> {
        let ring = sealer.keys();
        let db = Db::create(&path, &ring, &options)?;
        fail::fail_point!("snapshot::before_build");
        build(&mut chunks, &db, should_continue)?;

        // The build has bypassed the WAL. Opening the database again shows that its files are
        // complete, and keeps RocksDB from flushing once more whenever it closes.
        drop(db);
        let db = Arc::new(Db::open(&path, &ring, &options)?);
        fail::fail_point!("snapshot::before_active");
        active::set_active(dir, number + 1)?;
        fail::fail_point!("snapshot::after_active", |_| {
            let file_error = file_error("sync the directory of", &path);
            Err(file_error(io::Error::other("injected")))
        });
        Ok(db)
    };
    let result = build_and_activate();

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

/// A reader of the chunks in a spool file.
struct SpoolReader {
    file: BufReader<File>,
    path: PathBuf,
    next_chunk: u64,
    sealer: Arc<Sealer>,
}

impl SpoolReader {
    /// Returns the next chunk, or `None` at the end marker.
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
        let opened = self.sealer.open(&context, 0, &sealed);
        let body = opened.map_err(corrupt)?.body;
        Ok((!body.is_empty()).then(|| body.into()))
    }
}

/// Durably populates an empty database from a spooled snapshot.
fn build(
    chunks: &mut SpoolReader,
    db: &Db,
    should_continue: &dyn Fn() -> bool,
) -> Result<(), SnapshotError> {
    let first = chunks.next()?.ok_or_else(|| corrupt("no data"))?;
    let metadata = raftpb::SnapshotMetadata::decode(first).map_err(corrupt)?;
    let position = LogPosition {
        index: metadata.index(),
        term: metadata.term(),
    };

    let mut decoder = Decoder::default();
    let mut loader = Loader::new(db, position.index);
    while let Some(chunk) = chunks.next()? {
        if !should_continue() {
            return Err(SnapshotError::Interrupted);
        }
        loader.add(decoder.push(&chunk)?).map_err(load_error)?;
        fail::fail_point!("snapshot::after_chunk");
    }
    let cluster = decoder.finish()?;
    loader.finish().map_err(load_error)?;

    let membership = Membership {
        conf_state: metadata.conf_state.unwrap_or_default(),
        members: cluster.members,
        removed: cluster.removed,
    };
    let mut changes = db.changes();
    rows::put_membership(&mut changes, &membership)?;
    changes.put_record(meta::APPLIED, &position)?;
    changes.put_record(meta::INSTALLING, &position)?;
    changes.commit_without_wal()?;

    fail::fail_point!("snapshot::before_flush");
    Ok(db.flush()?)
}
