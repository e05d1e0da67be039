//! Updates, removal and versions of secrets and configs.
//!
//! Engines cache these objects by ID, so the data under an ID never changes. New data therefore
//! makes a new *version*: one transaction renames the stored object to `NAME.ID` and creates another
//! under `NAME`. Services keep their references, which hold the old ID and `NAME`, until a client
//! resolves the name again, as `docker stack deploy` does.
//! [`crate::services::controllers::version_gc`] deletes the unused old versions.
//!
//! A removed object that a previous spec refers to becomes an old version too, but a hidden one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use subtle::ConstantTimeEq as _;
use zeroize::Zeroize as _;

use super::error::{ControlError, ControlResult};
use super::list::filter::labels_match;
use super::validate::labels;
use super::{create_named, set_version};
use crate::api::ids;
use crate::api::labels::{IMMUTABLE_STACK_DATA_LABEL, is_true};
use crate::api::naming::STACK_LABEL;
use crate::api::task::data_references;
use crate::api::types::{Annotations, Cluster, Secret, Service, Version, Volume};
use crate::api::versions::{FORMER_NAME_INDEX, former_name, is_hidden, mark_hidden, mark_old};
use crate::services::model::registries::login_registry;
use crate::storage::store::proposal::MAX_REQUEST_BYTES;
use crate::storage::{By, Derived as _, Keyed, Lookup, Source, StoreError, StoreObject, Tx};

/// Maximum encoded size of two versions together. One log entry holds both, and some overhead.
const TWO_VERSIONS_BYTES_MAX: usize = MAX_REQUEST_BYTES - (64 << 10);

/// A secret or config.
pub(super) trait Versioned: StoreObject {
    /// The selector of the services that use an object, given its ID.
    const REFERENCED_BY: fn(String) -> By;

    fn id_mut(&mut self) -> &mut String;
    fn annotations_mut(&mut self) -> &mut Annotations;
    fn data_mut(&mut self) -> &mut Vec<u8>;
    /// Validates the spec as that of a new object.
    fn check(&self) -> ControlResult<()>;
}

/// Implements [`Versioned`], given the type, its selector and the function that validates its spec.
macro_rules! versioned {
    ($kind:ty, $referenced_by:expr, $check_spec:expr) => {
        impl versions::Versioned for $kind {
            const REFERENCED_BY: fn(String) -> By = $referenced_by;
            fn id_mut(&mut self) -> &mut String {
                &mut self.id
            }
            fn annotations_mut(&mut self) -> &mut Annotations {
                let spec = self.spec.get_or_insert_default();
                spec.annotations.get_or_insert_default()
            }
            fn data_mut(&mut self) -> &mut Vec<u8> {
                &mut self.spec.get_or_insert_default().data
            }
            fn check(&self) -> ControlResult<()> {
                $check_spec(self.spec())
            }
        }
    };
}
pub(super) use versioned;

/// Returns an object, or `NotFound` if it does not exist for clients.
pub(super) fn fetch<T: Versioned>(source: &impl Source, id: &str) -> ControlResult<Arc<T>> {
    let is_login = |object: &Arc<T>| {
        let object = T::into_any(Arc::clone(object));
        Secret::from_any(&object).is_some_and(|secret| login_registry(secret).is_some())
    };
    let object = source.get::<T>(id)?;
    let object = object.filter(|object| !is_removed(&**object) && !is_login(object));
    object.ok_or_else(|| ControlError::not_found(T::TABLE.name(), id))
}

