//! Storage of internal records that have no table in the Swarm API.
//!
//! A record is the payload of a SwarmKit `Resource` with a reserved kind, so Docker Engine managers
//! replicate it like any other. Each kind must be declared by an `Extension` object.

use prost::Message;
use prost_types::Any;

use crate::api::ids;
use crate::api::types::{Annotations, Extension, IndexEntry, Resource};
use crate::storage::{By, StoreError, Tx};

const RESERVED_KIND_PREFIX: &str = "swarmmanager.";

/// Returns whether a resource kind is reserved for internal records.
pub(crate) fn is_reserved(kind: &str) -> bool {
    kind.starts_with(RESERVED_KIND_PREFIX)
}

/// A protobuf message that is stored as a resource.
pub trait Record: Message + Default {
    /// Name of the extension, used as the resource kind.
    const KIND: &'static str;
    /// Type URL of the payload.
    const TYPE_URL: &'static str;
    /// Description of the extension.
    const DESCRIPTION: &'static str;

    /// Returns the record's entries in custom indexes.
    fn indices(&self) -> Vec<IndexEntry> {
        Vec::new()
    }
}

/// Decodes the record in `resource`, if it is valid and has the kind of `R`.
pub fn read<R: Record>(resource: &Resource) -> Option<R> {
    let payload = resource.payload.as_ref();
    let payload = payload.filter(|_| resource.kind == R::KIND)?;
    R::decode(payload.value.as_slice()).ok()
}

/// Encodes a record as a resource payload.
pub(crate) fn payload<R: Record>(record: &R) -> Option<Any> {
    Some(Any {
        type_url: R::TYPE_URL.to_owned(),
        value: record.encode_to_vec(),
    })
}

/// Builds the resource for a new record.
pub(crate) fn resource<R: Record>(id: &str, record: &R) -> Resource {
    Resource {
        annotations: Some(Annotations {
            name: format!("{}.{id}", R::KIND),
            indices: record.indices(),
            ..Default::default()
        }),
        id: id.to_owned(),
        kind: R::KIND.to_owned(),
        payload: payload(record),
        ..Default::default()
    }
}

/// Builds the extension that declares the kind of `R`.
pub(crate) fn extension<R: Record>(id: String) -> Extension {
    Extension {
        id,
        annotations: Some(Annotations {
            name: R::KIND.to_owned(),
            ..Default::default()
        }),
        description: R::DESCRIPTION.to_owned(),
        ..Default::default()
    }
}

/// Creates the extension that declares the kind of `R` if it does not exist.
pub(crate) fn ensure_kind<R: Record>(tx: &mut Tx) -> Result<(), StoreError> {
    if tx.count::<Extension>(By::Name(R::KIND.to_owned()))? == 0 {
        tx.create(extension::<R>(ids::new_id()))?;
    }
    Ok(())
}

/// Creates or replaces the record with this ID.
pub(crate) fn put<R: Record>(tx: &mut Tx, id: &str, record: &R) -> Result<(), StoreError> {
    ensure_kind::<R>(tx)?;
    let new = resource(id, record);
    match tx.get::<Resource>(id)? {
        Some(old) if old.kind == R::KIND => tx.update(Resource {
            meta: old.meta,
            ..new
        })?,
        _ => tx.create(new)?,
    };
    Ok(())
}

/// Deletes the record with this ID, if it exists and has the kind of `R`.
pub(crate) fn delete<R: Record>(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    match tx.get::<Resource>(id)? {
        Some(resource) if resource.kind == R::KIND => tx.delete::<Resource>(id),
        _ => Ok(()),
    }
}
