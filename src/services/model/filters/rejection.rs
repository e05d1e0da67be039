//! Detailed reasons for a filter's rejection, used only for explanations.

use super::nodes::NodeInfo;
use super::{
    Availability, Filter, HostPort, Plugin, Requirements, generic, has_plugin, node_status,
};
use crate::api::types::{Node, Platform};
use crate::services::model::csi::claims::Obstacle;
use crate::services::model::csi::reservations::Reservations;

/// A node resource that tasks can reserve.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// CPU, measured in billionths of a core.
    Cpu,
    /// Memory, measured in bytes.
    Memory,
    /// A generic resource, by its kind.
    Generic(String),
}

/// A resource that a node has too little of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub resource: Resource,
    pub needed: i128,
    /// The node's unreserved amount, which is negative if tasks reserve more than the node has.
    pub free: i128,
}

/// The reason a node was rejected. Nodes with equal reasons are reported together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// Another node holds the volume with this name.
    Volume(String),
    Down,
    /// The node is neither ready nor known to be down.
    Unreachable,
    Drained,
    Paused,
    /// The task is a container, which the node cannot run.
    NoContainerExecutor,
    /// The task is a host process, which the node cannot run.
    NoProcessExecutor,
    /// The node has too little of these resources free.
    Resources(Vec<Resource>),
    Plugin(Plugin),
    /// Position of the first constraint that the node does not satisfy, in the task's list.
    Constraint(usize),
    /// The task does not support the node's operating system and architecture, which are given.
    Platform(String, String),
    /// Another task on the node uses this host port.
    HostPort(HostPort),
    /// The node already runs this many tasks of the service, which is the limit.
    MaxReplicas(u64),
    ClusterVolume(Obstacle),
}

impl Requirements {
    /// Explains why `filter` rejected the node, with the amounts of any shortages.
    pub(crate) fn rejection_reason(
        &self,
        filter: Filter,
        node: &Node,
        info: &NodeInfo,
        reservations: &Reservations,
    ) -> (Reason, Vec<Shortage>) {
        let reason = match filter {
            Filter::Volume => Reason::Volume(self.volume.clone().unwrap_or_default().0),
            Filter::Ready => unready_reason(node),
            Filter::Executor if self.is_process => Reason::NoProcessExecutor,
            Filter::Executor => Reason::NoContainerExecutor,
            Filter::Resource => {
                let shortages = self.shortages(info);
                let kinds = shortages.iter().map(|shortage| shortage.resource.clone());
                return (Reason::Resources(kinds.collect()), shortages);
            }
            Filter::Plugin => {
                let mut plugins = self.plugins.iter();
                let missing = plugins.find(|plugin| !has_plugin(node, plugin));
                Reason::Plugin(missing.cloned().unwrap_or_default())
            }
            Filter::Constraint => {
                let mut constraints = self.constraints.iter();
                let failed = constraints.position(|constraint| !constraint.matches(node));
                Reason::Constraint(failed.unwrap_or_default())
            }
            Filter::Platform => {
                let platform = node.description().platform.clone();
                let Platform { architecture, os } = platform.unwrap_or_default();
                Reason::Platform(os, architecture)
            }
            Filter::HostPort => {
                let mut ports = self.host_ports.iter();
                let used = ports.find(|port| info.uses_port(**port));
                Reason::HostPort(used.copied().unwrap_or_default())
            }
            Filter::MaxReplicas => Reason::MaxReplicas(self.max_replicas),
            Filter::ClusterVolume => {
                let obstacle = reservations.choose(&self.claims, node).err();
                Reason::ClusterVolume(obstacle.unwrap_or_default())
            }
        };
        (reason, Vec::new())
    }

    fn shortages(&self, info: &NodeInfo) -> Vec<Shortage> {
        let shortage = |resource, needed: i64, free| Shortage {
            resource,
            needed: needed.into(),
            free,
        };

        let mut shortages = vec![
            shortage(Resource::Cpu, self.nano_cpus, info.nano_cpus_left()),
            shortage(
                Resource::Memory,
                self.memory_bytes,
                info.memory_bytes_left(),
            ),
        ];
        shortages.retain(|amount| amount.needed > amount.free);

        let left = info.generic_left();
        for reservation in &self.generic {
            let kind = generic::kind(reservation);
            if let Some(needed) = generic::amount(std::slice::from_ref(reservation), kind)
                && !generic::has_enough(left, reservation).unwrap_or(false)
            {
                let free = generic::amount(left, kind).unwrap_or(0).into();
                shortages.push(shortage(Resource::Generic(kind.to_owned()), needed, free));
            }
        }
        shortages
    }
}

fn unready_reason(node: &Node) -> Reason {
    match (node.status().state(), node.spec().availability()) {
        (node_status::State::Down, _) => Reason::Down,
        (node_status::State::Ready, Availability::Drain) => Reason::Drained,
        (node_status::State::Ready, _) => Reason::Paused,
        _ => Reason::Unreachable,
    }
}
