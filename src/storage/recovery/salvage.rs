//! Rebuilding raft data from the readable parts of a corrupt copy.
//!
//! The source is only read. Its readable objects are loaded into a new database, and the readable
//! entries after them are replayed. The result may lack acknowledged writes and votes, so it is
//! marked as restored: it can start a new epoch, but never resume as a member.

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use prost::Message as _;
use prost::bytes::Bytes;

use super::read_only;
use super::{OpenError, RaftStoreOptions, RaftStores};
use crate::api::admin::Epoch;
use crate::api::types::{Node, NodeRole};
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{Db, View, meta};
use crate::storage::dir::files::{if_exists, remove_directory};
use crate::storage::dir::quarantine::copy_files;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::log::scan::{self, Corruption};
use crate::storage::log::{Identity, LogError, LogOptions, LogPosition, Overlay, RaftLog};
use crate::storage::snapshot::load_objects;
use crate::storage::tables::counts::TableCounts;
use crate::storage::tables::rows;
use crate::storage::{Action, Store, StoreError, Table};

/// The most times that the log is cut short in search of a prefix that opens.
const TRUNCATIONS_MAX: usize = 1000;
/// The size above which loaded objects are written.
const BATCH_BYTES: usize = 1 << 20;

/// The findings of a salvage.
#[derive(Debug, Default)]
pub struct Report {
    faults: Vec<String>,
    losses: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for fault in &self.faults {
            writeln!(f, "Found: {fault}")?;
        }
        if self.losses.is_empty() {
            writeln!(f, "Nothing is known to be lost.")?;
        }
        self.losses
            .iter()
            .try_for_each(|loss| writeln!(f, "Lost: {loss}"))
    }
}

/// A failed salvage. The source is unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SalvageError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("cannot replay the raft log: {0}")]
    Replay(String),
    #[error(
        "the cluster's keys or this node's record are lost ({}); restore a backup with `swarm-db \
         restore`",
        .0.faults.join("; ")
    )]
    Unusable(Report),
}

/// Builds raft data in the empty directory `target`.
///
/// `identity` and `epoch` are used if the log does not tell them. `replay` applies a log to a store
/// up to an index.
pub(crate) fn salvage(
    source: &StateDir,
    target: &StateDir,
    ring: &DekRing,
    (mut identity, mut epoch): (Identity, Epoch),
    replay: impl FnOnce(&RaftLog<Overlay>, &Store, u64) -> Result<u64, String>,
) -> Result<Report, SalvageError> {
    let mut report = Report::default();
    let old_db = read_only::open_db(source, ring, &RaftStoreOptions::default());
    let old_db = old_db.and_then(|db| Ok((db.applied()?, db)));
    let old_db = old_db.inspect_err(|error| report.faults.push(error.to_string()));
    let applied = old_db.as_ref().map_or(LogPosition::default(), |db| db.0);
    let scratch = target.path().join("log");
    let old_log = open_log_prefix(source, &scratch, ring, applied, &mut report);
    let old_log = old_log.inspect_err(|error| report.faults.push(error.to_string()));

    let RaftStores { db, mut log, .. } =
        RaftStores::open(target, ring, &RaftStoreOptions::default())?;
    // An interrupted snapshot install leaves a log of another history.
    let is_foreign = |log: &RaftLog<Overlay>| {
        log.term(applied.index)
            .is_ok_and(|term| term != applied.term)
    };
    // A log that was never compacted makes up for any damage to the database.
    let is_log_complete =
        |log: &RaftLog<Overlay>| !is_foreign(log) && readable_end(log, 0) >= applied.index;
    if let Ok((_, old_db)) = &old_db
        && !old_log.as_ref().is_ok_and(is_log_complete)
    {
        copy_objects(&old_db.view(), &db, applied, &mut report)?;
    }
    let store = Store::open(db.clone())?;
    let watermark = super::read_watermark(source).unwrap_or_default();
    let mut last = watermark.last.index;
    if let Ok(old_log) = &old_log {
        if !is_foreign(old_log) {
            let end = readable_end(old_log, store.applied());
            replay(old_log, &store, end).map_err(SalvageError::Replay)?;
        }
        last = last.max(old_log.last_index());
        if let Some(own) = old_log.identity() {
            (identity.raft_id, identity.address) = (own.raft_id, own.address.clone());
            epoch = old_log.epoch().unwrap_or(epoch);
        }
    }
    if last > store.applied() {
        let first = store.applied() + 1;
        report
            .losses
            .push(format!("the writes in log entries {first} to {last}"));
    } else if old_log.is_err() {
        report
            .losses
            .push("any writes that were only in the raft log".to_owned());
    }
    if let count @ 1.. = store.discarded_indexes()?.len() {
        report
            .losses
            .push(format!("{count} writes that depend on lost objects"));
    }
    if store.len(Table::Cluster) == 0 || !keep_manager_role(&store, &identity.node_id)? {
        return Err(SalvageError::Unusable(report));
    }
    store.sync()?;
    store.close();
    let at = db.applied().map_err(OpenError::from)?;
    log.claim_restored(identity, at, at.term, "salvaged data")?;
    log.set_epoch(&epoch)?;
    log.close()?;
    remove_directory(&scratch).map_err(LogError::io("remove", &scratch))?;
    Ok(report)
}

