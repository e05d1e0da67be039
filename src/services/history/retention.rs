//! The limits of the history, and the leader service that enforces them.
//!
//! Writers only append. A sweep reads the whole history and deletes what has expired, so the limits
//! can be exceeded until the next one.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use prost::Message as _;

use super::{CHANGES, DATA, EXTENSION_ID, HORIZON_ID, id_prefix, scan, verb};
use crate::api::admin::HistoryRecord;
use crate::api::naming::HISTORY_ID_PREFIX;
use crate::api::time;
use crate::api::types::{Annotations, Cluster, Extension, Resource};
use crate::api::validate::{self, Invalid};
use crate::runtime::blocking;
use crate::services::bootstrap::default_cluster;
use crate::services::leader::{LeaderService, Ready, Term};
use crate::services::records;
use crate::storage::{ReadTx, Store, StoreError, Table, Tx};

/// Cluster label: the number of specs that the history keeps per object.
pub const SPECS_LABEL: &str = "swarmmanager.history-specs";
/// Cluster label: the size of the history in bytes, above which its oldest records are deleted.
pub const BYTES_LABEL: &str = "swarmmanager.history-bytes";
/// Cluster label: how long a removed object stays in the history, such as `720h`.
pub const RETENTION_LABEL: &str = "swarmmanager.history-retention";
/// Cluster label: how long the value of a removed secret is kept. `0s` keeps none.
pub const SECRET_RETENTION_LABEL: &str = "swarmmanager.history-secret-retention";

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A sweep is followed by a pause this many times as long, which bounds its share of the CPU.
const PAUSE_FACTOR: u32 = 100;
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The number of rows after which a scan stops collecting, to bound its memory.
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
        const DAY: Duration = Duration::from_secs(86_400);
        let annotations = cluster.map(|cluster| cluster.spec().annotations());
        let number = |label: &str| annotations?.labels.get(label)?.parse::<u64>().ok();
        let duration = |label: &str| time::duration_label(annotations, label);
        Settings {
            specs: number(SPECS_LABEL).unwrap_or(50),
            bytes: number(BYTES_LABEL).unwrap_or(128 << 20),
            retention: duration(RETENTION_LABEL).unwrap_or(DAY * 30),
            secret_retention: duration(SECRET_RETENTION_LABEL).unwrap_or(DAY),
        }
    }
}

/// Rejects a cluster spec whose history labels are invalid.
pub(crate) fn check_settings(annotations: &Annotations) -> Result<(), Invalid> {
    for label in [SPECS_LABEL, BYTES_LABEL] {
        if let Some(text) = annotations.labels.get(label)
            && text.parse::<u64>().is_err()
        {
            return Err(Invalid::new(format!(
                "label {label}: {text:?} is not a number"
            )));
        }
    }
    validate::duration_label(Some(annotations), RETENTION_LABEL)?;
    validate::duration_label(Some(annotations), SECRET_RETENTION_LABEL)
}

/// The leader service that sweeps the history.
pub(crate) struct Retention;

impl LeaderService for Retention {
    fn name(&self) -> &'static str {
        "history-retention"
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            ready.loaded();
            term.cancel.run_until_cancelled(run(&term.store)).await;
            Ok(())
        })
    }
}

/// Sweeps whenever rows were added, the settings have changed or a row is due to expire.
async fn run(store: &Store) {
    let (mut swept, mut due) = (None, i64::MAX);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let settings = Settings::of(store.view(default_cluster).ok().flatten().as_deref());
        let (inputs, now) = ((store.len(Table::Resource), settings), time::now().seconds);
        if swept == Some(inputs) && now < due {
            continue;
        }
        let started = Instant::now();
        match Retention::sweep(store, settings, now).await {
            Ok(next) => (swept, due) = (Some(inputs), next),
            Err(error) => tracing::warn!(%error, "cannot delete expired history"),
        }
        tokio::time::sleep(PAUSE_MAX.min(started.elapsed() * PAUSE_FACTOR)).await;
    }
}

/// The outcome of reading the whole history.
#[derive(Default)]
struct Survey {
    expired: Vec<String>,
    /// The newest expired change before which the state of a stack can no longer be told.
    horizon: HistoryRecord,
    /// The bytes that remain, by the end of a range of indexes.
    bytes: BTreeMap<u64, u64>,
    /// The Unix time at which the next row expires.
    due: i64,
}

