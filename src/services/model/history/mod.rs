//! The history of the changes that clients make; see `docs/history.md`.
//!
//! A history record is written in the transaction of its change, so the two commit together or
//! not at all. The store neither indexes nor caches these records. They are found by their
//! ID alone, which is a path:
//!
//! ```text
//! history/o/<hash>/<complement of index>   a change; an object's changes sort newest first
//! history/d/<hash>/<object ID>             a deleted secret or config, or a service's credentials
//! history/h/<hash>/horizon                 a stack's newest record that the size limit deleted
//! history/horizon                          the newest record that expired with its object
//! ```
//!
//! The hash covers an object's kind and name, so that its history continues when it is removed and
//! created again. It is salted, because IDs are not encrypted on disk.
//!
//! The data of a secret or config never changes. It is therefore copied only when the object is
//! deleted, into a row that can expire before the records do.

pub mod erasure;
pub mod query;
mod record;
pub(crate) mod row;
mod settings;
mod timeline;

use crate::api::admin::HistoryRecord;
use crate::api::naming::{STACK_LABEL, lower};
use crate::api::types::Service;
use crate::identity::pki::cert::sha256;
use crate::storage::{AnyObject, ReadTx, Source, StoreError};
use row::Part;

pub(crate) use record::{
    ClusterEvent, SpecPart, append, changed_parts, record, record_event, record_operation,
    record_rollback, retain,
};
pub use row::{Row, Verb};
pub(crate) use settings::{Settings, is_confidential};

/// The object kind under which the purge of an object's history is itself recorded. It is no real
/// kind, so that no record is left under the purged object's own key.
const PURGES: &str = "purge";

/// Returns the key prefix of one object's history rows, within the key range `part`.
pub(crate) fn id_prefix(
    source: &impl Source,
    part: Part,
    kind: &str,
    name: &str,
) -> Result<String, StoreError> {
    let salt = source.history_salt()?;
    let digest = sha256(format!("{salt}/{kind}/{}", lower(name)).as_bytes());
    let hash = data_encoding::HEXLOWER.encode(&digest[..16]);
    Ok(format!("{}{hash}/", part.prefix()))
}

/// Extracts the hash of an object's kind and name from the key of a history row. All rows about
/// that object have the same hash.
pub(crate) fn hash_in(id: &str) -> &str {
    id.split('/').nth(2).unwrap_or_default()
}

/// Calls `f` with each history record from the store version `first` onwards. Decrypts no other
/// row.
pub(crate) fn each_change_from(
    view: &ReadTx,
    first: u64,
    mut f: impl FnMut(HistoryRecord),
) -> Result<(), StoreError> {
    // An ID ends with the complement of its index, so later changes have smaller suffixes.
    let last = format!("{:016x}", !first);
    for id in view.record_ids(Part::Changes.query())? {
        if id.rsplit('/').next().unwrap_or_default() <= last.as_str()
            && let Some(change) = view.get_record::<HistoryRecord>(&id)?
        {
            f(change);
        }
    }
    Ok(())
}

pub(crate) fn stack_horizon_id(view: &ReadTx, stack: &str) -> Result<String, StoreError> {
    Ok(id_prefix(view, Part::StackHorizons, "stack", stack)? + "horizon")
}

/// Returns the kind, name and ID of each secret and config that a service uses.
pub(crate) fn references(
    service: &Service,
) -> impl Iterator<Item = (&'static str, &String, &String)> {
    let container = service.spec().task().container();
    let secrets = container
        .secrets
        .iter()
        .map(|secret| ("secret", &secret.secret_name, &secret.secret_id));
    let configs = container
        .configs
        .iter()
        .map(|config| ("config", &config.config_name, &config.config_id));
    secrets.chain(configs)
}

/// Returns the stack of an object, or an empty string.
pub(crate) fn stack_of(object: &AnyObject) -> &str {
    let labels = object.annotations().map(|annotations| &annotations.labels);
    let stack = labels.and_then(|labels| labels.get(STACK_LABEL));
    stack.map_or("", String::as_str)
}
