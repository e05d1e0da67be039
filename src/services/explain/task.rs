//! What one task waits for.

use std::sync::Arc;
use std::time::Duration;

use super::{ExplainContext, not_leading, text};
use crate::api::admin::TaskExplanation;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::task_status::RuntimeStatus;
use crate::api::types::{Node, Service, Task, TaskSpec, TaskState, node_status};
use crate::api::{naming, time};
use crate::services::allocator;
use crate::services::control::ControlResult;

use crate::services::orchestrator::stop::{StopReason, reason_of};
use crate::services::orchestrator::task::{
    self, ASSIGNED, COMPLETE, NEW, PENDING, READY, RUNNING, SlotKey,
};

use crate::services::scheduler::requirements::Requirements;

/// How long a node may take for a step before it is worth a look.
const STEP_IS_LONG: Duration = Duration::from_secs(60);

/// Where a task stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    /// It needs something that its service has to be given first.
    Allocation,
    /// It needs a node.
    Scheduling,
    /// It is a replacement whose time has not come.
    StartDelay,
    /// Its node works on it.
    Node,
    /// Its node is not heard from.
    SilentNode,
    Running,
    Stopping,
    Ended,
}

impl Stage {
    pub(super) fn of(task: &Task, node: Option<&Node>) -> Stage {
        let state = task::observed(task);
        if task::is_terminal(task) {
            return Stage::Ended;
        }
        if task.desired_state > COMPLETE {
            return Stage::Stopping;
        }
        match state {
            NEW => Stage::Allocation,
            PENDING => Stage::Scheduling,
            _ if !node.is_some_and(is_heard) => Stage::SilentNode,
            RUNNING => Stage::Running,
            _ if task.desired_state == READY => Stage::StartDelay,
            _ => Stage::Node,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Stage::Allocation => "allocation",
            Stage::Scheduling => "scheduling",
            Stage::StartDelay => "start delay",
            Stage::Node => "node",
            Stage::SilentNode => "silent node",
            Stage::Running => "running",
            Stage::Stopping => "stopping",
            Stage::Ended => "ended",
        }
    }
}

fn is_heard(node: &Node) -> bool {
    let state = node.status.as_ref().map(|status| status.state);
    state == Some(node_status::State::Ready as i32)
}

/// Explains one task. Asks every node once if the task has none.
pub(super) fn explain(ground: &ExplainContext<'_>, task: &Task) -> ControlResult<TaskExplanation> {
    let node = match task.node_id.as_str() {
        "" => None,
        id => ground.view.get::<Node>(id)?,
    };
    let node = node.as_deref();
    let stage = Stage::of(task, node);
    let mut told = TaskExplanation {
        task_id: task.id.clone(),
        name: naming::short_task_name(task),
        state: state_name(task::observed(task)),
        desired_state: state_name(task.desired_state),
        stage: stage.name().to_owned(),
        since_unix_seconds: task::status_time(task).map_or(0, |time| time.seconds),
        node_id: task.node_id.clone(),
        node_name: node.map_or(String::new(), text::name),
        error: error_of(task),
        ..TaskExplanation::default()
    };
    match stage {
        Stage::Allocation => explain_allocation(ground, task, &mut told)?,
        Stage::Scheduling => explain_scheduling(ground, task, &mut told)?,
        Stage::StartDelay => explain_delay(ground, task, &mut told)?,
        Stage::Node => explain_node(ground, task, &mut told),
        Stage::SilentNode => explain_silence(node, &mut told),
        Stage::Running => told.summary = "it runs".to_owned(),
        Stage::Stopping => explain_stop(task, node, &mut told),
        Stage::Ended => explain_end(ground, task, &mut told)?,
    }
    if let Some((reason, detail)) = reason_of(task)
        && reason != StopReason::Ended.reason()
    {
        told.summary
            .push_str(&format!("; it had to stop because {detail}"));
    }
    Ok(told)
}

fn explain_allocation(
    ground: &ExplainContext<'_>,
    task: &Task,
    told: &mut TaskExplanation,
) -> ControlResult<()> {
    let service_id = &task.service_id;
    if !service_id.is_empty() && ground.view.get::<Service>(service_id)?.is_none() {
        told.summary = "its service does not exist".to_owned();
    } else if told.error.is_empty() {
        told.summary = "waiting for the allocator".to_owned();
    } else {
        told.summary = format!("allocation failed: {}", told.error);
        told.help.push(allocator::remedy(&told.error).to_owned());
    }
    Ok(())
}

fn explain_scheduling(
    ground: &ExplainContext<'_>,
    task: &Task,
    told: &mut TaskExplanation,
) -> ControlResult<()> {
    let requirements = Requirements::of(task);
    let own_node = Some(task.node_id.as_str()).filter(|id| !id.is_empty());
    let survey = ground
        .scheduler
        .survey(&task.service_id, &requirements, own_node)
        .ok_or_else(not_leading)?;
    let none = TaskSpec::default();
    let spec = task.spec.as_ref().unwrap_or(&none);
    told.nodes = survey.nodes;
    told.suitable_nodes = survey.suitable;
    told.refusals = text::refusals(&survey.refusals, spec);
    let reasons = text::reasons(&survey.refusals, spec);
    told.summary = match (own_node, survey.suitable) {
        (Some(_), 0) if survey.nodes == 0 => "its node is gone".to_owned(),
        (Some(_), 0) => {
            let refusals = survey.refusals.iter();
            let reason: String = refusals
                .map(|refusal| text::reason(refusal, spec))
                .collect();
            format!("its node cannot take it: {reason}")
        }
        (Some(_), _) => "its node can take it; it is confirmed there in a moment".to_owned(),
        (None, 0) if survey.nodes == 0 => "there are no nodes".to_owned(),
        (None, 0) => format!("no suitable node: {reasons}"),
        (None, suitable) => {
            let nodes = survey.nodes;
            format!("{suitable} of {nodes} nodes can take it; it is placed in a moment")
        }
    };
    if survey.suitable == 0 {
        told.help = text::help(&survey.refusals, spec);
    }
    Ok(())
}

