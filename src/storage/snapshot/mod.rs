//! The whole state as a stream: out of a consistent view of the database, and into a new database.
//!
//! The form is the peer's `Snapshot` message, cut into pieces that are each a message of their own: protobuf
//! merges them, so all pieces after each other are the whole, and neither side ever holds more than one
//! piece in memory.
//!
//! An incoming snapshot is first spooled below `raft/incoming`, sealed like everything else. It becomes the
//! state of this member in one step: a new database is built beside the old one and then becomes the active
//! one by replacing one small file. That happens while the member runs ([`Incoming::install`]);
//! what a kill has cut short the next start does again or removes ([`install`]). At any point there is the old
//! state or the new one.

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
use prost::bytes::{BufMut, Bytes};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::crypto::seal::{DekRing, Sealer};
use super::db::{Applied, ColumnFamily, Db, DbError, DbOptions, View, meta, rows};
use super::state_dir::{self, FILE_MODE, StateDir, StateDirError};
use super::store::apply::{CommittedEntry, Payload};
use super::store::proposal;
use super::store::read::State;
use super::tables::object::{Action, Table};
use super::{Membership, Store, StoreError, files, recovery};
use crate::api::raftpb;
use crate::api::types::{ClusterSnapshot, Snapshot};
use decode::Parts;

/// Bytes of objects gathered into one piece; a single larger object is a piece of its own.
const PIECE_BYTES: usize = 256 * 1024;
/// Largest piece that is taken in: an object is part of one log entry, which has at most 1.5 MiB.
const PIECE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Free space that a spooled snapshot must leave.
const RESERVE_BYTES: u64 = 96 * 1024 * 1024;
/// Fields of `Snapshot`.
const FIELD_VERSION: u32 = 1;
const FIELD_MEMBERSHIP: u32 = 2;
const FIELD_STORE: u32 = 3;
/// Name of the spool while it is written, when it is complete, and when it is to become the state.
const PART: &str = "part";
const RECEIVED: &str = "received";
const ACCEPTED: &str = "accepted";
/// Context under which pieces are sealed.
const CONTEXT: &[&[u8]] = &[b"incoming snapshot"];

/// Why a snapshot could not be taken in.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("cannot {attempt} the incoming snapshot {path}: {error}", path = .path.display())]
    File {
        attempt: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("the disk has no room for the incoming snapshot")]
    Full,
    #[error("the incoming snapshot is damaged: {0}")]
    Damaged(String),
    #[error("the installation of a snapshot was interrupted; it goes on at the next start")]
    Interrupted,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(transparent)]
    Dir(#[from] StateDirError),
}

fn damaged(reason: impl ToString) -> SnapshotError {
    SnapshotError::Damaged(reason.to_string())
}

/// The field of `StoreSnapshot` that holds objects of a table.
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

// ---------------------------------------------------------------------------------------------------
// Out

/// The state at one log entry.
pub struct OutgoingSnapshot {
    source: Source,
    /// The entry.
    at: Applied,
    membership: Membership,
}

/// Whose rows are written out.
enum Source {
    Store(Arc<State>),
    Database(View),
}

impl Store {
    /// The state as it is now, to be written out.
    pub fn outgoing_snapshot(&self) -> Result<OutgoingSnapshot, StoreError> {
        let state = self.inner.state.load_full();
        let membership = rows::read_membership(&state.view)?;
        Ok(OutgoingSnapshot {
            at: Applied {
                index: state.applied,
                term: state.applied_term,
            },
            source: Source::Store(state),
            membership,
        })
    }
}

impl OutgoingSnapshot {
    /// The state that a database holds which nobody changes, such as one opened for reading.
    pub fn of_database(db: &Arc<Db>) -> Result<OutgoingSnapshot, StoreError> {
        let view = db.view();
        Ok(OutgoingSnapshot {
            at: view.record(meta::APPLIED)?.unwrap_or_default(),
            membership: rows::read_membership(&view)?,
            source: Source::Database(view),
        })
    }

    fn view(&self) -> &View {
        match &self.source {
            Source::Store(state) => &state.view,
            Source::Database(view) => view,
        }
    }

    /// What the consensus library has to know of it.
    pub fn metadata(&self) -> raftpb::SnapshotMetadata {
        raftpb::SnapshotMetadata {
            conf_state: Some(self.membership.conf_state.clone()),
            index: Some(self.at.index),
            term: Some(self.at.term),
        }
    }

