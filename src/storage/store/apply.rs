//! Application of committed raft log entries.
//!
//! A batch of entries becomes one atomic RocksDB write of rows, index entries and the applied
//! index. `Store::apply` then publishes the new state, emits events in order, removes the applied
//! transactions from the pipeline and wakes their callers.
//!
//! A locally proposed entry reuses the changes prepared by its transaction. Any other entry is
//! decoded and replayed. If one of its actions is invalid, every manager discards the entire entry.

use std::sync::Arc;

use prost::bytes::Bytes;

use super::overlay::{Overlay, TxChange};
use super::proposal::RawRequest;
use super::read::State;
use super::summary::{DirtyRecords, Summary};
use super::tx::{Mode, ReplayError, Tx};
use crate::storage::StoreError;
use crate::storage::db::{Changes, meta};
use crate::storage::log::LogPosition;
use crate::storage::membership::Membership;
use crate::storage::tables::{auxiliary, rows};
use crate::storage::watch::Registry;

/// The contents of a committed entry.
#[derive(Debug, Clone)]
pub enum Payload {
    /// No change: a new leader's entry, a marker at which all managers hash their state, or a
    /// rejected membership change.
    Empty,
    /// An unencrypted, encoded `InternalRaftRequest`.
    Request(Bytes),
    /// The membership as it is after this entry.
    Membership(Membership),
}

#[derive(Debug, Clone)]
pub struct CommittedEntry {
    pub index: u64,
    pub term: u64,
    pub payload: Payload,
}

/// The changes of one entry.
struct Commit {
    index: u64,
    changes: Arc<[TxChange]>,
}

/// Consecutive entries that are written together.
pub(super) struct ApplyBatch {
    /// The state before the first entry.
    base: Arc<State>,
    /// Entries with changes, in order.
    commits: Vec<Commit>,
    /// The changes of the first `commits_in_overlay` commits. Only a replayed entry reads them, so
    /// `replay` adds the remaining commits on demand.
    overlay: Arc<Overlay>,
    commits_in_overlay: usize,
    /// The in-memory names and counts, as of the last entry.
    summary: Summary,
    /// The records of `summary` that have changed. They are written in the same RocksDB batch.
    dirty: DirtyRecords,
    /// The indexes of the invalid entries.
    discarded: Vec<u64>,
    /// The last entry of the batch, or that of `base` if there is none yet.
    pub applied: LogPosition,
    /// The new membership, if an entry changes it.
    pub membership: Option<Membership>,
    /// True if a pending transaction of this store is among the entries.
    pub has_local_proposals: bool,
}

impl ApplyBatch {
    pub(crate) fn new(base: Arc<State>) -> ApplyBatch {
        ApplyBatch {
            commits: Vec::new(),
            overlay: Arc::default(),
            commits_in_overlay: 0,
            summary: base.summary.clone(),
            dirty: DirtyRecords::default(),
            discarded: Vec::new(),
            applied: base.applied,
            membership: None,
            has_local_proposals: false,
            base,
        }
    }

    /// Adds an entry whose changes are known to be valid.
    pub(crate) fn add_entry(&mut self, index: u64, changes: Arc<[TxChange]>) {
        for change in changes.iter() {
            self.summary.apply(change, &mut self.dirty);
        }
        if !changes.is_empty() {
            self.commits.push(Commit { index, changes });
        }
    }

    /// Records an invalid entry, which every manager discards.
    pub(crate) fn discard(&mut self, index: u64, error: &dyn std::error::Error) {
        self.discarded.push(index);
        tracing::error!(index, %error, "discarded invalid committed entry");
    }

    /// Replays an entry that was not proposed locally. Has no effect on error.
    pub(crate) fn replay(&mut self, index: u64, request: RawRequest) -> Result<(), ReplayError> {
        // The entry must see the earlier entries of this batch, which are not in the database yet.
        for commit in &self.commits[self.commits_in_overlay..] {
            Arc::make_mut(&mut self.overlay).apply_all(&commit.changes, commit.index);
        }
        self.commits_in_overlay = self.commits.len();

        let mut tx = Tx::new(self.base.clone(), self.overlay.clone(), Mode::Apply);
        for action in request.actions {
            match (action.action, action.target) {
                (Some(kind), Some((table, payload))) => tx.replay(kind, table, payload)?,
                _ => return Err(StoreError::Rule("unrecognized action type").into()),
            }
        }
        self.add_entry(index, tx.into_changes().into());
        Ok(())
    }

    /// Iterates over the changes and the indexes of their entries, newest first.
    fn changes_newest_first(&self) -> impl Iterator<Item = (u64, &TxChange)> {
        let commits = self.commits.iter().rev();
        commits.flat_map(|commit| {
            commit
                .changes
                .iter()
                .rev()
                .map(|change| (commit.index, change))
        })
    }

    /// Writes everything as one RocksDB batch, updates the object cache and returns the new state.
    /// Only the last change to each key is written, in key order, because RocksDB inserts adjacent
    /// keys much faster.
    pub(crate) fn write(&self) -> Result<State, StoreError> {
        let db = self.base.view.db();
        let mut changes = db.changes();

        let mut changed_rows: Vec<_> = self.changes_newest_first().collect();
        // The sort is stable, so the newest change to each key comes first and is kept.
        changed_rows.sort_by_key(|&(_, change)| &change.row);
        changed_rows.dedup_by_key(|&mut (_, change)| &change.row);
        for &(index, change) in &changed_rows {
            let row = &change.row;
            match change.stored() {
                Some(_) => rows::put(&mut changes, row, index, &change.payload)?,
                None => changes.delete(rows::family_of_row(row), row),
            }
        }

        // The derived data and the applied index go into the same batch, so that a crash cannot
        // separate them from the rows.
        self.write_index_entries(&mut changes);
        self.summary.write(&self.dirty, &mut changes)?;
        if !self.discarded.is_empty() {
            let mut discarded = auxiliary::read_discarded_indexes(&self.base.view)?;
            for index in &self.discarded {
                discarded.record(*index);
            }
            changes.put_record(meta::DISCARDED, &discarded)?;
        }

        if let Some(membership) = &self.membership {
            rows::put_membership(&mut changes, membership)?;
        }
        changes.put_record(meta::APPLIED, &self.applied)?;
        changes.commit()?;

        // Update the cache only after the write has succeeded.
        for (index, change) in changed_rows {
            let object = change.stored().map(|object| (object, change.payload.len()));
            self.base.cache.apply_change(&change.row, object, index);
        }
        for commit in &self.commits {
            let changes = commit.changes.iter();
            let changed = changes.map(|change| (&change.change.object, &change.row));
            self.base.journal.append(commit.index, changed);
        }
        Ok(self.base.next(self.applied, self.summary.clone()))
    }

    fn write_index_entries(&self, changes: &mut Changes<'_>) {
        let entries = self
            .changes_newest_first()
            .flat_map(|(_, change)| &change.index);
        let mut entries: Vec<_> = entries.collect();
        // As for rows, keep the newest change to each key.
        entries.sort_by_key(|&(key, _)| &key.plain);
        entries.dedup_by_key(|&mut (key, _)| &key.plain);

        for (key, owner) in entries {
            rows::put_index_entry(changes, key.as_ref(), owner.as_deref());
        }
    }

    /// Emits the events of each entry, in order.
    pub(crate) fn publish_events(&self, events: &Registry) {
        for commit in &self.commits {
            let changes = commit.changes.iter();
            let changes = changes.map(|change| (&change.change, change.payload.len()));
            events.publish(commit.index, changes);
        }
    }
}
