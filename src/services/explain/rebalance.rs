//! Using nodes evenly: what would have to move, and the first steps.
//!
//! Each call plans anew from what is stored and begins no more than may be under way together. Nothing is remembered
//! between two calls, so whoever asks for the whole may ask any leader for the rest. Never begins
//! anything for a service whose update is under way or paused, nor anything by itself.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::{ExplainContext, not_leading, text};
use crate::api::admin::{PlannedMove, RebalanceRequest, RebalanceResponse};
use crate::api::naming::short_task_name;
use crate::api::time;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::{Node, Service, Task, UpdateConfig};
use crate::services::control::{ControlError, ControlResult};
use crate::services::leader::reconcile::each_in_batches;
use crate::services::orchestrator::rebalance;
use crate::services::orchestrator::task::{self, RUNNING, TaskMaker};
use crate::services::orchestrator::updater::is_busy;
use crate::services::scheduler::rebalance::{Movable, Move};
use crate::storage::{By, Store};

/// Moves that are planned at a time.
const MOVES_MAX: usize = 1_000;

/// Services that are named in notes.
const NOTES_MAX: usize = 20;

/// What is to be begun.
pub(super) struct Beginnings {
    steps: Vec<Step>,
    maker: TaskMaker,
}

struct Step {
    task_id: String,
    stop_first: bool,
}

impl AsRef<str> for Step {
    fn as_ref(&self) -> &str {
        &self.task_id
    }
}

/// A service, and what one look at its tasks has shown.
struct Candidate {
    service: Arc<Service>,
    /// Tasks that are meant to run and do not.
    waiting: u64,
    /// Moves that are under way.
    moving: u64,
}

impl Candidate {
    fn config(&self) -> Option<UpdateConfig> {
        self.service.spec.as_ref().and_then(|spec| spec.update)
    }

    /// How many moves of the service may be begun now. Its update configuration counts if it has one.
    fn room(&self) -> u64 {
        match self.config().map(|config| config.parallelism) {
            None | Some(0) => u64::MAX,
            Some(parallelism) => parallelism.saturating_sub(self.waiting.max(self.moving)),
        }
    }

    fn stops_first(&self) -> bool {
        self.config()
            .is_some_and(|config| config.order() == UpdateOrder::StopFirst)
    }
}

/// Plans, and picks what may be begun now.
pub(super) fn plan(
    ground: &ExplainContext<'_>,
    request: &RebalanceRequest,
) -> ControlResult<(RebalanceResponse, Beginnings)> {
    let mut answer = RebalanceResponse::default();
    let mut candidates: BTreeMap<String, Candidate> = BTreeMap::new();
    let mut movable = Vec::new();
    for service in services(ground, &request.service_ids)? {
        if let Some(reason) = unfit(&service) {
            if answer.notes.len() < NOTES_MAX {
                let name = text::service_name(&service);
                answer.notes.push(format!("{name} is left out: {reason}"));
            }
            continue;
        }
        let (candidate, tasks) = survey(ground, service)?;
        answer.in_progress += candidate.moving;
        movable.extend(tasks);
        candidates.insert(candidate.service.id.clone(), candidate);
    }
    let moves = ground.scheduler.rebalance(movable, MOVES_MAX);
    let moves = moves.ok_or_else(not_leading)?;

    let parallelism = u64::from(request.parallelism_max.max(1));
    let mut room = parallelism.saturating_sub(answer.in_progress);
    let mut started: BTreeMap<String, u64> = BTreeMap::new();
    let mut steps = Vec::new();
    for one in moves {
        let Some(task) = ground.view.get::<Task>(&one.task_id)? else {
            continue;
        };
        let Some(candidate) = candidates.get(&task.service_id) else {
            continue;
        };
        let delay = candidate.config().and_then(|config| config.delay);
        let delay = time::to_std_or_zero(delay.as_ref()).as_millis();
        let delay = u64::try_from(delay).unwrap_or(u64::MAX);
        answer.delay_milliseconds = answer.delay_milliseconds.max(delay);
        let of_service = started.entry(task.service_id.clone()).or_default();
        if candidate.waiting > candidate.moving && candidate.room() == 0 && *of_service == 0 {
            *of_service = 1;
            let name = text::service_name(&candidate.service);
            let waiting = candidate.waiting;
            let note = format!("{name} has to wait: {waiting} of its tasks do not run");
            answer.notes.push(note);
        } else if !request.dry_run && room > 0 && *of_service < candidate.room() {
            room -= 1;
            *of_service += 1;
            steps.push(Step {
                task_id: task.id.clone(),
                stop_first: candidate.stops_first(),
            });
        }
        answer.moves.push(shown(ground, &task, &one)?);
    }
    let maker = ground.maker()?;
    Ok((answer, Beginnings { steps, maker }))
}

