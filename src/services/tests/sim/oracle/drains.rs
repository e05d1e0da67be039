//! The rules of a drain's status: it is true, and it keeps no operator waiting in vain.

use std::collections::BTreeMap;

use super::super::host::task_name;
use super::super::{Rule, Trace};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{Facts, is_wanted};
use crate::api::admin::DrainStatus;
use crate::api::admin::drain_status::State;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Task, TaskState, mount, node_status};
use crate::storage::Change;

#[derive(Default)]
pub(super) struct Drains {
    /// By node ID.
    statuses: BTreeMap<String, DrainStatus>,
}

impl Drains {
    pub(super) fn judge(&mut self, change: &Change, facts: &Facts, trace: &mut Trace) {
        let (old, new) = change.records::<DrainStatus>();
        if let Some(old) = old {
            self.statuses.remove(&old.record.node_id);
        }
        let Some(status) = new.map(|new| new.record) else {
            return;
        };

        let id = status.node_id.clone();
        let state = status.state();
        trace.log(format_args!("  drain of {id} {state:?} {}", status.message));
        if state == State::Done
            && let Some(task) = facts.active_on(&id).next()
        {
            let detail = format!(
                "the drain of {id} is done, but has left {}",
                task_name(task)
            );
            trace.violate(Rule::ReportsDrain, detail);
        }
        self.statuses.insert(id, status);
    }

    pub(super) fn survey(&self, facts: &Facts, backlog: &mut Backlog) {
        for (id, status) in &self.statuses {
            let node = facts.nodes.get(id);
            let is_drained = node.map(|it| it.spec().availability() == Availability::Drain);
            if is_drained != Some(!status.is_undone) {
                let text = format!("the drain status of {id} contradicts the node");
                backlog.add(Rule::ReportsDrain, PROMPTLY, text);
            } else if status.state() == State::Running && !has_reason_to_wait(status, facts) {
                let text = format!("the drain of {id} waits in vain");
                backlog.add(Rule::ReportsDrain, PROMPTLY, text);
            }
        }
    }
}

/// Returns true if the node may yet become empty, or a successor may be on its way to a start.
fn has_reason_to_wait(status: &DrainStatus, facts: &Facts) -> bool {
    use node_status::State::{Down, Ready};

    // A down node cannot report that its tasks have stopped, so the drain must fail.
    if facts.active_on(&status.node_id).next().is_some() {
        return facts.nodes[&status.node_id].status().state() != Down;
    }

    let is_successor = |task: &Task| {
        let mut replicas = status.replicas.iter();
        is_wanted(task)
            && replicas.any(|it| it.service_id == task.service_id && it.slot == task.slot)
    };
    // A successor with a scheduling error is not awaited, unless it may only need its cluster
    // volume to be detached. Nor is a health check, which may need the drained node's database.
    let is_under_way = |task: &Task| match task.status().state() {
        TaskState::New | TaskState::Pending => {
            let mut mounts = task.spec().container().mounts.iter();
            task.status().err.is_empty() || mounts.any(|it| it.r#type() == mount::Type::Cluster)
        }
        state => state < TaskState::Starting,
    };

    // A node that has yet to register with a new leader may still take a successor.
    let mut nodes = facts.nodes.values();
    nodes.any(|node| !matches!(node.status().state(), Ready | Down))
        || facts
            .tasks
            .values()
            .any(|task| is_successor(task) && is_under_way(task))
}
