//! The work that remains on this host, as a function of its state and that of the cluster.
//!
//! On the way to `swarmd`, each host joins, and the last one changes the cluster. On the way back,
//! the first host changes the cluster, and each then removes its `swarmd`.

use std::fmt;

use swarm_manager::api::naming::{is_docker_engine, node_display_name};
use swarm_manager::api::pair;
use swarm_manager::api::task::{has_stopped, replicas};
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::{Node, Service, Task};

use super::steps::{Direction, State, Step, is_manager, is_swarmd};

/// The label of a service that is constrained to a node only for its restart, because an Engine
/// leader does not keep a task with its data. The value is the node's ID. It lets a repeated command
/// tell that constraint from one of the operator's.
pub const PIN_LABEL: &str = "swarmctl.migrate.pin";

/// Whether a running `swarmd` is in a swarm.
#[derive(Debug, PartialEq)]
pub enum Membership {
    Inactive,
    /// It is starting or locked, as the text says.
    NotReady(String),
    /// It will retry a start that has failed with this error.
    Failed(String),
    Active,
}

#[derive(Default)]
pub struct HostState {
    /// The node ID of this host's Engine.
    pub engine_id: String,
    pub is_engine_manager: bool,
    /// Whether `swarmd-pair enable` has begun, and `swarmd-pair disable` has not finished.
    pub is_paired: bool,
    /// Whether the file exists that gives `swarmd` the flag `--allow-engine-managers`.
    pub has_setting: bool,
    /// `None` if `swarmd` does not serve the Docker API.
    pub swarmd: Option<Membership>,
    /// The node ID in the certificate of this host's `swarmd`.
    pub swarmd_id: Option<String>,
    /// The names of the containers that mount a former Docker socket.
    pub stale_containers: Vec<String>,
}

/// The services that mount the Docker socket, except jobs, and their tasks.
#[derive(Default)]
pub struct SocketUsers {
    pub services: Vec<Service>,
    pub tasks: Vec<Task>,
    /// The IDs of the services that keep data in a local volume and are not tied to a node.
    pub unpinned_ids: Vec<String>,
}

/// All that a plan depends on.
pub struct Observation {
    pub host: HostState,
    pub cluster: State,
    pub socket_users: SocketUsers,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Pair this host, and have its `swarmd` join as a manager.
    Join,
    AllowEngines,
    Cluster(Step),
    RestartServices,
    /// See [`PIN_LABEL`].
    UnpinServices,
    Leave,
    Unpair,
    RemoveNode {
        id: String,
        name: String,
    },
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Join => write!(f, "start swarmd on the Docker socket, and join the swarm"),
            Action::AllowEngines => write!(f, "restart swarmd so that it allows Engine managers"),
            Action::Cluster(step) => step.fmt(f),
            Action::RestartServices => {
                write!(f, "restart the services that mount the Docker socket")
            }
            Action::UnpinServices => write!(f, "restore the constraints of the restarted services"),
            Action::Leave => write!(f, "erase the state of swarmd on this host"),
            Action::Unpair => write!(f, "stop swarmd, and return the Docker socket to the Engine"),
            Action::RemoveNode { name, .. } => write!(f, "remove the node {name}"),
        }
    }
}

#[derive(Debug, Default)]
pub struct MigrationSteps {
    /// The actions on this host, in order. Only the first is certain.
    pub actions: Vec<Action>,
    /// The hosts on which the command must run before the cluster can change.
    pub awaited_hosts: Vec<String>,
}

/// The part of an observation that decides the next move of a run.
pub struct Remaining {
    /// The actions in order. Only the first is certain.
    pub actions: Vec<Action>,
    /// Whether this host's `swarmd` is a manager, which alone can take a backup. A manager that is
    /// being demoted does not count, because it could stop midway.
    pub can_back_up: bool,
}

impl Observation {
    pub fn plan(&self, direction: Direction) -> MigrationSteps {
        match direction {
            Direction::ToSwarmd => self.plan_to_swarmd(),
            Direction::ToEngines => self.plan_to_engines(),
        }
    }

    pub fn remaining(&self, direction: Direction) -> Remaining {
        Remaining {
            actions: self.plan(direction).actions,
            can_back_up: self.cluster.local_swarmd_is_manager(),
        }
    }

