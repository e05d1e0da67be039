//! Explanation of a service, with tasks grouped by what they are waiting for.
//!
//! Counts are of *slots*: the replicas of a service, or the nodes of a global service.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::ExplainContext;
use super::task::{Stage, explain as explain_task};
use crate::api::admin::{ExplainServiceResponse, WaitingTasks};
use crate::api::failures::{self, Failures};
use crate::api::naming::short_task_name;
use crate::api::task::{self, REMOVE};
use crate::api::types::service_spec::Mode;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Node, Service, Task};
use crate::services::control::ControlResult;
use crate::services::orchestrator::eligibility::NodeRequirements;
use crate::services::orchestrator::history::has_exited;
use crate::services::orchestrator::lifecycle::SlotKey;
use crate::services::orchestrator::updater::{describe_skipped_nodes, is_paused};
use crate::storage::By;

/// Maximum number of groups to explain. Each may require a scan of all nodes.
const GROUPS_MAX: usize = 10;

/// The properties that the waiting tasks of one group share.
#[derive(PartialEq, Eq, Hash)]
struct GroupKey {
    stage: Stage,
    observed_state: i32,
    error: String,
    spec_version: Option<u64>,
    /// The ID of the tasks' node, if they are waiting for an unreachable one.
    unreachable_node: Option<String>,
}

/// The result of scanning a service's tasks.
#[derive(Default)]
struct TaskScan {
    /// Slots with a task that has not been told to stop, other than a completed job task.
    active_slots: HashSet<SlotKey>,
    running_slots: HashSet<SlotKey>,
    /// Slots with a job task that has completed.
    completed_slots: HashSet<SlotKey>,
    /// Each group of waiting tasks: its size, and its task with the lowest slot as an example.
    waiting_groups: HashMap<GroupKey, (u64, Arc<Task>)>,
    /// Slots that are neither active nor completed, each with its last terminal task.
    ended_slots: HashMap<SlotKey, Arc<Task>>,
}

pub(super) fn explain(
    context: &ExplainContext<'_>,
    service: &Service,
) -> ControlResult<ExplainServiceResponse> {
    let scan = scan(context, service)?;
    let unfilled = count_unfilled_slots(context, service, &scan)?;
    let update = service.update_status.clone().unwrap_or_default();

    let mut explanation = ExplainServiceResponse {
        service_id: service.id.clone(),
        name: service.spec().annotations().name.clone(),
        desired: scan.active_slots.len() as u64 + unfilled,
        running: scan.running_slots.len() as u64,
        update_state: match update.state() {
            UpdateState::Unknown => String::new(),
            state => state.as_str_name().to_owned(),
        },
        update_message: update.message,
        unfilled,
        ..ExplainServiceResponse::default()
    };
    if unfilled > 0 {
        explanation.unfilled_reason = unfilled_reason(&scan);
    }
    let mut groups: Vec<(u64, Arc<Task>)> = scan.waiting_groups.into_values().collect();
    groups.sort_by_key(|(size, example)| (Reverse(*size), example.slot, example.id.clone()));
    explanation.omitted = groups.iter().skip(GROUPS_MAX).map(|(tasks, _)| tasks).sum();
    for (tasks, example) in groups.into_iter().take(GROUPS_MAX) {
        explanation.waiting.push(WaitingTasks {
            tasks,
            example: Some(explain_task(context, &example)?),
        });
    }
    explanation.summary = summary(service, &explanation, scan.completed_slots.len());
    let view = context.view;
    let skipped = describe_skipped_nodes(service, |by| view.find(by), |id| view.get(id))?;
    if let Some(skipped) = skipped {
        explanation.summary += &format!("; the update {skipped}");
    }
    Ok(explanation)
}

