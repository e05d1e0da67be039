//! Background maintenance of volume records.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use super::spec::Replica;
use super::{stored, tasks};
use crate::api::admin::VolumePin;
use crate::api::naming::node_display_name;
use crate::api::task::RUNNING;
use crate::api::types::{Node, Service, Task};
use crate::storage::{By, Query, ReadTx, StoreError, Tx};

/// The key under which data locations are indexed: volume name, service name and replica number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub volume: String,
    pub service: String,
    pub slot: u64,
}

impl Key {
    pub(super) fn new(volume: &str, service: &str, slot: u64) -> Key {
        Key {
            volume: volume.to_owned(),
            service: service.to_owned(),
            slot,
        }
    }

    /// Returns true if the service writes to the volume in this slot, or would after a rollback.
    pub(super) fn is_used_by(&self, service: &Service) -> bool {
        let specs = service.spec.iter().chain(&service.previous_spec);
        let mut replicas = specs.filter_map(|spec| Replica::of_spec(&service.id, spec, self.slot));
        replicas.any(|it| it.written().any(|name| *name == self.volume))
    }
}

/// One maintenance operation. The index that queues it may be stale, so the transaction checks
/// again that the operation is needed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MaintenanceOp {
    /// Record that the running task with this ID has its volume data on its current node.
    Adopt(Arc<str>),
    /// Mark the unstarted task with this ID for replacement, because another service's data that it
    /// mounts has moved to a different node.
    Replace(Arc<str>),
    /// Take the node away from the slot of the task with this ID, because a lower slot has the same
    /// database files there.
    Displace(Arc<str>),
    /// Rewrite a record with index entries and current hostnames. Version 0.2 wrote neither.
    Upgrade { volume: String, slot: u64 },
    /// Garbage-collect the recorded locations of a volume that its service no longer uses.
    Evict(Key),
    /// Delete the recorded placement constraints of the removed service with this name.
    DropPin(String),
}

/// The name that identifies a failed operation in the log.
impl AsRef<str> for MaintenanceOp {
    fn as_ref(&self) -> &str {
        match self {
            MaintenanceOp::Adopt(task_id)
            | MaintenanceOp::Replace(task_id)
            | MaintenanceOp::Displace(task_id) => task_id,
            MaintenanceOp::Upgrade { volume, .. } | MaintenanceOp::Evict(Key { volume, .. }) => {
                volume
            }
            MaintenanceOp::DropPin(service) => service,
        }
    }
}

/// Applies the operation, unless it is no longer needed.
pub(crate) fn apply(tx: &mut Tx, operation: &MaintenanceOp) -> Result<(), StoreError> {
    match operation {
        MaintenanceOp::Adopt(task_id) => {
            if let Some(task) = tx.get::<Task>(task_id)? {
                tasks::adopt(tx, &task)?;
            }
        }
        MaintenanceOp::Replace(task_id) => {
            if let Some(task) = tx.get::<Task>(task_id)?
                && task.desired_state < RUNNING
            {
                tasks::mark_released(tx, &task)?;
            }
        }
        MaintenanceOp::Displace(task_id) => {
            if let Some(task) = tx.get::<Task>(task_id)? {
                tasks::displace(tx, &task)?;
            }
        }
        MaintenanceOp::Upgrade { volume, slot } => {
            let mut volume = stored::get(&*tx, volume, *slot)?;
            for copy in &mut volume.copies {
                if let Some(node) = tx.get::<Node>(&copy.node_id)? {
                    copy.hostname = node_display_name(&node);
                }
            }
            stored::put(tx, &volume)?;
        }
        MaintenanceOp::Evict(key) => {
            let services = tx.find::<Service>(By::Name(key.service.clone()))?;
            if !services.iter().any(|service| key.is_used_by(service)) {
                let mut volume = stored::get(&*tx, &key.volume, key.slot)?;
                stored::set_copies(&mut volume, &key.service, Vec::new());
                stored::put(tx, &volume)?;
            }
        }
        MaintenanceOp::DropPin(service) => {
            if tx.count::<Service>(By::Name(service.clone()))? == 0 {
                tx.delete_record::<VolumePin>(service)?;
            }
        }
    }
    Ok(())
}

/// Returns the operations that refresh stale hostnames in the records, as after a restore on a new
/// host. Messages would otherwise say that the data is on the lost host.
pub(crate) fn renames(view: &ReadTx) -> Result<Vec<MaintenanceOp>, StoreError> {
    let mut names = BTreeMap::new();
    for node in view.find::<Node>(By::All)? {
        names.insert(node.id.clone(), node_display_name(&node));
    }

    let outdated = stored::list(view, Query::all(), |volume| {
        volume.copies.iter().any(|copy| {
            let name = names.get(&copy.node_id);
            name.is_some_and(|name| *name != copy.hostname)
        })
    })?;

    let maintenance_ops = outdated.into_iter().map(|volume| MaintenanceOp::Upgrade {
        volume: volume.name,
        slot: volume.slot,
    });
    Ok(maintenance_ops.collect())
}

/// Chooses the unused volume records to delete so that `keep` remain. The stack with the most
/// records loses its oldest first. `by_stack` gives each with the log index of its last change.
pub(super) fn choose_evictions(
    by_stack: BTreeMap<&str, Vec<(u64, &Key)>>,
    keep: usize,
) -> Vec<Key> {
    // Sort the newest entries first, so that `pop` returns the oldest.
    let mut stacks: Vec<_> = by_stack.into_values().collect();
    for entries in &mut stacks {
        entries.sort_unstable_by(|a, b| b.cmp(a));
    }
    let excess = stacks
        .iter()
        .map(Vec::len)
        .sum::<usize>()
        .saturating_sub(keep);

    let mut sizes: BinaryHeap<(usize, usize)> = stacks.iter().map(Vec::len).zip(0..).collect();
    let mut evicted = Vec::new();
    while evicted.len() < excess
        && let Some((size, stack)) = sizes.pop()
        && let Some((_, key)) = stacks[stack].pop()
    {
        evicted.push(key.clone());
        sizes.push((size - 1, stack));
    }
    evicted
}
