//! Per-node accounting of CPU, memory, generic resources, host ports and tasks.
//!
//! Usage is updated incrementally and always equals a recount over all tasks. A task holds its
//! reservations and ports until it terminates, but is *active* only while it is desired to run.
//!
//! The scheduler can learn of a task before it learns of the task's node, and a task can outlive
//! its node. Usage is tracked for such a node too, but only *known* nodes, whose `Node` object the
//! scheduler has, can receive tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::{Arc, LazyLock};

use super::order::IdOrder;
use crate::api::generic;
use crate::api::task::{COMPLETE, reservations};
use crate::api::types::port_config::PublishMode;
use crate::api::types::{GenericResource, Node, Resources, Task};
use crate::services::model::csi::reservations::Reservations;

/// A map with a fast hash function. Its keys must not be chosen by clients.
pub(crate) type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;

/// The position of a node in `Nodes`. It is reused once the node is removed and its tasks have
/// terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeIndex(u32);

impl NodeIndex {
    /// Returns the node's position in a vector that has one element per node index.
    pub fn position(self) -> usize {
        self.0 as usize
    }
}

/// A node's sort key, the same for all services. The node with the least load is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// The number of tasks that should run on the node, without those whose replacement is placed.
    pub load: u32,
    /// The tie-breaker: a number that sorts like the node ID.
    order: u64,
    pub index: NodeIndex,
}

/// A host port: protocol number and published port.
pub(crate) type HostPort = (i32, u32);

/// Returns the task's fixed host-mode ports, excluding those that the node chooses.
pub(crate) fn host_ports(task: &Task) -> Vec<HostPort> {
    let ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    ports
        .filter(|port| port.publish_mode == PublishMode::Host as i32 && port.published_port != 0)
        .map(|port| (port.protocol, port.published_port))
        .collect()
}

/// The resources that one task holds on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskUsage {
    pub service: Arc<str>,
    pub(crate) nano_cpus: i64,
    pub(crate) memory_bytes: i64,
    pub(crate) host_ports: Box<[HostPort]>,
    pub(crate) active: bool,
}

impl TaskUsage {
    /// Returns the usage of a stored task.
    pub fn of(service: Arc<str>, task: &Task) -> TaskUsage {
        let reserved = reservations(task);
        TaskUsage {
            service,
            nano_cpus: reserved.nano_cpus,
            memory_bytes: reserved.memory_bytes,
            host_ports: host_ports(task).into(),
            active: task.desired_state <= COMPLETE,
        }
    }

    /// Returns the usage that a stop-first replacement needs beyond that of its predecessor on the
    /// same node. The two never run together, so they share their reservations.
    pub(crate) fn beyond(&self, predecessor: &TaskUsage) -> TaskUsage {
        TaskUsage {
            nano_cpus: self.nano_cpus.saturating_sub(predecessor.nano_cpus).max(0),
            memory_bytes: self
                .memory_bytes
                .saturating_sub(predecessor.memory_bytes)
                .max(0),
            active: self.active && !predecessor.active,
            ..self.clone()
        }
    }
}

/// A node and the resources in use on it.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeInfo {
    pub id: Arc<str>,
    /// An integer that sorts like the node ID.
    order: u64,
    /// The node object, or `None` if the node was removed or has not been seen yet.
    node: Option<Arc<Node>>,
    nano_cpus_reserved: i128,
    memory_bytes_reserved: i128,
    generic_left: Vec<GenericResource>,
    /// Assigned generic resources, by task ID.
    generic_assigned: BTreeMap<Arc<str>, Vec<GenericResource>>,
    /// The number of tasks that use each port.
    host_ports: BTreeMap<HostPort, u32>,
    /// Number of tasks that hold resources.
    tasks: u32,
    /// Number of the node's unterminated tasks that have not been told to stop.
    active: u32,
    /// Number of active tasks whose replacement has been placed, and is counted instead.
    leaving: u32,
}

impl NodeInfo {
    /// Returns the unreserved CPU, which is negative if the node has shrunk below its reservations.
    pub(crate) fn nano_cpus_left(&self) -> i128 {
        i128::from(self.capacity().nano_cpus) - self.nano_cpus_reserved
    }

    pub(crate) fn memory_bytes_left(&self) -> i128 {
        i128::from(self.capacity().memory_bytes) - self.memory_bytes_reserved
    }

    pub(crate) fn generic_left(&self) -> &[GenericResource] {
        &self.generic_left
    }

    pub(crate) fn uses_port(&self, port: HostPort) -> bool {
        self.host_ports.contains_key(&port)
    }

    pub(crate) fn active_tasks(&self) -> u32 {
        self.active
    }

