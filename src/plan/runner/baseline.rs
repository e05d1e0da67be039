//! The cluster before the action, and what was wrong with it.

use std::cmp::Reverse;
use std::collections::HashSet;

use crate::api::admin::{MemberStatus, StatusResponse};
use crate::api::ids::ID_LEN;
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::release::is_owned;
use crate::api::types::{Network, Node, Service, Task, TaskState};
use crate::api::{task, time};
use crate::raft::MemberView;
use crate::services::model::finder::Waits;
use crate::services::model::progress::{Nodes, is_refused};
use crate::services::model::rollout;
use crate::services::model::workload::Workload;
use crate::services::monitor::evaluate_workload;
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of problems that are listed.
const PROBLEMS_MAX: usize = 20;

pub(super) struct Baseline {
    pub view: ReadTx,
    pub nodes: Nodes,
    /// A sentence for each problem of a node or service.
    pub problems: Vec<String>,
    /// The IDs of the services whose tasks may change even without the action.
    pub unsettled_ids: HashSet<String>,
}

impl Baseline {
    pub(super) fn read(view: ReadTx, members: &[MemberView]) -> Result<Baseline, StoreError> {
        let nodes = Nodes::read(&view)?;
        let problems = find_problems(&view, members)?;

        let mut unsettled_ids = HashSet::new();
        let waits = Waits::new(&view, time::now());
        for service in view.find::<Service>(By::All)? {
            if !is_owned(&service) && is_unsettled(&view, &waits, &service, &nodes)? {
                unsettled_ids.insert(service.id.clone());
            }
        }
        drop(waits);

        Ok(Baseline {
            view,
            nodes,
            problems,
            unsettled_ids,
        })
    }
}

/// Returns true if a service is being updated, or has a task that is on its way to running or to
/// completion. A task that is unschedulable or waits for a dependency does not count, because it
/// stays as it is until something else changes.
fn is_unsettled(
    view: &ReadTx,
    waits: &Waits<'_>,
    service: &Service,
    nodes: &Nodes,
) -> Result<bool, StoreError> {
    if rollout::is_in_progress(service) && !Workload::of(service).awaits_command() {
        return Ok(true);
    }

    let counts = view.task_counts_of_service(&service.id);
    if task::is_job(service) && counts.observed(TaskState::Running) > 0 {
        return Ok(true);
    }

    // Most services have no starting task, which the counts show without reading any task.
    let unfinished = counts.sum(|desired, observed| {
        desired <= task::COMPLETE && observed != desired.max(task::RUNNING)
    });
    if unfinished == 0 {
        return Ok(false);
    }

    // Examine one task of each group that waits for the same reason.
    for (_, task) in waits.groups(service, nodes)? {
        if is_refused(&task) || nodes.of_task(&task).is_some_and(task::is_down) {
            continue;
        }
        if !waits.of(&task)?.is_some_and(|wait| wait.is_for_label()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns doctor's findings about nodes and services, the critical ones first. The errors of tasks
/// are left out, because they may contain the values of variables.
fn find_problems(view: &ReadTx, members: &[MemberView]) -> Result<Vec<String>, StoreError> {
    // Doctor's checks take a manager's status. The copy runs no raft, so build one from the member
    // list.
    let mut status = StatusResponse {
        // The copy always has a leader, and the checks do not care which member that is.
        leader_raft_id: 1,
        ..StatusResponse::default()
    };
    for member in members {
        let node = view.get::<Node>(&member.node_id)?;
        status.members.push(MemberStatus {
            raft_id: member.raft_id,
            node_id: member.node_id.clone(),
            name: node.map_or(member.node_id.clone(), |node| node_display_name(&node)),
            addr: member.addr.clone(),
            learner: member.learner,
            reachable: member.reachable,
            ..MemberStatus::default()
        });
    }

    let mut findings = evaluate_workload(view, status)?;
    findings.sort_by_cached_key(|finding| (Reverse(finding.severity()), finding.message.clone()));

    let mut problems = Vec::new();
    for finding in findings.iter().take(PROBLEMS_MAX) {
        problems.push(with_names(view, &finding.message)?);
    }
    if findings.len() > PROBLEMS_MAX {
        let omitted = findings.len() - PROBLEMS_MAX;
        problems.push(format!("and {omitted} more; see `swarmctl doctor`"));
    }
    Ok(problems)
}

/// Replaces the IDs of networks and tasks in a text about a waiting task with their names.
pub(super) fn with_names(view: &ReadTx, text: &str) -> Result<String, StoreError> {
    let mut named = text.to_owned();
    for word in text.split(|c: char| !c.is_ascii_alphanumeric()) {
        if word.len() != ID_LEN {
            continue;
        }
        if let Some(network) = view.get::<Network>(word)? {
            named = named.replace(word, &network.spec().annotations().name);
        } else if let Some(task) = view.get::<Task>(word)? {
            named = named.replace(word, &short_task_name(&task));
        }
    }
    Ok(named)
}
