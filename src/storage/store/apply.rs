//! Committed entries: one write batch per run of entries, then events, then the waiting writers.
//!
//! This is the only code that writes the database. A run of entries becomes one atomic batch of rows,
//! index entries and the position in the log; once it is written the new state is published, its events
//! go out in order, the speculative head drops what is now real, and the writers are told.
//!
//! An entry that was proposed here takes its prepared changes from the head. Any other entry is decoded
//! and played through the rules of the replicated state machine. If one of its actions breaks a rule the
//! whole entry is discarded, as on every other manager, and counted here.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prost::bytes::Bytes;

use super::Store;
use super::overlay::{Overlay, TxChange};
use super::pipeline::Others;
use super::proposal::{self, ProposeError, RawRequest};
use super::read::State;
use super::summary::{Dirty, Summary};
use super::tx::{Mode, ReplayError, Tx};
use crate::storage::StoreError;
use crate::storage::db::keys::{Id, IndexKey};
use crate::storage::db::{Applied, ColumnFamily, Db, meta, records, rows};
use crate::storage::membership::Membership;
use crate::storage::tables::object::Table;

/// What an entry carries.
#[derive(Debug, Clone)]
pub enum Payload {
    /// Nothing: a leader's first entry, a mark, or a refused change of the membership.
    Empty,
    /// A plain, encoded `InternalRaftRequest`.
    Request(Bytes),
    /// The membership as it is after this entry.
    Membership(Membership),
}

/// A committed entry of the log.
#[derive(Debug, Clone)]
pub struct CommittedEntry {
    pub index: u64,
    pub term: u64,
    pub payload: Payload,
}

/// Entries that were committed but discarded because an action broke a rule.
#[derive(Debug, Default)]
pub struct ApplyErrors {
    count: AtomicU64,
    last_index: AtomicU64,
}

impl ApplyErrors {
    /// How many there were since the store was opened.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// The index of the last one; 0 if there was none.
    pub fn last_index(&self) -> u64 {
        self.last_index.load(Ordering::Relaxed)
    }

    fn note(&self, index: u64) {
        self.last_index.store(index, Ordering::Relaxed);
        self.count.fetch_add(1, Ordering::Relaxed);
    }
}

/// What a run changes in the end.
#[derive(Default)]
struct Net<'a> {
    rows: Vec<(u64, &'a TxChange)>,
    index: Vec<(&'a IndexKey, Option<&'a Id>)>,
}

/// The changes of one entry.
struct Commit {
    index: u64,
    changes: Arc<[TxChange]>,
}

/// A run of entries on its way into the database.
struct Run {
    base: Arc<State>,
    /// Entries with changes, in order.
    commits: Vec<Commit>,
    /// Net changes of the first `overlaid` commits, for entries that are played on top of them.
    overlay: Overlay,
    overlaid: usize,
    summary: Summary,
    /// What else has to be written because of the changes.
    dirty: Dirty,
    discarded: Vec<u64>,
    applied: u64,
    term: u64,
    membership: Option<Membership>,
    /// Transactions of this member are among them.
    has_own: bool,
}

impl Run {
    fn new(base: Arc<State>) -> Run {
        Run {
            commits: Vec::new(),
            overlay: Overlay::default(),
            overlaid: 0,
            summary: base.summary.clone(),
            dirty: Dirty::default(),
            discarded: Vec::new(),
            applied: base.applied,
            term: base.applied_term,
            membership: None,
            has_own: false,
            base,
        }
    }

    /// Takes the changes of an entry in.
    fn commit(&mut self, index: u64, changes: Arc<[TxChange]>) {
        for change in changes.iter() {
            self.summary.apply(change, &mut self.dirty);
        }
        if !changes.is_empty() {
            self.commits.push(Commit { index, changes });
        }
    }

    /// Plays an entry that was not prepared here. On an error nothing of it remains.
    fn replay(&mut self, index: u64, request: RawRequest) -> Result<(), ReplayError> {
        for commit in &self.commits[self.overlaid..] {
            self.overlay.apply_all(&commit.changes, commit.index);
        }
        self.overlaid = self.commits.len();
        let mut tx = Tx::new(self.base.clone(), self.overlay.clone(), Mode::Apply);
        for action in request.actions {
            match (action.action, action.target) {
                (Some(kind), Some((table, payload))) => tx.replay(kind, table, payload)?,
                _ => return Err(StoreError::Rule("unrecognized action type").into()),
            }
        }
        self.commit(index, tx.into_changes().into());
        Ok(())
    }

