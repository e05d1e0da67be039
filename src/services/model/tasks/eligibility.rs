//! The nodes on which a global service runs: those that the scheduler's static filters accept.

use crate::api::task;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Service};
use crate::services::model::filters::{Filter, Requirements};
use crate::services::model::workload::Workload;

/// The eligibility of a node for a global service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Eligibility {
    /// The node should run a task.
    Eligible,
    /// The node is paused: its task stays, but is not replaced.
    Paused,
    /// The node lacks a platform or plugin that the spec needs, and gets no task.
    Unsupported(Filter),
    /// The node must not run a task.
    Ineligible,
}

/// The conditions that a node must meet to run a global service.
#[derive(Debug)]
pub(crate) struct NodeRequirements {
    requirements: Requirements,
    is_job: bool,
}

impl NodeRequirements {
    /// Returns the conditions of the service's spec. While that spec waits for its release command,
    /// the conditions of the previous spec apply.
    pub(crate) fn of(service: &Service) -> NodeRequirements {
        let hold = Workload::of(service).hold;
        let serving = hold.and(service.previous_spec.as_ref());
        NodeRequirements {
            requirements: Requirements::of_spec(serving.unwrap_or(service.spec()).task()),
            is_job: task::is_job(service),
        }
    }

    /// Classifies a node. Missed heartbeats do not affect the result until the node is down.
    pub(crate) fn eligibility(&self, node: &Node) -> Eligibility {
        let fails = |filter: &Filter| !self.requirements.passes_static(*filter, node);
        if task::is_down_drained_or_removed(Some(node)) || self.excludes(node) {
            return Eligibility::Ineligible;
        }
        if node.spec().availability != Availability::Active as i32 {
            return Eligibility::Paused;
        }
        let lacking = [Filter::Platform, Filter::Plugin].into_iter().find(fails);
        lacking.map_or(Eligibility::Eligible, Eligibility::Unsupported)
    }

    /// Returns true if the spec rules the node out, whatever the node's state and availability.
    pub(crate) fn excludes(&self, node: &Node) -> bool {
        let passes = |filter| self.requirements.passes_static(filter, node);
        !passes(Filter::Constraint) || !passes(Filter::Executor)
    }

    /// Returns true if the service may create a task on the node. Jobs require a ready node,
    /// because an unreachable one would prevent completion.
    pub(crate) fn can_create_on(&self, node: &Node) -> bool {
        let is_ready = task::is_ready(node);
        self.eligibility(node) == Eligibility::Eligible && (is_ready || !self.is_job)
    }
}

/// Returns true if the global service should have a task on the node.
pub(crate) fn is_eligible(service: &Service, node: &Node) -> bool {
    NodeRequirements::of(service).eligibility(node) == Eligibility::Eligible
}
