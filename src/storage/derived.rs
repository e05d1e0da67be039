//! Values that are derived from whole tables, and kept in memory between requests.
//!
//! Some requests need a fact about a whole table, such as the subnets of all networks, for which
//! the database has no index. An index on disk would change the stored format, and would cost every
//! write. A [`Derived`] value is instead built by its first reader. Each later reader brings it to
//! the index of its own view, by reading only the rows that the [journal](super::journal) lists.
//! The value is therefore exactly what a scan of that view would give, and a cluster that never
//! asks for it never pays for it.

use std::collections::{BTreeSet, HashMap};
use std::marker::PhantomData;
use std::sync::Arc;

use parking_lot::Mutex;

use super::StoreError;
use super::journal::Subject;
use super::store::read::Reader;
use super::store::{ReadTx, Tx};
use super::tables::keys::{Id, Key};
use super::tables::{AnyObject, By, StoreObject, rows};

/// A summary of the rows of some tables. The store keeps one value of each such type.
pub(crate) trait Derived: Default + Send + 'static {
    const SUBJECTS: &'static [Subject];

    /// Replaces what the value knows of one row. `object` is `None` if the row does not exist.
    ///
    /// Rows come in any order, may be repeated, and may go back to an earlier version.
    fn observe(&mut self, subject: Subject, id: &str, object: Option<&AnyObject>);

    /// Calls `f` with the value for a view. Other readers of this type wait meanwhile, so `f` must
    /// not read a derived value itself. It must undo any change to what the value says of the rows.
    fn read<R>(view: &ReadTx, f: impl FnOnce(&mut Self) -> R) -> Result<R, StoreError> {
        with_value(&view.reader(), f)
    }

    /// Like [`Derived::read`], and includes the changes that the transaction sees.
    fn read_in<R>(tx: &Tx, f: impl FnOnce(&mut Self) -> R) -> Result<R, StoreError> {
        with_value(&tx.reader(), f)
    }
}

/// A derived value, and the state that it describes.
struct Cached<D> {
    value: D,
    applied: u64,
    /// The rows that a transaction had changed. They may never commit, so they are read again.
    unapplied: Vec<Key>,
}

fn with_value<D: Derived, R>(
    reader: &Reader<'_>,
    f: impl FnOnce(&mut D) -> R,
) -> Result<R, StoreError> {
    let slot: Arc<Mutex<Option<Cached<D>>>> = reader.state.slots.get();
    let mut slot = slot.lock();

    let tables = D::SUBJECTS.iter().map(|subject| subject.table());
    let unapplied: Vec<Key> = tables.flat_map(|it| reader.unapplied_rows(it)).collect();

    // The value is out of its slot while it changes, so an error discards it.
    let mut value = None;
    if let Some(cached) = slot.take() {
        value = catch_up(reader, cached, &unapplied)?;
    }
    let value = match value {
        Some(value) => value,
        None => load(reader)?,
    };

    let cached = slot.insert(Cached {
        value,
        applied: reader.state.applied.index,
        unapplied,
    });
    Ok(f(&mut cached.value))
}

/// Reads the rows in which `reader` may differ from the state of `cached`. Returns `None` if the
/// journal no longer knows them.
fn catch_up<D: Derived>(
    reader: &Reader<'_>,
    mut cached: Cached<D>,
    unapplied: &[Key],
) -> Result<Option<D>, StoreError> {
    let state = reader.state;
    for &subject in D::SUBJECTS {
        let applied = state.applied.index;
        let Some(mut changed) = state.journal.between(subject, cached.applied, applied) else {
            return Ok(None);
        };
        let table = subject.table();
        let unapplied = cached.unapplied.iter().chain(unapplied);
        changed.extend(
            unapplied
                .filter(|row| row.starts_with(&[table as u8]))
                .cloned(),
        );

        for row in changed {
            let id = rows::id_of(&row[1..])?;
            let object = reader.get(table, id)?;
            let object = object.filter(|object| Subject::of(object) == subject);
            cached.value.observe(subject, id, object.as_ref());
        }
    }
    Ok(Some(cached.value))
}

fn load<D: Derived>(reader: &Reader<'_>) -> Result<D, StoreError> {
    let mut value = D::default();
    for &subject in D::SUBJECTS {
        let by = match subject {
            Subject::Objects(_) => By::All,
            Subject::Records(table) => table.selector(),
        };
        reader.each_object::<StoreError>(subject.table(), &by, &mut |object| {
            if Subject::of(&object) == subject {
                value.observe(subject, object.id(), Some(&object));
            }
            Ok(())
        })?;
    }
    Ok(value)
}

/// The definition of a secondary index that exists only in memory.
pub(crate) trait Keyed: 'static {
    type Object: StoreObject;

    /// Returns the keys under which an object is listed.
    fn keys(object: &Self::Object) -> BTreeSet<String>;
}

/// The secondary index that `K` defines.
pub(crate) struct Lookup<K> {
    ids: HashMap<String, BTreeSet<Id>>,
    /// The keys of each object that has any.
    keys: HashMap<Id, Vec<String>>,
    definition: PhantomData<fn() -> K>,
}

impl<K> Default for Lookup<K> {
    fn default() -> Lookup<K> {
        Lookup {
            ids: HashMap::new(),
            keys: HashMap::new(),
            definition: PhantomData,
        }
    }
}

impl<K> Lookup<K> {
    /// Returns the sorted IDs of the objects that are listed under `key`.
    pub(crate) fn ids(&self, key: &str) -> Vec<String> {
        let ids = self.ids.get(key).into_iter().flatten();
        ids.map(|id| id.to_string()).collect()
    }

    /// Returns the sorted keys under which an object is listed.
    pub(crate) fn keys_of(&self, id: &str) -> &[String] {
        self.keys.get(id).map_or(&[], Vec::as_slice)
    }
}

impl<K: Keyed> Derived for Lookup<K> {
    const SUBJECTS: &'static [Subject] = &[Subject::Objects(<K::Object as StoreObject>::TABLE)];

    fn observe(&mut self, _: Subject, id: &str, object: Option<&AnyObject>) {
        for key in self.keys.remove(id).unwrap_or_default() {
            if let Some(ids) = self.ids.get_mut(&key)
                && ids.remove(id)
                && ids.is_empty()
            {
                self.ids.remove(&key);
            }
        }

        let object = object.and_then(<K::Object as StoreObject>::from_any);
        let keys = object.map(|object| K::keys(object)).unwrap_or_default();
        if keys.is_empty() {
            return;
        }
        let id = Id::from(id);
        for key in &keys {
            self.ids.entry(key.clone()).or_default().insert(id.clone());
        }
        self.keys.insert(id, Vec::from_iter(keys));
    }
}