/// Begins the first moves. Returns the tasks that move: what has changed meanwhile is left alone.
pub(super) async fn begin(store: &Store, beginnings: Beginnings) -> ControlResult<HashSet<String>> {
    let maker = beginnings.maker;
    let done = each_in_batches(store, beginnings.steps, "move a task", |tx, step: &Step| {
        rebalance::begin(tx, &step.task_id, step.stop_first, &maker)
    })
    .await?;
    let started = done
        .into_iter()
        .filter(|(_, started)| *started == Some(true));
    Ok(started.map(|(step, _)| step.task_id).collect())
}

fn services(ground: &ExplainContext<'_>, ids: &[String]) -> ControlResult<Vec<Arc<Service>>> {
    if ids.is_empty() {
        let mut all = ground.view.find::<Service>(By::All)?;
        all.retain(|service| task::is_replicated(service));
        return Ok(all);
    }
    let find = |id: &String| {
        let service = ground.view.get::<Service>(id)?;
        service.ok_or_else(|| ControlError::not_found("service", id))
    };
    ids.iter().map(find).collect()
}

/// Why the tasks of a service stay where they are.
fn unfit(service: &Service) -> Option<&'static str> {
    if !task::is_replicated(service) {
        Some("only the tasks of replicated services can move")
    } else if is_busy(service) {
        Some("its update is not complete")
    } else {
        None
    }
}

/// Reads no more of the tasks than their states and nodes, and one of them.
fn survey(
    ground: &ExplainContext<'_>,
    service: Arc<Service>,
) -> ControlResult<(Candidate, Option<Movable>)> {
    let by = By::ServiceId(service.id.clone());
    let mut tasks: BTreeMap<String, Vec<Arc<str>>> = BTreeMap::new();
    let (mut running, mut waiting) = (0u64, Vec::new());
    for (id, found) in ground.view.task_digests(by)? {
        if found.desired_state > RUNNING {
            continue;
        }
        if found.state == RUNNING && found.desired_state == RUNNING {
            running += 1;
            tasks.entry(found.node_id).or_default().push(id);
        } else {
            waiting.push(id);
        }
    }
    // New tasks that run beside the old ones, and those that do not run yet.
    let mut moving = running.saturating_sub(task::replicas(&service));
    for id in waiting.iter().take(MOVES_MAX) {
        let task = ground.view.get::<Task>(id)?;
        moving += u64::from(task.is_some_and(|task| rebalance::is_in_progress(&task)));
    }
    let example = match tasks.values().flatten().next() {
        Some(id) => ground.view.get::<Task>(id)?,
        None => None,
    };
    let example = example.map(|example| Arc::new(as_placed_now(&example, &service)));
    let candidate = Candidate {
        service,
        waiting: waiting.len() as u64,
        moving,
    };
    Ok((candidate, example.map(|example| Movable { example, tasks })))
}

/// A task with the placement of its service as it is now, which counts for the one that takes its place. A change of
/// nothing else leaves the tasks that may stay as they are.
fn as_placed_now(task: &Task, service: &Service) -> Task {
    let mut task = task.clone();
    let spec = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    task.spec.get_or_insert_default().placement = spec.and_then(|spec| spec.placement.clone());
    task.spec_version = service.spec_version;
    task
}

fn shown(ground: &ExplainContext<'_>, task: &Task, one: &Move) -> ControlResult<PlannedMove> {
    let node = |id: &str| {
        let node = ground.view.get::<Node>(id)?;
        Ok::<_, ControlError>(node.map_or_else(|| id.to_owned(), |node| text::name(&node)))
    };
    Ok(PlannedMove {
        task_id: task.id.clone(),
        name: short_task_name(task),
        from_node: node(&one.from)?,
        to_node: node(&one.to)?,
    })
}
