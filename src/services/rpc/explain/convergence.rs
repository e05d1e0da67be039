//! Assessment of whether a service has converged, that is, whether its tasks match its spec.

use super::ExplainContext;
use crate::api::admin::service_progress::Phase;
use crate::api::admin::{RestorePhase, ServiceProgress};
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task;
use crate::api::types::node_status::State;
use crate::api::types::{Node, Service, Task};
use crate::services::model::progress::{Nodes, TaskScan, is_refused};
use crate::services::model::rollout::{is_in_progress, is_paused};
use crate::services::model::tasks::eligibility::{Eligibility, NodeRequirements};
use crate::services::model::tasks::failures::Failures;
use crate::services::model::wait::{Cause, Wait};
use crate::services::model::workload::{Goal, Workload};
use crate::services::model::{release, restore};
use crate::services::rpc::control::ControlResult;
use crate::storage::By;

const SKIPPED_NODES_MAX: usize = 100;
const NAMED_TASKS_MAX: usize = 10;

/// Reports how far a service is from its desired state, and whether it can get there by itself.
pub(super) fn assess(
    context: &ExplainContext<'_>,
    service: &Service,
) -> ControlResult<ServiceProgress> {
    // Until a restore has ended, any container that the backup lacks may be this service's.
    if restore::phase(context.view)? != RestorePhase::Running {
        return Ok(ServiceProgress {
            phase: Phase::Blocked.into(),
            total: task::replicas(service),
            obstacle: restore::PAUSED.to_owned(),
            ..ServiceProgress::default()
        });
    }

    let nodes = Nodes::read(context.view)?;
    if Workload::of(service).goal == Goal::Stopped {
        return assess_stop(context, service, &nodes);
    }

    let (progress, scan) = context.progress(service, &nodes)?;
    let is_job = task::is_job(service);
    // Nothing changes on paused nodes, so there is nothing to wait for.
    let total = progress
        .slots
        .saturating_sub(scan.paused_nodes.len() as u64);
    let running = progress.running.saturating_sub(scan.running_on_paused);
    let done = if is_job {
        progress.completed
    } else {
        scan.updated + scan.succeeded
    };
    let is_updating = is_in_progress(service);
    let has_no_node = total == 0 && task::is_global(service);

    // Find the wait that best explains a delay. A pending release command takes precedence.
    let wait = match (scan.blocked.as_ref().or(scan.slow.as_ref()), &scan.prepared) {
        (Some(task), _) => context.waits.of(task)?,
        (None, Some(task)) => {
            let wait = context.waits.of(task)?;
            wait.filter(|wait| wait.is_for_label() || wait.is_for_unready_data())
        }
        (None, None) => None,
    };
    let wait = context.waits.of_held(service)?.or(wait);

    let has_wrong_count = done < total || running > total;
    let phase = choose_phase(service, &scan, wait.as_ref(), has_no_node, has_wrong_count);

    // Report failures only if neither an update nor a limit on attempts will end the restarts.
    let endless_restarts = scan
        .restarting
        .as_ref()
        .filter(|(task, _)| !is_updating && task.spec().restart().max_attempts == 0);

    let obstacle = wait
        .map(|wait| wait.describe(1))
        .or_else(|| obstacle(&scan, &nodes));
    let obstacle = obstacle.or_else(|| has_no_node.then(|| "no node is eligible".to_owned()));
    Ok(ServiceProgress {
        phase: phase.into(),
        done,
        total,
        failures: endless_restarts.map_or(0, |(_, failures)| failures.count),
        obstacle: obstacle.unwrap_or_default(),
        skipped_nodes: skipped_nodes(service, &nodes),
    })
}

