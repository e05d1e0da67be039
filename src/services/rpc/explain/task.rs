//! Explanation of a single task: its stage, what it is waiting for and what the user can do.

use std::sync::Arc;

use super::ExplainContext;
use super::quoting::Quoting;
use crate::api::admin::TaskExplanation;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Node, Task, TaskState};
use crate::api::{naming, task};
use crate::services::model::facts::{StopKind, TaskFacts};
use crate::services::model::filters::text;
use crate::services::model::remedy::{Remedy, TaskRemedy};
use crate::services::model::slot::Slot;
use crate::services::model::tasks::failures::{self, Failures};
use crate::services::model::tasks::history::has_exited;
use crate::services::model::tasks::lifecycle::needs_restart;
use crate::services::model::volumes::decision::Decision;
use crate::services::model::volumes::loader::node_names;
use crate::services::model::wait::{Stage, Wait};
use crate::services::rpc::control::ControlResult;

/// Explains one task. For a pending task, evaluates every node once.
pub(super) fn explain(
    context: &ExplainContext<'_>,
    task: &Arc<Task>,
    quoting: Quoting,
) -> ControlResult<TaskExplanation> {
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
        error: quoting.error(failures::cause(task)),
        ..TaskExplanation::default()
    };

    let wait = context.waits.of(task)?.map(|wait| quoting.wait(wait));
    match (&wait, stage) {
        (_, Stage::Ended) => explain_ended(context, task, quoting, &mut explanation)?,
        (Some(wait), _) => explain_wait(context, wait, &mut explanation)?,
        (None, Stage::Stopping) => explain_stopping(task, node, &mut explanation),
        (None, _) => explanation.summary = "running".to_owned(),
    }

    // Mention what ties the task to a node, unless the wait has already said so.
    let decision = context.scheduler.decide(task);
    if !matches!(stage, Stage::Stopping | Stage::Ended)
        && !matches!(decision, Decision::Anywhere { .. })
        && !wait.is_some_and(|wait| wait.is_for_data())
    {
        explanation.summary += &format!("; it {decision}");
    }

    // In a crash loop, the useful error is that of the previous task. Suggest a remedy if the error
    // is a known one.
    let mut engine_error = (stage == Stage::Ended).then(|| explanation.error.clone());
    if let Some(failures) = Failures::of_predecessors_until_running(task) {
        let failures = quoting.failures(failures);
        explanation.summary += &format!("; {failures}");
        let help = format!("swarmctl service logs {}", task.service_annotations().name);
        explanation.help.push(help);
        engine_error = Some(failures.error);
    }
    if task::is_failing_to_prepare(task.status()) {
        explanation.summary += &format!("; its node reports: {}", explanation.error);
        engine_error = Some(explanation.error.clone());
    }
    if let Some(remedy) = engine_error.and_then(|error| TaskRemedy::for_engine_error(&error)) {
        explanation.help.push(remedy.to_string());
    }

    if let Some(detail) = TaskFacts::stop_detail(task)
        && TaskFacts::stop(task) != Some(StopKind::Terminated)
    {
        explanation.summary += &format!("; stopped because {detail}");
    }
    Ok(explanation)
}

fn explain_wait(
    context: &ExplainContext<'_>,
    wait: &Wait,
    explanation: &mut TaskExplanation,
) -> ControlResult<()> {
    explanation.summary = wait.to_string();
    if let Some(survey) = &wait.survey {
        explanation.nodes = survey.nodes;
        explanation.suitable_nodes = survey.suitable;
        explanation.rejections = text::rejections(&survey.rejections, wait.task.spec());
    }

    // Leave out the remedy that only says to run this very command.
    let service = wait.task.service_annotations().name.clone();
    let this_command = Remedy::Explain { service };
    let names = node_names(context.view)?;
    let remedies = wait
        .remedies
        .iter()
        .filter(|remedy| **remedy != this_command);
    explanation.help = remedies.map(|remedy| remedy.text(&names)).collect();
    Ok(())
}

fn explain_stopping(task: &Task, node: Option<&Node>, explanation: &mut TaskExplanation) {
    explanation.summary = if task::has_stopped(task) {
        "stopped before it was assigned; waiting to be deleted".to_owned()
    } else if node.is_some_and(task::is_ready) {
        format!("node {} is stopping it", explanation.node_name)
    } else {
        "it should stop, but its node is unreachable".to_owned()
    };
}

fn explain_ended(
    context: &ExplainContext<'_>,
    task: &Task,
    quoting: Quoting,
    explanation: &mut TaskExplanation,
) -> ControlResult<()> {
    if has_exited(task) && needs_restart(task, /* must_leave_node */ false) {
        explanation.summary = format!(
            "waiting to be restarted; {}",
            quoting.failures(Failures::up_to_and_including(task))
        );
        return Ok(());
    }

    let mut summary = "terminated".to_owned();
    if !explanation.error.is_empty() {
        summary.push_str(&format!(": {}", explanation.error));
    }

    // Point to the newest runnable task in the slot, which has taken this one's place.
    let slot = Slot::of(context.view, task)?;
    let successor = slot
        .iter()
        .flat_map(Slot::runnable)
        .filter(|other| other.id != task.id)
        .max_by_key(|other| task::creation_key(other));
    match successor {
        Some(successor) => {
            let state = state_name(task::observed_state(successor));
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

fn state_name(state: i32) -> String {
    TaskState::try_from(state).map_or(state.to_string(), |state| state.as_str_name().to_owned())
}