impl Retention {
    /// Deletes what exceeds `settings` at the Unix time `now`. Returns when the next row expires.
    pub(crate) async fn sweep(
        store: &Store,
        settings: Settings,
        now: i64,
    ) -> Result<i64, StoreError> {
        let mut first_index = 0;
        loop {
            let view = store.view(ReadTx::clone);
            let survey = blocking(move || survey(&view, settings, now, first_index)).await?;
            let advance = |tx: &mut Tx| {
                let stored = tx.get::<Resource>(HORIZON_ID)?;
                let stored = stored.and_then(|row| records::read::<HistoryRecord>(&row));
                if survey.horizon.index <= stored.unwrap_or_default().index {
                    return Ok(());
                }
                records::put(tx, HORIZON_ID, &survey.horizon)
            };
            store.update(advance).await?;
            delete(store, &survey.expired).await?;
            let mut total = 0;
            let excess = survey.bytes.iter().rev().find(|(_, bytes)| {
                total += **bytes;
                total > settings.bytes
            });
            match excess {
                Some((end, _)) => first_index = *end,
                None if survey.expired.len() < DELETIONS_MAX => return Ok(survey.due),
                None => {}
            }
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
        due: i64::MAX,
        ..Survey::default()
    };
    let range_width = view.applied() / RANGES + 1;
    let data_prefix = [HISTORY_ID_PREFIX, DATA].concat();
    // The object whose rows are being read, and whether its remaining rows have expired.
    let (mut object, mut specs, mut is_cut) = (String::new(), 0, false);
    scan(view, HISTORY_ID_PREFIX.to_owned(), |id, record| {
        if id == HORIZON_ID {
            return ControlFlow::Continue(());
        }
        let is_data = id.starts_with(&data_prefix);
        let prefix = id.rsplit_once('/').map_or(id, |(prefix, _)| prefix);
        let is_newest = is_data || prefix != object;
        if is_newest {
            if survey.expired.len() >= DELETIONS_MAX {
                return ControlFlow::Break(());
            }
            (object, specs, is_cut) = (prefix.to_owned(), 0, false);
        }
        let retention = match (&*record.kind, &*record.verb) {
            ("secret", _) if is_data => Some(settings.secret_retention),
            (_, verb::REMOVE | verb::PURGE) if is_newest => Some(settings.retention),
            _ => is_data.then_some(settings.retention),
        };
        let seconds = record.time.unwrap_or_default().seconds;
        let expiry = retention.map_or(i64::MAX, |r| seconds.saturating_add_unsigned(r.as_secs()));
        if !is_cut && (expiry <= now || record.index < first_index) {
            is_cut = true;
            if !is_data && record.verb != verb::PURGE && record.index > survey.horizon.index {
                (survey.horizon.index, survey.horizon.time) = (record.index, record.time);
            }
        }
        if is_cut {
            survey.expired.push(id.to_owned());
            return ControlFlow::Continue(());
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
        ControlFlow::Continue(())
    })?;
    Ok(survey)
}

/// Deletes rows in reverse order, so that an interruption leaves each object its newest records.
async fn delete(store: &Store, ids: &[String]) -> Result<(), StoreError> {
    let mut batch = store.batch();
    for id in ids.iter().rev() {
        batch
            .update(|tx: &mut Tx| records::delete::<HistoryRecord>(tx, id))
            .await?;
    }
    batch.commit().await
}

/// Deletes the rows that have an ID prefix now, and returns their number.
async fn delete_prefix(store: &Store, prefix: String) -> Result<usize, StoreError> {
    let view = store.view(ReadTx::clone);
    let mut ids = Vec::new();
    let find = move || {
        let found = scan(&view, prefix, |id, _| {
            ids.push(id.to_owned());
            ControlFlow::Continue(())
        });
        found.map(|()| ids)
    };
    let ids = blocking(find).await?;
    delete(store, &ids).await?;
    Ok(ids.len())
}

/// Deletes an object's retained data and its records. Returns the number of records.
pub(crate) async fn erase(store: &Store, kind: &str, name: &str) -> Result<usize, StoreError> {
    let extension = store.view(|view| view.get::<Extension>(EXTENSION_ID))?;
    let extension = extension.unwrap_or_default();
    delete_prefix(store, id_prefix(&extension, DATA, kind, name)).await?;
    delete_prefix(store, id_prefix(&extension, CHANGES, kind, name)).await
}

/// Deletes the whole history.
pub(crate) async fn erase_all(store: &Store) -> Result<(), StoreError> {
    delete_prefix(store, HISTORY_ID_PREFIX.to_owned())
        .await
        .map(drop)
}