/// Copies the source's log files to `scratch`, and cuts them short until they open.
fn open_log_prefix(
    source: &StateDir,
    scratch: &Path,
    ring: &DekRing,
    applied: LogPosition,
    report: &mut Report,
) -> Result<RaftLog<Overlay>, LogError> {
    let io_error = |error| LogError::io("salvage", scratch)(error);
    copy_files(&source.raft_log(), scratch).map_err(io_error)?;
    let options = LogOptions::default();
    let open = || RaftLog::open_with(source, scratch, Overlay, None, ring, &options, applied);
    for _ in 0..TRUNCATIONS_MAX {
        let found = scan::scan(scratch, applied.index).map_err(io_error)?;
        for padding in found.paddings {
            padding.write_to(&padding.location.file).map_err(io_error)?;
        }
        let mut corruption = match found
            .corruption
            .map_or_else(open, |c| Err(LogError::Corrupt(c)))
        {
            Err(LogError::Corrupt(corruption)) => corruption,
            opened => return opened,
        };
        let name = corruption.location.file.file_name().unwrap_or_default();
        corruption.location.file = scratch.join(name);
        truncate_files(scratch, &corruption).map_err(io_error)?;
        report
            .faults
            .push(format!("corrupt raft log: {}", corruption.reason));
    }
    open()
}

/// Truncates the corrupt file at the error and removes all later files of its queue.
fn truncate_files(log_dir: &Path, corruption: &Corruption) -> io::Result<()> {
    let corrupt = &corruption.location.file;
    for file in scan::list_all(log_dir)? {
        // File numbers are zero-padded, so the paths of one queue sort numerically.
        if file.path.extension() == corrupt.extension() && file.path > *corrupt {
            fs::remove_file(&file.path)?;
        }
    }
    match if_exists(OpenOptions::new().write(true).open(corrupt))? {
        // Without its header, the file would not open.
        Some(_) if corruption.location.offset == 0 => fs::remove_file(corrupt),
        Some(file) => file.set_len(corruption.location.offset),
        None => Ok(()),
    }
}

/// Returns the last index up to which the entries after `after` are readable without a gap.
fn readable_end(log: &RaftLog<Overlay>, after: u64) -> u64 {
    match log.verify(after + 1) {
        _ if log.first_index() > after + 1 => after,
        Ok(()) => log.last_index(),
        Err((index, _)) => index - 1,
    }
}

/// Loads the readable objects of `view`, which is at entry `applied`, into the empty database `db`.
fn copy_objects(
    view: &View,
    db: &Arc<Db>,
    applied: LogPosition,
    report: &mut Report,
) -> Result<(), StoreError> {
    let faults = [
        view.db().verify_tables().err(),
        view.db().check_batches().err(),
    ];
    report
        .faults
        .extend(faults.into_iter().flatten().map(|error| error.to_string()));
    let counts = view.record::<TableCounts>(meta::COUNTS).ok().flatten();
    let store = Store::open(db.clone())?;
    for table in Table::ALL {
        copy_table(view, table, &store, applied.term)?;
        let stored = counts.as_ref().map_or(0, |counts| counts.of(table));
        if let lost @ 1.. = stored.saturating_sub(store.len(table)) {
            report
                .losses
                .push(format!("{lost} of {stored} {} objects", table.name()));
        }
    }
    store.close();
    let mut changes = db.changes();
    // A forced recovery replaces the members anyway.
    rows::put_membership(
        &mut changes,
        &rows::read_membership(view).unwrap_or_default(),
    )?;
    changes.put_record(meta::APPLIED, &applied)?;
    Ok(changes.commit_synced()?)
}

fn copy_table(view: &View, table: Table, store: &Store, term: u64) -> Result<(), StoreError> {
    let (mut batch, mut bytes) = (Vec::<(Table, Bytes)>::new(), 0);
    view.each_readable::<StoreError>(rows::family_of(table), &[table as u8], |row| {
        if let Ok((key, sealed)) = row
            && let Ok(row) = rows::open(view.db(), key, sealed)
        {
            bytes += row.payload.len();
            batch.push((table, row.payload.into()));
        }
        if bytes > BATCH_BYTES {
            load_objects(store, Action::Create, term, &std::mem::take(&mut batch))?;
            bytes = 0;
        }
        Ok(())
    })?;
    load_objects(store, Action::Create, term, &batch)
}

/// Undoes a demotion of the node, which would stop the only manager of the recovered cluster.
/// Returns false if there is no such node.
fn keep_manager_role(store: &Store, node_id: &str) -> Result<bool, StoreError> {
    let Some(stored) = store.view(|view| view.get::<Node>(node_id))? else {
        return Ok(false);
    };
    let mut node = Node::clone(&stored);
    node.set_role(NodeRole::Manager);
    let spec = node.spec.get_or_insert_default();
    spec.set_desired_role(NodeRole::Manager);
    if node != *stored {
        let update = [(Table::Node, node.encode_to_vec().into())];
        load_objects(store, Action::Update, store.db().applied()?.term, &update)?;
    }
    Ok(true)
}