    fn plan_to_swarmd(&self) -> MigrationSteps {
        let mut plan = MigrationSteps::default();

        // Every manager's host needs a `swarmd` before the cluster can switch. Until then, only
        // this host's join is planned.
        let is_this_host = |engine: &Node| engine.id == self.host.engine_id;
        let must_join = self.cluster.engine_managers().any(is_this_host)
            && !self.cluster.local_swarmd_is_manager();
        plan.actions.extend(must_join.then_some(Action::Join));
        let others = self.cluster.engines_without_swarmd();
        let others = others.filter(|engine| !is_this_host(engine));
        plan.awaited_hosts = others.map(node_display_name).collect();
        if !plan.awaited_hosts.is_empty() {
            return plan;
        }

        // This is the last host, so plan the steps for the whole cluster.
        let mut steps = self.cluster.steps(Direction::ToSwarmd);
        steps.retain(|step| !matches!(step, Step::StartSwarmd(_)));
        // Tasks are known to be stale only once the pairs are recorded.
        let are_pairs_pending = must_join || steps.contains(&Step::AwaitPairs);
        let must_restart = (are_pairs_pending && !self.socket_users.services.is_empty())
            || !self.stale_tasks(Direction::ToSwarmd).is_empty();
        // A `swarmd` leader keeps the new tasks with their data, and until the Engines are demoted,
        // the old socket still serves swarm commands.
        let (before, after): (Vec<_>, Vec<_>) = steps
            .into_iter()
            .partition(|step| matches!(step, Step::TakeLeadership | Step::AwaitPairs));
        plan.actions.extend(before.into_iter().map(Action::Cluster));
        plan.actions
            .extend(must_restart.then_some(Action::RestartServices));
        plan.actions.extend(after.into_iter().map(Action::Cluster));
        plan
    }

    fn plan_to_engines(&self) -> MigrationSteps {
        let mut plan = MigrationSteps::default();

        // Every `swarmd` must allow Engine managers before the first Engine is promoted.
        let local_id = self.cluster.local_status.as_ref().map(|it| &it.node_id);
        for member in self.cluster.members_rejecting_engines() {
            if Some(&member.node_id) == local_id {
                plan.actions.push(Action::AllowEngines);
            } else {
                let node = self.cluster.node(&member.host_id);
                let name = node.map_or_else(|| member.addr.clone(), node_display_name);
                plan.awaited_hosts.push(name);
            }
        }
        if !plan.awaited_hosts.is_empty() {
            return plan;
        }

        let steps = self.cluster.steps(Direction::ToEngines);
        plan.actions.extend(steps.into_iter().map(Action::Cluster));

        // Once the Engines manage the cluster, remove `swarmd` from this host.
        let host = &self.host;
        match host.swarmd {
            None | Some(Membership::Inactive) => {}
            // A `swarmd` that never joined leaves first: it would keep trying to join, and its
            // control socket cannot serve the cluster's steps.
            Some(_) if self.unjoined_node().is_some() => plan.actions.insert(0, Action::Leave),
            Some(_) => plan.actions.push(Action::Leave),
        }
        if host.is_paired || host.has_setting {
            plan.actions.push(Action::Unpair);
        }
        let removals = self.local_swarmd_nodes().map(|node| Action::RemoveNode {
            id: node.id.clone(),
            name: node_display_name(node),
        });
        plan.actions.extend(removals);

        // Unpairing replaces the Docker socket, so the tasks that mount it must restart.
        if (host.is_paired && !self.socket_users.services.is_empty())
            || !self.stale_tasks(Direction::ToEngines).is_empty()
        {
            plan.actions.push(Action::RestartServices);
        }
        if self.pinned_services().next().is_some() {
            plan.actions.push(Action::UnpinServices);
        }
        plan
    }

    /// Returns the services that a restart has pinned to this host.
    pub fn pinned_services(&self) -> impl Iterator<Item = &Service> {
        self.socket_users.services.iter().filter(|service| {
            service.spec().annotations().labels.get(PIN_LABEL) == Some(&self.host.engine_id)
        })
    }

