//! Rebuilding raft data from the readable parts of a corrupt copy.
//!
//! The source is only read. Its readable objects are loaded into a new database, which rebuilds the
//! indexes, and the readable entries after them are replayed. A log entry holds whole objects, so
//! even the applied entries make up for damage to the database.
//!
//! The result may lack acknowledged writes and votes, so it is marked as restored: it can start a
//! new epoch, but never resume as a member.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, OpenOptions};
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use prost::Message as _;
use prost::bytes::Bytes;
use raft::eraftpb::EntryType;

use super::open::damaged::{self, Condition};
use super::open::{OpenError, RaftStoreOptions, RaftStores, read_watermark};
use crate::api::admin::Epoch;
use crate::api::naming::lower;
use crate::api::types::{Annotations, Extension, Node, NodeRole};
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{ColumnFamily, Db, DbError, DbOptions, View, meta};
use crate::storage::dir::files::{if_exists, remove_directory};
use crate::storage::dir::quarantine::copy_files;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::failure::FailureKind;
use crate::storage::log::scan::{self, Corruption};
use crate::storage::log::{Identity, LogError, LogOptions, LogPosition, Overlay, RaftLog};
use crate::storage::store::apply::{CommittedEntry, Payload};
use crate::storage::store::proposal;
use crate::storage::tables::counts::TableCounts;
use crate::storage::tables::{auxiliary, keys, rows};
use crate::storage::{Action, AnyObject, Store, StoreError, Table};

/// The most times that the log is cut short in search of a prefix that opens.
const TRUNCATIONS_MAX: usize = 1000;
/// The size above which loaded objects are written.
const BATCH_BYTES: usize = 1 << 20;
/// The most objects that one line of the report names.
const NAMES_MAX: usize = 1000;

/// The findings of a salvage.
#[derive(Debug, Default)]
pub struct Report {
    pub(crate) faults: Vec<String>,
    pub(crate) losses: Vec<String>,
    /// Possible losses, which only the operator can confirm.
    pub(crate) doubts: Vec<String>,
}

