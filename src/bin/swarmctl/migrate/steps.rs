//! The remaining steps of a migration, as a function of the cluster's state. A *pair* is a `swarmd`
//! and the Docker Engine on its host; see `api::pair`.

use std::fmt;
use std::net::SocketAddr;

use anyhow::{bail, ensure};
use swarm_manager::api::admin::{MemberStatus, StatusResponse};
use swarm_manager::api::naming::{is_desired_manager, is_docker_engine, node_name};
use swarm_manager::api::pair;
use swarm_manager::api::types::raft_member_status::Reachability;
use swarm_manager::api::types::{Node, NodeRole, node_status};

/// A member counts as caught up if it trails the commit index by fewer entries than this.
const LAG_MAX: u64 = 100;

/// Whether to migrate despite risks such as a node that is down. `--force` selects `Accept`.
#[derive(Clone, Copy, PartialEq)]
pub enum RiskPolicy {
    Reject,
    Accept,
}

impl RiskPolicy {
    pub fn new(force: bool) -> RiskPolicy {
        if force {
            RiskPolicy::Accept
        } else {
            RiskPolicy::Reject
        }
    }
}

/// The kind of manager that a migration ends with.
#[derive(Clone, Copy, PartialEq)]
pub enum Direction {
    ToSwarmd,
    ToEngines,
}

impl Direction {
    /// Describes the state after the last step.
    pub fn goal(self) -> &'static str {
        match self {
            Direction::ToSwarmd => "all managers run swarmd",
            Direction::ToEngines => "all managers are Docker Engines",
        }
    }
}

/// One step, with the names of the nodes that it concerns.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Start a `swarmd` manager on the host of this Engine, which only a command there can do.
    StartSwarmd(String),
    TakeLeadership,
    AwaitPairs,
    DemoteEngines(Vec<String>),
    AwaitDemotions,
    PromoteEngines(Vec<String>),
    AwaitPromotions,
    DemoteSwarmd {
        id: String,
        name: String,
    },
}

impl Step {
    /// Returns the likely reason why the step has not taken effect yet.
    pub fn delay_reason(&self) -> &'static str {
        match self {
            Step::StartSwarmd(_) | Step::AwaitPairs => {
                "not all Engines are paired; each swarmd needs --pair-engine"
            }
            Step::AwaitDemotions | Step::AwaitPromotions => {
                "an Engine has not changed its role; see the log of dockerd"
            }
            _ => "the change has not taken effect yet",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::StartSwarmd(name) => write!(f, "start a swarmd manager on {name}"),
            Step::TakeLeadership => write!(f, "move leadership to the swarmd on this host"),
            Step::AwaitPairs => write!(f, "pair each Engine manager with its swarmd"),
            Step::DemoteEngines(names) => write!(f, "demote the Engine on {}", names.join(", ")),
            Step::AwaitDemotions => write!(f, "wait for the Engines to renew their certificates"),
            Step::PromoteEngines(names) => write!(f, "promote the Engine on {}", names.join(", ")),
            Step::AwaitPromotions => write!(f, "wait for the Engines to join the raft group"),
            Step::DemoteSwarmd { name, .. } => write!(f, "demote {name}"),
        }
    }
}

/// The cluster as seen from this host.
pub struct State {
    pub nodes: Vec<Node>,
    /// The status of this host's `swarmd`, if it is a running manager.
    pub local_status: Option<StatusResponse>,
}

