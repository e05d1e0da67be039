//! The nodes and their usage as the scheduler sees them, for a manager that has no scheduler.
//!
//! Proxies list the tasks of every service every few seconds, and each waiting task is shown with
//! the reason why it fits on no node. These values are therefore [`Derived`]: a request reads only
//! the nodes and tasks that have changed since the last one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use crate::api::task::{self, ASSIGNED, RUNNING};
use crate::api::types::{Node, Task};
use crate::api::{generic, pair};
use crate::services::model::csi::reservations::Reservations;
use crate::services::model::filters::Requirements;
use crate::services::model::filters::nodes::{HostPort, NodeIndex, Nodes, TaskUsage, host_ports};
use crate::services::model::filters::rejection::{Reason, Resource};
use crate::services::model::filters::survey::survey;
use crate::storage::{
    AnyObject, By, Derived, ReadTx, StoreError, StoreObject as _, Subject, Table,
};

/// The nodes without their tasks, which is enough for most filters.
#[derive(Default)]
pub(super) struct EmptyNodes(pub Nodes);

impl Derived for EmptyNodes {
    const SUBJECTS: &'static [Subject] = &[Subject::Objects(Table::Node)];

    fn observe(&mut self, _: Subject, id: &str, object: Option<&AnyObject>) {
        observe_node(&mut self.0, id, object);
    }
}

fn observe_node(nodes: &mut Nodes, id: &str, object: Option<&AnyObject>) {
    match object.and_then(Node::from_any) {
        Some(node) if pair::engine_id(node).is_none() => _ = nodes.set_node(node),
        _ => nodes.remove_node(id),
    }
}

/// A node's ID, and the resources and host ports that a task lacks there.
type Lack = (String, Vec<Resource>, Vec<HostPort>);

/// The nodes with their tasks and cluster volumes.
#[derive(Default)]
pub(super) struct Usage {
    nodes: Nodes,
    /// The node and the usage of each task that holds its reservations, by task ID.
    placed: HashMap<Arc<str>, (NodeIndex, TaskUsage)>,
    /// Those of the placed tasks that use cluster volumes, by ID.
    volume_users: BTreeMap<Arc<str>, Arc<Task>>,
    /// The applied index at which the cluster volumes in `nodes` were read.
    volumes_read_at: Option<u64>,
    /// The results of [`Usage::holders`]. Without them, a list of 200 tasks that wait for one full
    /// node would read that node's tasks 200 times.
    holders: BTreeMap<Lack, Arc<[Arc<Task>]>>,
    /// The IDs of the tasks in `holders`.
    holder_ids: HashSet<String>,
}

impl Derived for Usage {
    const SUBJECTS: &'static [Subject] =
        &[Subject::Objects(Table::Node), Subject::Objects(Table::Task)];

    fn observe(&mut self, subject: Subject, id: &str, object: Option<&AnyObject>) {
        if subject == Subject::Objects(Table::Node) {
            return observe_node(&mut self.nodes, id, object);
        }

        let task = object.and_then(Task::from_any);
        if !self.holders.is_empty()
            && (self.holder_ids.contains(id) || task.is_some_and(|task| may_hold(task)))
        {
            self.holders.clear();
            self.holder_ids.clear();
        }

        self.remove(id);
        self.volume_users.remove(id);
        let is_placed = |task: &&Arc<Task>| (ASSIGNED..=RUNNING).contains(&task.status().state);
        if let Some(task) = task.filter(is_placed) {
            self.add(task);
            if !task.volumes.is_empty() {
                self.volume_users.insert(id.into(), Arc::clone(task));
            }
        }
    }
}

impl Usage {
    /// Calls `f` with the usage that a task with these requirements meets. `vacated` is the task's
    /// predecessor, if the task may use its resources.
    pub(super) fn examine<R>(
        view: &ReadTx,
        needs: &Requirements,
        vacated: Option<&Task>,
        f: impl FnOnce(&mut Usage) -> Result<R, StoreError>,
    ) -> Result<R, StoreError> {
        Usage::read(view, |usage| {
            if !needs.claims.is_empty() {
                usage.read_volumes(view)?;
            }
            let Some(old) = vacated.filter(|old| usage.placed.contains_key(old.id.as_str())) else {
                return f(usage);
            };

            usage.remove(&old.id);
            usage.nodes.reservations.forget(&old.id);
            let result = f(usage);
            usage.add(old);
            usage
                .nodes
                .reservations
                .observe_task(&old.id.as_str().into(), old);
            result
        })?
    }

