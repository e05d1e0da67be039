//! Explanation of a single task: its stage, what it is waiting for and what the user can do.

use std::sync::Arc;
use std::time::Duration;

use super::{ExplainContext, text};
use crate::api::admin::TaskExplanation;
use crate::api::failures::{self, Failures};
use crate::api::task::{self, ASSIGNED, NEW, PENDING, READY, RUNNING};
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Network, Node, Service, Task, TaskState, node_status};
use crate::api::{naming, time};
use crate::services::controllers::allocator;
use crate::services::model::csi;
use crate::services::model::diagnosis::Diagnosis;
use crate::services::model::remedy::Remedy;
use crate::services::model::tasks::history::has_exited;
use crate::services::model::tasks::lifecycle::SlotKey;
use crate::services::model::tasks::predecessors;
use crate::services::model::tasks::stop::{StopReason, reason_of};
use crate::services::model::volumes::decision::Decision;
use crate::services::rpc::control::ControlResult;
use crate::storage::By;

/// Time that a starting task may stay in one state before the user is pointed to the node's log.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(60);

/// The stage of a task's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Stage {
    /// Waiting for addresses or ports.
    Allocation,
    /// Waiting for a node.
    Scheduling,
    /// Waiting for the restart delay or for its predecessor (the task that it replaces) to stop.
    #[strum(serialize = "start delay")]
    StartDelay,
    /// Being prepared or started by its agent.
    #[strum(serialize = "node")]
    Starting,
    /// On a node that is not ready or was removed.
    #[strum(serialize = "unreachable node")]
    UnreachableNode,
    Running,
    Stopping,
    Ended,
}

impl Stage {
    pub(super) fn of(task: &Task, node: Option<&Node>) -> Stage {
        let state = task::observed_state(task);
        if task::is_terminal(task) {
            return Stage::Ended;
        }
        if !task::is_runnable(task) {
            return Stage::Stopping;
        }
        match state {
            NEW => Stage::Allocation,
            PENDING => Stage::Scheduling,
            _ if !node.is_some_and(is_ready) => Stage::UnreachableNode,
            RUNNING => Stage::Running,
            _ if task.desired_state == READY => Stage::StartDelay,
            _ => Stage::Starting,
        }
    }
}

/// Suggests how to fix an error that an Engine has reported, given a text that quotes it.
pub(super) fn node_error_remedy(text: &str) -> Option<&'static str> {
    if text.contains("Pool overlaps") {
        return Some(
            "a local network of the node has the subnet of one of the service's networks; remove \
             it there (docker network ls -f scope=local), or recreate the service's network with \
             another --subnet",
        );
    }
    // An Engine only logs why a pull has failed.
    text.contains("No such image").then_some(
        "the node could not pull the image; check its name, and whether the registry credentials \
         are missing or have expired (swarmctl registry login, or docker service update \
         --with-registry-auth)",
    )
}

fn is_ready(node: &Node) -> bool {
    node.status().state() == node_status::State::Ready
}

/// Explains one task. For a pending task, evaluates every node once.
pub(super) fn explain(context: &ExplainContext<'_>, task: &Task) -> ControlResult<TaskExplanation> {
    let node = context.view.get::<Node>(&task.node_id)?;
    let node = node.as_deref();
    let stage = Stage::of(task, node);
    let mut explanation = TaskExplanation {
        task_id: task.id.clone(),
        name: naming::short_task_name(task),
        state: state_name(task::observed_state(task)),
        desired_state: state_name(task.desired_state),
        stage: stage.to_string(),
        since_unix_seconds: task::status_time(task).map_or(0, |time| time.seconds),
        node_id: task.node_id.clone(),
        node_name: node.map_or(String::new(), naming::node_display_name),
        error: failures::cause(task),
        ..TaskExplanation::default()
    };
    match stage {
        Stage::Allocation => explain_allocation(context, task, &mut explanation)?,
        Stage::Scheduling => explain_scheduling(context, task, &mut explanation)?,
        Stage::StartDelay => explain_start_delay(context, task, &mut explanation)?,
        Stage::Starting => explain_starting(context, task, &mut explanation),
        Stage::UnreachableNode => explain_unreachable(node, &mut explanation),
        Stage::Running => explanation.summary = "running".to_owned(),
        Stage::Stopping => explain_stopping(task, node, &mut explanation),
        Stage::Ended => explain_ended(context, task, &mut explanation)?,
    }
    if !matches!(stage, Stage::Stopping | Stage::Ended) {
        explain_volumes(context, task, &mut explanation)?;
    }
    if let Some(failures) = Failures::of_predecessors_until_running(task) {
        explanation.summary += &format!("; {failures}");
        let help = format!("swarmctl service logs {}", task.service_id);
        explanation.help.push(help);
    }
    if stage != Stage::Allocation {
        let remedy = node_error_remedy(&explanation.summary);
        explanation.help.extend(remedy.map(String::from));
    }
    if let Some((reason, detail)) = reason_of(task)
        && reason != StopReason::Terminated.code()
    {
        explanation.summary += &format!("; stopped because {detail}");
    }
    Ok(explanation)
}