impl State {
    /// Returns the remaining steps in order.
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
            let is_pair_pending = self.engine_managers().any(|engine| {
                !self.is_paired_with_manager(engine) && self.has_swarmd_on_host(engine)
            });
            let hosts = self.engines_without_swarmd().map(node_name);
            steps.extend(hosts.map(Step::StartSwarmd));
            steps.extend(self.leadership_step());
            steps.extend(is_pair_pending.then_some(Step::AwaitPairs));
            steps.push(Step::DemoteEngines(engines));
        }

        // A demotion is complete only once the Engine has exchanged its manager certificate.
        let has_manager_certificate = |node: &Node| {
            is_docker_engine(node)
                && node.status().state() != node_status::State::Down
                && node.certificate().role() == NodeRole::Manager
        };
        if !steps.is_empty() || self.nodes.iter().any(has_manager_certificate) {
            steps.push(Step::AwaitDemotions);
        }
        steps
    }

    fn steps_to_engines(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut swarmds: Vec<_> = self.swarmd_managers().collect();
        if swarmds.is_empty() {
            return steps;
        }

        let workers: Vec<_> = self.paired_worker_engines().map(node_name).collect();
        if !workers.is_empty() {
            steps.extend(self.leadership_step());
            steps.push(Step::PromoteEngines(workers));
        }

        let is_outside_raft = |node: &Node| node.manager_status.is_none();
        if !steps.is_empty() || self.engine_managers().any(is_outside_raft) {
            steps.push(Step::AwaitPromotions);
        }

        // Finish a demotion in progress first. Demote the manager that serves this command last.
        swarmds.sort_by_key(|node| (is_desired_manager(node), self.is_local(node)));
        steps.extend(swarmds.into_iter().map(|node| Step::DemoteSwarmd {
            id: node.id.clone(),
            name: node_name(node),
        }));
        steps
    }

    fn leadership_step(&self) -> Option<Step> {
        self.local_status
            .as_ref()
            .is_none_or(|status| !status.is_leader)
            .then_some(Step::TakeLeadership)
    }

    /// Fails if a node is disconnected. `RiskPolicy::Accept` tolerates any disconnected worker, and
    /// managers that are already marked as down.
    pub fn ensure_connected(&self, risks: RiskPolicy) -> anyhow::Result<()> {
        // A node without a description has never connected.
        for node in self.nodes.iter().filter(|node| node.description.is_some()) {
            match (node.status().state(), risks) {
                (node_status::State::Ready, _) | (node_status::State::Down, RiskPolicy::Accept) => {
                }
                (_, RiskPolicy::Accept) if !is_manager(node) => {}
                (node_status::State::Down, _) => bail!("node {} is down", node_name(node)),
                _ => bail!("node {} has not reconnected", node_name(node)),
            }
        }
        Ok(())
    }

    /// Fails if a manager is unreachable or is still catching up. Only the leader tracks the
    /// latter, so it is checked only if this host's `swarmd` leads.
    pub fn ensure_managers_healthy(&self) -> anyhow::Result<()> {
        if let Some(node) = self.nodes.iter().find(|node| is_unreachable(node)) {
            bail!(
                "manager {} is unreachable; check that it runs and that {} is open to the others",
                node_name(node),
                node.manager_status.as_ref().map_or("", |it| &it.addr)
            );
        }
        if let Some(leader) = self.local_status.as_ref().filter(|status| status.is_leader) {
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

    /// Returns the Engine managers whose host has no `swarmd` manager yet.
    pub fn engines_without_swarmd(&self) -> impl Iterator<Item = &Node> {
        self.engine_managers().filter(|engine| {
            !self.is_paired_with_manager(engine) && !self.has_swarmd_on_host(engine)
        })
    }

    /// Returns the raft members that run `swarmd` without `--allow-engine-managers`.
    pub fn members_rejecting_engines(&self) -> impl Iterator<Item = &MemberStatus> {
        let members = self.local_status.iter().flat_map(|status| &status.members);
        members.filter(|each| each.reachable && !each.engine && !each.allows_engine_managers)
    }

    pub fn node(&self, id: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub fn swarmd_managers(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(|node| is_manager(node) && is_swarmd(node))
    }

    /// Returns the worker Engines whose `swarmd` is a manager. Migrating back promotes them.
    pub fn paired_worker_engines(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .filter(|node| !is_manager(node) && self.is_paired_with_manager(node))
    }

    /// Returns whether this host's `swarmd` is a manager and is not being demoted.
    pub fn local_swarmd_is_manager(&self) -> bool {
        self.nodes
            .iter()
            .any(|node| self.is_local(node) && is_desired_manager(node))
    }

    /// Returns whether this host's `swarmd` has a `--backup-dir`.
    pub fn has_backup_dir(&self) -> bool {
        let mut schedule = self.local_status.iter().flat_map(|status| &status.backups);
        schedule.any(|schedule| !schedule.directory.is_empty())
    }

    fn is_local(&self, node: &Node) -> bool {
        self.local_status
            .as_ref()
            .is_some_and(|status| status.node_id == node.id)
    }

    fn is_paired_with_manager(&self, engine: &Node) -> bool {
        self.paired_swarmd(engine).is_some()
    }

    /// Returns the `swarmd` manager that an Engine is paired with, unless that manager is being
    /// demoted.
    pub fn paired_swarmd(&self, engine: &Node) -> Option<&Node> {
        let id = pair::swarmd_id(engine)?;
        self.swarmd_managers().find(|swarmd| {
            swarmd.id == id
                && is_desired_manager(swarmd)
                && pair::engine_id(swarmd) == Some(&engine.id)
        })
    }

    /// Returns whether a `swarmd` manager has the Engine's IP address. The two are then expected to
    /// pair, but pairs are recorded only once a `swarmd` is the leader.
    pub fn has_swarmd_on_host(&self, engine: &Node) -> bool {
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

/// Returns whether a node is a manager, is being promoted or is still being demoted.
pub fn is_manager(node: &Node) -> bool {
    node.role() == NodeRole::Manager || is_desired_manager(node) || node.manager_status.is_some()
}

pub fn is_unreachable(node: &Node) -> bool {
    node.manager_status
        .as_ref()
        .is_some_and(|status| status.reachability() != Reachability::Reachable)
}

pub fn raft_addr(node: &Node) -> Option<SocketAddr> {
    node.manager_status.as_ref()?.addr.parse().ok()
}
