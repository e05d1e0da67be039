//! The leader's part of `swarmctl service rebalance`, which spreads running tasks evenly.
//!
//! The scheduler places only new tasks, so a node that returns from a reboot stays empty. A *move*
//! corrects that: a running task gets a successor, and the rules of the [`slot`] exchange the two.
//!
//! Each request [plans](plan) the remaining moves and [begins](begin) the first few. The client
//! repeats the request until no move is left. We keep no state between requests, so the client can
//! be interrupted at any time, and can continue with another leader.
//!
//! # The rules
//!
//! 1. **Only the tasks of replicated services move.** A global task belongs to its node, and the
//!    task of a job, such as a half-written dump, would have to start over.
//! 2. **A service with an unfinished update is skipped,** because the updater is in charge of its
//!    slots. If an update has paused on a bad image, a move must not replace the tasks that still
//!    work.
//! 3. **A task stays with its data.** A database would leave its local volume behind, or be down
//!    while its cluster volume is reattached, so such services are skipped. A task that follows
//!    another service's volume, such as a backup container, stays too.
//! 4. **A move must improve the spread,** or rebalancing would never end. The scheduler tries each
//!    move on a copy of its model. On two otherwise empty nodes, 3 and 0 tasks become 2 and 1, and
//!    stay so.
//! 5. **A service's update parallelism limits its moves,** since it says how many replicas the
//!    service can spare. Tasks that are down for another reason count too. With a parallelism of 1
//!    and one replica that cannot start, no task moves, and a note tells the operator that the
//!    service is blocked.
//! 6. **The request's parallelism limits the moves of all services together,** so that an empty
//!    node does not pull all images at once. With `--max-parallel 3` and two moves in progress, one
//!    begins.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use super::{ExplainContext, no_scheduler_error};
use crate::api::admin::{PlannedMove, RebalanceRequest, RebalanceResponse};
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task::{self, RUNNING};
use crate::api::time;
use crate::api::types::{Node, Service, Task};
use crate::services::controllers::scheduler::rebalance::MovableTasks;
use crate::services::leader::reconcile::update_in_batches;
use crate::services::model::csi::claims::claims;
use crate::services::model::facts::Succession;
use crate::services::model::rollout::has_unfinished_update;
use crate::services::model::slot::{self, Input, Request};
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::services::model::volumes::decision::Decision;
use crate::services::model::volumes::spec::{Policy, is_stateful};
use crate::services::model::volumes::stored;
use crate::services::rpc::control::{ControlResult, fetch};
use crate::storage::{By, ReadTx, Store};

/// Maximum number of moves in a response. Later requests plan the rest.
const MOVES_PER_PLAN_MAX: usize = 1_000;

/// Maximum number of notes about skipped and blocked services in a response.
const NOTES_PER_PLAN_MAX: usize = 20;

/// The planned moves that can start now.
pub(super) struct ReadyMoves {
    /// The IDs of the tasks to move.
    to_start: Vec<String>,
    factory: TaskFactory,
}

/// A service whose tasks may move.
struct Candidate {
    moves_in_progress: u64,
    /// Number of further moves that the service's update parallelism allows.
    moves_allowed: u64,
    /// The service's update delay, which the client waits between moves.
    delay_milliseconds: u64,
    /// The note for the operator, if tasks that are down for other reasons prevent every move.
    blocked_note: Option<String>,
}

impl Candidate {
    /// Limits a service's moves by its update parallelism (rule 5). `not_running` counts the tasks
    /// that should run but do not, including successors.
    fn new(service: &Service, not_running: u64, moves_in_progress: u64) -> Candidate {
        let config = service.spec().update.unwrap_or_default();
        let moves_allowed = match config.parallelism {
            0 => u64::MAX,
            limit => limit.saturating_sub(not_running.max(moves_in_progress)),
        };
        let delay = time::to_std_or_zero(config.delay.as_ref());
        let name = &service.spec().annotations().name;
        Candidate {
            moves_in_progress,
            moves_allowed,
            delay_milliseconds: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX),
            blocked_note: (moves_allowed == 0 && not_running > moves_in_progress)
                .then(|| format!("{name} is blocked: {not_running} of its tasks are not running")),
        }
    }
}

