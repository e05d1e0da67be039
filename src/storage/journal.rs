//! The keys of the rows that recent log entries have changed.
//!
//! With the journal, a reader that has summarized a table at one index can bring its summary to
//! another index by reading only the rows in between. Unlike a subscription, the journal holds no
//! objects, so it costs the same whether or not it is ever read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use parking_lot::Mutex;

use super::records::RecordTable;
use super::tables::keys::Key;
use super::tables::{AnyObject, Table};

/// Number of changes that are remembered for each [`Subject`]. A reader that is further behind
/// reads the whole table again, which then happens at most once per this many writes.
pub(super) const CHANGES_MAX: usize = if cfg!(test) { 512 } else { 8_192 };

/// A table of objects or of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    Objects(Table),
    Records(RecordTable),
}

impl Subject {
    pub(super) fn of(object: &AnyObject) -> Subject {
        RecordTable::of(object).map_or(Subject::Objects(object.table()), Subject::Records)
    }

    /// Returns the table in which the rows are stored.
    pub(super) fn table(self) -> Table {
        match self {
            Subject::Objects(table) => table,
            Subject::Records(_) => Table::Resource,
        }
    }
}

/// The recent changes of one subject.
#[derive(Default)]
struct Changes {
    /// The log index and row key of each change, oldest first.
    rows: VecDeque<(u64, Key)>,
    /// The log index of the newest change that has been dropped.
    dropped_through: u64,
}

/// The recent changes of one database, shared by all its views.
#[derive(Default)]
pub(crate) struct Journal(Mutex<BTreeMap<Subject, Changes>>);

impl Journal {
    /// Appends the changes of the log entry `index`, before a view can show them.
    pub(super) fn append<'a>(
        &self,
        index: u64,
        changed: impl Iterator<Item = (&'a AnyObject, &'a Key)>,
    ) {
        let mut subjects = self.0.lock();
        for (object, row) in changed {
            let changes = subjects.entry(Subject::of(object)).or_default();
            if changes.rows.len() == CHANGES_MAX
                && let Some((dropped, _)) = changes.rows.pop_front()
            {
                changes.dropped_through = dropped;
            }
            changes.rows.push_back((index, row.clone()));
        }
    }

    /// Returns the rows that may differ between the views at two indexes, in either order, or
    /// `None` if the journal does not reach back that far.
    pub(super) fn between(&self, subject: Subject, a: u64, b: u64) -> Option<BTreeSet<Key>> {
        let subjects = self.0.lock();
        let Some(changes) = subjects.get(&subject).filter(|_| a != b) else {
            return Some(BTreeSet::new());
        };
        if changes.dropped_through > a.min(b) {
            return None;
        }

        let after = |last: u64| changes.rows.partition_point(|(index, _)| *index <= last);
        let rows = changes.rows.range(after(a.min(b))..after(a.max(b)));
        let rows: Vec<Key> = rows.map(|(_, row)| row.clone()).collect();
        // The apply thread needs the lock, so sort without it.
        drop(subjects);
        Some(BTreeSet::from_iter(rows))
    }
}