/// Returns the number of slots that should have a task but have none.
fn count_unfilled_slots(
    context: &ExplainContext<'_>,
    service: &Service,
    scan: &TaskScan,
) -> ControlResult<u64> {
    Ok(match task::mode(service) {
        Some(Mode::ReplicatedJob(_)) => scan.ended_slots.len() as u64,
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => {
            let requirements = NodeRequirements::of(service);
            let filled_slots = scan.active_slots.union(&scan.completed_slots);
            let filled: HashSet<&String> = filled_slots.map(|slot| &slot.node_id).collect();
            let mut nodes = context.view.find::<Node>(By::All)?;
            nodes.retain(|node| requirements.can_create_on(node) && !filled.contains(&node.id));
            nodes.len() as u64
        }
        _ => task::replicas(service).saturating_sub(scan.active_slots.len() as u64),
    })
}

fn scan(context: &ExplainContext<'_>, service: &Service) -> ControlResult<TaskScan> {
    let mut scan = TaskScan::default();
    let mut runnable = Vec::new();
    let by = By::ServiceId(service.id.clone());
    context.view.each::<Task>(by, |task| {
        if task.desired_state >= REMOVE || task::is_stale_iteration(task, service) {
            return;
        }
        let slot = SlotKey::of(task, service);
        if task::is_completed_job_task(task) {
            scan.completed_slots.insert(slot);
        } else if task::is_runnable(task) {
            scan.active_slots.insert(slot);
            runnable.push(Arc::clone(task));
        } else if task::is_terminal(task) {
            let last = scan
                .ended_slots
                .entry(slot)
                .or_insert_with(|| Arc::clone(task));
            if task::slot_order_key(last) < task::slot_order_key(task) {
                *last = Arc::clone(task);
            }
        }
    })?;
    scan.ended_slots.retain(|slot, _| {
        !scan.active_slots.contains(slot) && !scan.completed_slots.contains(slot)
    });
    let mut nodes = HashMap::new();
    for task in &runnable {
        let node = match nodes.entry(&task.node_id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(context.view.get::<Node>(&task.node_id)?),
        };
        scan.add_runnable(service, task, node.as_deref());
    }
    Ok(scan)
}

impl TaskScan {
    /// Records a task that has not been told to stop as either running or waiting.
    fn add_runnable(&mut self, service: &Service, task: &Arc<Task>, node: Option<&Node>) {
        let stage = Stage::of(task, node);
        if stage == Stage::Running {
            self.running_slots.insert(SlotKey::of(task, service));
            return;
        }
        let earlier_failures = Failures::of_predecessors_until_running(task);
        let key = GroupKey {
            stage,
            observed_state: task::observed_state(task),
            error: earlier_failures.map_or_else(|| failures::cause(task), |earlier| earlier.error),
            spec_version: task.spec_version.map(|version| version.index),
            unreachable_node: (stage == Stage::UnreachableNode).then(|| task.node_id.clone()),
        };
        let group = self.waiting_groups.entry(key);
        let (size, example) = group.or_insert_with(|| (0, Arc::clone(task)));
        *size += 1;
        if task.slot < example.slot {
            *example = Arc::clone(task);
        }
    }
}

fn unfilled_reason(scan: &TaskScan) -> String {
    let ended = scan.ended_slots.values();
    let Some(last) = ended.max_by_key(|task| task::status_time_key(task)) else {
        return "their tasks are being created".to_owned();
    };
    let cause = if has_exited(last) {
        Failures::up_to_and_including(last).to_string()
    } else {
        "was stopped".to_owned()
    };
    format!(
        "their tasks have ended, and the restart policy does not replace them; {} {cause}",
        short_task_name(last)
    )
}

fn summary(service: &Service, explanation: &ExplainServiceResponse, completed: usize) -> String {
    let mut summary = match (explanation.running, explanation.desired) {
        (_, 0) if task::is_global(service) && completed == 0 => {
            "no active node satisfies its constraints and can run its image".to_owned()
        }
        (running, _) if task::is_job(service) => {
            format!("{completed} tasks have completed and {running} are running")
        }
        (_, 0) => "no tasks are desired".to_owned(),
        (running, desired) if running == desired => format!("all {desired} tasks are running"),
        (running, desired) => format!("{running} of {desired} tasks are running"),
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
        let (unfilled, reason) = (explanation.unfilled, &explanation.unfilled_reason);
        let noun = if unfilled == 1 { "replica" } else { "replicas" };
        summary += &format!("; {unfilled} {noun}: {reason}");
    }
    summary
}