/// Adds what the task's volumes mean for its placement.
fn explain_volumes(
    context: &ExplainContext<'_>,
    task: &Task,
    explanation: &mut TaskExplanation,
) -> ControlResult<()> {
    let Some(service) = context.view.get::<Service>(&task.service_id)? else {
        return Ok(());
    };
    let scheduler = context.scheduler;
    let wait = scheduler.with_homes(|homes| Diagnosis::of_wait_for_data(homes, &service, task));
    let decision = scheduler.decide(task);
    let wait = match wait {
        Some(wait) if !wait.is_vague() => Some(wait),
        vague => csi::diagnosis::of_wait(context.view, &service, task, &decision)?.or(vague),
    };
    let Some(wait) = wait else {
        if !matches!(decision, Decision::Anywhere { .. }) {
            explanation.summary += &format!("; it {decision}");
        }
        return Ok(());
    };
    explanation.summary = format!("{}; {}", wait.text, explanation.summary);
    // The general advice, such as to remove a down node, applies only where a remedy refers to it.
    let mut general = std::mem::take(&mut explanation.help);
    for remedy in &wait.remedies {
        match remedy {
            Remedy::Explain { service: name } if *name == service.spec().annotations().name => {
                explanation.help.append(&mut general);
            }
            _ => explanation.help.push(remedy.to_string()),
        }
    }
    Ok(())
}

fn explain_allocation(
    context: &ExplainContext<'_>,
    task: &Task,
    explanation: &mut TaskExplanation,
) -> ControlResult<()> {
    let service_id = &task.service_id;
    if !service_id.is_empty() && context.view.get::<Service>(service_id)?.is_none() {
        explanation.summary = "its service does not exist".to_owned();
    } else if explanation.error.is_empty() {
        explanation.summary = "waiting for the allocator".to_owned();
    } else {
        explanation.summary = format!("allocation failed: {}", explanation.error);
        let help = allocator::remedy(&explanation.error);
        explanation.help.push(help.to_owned());
        if allocator::is_address_shortage(&explanation.error) {
            explanation
                .help
                .extend(down_address_holders(context, task)?);
        }
    }
    Ok(())
}

/// Suggests the removal of the down nodes that are attached to one of the task's networks. They and
/// their tasks keep their addresses, because they may still be running.
fn down_address_holders(context: &ExplainContext<'_>, task: &Task) -> ControlResult<Vec<String>> {
    const NODES_MAX: usize = 5;
    let is_wanted = |network: &Network| {
        let mut wanted = task.spec().networks.iter();
        wanted.any(|config| config.target == network.id)
            || (network.spec().ingress && !task.endpoint().ports.is_empty())
    };
    let mut nodes = context.view.find::<Node>(By::All)?;
    nodes.retain(|node| {
        let mut attachments = node.attachments.iter();
        task::is_down(node) && attachments.any(|attachment| is_wanted(attachment.network()))
    });
    let help = |node: &Arc<Node>| {
        let (name, id) = (naming::node_display_name(node), &node.id);
        format!("node {name} is down and holds addresses; if it is lost, swarmctl node rm {id}")
    };
    Ok(nodes.iter().take(NODES_MAX).map(help).collect())
}

fn explain_scheduling(
    context: &ExplainContext<'_>,
    task: &Task,
    explanation: &mut TaskExplanation,
) -> ControlResult<()> {
    let preassigned_node = Some(task.node_id.as_str()).filter(|id| !id.is_empty());
    let survey = context.survey(task, preassigned_node)?;
    let spec = task.spec();
    explanation.nodes = survey.nodes;
    explanation.suitable_nodes = survey.suitable;
    explanation.rejections = text::rejections(&survey.rejections, spec);
    let reasons = text::reasons(&survey.rejections, spec);
    explanation.summary = match (preassigned_node, survey.suitable) {
        (Some(_), 0) => match survey.rejections.first() {
            Some(rejection) => {
                format!("its node cannot take it: {}", text::reason(rejection, spec))
            }
            None => "its node is gone".to_owned(),
        },
        (Some(_), _) => "its node is suitable; waiting for the scheduler".to_owned(),
        (None, 0) if survey.nodes == 0 => "there are no nodes".to_owned(),
        (None, 0) => format!("no suitable node: {reasons}"),
        (None, suitable) => {
            let nodes = survey.nodes;
            format!("{suitable} of {nodes} nodes are suitable; waiting for the scheduler")
        }
    };
    if survey.suitable == 0 {
        explanation.help = text::suggestions(&survey.rejections, spec);
    }
    Ok(())
}

