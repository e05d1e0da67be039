//! An in-memory layer of changes that are not yet in the database.
//!
//! Each entry records the transaction that last wrote it, so an applied transaction's entries can
//! be pruned without removing later overwrites.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use foldhash::fast::RandomState;
use prost::bytes::Bytes;

use crate::storage::StoreError;
use crate::storage::tables::keys::{self, Id, IndexKey, Key, KeyList};
use crate::storage::tables::{Action, AnyObject, Table};
use crate::storage::watch::Change;

/// A row in the overlay. `stored` is `None` for a tombstone.
#[derive(Debug, Clone)]
pub(crate) struct RowState {
    /// The writing transaction's sequence number or, during apply, the raft index.
    pub sequence: u64,
    pub stored: Option<AnyObject>,
}

/// An index entry in the overlay. `owner` is the indexed object's ID; `None` is a tombstone.
#[derive(Debug, Clone)]
pub(crate) struct IndexState {
    /// As in [`RowState`].
    pub sequence: u64,
    pub owner: Option<Id>,
}

/// One create, update or delete, with its index changes.
#[derive(Debug, Clone)]
pub(crate) struct TxChange {
    pub change: Arc<Change>,
    /// The key of the object's row.
    pub row: Key,
    /// The encoded object, exactly as in the request.
    pub payload: Bytes,
    /// Index entries to put (`Some`, with the object's ID) or to remove (`None`).
    pub index: Vec<(IndexKey, Option<Id>)>,
}

impl TxChange {
    /// Computes the index changes of an action. `payload` is the encoded `object`, and `old` is the
    /// stored object that an update replaces or a removal deletes.
    pub(super) fn new(
        action: Action,
        object: AnyObject,
        payload: Bytes,
        old: Option<AnyObject>,
    ) -> Result<TxChange, StoreError> {
        // Compare the old and new index keys, so that only the differing entries are written.
        let before = old.as_ref().map(AnyObject::index_keys).transpose()?;
        let after = match action {
            Action::Remove => KeyList::default(),
            _ => object.index_keys()?,
        };
        let index = index_changes(&object, &before.unwrap_or_default(), &after);

        Ok(TxChange {
            row: keys::row(object.table(), object.id()).into(),
            change: Arc::new(Change {
                action,
                old: if action == Action::Update { old } else { None },
                object,
            }),
            payload,
            index,
        })
    }

    pub(crate) fn table(&self) -> Table {
        self.change.object.table()
    }

    /// Returns the object after the change, or `None` for a removal.
    pub(crate) fn stored(&self) -> Option<&AnyObject> {
        (self.change.action != Action::Remove).then_some(&self.change.object)
    }
}

/// Compares an object's old and new index keys. Returns the entries to put (with the object's ID)
/// and to delete (with `None`).
fn index_changes(
    object: &AnyObject,
    before: &KeyList,
    after: &KeyList,
) -> Vec<(IndexKey, Option<Id>)> {
    // Both lists are sorted, so one merge finds all differences.
    let mut changes = Vec::new();
    let mut owner = None;
    let mut before = before.iter().peekable();
    for key in after.iter() {
        while let Some(removed) = before.next_if(|old| *old < key) {
            changes.push((removed.to_owned(), None));
        }
        let unchanged = before.next_if(|old| *old == key).is_some();
        // As in SwarmKit, an update points the name index at the updated object, even if the name
        // is unchanged. This matters only for `Resource` objects, which can share a name because
        // replayed updates do not check it.
        let reclaimed = object.table() == Table::Resource && key.is_unique();
        if !unchanged || reclaimed {
            let owner = owner.get_or_insert_with(|| Id::from(object.id()));
            changes.push((key.to_owned(), Some(owner.clone())));
        }
    }
    changes.extend(before.map(|removed| (removed.to_owned(), None)));
    changes
}

/// Changed rows and index entries, by row key and by plain (unhashed) index key.
#[derive(Debug, Clone, Default)]
pub(crate) struct Overlay {
    pub rows: HashMap<Key, RowState, RandomState>,
    pub index: BTreeMap<Key, IndexState>,
}

impl Overlay {
    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.index.is_empty()
    }

    pub(crate) fn apply(&mut self, change: &TxChange, sequence: u64) {
        let stored = change.stored().cloned();
        self.rows
            .insert(change.row.clone(), RowState { sequence, stored });
        for (key, owner) in &change.index {
            let state = IndexState {
                sequence,
                owner: owner.clone(),
            };
            self.index.insert(key.plain.clone(), state);
        }
    }

    pub(crate) fn apply_all(&mut self, changes: &[TxChange], sequence: u64) {
        for change in changes {
            self.apply(change, sequence);
        }
    }

    /// Removes the entries that were last written by transaction `sequence`.
    pub(crate) fn prune(&mut self, changes: &[TxChange], sequence: u64) {
        for change in changes {
            let row = self.rows.get(&change.row);
            if row.is_some_and(|row| row.sequence == sequence) {
                self.rows.remove(&change.row);
            }
            for (key, _) in &change.index {
                let last = self.index.get(&key.plain);
                if last.is_some_and(|entry| entry.sequence == sequence) {
                    self.index.remove(&key.plain);
                }
            }
        }
    }

    /// Iterates over the rows whose key starts with `prefix`, in no particular order.
    pub(crate) fn rows_with_prefix(
        &self,
        prefix: &[u8],
    ) -> impl Iterator<Item = (&Key, &RowState)> {
        self.rows
            .iter()
            .filter(move |(key, _)| key.starts_with(prefix))
    }

    /// Iterates over the index entries whose plain key starts with `prefix`, in order.
    pub(crate) fn index_with_prefix(
        &self,
        prefix: &[u8],
    ) -> impl Iterator<Item = (&Key, &IndexState)> {
        let start = (Bound::Included(prefix), Bound::Unbounded);
        let entries = self.index.range::<[u8], _>(start);
        entries.take_while(move |(key, _)| key.starts_with(prefix))
    }
}
