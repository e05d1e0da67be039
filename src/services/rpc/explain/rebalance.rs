//! Planning and starting the moves that spread tasks evenly.
//!
//! A *move* replaces a running task with a new one on another node. Each call plans from the store
//! and starts as many moves as the parallelism allows. There is no state between calls, so a client
//! can continue with any leader. Services with an unfinished update are skipped, and so are
//! tasks that have an affinity for their volumes.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use super::{ExplainContext, no_scheduler_error};
use crate::api::admin::{PlannedMove, RebalanceRequest, RebalanceResponse};
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task::{self, RUNNING};
use crate::api::time;
use crate::api::types::{Node, Service, Task, UpdateConfig};
use crate::services::controllers::scheduler::rebalance::MovableTasks;
use crate::services::leader::reconcile::update_in_batches;
use crate::services::model::csi::claims::claims;
use crate::services::model::facts::Succession;
use crate::services::model::rollout::has_unfinished_update;
use crate::services::model::slot::{self, Input, Request};
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::services::model::volumes::decision::Decision;
use crate::services::model::volumes::spec::is_stateful;
use crate::services::rpc::control::{ControlResult, fetch};
use crate::storage::{By, Store};

const MOVES_PER_PLAN_MAX: usize = 1_000;

const NOTES_PER_PLAN_MAX: usize = 20;

/// The planned moves that can start now.
pub(super) struct ReadyMoves {
    /// The IDs of the tasks to move.
    to_start: Vec<String>,
    factory: TaskFactory,
}

/// A service whose tasks may be moved.
struct CandidateService {
    service: Arc<Service>,
    /// Number of tasks that should run but do not, including the new tasks of moves.
    tasks_not_running: u64,
    moves_in_progress: u64,
}

impl CandidateService {
    fn update_config(&self) -> Option<UpdateConfig> {
        self.service.spec().update
    }

    /// Returns the number of further moves that the service's update parallelism allows.
    fn spare_parallelism(&self) -> u64 {
        match self.update_config().map(|config| config.parallelism) {
            None | Some(0) => u64::MAX,
            Some(parallelism) => {
                parallelism.saturating_sub(self.tasks_not_running.max(self.moves_in_progress))
            }
        }
    }
}

/// Plans all moves and selects those that can start now.
pub(super) fn plan(
    context: &ExplainContext<'_>,
    request: &RebalanceRequest,
) -> ControlResult<(RebalanceResponse, ReadyMoves)> {
    let (mut response, mut to_start) = plan_spread(context, request)?;
    response.notes.truncate(NOTES_PER_PLAN_MAX);
    let parallelism = u64::from(request.parallelism_max.max(1));
    to_start.truncate(parallelism.saturating_sub(response.in_progress) as usize);
    if request.dry_run {
        to_start.clear();
    }
    let factory = context.factory()?;
    Ok((response, ReadyMoves { to_start, factory }))
}

/// Plans the moves that even out the requested services. Also returns the moves that each service's
/// update parallelism allows to start.
fn plan_spread(
    context: &ExplainContext<'_>,
    request: &RebalanceRequest,
) -> ControlResult<(RebalanceResponse, Vec<String>)> {
    let mut response = RebalanceResponse::default();
    let mut candidates: BTreeMap<String, CandidateService> = BTreeMap::new();
    let mut movable = Vec::new();
    let cluster = context.factory()?.cluster.unwrap_or_default();
    for service in requested_services(context, &request.service_ids)? {
        let has_data = is_stateful(&service, &cluster);
        let has_data = has_data.then_some("the data in its local volumes would stay behind");
        let has_claims = !claims(service.spec().task()).is_empty();
        let has_claims = has_claims.then_some("it mounts cluster volumes");
        if let Some(reason) = skip_reason(&service).or(has_data).or(has_claims) {
            let name = &service.spec().annotations().name;
            response.notes.push(format!("skipping {name}: {reason}"));
            continue;
        }
        let (candidate, tasks) = collect_movable(context, service)?;
        response.in_progress += candidate.moves_in_progress;
        movable.extend(tasks);
        candidates.insert(candidate.service.id.clone(), candidate);
    }
    let moves = context.scheduler.rebalance(movable, MOVES_PER_PLAN_MAX);
    let moves = moves.ok_or_else(|| no_scheduler_error(context.view))?;

    let mut moves_per_service: BTreeMap<String, u64> = BTreeMap::new();
    let mut blocked_services = HashSet::new();
    let mut to_start = Vec::new();
    for planned in moves {
        let Some(task) = context.view.get::<Task>(&planned.task_id)? else {
            continue;
        };
        let Some(candidate) = candidates.get(&task.service_id) else {
            continue;
        };
        let delay = candidate.update_config().and_then(|config| config.delay);
        let delay = time::to_std_or_zero(delay.as_ref()).as_millis();
        let delay = u64::try_from(delay).unwrap_or(u64::MAX);
        response.delay_milliseconds = response.delay_milliseconds.max(delay);
        let service_moves = moves_per_service
            .entry(task.service_id.clone())
            .or_default();
        // Tasks that are down for reasons other than a move use up the service's parallelism.
        let is_blocked = candidate.tasks_not_running > candidate.moves_in_progress
            && candidate.spare_parallelism() == 0;
        if is_blocked && blocked_services.insert(task.service_id.clone()) {
            let name = &candidate.service.spec().annotations().name;
            let count = candidate.tasks_not_running;
            let note = format!("{name} is blocked: {count} of its tasks are not running");
            // Listed first, so that truncation keeps it.
            response.notes.insert(0, note);
        } else if *service_moves < candidate.spare_parallelism() {
            *service_moves += 1;
            to_start.push(task.id.clone());
        }
        let node_name = |id: &str| {
            let node = context.view.get::<Node>(id);
            node.map(|node| node.map_or_else(|| id.to_owned(), |node| node_display_name(&node)))
        };
        response.moves.push(PlannedMove {
            task_id: task.id.clone(),
            name: short_task_name(&task),
            from_node: node_name(&planned.from)?,
            to_node: node_name(&planned.to)?,
        });
    }
    Ok((response, to_start))
}

