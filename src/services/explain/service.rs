//! Explanation of a service, with tasks grouped by what they are waiting for.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::ExplainContext;
use super::task::{Stage, explain as explain_task};
use crate::api::admin::{ExplainServiceResponse, WaitingTasks};
use crate::api::failures::{self, Failures};
use crate::api::naming::short_task_name;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Node, Service, Task};
use crate::services::control::ControlResult;
use crate::services::orchestrator::eligibility::NodeRequirements;
use crate::services::orchestrator::history::has_exited;
use crate::services::orchestrator::task::{self, REMOVE, SlotKey};
use crate::services::orchestrator::updater::{describe_skipped_nodes, is_paused};
use crate::storage::By;

/// Maximum number of groups to explain. Each may require a scan of all nodes.
const GROUPS_MAX: usize = 10;

/// The stage, observed state, error, spec version and node ID that a group's tasks share. The node
/// ID is empty unless the node is unreachable.
type GroupKey = (Stage, i32, String, Option<u64>, String);

/// The result of scanning a service's tasks.
#[derive(Default)]
struct TaskScan {
    /// Slots with a task that is running or has yet to run.
    active: HashSet<SlotKey>,
    running: HashSet<SlotKey>,
    /// Slots with a job task that has completed.
    completed: HashSet<SlotKey>,
    /// Each group of waiting tasks: its size, and its task with the lowest slot as an example.
    waiting: HashMap<GroupKey, (u64, Arc<Task>)>,
    /// The last task of each slot that is neither active nor completed.
    ended: HashMap<SlotKey, Arc<Task>>,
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
        desired: scan.active.len() as u64 + unfilled,
        running: scan.running.len() as u64,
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
    let mut groups: Vec<(u64, Arc<Task>)> = scan.waiting.into_values().collect();
    groups.sort_by(|(a, task_a), (b, task_b)| {
        (Reverse(a), task_a.slot, &task_a.id).cmp(&(Reverse(b), task_b.slot, &task_b.id))
    });
    explanation.omitted = groups.iter().skip(GROUPS_MAX).map(|(tasks, _)| tasks).sum();
    for (tasks, example) in groups.into_iter().take(GROUPS_MAX) {
        explanation.waiting.push(WaitingTasks {
            tasks,
            example: Some(explain_task(context, &example)?),
        });
    }
    explanation.summary = summary(service, &explanation, scan.completed.len());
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
        Some(Mode::ReplicatedJob(_)) => scan.ended.len() as u64,
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => {
            let requirements = NodeRequirements::of(service);
            let filled_slots = scan.active.union(&scan.completed);
            let filled: HashSet<&String> = filled_slots.map(|slot| &slot.node_id).collect();
            let mut nodes = context.view.find::<Node>(By::All)?;
            nodes.retain(|node| requirements.can_create_on(node) && !filled.contains(&node.id));
            nodes.len() as u64
        }
        _ => task::replicas(service).saturating_sub(scan.active.len() as u64),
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
            scan.completed.insert(slot);
        } else if task::is_runnable(task) {
            scan.active.insert(slot);
            runnable.push(Arc::clone(task));
        } else if task::is_terminal(task) {
            let last = scan.ended.entry(slot).or_insert_with(|| Arc::clone(task));
            if task::slot_order_key(last) < task::slot_order_key(task) {
                *last = Arc::clone(task);
            }
        }
    })?;
    scan.ended
        .retain(|slot, _| !scan.active.contains(slot) && !scan.completed.contains(slot));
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
    fn add_runnable(&mut self, service: &Service, task: &Arc<Task>, node: Option<&Node>) {
        let stage = Stage::of(task, node);
        if stage == Stage::Running {
            self.running.insert(SlotKey::of(task, service));
            return;
        }
        let unreachable_node = match stage {
            Stage::UnreachableNode => task.node_id.clone(),
            _ => String::new(),
        };
        let key = (
            stage,
            task::observed_state(task),
            Failures::before_unstarted(task)
                .map_or_else(|| failures::cause(task), |failures| failures.error),
            task.spec_version.map(|version| version.index),
            unreachable_node,
        );
        let group = self.waiting.entry(key);
        let (tasks, first) = group.or_insert_with(|| (0, Arc::clone(task)));
        *tasks += 1;
        if task.slot < first.slot {
            *first = Arc::clone(task);
        }
    }
}

fn unfilled_reason(scan: &TaskScan) -> String {
    let ended = scan.ended.values();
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
        summary += &format!("; {unfilled} replicas: {reason}");
    }
    summary
}
