//! Records of ours that the swarm API has no table for: resources of kinds that are reserved for them.
//!
//! Docker Engines among the managers replicate them like any other resource. Each record has an ID, and is
//! the payload of the resource with that ID.

use prost::Message;
use prost_types::Any;

use crate::api::ids;
use crate::api::types::{Annotations, Extension, Resource};
use crate::storage::{By, StoreError, Tx};

/// What the names of our kinds begin with.
const PREFIX: &str = "swarmmanager.";

/// Whether resources of a kind are ours.
pub fn is_ours(kind: &str) -> bool {
    kind.starts_with(PREFIX)
}

/// A message that is kept in this way.
pub trait Record: Message + Default {
    /// Name of the extension that all of them belong to.
    const KIND: &'static str;
    /// Marks the payload as what it is.
    const TYPE_URL: &'static str;
    /// What people read who look at the extension.
    const DESCRIPTION: &'static str;
}

/// The record in a resource, if there is one of this kind in it.
pub fn read<R: Record>(resource: &Resource) -> Option<R> {
    let payload = resource.payload.as_ref();
    let payload = payload.filter(|_| resource.kind == R::KIND)?;
    R::decode(payload.value.as_slice()).ok()
}

/// What a resource holds of a record.
pub fn payload<R: Record>(record: &R) -> Option<Any> {
    Some(Any {
        type_url: R::TYPE_URL.to_owned(),
        value: record.encode_to_vec(),
    })
}

/// A resource for a new record.
pub fn resource<R: Record>(id: &str, record: &R) -> Resource {
    Resource {
        annotations: Some(Annotations {
            name: format!("{}.{id}", R::KIND),
            ..Default::default()
        }),
        id: id.to_owned(),
        kind: R::KIND.to_owned(),
        payload: payload(record),
        ..Default::default()
    }
}

/// Makes sure that there may be resources of this kind.
pub fn ensure_kind<R: Record>(tx: &mut Tx) -> Result<(), StoreError> {
    if tx.count::<Extension>(By::Name(R::KIND.to_owned()))? == 0 {
        tx.create(Extension {
            id: ids::new_id(),
            annotations: Some(Annotations {
                name: R::KIND.to_owned(),
                ..Default::default()
            }),
            description: R::DESCRIPTION.to_owned(),
            ..Default::default()
        })?;
    }
    Ok(())
}

/// Removes the record with this ID, if there is one of this kind.
pub fn forget<R: Record>(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    match tx.get::<Resource>(id)? {
        Some(resource) if resource.kind == R::KIND => tx.delete::<Resource>(id),
        _ => Ok(()),
    }
}
