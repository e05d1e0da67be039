//! Write transactions and the rules that they enforce.
//!
//! A transaction sees its own writes and those of all earlier transactions, applied or not. A
//! failed call has no effect. The same code runs in two modes. When proposing, it sets and checks
//! object versions. When applying a committed entry, it enforces only SwarmKit's state machine
//! rules, because every manager must accept or discard exactly the same entries.

use std::borrow::Cow;
use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use prost::bytes::Bytes;
use prost_types::Timestamp;

use super::overlay::{Overlay, TxChange};
use super::proposal::{self, REQUEST_ID_BYTES};
use super::read::{Reader, State};
use crate::api::naming::lower;
use crate::api::types::Version;
use crate::storage::tables::NameRule;
use crate::storage::tables::keys::{self, Id, Index, IndexKey, Key, KeyList, LookupKeyBuilder};
use crate::storage::tables::object::{Action, AnyObject, StoreObject, Table};
use crate::storage::watch::events::Change;
use crate::storage::{By, StoreError};

/// The mode of a transaction.
#[derive(Debug, Clone)]
pub(crate) enum Mode {
    /// A new transaction. It has no stamp if the store is not connected to a running raft member.
    Propose(Option<Stamp>),
    /// The replay of a committed entry.
    Apply,
}

/// The version and time to set on written objects.
#[derive(Debug, Clone)]
pub(crate) struct Stamp {
    pub version: u64,
    pub now: Timestamp,
}

/// The tag of a transaction's own overlay entries. Pending transactions are numbered from 1.
const OWN_SEQUENCE: u64 = 0;

/// A write transaction. Reads see its own writes and those of all transactions before it.
pub struct Tx {
    state: Arc<State>,
    /// Changes of earlier pending transactions.
    pending: Arc<Overlay>,
    /// The effect of `changes`.
    own_overlay: Overlay,
    mode: Mode,
    changes: Vec<TxChange>,
    /// Encoded size of the request so far.
    bytes: usize,
}

/// A point that a transaction can roll back to.
pub(super) struct Savepoint {
    pub changes: usize,
    pub bytes: usize,
}

impl Tx {
    pub(crate) fn new(state: Arc<State>, pending: Arc<Overlay>, mode: Mode) -> Tx {
        Tx {
            state,
            pending,
            own_overlay: Overlay::default(),
            mode,
            changes: Vec::new(),
            bytes: REQUEST_ID_BYTES,
        }
    }

    pub fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError> {
        self.reader().get_as(id)
    }

    /// Returns the matching objects in index order, without duplicates.
    pub fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError> {
        self.reader().find(&by)
    }

    /// Counts the matching objects.
    pub fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError> {
        self.reader().count(T::TABLE, &by)
    }

    /// Creates an object and returns it with its version and timestamps set.
    pub fn create<T: StoreObject>(&mut self, mut object: T) -> Result<Arc<T>, StoreError> {
        self.check_create(&ObjectInfo::of(&object))?;
        if let Mode::Propose(Some(Stamp { version, now })) = self.mode {
            // Keep a creation time supplied by the caller.
            let meta = object.meta_mut().get_or_insert_default();
            meta.version = Some(Version { index: version });
            meta.created_at = meta.created_at.or(Some(now));
            meta.updated_at = Some(now);
        }
        let payload = Bytes::from(object.encode_to_vec());
        let object = Arc::new(object);
        self.record(Action::Create, T::into_any(object.clone()), payload, None)?;
        Ok(object)
    }

    /// Replaces an object whose version equals the stored one; returns it as stored.
    pub fn update<T: StoreObject>(&mut self, mut object: T) -> Result<Arc<T>, StoreError> {
        let old = self.check_update(&ObjectInfo::of(&object))?;
        if let Mode::Propose(Some(Stamp { version, now })) = self.mode {
            let old_meta = old.meta().copied().unwrap_or_default();
            let stored = old_meta.version.unwrap_or_default().index;
            let given = object.version();
            if given != stored {
                return Err(StoreError::SequenceConflict { given, stored });
            }
            let meta = object.meta_mut().get_or_insert_default();
            meta.version = Some(Version { index: version });
            meta.updated_at = Some(now);
            meta.created_at = meta.created_at.or(old_meta.created_at);
        }
        let payload = Bytes::from(object.encode_to_vec());
        let object = Arc::new(object);
        let stored = T::into_any(object.clone());
        self.record(Action::Update, stored, payload, Some(old))?;
        Ok(object)
    }

    pub fn delete<T: StoreObject>(&mut self, id: &str) -> Result<(), StoreError> {
        self.remove(T::TABLE, id)
    }

