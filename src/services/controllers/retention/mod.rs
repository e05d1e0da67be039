//! Garbage collection of the change history, by age and by size.
//!
//! Writers only append. A sweep deletes what has expired, so the limits can be exceeded until the
//! next one. [`budget`] divides the size limit among the stacks.
//!
//! The first sweep of a leader reads the whole history, and notes each object's size and next
//! expiry. Later sweeps read only the objects that have changed or expired since, until the history
//! exceeds its size limit or the settings change.
//!
//! A *horizon* is the newest raft index at which a record has been deleted, like etcd's compaction
//! revision: the history before it is incomplete. There is one for the cluster, and one for each
//! stack that the size limit has trimmed.

mod budget;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;

use crate::api::admin::HistoryRecord;
use crate::api::time;
use crate::services::leader::reconcile::read;
use crate::services::model::cluster::default_cluster;
use crate::services::model::history::row::{HORIZON_ID, Part, Row, Verb};
use crate::services::model::history::{Settings, hash_in, is_confidential, stack_horizon_id};
use crate::storage::{Query, ReadTx, RecordTable, Source as _, Store, StoreError, Subject, Tx};
use budget::{Content, Cutoffs, Usage};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// After a sweep of the whole history, one periodic check is skipped per this many stored rows, up
/// to [`SKIPPED_CHECKS_MAX`]. That bounds the collector's share of the CPU.
const ROWS_PER_SKIPPED_CHECK: u64 = 50_000;
const SKIPPED_CHECKS_MAX: u64 = 29;
/// Maximum number of history rows that one scan selects to delete or shrink, to bound its memory.
const EDITS_MAX: usize = 50_000;
/// Maximum rounds of size-based eviction per sweep. Under a steady flood of writes, every scan
/// would find the history too large again, and the sweep would never end.
const EVICTION_ROUNDS_MAX: usize = 3;
/// The size of a row apart from its record: IDs, names, times and encryption.
const ROW_OVERHEAD_BYTES: u64 = 350;

/// A full history is trimmed to this many percent of its size limit. Otherwise each new record would
/// need another sweep of all rows.
const TRIMMED_PERCENT: u64 = 99;

/// What a scan has found in the rows of one object, after its deletions.
#[derive(Default)]
struct Tally {
    bytes: u64,
    /// The Unix time at which the next row expires.
    next_expiry: Option<i64>,
}

/// The state of the history after a successful sweep.
pub(crate) struct Swept {
    settings: Settings,
    /// The applied index of the view that the sweep has read.
    applied: u64,
    /// The objects that have rows, by their hash.
    objects: HashMap<String, Tally>,
}

impl Swept {
    /// Returns the hashes of the objects whose rows have changed or expired since the sweep, or
    /// `None` if too many have changed to tell.
    fn due(&self, view: &ReadTx, now: i64) -> Option<BTreeSet<String>> {
        let subject = Subject::Records(RecordTable::History);
        let changed = view.ids_changed_since(subject, self.applied)?;
        let changed = changed.iter().map(|id| hash_in(id));

        let has_expired = |tally: &Tally| tally.next_expiry.is_some_and(|at| at <= now);
        let expired = self.objects.iter().filter(|(_, tally)| has_expired(tally));
        let hashes = changed.chain(expired.map(|(hash, _)| hash.as_str()));
        // The cluster's horizon belongs to no object.
        Some(
            hashes
                .filter(|hash| !hash.is_empty())
                .map(str::to_owned)
                .collect(),
        )
    }

    /// Sweeps only the objects that are due. Returns `None` if that was not enough.
    async fn continued(mut self, store: &Store, now: i64) -> Result<Option<Swept>, StoreError> {
        let (applied, due) = store.view(|view| (view.applied(), self.due(view, now)));
        let Some(due) = due else {
            return Ok(None);
        };
        self.applied = applied;
        if due.is_empty() {
            return Ok(Some(self));
        }

        let settings = self.settings;
        let due = Arc::new(due);
        let scope = Scope::Objects(Arc::clone(&due));
        let run =
            move |view: &ReadTx| HistoryScan::run(view, &scope, settings, now, Cutoffs::default());
        let scan = read(store, run).await?;
        let is_complete = scan.edits.len() < EDITS_MAX;
        apply(store, scan.edits, scan.horizons).await?;

        for hash in due.iter() {
            self.objects.remove(hash);
        }
        self.objects.extend(scan.objects);
        let bytes: u64 = self.objects.values().map(|tally| tally.bytes).sum();
        Ok((is_complete && bytes <= settings.bytes).then_some(self))
    }
}

