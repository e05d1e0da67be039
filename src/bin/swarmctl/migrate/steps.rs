//! The remaining steps of a migration, as a function of the cluster's state.

use std::fmt;
use std::net::SocketAddr;

use anyhow::ensure;
use swarm_manager::api::admin::StatusResponse;
use swarm_manager::api::naming::{is_docker_engine, node_name};
use swarm_manager::api::pair;
use swarm_manager::api::types::raft_member_status::Reachability;
use swarm_manager::api::types::{Node, NodeRole, node_status};

/// The number of entries by which a member may trail the commit index and count as caught up.
const LAG_MAX: u64 = 100;

#[derive(Clone, Copy, PartialEq)]
pub enum Direction {
    ToSwarmd,
    ToEngines,
}

impl Direction {
    pub fn goal(self) -> &'static str {
        match self {
            Direction::ToSwarmd => "all managers run swarmd",
            Direction::ToEngines => "all managers are Docker Engines",
        }
    }
}

/// One step, with the names of the nodes that it concerns.
#[derive(Debug, PartialEq)]
pub enum Step {
    /// The only step that is left to the operator.
    Start(String),
    Lead,
    AwaitPairs,
    DemoteEngines(Vec<String>),
    AwaitWorkers,
    PromoteEngines(Vec<String>),
    AwaitManagers,
    DemoteSwarmd {
        id: String,
        name: String,
    },
}

impl Step {
    /// Returns the likely reason why the step has not taken effect yet.
    pub fn delay_reason(&self) -> &'static str {
        match self {
            Step::Start(_) | Step::AwaitPairs => {
                "not all Engines are paired; each swarmd needs --pair-engine"
            }
            Step::AwaitWorkers | Step::AwaitManagers => {
                "an Engine has not changed its role; see the log of dockerd"
            }
            _ => "the change has not taken effect yet",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Start(name) => write!(f, "start a swarmd manager on {name}"),
            Step::Lead => write!(f, "move leadership to the swarmd on this host"),
            Step::AwaitPairs => write!(f, "pair each Engine manager with its swarmd"),
            Step::DemoteEngines(names) => write!(f, "demote the Engine on {}", names.join(", ")),
            Step::AwaitWorkers => write!(f, "wait for the Engines to renew their certificates"),
            Step::PromoteEngines(names) => write!(f, "promote the Engine on {}", names.join(", ")),
            Step::AwaitManagers => write!(f, "wait for the Engines to join the raft group"),
            Step::DemoteSwarmd { name, .. } => write!(f, "demote {name}"),
        }
    }
}

pub struct State {
    pub nodes: Vec<Node>,
    /// The status of this host's `swarmd`, if it is a running manager.
    pub local: Option<StatusResponse>,
}

impl State {
    pub fn steps(&self, direction: Direction) -> Vec<Step> {
        match direction {
            Direction::ToSwarmd => self.steps_to_swarmd(),
            Direction::ToEngines => self.steps_to_engines(),
        }
    }

    fn steps_to_swarmd(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let engines: Vec<_> = self.engine_managers().map(node_name).collect();
        if !engines.is_empty() {
            let (pending, alone): (Vec<_>, Vec<_>) = self
                .engine_managers()
                .filter(|engine| !self.is_paired(engine))
                .partition(|engine| self.has_swarmd_on_host(engine));
            steps.extend(alone.into_iter().map(node_name).map(Step::Start));
            steps.extend(self.lead());
            steps.extend((!pending.is_empty()).then_some(Step::AwaitPairs));
            steps.push(Step::DemoteEngines(engines));
        }
        let has_old_certificate = |node: &Node| {
            is_docker_engine(node)
                && node.status().state() != node_status::State::Down
                && node.certificate().role() == NodeRole::Manager
        };
        if !steps.is_empty() || self.nodes.iter().any(has_old_certificate) {
            steps.push(Step::AwaitWorkers);
        }
        steps
    }