    /// Gives back the resources and ports of a task.
    pub(crate) fn release(&mut self, task_id: &str, usage: &TaskUsage) {
        self.nano_cpus_reserved -= i128::from(usage.nano_cpus);
        self.memory_bytes_reserved -= i128::from(usage.memory_bytes);
        for port in &usage.host_ports {
            if let Some(users) = self.host_ports.get_mut(port) {
                *users -= 1;
                if *users == 0 {
                    self.host_ports.remove(port);
                }
            }
        }
        if self.generic_assigned.remove(task_id).is_some() {
            // Recompute instead of adding the resources back: the node may no longer have them.
            self.recount_generic();
        }
        self.tasks = self.tasks.saturating_sub(1);
    }

    /// Returns the generic resources that a task holds.
    pub(crate) fn generic_of(&self, task_id: &str) -> &[GenericResource] {
        self.generic_assigned
            .get(task_id)
            .map_or(&[], Vec::as_slice)
    }

    /// Selects generic resources without assigning them. Returns `None` if the node lacks them.
    pub(crate) fn select_generic(
        &self,
        reservations: &[GenericResource],
    ) -> Option<Vec<GenericResource>> {
        let mut assigned = Vec::new();
        if !reservations.is_empty() {
            generic::claim(&mut self.generic_left.clone(), &mut assigned, reservations).ok()?;
        }
        Some(assigned)
    }

    /// Returns whether the node's reserved CPU, memory and task counts are the sums over `usages`.
    pub(crate) fn is_sum_of(&self, usages: &[&TaskUsage]) -> bool {
        let sum = |of: fn(&TaskUsage) -> i64| -> i128 {
            usages.iter().map(|usage| i128::from(of(usage))).sum()
        };
        let active = usages.iter().filter(|usage| usage.active).count();
        sum(|usage| usage.nano_cpus) == self.nano_cpus_reserved
            && sum(|usage| usage.memory_bytes) == self.memory_bytes_reserved
            && (usages.len(), active) == (self.tasks as usize, self.active as usize)
    }

    fn capacity(&self) -> &Resources {
        static NO_RESOURCES: LazyLock<Resources> = LazyLock::new(Resources::default);
        let node = self.node.as_ref();
        node.map_or(&*NO_RESOURCES, |node| node.description().resources())
    }

    fn recount_generic(&mut self) {
        let mut left = self.capacity().generic.clone();
        for assigned in self.generic_assigned.values() {
            generic::consume(&mut left, assigned);
        }
        self.generic_left = left;
    }
}

/// The usage and ranking of all nodes.
#[derive(Debug, Default)]
pub struct Nodes {
    /// The resource usage of each node, by node index. An unused index has `None`.
    infos: Vec<Option<NodeInfo>>,
    free_indexes: Vec<NodeIndex>,
    by_id: HashMap<Arc<str>, NodeIndex>,
    order: IdOrder,
    /// The existing nodes, least loaded first.
    ranking: BTreeSet<Rank>,
    /// The number of active tasks by service ID and node. Zero counts are omitted.
    service_counts: HashMap<Arc<str>, HashMap<NodeIndex, u32>>,
    /// The nodes whose object or resource usage has changed since the scheduler last asked.
    changed_nodes: BTreeSet<NodeIndex>,
    /// The cluster volumes, and their use on the nodes.
    pub(crate) reservations: Reservations,
    /// Number of times that the filters have run on a node.
    #[cfg(test)]
    pub evaluations: std::cell::Cell<u64>,
}

impl Nodes {
    /// Returns a copy for dry runs. To keep copying cheap, it has per-service task counts only for
    /// the services for which `includes` returns true.
    pub fn copy(&self, includes: impl Fn(&str) -> bool) -> Nodes {
        let services = self.service_counts.iter().filter(|(id, _)| includes(id));
        let services = services.map(|(id, counts)| (Arc::clone(id), counts.clone()));
        Nodes {
            infos: self.infos.clone(),
            free_indexes: self.free_indexes.clone(),
            by_id: self.by_id.clone(),
            order: self.order.clone(),
            ranking: self.ranking.clone(),
            service_counts: services.collect(),
            reservations: self.reservations.clone(),
            ..Nodes::default()
        }
    }

    /// Returns the number of node indexes, including free ones.
    pub(crate) fn index_count(&self) -> usize {
        self.infos.len()
    }

    pub fn find(&self, id: &str) -> Option<NodeIndex> {
        self.by_id.get(id).copied()
    }

    pub(crate) fn info(&self, index: NodeIndex) -> Option<&NodeInfo> {
        self.infos.get(index.position())?.as_ref()
    }

    /// Returns a node and its usage, if the node object is known.
    pub(crate) fn node_and_info(&self, index: NodeIndex) -> Option<(&Arc<Node>, &NodeInfo)> {
        let info = self.info(index)?;
        Some((info.node.as_ref()?, info))
    }

