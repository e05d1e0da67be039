//! Selection of the tasks that no longer fit their node.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use crate::api::constraint::{self, Constraint};
use crate::api::generic;
use crate::api::task::{self, ASSIGNED, COMPLETE, READY};
use crate::api::types::{Node, Resources, Service, Task};
use crate::services::model::facts::{Order, Succession, was_evicted};
use crate::services::model::filters::nodes::TaskUsage;
use crate::services::model::rollout::has_unfinished_update;
use crate::storage::{By, ReadTx, StoreError};

/// A selector of tasks to evict. It caches the parsed constraints of each service.
#[derive(Debug, Default)]
pub(crate) struct Evictor {
    /// The parsed placement constraints by service ID, with `None` if the service does not exist.
    services: HashMap<String, Option<ServiceConstraints>>,
}

#[derive(Debug)]
struct ServiceConstraints {
    constraints: Vec<Constraint>,
    has_unfinished_update: bool,
}

impl ServiceConstraints {
    fn of(service: &Service) -> ServiceConstraints {
        ServiceConstraints {
            constraints: constraint::from_spec(service.spec().task.as_deref()),
            has_unfinished_update: has_unfinished_update(service),
        }
    }
}

/// A search for the nodes that may have tasks to evict, used when the enforcer loads. One scan of
/// all tasks is much faster than calling [`Evictor::tasks_to_evict`] for every node.
pub(crate) struct NodeSearch {
    /// An evictor whose cache holds the constraints of all services.
    evictor: Evictor,
    /// Each node and its remaining capacity, by ID.
    nodes: HashMap<String, (Arc<Node>, Resources)>,
    found: BTreeSet<String>,
}

impl NodeSearch {
    pub(super) fn new(view: &ReadTx) -> Result<NodeSearch, StoreError> {
        let mut services = HashMap::new();
        view.each::<Service>(By::All, |service| {
            services.insert(service.id.clone(), Some(ServiceConstraints::of(service)));
        })?;

        let mut nodes = HashMap::new();
        view.each::<Node>(By::All, |node| {
            let available = node.description().resources().clone();
            nodes.insert(node.id.clone(), (Arc::clone(node), available));
        })?;

        Ok(NodeSearch {
            evictor: Evictor { services },
            nodes,
            found: BTreeSet::new(),
        })
    }

    pub(super) fn add(&mut self, task: &Task) {
        if is_evictable(task)
            && let Some((node, available)) = self.nodes.get_mut(&task.node_id)
            && !(self.evictor.may_stay(task, node) && try_reserve(available, task, None))
        {
            self.found.insert(task.node_id.clone());
        }
    }

    pub(super) fn into_node_ids(self) -> BTreeSet<String> {
        self.found
    }
}

impl Evictor {
    /// Returns the IDs of the tasks that violate a constraint or exceed the node's capacity. Older
    /// tasks get capacity first. Tasks that were created for this node but are still pending, such
    /// as those of global services, hold no capacity yet and come last.
    pub(crate) fn tasks_to_evict(
        &mut self,
        view: &ReadTx,
        node: &Node,
    ) -> Result<Vec<String>, StoreError> {
        let mut tasks = view.find::<Task>(By::NodeId(node.id.clone()))?;
        tasks.retain(|task| is_evictable(task));
        tasks.sort_by_cached_key(|task| {
            let is_pending = task::observed_state(task) < ASSIGNED;
            (is_pending, task::creation_key(task), task.id.clone())
        });

        let mut available = node.description().resources.clone().unwrap_or_default();
        let mut tasks_to_evict = Vec::new();
        // The tasks that stay, by the ID of the task whose reservation they use.
        let mut kept: HashMap<String, &Task> = HashMap::new();
        for task in &tasks {
            self.read_service(view, &task.service_id)?;

            let owner_id = reservation_owner(task);
            let shared_with = kept.get(&owner_id).copied();
            if self.may_stay(task, node) && try_reserve(&mut available, task, shared_with) {
                kept.insert(owner_id, task);
            } else {
                tasks_to_evict.push(task.id.clone());
            }
        }
        Ok(tasks_to_evict)
    }

    fn read_service(&mut self, view: &ReadTx, id: &str) -> Result<(), StoreError> {
        if !self.services.contains_key(id) {
            let service = view.get::<Service>(id)?;
            let entry = service.as_deref().map(ServiceConstraints::of);
            self.services.insert(id.to_owned(), entry);
        }
        Ok(())
    }

    /// Checks the node against the service's current constraints, or the task's if the service is
    /// gone. During an update it is enough to meet either the service's or the task's, so that new
    /// constraints move tasks at the pace of the update instead of evicting them all at once.
    fn may_stay(&self, task: &Task, node: &Node) -> bool {
        let matches_task_spec =
            || constraint::matches_all(&constraint::from_spec(task.spec.as_deref()), node);
        match self.services.get(&task.service_id) {
            Some(Some(service)) => {
                constraint::matches_all(&service.constraints, node)
                    || (service.has_unfinished_update && matches_task_spec())
            }
            _ => matches_task_spec(),
        }
    }
}

/// Returns the ID of the task whose resource reservation `task` uses, which is normally its own.
///
/// A replacement that waits to start shares the reservation of the task that it replaces. The
/// exception is a scheduled start-first replacement, because those two tasks will run together.
fn reservation_owner(task: &Task) -> String {
    if let Some(succession) = Succession::of(task)
        && task.desired_state == READY
        && (succession.order != Order::StartFirst || !task::is_placed(task))
    {
        return succession.predecessor_id.into();
    }
    task.id.clone()
}

/// Returns true if the task has not terminated, been told to stop or been evicted.
pub(super) fn is_evictable(task: &Task) -> bool {
    task::is_runnable(task) && task::observed_state(task) < COMPLETE && !was_evicted(task)
}

/// Subtracts the task's reservation from `available`. Returns `false` and changes nothing if it
/// does not fit, or if an assigned generic resource no longer exists. A task that shares the
/// reservation of an `old` task needs only the resources that exceed that reservation.
fn try_reserve(available: &mut Resources, task: &Task, old: Option<&Task>) -> bool {
    let mut reserved = TaskUsage::of(Arc::default(), task);
    let mut assigned = task.assigned_generic_resources.clone();
    if let Some(old) = old {
        reserved = reserved.beyond(&TaskUsage::of(Arc::default(), old));
        generic::consume(&mut assigned, &old.assigned_generic_resources);
    }

    if reserved.nano_cpus > available.nano_cpus || reserved.memory_bytes > available.memory_bytes {
        return false;
    }

    let mut generic = available.generic.clone();
    for assigned in &assigned {
        if !generic::has_resource(&generic, assigned) {
            return false;
        }
        generic::consume(&mut generic, std::slice::from_ref(assigned));
    }

    available.nano_cpus -= reserved.nano_cpus;
    available.memory_bytes -= reserved.memory_bytes;
    available.generic = generic;
    true
}