/// Updates the object with the ID of `requested`, which the client has read at `version`. Empty
/// data means unchanged. Returns the object that has the name afterwards.
///
/// New data is allowed only for an object of a stack, or if the request is a rotation. Rotating to
/// an old version makes that version the current one again.
pub(super) fn update<T: Versioned>(
    tx: &mut Tx,
    mut requested: T,
    version: Version,
    is_rotation: bool,
) -> ControlResult<Arc<T>> {
    let kind = T::TABLE.name();
    let mut stored = Arc::unwrap_or_clone(fetch::<T>(&*tx, requested.id())?);
    set_version(&mut stored, version);

    // Only the labels and the data can change. The data is compared in constant time, so that the
    // timing reveals nothing about a secret.
    let annotations = requested.annotations_mut().clone();
    let name = &annotations.name;
    let data = requested.data_mut();
    let is_same_data = data.is_empty() || bool::from(stored.data_mut().ct_eq(data.as_slice()));
    let is_old = version_of(&stored).is_some();
    if is_old && !(is_rotation && is_same_data) {
        return Err(immutable("an old version cannot be changed"));
    }
    if base_name(&stored) != name.as_str() {
        return Err(immutable("the name differs"));
    }
    labels::check_data(&annotations)?;

    // Without new data, no new version is needed.
    if is_same_data {
        data.zeroize();
        if is_old {
            for current in tx.find::<T>(By::Name(name.clone()))? {
                retire(tx, Arc::unwrap_or_clone(current), &stored)?;
            }
            *stored.annotations_mut() = annotations;
        } else {
            stored.annotations_mut().labels = annotations.labels;
        }
        return Ok(tx.update(stored)?);
    }

    if stored.data_mut().is_empty() {
        return Err(immutable("the data comes from a plugin"));
    }
    // One stack must not replace the data of another, which may have declared the same name.
    let stack = label(&stored, STACK_LABEL);
    let is_deploy = stack.is_some() && stack == label(&requested, STACK_LABEL);
    if !is_rotation && (!is_deploy || is_stack_data_immutable(tx)?) {
        let detail = format!("the data differs; use `swarmctl {kind} rotate`");
        return Err(immutable(&detail));
    }

    // The data under an ID never changes, so the stored object becomes an old version, and a new
    // object takes over its name.
    requested.check()?;
    retire(tx, stored, &requested)?;
    *requested.id_mut() = ids::new_id();
    create_named(tx, requested)
}

/// Turns the current version into an old one, which frees its name for `successor`.
fn retire<T: Versioned>(tx: &mut Tx, mut object: T, successor: &T) -> ControlResult<()> {
    let kind = T::TABLE.name();
    let name = base_name(&object).to_owned();
    let bytes = object.encoded_len() + successor.encoded_len();
    if bytes > TWO_VERSIONS_BYTES_MAX {
        return Err(ControlError::invalid(format!(
            "cannot change {kind} {name}: the old and the new version have {bytes} bytes together, \
             but the limit is {TWO_VERSIONS_BYTES_MAX}; give the new one another name"
        )));
    }

    let id = object.id().to_owned();
    mark_old(object.annotations_mut(), &id);
    tx.update(object)?;
    Ok(())
}

/// An index of services by the IDs of the secrets and configs that a rollback would give them.
struct ByPreviousData;

impl Keyed for ByPreviousData {
    type Object = Service;

    fn keys(service: &Service) -> BTreeSet<String> {
        data_references(service.previous_spec().task())
            .cloned()
            .collect()
    }
}

/// Removes `object` and its old versions. Fails if the spec of a service uses any. Those that the
/// previous spec of a service uses are only hidden.
pub(super) fn remove<T: Versioned>(tx: &mut Tx, object: Arc<T>) -> ControlResult<()> {
    let name = object.name().unwrap_or_default().into_owned();
    let mut versions = old_versions::<T>(&*tx, &name)?;
    versions.retain(|old| !is_removed(&**old));
    versions.push(object);
    check_unused(tx, &name, &versions)?;

    for version in versions {
        if !Lookup::<ByPreviousData>::read_in(tx, |index| index.ids(version.id()))?.is_empty() {
            let mut hidden = T::clone(&version);
            mark_hidden(hidden.annotations_mut(), version.id());
            tx.update(hidden)?;
        } else {
            tx.delete::<T>(version.id())?;
        }
    }
    Ok(())
}