    /// Hands the pieces out one after another, until `take` says no; whether it took all. Blocks on the
    /// disk.
    pub fn write(&self, mut take: impl FnMut(Vec<u8>) -> bool) -> Result<bool, StoreError> {
        let head = Snapshot {
            membership: Some(ClusterSnapshot {
                members: self.membership.members.clone(),
                removed: self.membership.removed.clone(),
            }),
            ..Snapshot::default()
        };
        if !take(head.encode_to_vec()) {
            return Ok(false);
        }
        let view = self.view();
        let mut objects = Vec::with_capacity(PIECE_BYTES);
        for family in [ColumnFamily::Obj, ColumnFamily::Task] {
            let mut found = view.all_rows(family)?;
            while let Some((key, sealed)) = found.next_row()? {
                let table = rows::table_of(key)
                    .ok_or_else(|| StoreError::Disk("a row of an unknown table".to_owned()))?;
                let payload = rows::open(view.db(), key, sealed)?.payload;
                let bytes = payload.len() + encoded_len_varint(payload.len() as u64) + 2;
                if !objects.is_empty()
                    && objects.len() + bytes > PIECE_BYTES
                    && !take(piece_of(&std::mem::take(&mut objects)))
                {
                    return Ok(false);
                }
                encode_key(field_of(table), WireType::LengthDelimited, &mut objects);
                encode_varint(payload.len() as u64, &mut objects);
                objects.put_slice(&payload);
            }
        }
        Ok(objects.is_empty() || take(piece_of(&objects)))
    }
}

/// A `Snapshot` message whose store has these objects.
fn piece_of(objects: &[u8]) -> Vec<u8> {
    let mut piece = Vec::with_capacity(objects.len() + 8);
    encode_key(FIELD_STORE, WireType::LengthDelimited, &mut piece);
    encode_varint(objects.len() as u64, &mut piece);
    piece.put_slice(objects);
    piece
}

// ---------------------------------------------------------------------------------------------------
// In

/// Takes in one snapshot at a time, below `raft/incoming`.
pub struct Incoming {
    dir: PathBuf,
    state_dir: Arc<StateDir>,
    store: Store,
    received: Received,
    /// Rises while something comes in or is put in place.
    progress: Arc<AtomicU64>,
}

/// Index and term of the snapshot that lies complete in the directory. Held while files are renamed.
type Received = Arc<Mutex<Option<(u64, u64)>>>;

/// A snapshot on its way in. If it breaks off nothing stays on the disk.
pub struct Spool {
    dir: PathBuf,
    state_dir: Arc<StateDir>,
    sealer: Arc<Sealer>,
    file: BufWriter<File>,
    at: (u64, u64),
    is_complete: bool,
    received: Received,
    progress: Arc<AtomicU64>,
}

impl Incoming {
    /// The snapshots are to take the place of what `store` shows.
    pub fn new(state_dir: Arc<StateDir>, store: Store) -> Incoming {
        Incoming {
            dir: state_dir.raft_incoming(),
            state_dir,
            store,
            received: Received::default(),
            progress: Arc::default(),
        }
    }

    /// A number that differs from the one before if something has happened in between.
    pub fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Begins to spool a snapshot; what an earlier attempt has left is forgotten.
    pub fn begin(&self, metadata: &raftpb::SnapshotMetadata) -> Result<Spool, SnapshotError> {
        state_dir::create_dir(&self.dir)?;
        let path = self.dir.join(PART);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(FILE_MODE)
            .open(&path)
            .map_err(failed("create", &path))?;
        let mut spool = Spool {
            dir: self.dir.clone(),
            state_dir: self.state_dir.clone(),
            sealer: self.store.inner.state.load().view.db().sealer().clone(),
            file: BufWriter::new(file),
            at: (metadata.index(), metadata.term()),
            is_complete: false,
            received: self.received.clone(),
            progress: self.progress.clone(),
        };
        spool.push(&metadata.encode_to_vec())?;
        Ok(spool)
    }

    /// The snapshot of this place in the log becomes the state of this member at its next start. False if
    /// another one has been received since: then nothing changes, and the leader sends again.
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

    /// Puts the accepted snapshot in place while everybody reads on; returns the membership in it, or `None` if
    /// it cannot be used. Blocks for long, unless `go_on` says no. See [`Store::forget_installation`].
    pub fn install(&self, go_on: &dyn Fn() -> bool) -> Result<Option<Membership>, SnapshotError> {
        if self.state_dir.free_bytes()? < install_bytes(&self.state_dir) + RESERVE_BYTES {
            return Err(SnapshotError::Full);
        }
        let go_on = || {
            self.progress.fetch_add(1, Ordering::Relaxed);
            go_on()
        };
        let installed = self.store.exchange(&self.state_dir, &go_on);
        // What has arrived meanwhile went with the files of this one.
        *self.received.lock() = None;
        installed
    }
}