/// Sweeps the history at a limited rate, and at once when the retention settings change.
pub(crate) async fn sweep_periodically(store: Store) {
    let mut swept: Option<Swept> = None;
    let mut last_settings = None;
    let mut checks_to_skip: u64 = 0;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        let settings = Settings::of(store.view(default_cluster).ok().flatten().as_deref());
        let now = time::now().seconds;
        if last_settings.replace(settings) != Some(settings) {
            swept = None;
        } else if checks_to_skip > 0 {
            checks_to_skip -= 1;
            continue;
        }

        let result = async {
            if let Some(last) = swept.take()
                && let Some(next) = last.continued(&store, now).await?
            {
                return Ok(next);
            }
            let rows = store.view(ReadTx::record_count);
            checks_to_skip = SKIPPED_CHECKS_MAX.min(rows / ROWS_PER_SKIPPED_CHECK);
            sweep(&store, settings, now).await
        };
        match result.await {
            Ok(next) => swept = Some(next),
            Err(error) => tracing::warn!(%error, "cannot delete expired history"),
        }
    }
}

/// Reads the whole history, and deletes what exceeds the retention `settings` at the Unix time
/// `now`.
pub(crate) async fn sweep(
    store: &Store,
    settings: Settings,
    now: i64,
) -> Result<Swept, StoreError> {
    let trimmed_bytes = settings.bytes - settings.bytes / 100 * (100 - TRIMMED_PERCENT);
    let mut cutoffs = Cutoffs::default();
    let mut rounds = 0;
    loop {
        let applied = store.applied();
        let scan = read(store, move |view| {
            HistoryScan::run(view, &Scope::All, settings, now, cutoffs)
        })
        .await?;
        let is_complete = scan.edits.len() < EDITS_MAX;
        apply(store, scan.edits, scan.horizons).await?;

        // A scan measures the sizes, so only the next scan can delete what exceeds the limit.
        if scan.usage.bytes() > settings.bytes
            && let Some(raised) = scan.usage.cutoffs(trimmed_bytes, &scan.cutoffs)
            && rounds < EVICTION_ROUNDS_MAX
        {
            rounds += 1;
            cutoffs = raised;
        } else if is_complete {
            return Ok(Swept {
                settings,
                applied,
                objects: scan.objects,
            });
        } else {
            cutoffs = scan.cutoffs;
        }
    }
}

/// The rows that a scan reads.
enum Scope {
    All,
    /// The rows of the objects with these hashes.
    Objects(Arc<BTreeSet<String>>),
}

impl Scope {
    fn queries(&self, part: Part) -> Vec<Query<HistoryRecord>> {
        let of_object = |hash: &String| Query::history(part.prefix() + hash);
        match self {
            Scope::All => vec![part.query()],
            Scope::Objects(hashes) => hashes.iter().map(of_object).collect(),
        }
    }
}

/// A change that garbage collection makes to a row of the history.
enum Edit {
    /// Deletes the row. If `horizon_id` is given, first advances that compaction marker, which says
    /// how far back the history is complete.
    Delete {
        id: String,
        horizon_id: Option<String>,
    },
    /// Removes the stored spec from a change record, but keeps who changed what.
    DropSpec { id: String },
}

/// The retention limit, age or size, because of which a history record is deleted.
#[derive(Clone, Copy)]
enum Limit {
    Age,
    Size,
}

/// The state of a scan within the changes of one object, which come newest first.
#[derive(Default)]
struct ObjectScan {
    hash: String,
    specs: u64,
    /// The digests of the specs that newer records have.
    digests: HashSet<Vec<u8>>,
    /// The raft index of the change that replaced or removed the next spec that the scan will meet,
    /// or `None` if that is the object's current spec.
    superseded_at: Option<u64>,
    /// The limit that has caused one of the object's records to be deleted. All its older records
    /// are then deleted too, so that its history has no gap.
    cut_by: Option<Limit>,
}

/// One scan of the history, which collects the rows to delete or shrink.
struct HistoryScan {
    settings: Settings,
    now: i64,
    cutoffs: Cutoffs,
    /// The last [`EDITS_MAX`] rows selected to be deleted or shrunk. They are processed in reverse.
    edits: VecDeque<Edit>,
    /// The new compaction markers, which say how far back the history is complete, by row ID.
    horizons: BTreeMap<String, HistoryRecord>,
    /// The size of the history that remains after the deletions.
    usage: Usage,
    /// The objects that have been visited, by their hash.
    objects: HashMap<String, Tally>,
    /// The Unix time at which the row that is being visited expires, if it does.
    row_expiry: Option<i64>,
}

