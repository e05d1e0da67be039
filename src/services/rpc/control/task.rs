//! Task RPCs. Clients can read and delete tasks but not create them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use prost_types::Timestamp;
use tonic::{Request, Response};

use super::error::ControlResult;
use super::list::filter::{NameFilters, Values, enum_matches, first_or_all, labels_match};
use super::list::{Emit, Scan, stacks};
use super::{ControlService, fetch, required};
use crate::api::admin::RestorePhase;
use crate::api::naming::{STACK_LABEL, runtime_name, task_name};
use crate::api::task::{
    COMPLETE, READY, RUNNING, SHUTDOWN, has_stopped, is_runnable, is_terminal, started_state,
    time_in_state,
};
use crate::api::types::*;
use crate::api::{pair, time};
use crate::services::model::facts::{Succession, TaskFacts};
use crate::services::model::finder::Waits;
use crate::services::model::progress::{is_slow, is_unplaceable};
use crate::services::model::restore::{self, PAUSED, unreported_task_ids};
use crate::services::model::rollout::dependencies::{Readiness, may_have_dependencies};
use crate::services::model::rollout::is_outdated;
use crate::services::model::rollout::stored::delete_task;
use crate::services::model::slot::{self, Slot, StopCause, stop_task};
use crate::services::model::tasks::lifecycle::stays_on_down_node;
use crate::services::model::volumes::class::{DataUse, writes_to_mount};
use crate::services::model::wait::{PENDING_MAX, Wait};
use crate::services::model::workload::Workload;
use crate::storage::{By, ReadTx, Tx};

/// Number of stored tasks above which a pending task keeps the scheduler's short error. The details
/// need the usage of all nodes, which a burst of changes makes a request read anew.
const SURVEYED_TASKS_MAX: u64 = 10_000;

impl ControlService {
    pub(super) async fn get_task(
        &self,
        request: Request<GetTaskRequest>,
    ) -> ControlResult<Response<GetTaskResponse>> {
        let as_docker = request.metadata().contains_key(pair::METADATA_MERGE);
        let id = required(&request.get_ref().task_id)?;
        let now = time::now();

        // Read the task as this client should see it, unless that depends on what it waits for.
        let response = self
            .read(|tx: &ReadTx| {
                let task = fetch::<Task>(tx, id)?;
                let presenter = Presenter::new(tx, as_docker, now)?;
                if presenter.may_await_down_node(&task) || may_hide_wait(tx, &task, now)? {
                    return Ok((true, task));
                }
                Ok((false, presenter.show(Arc::new(task))?))
            })
            .await?;
        let may_wait = response.get_ref().0;
        let mut response = response.map(|(_, task)| task);

        // Finding the wait may read all services, so it runs like a list.
        if may_wait {
            let task = Arc::new(response.into_inner());
            response = self
                .list(move |tx| Presenter::new(tx, as_docker, now)?.show(task))
                .await?;
        }
        Ok(response.map(|task| GetTaskResponse { task: Some(task) }))
    }