    /// Returns the node of this host's Engine.
    pub fn engine(&self) -> Option<&Node> {
        self.cluster.node(&self.host.engine_id)
    }

    /// Returns the node of this host's `swarmd` if it has a certificate, but has never run.
    pub fn unjoined_node(&self) -> Option<&Node> {
        let node = self.cluster.node(self.host.swarmd_id.as_ref()?);
        node.filter(|node| node.description.is_none() && node.manager_status.is_none())
    }

    fn local_swarmd_nodes(&self) -> impl Iterator<Item = &Node> {
        let engine = self.engine().into_iter();
        engine.flat_map(|engine| self.swarmd_nodes_of(engine))
    }

    /// Returns the `swarmd` nodes of an Engine's host. An Engine leader may have erased the pair
    /// record.
    fn swarmd_nodes_of<'a>(&'a self, engine: &'a Node) -> impl Iterator<Item = &'a Node> {
        let hostname = format!("{}-swarmd", engine.description().hostname);
        let swarmds = self.cluster.nodes.iter().filter(|node| is_swarmd(node));
        swarmds.filter(move |node| match pair::engine_id(node) {
            Some(id) => id == engine.id,
            None => node.description().hostname == hostname,
        })
    }

    /// Returns the Engine managers whose host still has a `swarmd` node.
    pub fn paired_hosts(&self) -> impl Iterator<Item = &Node> {
        let engines = self.cluster.engine_managers();
        engines.filter(|engine| self.swarmd_nodes_of(engine).next().is_some())
    }

    /// Returns whether the raft group has a member on this host besides the Engine, or will have.
    pub fn has_local_member(&self) -> bool {
        let has_swarmd = |engine| self.cluster.has_swarmd_on_host(engine);
        self.engine().is_some_and(has_swarmd) || self.local_swarmd_nodes().any(is_manager)
    }

    /// Returns the running tasks that mount a former Docker socket: on the way to `swarmd` those
    /// of all managers, and on the way back those of this host that keep their data if replaced.
    pub fn stale_tasks(&self, direction: Direction) -> Vec<&Task> {
        let is_stale = |task: &Task| match direction {
            Direction::ToSwarmd => self.predates_swarmd(task),
            Direction::ToEngines => {
                let mut names = self.host.stale_containers.iter();
                names.any(|name| is_container_of(name, task)) && self.can_restart(task)
            }
        };
        let tasks = self.socket_users.tasks.iter();
        tasks
            .filter(|task| !has_stopped(task) && is_stale(task))
            .collect()
    }

    /// Returns whether a task of this host keeps its data in a restart under an Engine leader, if
    /// necessary by a pin. A pin would take other replicas from their data, and needs an active node.
    pub fn can_restart(&self, task: &Task) -> bool {
        let mut services = self.socket_users.services.iter();
        let is_single = services.any(|it| it.id == task.service_id && replicas(it) == 1);
        let is_active = |node: &Node| node.spec().availability() == Availability::Active;
        !self.could_leave_data(&task.service_id)
            || (is_single && self.engine().is_some_and(is_active))
    }

    /// Returns whether an Engine leader could start a task of this service with an empty volume.
    pub fn could_leave_data(&self, service_id: &str) -> bool {
        let nodes = self.cluster.nodes.iter();
        nodes.filter(|node| is_docker_engine(node)).count() > 1
            && self
                .socket_users
                .unpinned_ids
                .iter()
                .any(|id| id == service_id)
    }

    /// Returns whether a task is older than the `swarmd` node of its host, which is created just
    /// after the socket has moved.
    fn predates_swarmd(&self, task: &Task) -> bool {
        let engine = self.cluster.node(&task.node_id);
        let swarmd = engine.and_then(|engine| self.cluster.paired_swarmd(engine));
        swarmd.is_some_and(|swarmd| {
            let [task, swarmd] = [task.meta(), swarmd.meta()]
                .map(|meta| meta.created_at.map(|time| (time.seconds, time.nanos)));
            task < swarmd
        })
    }
}

/// Returns whether a container belongs to a task. Its name is then SERVICE.SLOT.TASK.
pub fn is_container_of(name: &str, task: &Task) -> bool {
    name.rsplit('.').next() == Some(&task.id)
}