/// Plans the remaining moves, and selects those that can start now. Writes nothing. Fails if a
/// requested service does not exist, or if this manager's scheduler is not running.
pub(super) fn plan(
    context: &ExplainContext<'_>,
    request: &RebalanceRequest,
) -> ControlResult<(RebalanceResponse, ReadyMoves)> {
    let factory = context.factory()?;
    let mut response = RebalanceResponse::default();

    // Rules 1 to 3: the tasks that may move.
    let mut candidates: BTreeMap<String, Candidate> = BTreeMap::new();
    let mut movable = Vec::new();
    for service in requested_services(context.view, &request.service_ids)? {
        let policy = stored::policy(context.view, &service)?;
        if let Some(reason) = skip_reason(&service, &policy) {
            let name = &service.spec().annotations().name;
            response.notes.push(format!("skipping {name}: {reason}"));
            continue;
        }
        let (candidate, tasks) = scan_tasks(context, &service)?;
        response.in_progress += candidate.moves_in_progress;
        movable.extend(tasks);
        candidates.insert(service.id.clone(), candidate);
    }

    // Rule 4: the moves that improve the spread.
    let moves = context.scheduler.rebalance(movable, MOVES_PER_PLAN_MAX);
    let moves = moves.ok_or_else(|| no_scheduler_error(context.view))?;

    // Rules 5 and 6: the moves that start now.
    let mut to_start = Vec::new();
    for planned in moves {
        let Some(task) = context.view.get::<Task>(&planned.task_id)? else {
            continue;
        };
        let Some(service) = candidates.get_mut(&task.service_id) else {
            continue;
        };

        if let Some(note) = service.blocked_note.take() {
            // This note goes first, so that it survives the truncation below.
            response.notes.insert(0, note);
        } else if service.moves_allowed > 0 && !request.dry_run {
            service.moves_allowed -= 1;
            to_start.push(task.id.clone());
        }

        response.delay_milliseconds = response.delay_milliseconds.max(service.delay_milliseconds);
        response.moves.push(PlannedMove {
            task_id: task.id.clone(),
            name: short_task_name(&task),
            from_node: node_name(context.view, &planned.from)?,
            to_node: node_name(context.view, &planned.to)?,
        });
    }

    // Moves that are still under way count against the requested parallelism.
    let parallelism = u64::from(request.parallelism_max.max(1));
    to_start.truncate(parallelism.saturating_sub(response.in_progress) as usize);
    response.notes.truncate(NOTES_PER_PLAN_MAX);
    Ok((response, ReadyMoves { to_start, factory }))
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
fn requested_services(view: &ReadTx, ids: &[String]) -> ControlResult<Vec<Arc<Service>>> {
    if ids.is_empty() {
        let mut all = view.find::<Service>(By::All)?;
        all.retain(|service| task::is_replicated(service));
        return Ok(all);
    }
    let find = |id: &String| fetch(view, id).map(Arc::new);
    BTreeSet::from_iter(ids).into_iter().map(find).collect()
}

/// Returns a node's name for display, or its ID if the node was removed.
fn node_name(view: &ReadTx, id: &str) -> ControlResult<String> {
    let node = view.get::<Node>(id)?;
    Ok(node.map_or_else(|| id.to_owned(), |node| node_display_name(&node)))
}

/// Returns the reason why rules 1 to 3 exclude a whole service, if they do.
fn skip_reason(service: &Service, policy: &Policy) -> Option<&'static str> {
    if !task::is_replicated(service) {
        Some("only the tasks of replicated services can move")
    } else if has_unfinished_update(service) {
        Some("its update is not complete")
    } else if is_stateful(service, policy) {
        Some("the data in its local volumes would stay behind")
    } else if !claims(service.spec().task()).is_empty() {
        Some("it mounts cluster volumes")
    } else {
        None
    }
}

/// Reads a service's tasks. Returns the limits on its moves, and the tasks that may move, if any.
fn scan_tasks(
    context: &ExplainContext<'_>,
    service: &Service,
) -> ControlResult<(Candidate, Option<MovableTasks>)> {
    // Only running tasks that no volume ties to a node may move.
    let by = By::ServiceId(service.id.clone());
    let mut tasks_by_node: BTreeMap<String, Vec<Arc<str>>> = BTreeMap::new();
    let mut running = 0u64;
    let mut not_running_ids = Vec::new();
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

    // Each running task beyond the replica count is a successor that runs beside its predecessor.
    // Successors that are still starting are added below.
    let mut moves_in_progress = running.saturating_sub(task::replicas(service));
    for id in not_running_ids.iter().take(MOVES_PER_PLAN_MAX) {
        let task = context.view.get::<Task>(id)?;
        moves_in_progress += u64::from(task.is_some_and(|task| Succession::of(&task).is_some()));
    }

    // One task stands for all when the scheduler checks which nodes are eligible.
    let example = match tasks_by_node.values().flatten().next() {
        Some(id) => context.view.get::<Task>(id)?,
        None => None,
    };
    let movable = example.map(|example| MovableTasks {
        example: with_current_placement(&example, service),
        tasks_by_node,
    });
    let candidate = Candidate::new(service, not_running_ids.len() as u64, moves_in_progress);
    Ok((candidate, movable))
}

/// Returns a copy of the task with the service's current placement, which a successor would get.
/// The task's placement can be older, because a new constraint replaces only the tasks that violate
/// it.
fn with_current_placement(task: &Task, service: &Service) -> Task {
    let mut task = task.clone();
    task.spec.get_or_insert_default().placement = service.spec().task().placement.clone();
    task.spec_version = service.spec_version;
    task
}