fn explain_start_delay(
    context: &ExplainContext<'_>,
    task: &Task,
    explanation: &mut TaskExplanation,
) -> ControlResult<()> {
    let mut predecessor = None;
    if let Some(service) = context.view.get::<Service>(&task.service_id)? {
        let awaited = predecessors::awaited(context.view, &service, task)?;
        if let Some(old) = awaited.into_iter().find(|old| !task::is_runnable(old)) {
            let node = context.view.get::<Node>(&old.node_id)?;
            predecessor = node.map(|node| (old, node));
        }
    }
    let delay = task::start_delay(task);
    let created = task.meta().created_at;
    let waited = created.and_then(|created| time::to_std(&time::between(&created, &context.now)));
    let remaining = delay.saturating_sub(waited.unwrap_or_default());
    if let Some((old, node)) = predecessor {
        let unreachable = if is_ready(&node) { "" } else { "unreachable " };
        explanation.summary = format!(
            "waiting for its predecessor {} to stop on {unreachable}node {}",
            old.id,
            naming::node_display_name(&node)
        );
        let remedy = "if that outlasts the stop grace period, restart the node or remove it";
        let help = format!("{remedy} (swarmctl node rm --force {})", node.id);
        explanation.help.push(help);
    } else if !remaining.is_zero() {
        explanation.summary = format!(
            "waiting for the restart delay of {}: {} s left",
            humantime::format_duration(delay),
            remaining.as_secs() + 1 // Rounded up.
        );
    } else {
        explanation.summary = "prepared and about to start".to_owned();
    }
    Ok(())
}

fn explain_starting(context: &ExplainContext<'_>, task: &Task, explanation: &mut TaskExplanation) {
    let message = task.status().message.as_str();
    let awaited = csi::diagnosis::awaited_volume(context.view, task);
    explanation.summary = match task::observed_state(task) {
        ASSIGNED if matches!(awaited, Ok(Some(_))) => format!(
            "node {} starts it once its volumes are attached",
            explanation.node_name
        ),
        ASSIGNED => format!("node {} has not accepted it yet", explanation.node_name),
        _ => format!("node {} is starting it: {message}", explanation.node_name),
    };
    let since = task::status_time(task);
    let time_in_state = since.and_then(|since| time::to_std(&time::between(&since, &context.now)));
    if time_in_state.is_some_and(|elapsed| elapsed >= SLOW_START_THRESHOLD) {
        let help = format!("check the log of node {}", explanation.node_name);
        explanation.help.push(help);
    }
    if task.status().state() == TaskState::Preparing && !task.volumes.is_empty() {
        explanation.help.push(format!(
            "if a cluster volume cannot be mounted, only `journalctl -u docker` on node {} says so",
            explanation.node_name
        ));
    }
}

fn explain_unreachable(node: Option<&Node>, explanation: &mut TaskExplanation) {
    let Some(node) = node else {
        explanation.summary = "its node was removed; it is being replaced".to_owned();
        return;
    };
    let name = naming::node_display_name(node);
    let state = if task::is_down(node) {
        "down"
    } else {
        "unreachable"
    };
    let message = match node.status().message.as_str() {
        "" => String::new(),
        message => format!(" ({message})"),
    };
    explanation.summary = format!("node {name} is {state}{message}: the task's state is unknown");
    explanation.help.push(format!(
        "restart node {name}, or remove it (swarmctl node rm --force {name})"
    ));
}

fn explain_stopping(task: &Task, node: Option<&Node>, explanation: &mut TaskExplanation) {
    explanation.summary = if task::has_stopped(task) {
        "stopped before it was assigned; waiting to be deleted".to_owned()
    } else if node.is_some_and(is_ready) {
        format!("node {} is stopping it", explanation.node_name)
    } else {
        "it should stop, but its node is unreachable".to_owned()
    };
}

fn explain_ended(
    context: &ExplainContext<'_>,
    task: &Task,
    explanation: &mut TaskExplanation,
) -> ControlResult<()> {
    if has_exited(task) && task::needs_repair(task, /* must_leave_node */ false) {
        explanation.summary = format!(
            "waiting to be restarted; {}",
            Failures::up_to_and_including(task)
        );
        return Ok(());
    }
    let mut summary = "terminated".to_owned();
    if !explanation.error.is_empty() {
        summary.push_str(&format!(": {}", explanation.error));
    }
    let others = other_tasks_in_slot(context, task)?.into_iter();
    let successor = others
        .filter(|other| task::is_runnable(other))
        .max_by_key(|other| task::creation_key(other));
    match successor {
        Some(successor) => {
            let state = state_name(task::observed_state(&successor));
            summary.push_str(&format!("; replaced by task {}: {state}", successor.id));
        }
        None => summary.push_str("; not replaced"),
    }
    if task::restart_condition(task) == RestartCondition::None {
        summary.push_str("; its restart condition is none");
    }
    explanation.summary = summary;
    Ok(())
}

/// Returns the earlier and later tasks of the same replica.
fn other_tasks_in_slot(context: &ExplainContext<'_>, task: &Task) -> ControlResult<Vec<Arc<Task>>> {
    let Some(service) = context.view.get::<Service>(&task.service_id)? else {
        return Ok(Vec::new());
    };
    let slot = SlotKey::of(task, &service);
    let mut others = slot.tasks(|by| context.view.find::<Task>(by))?;
    others.retain(|other| other.id != task.id);
    Ok(others)
}

fn state_name(state: i32) -> String {
    TaskState::try_from(state).map_or(state.to_string(), |state| state.as_str_name().to_owned())
}
