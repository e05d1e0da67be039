//! Pins: changes of the constraints `node.id==` and `node.hostname==`, which name one node.
//!
//! A pin is how an operator tells a stateful task to leave its home. Adding `node.hostname==b` lets
//! the database move to b once. No other constraint does that, even if just one node meets it: the
//! operator who adds `node.role==manager` to a stack may not be thinking of the database at all.
//!
//! A pin only permits the move. The home changes when a task is told to start on b, so an update
//! that is rolled back before that leaves the home where it was. The new home is *tentative* until
//! a task has outlasted the monitor period there: rolling back the unfinished update still restores
//! the old home.
//!
//! A rollback or a restore asks for an earlier spec, not for a node. If that spec has
//! `node.hostname==a`, the database returns to a only if a still has a copy of the data.

use std::collections::BTreeSet;

use super::copy::home_of;
use super::decision::{Home, by_node};
use super::spec::Replica;
use super::stored;
use crate::api::admin::VolumePin;
use crate::api::constraint::{Constraint, matches_all, parse_all};
use crate::api::types::{Node, Service, ServiceSpec};
use crate::api::{pair, task};
use crate::storage::records::hashed_id;
use crate::storage::{By, Source, StoreError, Tx};

/// Maximum length of a service's recorded constraints. Longer ones are stored as a hash, since the
/// record outlives the service.
const CONSTRAINTS_BYTES_MAX: usize = 512;

/// Returns true if an operator's move of the service to `node` still applies: the replica has the
/// constraints that asked for the move, and the node still meets them.
pub(super) fn applies(pin: &VolumePin, replica: &Replica, node: &Node) -> bool {
    is_same(&pin.constraints, &replica.constraints) && admits(&replica.constraints, node)
}

pub(crate) fn admits(constraints: &[String], node: &Node) -> bool {
    matches_all(&parse_all(constraints).unwrap_or_default(), node)
}

/// Returns constraints in the form in which they are recorded: without their order and spacing,
/// which clients do not preserve, and as a hash if they are long.
fn normalized(constraints: &[String]) -> Vec<String> {
    let texts: BTreeSet<String> = constraints
        .iter()
        .map(|text| text.replace(' ', ""))
        .collect();
    let texts: Vec<String> = texts.into_iter().collect();
    let joined = texts.join(" ");
    if joined.len() > CONSTRAINTS_BYTES_MAX {
        return vec![hashed_id(&joined)];
    }
    texts
}

fn is_same(a: &[String], b: &[String]) -> bool {
    normalized(a) == normalized(b)
}

fn constraints_of(spec: &ServiceSpec) -> &[String] {
    &spec.task().placement().constraints
}

/// Records the constraints that a client has given a service. If they name another node than
/// before, the record permits the service to leave its data and move there.
///
/// `old` is `None` for a new service, which is compared with the last service of the same name.
/// Otherwise `docker stack rm` and a deploy of the same file would count as a change of
/// constraints, and could move a database after a new host has taken a name.
pub(crate) fn record(
    tx: &mut Tx,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> Result<(), StoreError> {
    let Some(replica) = Replica::of_service(service, 1) else {
        return Ok(());
    };
    if replica.constraints.is_empty() {
        return tx.delete_record::<VolumePin>(&replica.service);
    }

    let stored = tx.get_record::<VolumePin>(&replica.service)?;
    let before = constraints_before(old, stored.as_ref());
    let is_changed = !is_same(before, &replica.constraints);
    let is_stored = |pin: &VolumePin| is_same(&pin.constraints, &replica.constraints);
    if !is_changed && stored.as_ref().is_some_and(is_stored) {
        return Ok(());
    }

    let mut pin = VolumePin {
        service: replica.service.clone(),
        constraints: normalized(&replica.constraints),
        node_id: String::new(),
        since: tx.stamp().version,
    };
    if let Some(node_id) = newly_named_node(&*tx, &replica, before)? {
        pin.node_id = node_id;
    } else if let Some(earlier) = stored
        && replica.names_node()
        && naming(&earlier.constraints) == naming(&replica.constraints)
    {
        // A change of the other constraints neither renews a pin nor ends it.
        pin.node_id = earlier.node_id;
        pin.since = earlier.since;
    }

    match tx.put_record(&pin, &pin.service) {
        // An undecodable record must not prevent an unrelated update or the service's removal.
        Err(StoreError::Undecodable(_)) if !is_changed => Ok(()),
        result => result,
    }
}

/// Returns the constraints of the `old` spec or, for a new service, those of its last namesake.
fn constraints_before<'a>(
    old: Option<&'a ServiceSpec>,
    pin: Option<&'a VolumePin>,
) -> &'a [String] {
    let recorded = pin.map(|pin| pin.constraints.as_slice());
    old.map(constraints_of).or(recorded).unwrap_or_default()
}

/// Returns the constraints that name a node, in their recorded form.
fn naming(constraints: &[String]) -> Vec<String> {
    let mut naming = constraints.to_vec();
    naming.retain(|text| Constraint::parse(text).is_ok_and(|parsed| parsed.names_node()));
    normalized(&naming)
}