    pub(super) async fn remove_task(
        &self,
        request: RemoveTaskRequest,
    ) -> ControlResult<Response<RemoveTaskResponse>> {
        required(&request.task_id)?;

        let control = self.clone();
        self.write(async move {
            let id = request.task_id.as_str();
            let remove = |tx: &mut Tx| -> ControlResult<(Task, bool)> {
                let task = fetch::<Task>(tx, id)?;
                let has_service = tx.get::<Service>(&task.service_id)?.is_some();
                // A task that may still be writing stays in the store until its node has stopped
                // it, so that its replacement can wait for that.
                if writes_to_mount(&task) && !has_stopped(&task) {
                    stop_task(tx, id, StopCause::TaskRemoved)?;
                } else {
                    delete_task(tx, &task)?;
                }
                Ok((task, has_service))
            };
            let (task, has_service) = control.transact(remove).await?;

            if has_service {
                let service = task.service_id.as_str();
                tracing::warn!(
                    target: "audit",
                    task = id,
                    service,
                    "removed task of a live service on request"
                );
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(RemoveTaskResponse {}))
    }
}

impl Scan for ListTasksRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Task>,
    ) -> ControlResult<()> {
        let as_docker = request.metadata().contains_key(pair::METADATA_MERGE);
        let presenter = Presenter::new(tx, as_docker, time::now())?;

        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        let service_ids = Values::new(&filters.service_ids)?;
        let runtimes = Values::new(&filters.runtimes)?;
        let node_ids = Values::new(&filters.node_ids)?;

        // Choose one index to narrow the scan.
        let by_service = service_ids.selector(By::ServiceId);
        let by_node = node_ids.selector(By::NodeId);
        let by = first_or_all(names.selectors().into_iter().chain([by_service, by_node]));
        let by = match (by, filters.labels.get(STACK_LABEL)) {
            (By::All, Some(stack)) if !stack.is_empty() => stacks::tasks_of(tx, stack)?,
            // The index has the stored state, and some tasks may show another.
            (By::All, _) if presenter.may_change_states() => By::All,
            // A lookup by state may scan all tasks, so for several states, scan once and filter.
            (By::All, _) if filters.desired_states.len() == 1 => filters
                .desired_states()
                .next()
                .map_or(By::All, By::DesiredState),
            (by, _) => by,
        };

        // Apply all filters to each candidate.
        let mut service_cache = HashMap::new();
        tx.try_each(by, |task: Arc<Task>| {
            let name = names.has_name_filter().then(|| task_name(&task));
            let runtime = || runtime_name(task.spec());
            if names.all_match(&task.id, &name.unwrap_or_default())
                && service_ids.matches(&task.service_id)
                && (runtimes.is_empty() || runtime().is_some_and(|name| runtimes.matches(&name)))
                && node_ids.matches(&task.node_id)
                && labels_match(&filters.labels, &task.service_annotations().labels)
                && (filters.desired_states.is_empty()
                    || enum_matches(&filters.desired_states, presenter.desired_state(&task)?))
                && (!filters.up_to_date || is_up_to_date(tx, &mut service_cache, &task)?)
            {
                emit(presenter.show(task)?)?;
            }
            Ok(())
        })
    }
}

/// The tasks of one view of the store, as a client sees them.
struct Presenter<'a> {
    tx: &'a ReadTx,
    now: Timestamp,
    as_docker: bool,
    /// The sorted IDs of the down nodes, or none if the client sees the stored desired states.
    down_node_ids: &'a [String],
    unreported_ids: BTreeSet<String>,
    waits: Waits<'a>,
    readiness: Readiness,
}

impl<'a> Presenter<'a> {
    fn new(tx: &'a ReadTx, as_docker: bool, now: Timestamp) -> ControlResult<Self> {
        // During a restore, a node may serve although it has not found the manager yet. Nothing
        // replaces its tasks meanwhile, so proxies must keep them.
        let down_node_ids = if as_docker && restore::phase(tx)? == RestorePhase::Running {
            tx.down_node_ids()?
        } else {
            &[]
        };
        Ok(Presenter {
            tx,
            now,
            as_docker,
            down_node_ids,
            unreported_ids: unreported_task_ids(tx)?,
            waits: Waits::new(tx, now).without_costly_remedies(),
            readiness: Readiness::at(now),
        })
    }

    /// Returns a task with its [desired state](Self::desired_state), and a status that also says
    /// why it waits, or that its node has not reported on it.
    fn show(&self, task: Arc<Task>) -> ControlResult<Task> {
        let wait = self.wait_for_down_node(&task)?;
        let desired_state = match wait {
            Some(_) => RUNNING,
            None => self.desired_state_without_wait(&task)?,
        };
        let mut shown = if self.unreported_ids.contains(&task.id) {
            as_unreported(Arc::unwrap_or_clone(task))
        } else if let Some(wait) = wait {
            let node = self.tx.get::<Node>(&task.node_id)?;
            let since = node.and_then(|node| node.meta().updated_at);
            as_pending(Arc::unwrap_or_clone(task), &wait, since)
        } else {
            with_wait(self.tx, &self.waits, task, self.now)?
        };
        shown.desired_state = desired_state;
        Ok(shown)
    }