impl Spool {
    /// Takes a piece.
    pub fn push(&mut self, piece: &[u8]) -> Result<(), SnapshotError> {
        let path = self.dir.join(PART);
        if piece.len() > PIECE_BYTES_MAX {
            return Err(damaged(format!("a piece of {} bytes", piece.len())));
        }
        if self.state_dir.free_bytes()? < RESERVE_BYTES + piece.len() as u64 {
            return Err(SnapshotError::Full);
        }
        self.progress.fetch_add(1, Ordering::Relaxed);
        let sealed = self.sealer.seal(CONTEXT, &[], piece);
        let sealed = sealed.map_err(damaged)?;
        let [length, plain] = [sealed.len(), piece.len()].map(u32::try_from);
        let length = length.map_err(damaged)?.to_be_bytes();
        let plain = plain.map_err(damaged)?.to_be_bytes();
        self.file
            .write_all([length, plain].as_flattened())
            .and_then(|()| self.file.write_all(&sealed))
            .map_err(failed("write", &path))
    }

    /// The snapshot is complete.
    pub fn finish(mut self) -> Result<(), SnapshotError> {
        let path = self.dir.join(PART);
        self.file
            .flush()
            .and_then(|()| self.file.get_ref().sync_all())
            .map_err(failed("sync", &path))?;
        let mut received = self.received.lock();
        *received = None;
        rename(&self.dir, PART, RECEIVED)?;
        *received = Some(self.at);
        self.is_complete = true;
        Ok(())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if !self.is_complete {
            // The next one begins anew in any case.
            let _ = fs::remove_file(self.dir.join(PART));
        }
    }
}

fn failed<'a>(
    attempt: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> SnapshotError + use<'a> {
    move |error| SnapshotError::File {
        attempt,
        path: path.to_owned(),
        error,
    }
}

fn rename(dir: &Path, from: &str, to: &str) -> Result<(), SnapshotError> {
    let path = dir.join(from);
    fs::rename(&path, dir.join(to)).map_err(failed("rename", &path))?;
    Ok(state_dir::sync_dir(dir)?)
}

/// Bytes that are needed to put an accepted snapshot in place: its objects go into write-ahead logs first and
/// into table files then, each by itself, where they hardly compress. 0 if there is none.
pub(super) fn install_bytes(dir: &StateDir) -> u64 {
    let Ok(file) = File::open(dir.raft_incoming().join(ACCEPTED)) else {
        return 0;
    };
    let (mut file, mut bytes) = (BufReader::new(file), 0);
    while let Ok(Some((length, plain))) = next_lengths(&mut file)
        && file.seek_relative(i64::from(length)).is_ok()
    {
        bytes += u64::from(plain).min(PIECE_BYTES_MAX as u64);
    }
    2 * bytes
}

/// What stands in front of a piece in the spool: its length there, and the one it had before it was sealed.
/// `None` at the end.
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

/// Makes an accepted snapshot the state, if there is one; returns its place in the log. To be called before
/// the engines are opened, which then begin the log anew behind it. Blocks.
pub fn install(
    dir: &StateDir,
    active: impl FnOnce() -> Result<Option<(u64, Db)>, SnapshotError>,
    ring: &DekRing,
    options: &DbOptions,
) -> Result<Option<u64>, SnapshotError> {
    let incoming = dir.raft_incoming();
    let accepted = incoming.join(ACCEPTED);
    if !accepted.exists() {
        clear(&incoming)?;
        return Ok(None);
    }
    let built = active().and_then(|active| {
        let (number, old) = active.ok_or_else(|| damaged("there is no database beside it"))?;
        let sealer = old.sealer().clone();
        drop(old);
        let db = build_accepted(dir, number, &sealer, ring, *options, &|| true)?;
        Ok(db.applied()?.index)
    });
    let Some(at) = unless_damaged(built, &incoming)? else {
        return Ok(None);
    };
    clear(&incoming)?;
    tracing::info!(
        index = at,
        "the state that another manager sent is in place"
    );
    Ok(Some(at))
}