    /// Replays a committed action.
    pub(super) fn replay(
        &mut self,
        action: Action,
        table: Table,
        payload: Bytes,
    ) -> Result<(), ReplayError> {
        let object = AnyObject::decode(table, &payload)?;
        match action {
            Action::Create => {
                self.check_create(&ObjectInfo::of_any(&object))?;
                self.record(Action::Create, object, payload, None)?;
            }
            Action::Update => {
                let old = self.check_update(&ObjectInfo::of_any(&object))?;
                self.record(Action::Update, object, payload, Some(old))?;
            }
            Action::Remove => self.remove(table, object.id())?,
        }
        Ok(())
    }

    fn remove(&mut self, table: Table, id: &str) -> Result<(), StoreError> {
        let old = self.reader().get(table, id)?.ok_or(StoreError::NotExist)?;
        if table == Table::Extension && self.extension_in_use(&old)? {
            return Err(StoreError::Rule(
                "cannot delete extension because objects of this type exist in the data store",
            ));
        }
        let payload = Bytes::from(old.encode());
        self.record(Action::Remove, old.clone(), payload, Some(old))
    }

    /// Validates a create. The order of the checks determines which error is returned.
    fn check_create(&self, info: &ObjectInfo) -> Result<(), StoreError> {
        self.check_kind(info)?;
        if info.table.name_rule() == NameRule::Unique
            && self.name_owner(info.table, &info.lower_name)?.is_some()
        {
            return Err(StoreError::NameConflict);
        }
        if info.table == Table::Extension && self.is_built_in_kind(info) {
            return Err(StoreError::NameConflict);
        }
        if self.reader().exists(info.table, info.id)? {
            Err(StoreError::Exist)
        } else {
            Ok(())
        }
    }

    /// Validates an update and returns the stored object. The order of the checks determines which
    /// error is returned.
    fn check_update(&self, info: &ObjectInfo) -> Result<AnyObject, StoreError> {
        self.check_kind(info)?;
        // Replay must match SwarmKit, which does not check the name of an updated `Resource`.
        let must_check_name = match info.table {
            Table::Extension => return Err(StoreError::Rule("extensions are immutable")),
            Table::Resource => self.is_proposing(),
            table => table.name_rule() == NameRule::Unique,
        };
        if must_check_name {
            let owner = self.name_owner(info.table, &info.lower_name)?;
            if owner.is_some_and(|owner| &*owner != info.id) {
                return Err(StoreError::NameConflict);
            }
        }
        self.reader()
            .get(info.table, info.id)?
            .ok_or(StoreError::NotExist)
    }

    /// Checks that a `Resource` object's kind is registered by an extension.
    fn check_kind(&self, info: &ObjectInfo) -> Result<(), StoreError> {
        let Some(kind) = &info.kind else {
            return Ok(());
        };
        match self.name_owner(Table::Extension, &lower(kind))? {
            Some(_) => Ok(()),
            None => Err(StoreError::NoKind),
        }
    }

    /// Returns true if an extension is named like a table. Ignores case when proposing, but not
    /// during replay, which must match SwarmKit.
    fn is_built_in_kind(&self, info: &ObjectInfo) -> bool {
        let name = if self.is_proposing() {
            &info.lower_name
        } else {
            &info.exact_name
        };
        Table::from_name(name).is_some()
    }

