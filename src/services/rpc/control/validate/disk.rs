//! The requests that a nearly full disk rules out. [`crate::storage::store::shortage`] explains the
//! reserve and the floor.

use std::sync::Arc;

use crate::api::types::Service;
use crate::api::{release, stack, task};
use crate::storage::{Action, AnyObject, Change, StoreError, Table, Tx};

/// Fails if the leader lacks the disk space for a client's `changes`.
pub(crate) fn check(tx: &Tx, changes: &[Arc<Change>]) -> Result<(), StoreError> {
    let Some(shortage) = tx.stamp().shortage else {
        return Ok(());
    };
    if adds_object(changes) || (shortage.is_below_floor() && stores_new_spec(changes)) {
        return Err(shortage.refusal().into());
    }
    Ok(())
}

fn adds_object(changes: &[Arc<Change>]) -> bool {
    let is_creation = |change: &Arc<Change>| change.action == Action::Create;
    let only_creates = changes.iter().all(is_creation);
    let mut created = changes.iter().filter(|change| is_creation(change));
    created.any(|change| match &change.object {
        // A plain container needs a task to start on an overlay network.
        AnyObject::Task(_) => false,
        // The job of a release command is part of its owner's update.
        AnyObject::Service(service) => !release::is_owned(service),
        // An internal record is allowed if it only accompanies an update or a removal.
        object if object.table().encodes_records() => only_creates,
        _ => true,
    })
}

/// Returns true if a request updates a service, secret or config, and does not free space. One
/// change that frees space exempts the whole request, because a stop or a removal may update other
/// objects.
fn stores_new_spec(changes: &[Arc<Change>]) -> bool {
    const TABLES: [Table; 3] = [Table::Service, Table::Secret, Table::Config];
    let mut specs = changes
        .iter()
        .filter(|change| TABLES.contains(&change.object.table()))
        .peekable();
    specs.peek().is_some() && !specs.any(|change| makes_room(change))
}

/// Returns true if a change removes an object, or stops or scales down a service.
fn makes_room(change: &Change) -> bool {
    match (&change.object, change.old::<Service>()) {
        (AnyObject::Service(new), Some(old)) => {
            (stack::is_stopped(new.spec()) && !stack::is_stopped(old.spec()))
                || task::replicas(new) < task::replicas(old)
        }
        _ => change.action == Action::Remove,
    }
}