impl Report {
    /// Adds a doubt about the named objects, if there are any.
    fn doubt_objects(&mut self, table: Table, doubt: &str, mut names: Vec<String>) {
        if names.len() > NAMES_MAX {
            let more = format!("and {} more", names.len() - NAMES_MAX);
            names.splice(NAMES_MAX.., [more]);
        }
        if !names.is_empty() {
            let table = table.name();
            let names = names.join(", ");
            self.doubts
                .push(format!("{table} objects that {doubt}: {names}"));
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for fault in &self.faults {
            writeln!(f, "Found: {fault}")?;
        }
        for loss in &self.losses {
            writeln!(f, "Lost: {loss}")?;
        }
        for doubt in &self.doubts {
            writeln!(f, "Check: {doubt}")?;
        }
        if self.losses.is_empty() && self.doubts.is_empty() {
            writeln!(f, "Nothing is known to be lost.")?;
        }
        Ok(())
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
    Db(#[from] DbError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("cannot replay the raft log: {0}")]
    Replay(String),
    #[error(
        "the cluster's keys are lost ({}); restore an intact backup with `swarm-db restore`",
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
    // Open whatever is left of the source. The salvage can do without the log.
    let mut report = Report::default();
    let scratch = target.path().join("scratch");
    let (old_db, condition) = open_database(source, &scratch, ring, &mut report)?;
    let applied = old_db.applied()?;
    let old_log = open_log_prefix(source, &scratch.join("log"), ring, applied, &mut report);
    let old_log = old_log.inspect_err(|error| report.faults.push(error.to_string()));

    let RaftStores { db, log, .. } = RaftStores::open(target, ring, &RaftStoreOptions::default())?;

    // Load the objects. The log can help only if it is readable up to the database's state.
    let whole_log = old_log.as_ref().ok().filter(|log| {
        let start = log.last_compacted().index;
        !is_foreign_log(log, applied) && readable_end(log, start) >= applied.index.max(start + 1)
    });
    load_database(&old_db, condition, applied, whole_log, &db, &mut report)?;
    drop(old_db);

    // Replay the entries that follow the loaded state, up to the first unreadable entry.
    let store = Store::open(db)?;
    let watermark = read_watermark(source).unwrap_or_default();
    let mut last = watermark.last.index;
    if let Ok(old_log) = &old_log {
        if !is_foreign_log(old_log, applied) {
            let end = readable_end(old_log, store.applied());
            replay(old_log, &store, end).map_err(SalvageError::Replay)?;
        }
        last = last.max(old_log.last_index());
        if let Some(own) = old_log.identity() {
            identity.raft_id = own.raft_id;
            identity.address.clone_from(&own.address);
            epoch = old_log.epoch().unwrap_or(epoch);
        }
    }

    report_lost_writes(&store, last, old_log.is_err(), &mut report)?;
    let report = finish(&store, log, identity, &epoch, report)?;
    remove_directory(&scratch).map_err(LogError::io("remove", &scratch))?;
    Ok(report)
}

/// Returns true if `log` belongs to an earlier history than a database at `applied`, as after an
/// interrupted snapshot install. Such a log must not be used.
fn is_foreign_log(log: &RaftLog<Overlay>, applied: LogPosition) -> bool {
    log.term(applied.index)
        .is_ok_and(|term| term != applied.term)
}

/// The rows of a damaged database that are known to be current. Any other may be outdated, or
/// belong to a deleted object.
#[derive(Debug, Clone, Copy)]
enum Trust {
    All,
    /// The rows that were written by this log entry or a later one.
    From(u64),
    Nothing,
}

impl Trust {
    /// Returns whether a row that the log entry `index` has written is known to be current.
    fn covers(self, index: u64) -> bool {
        match self {
            Trust::All => true,
            Trust::From(first) => index >= first,
            Trust::Nothing => false,
        }
    }
}

/// Copies the objects of `old_db` into `db`, unless a replay of the log will recreate them all.
fn load_database(
    old_db: &Arc<Db>,
    condition: Condition,
    applied: LogPosition,
    whole_log: Option<&RaftLog<Overlay>>,
    db: &Arc<Db>,
    report: &mut Report,
) -> Result<(), SalvageError> {
    // A log that was never compacted makes up for any damage to the database.
    if whole_log.is_some_and(|log| log.last_compacted().index == 0) {
        return Ok(());
    }

    let trust = match whole_log {
        Some(log)
            if condition == Condition::Incomplete
                || (condition == Condition::Repaired
                    && applied.index < log.last_compacted().index) =>
        {
            // The database may have lost writes, so redo those that the log still has.
            rewrite_from_log(old_db, log, report)?;
            Trust::From(log.first_index())
        }
        None if condition == Condition::Incomplete => Trust::Nothing,
        _ => Trust::All,
    };

    let expected = Contents::read(old_db)?;
    copy_objects(&old_db.view(), db, &expected, trust, report)?;
    Ok(())
}

/// Reports the writes that could not be replayed. `last` is the highest log index that is known to
/// have existed.
fn report_lost_writes(
    store: &Store,
    last: u64,
    is_log_lost: bool,
    report: &mut Report,
) -> Result<(), StoreError> {
    if last > store.applied() {
        let first = store.applied() + 1;
        report
            .losses
            .push(format!("the writes in log entries {first} to {last}"));
    } else if is_log_lost {
        report
            .losses
            .push("any writes that were only in the raft log".to_owned());
    }

    if let count @ 1.. = store.discarded_indexes()?.len() {
        report
            .losses
            .push(format!("{count} writes that depend on lost objects"));
    }
    Ok(())
}

/// The position and the object counts that a database should have.
pub(crate) struct Contents {
    pub applied: LogPosition,
    pub counts: TableCounts,
}

impl Contents {
    /// Returns the contents according to the database's own records.
    fn read(db: &Db) -> Result<Contents, DbError> {
        Ok(Contents {
            applied: db.applied()?,
            counts: db.record(meta::COUNTS)?.unwrap_or_default(),
        })
    }
}

/// Builds raft data in the empty directory `target` from the files of a backup, which has no log.
/// `expected` is `None` if the backup's manifest is damaged.
pub(crate) fn salvage_backup(
    source: &StateDir,
    target: &StateDir,
    ring: &DekRing,
    (identity, epoch): (Identity, Epoch),
    expected: Option<Contents>,
) -> Result<Report, SalvageError> {
    let mut report = Report::default();
    let scratch = target.path().join("scratch");
    let (old_db, condition) = open_database(source, &scratch, ring, &mut report)?;

    // The manifest tells what the database held, even if the database has lost that record.
    let expected = match expected {
        Some(expected) => expected,
        None => Contents::read(&old_db)?,
    };
    let is_complete = condition != Condition::Incomplete && old_db.applied()? == expected.applied;
    let trust = if is_complete {
        Trust::All
    } else {
        Trust::Nothing
    };

    let RaftStores { db, log, .. } = RaftStores::open(target, ring, &RaftStoreOptions::default())?;
    copy_objects(&old_db.view(), &db, &expected, trust, &mut report)?;
    drop(old_db);

    let report = finish(&Store::open(db)?, log, identity, &epoch, report)?;
    remove_directory(&scratch).map_err(LogError::io("remove", &scratch))?;
    Ok(report)
}

/// Opens the source's database, or a repaired copy of it in `scratch`. A database that is beyond
/// repair counts as empty.
fn open_database(
    source: &StateDir,
    scratch: &Path,
    ring: &DekRing,
    report: &mut Report,
) -> Result<(Arc<Db>, Condition), SalvageError> {
    match damaged::open(source, &scratch.join("db"), ring, &mut report.faults) {
        Err(error) if error.kind() == FailureKind::Corruption => {
            report.faults.push(error.to_string());
            let empty = Db::create(&scratch.join("empty"), ring, &DbOptions::default())?;
            Ok((Arc::new(empty), Condition::Incomplete))
        }
        opened => Ok(opened?),
    }
}

/// Makes the salvaged objects durable, and starts the new log after them.
fn finish(
    store: &Store,
    mut log: RaftLog,
    identity: Identity,
    epoch: &Epoch,
    mut report: Report,
) -> Result<Report, SalvageError> {
    if store.len(Table::Cluster) == 0 {
        return Err(SalvageError::Unusable(report));
    }

    keep_manager_role(store, &identity.node_id, &mut report)?;
    store.flush()?;
    let at = store.db().applied()?;
    store.close();

    log.claim_restored(identity, at, at.term, "salvaged data")?;
    log.set_epoch(epoch)?;
    log.close()?;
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

        let opened = match found.corruption {
            Some(corruption) => Err(LogError::Corrupt(corruption)),
            None => open(),
        };
        let mut corruption = match opened {
            Err(LogError::Corrupt(corruption)) => corruption,
            opened => return opened,
        };

        // Cut the copy at the corruption, and try again. The error may name the original file,
        // which must not be truncated.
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
    if log.first_index() > after + 1 {
        return after;
    }
    match log.verify(after + 1) {
        Ok(()) => log.last_index(),
        Err((index, _)) => index - 1,
    }
}

/// Writes the objects of all readable entries over the rows of the repaired copy `db`. Unlike a
/// replay, this needs no earlier version of an object.
fn rewrite_from_log(
    db: &Arc<Db>,
    log: &RaftLog<Overlay>,
    report: &mut Report,
) -> Result<(), SalvageError> {
    let applied = db.applied()?.index;
    let start = log.last_compacted().index;
    let discarded = auxiliary::read_discarded_indexes(&db.view())?.0;
    let mut counts: TableCounts = db.record(meta::COUNTS)?.unwrap_or_default();

    // If the log starts after the database ends, neither has the writes in between, and the stored
    // counts are useless.
    if applied < start {
        let first = applied + 1;
        let doubt = format!("the writes in log entries {first} to {start} may be lost");
        report.doubts.push(doubt);
        counts = TableCounts::default();
    }

    // Write each entry as one batch. An entry that the store had discarded only advances the
    // applied index.
    for (index, entry) in log.read_each(start + 1..=readable_end(log, start)) {
        let entry = entry?;
        let mut actions = Vec::new();
        if entry.entry_type == EntryType::EntryNormal && !discarded.contains(&index) {
            actions = proposal::decode(entry.data).unwrap_or_default().actions;
        }

        let mut changes = db.changes();
        for (action, (table, payload)) in actions
            .into_iter()
            .filter_map(|raw| raw.action.zip(raw.target))
        {
            let Ok(object) = AnyObject::decode(table, &payload) else {
                continue;
            };
            let key = keys::row(table, object.id());
            if action == Action::Remove {
                changes.delete(rows::family_of(table), &key);
                auxiliary::put_names(&mut changes, &auxiliary::names_key(&object), &[])?;
            } else {
                rows::put(&mut changes, &key, index, &payload)?;
            }

            // The stored counts already include the entries up to the applied index.
            let count = counts.of_mut(table);
            match action {
                Action::Create if index > applied => *count += 1,
                Action::Remove if index > applied => *count = count.saturating_sub(1),
                _ => {}
            }
        }

        changes.put_record(meta::COUNTS, &counts)?;
        changes.put_record(
            meta::APPLIED,
            &LogPosition {
                index,
                term: entry.term,
            },
        )?;
        changes.commit()?;
    }
    Ok(())
}

/// Loads the readable objects of `view` into the empty database `db`. Reports the rows that `trust`
/// does not cover.
fn copy_objects(
    view: &View,
    db: &Arc<Db>,
    expected: &Contents,
    trust: Trust,
    report: &mut Report,
) -> Result<(), StoreError> {
    // Load the objects through a store, which rebuilds the indexes. The stored counts show how many
    // are missing.
    let store = Store::open(db.clone())?;
    for table in Table::ALL {
        copy_table(view, table, &store)?;
        let stored = expected.counts.of(table);
        if let lost @ 1.. = stored.saturating_sub(store.len(table)) {
            report
                .losses
                .push(format!("{lost} of {stored} {} objects", table.name()));
        }
        report_doubts(view, table, trust, report)?;
    }
    store.close();

    // The loading has advanced the applied index, so set it back to that of the source.
    let mut changes = db.changes();
    // A forced recovery replaces the members anyway.
    rows::put_membership(
        &mut changes,
        &rows::read_membership(view).unwrap_or_default(),
    )?;
    changes.delete(ColumnFamily::Meta, meta::DISCARDED);
    changes.put_record(meta::APPLIED, &expected.applied)?;
    Ok(changes.commit_synced()?)
}

/// Calls `visit` with each readable row of a table, and its object.
fn each_object(
    view: &View,
    table: Table,
    mut visit: impl FnMut(rows::DecryptedRow, AnyObject) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    view.each_readable(rows::family_of(table), &[table as u8], |row| {
        if let Ok((key, sealed)) = row
            && let Ok(row) = rows::open(view.db(), key, sealed)
            && let Ok(object) = row.decode(key)
        {
            visit(row, object)?;
        }
        Ok(())
    })
}

/// Returns the lowercase name of an object, if names are unique in its table.
fn unique_name(object: &AnyObject) -> Option<String> {
    if !object.table().has_unique_names() || object.is_history() {
        return None;
    }
    Some(lower(&object.name()?).to_string())
}

fn copy_table(view: &View, table: Table, store: &Store) -> Result<(), StoreError> {
    // If a deletion was lost, the deleted object reappears, and may have the same name as a newer
    // object. Find the newest row of each name, which is the only row to be loaded.
    let mut latest_by_name = HashMap::<String, u64>::new();
    let mut kinds = BTreeSet::new();
    each_object(view, table, |row, object| {
        if let Some(name) = unique_name(&object) {
            let latest = latest_by_name.entry(name).or_default();
            *latest = row.index.max(*latest);
        }
        // A lost history extension is not recreated: it holds a salt, without which the history
        // cannot be searched.
        if !object.is_history() {
            kinds.extend(object.kind().map(str::to_owned));
        }
        Ok(())
    })?;
    restore_extensions(view, store, kinds)?;

    // In a second pass, load the rows in batches of bounded size.
    let mut batch = Vec::<(Table, Bytes)>::new();
    let mut bytes = 0;
    each_object(view, table, |row, object| {
        let latest = unique_name(&object).and_then(|name| latest_by_name.get(&name));
        if latest.is_none_or(|latest| *latest == row.index) {
            bytes += row.payload.len();
            batch.push((table, row.payload.into()));
        }

        if bytes > BATCH_BYTES {
            create_objects(store, table, &std::mem::take(&mut batch))?;
            bytes = 0;
        }
        Ok(())
    })?;
    create_objects(store, table, &batch)
}

/// Recreates the lost extensions among `kinds`. The store rejects a resource whose kind has no
/// extension.
fn restore_extensions(
    view: &View,
    store: &Store,
    mut kinds: BTreeSet<String>,
) -> Result<(), StoreError> {
    each_object(view, Table::Extension, |_, extension| {
        kinds.remove(&*extension.name().unwrap_or_default());
        Ok(())
    })?;

    let extensions = kinds.into_iter().map(|name| {
        let extension = Extension {
            id: name.clone(),
            annotations: Some(Annotations {
                name,
                ..Annotations::default()
            }),
            ..Extension::default()
        };
        (Table::Extension, Bytes::from(extension.encode_to_vec()))
    });
    create_objects(store, Table::Extension, &extensions.collect::<Vec<_>>())
}

/// Creates those of the objects that the store accepts.
fn create_objects(
    store: &Store,
    table: Table,
    objects: &[(Table, Bytes)],
) -> Result<(), StoreError> {
    // The term is arbitrary, because `copy_objects` overwrites the applied position afterwards.
    let create = |objects| load_objects(store, Action::Create, 1, objects);
    let before = store.len(table);
    create(objects)?;
    // The store discards a whole entry for one invalid object.
    if store.len(table) == before {
        objects.chunks(1).try_for_each(create)?;
    }
    Ok(())
}

/// Applies objects as one made-up log entry, so that they are validated and indexed as usual.
fn load_objects(
    store: &Store,
    action: Action,
    term: u64,
    objects: &[(Table, Bytes)],
) -> Result<(), StoreError> {
    if objects.is_empty() {
        return Ok(());
    }
    let changes = objects
        .iter()
        .map(|(table, payload)| (action, *table, payload));
    store.apply(vec![CommittedEntry {
        index: store.applied() + 1,
        term,
        payload: Payload::Request(proposal::encode(0, BATCH_BYTES, changes).into()),
    }])
}

/// Reports the rows that `trust` does not cover, and compares the rows with the name records.
/// Those are in other files, so they reveal the creations and deletions that the rows have lost.
fn report_doubts(
    view: &View,
    table: Table,
    trust: Trust,
    report: &mut Report,
) -> Result<(), StoreError> {
    // Collect the name of each object that has a name record, by ID.
    let has_names = !matches!(table, Table::Task | Table::Resource);
    let mut indexed = BTreeMap::new();
    if has_names {
        let read = auxiliary::each_name_record(view, table, |id, keys| {
            let prefix = [table as u8, keys::Index::Name as u8];
            let name = keys
                .iter()
                .find_map(|key| Some(keys::take_text(key.strip_prefix(&prefix)?)?.0));
            indexed.insert(id.to_owned(), name.unwrap_or_else(|| id.to_owned()));
        });
        report
            .faults
            .extend(read.err().map(|error| error.to_string()));
    }

    // Cross off each object that has a row. An old row without a name record may be that of a
    // deleted object.
    let mut unconfirmed = 0_u64;
    let mut unindexed = Vec::new();
    each_object(view, table, |row, object| {
        let is_indexed = indexed.remove(object.id()).is_some();
        if !trust.covers(row.index) {
            unconfirmed += 1;
            let name = object.name().unwrap_or_default();
            if has_names && !is_indexed && !name.is_empty() {
                unindexed.push(format!("{} ({})", name.escape_debug(), object.id()));
            }
        }
        Ok(())
    })?;

    // The remaining names have no row.
    let missing = indexed.values().map(|name| name.escape_debug().to_string());
    report.doubt_objects(
        table,
        "are lost, unless they had been deleted",
        missing.collect(),
    );
    report.doubt_objects(table, "may have been deleted, and have returned", unindexed);
    if unconfirmed > 0 {
        report.doubts.push(format!(
            "{unconfirmed} {} objects may be outdated or have been deleted, since no log entry \
             confirms them",
            table.name()
        ));
    }
    Ok(())
}

/// Undoes a demotion of the node, which would stop the only manager of the recovered cluster.
fn keep_manager_role(store: &Store, node_id: &str, report: &mut Report) -> Result<(), StoreError> {
    let Some(stored) = store.view(|view| view.get::<Node>(node_id))? else {
        let loss = "this node's record, which the manager creates again without its labels";
        report.losses.push(loss.to_owned());
        return Ok(());
    };

    let mut node = Node::clone(&stored);
    node.set_role(NodeRole::Manager);
    let spec = node.spec.get_or_insert_default();
    spec.set_desired_role(NodeRole::Manager);
    if node != *stored {
        let update = [(Table::Node, node.encode_to_vec().into())];
        load_objects(store, Action::Update, store.db().applied()?.term, &update)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{Resource, Service};
    use crate::storage::By;
    use crate::storage::tests::support::{annotations, ids, node, service};
    use crate::storage::testutil::{TestStore, ring};

    #[test]
    fn inconsistent_rows_cost_no_intact_object() {
        let [source, target] = [(); 2].map(|()| TestStore::without_proposer());
        let db = source.db();
        let mut changes = db.changes();
        let mut put = |table, id: &str, index, payload: Vec<u8>| {
            rows::put(&mut changes, &keys::row(table, id), index, &payload).unwrap();
        };

        // A deleted service has returned, and has the name of a newer one.
        put(Table::Service, "a", 1, service("a", "web").encode_to_vec());
        put(Table::Service, "b", 2, service("b", "WEB").encode_to_vec());
        // The store rejects the second of two services that have one ID.
        put(Table::Service, "c", 3, service("c", "db").encode_to_vec());
        put(
            Table::Service,
            "d",
            3,
            service("c", "cache").encode_to_vec(),
        );
        // A resource has lost its extension.
        let resource = Resource {
            id: "r".into(),
            kind: "lost".into(),
            annotations: annotations("r"),
            ..Resource::default()
        };
        put(Table::Resource, "r", 4, resource.encode_to_vec());
        changes.commit().unwrap();

        for table in [Table::Service, Table::Resource] {
            copy_table(&db.view(), table, &target).unwrap();
        }
        assert_eq!(ids::<Service>(&target, By::All), ["b", "c"]);
        assert_eq!(ids::<Resource>(&target, By::All), ["r"]);

        // The operator learns of the discarded write, and of each other kind of loss.
        let mut report = Report::default();
        report_lost_writes(&target, target.applied(), true, &mut report).unwrap();
        keep_manager_role(&target, "node", &mut report).unwrap();
        let report = report.to_string();
        for loss in [
            "only in the raft log",
            "depend on lost objects",
            "this node's record",
        ] {
            assert!(report.contains(loss), "{report}");
        }
    }

    /// Unlike the names of services, hostnames need not be unique.
    #[test]
    fn nodes_with_one_hostname_are_all_kept() {
        let [source, target] = [(); 2].map(|()| TestStore::without_proposer());
        let db = source.db();
        let mut changes = db.changes();
        for (id, index) in [("older", 1), ("younger", 2)] {
            let payload = node(id, "host").encode_to_vec();
            rows::put(&mut changes, &keys::row(Table::Node, id), index, &payload).unwrap();
        }
        changes.commit().unwrap();

        copy_table(&db.view(), Table::Node, &target).unwrap();
        assert_eq!(ids::<Node>(&target, By::All), ["older", "younger"]);
    }

    #[test]
    fn without_a_log_all_rows_of_an_incomplete_database_are_loaded_and_doubted() {
        let source = TestStore::without_proposer();
        let old_db = source.db();
        let mut changes = old_db.changes();
        // The first row alone fills a batch.
        for (id, bytes) in [("a", BATCH_BYTES), ("b", 0)] {
            let extension = Extension {
                id: id.into(),
                annotations: annotations(id),
                description: "x".repeat(bytes),
                ..Extension::default()
            };
            let key = keys::row(Table::Extension, id);
            rows::put(&mut changes, &key, 1, &extension.encode_to_vec()).unwrap();
        }
        changes.commit().unwrap();

        let temp = tempfile::tempdir().unwrap();
        let db = Db::create(&temp.path().join("db"), &ring(), &DbOptions::default());
        let db = Arc::new(db.unwrap());
        let mut report = Report::default();
        let applied = LogPosition::default();
        load_database(
            &old_db,
            Condition::Incomplete,
            applied,
            None,
            &db,
            &mut report,
        )
        .unwrap();

        assert_eq!(Contents::read(&db).unwrap().counts.total(), 2);
        let doubt = "2 extension objects may be outdated";
        assert!(report.to_string().contains(doubt), "{report}");
    }

    #[test]
    fn log_is_cut_only_after_the_corruption_and_in_its_queue() {
        let names = [
            (1, "raftlog"),
            (2, "raftlog"),
            (3, "raftlog"),
            (3, "rewrite"),
        ];
        for (offset, remaining) in [(4, Some(4)), (0, None)] {
            let temp = tempfile::tempdir().unwrap();
            let files =
                names.map(|(number, queue)| temp.path().join(format!("{number:016}.{queue}")));
            for file in &files {
                fs::write(file, [1; 10]).unwrap();
            }
            let corruption = Corruption {
                location: scan::Location {
                    file: files[1].clone(),
                    offset,
                },
                reason: "a bad bit".into(),
            };

            truncate_files(temp.path(), &corruption).unwrap();
            let lengths = files.map(|file| Some(file.metadata().ok()?.len()));
            assert_eq!(
                lengths,
                [Some(10), remaining, None, Some(10)],
                "at {offset}"
            );
        }
    }
}