    /// Iterates over the existing nodes, least loaded first.
    pub(crate) fn ranking(&self) -> impl Iterator<Item = NodeIndex> {
        self.ranking.iter().map(|rank| rank.index)
    }

    /// Iterates over the known nodes that rank after `rank`, or over all for `None`, best first.
    pub(crate) fn ranked_after<'a>(
        &'a self,
        rank: Option<&Rank>,
    ) -> impl Iterator<Item = &'a Rank> + use<'a> {
        let from = rank.map_or(Unbounded, Excluded);
        self.ranking.range::<Rank, _>((from, Unbounded))
    }

    /// Returns the number of active tasks of a service on a node.
    pub fn service_tasks(&self, service: &str, index: NodeIndex) -> u32 {
        let counts = self.service_counts.get(service);
        *counts.and_then(|counts| counts.get(&index)).unwrap_or(&0)
    }

    /// Iterates over the nodes with active tasks of a service, in no particular order.
    pub(crate) fn with_service(&self, service: &str) -> impl Iterator<Item = NodeIndex> {
        let counts = self.service_counts.get(service).into_iter().flatten();
        counts.map(|(index, _)| *index)
    }

    /// Returns the nodes that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<NodeIndex> {
        std::mem::take(&mut self.changed_nodes)
    }

    /// Adds a node or replaces its `Node` object.
    pub(crate) fn set_node(&mut self, node: &Arc<Node>) -> NodeIndex {
        let index = self.find_or_allocate(&node.id);
        self.remove_from_ranking(index);
        if let Some(info) = self.info_mut(index) {
            info.node = Some(Arc::clone(node));
            info.recount_generic();
        }
        self.add_to_ranking(index);
        index
    }

    /// Removes a node. Its index remains allocated while tasks hold resources on it.
    pub fn remove_node(&mut self, id: &str) {
        let Some(index) = self.find(id) else {
            return;
        };
        self.remove_from_ranking(index);
        if let Some(info) = self.info_mut(index) {
            info.node = None;
            info.recount_generic();
        }
        self.release_if_empty(index);
    }

    /// Returns a node's index, allocating one if the node is not tracked yet.
    pub(crate) fn find_or_allocate(&mut self, id: &str) -> NodeIndex {
        if let Some(index) = self.find(id) {
            return index;
        }

        let id: Arc<str> = id.into();
        let index = self.free_indexes.pop().unwrap_or_else(|| {
            self.infos.push(None);
            // Memory runs out long before the node count overflows.
            NodeIndex((self.infos.len() - 1) as u32)
        });

        let order = self.order.insert(&id);
        self.infos[index.position()] = Some(NodeInfo {
            id: Arc::clone(&id),
            order: order.unwrap_or_default(),
            ..NodeInfo::default()
        });
        self.by_id.insert(id, index);

        if order.is_none() {
            self.renumber();
        }
        index
    }

    /// Reassigns the integers that stand for node IDs in comparisons, and rebuilds the ranking.
    /// This is needed when no integer is free between those of a new node's neighbors in ID order.
    fn renumber(&mut self) {
        for (id, order) in self.order.renumber() {
            if let Some(index) = self.by_id.get(id)
                && let Some(info) = &mut self.infos[index.position()]
            {
                info.order = order;
            }
        }
        let ranks = self.by_id.values().filter_map(|index| self.rank_of(*index));
        self.ranking = ranks.collect();
    }

    /// Adds a task's usage and its `assigned` generic resources to a node.
    pub(crate) fn add_task(
        &mut self,
        index: NodeIndex,
        task_id: &Arc<str>,
        usage: &TaskUsage,
        assigned: &[GenericResource],
    ) {
        self.remove_from_ranking(index);

        if let Some(info) = self.info_mut(index) {
            info.nano_cpus_reserved += i128::from(usage.nano_cpus);
            info.memory_bytes_reserved += i128::from(usage.memory_bytes);
            for port in &usage.host_ports {
                *info.host_ports.entry(*port).or_default() += 1;
            }
            if !assigned.is_empty() {
                generic::consume(&mut info.generic_left, assigned);
                info.generic_assigned
                    .insert(Arc::clone(task_id), assigned.to_vec());
            }
            info.tasks += 1;
        }
        if usage.active {
            self.increment_active(index, &usage.service);
        }

        self.add_to_ranking(index);
    }

    /// Subtracts a task's resources and ports from the usage of its node.
    pub fn remove_task(&mut self, index: NodeIndex, task_id: &str, usage: &TaskUsage) {
        self.remove_from_ranking(index);
        if let Some(info) = self.info_mut(index) {
            info.release(task_id, usage);
        }
        if usage.active {
            self.decrement_active(index, &usage.service);
        }
        self.add_to_ranking(index);
        self.release_if_empty(index);
    }

    /// Updates whether a task is active. Returns true if it has just become inactive.
    pub(crate) fn set_desired_state(
        &mut self,
        index: NodeIndex,
        usage: &mut TaskUsage,
        desired_state: i32,
    ) -> bool {
        let active = desired_state <= COMPLETE;
        if active == usage.active {
            return false;
        }

        usage.active = active;
        self.remove_from_ranking(index);
        if active {
            self.increment_active(index, &usage.service);
        } else {
            self.decrement_active(index, &usage.service);
        }
        self.add_to_ranking(index);
        !active
    }

    /// Changes the number of a node's tasks that are about to leave it.
    pub(crate) fn add_leaving(&mut self, index: NodeIndex, count: i32) {
        self.remove_from_ranking(index);
        if let Some(info) = self.info_mut(index) {
            info.leaving = info.leaving.saturating_add_signed(count);
        }
        self.add_to_ranking(index);
    }

    /// Returns a node's usage for modification, and marks the node as changed.
    fn info_mut(&mut self, index: NodeIndex) -> Option<&mut NodeInfo> {
        self.changed_nodes.insert(index);
        self.infos.get_mut(index.position())?.as_mut()
    }

    fn increment_active(&mut self, index: NodeIndex, service: &Arc<str>) {
        if let Some(info) = self.info_mut(index) {
            info.active += 1;
            let nodes = self.service_counts.entry(Arc::clone(service)).or_default();
            *nodes.entry(index).or_default() += 1;
        }
    }

    fn decrement_active(&mut self, index: NodeIndex, service: &str) {
        if let Some(info) = self.info_mut(index) {
            info.active = info.active.saturating_sub(1);
        }

        let Some(nodes) = self.service_counts.get_mut(service) else {
            return;
        };
        if let Some(count) = nodes.get_mut(&index) {
            *count -= 1;
            if *count == 0 {
                nodes.remove(&index);
            }
        }
        if nodes.is_empty() {
            self.service_counts.remove(service);
        }
    }

    /// Takes a node out of the set that is sorted by load. Call this before the node's load
    /// changes, and `add_to_ranking` afterwards.
    fn remove_from_ranking(&mut self, index: NodeIndex) {
        if let Some(rank) = self.rank_of(index) {
            self.ranking.remove(&rank);
        }
    }

    fn add_to_ranking(&mut self, index: NodeIndex) {
        if let Some(rank) = self.rank_of(index) {
            self.ranking.insert(rank);
        }
    }

    /// Returns the key that sorts a node by load, or `None` if it was removed or has not been seen.
    pub(crate) fn rank_of(&self, index: NodeIndex) -> Option<Rank> {
        let (_, info) = self.node_and_info(index)?;
        Some(Rank {
            load: info.active.saturating_sub(info.leaving),
            order: info.order,
            index,
        })
    }

    /// Frees a node's index for reuse, if it has no node object and no task uses its resources.
    fn release_if_empty(&mut self, index: NodeIndex) {
        let is_unused = |info: &mut NodeInfo| info.node.is_none() && info.tasks == 0;
        if let Some(info) = self.infos[index.position()].take_if(is_unused) {
            self.by_id.remove(&info.id);
            self.order.remove(&info.id);
            self.free_indexes.push(index);
        }
    }
}

