//! Deferred deletion of *marked* services and networks: those that have `pending_delete` set.
//!
//! No RPC sets this flag. It occurs only in state that another implementation wrote.

use std::collections::BTreeSet;

use crate::api::types::{Network, Service, Task};
use crate::services::orchestrator::updater::records;
use crate::storage::{Action, AnyObject, By, Change, ReadTx, StoreError, Tx};

/// An object that is marked for deletion, by ID. Services sort first, because a network cannot be
/// deleted while a service references it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PendingDelete {
    Service(String),
    Network(String),
}

impl AsRef<str> for PendingDelete {
    fn as_ref(&self) -> &str {
        let (PendingDelete::Service(id) | PendingDelete::Network(id)) = self;
        id
    }
}

impl PendingDelete {
    /// Deletes a service that has no tasks, or a network that no service references.
    pub fn delete_if_unused(&self, tx: &mut Tx) -> Result<(), StoreError> {
        match self {
            PendingDelete::Service(id) => {
                if tx
                    .get::<Service>(id)?
                    .is_some_and(|service| service.pending_delete)
                    && tx.count::<Task>(By::ServiceId(id.clone()))? == 0
                {
                    records::delete_history(tx, id)?;
                    tx.delete::<Service>(id)?;
                }
            }
            PendingDelete::Network(id) => {
                if tx
                    .get::<Network>(id)?
                    .is_some_and(|network| network.pending_delete)
                    && tx.count::<Service>(By::ReferencedNetwork(id.clone()))? == 0
                {
                    tx.delete::<Network>(id)?;
                }
            }
        }
        Ok(())
    }
}

/// A tracker of the objects that are marked with `pending_delete`.
#[derive(Debug, Default)]
pub(super) struct Deallocator {
    marked: BTreeSet<PendingDelete>,
    /// Whether a marked object may have become unused since the last call of `plan`.
    dirty: bool,
}

impl Deallocator {
    pub fn load(view: &ReadTx) -> Result<Deallocator, StoreError> {
        let mut marked = BTreeSet::new();
        view.each::<Service>(By::All, |service| {
            if service.pending_delete {
                marked.insert(PendingDelete::Service(service.id.clone()));
            }
        })?;
        view.each::<Network>(By::All, |network| {
            if network.pending_delete {
                marked.insert(PendingDelete::Network(network.id.clone()));
            }
        })?;
        Ok(Deallocator {
            marked,
            dirty: true,
        })
    }

    pub fn observe(&mut self, change: &Change) {
        let is_removal = change.action == Action::Remove;
        let (object, pending_delete) = match &change.object {
            AnyObject::Service(service) => (
                PendingDelete::Service(service.id.clone()),
                service.pending_delete,
            ),
            AnyObject::Network(network) => (
                PendingDelete::Network(network.id.clone()),
                network.pending_delete,
            ),
            _ => {
                self.dirty |= is_removal;
                return;
            }
        };
        self.dirty = true;
        if pending_delete && !is_removal {
            self.marked.insert(object);
        } else {
            self.marked.remove(&object);
        }
    }

    pub fn has_work(&self) -> bool {
        self.dirty && !self.marked.is_empty()
    }

    /// Returns the objects to try to delete; none if nothing has changed since the last call.
    pub fn plan(&mut self) -> Vec<PendingDelete> {
        if !std::mem::take(&mut self.dirty) {
            return Vec::new();
        }
        self.marked.iter().cloned().collect()
    }
}
