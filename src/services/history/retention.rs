//! The limits of the history, and the leader service that enforces them.
//!
//! Writers only append. A sweep reads the whole history and deletes what has expired, so the limits
//! can be exceeded until the next one.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use prost::Message as _;

use super::{CHANGES, DATA, EXTENSION_ID, HORIZON_ID, id_prefix, record_in, scan, verb};
use crate::api::admin::HistoryRecord;
use crate::api::labels::{
    self, HISTORY_BYTES_LABEL, HISTORY_RETENTION_LABEL, HISTORY_SECRET_RETENTION_LABEL,
    HISTORY_SPECS_LABEL,
};
use crate::api::naming::HISTORY_ID_PREFIX;
use crate::api::time;
use crate::api::types::{Annotations, Cluster};
use crate::services::bootstrap::default_cluster;
use crate::services::leader::reconcile::read;
use crate::services::records;
use crate::storage::{ReadTx, Store, StoreError, Table, Tx};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// After a sweep, one check is skipped per this many rows, which bounds its share of the CPU.
const ROWS_PER_SKIPPED_CHECK: u64 = 50_000;
const SKIPPED_CHECKS_MAX: u64 = 29;
/// The most rows that one scan collects for deletion, to bound its memory.
const DELETIONS_MAX: usize = 50_000;
/// The size of a row apart from its record: IDs, names, times and encryption.
const ROW_OVERHEAD_BYTES: u64 = 350;
/// The number of index ranges in which a sweep adds up sizes.
const RANGES: u64 = 65_536;

/// The cluster's limits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Settings {
    specs: u64,
    bytes: u64,
    retention: Duration,
    pub secret_retention: Duration,
}

impl Settings {
    /// Reads the limits, with defaults for missing or invalid labels.
    pub(crate) fn of(cluster: Option<&Cluster>) -> Settings {
        let unset = Annotations::default();
        let annotations = cluster.map_or(&unset, |cluster| cluster.spec().annotations());
        let duration = |label| labels::duration(annotations, label).unwrap_or_default();
        Settings {
            specs: labels::number(annotations, HISTORY_SPECS_LABEL),
            bytes: labels::number(annotations, HISTORY_BYTES_LABEL),
            retention: duration(HISTORY_RETENTION_LABEL),
            secret_retention: duration(HISTORY_SECRET_RETENTION_LABEL),
        }
    }
}

/// Sweeps whenever the settings have changed, and after a pause if rows were added or are due.
pub(crate) async fn sweep_periodically(store: Store) {
    let (mut swept_with, mut swept_rows, mut due, mut pause) = (None, 0, i64::MAX, 0u64);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let settings = Settings::of(store.view(default_cluster).ok().flatten().as_deref());
        let (rows, now) = (store.len(Table::Resource), time::now().seconds);
        if swept_with == Some(settings) && (pause > 0 || (rows == swept_rows && now < due)) {
            pause = pause.saturating_sub(1);
            continue;
        }
        match sweep(&store, settings, now).await {
            Ok(next) => (swept_with, swept_rows, due) = (Some(settings), rows, next),
            Err(error) => tracing::warn!(%error, "cannot delete expired history"),
        }
        pause = SKIPPED_CHECKS_MAX.min(store.len(Table::Resource) / ROWS_PER_SKIPPED_CHECK);
    }
}

/// The outcome of reading the whole history.
struct Survey {
    /// The IDs of the last [`DELETIONS_MAX`] expired rows.
    expired: VecDeque<String>,
    /// The newest expired change before which the state of a stack can no longer be told.
    horizon: HistoryRecord,
    /// The bytes that remain, by the end of a range of indexes.
    bytes: BTreeMap<u64, u64>,
    /// The Unix time at which the next row expires.
    due: i64,
}

/// Deletes what exceeds `settings` at the Unix time `now`. Returns when the next row expires.
pub(crate) async fn sweep(store: &Store, settings: Settings, now: i64) -> Result<i64, StoreError> {
    let mut first_index = 0;
    loop {
        let survey = read(store, move |view| survey(view, settings, now, first_index)).await?;
        let advance = |tx: &mut Tx| records::put(tx, HORIZON_ID, &survey.horizon);
        let deleted = delete(store, survey.expired, advance).await?;
        let mut total = 0;
        let excess = survey.bytes.iter().rev().find(|(_, bytes)| {
            total += **bytes;
            total > settings.bytes
        });
        match excess {
            Some((end, _)) => first_index = *end,
            None if deleted < DELETIONS_MAX => return Ok(survey.due),
            None => {}
        }
    }
}

