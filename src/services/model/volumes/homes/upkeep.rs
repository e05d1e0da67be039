//! The search for the volume records that must be added, repaired or garbage-collected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Homes, TASKS_PER_SLOT_MAX, UNUSED_MAX, User};
use crate::services::model::volumes::maintenance::{Key, MaintenanceOp, choose_evictions};
use crate::services::model::volumes::tasks;

impl Homes {
    pub(crate) fn needs_maintenance(&self) -> bool {
        !self.maintenance_ops.is_empty()
            || self.growth > UNUSED_MAX / 10
            || (self.has_new_copies && !self.prepared.is_empty())
    }

    pub(crate) fn take_maintenance(&mut self) -> Vec<MaintenanceOp> {
        let mut maintenance_ops: Vec<MaintenanceOp> = std::mem::take(&mut self.maintenance_ops)
            .into_iter()
            .collect();
        if self.growth > UNUSED_MAX / 10 {
            self.growth = 0;
            maintenance_ops.extend(self.evictions());
        }
        if std::mem::take(&mut self.has_new_copies) {
            let misplaced = self.prepared.iter().filter(|id| self.is_misplaced(id));
            maintenance_ops.extend(misplaced.cloned().map(MaintenanceOp::Replace));
        }
        maintenance_ops
    }

    fn is_misplaced(&self, task_id: &str) -> bool {
        self.users.get(task_id).is_some_and(|user| {
            let node_id = user.node_id.as_deref();
            node_id.is_some_and(|id| !self.decide_for(&user.replica).allows(id))
        })
    }

    /// Queues a write for each of these tasks that runs on a node which its volume records lack.
    pub(super) fn check_recorded(&mut self, task_ids: Vec<Arc<str>>) {
        for id in task_ids {
            let user = self.users.get(&id);
            if user.is_some_and(|user| self.needs_adoption(user)) {
                self.maintenance_ops.insert(MaintenanceOp::Adopt(id));
            }
        }
    }

    /// Queues the displacement of the higher slot, if a task of a database has a node on which another
    /// slot of its service has the same files. Two slots that both run already are left alone.
    pub(super) fn check_crowding(&mut self, task_id: &str) {
        let Some((own_id, user)) = self.users.get_key_value(task_id) else {
            return;
        };
        let mut displaced = Vec::new();
        for (id, other) in self.same_files(user).into_iter().flat_map(|it| it.1) {
            if (&other.service_id, &other.node_id) == (&user.service_id, &user.node_id)
                && !(other.is_started && user.is_started)
            {
                let is_higher = other.replica.slot > user.replica.slot;
                let higher_id = if is_higher { id } else { own_id };
                displaced.push(MaintenanceOp::Displace(Arc::clone(higher_id)));
            }
        }
        self.maintenance_ops.extend(displaced);
    }

    fn needs_adoption(&self, user: &User) -> bool {
        let (Some(node_id), Some(owner)) = (&user.node_id, self.owner_of(user)) else {
            return false;
        };
        let is_scaling_down = owner.policy.is_single() && owner.task_ids.len() > TASKS_PER_SLOT_MAX;
        user.is_started
            && owner.policy.is_recorded()
            && !is_scaling_down
            && self
                .facts(&user.replica)
                .is_some_and(|facts| !tasks::is_recorded(&facts, node_id))
    }

    /// Returns the deletions that bring the number of unused records within [`UNUSED_MAX`].
    fn evictions(&self) -> Vec<MaintenanceOp> {
        if self.entries.len() + self.pins.len() <= UNUSED_MAX {
            return Vec::new();
        }

        // Group the unused volume locations by stack. A service's recorded constraints are stale
        // once both the service and its volume locations are gone.
        let mut unused: BTreeMap<&str, Vec<(u64, &Key)>> = BTreeMap::new();
        let mut stale_pins: BTreeSet<&String> = self.pins.keys().collect();
        stale_pins.retain(|name| !self.services.contains_key(*name));
        for (key, entry) in &self.entries {
            stale_pins.remove(&key.service);
            let owner = self.services.get(&key.service);
            let service = owner.and_then(|owner| owner.service.as_deref());
            if let Some(copy) = entry.copies.first()
                && entry.task_ids.is_empty()
                && !service.is_some_and(|service| key.is_used_by(service))
            {
                unused
                    .entry(&copy.stack)
                    .or_default()
                    .push((entry.version, key));
            }
        }

        let entries = choose_evictions(unused, UNUSED_MAX)
            .into_iter()
            .map(MaintenanceOp::Evict);
        entries
            .chain(stale_pins.into_iter().cloned().map(MaintenanceOp::DropPin))
            .collect()
    }
}