    /// Returns true if a `Resource` of the extension's kind exists. Ignores case only if proposing.
    fn extension_in_use(&self, extension: &AnyObject) -> Result<bool, StoreError> {
        let name = extension.name().unwrap_or_default();
        let exact = By::Kind(name.to_string());
        if self.reader().count(Table::Resource, &exact)? > 0 {
            return Ok(true);
        }
        if !self.is_proposing() {
            return Ok(false);
        }
        let name = lower(&name);
        let mut used = false;
        self.reader().each(Table::Resource, &By::All, |object| {
            if let AnyObject::Resource(resource) = &object {
                used |= lower(&resource.kind) == name;
            }
            Ok(if used {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        Ok(used)
    }

    fn is_proposing(&self) -> bool {
        matches!(self.mode, Mode::Propose(_))
    }

    fn name_owner(&self, table: Table, lower_name: &str) -> Result<Option<Id>, StoreError> {
        let value = LookupKeyBuilder::new(table, Index::Name).text(lower_name);
        self.reader().unique_owner(&value.bytes())
    }

    /// Records a validated change.
    fn record(
        &mut self,
        action: Action,
        object: AnyObject,
        payload: Bytes,
        old: Option<AnyObject>,
    ) -> Result<(), StoreError> {
        let table = object.table();
        let before = old
            .as_ref()
            .map_or(Ok(KeyList::default()), AnyObject::index_keys)?;
        let after = match action {
            Action::Remove => KeyList::default(),
            _ => object.index_keys()?,
        };
        let index = index_changes(&object, &before, &after);
        let bytes = proposal::change_bytes(table, payload.len());
        let change = TxChange {
            row: keys::row(table, object.id()).into(),
            change: Arc::new(Change {
                action,
                old: old.filter(|_| action == Action::Update),
                object,
            }),
            payload,
            index,
        };
        self.own_overlay.apply(&change, OWN_SEQUENCE);
        self.changes.push(change);
        self.bytes += bytes;
        Ok(())
    }

    fn reader(&self) -> Reader<'_> {
        Reader {
            state: &self.state,
            overlays: [&self.pending, &self.own_overlay],
        }
    }

    pub(super) fn savepoint(&self) -> Savepoint {
        Savepoint {
            changes: self.changes.len(),
            bytes: self.bytes,
        }
    }

    /// Undoes the changes since `savepoint` and returns them.
    pub(super) fn roll_back(&mut self, savepoint: &Savepoint) -> Vec<TxChange> {
        let undone = self.changes.split_off(savepoint.changes);
        self.bytes = savepoint.bytes;
        if !undone.is_empty() {
            self.own_overlay = Overlay::default();
            self.own_overlay.apply_all(&self.changes, OWN_SEQUENCE);
        }
        undone
    }

    pub(crate) fn changes(&self) -> &[TxChange] {
        &self.changes
    }

    /// Returns the size of the encoded request.
    pub(super) fn request_bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn into_changes(self) -> Vec<TxChange> {
        self.changes
    }

    /// Moves the changes since `savepoint` into a new transaction, whose later writes get the next
    /// version. Returns `None` if both halves touch the same object, because two entries would then
    /// write it with the same version.
    pub(super) fn split_off(&mut self, savepoint: &Savepoint) -> Option<Tx> {
        let (first, second) = self.changes.split_at(savepoint.changes);
        let touched: HashSet<&Key> = first.iter().map(|change| &change.row).collect();
        if second.iter().any(|change| touched.contains(&change.row)) {
            return None;
        }
        let mut mode = self.mode.clone();
        if let Mode::Propose(Some(stamp)) = &mut mode {
            stamp.version += 1;
        }
        let mut pending = Overlay::clone(&self.pending);
        pending.apply_all(first, OWN_SEQUENCE);
        let mut rest = Tx::new(self.state.clone(), Arc::new(pending), mode);
        rest.bytes += self.bytes - savepoint.bytes;
        rest.changes = self.roll_back(savepoint);
        rest.own_overlay.apply_all(&rest.changes, OWN_SEQUENCE);
        Some(rest)
    }
}

/// An error replaying a committed action.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplayError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the object cannot be decoded: {0}")]
    Decode(#[from] prost::DecodeError),
}

/// The fields of an object that validation needs.
struct ObjectInfo<'a> {
    table: Table,
    id: &'a str,
    lower_name: String,
    exact_name: String,
    /// Set only for `Resource` objects.
    kind: Option<&'a str>,
}

impl<'a> ObjectInfo<'a> {
    fn of<T: StoreObject>(object: &'a T) -> ObjectInfo<'a> {
        ObjectInfo::new(T::TABLE, object.id(), object.kind(), || object.name())
    }

    fn of_any(object: &'a AnyObject) -> ObjectInfo<'a> {
        ObjectInfo::new(object.table(), object.id(), object.kind(), || object.name())
    }

    fn new(
        table: Table,
        id: &'a str,
        kind: Option<&'a str>,
        name: impl FnOnce() -> Option<Cow<'a, str>>,
    ) -> ObjectInfo<'a> {
        // Only unique names are validated; skip the long derived names of tasks.
        let exact_name = match table.name_rule() {
            NameRule::Unique => name().unwrap_or_default().into_owned(),
            NameRule::Shared => String::new(),
        };
        ObjectInfo {
            table,
            id,
            lower_name: lower(&exact_name),
            exact_name,
            kind,
        }
    }
}

/// Diffs an object's index entries into deletes and puts.
fn index_changes(
    object: &AnyObject,
    before: &KeyList,
    after: &KeyList,
) -> Vec<(IndexKey, Option<Id>)> {
    let mut changes = Vec::new();
    let mut owner = None;
    let mut before = before.iter().peekable();
    for key in after.iter() {
        while let Some(removed) = before.next_if(|old| *old < key) {
            changes.push((removed.to_owned(), None));
        }
        let unchanged = before.next_if(|old| *old == key).is_some();
        // As in SwarmKit, an update reclaims its unique name. This matters only for `Resource`
        // objects, which can share a name because replayed updates do not check it.
        let reclaimed = object.table() == Table::Resource && key.is_unique();
        if !unchanged || reclaimed {
            let owner = owner.get_or_insert_with(|| Id::from(object.id()));
            changes.push((key.to_owned(), Some(owner.clone())));
        }
    }
    changes.extend(before.map(|removed| (removed.to_owned(), None)));
    changes
}
