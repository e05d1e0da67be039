//! What keeps the tasks of a service from running. Tasks that wait for the same are told together.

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

/// Groups that are explained: each may mean a look at every node.
const GROUPS_MAX: usize = 10;

/// What tasks have in common that wait for the same: stage, state, last error, version of the service, and
/// the node if that is silent.
type GroupKey = (Stage, i32, String, Option<u64>, String);

/// What is learnt in one walk over a service's tasks.
#[derive(Default)]
struct Walk {
    desired: u64,
    running: u64,
    slots: BTreeSet<u64>,
    /// Tasks that wait: their number, and the first of them.
    waiting: HashMap<GroupKey, (u64, Arc<Task>)>,
    /// The task that ended last.
    ended: Option<Arc<Task>>,
}

pub(super) fn explain(
    ground: &ExplainContext<'_>,
    service: &Service,
) -> ControlResult<ExplainServiceResponse> {
    let walk = walk(ground, service)?;
    let missing = task::replicas(service).saturating_sub(walk.slots.len() as u64);
    let update = service.update_status.clone().unwrap_or_default();
    let spec = service.spec.as_ref();
    let annotations = spec.and_then(|spec| spec.annotations.as_ref());
    let mut told = ExplainServiceResponse {
        service_id: service.id.clone(),
        name: annotations.map_or(String::new(), |annotations| annotations.name.clone()),
        desired: walk.desired + missing,
        running: walk.running,
        update_state: match update.state() {
            UpdateState::Unknown => String::new(),
            state => state.as_str_name().to_owned(),
        },
        update_message: update.message,
        unfilled: missing,
        ..ExplainServiceResponse::default()
    };
    if missing > 0 {
        told.unfilled_reason = unfilled_reason(walk.ended.as_deref());
    }
    let mut groups: Vec<(u64, Arc<Task>)> = walk.waiting.into_values().collect();
    groups.sort_by(|(a, task_a), (b, task_b)| {
        (Reverse(a), task_a.slot, &task_a.id).cmp(&(Reverse(b), task_b.slot, &task_b.id))
    });
    told.omitted = groups.iter().skip(GROUPS_MAX).map(|(tasks, _)| tasks).sum();
    for (tasks, example) in groups.into_iter().take(GROUPS_MAX) {
        told.waiting.push(WaitingTasks {
            tasks,
            example: Some(one::explain(ground, &example)?),
        });
    }
    told.summary = summary(&told, update.state);
    Ok(told)
}

fn walk(ground: &ExplainContext<'_>, service: &Service) -> ControlResult<Walk> {
    let mut tasks = Vec::new();
    let mut ended: Option<Arc<Task>> = None;
    let by = By::ServiceId(service.id.clone());
    ground.view.each::<Task>(by, |task| {
        // What the managers want is there for a reason; the rest is history, of which the end counts.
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
    let mut walk = Walk {
        ended,
        ..Walk::default()
    };
    let mut nodes: HashMap<&str, Option<Arc<Node>>> = HashMap::new();
    for task in &tasks {
        let node = match nodes.get(task.node_id.as_str()) {
            Some(node) => node.clone(),
            None if task.node_id.is_empty() => None,
            None => {
                let node = ground.view.get::<Node>(&task.node_id)?;
                nodes.insert(&task.node_id, node.clone());
                node
            }
        };
        walk.slots.insert(task.slot);
        walk.note(task, node.as_deref());
    }
    Ok(walk)
}

impl Walk {
    fn note(&mut self, task: &Arc<Task>, node: Option<&Node>) {
        let stage = Stage::of(task, node);
        if stage == Stage::Ended {
            // Of a job and complete, or replaced in a moment.
            return;
        }
        self.desired += 1;
        if stage == Stage::Running {
            self.running += 1;
            return;
        }
        let silent = match stage {
            Stage::SilentNode => task.node_id.clone(),
            _ => String::new(),
        };
        let likeness = (
            stage,
            task::observed(task),
            one::error_of(task),
            task.spec_version.map(|version| version.index),
            silent,
        );
        let group = self.waiting.entry(likeness);
        let (tasks, first) = group.or_insert_with(|| (0, Arc::clone(task)));
        *tasks += 1;
        if task.slot < first.slot {
            *first = Arc::clone(task);
        }
    }
}

fn unfilled_reason(ended: Option<&Task>) -> String {
    let Some(ended) = ended else {
        return "their tasks are created in a moment".to_owned();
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

fn summary(told: &ExplainServiceResponse, update: i32) -> String {
    let mut summary = match (told.running, told.desired) {
        (_, 0) => "no task is wanted".to_owned(),
        (running, desired) if running == desired => format!("all {desired} tasks run"),
        (running, desired) => format!("{running} of {desired} tasks run"),
    };
    let stopped = [UpdateState::Paused, UpdateState::RollbackPaused].map(|state| state as i32);
    if stopped.contains(&update) {
        summary.push_str("; its update has stopped, and goes on when the service is changed again");
    }
    if let Some(first) = told.waiting.first()
        && let Some(example) = &first.example
    {
        let what = if first.tasks == 1 { "task" } else { "tasks" };
        summary.push_str(&format!("; {} {what}: {}", first.tasks, example.summary));
    } else if told.unfilled > 0 {
        summary.push_str(&format!(
            "; {} replicas: {}",
            told.unfilled, told.unfilled_reason
        ));
    }
    summary
}