fn check_unused<T: Versioned>(tx: &Tx, name: &str, versions: &[Arc<T>]) -> ControlResult<()> {
    // One selector reads each service once, however many of the versions it uses.
    let ids = versions.iter().map(|version| version.id().to_owned());
    let mut users = BTreeSet::new();
    for service in tx.find::<Service>(By::Or(ids.map(T::REFERENCED_BY).collect()))? {
        users.insert(service.spec().annotations().name.clone());
    }
    if users.is_empty() {
        return Ok(());
    }

    let kind = T::TABLE.name();
    let plural = if users.len() == 1 { "" } else { "s" };
    Err(ControlError::InvalidArgument(format!(
        "{kind} '{name}' is in use by the following service{plural}: {}",
        users.into_iter().collect::<Vec<_>>().join(", ")
    )))
}

/// Deletes the removed and the replaced versions of `name`, although a rollback needs them. Returns
/// whether one remains, because the current spec of a service, or a cluster volume, uses it.
pub(super) fn purge_old_versions<T: Versioned>(
    tx: &mut Tx,
    name: &str,
) -> Result<bool, StoreError> {
    let volumes = tx.find::<Volume>(By::All)?;
    let listed = volumes.iter().flat_map(|volume| &volume.spec().secrets);
    let listed = BTreeSet::from_iter(listed.map(|listed| listed.secret.as_str()));

    let mut is_in_use = false;
    for version in old_versions::<T>(&*tx, name)? {
        let users = tx.count::<Service>((T::REFERENCED_BY)(version.id().to_owned()))?;
        if users == 0 && !listed.contains(version.id()) {
            tx.delete::<T>(version.id())?;
        } else {
            is_in_use = true;
        }
    }
    Ok(is_in_use)
}

pub(super) fn old_versions<T: Versioned>(
    source: &impl Source,
    name: &str,
) -> Result<Vec<Arc<T>>, StoreError> {
    let mut versions = source.find::<T>(By::Custom {
        index: FORMER_NAME_INDEX.to_owned(),
        value: name.to_owned(),
    })?;
    versions.retain(|old| version_of(&**old) == Some(name));
    Ok(versions)
}

fn is_removed<T: Versioned>(object: &T) -> bool {
    object
        .annotations()
        .is_some_and(|annotations| is_hidden(&annotations.labels))
}

/// Returns the former name of an old version.
fn version_of<T: Versioned>(object: &T) -> Option<&str> {
    former_name(&object.annotations()?.labels).map(String::as_str)
}

/// Returns the name by which services refer to any version of the object.
pub(super) fn base_name<T: Versioned>(object: &T) -> &str {
    let own_name = object.annotations().map_or("", |own| own.name.as_str());
    version_of(object).unwrap_or(own_name)
}

/// Returns whether a list with these label filters includes an object with `labels`. The list of a
/// stack omits old versions unless it asks for them: `docker stack rm` removes what it has listed,
/// and would fail on a version that has been deleted meanwhile.
pub(super) fn is_listed(
    filters: &BTreeMap<String, String>,
    labels: &BTreeMap<String, String>,
) -> bool {
    let omits_old = filters.contains_key(STACK_LABEL) && former_name(filters).is_none();
    let is_omitted = omits_old && former_name(labels).is_some();
    labels_match(filters, labels) && !is_omitted && !is_hidden(labels)
}

fn label<'a, T: StoreObject>(object: &'a T, key: &str) -> Option<&'a str> {
    object.annotations()?.labels.get(key).map(String::as_str)
}

fn is_stack_data_immutable(tx: &Tx) -> Result<bool, StoreError> {
    let cluster = tx.find::<Cluster>(By::All)?.pop().unwrap_or_default();
    Ok(is_true(
        cluster.spec().annotations(),
        IMMUTABLE_STACK_DATA_LABEL,
    ))
}

fn immutable(detail: &str) -> ControlError {
    ControlError::invalid(format!("only updates to Labels are allowed: {detail}"))
}