/// Forgets a received snapshot that cannot be used: `None`. What was there before is still in place; the leader
/// sends again.
fn unless_damaged<T>(
    built: Result<T, SnapshotError>,
    incoming: &Path,
) -> Result<Option<T>, SnapshotError> {
    match built {
        Ok(built) => Ok(Some(built)),
        Err(SnapshotError::Damaged(reason)) => {
            tracing::error!(
                reason,
                "a received snapshot cannot be used and is forgotten"
            );
            clear(incoming)?;
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Builds a database from the accepted snapshot beside the one with this number, whose sealer has sealed the
/// snapshot, and makes it the active one, durably. After an error nothing has changed, unless only the last sync
/// failed: then the next start may already use the new database.
fn build_accepted(
    dir: &StateDir,
    number: u64,
    sealer: &Arc<Sealer>,
    ring: &DekRing,
    options: DbOptions,
    go_on: &dyn Fn() -> bool,
) -> Result<Arc<Db>, SnapshotError> {
    let accepted = dir.raft_incoming().join(ACCEPTED);
    let file = File::open(&accepted).map_err(failed("open", &accepted))?;
    let mut pieces = Pieces {
        file: BufReader::new(file),
        path: accepted,
        sealer: sealer.clone(),
    };
    let path = recovery::database_path(dir, number + 1);
    remove(&path)?;
    let built = Db::create(&path, ring, &options)
        .map(Arc::new)
        .map_err(SnapshotError::from)
        .and_then(|db| {
            fail::fail_point!("snapshot::before_build");
            build(&mut pieces, &db, go_on)?;
            // The database has no other user: the store that built it is gone.
            db.flush()?;
            fail::fail_point!("snapshot::before_active");
            recovery::set_active(dir, number + 1)?;
            fail::fail_point!("snapshot::after_active", |_| {
                let failed = failed("sync the directory of", &path);
                Err(failed(io::Error::other("injected")))
            });
            Ok(db)
        });
    // What was built may have filled the disk, and goes unless `ACTIVE` names it: that is so if only the sync
    // after replacing `ACTIVE` failed, and without this database the next start would be refused.
    let is_unnamed = || recovery::active_number(dir).is_ok_and(|active| active != Some(number + 1));
    if built.is_err() && is_unnamed() {
        remove(&path)?;
    }
    built
}

/// Forgets whatever was received.
fn clear(incoming: &Path) -> Result<(), SnapshotError> {
    remove(incoming)?;
    Ok(state_dir::create_dir(incoming)?)
}

fn remove(path: &Path) -> Result<(), SnapshotError> {
    files::remove_directory(path).map_err(failed("remove", path))
}

/// The pieces of a spooled snapshot.
struct Pieces {
    file: BufReader<File>,
    path: PathBuf,
    /// Opens what it has sealed.
    sealer: Arc<Sealer>,
}

impl Pieces {
    fn next(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        let lengths = next_lengths(&mut self.file).map_err(failed("read", &self.path))?;
        let Some((length, _)) = lengths else {
            return Ok(None);
        };
        let length = length as usize;
        if length > 2 * PIECE_BYTES_MAX {
            return Err(damaged(format!("a piece of {length} bytes")));
        }
        let mut sealed = vec![0; length];
        self.file
            .read_exact(&mut sealed)
            .map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => damaged("it ends in the middle of a piece"),
                _ => failed("read", &self.path)(error),
            })?;
        let opened = self.sealer.open(CONTEXT, 0, &sealed);
        Ok(Some(Bytes::from(opened.map_err(damaged)?.body)))
    }
}

/// Fills an empty database from the pieces.
fn build(pieces: &mut Pieces, db: &Arc<Db>, go_on: &dyn Fn() -> bool) -> Result<(), SnapshotError> {
    let first = pieces.next()?.ok_or_else(|| damaged("it is empty"))?;
    let metadata = raftpb::SnapshotMetadata::decode(first).map_err(damaged)?;
    let (index, term) = (metadata.index(), metadata.term());
    let store = Store::open(db.clone())?;
    let mut runs = 0;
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
        runs += 1;
        Ok(store.apply(vec![CommittedEntry {
            index: runs,
            term,
            payload: Payload::Request(data.into()),
        }])?)
    };
    let mut parts = Parts::default();
    // A resource needs the extension of its kind, which the peer sends behind it. There are few.
    let mut resources = Vec::new();
    while let Some(piece) = pieces.next()? {
        if !go_on() {
            return Err(SnapshotError::Interrupted);
        }
        let mut objects = parts.take(&piece)?;
        resources.extend(objects.extract_if(.., |(table, _)| *table == Table::Resource));
        put(&objects)?;
    }
    put(&resources)?;
    let cluster = parts.finish()?;
    if store.apply_errors().count() > 0 {
        return Err(damaged("its objects contradict each other"));
    }
    let membership = Membership {
        conf_state: metadata.conf_state.unwrap_or_default(),
        members: cluster.members,
        removed: cluster.removed,
    };
    store.close();
    // Few entries can hold much, so the runs may have got further than the log.
    let at = Applied { index, term };
    let mut changes = db.changes();
    rows::put_membership(&mut changes, db, &membership)?;
    changes.put_record(meta::APPLIED, &at)?;
    changes.put_record(meta::INSTALLING, &at)?;
    Ok(changes.commit_synced()?)
}
