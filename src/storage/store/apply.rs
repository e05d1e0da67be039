//! Application of committed raft log entries.
//!
//! A batch of entries becomes one atomic RocksDB write of rows, index entries and the applied
//! index. The applier (the apply thread) then publishes the new state, emits events in order,
//! retires the applied transactions from the pipeline and wakes their callers.
//!
//! A locally proposed entry reuses the changes prepared by its transaction. Any other entry is
//! decoded and replayed. If one of its actions is invalid, every manager discards the entire entry.

use std::sync::Arc;

use prost::bytes::Bytes;

use super::overlay::{Overlay, TxChange};
use super::pipeline::WakeList;
use super::proposal::{self, RawRequest};
use super::read::State;
use super::summary::{DirtyRecords, Summary};
use super::tx::{Mode, ReplayError, Tx};
use super::{MarkerState, Store};
use crate::storage::db::{Db, meta};
use crate::storage::log::LogPosition;
use crate::storage::membership::Membership;
use crate::storage::metrics;
use crate::storage::tables::keys::{Id, IndexKey};
use crate::storage::tables::{records, rows};
use crate::storage::{ProposeError, StoreError};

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

#[derive(Default)]
struct NetChanges<'a> {
    rows: Vec<(u64, &'a TxChange)>,
    index_entries: Vec<(&'a IndexKey, Option<&'a Id>)>,
}

/// The changes of one entry.
struct Commit {
    index: u64,
    changes: Arc<[TxChange]>,
}

/// Consecutive entries that are written together.
struct ApplyBatch {
    base: Arc<State>,
    /// Entries with changes, in order.
    commits: Vec<Commit>,
    /// The changes of the first `commits_in_overlay` commits, visible to replayed entries.
    overlay: Arc<Overlay>,
    commits_in_overlay: usize,
    summary: Summary,
    /// The records of `summary` that the changes affect, which are written with them.
    dirty: DirtyRecords,
    discarded: Vec<u64>,
    applied: u64,
    term: u64,
    membership: Option<Membership>,
    has_local_proposals: bool,
}

impl ApplyBatch {
    fn new(base: Arc<State>) -> ApplyBatch {
        ApplyBatch {
            commits: Vec::new(),
            overlay: Arc::default(),
            commits_in_overlay: 0,
            summary: base.summary.clone(),
            dirty: DirtyRecords::default(),
            discarded: Vec::new(),
            applied: base.applied,
            term: base.applied_term,
            membership: None,
            has_local_proposals: false,
            base,
        }
    }

    fn add_entry(&mut self, index: u64, changes: Arc<[TxChange]>) {
        for change in changes.iter() {
            self.summary.apply(change, &mut self.dirty);
        }
        if !changes.is_empty() {
            self.commits.push(Commit { index, changes });
        }
    }

    /// Replays an entry that was not proposed locally. Has no effect on error.
    fn replay(&mut self, index: u64, request: RawRequest) -> Result<(), ReplayError> {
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

    /// Returns the last change to each row and index entry, sorted by key because RocksDB inserts
    /// adjacent keys much faster.
    fn net_changes(&self) -> NetChanges<'_> {
        let mut net = NetChanges::default();
        for commit in self.commits.iter().rev() {
            for change in commit.changes.iter().rev() {
                net.rows.push((commit.index, change));
                net.index_entries.extend(
                    change
                        .index
                        .iter()
                        .map(|(key, owner)| (key, owner.as_ref())),
                );
            }
        }
        // The sorts are stable, so the newest change to each key comes first and is kept.
        net.rows.sort_by_key(|&(_, change)| &change.row);
        net.rows.dedup_by_key(|&mut (_, change)| &change.row);
        net.index_entries.sort_by_key(|&(key, _)| &key.plain);
        net.index_entries.dedup_by_key(|&mut (key, _)| &key.plain);
        net
    }

    /// Writes everything as one batch.
    fn write(&self, net_changes: &NetChanges<'_>, db: &Db) -> Result<(), StoreError> {
        let mut changes = db.changes();
        for (index, change) in &net_changes.rows {
            let row = &change.row;
            match change.stored() {
                Some(_) => rows::put(&mut changes, db, row, *index, &change.payload)?,
                None => changes.delete(rows::family_of_row(row), row),
            }
        }
        for (key, owner) in &net_changes.index_entries {
            let key = key.as_ref();
            if !key.has_disk_entry() {
                continue;
            }
            let family = key.family();
            let disk_key = key.disk_form(db.hasher());
            match owner {
                Some(owner) if key.is_unique() => changes.put(family, &disk_key, owner.as_bytes()),
                Some(_) => changes.put(family, &disk_key, &[]),
                None => changes.delete(family, &disk_key),
            }
        }
        self.summary.write(&self.dirty, db, &mut changes)?;
        if !self.discarded.is_empty() {
            let mut discarded = records::read_discarded_indexes(&self.base.view)?;
            self.discarded
                .iter()
                .for_each(|index| discarded.record(*index));
            changes.put_record(meta::DISCARDED, &discarded)?;
        }
        if let Some(membership) = &self.membership {
            rows::put_membership(&mut changes, db, membership)?;
        }
        let applied = LogPosition {
            index: self.applied,
            term: self.term,
        };
        changes.put_record(meta::APPLIED, &applied)?;
        Ok(changes.commit()?)
    }
}

