//! Online rotation of the data encryption key (DEK).
//!
//! New data is sealed with the new key immediately; existing data is resealed in the background:
//!
//! 1. The new key is durably recorded as *pending* in the key file.
//! 2. The database and raft log switch to it, and the log's entries are rewritten in one batch.
//! 3. Every sealed row and record is rewritten, a few at a time.
//! 4. The database is compacted so that no SST file holds an old version.
//! 5. The pending key becomes the only key in the key file.
//!
//! After a crash, the manager reads with both keys and [`rotate`] resumes at step 2, skipping rows
//! that already use the new key.
//!
//! The old key stays in memory until the next rotation or restart, because older store views may
//! still need it. The old copies of the log entries stay in the log files until the next start. A
//! corrupt row is reported and skipped; it does not block the rotation.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::crypto::seal::{DekRing, KeyId, SealError};
use crate::storage::StoreError;
use crate::storage::db::{Changes, ColumnFamily, Db, DbError, meta};
use crate::storage::dir::state_dir;
use crate::storage::store::Store;
use crate::storage::tables::{Table, auxiliary, rows};

/// Maximum rows resealed per step. A step blocks the apply thread for a few milliseconds.
const STEP_RESEALED_MAX: usize = 256;
/// Maximum bytes resealed per step.
const STEP_BYTES_MAX: usize = 1 << 20;
/// Maximum rows scanned per step. It bounds the steps in which few rows need resealing.
const STEP_ROWS_MAX: usize = 4096;
/// Minimum delay between steps. The delay is also at least as long as the step, so the apply
/// thread is blocked at most half of the time.
const STEP_DELAY_MIN: Duration = Duration::from_millis(1);
/// Maximum attempts to reseal the raft log.
const LOG_ATTEMPTS_MAX: usize = 600;
const LOG_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Disk space that a rotation leaves free. It is more than a manager needs to accept writes.
const RESERVE_BYTES: u64 = 128 << 20;
/// Maximum number of corrupt rows listed by name.
const LISTED_CORRUPT_MAX: usize = 20;

/// Durable storage for the data keys, implemented by the node key file.
pub trait KeyHolder: Send + Sync {
    /// Durably creates a pending key if there is none. Returns a ring with the pending key as
    /// current and the previous key as older.
    fn begin(&self) -> Result<DekRing, RotationError>;
    /// Durably makes the pending key the only key.
    fn finish(&self) -> Result<(), RotationError>;
}

/// The raft log's part in a rotation.
pub trait LogKeys: Send + Sync {
    /// Switches to the ring's current key, reseals all entries and returns their count. The store
    /// is synced up to `synced_index`, so entries up to it may be compacted instead. Returns `None`
    /// if the remaining entries are too large for one batch; retry later.
    fn reseal(&self, ring: DekRing, synced_index: u64) -> Result<Option<u64>, RotationError>;
}

/// A rotation error. The pending key is kept, so the rotation can be retried.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RotationError {
    #[error("cannot rotate the data key: node key file: {0}")]
    KeyFile(String),
    #[error("cannot rotate the data key: raft log: {0}")]
    Log(String),
    #[error("cannot rotate the data key: {0}")]
    Store(#[from] StoreError),
    #[error("data key rotation is waiting for disk space (all data remains readable): {0}")]
    NoSpace(String),
    #[error("data key rotation was interrupted; it will resume at the next start")]
    Interrupted,
}

impl From<DbError> for RotationError {
    fn from(error: DbError) -> RotationError {
        RotationError::Store(error.into())
    }
}

/// The phase of a rotation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Phase {
    /// No rotation has started.
    #[default]
    Idle,
    /// The pending key is in the key file.
    Pending,
    /// The database and the raft log seal new data with the pending key.
    Switched,
    /// Rows are being resealed.
    Rows,
    /// The database is being compacted.
    Merging,
    /// The key file is about to name the new key as the only one.
    Finishing,
    /// The old key has been removed from the key file.
    Done,
}