/// Starts the moves, skipping tasks that can no longer move. Returns the IDs of the old tasks whose
/// moves started.
pub(super) async fn begin(store: &Store, ready: ReadyMoves) -> ControlResult<HashSet<String>> {
    let factory = ready.factory;
    let results = update_in_batches(store, ready.to_start, "move a task", |tx, id: &String| {
        let input = Input::new(factory.now, Request::Rebalance(&factory, id));
        slot::advance_task(tx, id, &input).map(|outcome| outcome.created)
    });
    let results = results.await?.into_iter();
    Ok(results
        .filter_map(|(id, successor)| successor.flatten().map(|_| id))
        .collect())
}

/// Returns the services with these IDs, or all replicated services if there are no IDs.
fn requested_services(
    context: &ExplainContext<'_>,
    ids: &[String],
) -> ControlResult<Vec<Arc<Service>>> {
    if ids.is_empty() {
        let mut all = context.view.find::<Service>(By::All)?;
        all.retain(|service| task::is_replicated(service));
        return Ok(all);
    }
    let find = |id: &String| fetch(context.view, id).map(Arc::new);
    BTreeSet::from_iter(ids).into_iter().map(find).collect()
}

/// Returns the reason why a service cannot be rebalanced.
fn skip_reason(service: &Service) -> Option<&'static str> {
    if !task::is_replicated(service) {
        Some("only the tasks of replicated services can move")
    } else if has_unfinished_update(service) {
        Some("its update is not complete")
    } else {
        None
    }
}

/// Counts a service's moves in progress and its tasks that should run but do not. Also returns the
/// running tasks, which may move, or `None` if no task is running.
fn collect_movable(
    context: &ExplainContext<'_>,
    service: Arc<Service>,
) -> ControlResult<(CandidateService, Option<MovableTasks>)> {
    let by = By::ServiceId(service.id.clone());
    let mut tasks_by_node: BTreeMap<String, Vec<Arc<str>>> = BTreeMap::new();
    let (mut running, mut not_running_ids) = (0u64, Vec::new());
    context.view.each::<Task>(by, |task| {
        if task.desired_state == RUNNING && task.status().state == RUNNING {
            running += 1;
            if matches!(context.scheduler.decide(task), Decision::Anywhere { .. }) {
                let on_node = tasks_by_node.entry(task.node_id.clone()).or_default();
                on_node.push(task.id.as_str().into());
            }
        } else if task.desired_state <= RUNNING {
            not_running_ids.push(task.id.clone());
        }
    })?;
    // Each running task beyond the replica count is a replacement that runs beside its old task.
    // Replacements that are still starting are added below.
    let mut moves_in_progress = running.saturating_sub(task::replicas(&service));
    for id in not_running_ids.iter().take(MOVES_PER_PLAN_MAX) {
        let task = context.view.get::<Task>(id)?;
        moves_in_progress += u64::from(task.is_some_and(|task| Succession::of(&task).is_some()));
    }
    let example = match tasks_by_node.values().flatten().next() {
        Some(id) => context.view.get::<Task>(id)?,
        None => None,
    };
    let movable = example.map(|example| MovableTasks {
        example: with_current_placement(&example, &service),
        tasks_by_node,
    });
    let candidate = CandidateService {
        service,
        tasks_not_running: not_running_ids.len() as u64,
        moves_in_progress,
    };
    Ok((candidate, movable))
}

/// Returns the task with the service's current placement, which its replacement will use. The
/// task's own can be older, since a placement change spares the tasks that still satisfy it.
fn with_current_placement(task: &Task, service: &Service) -> Task {
    let mut task = task.clone();
    task.spec.get_or_insert_default().placement = service.spec().task().placement.clone();
    task.spec_version = service.spec_version;
    task
}