impl Store {
    /// Applies committed entries in order, skipping those already applied. Only the applier may
    /// call this.
    ///
    /// An error means that the database could not be read or written. The same entries may then be
    /// retried, even after leadership is lost.
    pub fn apply(&self, entries: Vec<CommittedEntry>) -> Result<(), StoreError> {
        let _applier = self.inner.applier.lock();
        let result = metrics::timed(&metrics::APPLIES, || self.apply_entries(entries));
        if result.is_err() {
            self.inner.pipeline.lock().uncommit();
        }
        result
    }

    fn apply_entries(&self, entries: Vec<CommittedEntry>) -> Result<(), StoreError> {
        let mut batch = ApplyBatch::new(self.inner.state.load_full());
        for entry in entries {
            if entry.index <= batch.applied {
                continue;
            }
            let mut is_hash_marker = false;
            match entry.payload {
                Payload::Membership(membership) => batch.membership = Some(membership),
                Payload::Request(data) if !data.is_empty() => {
                    self.apply_request(&mut batch, entry.index, entry.term, data)?;
                }
                // Every empty entry is a hash marker, except the first entry of a raft term.
                Payload::Empty | Payload::Request(_) => is_hash_marker = entry.term == batch.term,
            }
            batch.applied = entry.index;
            batch.term = entry.term;
            if is_hash_marker {
                self.write_and_publish(batch)?;
                if let Some(marker_states) = &*self.inner.marker_states.lock() {
                    // Skip this marker if the previous one is still queued.
                    let _ = marker_states.try_send(MarkerState(self.inner.state.load_full()));
                }
                batch = ApplyBatch::new(self.inner.state.load_full());
            }
        }
        self.write_and_publish(batch)
    }

    /// Applies changes without a log, for a store that has no proposer.
    pub(super) fn apply_directly(&self, changes: Vec<TxChange>) -> Result<(), StoreError> {
        let _applier = self.inner.applier.lock();
        let mut batch = ApplyBatch::new(self.inner.state.load_full());
        batch.applied += 1;
        batch.add_entry(batch.applied, changes.into());
        self.write_and_publish(batch)
    }

    fn apply_request(
        &self,
        batch: &mut ApplyBatch,
        index: u64,
        term: u64,
        data: Bytes,
    ) -> Result<(), StoreError> {
        let id = proposal::id_of(&data).unwrap_or_default();
        let prepared = self.inner.pipeline.lock().commit(id, term);
        if let Some(changes) = prepared {
            batch.add_entry(index, changes);
            batch.has_local_proposals = true;
            return Ok(());
        }
        let request = match proposal::decode(data) {
            Ok(request) => request,
            Err(error) => {
                Store::discard(batch, index, &error);
                return Ok(());
            }
        };
        // Another leader's entry invalidates the pending transactions, which did not see it.
        if self.inner.pipeline.lock().has_uncommitted() {
            self.fail_pending(ProposeError::LostLeadership, None);
        }
        match batch.replay(index, request) {
            Ok(()) => {}
            Err(ReplayError::Store(error @ StoreError::Disk(..))) => return Err(error),
            Err(error) => Store::discard(batch, index, &error),
        }
        Ok(())
    }

    /// Records an entry that every manager discards.
    fn discard(batch: &mut ApplyBatch, index: u64, error: &dyn std::error::Error) {
        batch.discarded.push(index);
        tracing::error!(index, %error, "discarded invalid committed entry");
    }

    /// Writes a batch, publishes its state and events, and wakes the waiting callers.
    fn write_and_publish(&self, batch: ApplyBatch) -> Result<(), StoreError> {
        let db = batch.base.view.db().clone();
        let net_changes = batch.net_changes();
        batch.write(&net_changes, &db)?;
        if let Some(membership) = &batch.membership {
            *self.inner.membership.write() = membership.clone();
        }
        for (index, change) in net_changes.rows {
            let object = change.stored().map(|object| (object, change.payload.len()));
            batch.base.cache.apply_change(&change.row, object, index);
        }
        self.inner.state.store(Arc::new(State {
            view: db.view(),
            applied: batch.applied,
            applied_term: batch.term,
            summary: batch.summary,
            cache: batch.base.cache.clone(),
        }));
        for commit in &batch.commits {
            let changes = commit.changes.iter().map(|change| &change.change);
            self.inner.events.publish(commit.index, changes);
        }
        if batch.has_local_proposals {
            let replies = self.inner.pipeline.lock().remove_applied();
            self.inner.capacity.notify_one();
            WakeList::wake(replies);
        }
        Ok(())
    }

    /// Returns the membership at the applied index.
    pub fn membership(&self) -> Membership {
        self.inner.membership.read().clone()
    }

    /// Returns the indexes of the latest committed entries that were discarded as invalid.
    pub(crate) fn discarded_indexes(&self) -> Result<Vec<u64>, StoreError> {
        Ok(records::read_discarded_indexes(&self.db().view())?.0)
    }
}
