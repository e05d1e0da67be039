//! Pins: changes of a service's constraints after which just one node meets them.
//!
//! A pin only permits a move. The home changes when a task is told to start on the new node, so an
//! update that is rolled back before that leaves it where it was.

use std::collections::BTreeSet;

use super::spec::Replica;
use super::stored::record_id;
use crate::api::admin::VolumePin;
use crate::api::constraint::{matches_all, parse_all};
use crate::api::pair;
use crate::api::types::{Node, Resource, Service, ServiceSpec};
use crate::services::records::{self, Record};
use crate::storage::{By, Source, StoreError, Tx};

impl Record for VolumePin {
    const KIND: &'static str = "swarmmanager.volume-pin";
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.VolumePin";
    const DESCRIPTION: &'static str = "constraints of services that have local volumes";
}

pub(super) fn id(service: &str) -> String {
    record_id(&format!("pin:{service}"))
}

pub(super) fn get(source: &impl Source, service: &str) -> Result<Option<VolumePin>, StoreError> {
    let resource = source.get::<Resource>(&id(service))?;
    Ok(resource.and_then(|resource| records::read(&resource)))
}

pub(super) fn delete(tx: &mut Tx, service: &str) -> Result<(), StoreError> {
    records::delete::<VolumePin>(tx, &id(service))
}

/// Returns true if the replica has the pin's constraints, and the pin's `node` still meets them.
pub(super) fn applies(pin: &VolumePin, replica: &Replica, node: &Node) -> bool {
    are_equal(&pin.constraints, &replica.constraints) && admits(&replica.constraints, node)
}

pub(super) fn admits(constraints: &[String], node: &Node) -> bool {
    matches_all(&parse_all(constraints).unwrap_or_default(), node)
}

/// Compares constraints regardless of their order and spacing, which clients do not preserve.
fn are_equal(a: &[String], b: &[String]) -> bool {
    let normalized = |constraints: &[String]| -> BTreeSet<String> {
        constraints
            .iter()
            .map(|text| text.replace(' ', ""))
            .collect()
    };
    a == b || normalized(a) == normalized(b)
}

/// Records the constraints that a client has given a service, and whether they are a pin. `old` is
/// `None` for a new service, which is compared with the last one of its name: removing a stack and
/// deploying it again changes no constraint.
pub(crate) fn record(
    tx: &mut Tx,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> Result<(), StoreError> {
    let Some(replica) = Replica::of_service(service, 1) else {
        return Ok(());
    };
    if replica.constraints.is_empty() {
        return delete(tx, &replica.service);
    }
    let stored = get(&*tx, &replica.service)?;
    let is_stored = stored.is_some_and(|pin| are_equal(&pin.constraints, &replica.constraints));
    let is_unchanged = old.map_or(is_stored, |old| {
        are_equal(&old.task().placement().constraints, &replica.constraints)
    });
    if is_unchanged && is_stored {
        return Ok(());
    }
    let node_id = if is_unchanged {
        None
    } else {
        sole_node(tx, &replica.constraints)?
    };
    let pin = VolumePin {
        service: replica.service,
        constraints: replica.constraints,
        node_id: node_id.unwrap_or_default(),
        since: tx.stamp().version,
    };
    records::put(tx, &id(&pin.service), &pin)
}

/// Keeps the constraints of a service that is being removed, in case it predates these records.
pub(crate) fn record_removal(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    record(tx, service, Some(service.spec()))
}

/// Returns the ID of the only node that meets the constraints, in whichever state it is.
fn sole_node(tx: &Tx, constraints: &[String]) -> Result<Option<String>, StoreError> {
    let constraints = parse_all(constraints).unwrap_or_default();
    let mut nodes = tx.find::<Node>(By::All)?;
    nodes.retain(|node| pair::engine_id(node).is_none() && matches_all(&constraints, node));
    Ok(match nodes.as_slice() {
        [node] => Some(node.id.clone()),
        _ => None,
    })
}