    /// Returns the desired state that the client sees.
    ///
    /// Docker shuts down every task of a node that is down, and tells its replacement to run.
    /// Proxies, monitors and job runners rely on that: they use the tasks whose desired state is
    /// `running`. We differ in three ways, and the Docker API shows none of them:
    ///
    /// - We keep a stateful task, so that a lost link restarts no database. Until its node is back, it
    ///   is shown [as a pending replacement](as_pending), or as shut down if it has a real one. A
    ///   job's task is not, since Docker keeps it too; nor is a writer on a locked host, which still
    ///   serves.
    /// - We do not start a replacement before it has a node, since that could be the node on which
    ///   the old container still runs. It is shown as started, or a pinned service would seem to
    ///   have no task at all.
    /// - We prepare a successor while its predecessor runs. It is shown as started, as Docker's is
    ///   during its pull. Terraform would otherwise see only the old task, and report success. So is
    ///   the task of a database, which is not told to start before it has a node.
    fn desired_state(&self, task: &Arc<Task>) -> ControlResult<i32> {
        match self.wait_for_down_node(task)? {
            Some(_) => Ok(RUNNING),
            None => self.desired_state_without_wait(task),
        }
    }

    fn desired_state_without_wait(&self, task: &Task) -> ControlResult<i32> {
        if self.would_be_shut_down(task)? {
            return Ok(SHUTDOWN);
        }

        let is_unstarted = task.desired_state == READY && !is_terminal(task);
        let is_database = || task.node_id.is_empty() && DataUse::of_task(task).is_database();
        if self.as_docker && is_unstarted && (Succession::of(task).is_some() || is_database()) {
            return Ok(started_state(task));
        }

        let mut input = slot::Input::new(self.now, slot::Request::Continue);
        input.readiness = Some(&self.readiness);
        if self.may_await_down_node(task)
            && slot::waits_only_for_down_nodes(self.tx, task, self.down_node_ids, &input)?
        {
            return Ok(started_state(task));
        }
        Ok(task.desired_state)
    }

    /// Returns true if Docker would have shut the task down, because its node is down.
    fn would_be_shut_down(&self, task: &Task) -> ControlResult<bool> {
        let is_down = self.down_node_ids.binary_search(&task.node_id).is_ok();
        let is_finished_job = task.desired_state == COMPLETE && is_terminal(task);
        if !is_down || !is_runnable(task) || is_finished_job {
            return Ok(false);
        }
        let node = self.tx.get::<Node>(&task.node_id)?;
        Ok(!node.is_some_and(|node| stays_on_down_node(task, &node)))
    }

    /// Returns the wait of a task that is kept for its data on a down node, and has no replacement.
    fn wait_for_down_node(&self, task: &Arc<Task>) -> ControlResult<Option<Wait>> {
        if !self.would_be_shut_down(task)? {
            return Ok(None);
        }

        let is_replacement = |other: &Arc<Task>| other.id != task.id && is_runnable(other);
        if Slot::of(self.tx, task)?.is_none_or(|slot| slot.tasks.iter().any(is_replacement)) {
            return Ok(None);
        }
        let wait = self.waits.of(task)?;
        Ok(wait.filter(|wait| wait.is_for_data() || wait.awaited_node_id().is_some()))
    }

    /// Returns false if every task is certain to be shown with its stored desired state.
    fn may_change_states(&self) -> bool {
        let prepared = || self.tx.task_totals().sum(|desired, _| desired == READY);
        !self.down_node_ids.is_empty() || (self.as_docker && prepared() > 0)
    }

