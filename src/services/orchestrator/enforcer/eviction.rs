//! Which tasks may not stay on a node as it is now.

use std::collections::HashMap;
use std::sync::Arc;

use crate::api::constraint::{self, Constraint};
use crate::api::generic;
use crate::api::types::{Node, Resources, Service, Task};
use crate::services::orchestrator::task::{self, ASSIGNED, COMPLETE};
use crate::services::orchestrator::updater::is_busy;
use crate::services::scheduler::requirements::reservations;
use crate::storage::{By, ReadTx, StoreError};

/// Looks at one node after the other, and remembers what it has read of services meanwhile.
#[derive(Debug, Default)]
pub struct Judge {
    /// Constraints of the services as they are now, and whether the tasks are left to an update; `None` for services
    /// that do not exist.
    services: HashMap<String, Option<(Vec<Constraint>, bool)>>,
}

impl Judge {
    /// IDs of the tasks that have to go, oldest first. Older tasks keep their place when there is no longer
    /// room for all; those that only wait for the node come last, since they hold nothing of it.
    pub fn victims(&mut self, view: &ReadTx, node: &Node) -> Result<Vec<String>, StoreError> {
        let mut tasks = view.find::<Task>(By::NodeId(node.id.clone()))?;
        tasks.retain(|task| task.desired_state <= COMPLETE && task::observed(task) < COMPLETE);
        let turn = |task: &Task| (task::observed(task) < ASSIGNED, task::creation(task));
        tasks.sort_by(|a, b| (turn(a), &a.id).cmp(&(turn(b), &b.id)));

        let description = node.description.as_ref();
        let mut left = description
            .and_then(|description| description.resources.clone())
            .unwrap_or_default();
        let mut victims = Vec::new();
        for task in tasks {
            if !self.allows(view, &task, node)? || !take(&mut left, &task) {
                victims.push(task.id.clone());
            }
        }
        Ok(victims)
    }

    /// Whether the node satisfies the constraints of the task's service as it is now; without a service,
    /// the task's own. These are enough as well while the service is updated: new constraints are no reason to stop all
    /// at once what the update replaces a few at a time.
    fn allows(&mut self, view: &ReadTx, task: &Task, node: &Node) -> Result<bool, StoreError> {
        if !self.services.contains_key(&task.service_id) {
            let service = view.get::<Service>(&task.service_id)?;
            let known = service.map(|service| (of_service(&service), is_busy(&service)));
            self.services.insert(task.service_id.clone(), known);
        }
        let own = || constraint::matches_all(&constraint::of_spec(task.spec.as_ref()), node);
        Ok(match self.services.get(&task.service_id) {
            Some(Some((constraints, is_busy))) => {
                constraint::matches_all(constraints, node) || (*is_busy && own())
            }
            _ => own(),
        })
    }
}

fn of_service(service: &Service) -> Vec<Constraint> {
    constraint::of_spec(service.spec.as_ref().and_then(|spec| spec.task.as_ref()))
}

/// Takes what a task needs from what is left of the node. `false`, and nothing is taken, if there is not
/// enough, or if a resource that the task was given is not there any more.
fn take(left: &mut Resources, task: &Arc<Task>) -> bool {
    let (nano_cpus, memory_bytes) = reservations(task).map_or((0, 0), |reserved| {
        (reserved.nano_cpus, reserved.memory_bytes)
    });
    if nano_cpus > left.nano_cpus || memory_bytes > left.memory_bytes {
        return false;
    }
    let mut generic = left.generic.clone();
    for assigned in &task.assigned_generic_resources {
        if !generic::has_resource(&generic, assigned) {
            return false;
        }
        generic::consume(&mut generic, std::slice::from_ref(assigned));
    }
    left.nano_cpus -= nano_cpus;
    left.memory_bytes -= memory_bytes;
    left.generic = generic;
    true
}
