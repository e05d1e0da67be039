//! Explanation of a service, with tasks grouped by what they are waiting for.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::ExplainContext;
use super::task::{self as one, Stage};
use crate::api::admin::{ExplainServiceResponse, WaitingTasks};
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Node, Service, Task};
use crate::services::control::ControlResult;
use crate::services::orchestrator::task::{self, COMPLETE};
use crate::storage::By;

/// Maximum number of groups to explain. Each may require a scan of all nodes.
const GROUPS_MAX: usize = 10;

/// Stage, state, error, spec version and, if it is unreachable, the node.
type GroupKey = (Stage, i32, String, Option<u64>, String);

/// The result of scanning a service's tasks.
#[derive(Default)]
struct TaskScan {
    desired: u64,
    running: u64,
    slots: BTreeSet<u64>,
    /// Size and first task of each group of waiting tasks.
    waiting: HashMap<GroupKey, (u64, Arc<Task>)>,
    /// The task that ended last.
    ended: Option<Arc<Task>>,
}

pub(super) fn explain(
    context: &ExplainContext<'_>,
    service: &Service,
) -> ControlResult<ExplainServiceResponse> {
    let scan = scan(context, service)?;
    let missing = task::replicas(service).saturating_sub(scan.slots.len() as u64);
    let update = service.update_status.clone().unwrap_or_default();
    let spec = service.spec.as_ref();
    let annotations = spec.and_then(|spec| spec.annotations.as_ref());
    let mut explanation = ExplainServiceResponse {
        service_id: service.id.clone(),
        name: annotations.map_or(String::new(), |annotations| annotations.name.clone()),
        desired: scan.desired + missing,
        running: scan.running,
        update_state: match update.state() {
            UpdateState::Unknown => String::new(),
            state => state.as_str_name().to_owned(),
        },
        update_message: update.message,
        unfilled: missing,
        ..ExplainServiceResponse::default()
    };
    if missing > 0 {
        explanation.unfilled_reason = unfilled_reason(scan.ended.as_deref());
    }
    let mut groups: Vec<(u64, Arc<Task>)> = scan.waiting.into_values().collect();
    groups.sort_by(|(a, task_a), (b, task_b)| {
        (Reverse(a), task_a.slot, &task_a.id).cmp(&(Reverse(b), task_b.slot, &task_b.id))
    });
    explanation.omitted = groups.iter().skip(GROUPS_MAX).map(|(tasks, _)| tasks).sum();
    for (tasks, example) in groups.into_iter().take(GROUPS_MAX) {
        explanation.waiting.push(WaitingTasks {
            tasks,
            example: Some(one::explain(context, &example)?),
        });
    }
    explanation.summary = summary(&explanation, update.state);
    Ok(explanation)
}

fn scan(context: &ExplainContext<'_>, service: &Service) -> ControlResult<TaskScan> {
    let mut tasks = Vec::new();
    let mut ended: Option<Arc<Task>> = None;
    let by = By::ServiceId(service.id.clone());
    context.view.each::<Task>(by, |task| {
        // Of the stopped tasks, only the most recent one is relevant.
        if task.desired_state <= COMPLETE {
            tasks.push(Arc::clone(task));
        } else if task::is_terminal(task)
            && ended
                .as_ref()
                .is_none_or(|last| task::age(last) < task::age(task))
        {
            ended = Some(Arc::clone(task));
        }
    })?;
    let mut scan = TaskScan {
        ended,
        ..TaskScan::default()
    };
    let mut nodes: HashMap<&str, Option<Arc<Node>>> = HashMap::new();
    for task in &tasks {
        let node = match nodes.get(task.node_id.as_str()) {
            Some(node) => node.clone(),
            None if task.node_id.is_empty() => None,
            None => {
                let node = context.view.get::<Node>(&task.node_id)?;
                nodes.insert(&task.node_id, node.clone());
                node
            }
        };
        scan.slots.insert(task.slot);
        scan.note(task, node.as_deref());
    }
    Ok(scan)
}

impl TaskScan {
    fn note(&mut self, task: &Arc<Task>, node: Option<&Node>) {
        let stage = Stage::of(task, node);
        if stage == Stage::Ended {
            // A completed job task, or one that is about to be replaced.
            return;
        }
        self.desired += 1;
        if stage == Stage::Running {
            self.running += 1;
            return;
        }
        let silent = match stage {
            Stage::UnreachableNode => task.node_id.clone(),
            _ => String::new(),
        };
        let key = (
            stage,
            task::observed(task),
            one::error_of(task),
            task.spec_version.map(|version| version.index),
            silent,
        );
        let group = self.waiting.entry(key);
        let (tasks, first) = group.or_insert_with(|| (0, Arc::clone(task)));
        *tasks += 1;
        if task.slot < first.slot {
            *first = Arc::clone(task);
        }
    }
}

fn unfilled_reason(ended: Option<&Task>) -> String {
    let Some(ended) = ended else {
        return "their tasks are being created".to_owned();
    };
    let error = match one::error_of(ended) {
        none if none.is_empty() => String::new(),
        error => format!(": {error}"),
    };
    format!(
        "their tasks have ended, and the restart policy does not replace them; the last one was {}{error}",
        ended.id
    )
}

fn summary(explanation: &ExplainServiceResponse, update: i32) -> String {
    let mut summary = match (explanation.running, explanation.desired) {
        (_, 0) => "no tasks are desired".to_owned(),
        (running, desired) if running == desired => format!("all {desired} tasks are running"),
        (running, desired) => format!("{running} of {desired} tasks are running"),
    };
    let stopped = [UpdateState::Paused, UpdateState::RollbackPaused].map(|state| state as i32);
    if stopped.contains(&update) {
        summary.push_str("; its update is paused until the service is updated or rolled back");
    }
    if let Some(first) = explanation.waiting.first()
        && let Some(example) = &first.example
    {
        let what = if first.tasks == 1 { "task" } else { "tasks" };
        summary.push_str(&format!("; {} {what}: {}", first.tasks, example.summary));
    } else if explanation.unfilled > 0 {
        summary.push_str(&format!(
            "; {} replicas: {}",
            explanation.unfilled, explanation.unfilled_reason
        ));
    }
    summary
}