    /// Returns false if the task is certain not to be shown as started before it is. Finding out
    /// more may read all services.
    fn may_await_down_node(&self, task: &Task) -> bool {
        task.desired_state == READY && task.node_id.is_empty() && !self.down_node_ids.is_empty()
    }
}

/// Returns true if the task may be waiting for a reason that its status does not show. Finding that
/// reason is expensive, since it may read all services.
fn may_hide_wait(tx: &ReadTx, task: &Task, now: Timestamp) -> ControlResult<bool> {
    if is_runnable(task) && is_unplaceable(task) {
        return Ok(time_in_state(task, now) >= PENDING_MAX
            && tx.task_totals().total() <= SURVEYED_TASKS_MAX);
    }

    let may_be_held = || {
        may_have_dependencies(task)
            || TaskFacts::is_deferred(task)
            || DataUse::of_task(task).is_database()
    };
    if task.desired_state == READY && !is_terminal(task) && may_be_held() {
        return Ok(true);
    }

    let is_down = tx.down_node_ids()?.binary_search(&task.node_id).is_ok();
    Ok(is_slow(task, is_down, now) && (is_down || task.status().err.is_empty()))
}

/// Returns a task as clients see it. If it waits for a dependency or for too long, the wait is its
/// error, even if it was last reported running on a node that is now down.
fn with_wait(
    tx: &ReadTx,
    waits: &Waits<'_>,
    task: Arc<Task>,
    now: Timestamp,
) -> ControlResult<Task> {
    if may_hide_wait(tx, &task, now)?
        && let Some(wait) = waits.of(&task)?
        && (wait.is_overdue() || wait.is_for_label() || wait.is_for_unready_data())
    {
        return Ok(with_error(Task::clone(&task), wait.error()));
    }
    Ok(Arc::unwrap_or_clone(task))
}

/// Returns a task of a restored backup, which its node has not listed, as pending. The stored state
/// stays as it is, because only a node may say that a task has stopped.
fn as_unreported(mut task: Task) -> Task {
    if is_terminal(&task) {
        return task;
    }
    task.status = Some(TaskStatus {
        state: TaskState::Pending.into(),
        timestamp: task.status().timestamp,
        message: "not reported by its node".to_owned(),
        ..TaskStatus::default()
    });
    with_error(task, PAUSED.to_owned())
}

/// Returns a task on a down node as the pending task that Docker would have for a pinned service, so
/// that a status panel lists it. It has no address and no port, because Prometheus and some proxies use
/// every task that is meant to run, whatever its state.
fn as_pending(mut task: Task, wait: &Wait, since: Option<Timestamp>) -> Task {
    task.status = Some(TaskStatus {
        state: TaskState::Pending.into(),
        timestamp: since,
        message: "waiting for its node".to_owned(),
        ..TaskStatus::default()
    });
    task.networks.clear();
    with_error(task, wait.error())
}

fn with_error(mut task: Task, error: String) -> Task {
    // The note marks the error as a manager's, which a client of any role may read.
    TaskFacts::edit(&mut task, |facts| facts.note = Some(error.clone().into()));
    task.status.get_or_insert_default().err = error;
    task
}

/// Returns whether the task's service exists and the task needs no update. `services` caches the
/// lookups by service ID, with `None` for a removed service.
fn is_up_to_date(
    tx: &ReadTx,
    services: &mut HashMap<String, Option<Arc<Service>>>,
    task: &Task,
) -> ControlResult<bool> {
    if !services.contains_key(&task.service_id) {
        services.insert(task.service_id.clone(), tx.get(&task.service_id)?);
    }
    let Some(service) = &services[&task.service_id] else {
        return Ok(false);
    };

    let node = match task.node_id.as_str() {
        "" => None,
        id => tx.get::<Node>(id)?,
    };
    // While the service waits for its release command, no task counts as up to date, so that a
    // client which counts these tasks goes on waiting.
    Ok(Workload::of(service).hold.is_none() && !is_outdated(service, task, node.as_deref()))
}