impl Phase {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The progress of a rotation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RotationProgress {
    pub phase: Phase,
    /// The new key.
    pub key: Option<KeyId>,
    /// Raft log entries resealed.
    pub entries: u64,
    /// Rows and records scanned.
    pub rows_seen: u64,
    /// Rows and records resealed.
    pub rows_resealed: u64,
    /// Objects in the store when the scan began. Unlike `rows_seen`, it excludes index records.
    pub rows_total: u64,
    /// The number of rows that cannot be decrypted.
    pub corrupt: u64,
    /// The names and errors of the first few corrupt rows.
    pub corrupt_objects: Vec<String>,
}

/// A callback invoked after every phase and step. It can cancel the rotation.
pub type Observer<'a> = &'a mut dyn FnMut(&RotationProgress) -> ControlFlow<()>;

/// Rotates the data key, or resumes an interrupted rotation. Blocks until done.
pub fn rotate(
    keys: &dyn KeyHolder,
    store: &Store,
    log: &dyn LogKeys,
    observe: Observer<'_>,
) -> Result<RotationProgress, RotationError> {
    let mut progress = RotationProgress::default();
    let ring = keys.begin()?;
    let key = ring.current().id();
    let key = key.map_err(|error| RotationError::KeyFile(error.to_string()))?;
    progress.key = Some(key);
    enter_phase(&mut progress, Phase::Pending, observe)?;

    // Switch new writes to the new key, in the database and then in the log.
    require_space(store, 0)?;
    {
        // Stop the apply thread, so that no write sealed with the old key lands after the switch.
        let _applier = store.lock_applier();
        set_keys(&store.db(), &ring)?;
    }
    progress.entries = reseal_log(store, log, &ring, observe, &progress)?;
    enter_phase(&mut progress, Phase::Switched, observe)?;

    // Reseal the existing rows in steps. Sleeping at least as long as each step took leaves half of
    // the time to other writes.
    progress.rows_total = Table::ALL.into_iter().map(|table| store.len(table)).sum();
    enter_phase(&mut progress, Phase::Rows, observe)?;
    let mut scan = RowScan::new();
    while !scan.ranges.is_empty() {
        let started_at = Instant::now();
        require_space(store, 0)?;
        reseal_step(store, &mut scan, &mut progress)?;
        notify(&progress, observe)?;
        std::thread::sleep(started_at.elapsed().max(STEP_DELAY_MIN));
    }

    // Compact the database, since its files still hold the rows that were sealed with the old key.
    enter_phase(&mut progress, Phase::Merging, observe)?;
    store.refresh_view();
    // Compaction keeps the old files until the new ones are complete.
    let sst_files = store.db().table_files()?;
    require_space(store, sst_files.iter().map(|file| file.bytes).sum())?;
    store.db().flush_and_compact()?;

    // Only now can the old key be dropped.
    enter_phase(&mut progress, Phase::Finishing, observe)?;
    keys.finish()?;
    fail::fail_point!("rotation::done");
    // The rotation is complete, so the observer can no longer cancel it.
    progress.phase = Phase::Done;
    let _ = observe(&progress);
    Ok(progress)
}

fn enter_phase(
    progress: &mut RotationProgress,
    phase: Phase,
    observe: Observer<'_>,
) -> Result<(), RotationError> {
    progress.phase = phase;
    fail::fail_point!(&format!("rotation::{}", phase.name()));
    notify(progress, observe)
}

/// Reports progress. Fails if the observer cancels the rotation.
fn notify(progress: &RotationProgress, observe: Observer<'_>) -> Result<(), RotationError> {
    let flow = observe(progress);
    flow.continue_value().ok_or(RotationError::Interrupted)
}

/// Reseals the raft log, retrying while it is too large, and returns the number of entries.
fn reseal_log(
    store: &Store,
    log: &dyn LogKeys,
    ring: &DekRing,
    observe: Observer<'_>,
    progress: &RotationProgress,
) -> Result<u64, RotationError> {
    for _ in 0..LOG_ATTEMPTS_MAX {
        let flushed = store.db().flush_for_log_compaction()?;
        if let Some(entries) = log.reseal(ring.clone(), flushed)? {
            return Ok(entries);
        }
        notify(progress, observe)?;
        std::thread::sleep(LOG_RETRY_INTERVAL);
    }
    Err(RotationError::Log(
        "too many entries are in flight to reseal the log".into(),
    ))
}

/// A resumable scan over all sealed data.
struct RowScan {
    /// The remaining ranges.
    ranges: VecDeque<SealedRange>,
    /// The last database key scanned in the first range; empty at the start of a range.
    last_key: Vec<u8>,
}

/// A key prefix whose values are sealed with a header of `header_bytes`.
struct SealedRange {
    family: ColumnFamily,
    prefix: Vec<u8>,
    header_bytes: usize,
}

impl RowScan {
    fn new() -> RowScan {
        let rows = Table::ALL.into_iter().map(|table| SealedRange {
            family: rows::family_of(table),
            prefix: vec![table as u8],
            header_bytes: rows::HEADER_BYTES,
        });
        let records = auxiliary::sealed_prefixes().map(|prefix| SealedRange {
            family: ColumnFamily::Idx,
            prefix: prefix.to_vec(),
            header_bytes: 0,
        });
        RowScan {
            ranges: rows.chain(records).collect(),
            last_key: Vec::new(),
        }
    }
}

/// The work done in one step.
#[derive(Default)]
struct Step {
    rows: usize,
    resealed: usize,
    bytes: usize,
}

impl Step {
    fn is_full(&self) -> bool {
        self.rows >= STEP_ROWS_MAX
            || self.resealed >= STEP_RESEALED_MAX
            || self.bytes >= STEP_BYTES_MAX
    }
}

/// Fails unless the reserve plus `extra` bytes are free. RocksDB cannot continue after the disk
/// fills up during a write.
fn require_space(store: &Store, extra: u64) -> Result<(), RotationError> {
    state_dir::require_free(store.db().path(), RESERVE_BYTES.saturating_add(extra))
        .map_err(|error| RotationError::NoSpace(error.to_string()))
}

/// Reseals the next few rows.
fn reseal_step(
    store: &Store,
    scan: &mut RowScan,
    progress: &mut RotationProgress,
) -> Result<(), StoreError> {
    let _applier = store.lock_applier();
    // A snapshot may have replaced the database, but only one that has the new key.
    let db = store.db();

    let mut step = Step::default();
    let mut changes = db.changes();
    while !step.is_full() && !scan.ranges.is_empty() {
        reseal_range(&db, scan, &mut step, &mut changes, progress)?;
    }
    changes.commit()?;

    progress.rows_seen += step.rows as u64;
    progress.rows_resealed += step.resealed as u64;
    Ok(())
}

/// Switches to the ring's current key and reseals the `meta` records.
fn set_keys(db: &Arc<Db>, ring: &DekRing) -> Result<(), StoreError> {
    db.set_keys(ring.clone())?;
    if db.get(ColumnFamily::Meta, meta::MEMBERSHIP)?.is_none() {
        return Ok(());
    }

    let membership = rows::read_membership(&db.view())?;
    let mut changes = db.changes();
    rows::put_membership(&mut changes, &membership)?;
    Ok(changes.commit()?)
}

/// Continues the scan's first range until `step` is full, and removes the range at its end.
fn reseal_range(
    db: &Arc<Db>,
    scan: &mut RowScan,
    step: &mut Step,
    changes: &mut Changes<'_>,
    progress: &mut RotationProgress,
) -> Result<(), StoreError> {
    let range = &scan.ranges[0];
    let last_key = &mut scan.last_key;
    let view = db.view();
    let mut rows = view.rows_with_prefix(range.family, &range.prefix);
    if !last_key.is_empty() {
        // Appending a zero byte gives the smallest key after the last one scanned.
        let next = [last_key.as_slice(), &[0]].concat();
        rows.seek(&next);
    }

    // Rows that already have the new key are skipped. A corrupt row is recorded, and does not stop
    // the rotation.
    while let Some((key, sealed)) = rows.next_row()? {
        let context: [&[u8]; 2] = [range.family.name().as_bytes(), key];
        match db.sealer().reseal(&context, range.header_bytes, sealed) {
            Ok(None) => {}
            Ok(Some(resealed)) => {
                step.resealed += 1;
                step.bytes += resealed.len();
                changes.put(range.family, key, &resealed);
            }
            Err(error) => record_corruption(key, &error, progress),
        }

        step.rows += 1;
        key.clone_into(last_key);
        if step.is_full() {
            return Ok(());
        }
    }

    last_key.clear();
    scan.ranges.pop_front();
    Ok(())
}

fn record_corruption(key: &[u8], error: &SealError, progress: &mut RotationProgress) {
    let description = format!("{}: {error}", rows::describe(key));
    tracing::error!(record = %description, "cannot reseal record; {}", rows::ADVICE);
    progress.corrupt += 1;
    if progress.corrupt_objects.len() < LISTED_CORRUPT_MAX {
        progress.corrupt_objects.push(description);
    }
}