/// Chooses the phase to report. `has_wrong_count` means that too few tasks are up to date or
/// complete, or that too many are running.
fn choose_phase(
    service: &Service,
    scan: &TaskScan,
    wait: Option<&Wait>,
    has_no_node: bool,
    has_wrong_count: bool,
) -> Phase {
    // A wait that only the operator can end comes first.
    if wait.is_some_and(|wait| wait.lacks_dependency() || wait.is_for_unready_data()) {
        return Phase::Blocked;
    }

    // Otherwise the service is not blocked as long as any task advances.
    let awaits_turn =
        wait.is_some_and(|wait| matches!(wait.cause, Cause::Room { .. }) && !wait.is_overdue());
    let phase = if scan.is_advancing || scan.stopping.is_some() || awaits_turn {
        Phase::Progressing
    } else if scan.blocked.is_some() || wait.is_some_and(|wait| is_refused(&wait.task)) {
        Phase::Blocked
    } else if is_in_progress(service) {
        Phase::Progressing
    } else if scan.abandoned.is_some() || (task::is_job(service) && has_no_node) {
        Phase::Abandoned
    } else if has_wrong_count {
        Phase::Blocked
    } else if scan.is_unstable {
        Phase::Monitoring
    } else {
        Phase::Converged
    };

    // The restarts of the task that has paused an update are no progress.
    match phase {
        Phase::Progressing | Phase::Monitoring if is_paused(service) => Phase::Blocked,
        other => other,
    }
}

/// Assesses a stopped service, which has converged once agents have reported the end of every task,
/// including that of its release command. It is blocked if only tasks on down nodes are left.
fn assess_stop(
    context: &ExplainContext<'_>,
    service: &Service,
    nodes: &Nodes,
) -> ControlResult<ServiceProgress> {
    let job = release::job_of(context.view, service)?;
    let ids = job.iter().map(|job| &job.id).chain([&service.id]);
    let by = By::Or(ids.cloned().map(By::ServiceId).collect());

    // Count the tasks that may still run, and name the first few with their nodes.
    let mut phase = Phase::Converged;
    let mut total = 0u64;
    let mut names = Vec::new();
    context.view.each::<Task>(by, |task| {
        if task::is_terminal(task) || (task::has_stopped(task) && !task::is_runnable(task)) {
            return;
        }

        let node = nodes.of_task(task);
        let mut name = short_task_name(task);
        name.extend(node.map(|node| format!(" on node {}", node_display_name(node))));
        if node.is_some_and(task::is_down) {
            name += " (down)";
            if phase == Phase::Converged {
                phase = Phase::Blocked;
            }
        } else {
            phase = Phase::Progressing;
        }

        total += 1;
        if names.len() < NAMED_TASKS_MAX {
            names.push(name);
        }
    })?;

    names.sort();
    if total > names.len() as u64 {
        names.push("and others".to_owned());
    }
    Ok(ServiceProgress {
        phase: phase.into(),
        total,
        obstacle: names.join(", "),
        ..ServiceProgress::default()
    })
}

/// Describes the task that best explains a delay if no task is waiting: a task that is restarting,
/// has been given up by its restart policy, or is stopping.
fn obstacle(scan: &TaskScan, nodes: &Nodes) -> Option<String> {
    let (task, state) = if let Some((task, failures)) = &scan.restarting {
        // The node is left out, because the failures may have been on other nodes.
        return Some(format!("task {} {failures}", short_task_name(task)));
    } else if let Some(task) = scan.abandoned.as_deref() {
        (task, Failures::up_to_and_including(task).to_string())
    } else {
        (scan.stopping.as_deref()?, "is stopping".to_owned())
    };
    let node = nodes.of_task(task).map(node_display_name);
    let on_node = node.map_or(String::new(), |name| format!(" on node {name}"));
    Some(format!("task {}{on_node} {state}", short_task_name(task)))
}

/// Names the nodes that a global service leaves out although they meet its constraints.
fn skipped_nodes(service: &Service, nodes: &Nodes) -> Vec<String> {
    let requirements = NodeRequirements::of(service);
    let is_skipped = |node: &&Node| task::is_global(service) && !requirements.can_create_on(node);
    let skipped = nodes.iter().filter(is_skipped).filter_map(|node| {
        // Pretend that the node is ready, to tell a down node from one that never qualifies.
        let mut ready_node = node.clone();
        ready_node
            .status
            .get_or_insert_default()
            .set_state(State::Ready);
        let reason = match requirements.eligibility(&ready_node) {
            Eligibility::Paused => "paused",
            Eligibility::Eligible => "not ready",
            Eligibility::Unsupported(filter) => filter.text(),
            Eligibility::Ineligible => return None,
        };
        Some(format!("{} ({reason})", node_display_name(node)))
    });

    let mut skipped: Vec<String> = skipped.take(SKIPPED_NODES_MAX).collect();
    skipped.sort();
    skipped
}
