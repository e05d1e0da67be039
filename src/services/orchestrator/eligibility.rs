//! The nodes on which a global service runs, and the kind of task that a node can run.
//!
//! A node's *executor* runs its tasks: as containers on a Docker Engine, or as host processes on a
//! `swarmd` node. The scheduler uses the same executor check for all tasks, global or not.

use crate::api::constraint::{self, Constraint};
use crate::api::naming::is_host_image;
use crate::api::task;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Service, TaskSpec, node_status};

/// The plugin type through which a node advertises its executor.
const EXECUTOR_PLUGIN: &str = "Executor";

const PROCESS_EXECUTOR: &str = "process";

/// The eligibility of a node for a global service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eligibility {
    /// The node should run a task.
    Eligible,
    /// The node is paused: its task stays, but is not replaced.
    Paused,
    /// The node must not run a task.
    Ineligible,
}

/// The conditions that a node must meet to run a global service.
#[derive(Debug)]
pub(crate) struct NodeRequirements {
    constraints: Vec<Constraint>,
    /// Whether the tasks are host processes rather than containers.
    is_process: bool,
    is_job: bool,
}

impl NodeRequirements {
    pub(crate) fn of(service: &Service) -> NodeRequirements {
        let spec = service.spec().task.as_ref();
        NodeRequirements {
            constraints: constraint::from_spec(spec),
            is_process: spec.is_some_and(is_process),
            is_job: task::is_job(service),
        }
    }

    /// Classifies a node. Missed heartbeats do not affect the result until the node is down.
    pub(crate) fn eligibility(&self, node: &Node) -> Eligibility {
        let meets_requirements =
            constraint::matches_all(&self.constraints, node) && has_executor(node, self.is_process);
        if task::is_down_drained_or_removed(Some(node)) || !meets_requirements {
            return Eligibility::Ineligible;
        }
        let availability = node.spec().availability;
        if availability == Availability::Active as i32 {
            Eligibility::Eligible
        } else {
            Eligibility::Paused
        }
    }

    /// Returns true if the service may create a task on the node. Jobs require a ready node,
    /// because an unreachable one would prevent completion.
    pub(crate) fn can_create_on(&self, node: &Node) -> bool {
        let state = node.status.as_ref().map(|status| status.state);
        let is_ready = state == Some(node_status::State::Ready as i32);
        self.eligibility(node) == Eligibility::Eligible && (is_ready || !self.is_job)
    }
}

/// Returns true if the global service should have a task on the node.
pub(crate) fn is_eligible(service: &Service, node: &Node) -> bool {
    NodeRequirements::of(service).eligibility(node) == Eligibility::Eligible
}

/// Returns whether the spec needs the process executor.
pub(crate) fn is_process(spec: &TaskSpec) -> bool {
    is_host_image(&spec.container().image)
}

/// Returns whether the node can run a host process (if `is_process`) or else a container. A node
/// that advertises the executor `process` runs only processes, one that advertises `none` runs
/// nothing, and one that advertises no executor runs only containers.
pub(crate) fn has_executor(node: &Node, is_process: bool) -> bool {
    // The executor of a node that has not described itself is unknown.
    if node.description.is_none() {
        return false;
    }
    let engine = node.description().engine.as_ref();
    let advertised = engine.and_then(|engine| {
        let mut plugins = engine.plugins.iter();
        plugins.find(|plugin| plugin.r#type == EXECUTOR_PLUGIN)
    });
    match advertised {
        Some(plugin) => is_process && plugin.name == PROCESS_EXECUTOR,
        None => !is_process,
    }
}
