//! What exactly keeps a task off a node, once a filter has said no.
//!
//! Never decides anything: the filters do. It only looks closer at what the one that refused has looked at.

use super::{
    Availability, Filter, HostPort, Plugin, Requirements, generic, has_plugin, node_status,
};
use crate::api::types::{Node, Platform};
use crate::services::scheduler::nodes::Account;

/// Something that is counted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// In billionths of a processor.
    Cpu,
    /// In bytes.
    Memory,
    /// A generic resource, by its kind.
    Generic(String),
}

/// Too little of something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortage {
    pub resource: Resource,
    pub needed: i128,
    /// Negative if tasks reserve more than the node has.
    pub free: i128,
}

/// Why a node does not take a task. Nodes with equal reasons can be told together.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    Down,
    /// Neither ready nor known to be down.
    Unheard,
    Drained,
    Paused,
    /// It runs only what is not for its executor; `true`: the task is one for processes.
    Executor(bool),
    /// Too little of each of these.
    Resources(Vec<Resource>),
    Plugin(Plugin),
    /// Position of the first constraint that the node does not satisfy, in the task's list.
    Constraint(usize),
    /// What the node is: operating system, architecture.
    Platform(String, String),
    HostPort(HostPort),
    MaxReplicas(u64),
}

impl Requirements {
    /// Why a filter that has refused a node did so, and by how much the node misses it.
    pub fn refusal(
        &self,
        filter: Filter,
        node: &Node,
        account: &Account,
    ) -> (Reason, Vec<Shortage>) {
        let reason = match filter {
            Filter::Ready => why_not_ready(node),
            Filter::Executor => Reason::Executor(self.is_process),
            Filter::Resource => {
                let shortages = self.shortages(account);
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
                let description = node.description.as_ref();
                let platform = description.and_then(|node| node.platform.clone());
                let Platform { architecture, os } = platform.unwrap_or_default();
                Reason::Platform(os, architecture)
            }
            Filter::HostPort => {
                let mut ports = self.host_ports.iter();
                let used = ports.find(|port| account.uses_port(**port));
                Reason::HostPort(used.copied().unwrap_or_default())
            }
            Filter::MaxReplicas => Reason::MaxReplicas(self.max_replicas),
        };
        (reason, Vec::new())
    }

    /// Everything that an account has too little of.
    fn shortages(&self, account: &Account) -> Vec<Shortage> {
        let plain = [
            (Resource::Cpu, self.nano_cpus, account.nano_cpus_left()),
            (
                Resource::Memory,
                self.memory_bytes,
                account.memory_bytes_left(),
            ),
        ];
        let plain = plain
            .into_iter()
            .map(|(resource, needed, free)| Shortage {
                resource,
                needed: i128::from(needed),
                free,
            })
            .filter(|amount| amount.needed > amount.free);
        let left = account.generic_left();
        let generic = self.generic.iter().filter_map(|reservation| {
            let kind = generic::kind(reservation);
            let needed = generic::amount(std::slice::from_ref(reservation), kind)?;
            let enough = generic::has_enough(left, reservation).unwrap_or(false);
            (!enough).then(|| Shortage {
                resource: Resource::Generic(kind.to_owned()),
                needed: i128::from(needed),
                free: i128::from(generic::amount(left, kind).unwrap_or(0)),
            })
        });
        plain.chain(generic).collect()
    }
}

fn why_not_ready(node: &Node) -> Reason {
    let state = node.status.as_ref().map(|status| status.state);
    if state == Some(node_status::State::Down as i32) {
        return Reason::Down;
    }
    if state != Some(node_status::State::Ready as i32) {
        return Reason::Unheard;
    }
    let availability = node.spec.as_ref().map(|spec| spec.availability);
    match availability == Some(Availability::Drain as i32) {
        true => Reason::Drained,
        false => Reason::Paused,
    }
}