    fn steps_to_engines(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut swarmds: Vec<_> = self.swarmd_managers().collect();
        if swarmds.is_empty() {
            return steps;
        }
        let workers: Vec<_> = self.paired_workers().map(node_name).collect();
        if !workers.is_empty() {
            steps.extend(self.lead());
            steps.push(Step::PromoteEngines(workers));
        }
        if !steps.is_empty()
            || self
                .engine_managers()
                .any(|node| node.manager_status.is_none())
        {
            steps.push(Step::AwaitManagers);
        }
        // A demotion in progress comes first, and the manager that serves this command last.
        swarmds.sort_by_key(|node| (is_desired_manager(node), self.is_local(node)));
        steps.extend(swarmds.into_iter().map(|node| Step::DemoteSwarmd {
            id: node.id.clone(),
            name: node_name(node),
        }));
        steps
    }

    fn lead(&self) -> Option<Step> {
        self.local
            .as_ref()
            .is_none_or(|local| !local.is_leader)
            .then_some(Step::Lead)
    }

    /// Fails while a change could cost the quorum, or leave a node without a known manager. `force`
    /// skips the workers.
    pub fn ensure_settled(&self, force: bool) -> anyhow::Result<()> {
        for node in self.nodes.iter().filter(|node| !force || is_manager(node)) {
            let name = node_name(node);
            ensure!(!is_unreachable(node), "manager {name} is unreachable");
            ensure!(
                node.description.is_none()
                    || matches!(
                        node.status().state(),
                        node_status::State::Ready | node_status::State::Down
                    ),
                "node {name} has not reconnected"
            );
        }
        if let Some(leader) = self.local.as_ref().filter(|local| local.is_leader) {
            for member in &leader.members {
                ensure!(
                    member.match_index > leader.commit_index.saturating_sub(LAG_MAX),
                    "the manager at {} is catching up",
                    member.addr
                );
            }
        }
        Ok(())
    }

    pub fn engine_managers(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(|node| is_manager(node) && is_docker_engine(node))
    }

    pub fn swarmd_managers(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(|node| is_manager(node) && is_swarmd(node))
    }

    /// Returns the Engines that a revert promotes.
    pub fn paired_workers(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(|node| !is_manager(node) && self.is_paired(node))
    }

    /// Returns whether this host's `swarmd` is a manager and is not being demoted.
    pub fn is_local_manager(&self) -> bool {
        self.nodes
            .iter()
            .any(|node| self.is_local(node) && is_desired_manager(node))
    }

    fn is_local(&self, node: &Node) -> bool {
        self.local
            .as_ref()
            .is_some_and(|local| local.node_id == node.id)
    }

    fn is_paired(&self, engine: &Node) -> bool {
        pair::swarmd_id(engine).is_some_and(|id| {
            self.swarmd_managers().any(|swarmd| {
                swarmd.id == id
                    && is_desired_manager(swarmd)
                    && pair::engine_id(swarmd) == Some(&engine.id)
            })
        })
    }

    /// Predicts a pair, which is recorded only once a `swarmd` leads.
    fn has_swarmd_on_host(&self, engine: &Node) -> bool {
        raft_addr(engine).is_some_and(|engine| {
            self.swarmd_managers()
                .filter_map(raft_addr)
                .any(|swarmd| swarmd.ip() == engine.ip())
        })
    }
}

pub fn is_swarmd(node: &Node) -> bool {
    node.description.is_some() && !is_docker_engine(node)
}

pub fn is_manager(node: &Node) -> bool {
    node.role() == NodeRole::Manager || is_desired_manager(node) || node.manager_status.is_some()
}

pub fn is_desired_manager(node: &Node) -> bool {
    node.spec().desired_role() == NodeRole::Manager
}

pub fn is_unreachable(node: &Node) -> bool {
    node.manager_status
        .as_ref()
        .is_some_and(|status| status.reachability() != Reachability::Reachable)
}

pub fn raft_addr(node: &Node) -> Option<SocketAddr> {
    node.manager_status.as_ref()?.addr.parse().ok()
}
