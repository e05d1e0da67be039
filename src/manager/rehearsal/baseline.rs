//! The cluster before the action, and what was wrong with it.

use std::collections::HashSet;

use crate::api::ids::ID_LEN;
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::release::is_owned;
use crate::api::types::{Network, Node, Service, Task, TaskState};
use crate::api::{pair, task, time};
use crate::raft::MemberView;
use crate::services::model::progress::{Nodes, Progress, TaskScan, is_refused};
use crate::services::model::rollout;
use crate::services::model::wait::Waits;
use crate::services::model::workload::{Workload, monitor_period};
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
    /// Reads all nodes and services, but only the tasks of jobs and of services that look troubled.
    pub(super) fn read(view: ReadTx, members: &[MemberView]) -> Result<Baseline, StoreError> {
        let nodes = Nodes::read(&view)?;
        let mut problems = Vec::new();
        for member in members.iter().filter(|member| !member.reachable) {
            let node = view.get::<Node>(&member.node_id)?;
            let name = node.map_or(member.addr.clone(), |node| node_display_name(&node));
            problems.push(format!("manager {name} is unreachable"));
        }
        for node in nodes.iter() {
            if !task::is_ready(node) && pair::engine_id(node).is_none() {
                let state = if task::is_down(node) {
                    "down"
                } else {
                    "not connected"
                };
                problems.push(format!("node {} is {state}", node_display_name(node)));
            }
        }

        let mut unsettled_ids = HashSet::new();
        let waits = Waits::new(&view, time::now());
        for service in view.find::<Service>(By::All)? {
            if is_owned(&service) {
                continue;
            }
            let progress = Progress::of(&view, &service, &nodes)?;
            let problem = find_problem(&view, &waits, &service, &nodes, progress)?;
            if is_unsettled(&view, &waits, &service, &nodes)? {
                unsettled_ids.insert(service.id.clone());
            }
            if let Some(problem) = problem {
                problems.push(format!(
                    "service {}: {problem}",
                    service.spec().annotations().name
                ));
            }
        }
        drop(waits);

        problems.sort();
        if problems.len() > PROBLEMS_MAX {
            let omitted = problems.split_off(PROBLEMS_MAX).len();
            problems.push(format!("and {omitted} more; see `swarmctl doctor`"));
        }
        Ok(Baseline {
            view,
            nodes,
            problems,
            unsettled_ids,
        })
    }
}

/// Returns true if a service is being updated, or has a task that is on its way to running or to
/// completion. A task that waits for a place or a dependency is not: it needs some action.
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
    let unfinished = counts.sum(|desired, observed| {
        desired <= task::COMPLETE && observed != desired.max(task::RUNNING)
    });
    if unfinished == 0 {
        return Ok(false);
    }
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

/// Says why a service does not match its spec. Never quotes a node's error, which may contain the
/// values of variables.
fn find_problem(
    view: &ReadTx,
    waits: &Waits<'_>,
    service: &Service,
    nodes: &Nodes,
    progress: Progress,
) -> Result<Option<String>, StoreError> {
    let mut parts = Vec::new();
    if rollout::is_paused(service) {
        parts.push("its update is paused".to_owned());
    } else if Workload::of(service).awaits_command() {
        parts.push("it waits for its release command".to_owned());
    } else if rollout::is_in_progress(service) {
        parts.push("an update is in progress".to_owned());
    }

    let Progress {
        running,
        desired,
        active,
        ..
    } = progress;
    let failed = view
        .task_counts_of_service(&service.id)
        .observed(TaskState::Failed);
    if running < desired.max(active) || failed > 0 {
        let stable_after = monitor_period(service);
        let scan = TaskScan::read(view, service, nodes, progress, stable_after, time::now())?;
        if running + scan.succeeded < desired && !task::is_job(service) {
            parts.push(format!("{running} of {desired} replicas run"));
        }
        if let Some((task, _)) = &scan.restarting {
            parts.push(format!(
                "task {} is restarting after a failure",
                short_task_name(task)
            ));
        } else if let Some(task) = scan.blocked.or(scan.slow).or(scan.prepared)
            && let Some(wait) = waits.of(&task)?
        {
            parts.push(with_names(view, &wait.describe(1))?);
        }
    }
    if parts.is_empty() {
        return Ok(None);
    }
    Ok(Some(parts.join("; ")))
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
