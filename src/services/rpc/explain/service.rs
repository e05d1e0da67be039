//! Explanation of a service, with tasks grouped by what they are waiting for.

use std::cmp::Reverse;

use super::ExplainContext;
use super::quoting::Quoting;
use super::task::explain as explain_task;
use crate::api::admin::{ExplainServiceResponse, ExplainUpdatesResponse, WaitingTasks};
use crate::api::naming::short_task_name;
use crate::api::task;
use crate::api::types::{Service, Task};
use crate::services::model::progress::Nodes;
use crate::services::model::remedy::TaskRemedy;
use crate::services::model::rollout::earlier::EarlierReplicas;
use crate::services::model::rollout::revoked::{removed_network, revoked_secret};
use crate::services::model::rollout::status::{show_if_stopped, state_name};
use crate::services::model::rollout::{
    dependencies, describe_skipped_nodes, has_unfinished_update, is_paused,
};
use crate::services::model::tasks::failures::{self, Failures};
use crate::services::model::tasks::history::has_exited;
use crate::services::model::workload::Workload;
use crate::services::rpc::control::ControlResult;
use crate::storage::By;

/// Maximum number of groups to explain. Each may require a scan of all nodes.
const GROUPS_MAX: usize = 10;
/// Maximum number of unfinished updates to explain in one response.
const UPDATES_MAX: usize = 50;

/// Explains each unfinished update, newest first, without the errors that may quote a spec.
pub(super) fn explain_updates(
    context: &ExplainContext<'_>,
) -> ControlResult<ExplainUpdatesResponse> {
    let mut services = Vec::new();
    context.view.each::<Service>(By::All, |service| {
        if has_unfinished_update(service) {
            services.push(service.clone());
        }
    })?;
    services.sort_by_key(|service| {
        let changed_at = service.meta().updated_at.unwrap_or_default();
        Reverse(changed_at.seconds)
    });

    let mut response = ExplainUpdatesResponse {
        services: Vec::new(),
        omitted: services.len().saturating_sub(UPDATES_MAX) as u64,
    };
    for service in services.iter().take(UPDATES_MAX) {
        let explanation = explain(context, service, Quoting::Redacted)?;
        response.services.push(explanation);
    }
    Ok(response)
}

/// Explains why a service does not run all its replicas, with one example per group of waiting
/// tasks.
pub(super) fn explain(
    context: &ExplainContext<'_>,
    service: &Service,
    quoting: Quoting,
) -> ControlResult<ExplainServiceResponse> {
    let mut shown = service.clone();
    show_if_stopped(&mut shown);
    let service = &shown;
    let nodes = Nodes::read(context.view)?;
    let (progress, scan) = context.progress(service, &nodes)?;
    let unfilled = progress.unfilled();

    let mut explanation = ExplainServiceResponse {
        service_id: service.id.clone(),
        name: service.spec().annotations().name.clone(),
        desired: progress.desired,
        running: progress.running,
        update_state: state_name(service).unwrap_or_default().to_owned(),
        update_message: quoting.update_message(service, scan.last_exit.as_deref()),
        unfilled,
        ..ExplainServiceResponse::default()
    };

    // Explain the slots that have no task at all.
    if unfilled > 0 && Workload::of(service).hold.is_some() {
        explanation.unfilled_reason =
            "they get tasks once the release command has succeeded".to_owned();
        if let Some(last) = &scan.ended
            && let Some(name) = revoked_secret(context.view, last.spec(), service.spec())?
        {
            explanation.unfilled_reason +=
                &format!(", because the earlier revision needs the removed secret {name}");
        } else if let Some(last) = &scan.ended
            && let Some(id) = removed_network(context.view, &last.spec().networks)?
        {
            explanation.unfilled_reason +=
                &format!(", because the earlier revision needs the removed network {id}");
        }
    } else if unfilled > 0 {
        explanation.unfilled_reason = unfilled_reason(scan.ended.as_deref(), quoting);
    }

    // Explain one task of each of the largest groups, and only count the rest.
    let mut groups = context.waits.groups(service, &nodes)?;
    groups.sort_by_key(|(size, example)| (Reverse(*size), example.slot, example.id.clone()));
    explanation.omitted = groups.iter().skip(GROUPS_MAX).map(|(tasks, _)| tasks).sum();
    for (tasks, example) in groups.into_iter().take(GROUPS_MAX) {
        explanation.waiting.push(WaitingTasks {
            tasks,
            example: Some(explain_task(context, &example, quoting)?),
        });
    }

    // Summarize, and append what concerns the whole service, starting with a pending release
    // command.
    explanation.summary = summary(service, &explanation, progress.completed);
    if let Some(wait) = context.waits.of_held(service)? {
        let wait = quoting.wait(wait);
        explanation.summary += &format!("; {}", wait.describe(1));
        if !task::is_serving(&wait.task) {
            let example = Some(explain_task(context, &wait.task, quoting)?);
            explanation.waiting.push(WaitingTasks { tasks: 1, example });
        }
    }

    let view = context.view;
    if let Some(earlier) = EarlierReplicas::read(view, service)? {
        explanation.summary += &format!("; still {earlier}");
    }
    let skipped = describe_skipped_nodes(view, service)?;
    if let Some(skipped) = skipped {
        explanation.summary += &format!("; the update {skipped}");
    }
    for ignored in dependencies::ignored(view, service)? {
        explanation.summary += &format!("; it {ignored}");
    }
    Ok(explanation)
}

fn unfilled_reason(ended: Option<&Task>, quoting: Quoting) -> String {
    let Some(last) = ended else {
        return "their tasks are being created".to_owned();
    };
    let cause = if failures::has_succeeded(last) {
        "has completed".to_owned()
    } else if has_exited(last) {
        quoting
            .failures(Failures::up_to_and_including(last))
            .to_string()
    } else {
        "was stopped".to_owned()
    };
    let remedy = TaskRemedy::for_engine_error(&last.status().err);
    let remedy = remedy.map_or(String::new(), |remedy| format!("; {remedy}"));
    format!(
        "their tasks have ended, and the restart policy does not replace them; {} {cause}{remedy}",
        short_task_name(last)
    )
}

fn describe_counts(
    service: &Service,
    explanation: &ExplainServiceResponse,
    completed: u64,
) -> String {
    let running = explanation.running;
    let desired = explanation.desired;
    if desired == 0 && task::is_global(service) && completed == 0 {
        "no active node satisfies its constraints and can run its image".to_owned()
    } else if task::is_job(service) {
        format!("{completed} tasks have completed and {running} are running")
    } else if desired == 0 {
        "no tasks are desired".to_owned()
    } else if running == desired {
        format!("all {desired} tasks are running")
    } else {
        format!("{running} of {desired} tasks are running")
    }
}

fn summary(service: &Service, explanation: &ExplainServiceResponse, completed: u64) -> String {
    let mut summary = if Workload::of(service).goal.has_tasks() {
        describe_counts(service, explanation, completed)
    } else {
        explanation.update_message.clone()
    };

    if is_paused(service) {
        summary.push_str("; its update is paused until the service is updated or rolled back");
    }
    if let Some(first) = explanation.waiting.first()
        && let Some(example) = &first.example
    {
        let noun = if first.tasks == 1 { "task" } else { "tasks" };
        summary.push_str(&format!("; {} {noun}: {}", first.tasks, example.summary));
    } else if explanation.unfilled > 0 {
        let unfilled = explanation.unfilled;
        let reason = &explanation.unfilled_reason;
        let noun = if unfilled == 1 { "replica" } else { "replicas" };
        summary += &format!("; {unfilled} {noun}: {reason}");
    }
    summary
}