impl HistoryScan {
    /// Scans the history for the rows to delete or shrink under the limits on age, count and size.
    fn run(
        view: &ReadTx,
        scope: &Scope,
        settings: Settings,
        now: i64,
        cutoffs: Cutoffs,
    ) -> Result<HistoryScan, StoreError> {
        let mut scan = HistoryScan {
            settings,
            now,
            cutoffs,
            edits: VecDeque::new(),
            horizons: BTreeMap::new(),
            usage: Usage::new(view.applied()),
            objects: HashMap::new(),
            row_expiry: None,
        };

        let mut object = ObjectScan::default();
        // Rows are deleted in the reverse of this scan order. Secret data thus goes before the
        // records that a purge needs to find it, and an expired compaction marker before its ID is
        // reused.
        let parts = [Part::Changes, Part::Data, Part::StackHorizons];
        for query in parts.into_iter().flat_map(|part| scope.queries(part)) {
            view.try_each_record(query, |row| {
                let hash = hash_in(&row.id).to_owned();
                let bytes_before = scan.usage.bytes();
                match Row::new(&row.id, row.record) {
                    Some(Row::Change(verb, record)) => {
                        scan.visit_change(view, &mut object, row.id, verb, record)?
                    }
                    Some(Row::Data(record)) => scan.visit_data(view, row.id, &record)?,
                    Some(Row::Horizon(record)) => scan.visit_horizon(view, row.id, &record)?,
                    None => {}
                }

                let tally = scan.objects.entry(hash).or_default();
                tally.bytes += scan.usage.bytes() - bytes_before;
                let expiries = tally.next_expiry.into_iter().chain(scan.row_expiry.take());
                tally.next_expiry = expiries.min();
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(scan)
    }

    fn visit_change(
        &mut self,
        view: &ReadTx,
        object: &mut ObjectScan,
        id: String,
        verb: Verb,
        record: HistoryRecord,
    ) -> Result<(), StoreError> {
        let is_newest = object.hash != hash_in(&id);
        if is_newest {
            *object = ObjectScan {
                hash: hash_in(&id).to_owned(),
                ..Default::default()
            };
            let is_gone = matches!(verb, Verb::Remove | Verb::Purge);
            if is_gone && self.check_expiry(&record, self.settings.retention) {
                object.cut_by = Some(Limit::Age);
            }
        }

        if record.index < self.cutoffs.of(&record.stack).records {
            object.cut_by.get_or_insert(Limit::Size);
        }
        match object.cut_by {
            // A purge cannot be undone, so deleting its record need not mark the history as
            // incomplete.
            Some(_) if verb == Verb::Purge => self.delete(id),
            Some(limit) => self.delete_behind_horizon(view, id, &record, limit)?,
            None => self.keep_change(object, id, verb, record),
        }
        Ok(())
    }

    /// Counts the size of a change record that is kept, and decides whether to keep its spec too. A
    /// spec's age counts from the change that replaced it, because it is needed to undo that
    /// change.
    fn keep_change(
        &mut self,
        object: &mut ObjectScan,
        id: String,
        verb: Verb,
        mut record: HistoryRecord,
    ) {
        if verb == Verb::Remove {
            object.superseded_at = Some(record.index);
        }

        let has_spec = !record.object.is_empty();
        let is_repeated = has_spec
            && !record.spec_digest.is_empty()
            && !object.digests.insert(record.spec_digest.clone());
        // A spec that a newer record repeats is redundant, except in the record of a removal:
        // undoing a removal reads only that record.
        let is_redundant = is_repeated && verb != Verb::Remove;
        object.specs += u64::from(has_spec && !is_redundant);

        // Only a spec that has been replaced or removed may be dropped.
        if has_spec && let Some(index) = object.superseded_at {
            let spec = std::mem::take(&mut record.object);
            let is_surplus = is_redundant || object.specs > self.settings.specs.max(1);
            if is_surplus || index < self.cutoffs.of(&record.stack).specs {
                self.push(Edit::DropSpec { id });
            } else {
                self.usage
                    .add(&record.stack, Content::Spec, index, spec.len() as u64);
            }
        }

        if !verb.has_derived_spec() {
            object.superseded_at = Some(record.index);
        }
        self.usage.add(
            &record.stack,
            Content::Record,
            record.index,
            row_bytes(&record),
        );
    }

    /// Keeps or deletes the data of a removed secret or config. The data counts towards the stack
    /// of its newest change record, and must not outlive that record, which a purge needs to find
    /// it.
    fn visit_data(
        &mut self,
        view: &ReadTx,
        id: String,
        data: &HistoryRecord,
    ) -> Result<(), StoreError> {
        let Some(owner) = newest_change(view, hash_in(&id))? else {
            self.delete(id);
            return Ok(());
        };

        let mut retention = self.settings.retention;
        if is_confidential(&data.kind) {
            retention = retention.min(self.settings.secret_retention);
        }

        let cutoff = self.cutoffs.of(&owner.stack);
        let is_evicted = data.index < cutoff.data || owner.index < cutoff.records;
        if is_evicted || self.check_expiry(data, retention) {
            self.delete(id);
        } else {
            self.usage
                .add(&owner.stack, Content::Data, data.index, row_bytes(data));
        }
        Ok(())
    }

    /// Merges a stack's expired compaction marker, which says how far back its history is complete,
    /// into the cluster's marker, so that removed stacks leave no rows.
    fn visit_horizon(
        &mut self,
        view: &ReadTx,
        id: String,
        horizon: &HistoryRecord,
    ) -> Result<(), StoreError> {
        if self.check_expiry(horizon, self.settings.retention) {
            self.delete_behind_horizon(view, id, horizon, Limit::Age)?;
        }
        Ok(())
    }

    /// Returns whether a row is older than `retention`. If not, notes when it will be.
    fn check_expiry(&mut self, record: &HistoryRecord, retention: Duration) -> bool {
        let written = record.time.unwrap_or_default().seconds;
        let expiry = written.saturating_add_unsigned(retention.as_secs());
        if expiry > self.now {
            self.row_expiry = Some(expiry);
        }
        expiry <= self.now
    }

    /// Deletes a row, and marks the history up to that row as incomplete. The size limit marks only
    /// the row's own stack, so that one busy stack cannot keep others from being restored. For a
    /// row without a stack, the size limit marks nothing.
    fn delete_behind_horizon(
        &mut self,
        view: &ReadTx,
        id: String,
        record: &HistoryRecord,
        limit: Limit,
    ) -> Result<(), StoreError> {
        let (horizon_id, stack) = match limit {
            Limit::Age => (HORIZON_ID.to_owned(), String::new()),
            Limit::Size if record.stack.is_empty() => {
                self.delete(id);
                return Ok(());
            }
            Limit::Size => (stack_horizon_id(view, &record.stack)?, record.stack.clone()),
        };

        let horizon = match self.horizons.entry(horizon_id.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(view.record_or_default(horizon_id.as_str())?),
        };
        if record.index > horizon.index {
            *horizon = HistoryRecord {
                index: record.index,
                time: record.time,
                stack,
                ..Default::default()
            };
        }

        self.push(Edit::Delete {
            id,
            horizon_id: Some(horizon_id),
        });
        Ok(())
    }

    fn delete(&mut self, id: String) {
        self.push(Edit::Delete {
            id,
            horizon_id: None,
        });
    }

    fn push(&mut self, edit: Edit) {
        // An object's rows are visited newest first and must be deleted oldest first, so a full
        // queue drops its earliest edits. The next scan finds them again.
        if self.edits.len() == EDITS_MAX {
            self.edits.pop_front();
        }
        self.edits.push_back(edit);
    }
}

fn row_bytes(record: &HistoryRecord) -> u64 {
    ROW_OVERHEAD_BYTES + record.encoded_len() as u64
}

fn newest_change(view: &ReadTx, hash: &str) -> Result<Option<HistoryRecord>, StoreError> {
    let mut newest = None;
    view.try_each_record(Query::history(Part::Changes.prefix() + hash), |row| {
        newest = Some(row.record);
        Ok(ControlFlow::Break(()))
    })?;
    Ok(newest)
}

/// Applies edits in reverse order, so that an interruption leaves each object its newest records.
async fn apply(
    store: &Store,
    edits: VecDeque<Edit>,
    mut horizons: BTreeMap<String, HistoryRecord>,
) -> Result<(), StoreError> {
    let mut batch = store.batch();
    for edit in edits.into_iter().rev() {
        match edit {
            Edit::Delete { id, horizon_id } => {
                let horizon = horizon_id.and_then(|id| horizons.remove_entry(&id));
                let delete = |tx: &mut Tx| {
                    if let Some((horizon_id, horizon)) = &horizon {
                        tx.put_record(horizon, horizon_id)?;
                    }
                    tx.delete_record::<HistoryRecord>(&id)
                };
                batch.update(delete).await?;
            }
            Edit::DropSpec { id } => batch.update(|tx| drop_spec(tx, &id)).await?,
        }
    }
    batch.commit().await
}

/// Replaces a record with one that has no spec, unless it has been purged meanwhile.
fn drop_spec(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    if let Some(mut record) = tx.get_record::<HistoryRecord>(id)? {
        record.object.clear();
        tx.put_record(&record, id)?;
    }
    Ok(())
}

/// Deletes the whole history, last row to first, and returns the number of its rows.
pub(crate) async fn erase_all(store: &Store) -> Result<usize, StoreError> {
    let ids = read(store, |view| view.record_ids(Query::<HistoryRecord>::all())).await?;

    let mut batch = store.batch();
    for id in ids.iter().rev() {
        let delete = |tx: &mut Tx| tx.delete_record::<HistoryRecord>(id);
        batch.update(delete).await?;
    }
    batch.commit().await?;
    Ok(ids.len())
}