    pub(super) fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Returns the tasks that hold the resources or the port which `task` lacks on a node, those
    /// with the largest share first.
    pub(super) fn holders(
        &mut self,
        view: &ReadTx,
        task: &Task,
        node_id: &str,
    ) -> Result<Arc<[Arc<Task>]>, StoreError> {
        let needs = Requirements::of(task);
        let found = survey(&self.nodes, &task.service_id, &needs, |id| id != node_id);
        let resources = match found
            .rejections
            .into_iter()
            .next()
            .map(|group| group.reason)
        {
            Some(Reason::Resources(lacking)) => lacking,
            _ => Vec::new(),
        };
        let info = self
            .nodes
            .find(node_id)
            .and_then(|index| self.nodes.info(index));
        let mut ports = needs.host_ports;
        ports.retain(|port| info.is_some_and(|info| info.uses_port(*port)));

        let lack = (node_id.to_owned(), resources, ports);
        if let Some(holders) = self.holders.get(&lack) {
            return Ok(Arc::clone(holders));
        }
        let holders: Arc<[Arc<Task>]> = read_holders(view, &lack)?.into();
        self.holder_ids
            .extend(holders.iter().map(|holder| holder.id.clone()));
        self.holders.insert(lack, Arc::clone(&holders));
        Ok(holders)
    }

    fn add(&mut self, task: &Task) {
        let id: Arc<str> = task.id.as_str().into();
        let index = self.nodes.find_or_allocate(&task.node_id);
        let usage = usage_of(task);
        self.nodes
            .add_task(index, &id, &usage, &task.assigned_generic_resources);
        self.placed.insert(id, (index, usage));
    }

    fn remove(&mut self, id: &str) {
        if let Some((index, usage)) = self.placed.remove(id) {
            self.nodes.remove_task(index, id, &usage);
        }
    }

    /// Reads the cluster volumes of this view, which matter only to a task that mounts one.
    fn read_volumes(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        if self.volumes_read_at == Some(view.applied()) {
            return Ok(());
        }
        self.nodes.reservations = Reservations::read(view)?;
        for (id, task) in &self.volume_users {
            self.nodes.reservations.observe_task(id, task);
        }
        self.volumes_read_at = Some(view.applied());
        Ok(())
    }
}

pub(super) fn usage_of(task: &Task) -> TaskUsage {
    TaskUsage::of(task.service_id.as_str().into(), task)
}

/// Returns true if the task has a reservation or a host port on some node.
fn may_hold(task: &Task) -> bool {
    let reserved = task::reservations(task);
    let has_share = (reserved.nano_cpus, reserved.memory_bytes) != (0, 0)
        || !reserved.generic.is_empty()
        || !host_ports(task).is_empty();
    has_share && !task.node_id.is_empty() && !task::has_stopped(task)
}

fn read_holders(view: &ReadTx, lack: &Lack) -> Result<Vec<Arc<Task>>, StoreError> {
    let (node_id, resources, ports) = lack;
    if resources.is_empty() && ports.is_empty() {
        return Ok(Vec::new());
    }

    // Measure what each task takes of what is lacking. A host port counts most.
    let shares = |other: &Task| {
        let reserved = task::reservations(other);
        let has_port = host_ports(other).iter().any(|port| ports.contains(port));
        let amounts = resources.iter().map(|resource| match resource {
            Resource::Cpu => reserved.nano_cpus,
            Resource::Memory => reserved.memory_bytes,
            Resource::Generic(kind) => generic::amount(&reserved.generic, kind).unwrap_or(0),
        });
        let mut shares = vec![i64::from(has_port)];
        shares.extend(amounts);
        shares
    };

    let mut holders = view.find::<Task>(By::NodeId(node_id.clone()))?;
    holders.retain(|other| may_hold(other) && shares(other).iter().any(|share| *share > 0));
    holders.sort_by_cached_key(|holder| {
        (
            Reverse(shares(holder)),
            holder.service_annotations().name.clone(),
            holder.slot,
        )
    });
    Ok(holders)
}