/// Returns the ID of the node that a replica's constraints name, unless they did so before.
fn newly_named_node(
    source: &impl Source,
    replica: &Replica,
    before: &[String],
) -> Result<Option<String>, StoreError> {
    // Long constraints are stored as a hash, in which `naming` finds nothing. So they are also
    // compared as a whole.
    if !replica.names_node()
        || naming(&replica.constraints) == naming(before)
        || is_same(before, &replica.constraints)
    {
        return Ok(None);
    }

    // The node counts in whichever state it is. If several have that hostname, as after a host has
    // joined again, the other constraints must tell them apart.
    let constraints = parse_all(&replica.constraints).unwrap_or_default();
    let mut nodes = source.find::<Node>(By::All)?;
    nodes.retain(|node| {
        let mut naming = constraints.iter().filter(|it| it.names_node());
        pair::engine_id(node).is_none() && naming.all(|it| it.matches(node))
    });
    if nodes.len() > 1 {
        nodes.retain(|node| matches_all(&constraints, node));
    }
    Ok(match nodes.as_slice() {
        [node] => Some(node.id.clone()),
        _ => None,
    })
}

/// Returns true if two specs differ in their constraints.
pub(crate) fn changes_constraints(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    !is_same(constraints_of(old), constraints_of(new))
}

/// Returns the record of the constraints of `spec`, if the `next` spec changes those constraints
/// and does not name the same node.
pub(super) fn dropped_by(
    source: &impl Source,
    spec: &ServiceSpec,
    next: &ServiceSpec,
) -> Result<Option<VolumePin>, StoreError> {
    let named = naming(constraints_of(spec));
    let keeps_node = !named.is_empty() && named == naming(constraints_of(next));
    if keeps_node || !changes_constraints(spec, next) {
        return Ok(None);
    }
    let pin = source.get_record::<VolumePin>(&spec.annotations().name)?;
    Ok(pin.filter(|pin| is_same(&pin.constraints, constraints_of(spec))))
}

/// If this transaction's rollback or restore has constrained the service to a node without a copy
/// of its data, withdraws the permission to move there. If the operator has released the old copy,
/// for example, the database then waits instead of starting on an empty volume.
pub(crate) fn check_return(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    let pin = tx.get_record::<VolumePin>(&service.spec().annotations().name)?;
    if let Some(mut pin) = pin.filter(|pin| pin.since == tx.stamp().version)
        && left_for_copies(&*tx, &service.id, service.spec(), &pin.node_id)?.is_none()
    {
        pin.node_id.clear();
        tx.put_record(&pin, &pin.service)?;
    }
    Ok(())
}

/// Withdraws a service's permission to move to a down node (its pin), once an operator has given up
/// all its data there.
///
/// Suppose that a constraint has moved a database from a to b, and b is lost. Once b's copy is
/// released, the data on a is current again. The pin would then permit the move a second time, and
/// the database would wait for b forever, even if a new host has taken the name of b.
pub(crate) fn void_if_lost(tx: &mut Tx, service: &str, node_id: &str) -> Result<(), StoreError> {
    let Some(mut pin) = tx.get_record::<VolumePin>(service)? else {
        return Ok(());
    };
    let node = tx.get::<Node>(node_id)?;
    let is_down = node.is_some_and(|node| task::is_down(&node));
    if pin.node_id != node_id || !is_down {
        return Ok(());
    }

    for volume in stored::of_service(&*tx, service)? {
        let copies = stored::copies_of(&volume, service);
        if copies.iter().any(|copy| copy.node_id == node_id) {
            return Ok(());
        }
    }

    pin.node_id.clear();
    tx.put_record(&pin, &pin.service)?;
    Ok(())
}

/// Returns the volume data that a service would leave behind if `spec` and its constraints were
/// restored. `old` is the service's current spec, or `None` if the service does not exist.
pub(crate) fn left_by_restore(
    source: &impl Source,
    service_id: &str,
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Result<Vec<Home>, StoreError> {
    let stored = source.get_record::<VolumePin>(&spec.annotations().name)?;
    let before = constraints_before(old, stored.as_ref());
    if let Some(replica) = Replica::of_spec(service_id, spec, 1)
        && let Some(node_id) = newly_named_node(source, &replica, before)?
    {
        return Ok(left_for_copies(source, service_id, spec, &node_id)?.unwrap_or_default());
    }
    Ok(Vec::new())
}

/// Returns the current volume data that a service would leave behind by returning to its older data
/// on a node, or `None` if that node has no copy of some volume.
fn left_for_copies(
    source: &impl Source,
    service_id: &str,
    spec: &ServiceSpec,
    node_id: &str,
) -> Result<Option<Vec<Home>>, StoreError> {
    let name = &spec.annotations().name;
    let mut left = Vec::new();
    for volume in stored::of_service(source, name)? {
        let copies = stored::copies_of(&volume, name);
        let replica = Replica::of_spec(service_id, spec, volume.slot);
        if let Some(home) = home_of(&copies)
            && home.node_id != node_id
            && replica.is_some_and(|replica| replica.written().any(|it| *it == volume.name))
        {
            if copies.iter().all(|copy| copy.node_id != node_id) {
                return Ok(None);
            }
            left.push(Home::new(&volume.name, home));
        }
    }
    Ok(Some(by_node(left)))
}

/// Records the constraints of a service that is being removed, so that a later deploy can be
/// compared with them. A service that predates pin records has no record yet.
pub(crate) fn record_removal(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    record(tx, service, Some(service.spec()))
}
