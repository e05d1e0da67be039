//! Write transactions and the rules that they enforce.
//!
//! A transaction sees its own writes and those of all earlier transactions, applied or not. A
//! failed call has no effect. The same code runs in two modes. When proposing, it sets and checks
//! object versions. When applying a committed entry, it enforces only SwarmKit's state machine
//! rules, because every manager must accept or discard exactly the same entries.
//!
//! Transactions are serializable, because the store runs only one closure at a time.

use std::sync::Arc;

use prost::bytes::Bytes;
use prost_types::Timestamp;

use super::node_versions::NodeVersions;
use super::overlay::{Overlay, TxChange};
use super::proposal::{self, REQUEST_ID_BYTES};
use super::read::{Reader, State};
use super::shortage::Shortage;
use super::source::Source;
use super::view::ReadTx;
use crate::api::naming::lower;
use crate::api::types::{Node, Resource, Version};
use crate::storage::records::{Query, Record, RecordTable, encoding};
use crate::storage::tables::counts::TaskCounts;
use crate::storage::tables::intern::intern;
use crate::storage::tables::keys::{Id, Index, LookupKeyBuilder};
use crate::storage::tables::{Action, AnyObject, StoreObject, Table};
use crate::storage::watch::Change;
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
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Stamp {
    pub version: u64,
    pub now: Timestamp,
    /// Set while the leader's disk is nearly full.
    pub shortage: Option<Shortage>,
}

/// The sequence number of a transaction's own entries in an [`Overlay`]. Pending transactions,
/// which are proposed but not yet applied, are numbered from 1.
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

/// An object with a field that only one module may change: the desired state of a task.
///
/// That module implements this trait, and names a type that no other can construct. The compiler
/// allows only one implementation, so the store need not import the module.
pub(crate) trait Guarded: StoreObject {
    type Owner;
}

/// A point that a transaction can roll back to.
pub(super) struct Savepoint {
    /// The number of changes made until then.
    changes: usize,
    /// The encoded size of the request until then.
    bytes: usize,
}

impl Source for Tx {
    fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError> {
        Tx::get(self, id)
    }

    fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError> {
        Tx::find(self, by)
    }

    fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError> {
        Tx::count::<T>(self, by)
    }