/// Finds the rows that have expired or are older than `first_index`.
fn survey(
    view: &ReadTx,
    settings: Settings,
    now: i64,
    first_index: u64,
) -> Result<Survey, StoreError> {
    let mut survey = Survey {
        expired: VecDeque::new(),
        horizon: record_in(view.get(HORIZON_ID)?),
        bytes: BTreeMap::new(),
        due: i64::MAX,
    };
    let range_width = view.applied() / RANGES + 1;
    // The object whose rows are being read, and whether its remaining rows have expired.
    let (mut object, mut specs, mut is_cut) = (String::new(), 0, false);
    let mut visit = |id: &str, record: HistoryRecord| {
        // Only the rows of retained data have no verb.
        let is_data = record.verb.is_empty();
        let prefix = id.rsplit_once('/').map_or(id, |(prefix, _)| prefix);
        let is_newest = is_data || prefix != object;
        if is_newest {
            (object, specs, is_cut) = (prefix.to_owned(), 0, false);
        }
        let retention = match (&*record.kind, &*record.verb) {
            // A value must not outlast the records through which it can be purged.
            ("secret", _) if is_data => settings.secret_retention.min(settings.retention),
            (_, "" | verb::REMOVE | verb::PURGE) if is_newest => settings.retention,
            _ => Duration::MAX,
        };
        let seconds = record.time.unwrap_or_default().seconds;
        let expiry = seconds.saturating_add_unsigned(retention.as_secs());
        if !is_cut && (expiry <= now || record.index < first_index) {
            is_cut = true;
            if !is_data && record.verb != verb::PURGE && record.index > survey.horizon.index {
                (survey.horizon.index, survey.horizon.time) = (record.index, record.time);
            }
        }
        if is_cut {
            // Dropping from the front leaves each object's oldest rows, which must go first.
            if survey.expired.len() == DELETIONS_MAX {
                survey.expired.pop_front();
            }
            return survey.expired.push_back(id.to_owned());
        }
        survey.due = survey.due.min(expiry);
        let range_end = (record.index / range_width + 1) * range_width;
        let bytes = ROW_OVERHEAD_BYTES + record.encoded_len() as u64;
        *survey.bytes.entry(range_end).or_default() += bytes;
        // If a creation were left as the oldest record, the object would seem not to have existed
        // before it.
        if !record.object.is_empty() {
            specs += 1;
            is_cut = specs >= settings.specs && record.verb != verb::CREATE;
        }
    };
    // Rows are deleted in reverse, so a value goes before the records through which it is purged.
    for part in [CHANGES, DATA] {
        let prefix = [HISTORY_ID_PREFIX, part].concat();
        scan(view, prefix, usize::MAX, &mut visit)?;
    }
    Ok(survey)
}

/// Deletes rows in reverse order, so that an interruption leaves each object its newest records.
/// Returns their number. `note` runs in the transaction of the first deletion: no row goes without
/// it, and a nearly full disk accepts it.
async fn delete(
    store: &Store,
    ids: VecDeque<String>,
    note: impl FnOnce(&mut Tx) -> Result<(), StoreError> + Send,
) -> Result<usize, StoreError> {
    let (mut batch, mut note) = (store.batch(), Some(note));
    for id in ids.iter().rev() {
        let delete_row = |tx: &mut Tx| {
            note.take().map_or(Ok(()), |note| note(tx))?;
            records::delete::<HistoryRecord>(tx, id)
        };
        batch.update(delete_row).await?;
    }
    batch.commit().await.map(|()| ids.len())
}

/// Returns the IDs of the rows that start with `prefix`.
async fn ids(store: &Store, prefix: String) -> Result<VecDeque<String>, StoreError> {
    let find = move |view: &ReadTx| {
        let mut ids = VecDeque::new();
        scan(view, prefix, usize::MAX, |id, _| {
            ids.push_back(id.to_owned())
        })
        .map(|()| ids)
    };
    read(store, find).await
}

/// Deletes an object's retained data and then its records, and returns the number of both. `note`
/// runs in the first transaction.
pub(crate) async fn erase(
    store: &Store,
    kind: &str,
    name: &str,
    note: impl FnOnce(&mut Tx) -> Result<(), StoreError> + Send,
) -> Result<usize, StoreError> {
    let mut rows = VecDeque::new();
    for part in [CHANGES, DATA] {
        let extension = store.view(|view| view.get(EXTENSION_ID))?;
        let found = ids(store, id_prefix(extension, part, kind, name)).await?;
        rows.extend(found);
    }
    delete(store, rows, note).await
}

/// Deletes the whole history, and returns the number of its rows.
pub(crate) async fn erase_all(store: &Store) -> Result<usize, StoreError> {
    let rows = ids(store, HISTORY_ID_PREFIX.to_owned()).await?;
    delete(store, rows, |_| Ok(())).await
}