#[cfg(test)]
impl Nodes {
    pub(crate) fn evaluations(&self) -> u64 {
        self.evaluations.get()
    }

    /// Formats all counters, for comparison with a recount.
    pub fn counts(&self) -> Vec<String> {
        let infos = self.infos.iter().flatten();
        let mut lines: Vec<String> = infos
            .map(|info| {
                let mut generic: Vec<String> =
                    info.generic_left.iter().map(|entry| format!("{entry:?}")).collect();
                generic.sort();
                format!(
                    "{} known={} cpus={} memory={} generic={generic:?} ports={:?} holding={} active={}",
                    info.id,
                    info.node.is_some(),
                    info.nano_cpus_left(),
                    info.memory_bytes_left(),
                    info.host_ports,
                    info.tasks,
                    info.active,
                )
            })
            .collect();
        for (service, nodes) in &self.service_counts {
            for (index, count) in nodes {
                let id = self.info(*index).map(|info| info.id.to_string());
                lines.push(format!("service {service} on {id:?}: {count}"));
            }
        }
        let ranks = self.ranking.iter().filter_map(|rank| {
            let (_, info) = self.node_and_info(rank.index)?;
            Some(format!("rank {} {}", rank.load, info.id))
        });
        lines.extend(ranks);
        lines.extend(self.reservations.counts());
        lines.sort();
        lines
    }
}