fn explain_delay(
    ground: &ExplainContext<'_>,
    task: &Task,
    told: &mut TaskExplanation,
) -> ControlResult<()> {
    let predecessor = slot_mates(ground, task)?.into_iter().find(|other| {
        other.desired_state > COMPLETE && (ASSIGNED..=RUNNING).contains(&task::observed(other))
    });
    let delay = task::own_delay(task);
    let created = task.meta.as_ref().and_then(|meta| meta.created_at);
    let waited = created.and_then(|created| time::to_std(&time::between(&created, &ground.now)));
    let left = delay.saturating_sub(waited.unwrap_or_default());
    if !left.is_zero() {
        told.summary = format!(
            "it takes the place of a task that has ended, and starts {} after it: in {} s",
            humantime::format_duration(delay),
            left.as_secs() + 1
        );
        told.help
            .push("a shorter delay for the service (--restart-delay)".to_owned());
    } else if let Some(old) = predecessor {
        told.summary = format!("it waits for its predecessor {} to stop", old.id);
    } else {
        told.summary = "it is prepared and about to start".to_owned();
    }
    Ok(())
}

fn explain_node(ground: &ExplainContext<'_>, task: &Task, told: &mut TaskExplanation) {
    let message = task.status.as_ref().map_or("", |status| &status.message);
    told.summary = match task::observed(task) {
        ASSIGNED => format!("node {} has not taken it up yet", told.node_name),
        _ => format!("node {} is working on it: {message}", told.node_name),
    };
    let since = task::status_time(task);
    let since = since.and_then(|since| time::to_std(&time::between(&since, &ground.now)));
    if since.is_some_and(|since| since >= STEP_IS_LONG) {
        let name = &told.node_name;
        told.help
            .push(format!("the log of node {name} says what takes so long"));
    }
}

fn explain_silence(node: Option<&Node>, told: &mut TaskExplanation) {
    let Some(node) = node else {
        told.summary = "its node has been removed; it is replaced in a moment".to_owned();
        return;
    };
    let name = text::name(node);
    let status = node.status.clone().unwrap_or_default();
    let state = match task::is_down(node) {
        true => "down",
        false => "not heard from",
    };
    let message = match status.message.as_str() {
        "" => String::new(),
        message => format!(" ({message})"),
    };
    told.summary = format!("node {name} is {state}{message}: what the task does is not known");
    told.help.push(format!(
        "start node {name} again, or remove it for good (swarmctl node rm --force {name})"
    ));
}

fn explain_stop(task: &Task, node: Option<&Node>, told: &mut TaskExplanation) {
    told.summary = if task::is_inactive(task) {
        "nobody wants it any more, and no node has it; it is forgotten in a while".to_owned()
    } else if node.is_some_and(is_heard) {
        format!("it is to end; node {} is stopping it", told.node_name)
    } else {
        "it is to end, but its node is not heard from".to_owned()
    };
}

fn explain_end(
    ground: &ExplainContext<'_>,
    task: &Task,
    told: &mut TaskExplanation,
) -> ControlResult<()> {
    let mut summary = "it has ended".to_owned();
    if !told.error.is_empty() {
        summary.push_str(&format!(": {}", told.error));
    }
    let mates = slot_mates(ground, task)?.into_iter();
    let successor = mates
        .filter(|other| other.desired_state <= COMPLETE)
        .max_by_key(|other| task::creation(other));
    match successor {
        Some(successor) => {
            let state = state_name(task::observed(&successor));
            summary.push_str(&format!("; task {} has its place: {state}", successor.id));
        }
        None => summary.push_str("; nothing has taken its place"),
    }
    if task::restart_condition(task) == RestartCondition::None {
        summary.push_str("; its policy is never to restart");
    }
    told.summary = summary;
    Ok(())
}

/// The other tasks with the same place in the service: in its slot, or on its node. The first slot of a job has the
/// number 0, as have tasks that are there for a node.
fn slot_mates(ground: &ExplainContext<'_>, task: &Task) -> ControlResult<Vec<Arc<Task>>> {
    let Some(service) = ground.view.get::<Service>(&task.service_id)? else {
        return Ok(Vec::new());
    };
    let slot = SlotKey::of(task, &service);
    let mut mates = slot.tasks(|by| ground.view.find::<Task>(by))?;
    mates.retain(|other| other.id != task.id);
    Ok(mates)
}

/// What was said last of a task that does not run, with the exit code of its container.
pub(super) fn error_of(task: &Task) -> String {
    let Some(status) = &task.status else {
        return String::new();
    };
    match &status.runtime_status {
        Some(RuntimeStatus::Container(container))
            if container.exit_code != 0 && !status.err.contains("exit") =>
        {
            let text = format!("{} (exit code {})", status.err, container.exit_code);
            text.trim_start().to_owned()
        }
        _ => status.err.clone(),
    }
}

fn state_name(state: i32) -> String {
    TaskState::try_from(state).map_or_else(
        |_| state.to_string(),
        |state| state.as_str_name().to_owned(),
    )
}