    /// The last change of every object, with its entry, and the last change of every index entry, both in the
    /// order of their keys: neighbours are written in a fraction of the time.
    fn net(&self) -> Net<'_> {
        let mut net = Net::default();
        let changes = self.commits.iter().map(|commit| commit.changes.len()).sum();
        let mut rows = HashSet::with_capacity(changes);
        let mut entries = HashSet::with_capacity(2 * changes);
        for commit in self.commits.iter().rev() {
            for change in commit.changes.iter().rev() {
                if rows.insert(&change.row) {
                    net.rows.push((commit.index, change));
                }
                for (key, owner) in &change.index {
                    if entries.insert(&key.plain) {
                        net.index.push((key, owner.as_ref()));
                    }
                }
            }
        }
        net.rows
            .sort_unstable_by(|(_, a), (_, b)| a.row.cmp(&b.row));
        net.index
            .sort_unstable_by(|(a, _), (b, _)| a.plain.cmp(&b.plain));
        net
    }

    /// Writes everything as one batch.
    fn write(&self, net: &Net<'_>, db: &Db) -> Result<(), StoreError> {
        let mut changes = db.changes();
        for (index, change) in &net.rows {
            let row = &change.row;
            match change.stored() {
                Some(_) => rows::put(&mut changes, db, row, *index, &change.payload)?,
                None => changes.delete(rows::family_of_row(row), row),
            }
            if change.table() == Table::Task {
                records::put_digest(&mut changes, row, change.stored());
            }
        }
        for (key, owner) in &net.index {
            let key = key.as_ref();
            if !key.is_stored() {
                continue;
            }
            let unique = key.is_unique();
            let family = if unique {
                ColumnFamily::Uniq
            } else {
                ColumnFamily::Idx
            };
            let name = key.disk(db.hasher());
            match owner {
                Some(owner) if unique => changes.put(family, &name, owner.as_bytes()),
                Some(_) => changes.put(family, &name, &[]),
                None => changes.delete(family, &name),
            }
        }
        self.summary.write(&self.dirty, db, &mut changes)?;
        if !self.discarded.is_empty() {
            let mut discarded = records::discarded(&self.base.view)?;
            self.discarded
                .iter()
                .for_each(|index| discarded.note(*index));
            records::put_discarded(&mut changes, &discarded)?;
        }
        if let Some(membership) = &self.membership {
            rows::put_membership(&mut changes, db, membership)?;
        }
        let applied = Applied {
            index: self.applied,
            term: self.term,
        };
        changes.put_record(meta::APPLIED, &applied)?;
        Ok(changes.commit()?)
    }
}

impl Store {
    /// Applies committed entries, in order, as one write. To be called by the applier only. Entries up
    /// to the applied index are skipped. An error means that the database cannot be written or read:
    /// nothing has happened then, and the same entries may be tried again, also after a term has ended.
    pub fn apply(&self, entries: Vec<CommittedEntry>) -> Result<(), StoreError> {
        let _applier = self.inner.applier.lock();
        let applied = self.apply_run(entries);
        if applied.is_err() {
            self.inner.head.lock().uncommit();
        }
        applied
    }

    fn apply_run(&self, entries: Vec<CommittedEntry>) -> Result<(), StoreError> {
        let mut run = Run::new(self.inner.state.load_full());
        for entry in entries {
            if entry.index <= run.applied {
                continue;
            }
            let mut is_mark = false;
            match entry.payload {
                Payload::Membership(membership) => run.membership = Some(membership),
                Payload::Request(data) if !data.is_empty() => {
                    self.apply_request(&mut run, entry.index, entry.term, data)?;
                }
                Payload::Empty | Payload::Request(_) => is_mark = entry.term == run.term,
            }
            run.applied = entry.index;
            run.term = entry.term;
            if is_mark {
                self.finish(run)?;
                self.marked();
                run = Run::new(self.inner.state.load_full());
            }
        }
        self.finish(run)
    }

    /// Applies changes without a log, for a store that has no proposer.
    pub(super) fn apply_directly(&self, changes: Vec<TxChange>) -> Result<(), StoreError> {
        let _applier = self.inner.applier.lock();
        let mut run = Run::new(self.inner.state.load_full());
        run.applied += 1;
        run.commit(run.applied, changes.into());
        self.finish(run)
    }

    fn apply_request(
        &self,
        run: &mut Run,
        index: u64,
        term: u64,
        data: Bytes,
    ) -> Result<(), StoreError> {
        let id = proposal::id_of(&data).unwrap_or_default();
        let own = self.inner.head.lock().commit(id, term);
        if let Some(changes) = own {
            run.commit(index, changes);
            run.has_own = true;
            return Ok(());
        }
        let request = match proposal::decode(data) {
            Ok(request) => request,
            Err(error) => {
                Store::discard(run, index, &error);
                return Ok(());
            }
        };
        // Somebody else's entry: what waits here was built on a state without it.
        if self.inner.head.lock().is_waiting() {
            self.fail_pending(ProposeError::LostLeadership, None);
        }
        match run.replay(index, request) {
            Ok(()) => Ok(()),
            Err(ReplayError::Store(error @ StoreError::Disk(_))) => Err(error),
            Err(error) => {
                Store::discard(run, index, &error);
                Ok(())
            }
        }
    }

    /// Notes an entry that has no effect, here and on every other manager.
    fn discard(run: &mut Run, index: u64, error: &dyn std::error::Error) {
        run.discarded.push(index);
        tracing::error!(index, %error, "a committed entry cannot be applied and was discarded");
    }

    /// Writes a run, publishes its state and its events, and tells the waiting writers.
    fn finish(&self, run: Run) -> Result<(), StoreError> {
        let db = run.base.view.db().clone();
        let net = run.net();
        run.write(&net, &db)?;
        for index in &run.discarded {
            self.inner.apply_errors.note(*index);
        }
        if let Some(membership) = &run.membership {
            *self.inner.membership.write() = membership.clone();
        }
        for (index, change) in net.rows {
            let object = change.stored().map(|object| (object, change.payload.len()));
            run.base.cache.change(&change.row, object, index);
        }
        self.inner.state.store(Arc::new(State {
            view: db.view(),
            applied: run.applied,
            applied_term: run.term,
            summary: run.summary,
            cache: run.base.cache.clone(),
        }));
        for commit in &run.commits {
            let changes = commit.changes.iter().map(|change| &change.change);
            self.inner.events.publish(commit.index, changes);
        }
        if run.has_own {
            let settled = self.inner.head.lock().settle();
            self.inner.room.notify_one();
            Others::tell(settled);
        }
        Ok(())
    }

    /// The membership as of the last applied entry that changed it.
    pub fn membership(&self) -> Membership {
        self.inner.membership.read().clone()
    }

    /// Entries that were discarded while they were applied.
    pub fn apply_errors(&self) -> &ApplyErrors {
        &self.inner.apply_errors
    }
}
