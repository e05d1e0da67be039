//! The stored duty of every manager to erase what transactions have replaced or deleted.
//!
//! A deleted value stays in the raft log and in the database's files. A transaction that deletes a
//! secret value therefore also calls [`request`], so that no crash can separate the two. Each
//! manager notes in its key file which [`Duty`] it has carried out, and erases whenever the stored
//! one differs. That holds however the request arrived: in the log, in a snapshot, or in a backup.
//!
//! The tasks of a removed service have its spec until their nodes have stopped them, which a purge
//! cannot hasten. The request lists such services, and the duty changes again when the last task of
//! one of them is deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::admin::{Erasure, RootKeyReencryption};
use crate::identity::keys::dek::DekHeaders;
use crate::storage::{Query, ReadTx, Source, StoreError, Stored, Tx};

/// The longest that a purge or a backup waits for an erasure. Doctor then reports that erasure.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

/// Makes every manager erase what this and earlier transactions have replaced or deleted. A manager
/// that is away does so when it returns.
pub(crate) fn request(tx: &mut Tx) -> Result<(), StoreError> {
    let version = tx.stamp().version;
    if version != 0 && latest(&*tx)?.is_some_and(|stored| stored.version == version) {
        return Ok(());
    }
    request_with_tasks(tx, BTreeMap::new())
}

/// Like [`request`], and also covers the tasks of the `removed` services, given as names by ID.
pub(crate) fn request_with_tasks(
    tx: &mut Tx,
    removed: BTreeMap<String, String>,
) -> Result<(), StoreError> {
    let mut record: RootKeyReencryption = tx.record_or_default(())?;
    record.removed_services.retain(|id, _| has_tasks(&*tx, id));
    record.removed_services.extend(removed);
    record.unix_seconds = tx.stamp().now.seconds;
    tx.put_record(&record, ())
}

fn latest(source: &impl Source) -> Result<Option<Stored<RootKeyReencryption>>, StoreError> {
    Ok(source.find_records(Query::all())?.pop())
}

fn has_tasks(source: &impl Source, service_id: &str) -> bool {
    source.task_counts(service_id).total() > 0
}

/// The erasure that the store calls for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Duty {
    /// The version of the latest request. Its log entry has a higher index.
    pub version: u64,
    /// The log entries up to this index may hold what is to be erased.
    pub through_index: u64,
    /// The names of the purged services that still have tasks.
    pub awaited_services: Vec<String>,
    requested_unix_seconds: i64,
}

impl Duty {
    /// Returns `None` if no erasure was ever requested.
    pub(crate) fn read(view: &ReadTx) -> Result<Option<Duty>, StoreError> {
        let Some(Stored {
            record, version, ..
        }) = latest(view)?
        else {
            return Ok(None);
        };

        let mut awaited = record.removed_services;
        awaited.retain(|id, _| has_tasks(view, id));
        Ok(Some(Duty {
            version,
            through_index: view.applied(),
            awaited_services: awaited.into_values().collect(),
            requested_unix_seconds: record.unix_seconds,
        }))
    }

    /// Returns the text that identifies this duty in a key file. A removed service gets no new
    /// tasks, so the count only falls until the next request.
    pub(crate) fn mark(&self) -> String {
        format!("{}/{}", self.version, self.awaited_services.len())
    }

    /// Returns whether the manager with these keys has carried out this duty.
    pub(crate) fn is_done(&self, keys: &DekHeaders) -> bool {
        keys.erased == Some(self.mark())
    }
}

/// Describes the erasure on the manager that has `keys`.
pub(crate) fn status(view: &ReadTx, keys: &DekHeaders) -> Erasure {
    match Duty::read(view) {
        Ok(None) => Erasure {
            is_done: true,
            ..Erasure::default()
        },
        Ok(Some(duty)) => Erasure {
            version: duty.version,
            requested_unix_seconds: duty.requested_unix_seconds,
            is_done: duty.is_done(keys),
            awaited_services: duty.awaited_services,
            error: String::new(),
        },
        Err(error) => Erasure {
            error: error.to_string(),
            ..Erasure::default()
        },
    }
}

impl Erasure {
    /// Returns whether the manager's disk may still yield a purged value.
    pub(crate) fn is_pending(&self) -> bool {
        !self.is_done || !self.awaited_services.is_empty()
    }

    /// Describes why the erasure is not done.
    pub fn cause(&self) -> &str {
        match self.error.as_str() {
            "" => "its data is still being re-encrypted",
            error => error,
        }
    }
}