    fn any<T: StoreObject>(
        &self,
        by: By,
        test: impl FnMut(Arc<T>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        self.reader().any(&by, test)
    }

    fn task_counts(&self, service_id: &str) -> TaskCounts {
        self.applied_task_counts(service_id)
    }

    fn removed_service_ids(&self) -> impl Iterator<Item = &str> {
        self.state.summary.removed_service_ids()
    }
}

impl Tx {
    pub(super) fn new(state: Arc<State>, pending: Arc<Overlay>, mode: Mode) -> Tx {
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

    /// Returns whether an object exists, without decoding it.
    pub(crate) fn exists<T: StoreObject>(&self, id: &str) -> Result<bool, StoreError> {
        self.reader().exists(T::TABLE, id)
    }

    /// Returns the matching objects in index order, without duplicates.
    pub fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError> {
        self.reader().find(&by)
    }

    /// Returns a service's task counts by state, without the changes that are not yet applied.
    pub(crate) fn applied_task_counts(&self, service_id: &str) -> TaskCounts {
        self.state.summary.task_counts_of_service(service_id)
    }

    /// Returns whether any node is down, without the changes that are not yet applied.
    pub(crate) fn has_down_node(&self) -> Result<bool, StoreError> {
        let applied = ReadTx::new(Arc::clone(&self.state));
        Ok(!applied.down_node_ids()?.is_empty())
    }

    /// Counts the matching objects.
    pub fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError> {
        self.reader().count(T::TABLE, &by)
    }

    /// Returns whether the ID of this key is in use, without decoding its record.
    pub(crate) fn record_exists<R: Record>(&self, key: R::Key<'_>) -> Result<bool, StoreError> {
        self.exists::<Resource>(&R::id_of(key))
    }

    /// Returns whether any record matches, without decoding it.
    pub(crate) fn has_records<R>(&self, query: Query<R>) -> Result<bool, StoreError> {
        match query.0 {
            By::IdPrefix(prefix) => self.reader().has_id_prefix(Table::Resource, &prefix),
            by => Ok(self.count::<Resource>(by)? > 0),
        }
    }

    /// Returns true if a client that has read `version` of the stored `node` has seen its current spec.
    pub(crate) fn has_same_spec(&self, node: &Node, version: u64) -> bool {
        let first = self.state.slots.get::<NodeVersions>().first_with_spec(node);
        (first..=node.version()).contains(&version)
    }

    /// Returns the version and time that written objects get, or zeros if the store sets none.
    pub(crate) fn stamp(&self) -> Stamp {
        match self.mode {
            Mode::Propose(Some(stamp)) => stamp,
            _ => Stamp::default(),
        }
    }

    /// Creates an object and returns it with its version and timestamps set.
    pub fn create<T: StoreObject>(&mut self, object: T) -> Result<Arc<T>, StoreError> {
        let mut object = Arc::new(object);
        self.check_create(&T::into_any(object.clone()))?;

        if let Mode::Propose(Some(Stamp { version, now, .. })) = self.mode {
            let meta = Arc::make_mut(&mut object)
                .meta_mut()
                .get_or_insert_default();
            meta.version = Some(Version { index: version });
            // Keep a creation time supplied by the caller.
            meta.created_at = meta.created_at.or(Some(now));
            meta.updated_at = Some(now);
        }

        let payload = Bytes::from(object.encode_to_vec());
        self.record(Action::Create, T::into_any(object.clone()), payload, None)?;
        Ok(object)
    }

    /// Replaces an object whose version equals the stored one; returns it as stored. Fails with
    /// [`StoreError::Rule`] if that would change the desired state of a task.
    pub fn update<T: StoreObject>(&mut self, object: T) -> Result<Arc<T>, StoreError> {
        self.replace(object, /* is_owner */ false)
    }

    /// Like [`Tx::update`], but may change the guarded field.
    pub(crate) fn update_guarded<T: Guarded>(
        &mut self,
        object: T,
        _: T::Owner,
    ) -> Result<Arc<T>, StoreError> {
        self.replace(object, /* is_owner */ true)
    }

    /// Like [`Tx::update`], for a test that plays the part of the orchestrator.
    #[cfg(test)]
    pub(crate) fn overwrite<T: StoreObject>(&mut self, object: T) -> Result<Arc<T>, StoreError> {
        self.replace(object, /* is_owner */ true)
    }

    /// Updates an object. `is_owner` allows it to change a task's desired state.
    fn replace<T: StoreObject>(&mut self, object: T, is_owner: bool) -> Result<Arc<T>, StoreError> {
        let mut object = Arc::new(object);
        let old = self.check_update(&T::into_any(object.clone()))?;

        // A proposed write must be based on the stored version, and gets the transaction's version.
        // A replayed write already carries its metadata.
        if let Mode::Propose(Some(Stamp { version, now, .. })) = self.mode {
            let old_meta = old.meta().copied().unwrap_or_default();
            let stored = old_meta.version.unwrap_or_default().index;
            let given = object.version();
            if given != stored {
                return Err(StoreError::SequenceConflict { given, stored });
            }
            let meta = Arc::make_mut(&mut object)
                .meta_mut()
                .get_or_insert_default();
            meta.version = Some(Version { index: version });
            meta.updated_at = Some(now);
            meta.created_at = meta.created_at.or(old_meta.created_at);
        }

        let payload = Bytes::from(object.encode_to_vec());
        let stored = T::into_any(object.clone());
        if let (AnyObject::Task(old), AnyObject::Task(new)) = (&old, &stored)
            && old.desired_state != new.desired_state
            && !is_owner
        {
            return Err(StoreError::Rule(
                "only the orchestrator sets desired states",
            ));
        }

        self.record(Action::Update, stored, payload, Some(old))?;
        Ok(object)
    }

    pub fn delete<T: StoreObject>(&mut self, id: &str) -> Result<(), StoreError> {
        self.remove(T::TABLE, id)
    }

    /// Creates a table of records unless it exists, as the first write to the table also does.
    pub(crate) fn ensure_table(&mut self, table: RecordTable) -> Result<(), StoreError> {
        if self.name_owner(Table::Extension, &table.kind())?.is_none() {
            self.create(encoding::extension(table))?;
        }
        Ok(())
    }

    /// Creates a record. Fails if its key is in use, and with [`StoreError::NameConflict`] if its
    /// [unique value](Record::unique_value) is.
    pub(crate) fn create_record<R: Record>(
        &mut self,
        record: &R,
        key: R::Key<'_>,
    ) -> Result<(), StoreError> {
        self.ensure_table(R::TABLE)?;
        let row = encoding::row(record, R::id_of(key), None)?;
        self.create(row).map(drop)
    }

    /// Creates or replaces a record, and keeps the fields that this version does not know. Fails
    /// with [`StoreError::Undecodable`] rather than lose an irreplaceable record.
    pub fn put_record<R: Record>(&mut self, record: &R, key: R::Key<'_>) -> Result<(), StoreError> {
        self.ensure_table(R::TABLE)?;
        let id = R::id_of(key);
        let old = self.reader().get(Table::Resource, &id)?;
        let old = old.as_ref().and_then(encoding::row_of::<R>);
        let new = encoding::row(record, id, old)?;

        match old {
            // The event of an update would keep the old row in memory, with its data.
            Some(_) if R::TABLE == RecordTable::History => self.delete::<Resource>(&new.id)?,
            Some(&Resource { meta, .. }) => return self.update(Resource { meta, ..new }).map(drop),
            None => {}
        }
        self.create(new).map(drop)
    }

    /// Deletes the record with this key if it exists, whether or not it can be decoded.
    pub(crate) fn delete_record<R: Record>(&mut self, key: R::Key<'_>) -> Result<(), StoreError> {
        let old = self.reader().get(Table::Resource, &R::id_of(key))?;
        let old = old.as_ref().and_then(encoding::row_of::<R>);
        old.map_or(Ok(()), |old| self.delete::<Resource>(&old.id))
    }

    /// Replays a committed action.
    pub(super) fn replay(
        &mut self,
        action: Action,
        table: Table,
        payload: Bytes,
    ) -> Result<(), ReplayError> {
        let mut object = AnyObject::decode(table, &payload)?;
        self.state.cache.share_spec(&mut object);
        match action {
            Action::Create => {
                self.check_create(&object)?;
                self.record(Action::Create, object, payload, None)?;
            }
            Action::Update => {
                let old = self.check_update(&object)?;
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

        // Replay needs only the ID. Without the data, the log entry is small enough for a nearly full
        // disk, and leaves room for the copy of that data in the history.
        let mut sent = old.clone();
        if let Some(data) = sent.data_mut() {
            *data = Vec::new();
        }
        let payload = Bytes::from(sent.encode());

        // Many such removals fit into one entry, and nothing reads the data of a history row.
        let old = if old.is_history() { sent } else { old };
        self.record(Action::Remove, old.clone(), payload, Some(old))
    }

    /// Validates a create. The order of the checks determines which error is returned.
    fn check_create(&self, object: &AnyObject) -> Result<(), StoreError> {
        let table = object.table();
        if let Some(shortage) = self.stamp().shortage
            && shortage.is_below_floor()
            && table == Table::Task
        {
            return Err(shortage.refusal().into());
        }

        self.check_kind(object)?;
        if table.has_unique_names() && !object.is_history() {
            let name = object.name().unwrap_or_default();
            let is_reserved = table == Table::Extension && self.is_built_in_kind(&name);
            if self.name_owner(table, &name)?.is_some() || is_reserved {
                return Err(StoreError::NameConflict);
            }
        }

        if self.reader().exists(table, object.id())? {
            return Err(StoreError::Exist);
        }
        Ok(())
    }

    /// Validates an update and returns the stored object. The order of the checks determines which
    /// error is returned.
    fn check_update(&self, object: &AnyObject) -> Result<AnyObject, StoreError> {
        let table = object.table();
        let id = object.id();
        self.check_kind(object)?;

        // Replay must match SwarmKit, which does not check the name of an updated `Resource`.
        let must_check_name = match table {
            Table::Extension => return Err(StoreError::Rule("extensions are immutable")),
            Table::Resource => self.is_proposing(),
            _ => table.has_unique_names(),
        };
        if must_check_name {
            let owner = self.name_owner(table, &object.name().unwrap_or_default())?;
            if owner.is_some_and(|owner| &*owner != id) {
                return Err(StoreError::NameConflict);
            }
        }

        self.reader().get(table, id)?.ok_or(StoreError::NotExist)
    }

    /// Checks that a `Resource` object's kind is registered by an extension.
    fn check_kind(&self, object: &AnyObject) -> Result<(), StoreError> {
        if let Some(kind) = object.kind()
            && self.name_owner(Table::Extension, kind)?.is_none()
        {
            return Err(StoreError::NoKind);
        }
        Ok(())
    }

    /// Returns true if an extension's name is that of a table. Ignores case when proposing, but not
    /// during replay, which must match SwarmKit.
    fn is_built_in_kind(&self, name: &str) -> bool {
        if self.is_proposing() {
            Table::from_name(&lower(name)).is_some()
        } else {
            Table::from_name(name).is_some()
        }
    }

    /// Returns true if a `Resource` of the extension's kind exists. Ignores case only if proposing.
    fn extension_in_use(&self, extension: &AnyObject) -> Result<bool, StoreError> {
        let name = extension.name().unwrap_or_default();
        let exact_kind = By::Kind(name.to_string());
        let mut is_used = self.reader().count(Table::Resource, &exact_kind)? > 0;
        if !is_used && self.is_proposing() {
            let name = lower(&name);
            self.reader().each(&By::All, |resource: Arc<Resource>| {
                is_used |= lower(&resource.kind) == name
            })?;
        }
        Ok(is_used)
    }

    fn is_proposing(&self) -> bool {
        matches!(self.mode, Mode::Propose(_))
    }

    /// Returns the ID of the object with this name, ignoring case, in a table with unique names.
    fn name_owner(&self, table: Table, name: &str) -> Result<Option<Id>, StoreError> {
        self.reader().unique_owner(&name_key(table, name))
    }

    /// Records a validated change; see [`TxChange::new`].
    fn record(
        &mut self,
        action: Action,
        mut object: AnyObject,
        payload: Bytes,
        old: Option<AnyObject>,
    ) -> Result<(), StoreError> {
        intern(&mut object, payload.len());
        let bytes = proposal::change_bytes(object.table(), payload.len());
        let change = TxChange::new(action, object, payload, old)?;
        if let Some(node) = change.change.get::<Node>() {
            let versions = self.state.slots.get::<NodeVersions>();
            versions.observe(node, &change.change);
        }

        // The overlay lets later reads in this transaction see the change.
        self.own_overlay.apply(&change, OWN_SEQUENCE);
        self.changes.push(change);
        self.bytes += bytes;
        Ok(())
    }

    pub(in crate::storage) fn reader(&self) -> Reader<'_> {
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

    /// Undoes the changes since `savepoint`.
    pub(super) fn roll_back(&mut self, savepoint: &Savepoint) {
        self.bytes = savepoint.bytes;
        if self.changes.len() > savepoint.changes {
            self.changes.truncate(savepoint.changes);
            self.own_overlay = Overlay::default();
            self.own_overlay.apply_all(&self.changes, OWN_SEQUENCE);
        }
    }

    /// Returns this transaction's changes so far, in order. Updates include the old object.
    pub(crate) fn changed(&self) -> Vec<Arc<Change>> {
        let changes = self.changes.iter();
        changes.map(|change| change.change.clone()).collect()
    }

    pub(super) fn changes(&self) -> &[TxChange] {
        &self.changes
    }

    /// Returns the size of the encoded request.
    pub(crate) fn request_bytes(&self) -> usize {
        self.bytes
    }

    /// Encodes the changes as a request. `request_id` must have its top bit set, so that it takes
    /// exactly [`REQUEST_ID_BYTES`].
    pub(super) fn encode(&self, request_id: u64) -> Vec<u8> {
        let changes = self.changes.iter();
        let actions = changes.map(|change| (change.change.action, change.table(), &change.payload));
        let data = proposal::encode(request_id, self.bytes, actions);
        debug_assert_eq!(data.len(), self.bytes);
        data
    }

    pub(super) fn into_changes(self) -> Vec<TxChange> {
        self.changes
    }
}

/// An error replaying a committed action.
#[derive(Debug, thiserror::Error)]
pub(in crate::storage) enum ReplayError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("the object cannot be decoded: {0}")]
    Decode(#[from] prost::DecodeError),
}

/// Returns the plain index key of a unique name, which ignores case.
pub(super) fn name_key(table: Table, name: &str) -> Vec<u8> {
    let key = LookupKeyBuilder::new(table, Index::Name);
    key.text(&lower(name)).bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Service;
    use crate::storage::dir::space::Unit;
    use crate::storage::tables::Schema as _;
    use crate::storage::tests::support::{create, service, task};
    use crate::storage::testutil::TestStore;

    fn begin(store: &TestStore, shortage: Option<Shortage>) -> Tx {
        let stamp = Stamp {
            shortage,
            ..Stamp::default()
        };
        let state = store.inner.state.load_full();
        Tx::new(state, Arc::default(), Mode::Propose(Some(stamp)))
    }

    #[tokio::test]
    async fn scan_sees_the_changes_of_its_own_transaction() {
        let store = TestStore::new();
        for id in ["a", "c", "d"] {
            create(&store, service(id, &format!("stored-{id}"))).await;
        }

        // New rows lie between the stored ones and after them.
        let mut tx = begin(&store, None);
        tx.create(service("b", "created")).unwrap();
        let renamed = Service {
            meta: tx.get::<Service>("c").unwrap().unwrap().meta,
            ..service("c", "renamed")
        };
        tx.update(renamed).unwrap();
        tx.delete::<Service>("d").unwrap();
        tx.create(service("e", "appended")).unwrap();

        let found = tx.find::<Service>(By::All).unwrap();
        let names: Vec<_> = found.iter().filter_map(|service| service.name()).collect();
        assert_eq!(names, ["stored-a", "created", "renamed", "appended"]);
    }

    #[test]
    fn only_new_tasks_are_refused_and_only_below_the_floor() {
        let store = TestStore::new();
        for (free_mib, is_refused) in [(8, false), (7, true)] {
            let shortage = Shortage {
                free_mib,
                resume_mib: 96,
                unit: Unit::Mebibytes,
            };
            let mut tx = begin(&store, Some(shortage));
            tx.create(service("s", "web")).unwrap();
            let created = tx.create(task("t", "s", 1));
            let was_refused = created.is_err_and(|error| error.is_refused_for_space());
            assert_eq!(was_refused, is_refused, "{free_mib} MiB");
        }
    }
}
