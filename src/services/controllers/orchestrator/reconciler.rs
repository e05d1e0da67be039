//! The state machine shared by all service modes.
//!
//! An [`Orchestrator`] watches services, tasks and nodes, queues those that need work and processes
//! them in rounds called [passes](pass). Its [`ServiceMode`] decides how many tasks a service
//! needs.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;

use super::mode::{Pass, Pending, ServiceMode};
use super::pass;
use super::resume::WorkSearch;
use super::status_check::StatusChecks;
use super::updater::{UpdateResults, Updates};
use super::wakeups::{AT_ONCE, Wakeups};
use crate::api::admin::NodeDrain;
use crate::api::task::{self, READY};
use crate::api::types::{Cluster, Node, Secret, Service, Task, node_status};
use crate::api::versions::is_hidden;
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::services::leader::scan::{TaskLoader, load_alone};
use crate::services::model::cluster::{DEFAULT_CLUSTER, default_cluster};
use crate::services::model::facts::{Order, StopKind, Succession, TaskFacts, Trigger, was_evicted};
use crate::services::model::rollout::fallback;
use crate::services::model::slot::{WaitLog, Wake};
use crate::services::model::tasks::failures::{has_succeeded, seems_finished};
use crate::services::model::tasks::history::RestartHistory;
use crate::services::model::tasks::lifecycle::{
    IdSource, TaskFactory, is_late_result, needs_restart,
};
use crate::services::model::workload::{Goal, Workload};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, RecordTable, Store, StoreError, Table,
};

/// Maximum number of nodes whose tasks one pass reads. A pass that read for long without writing
/// would count as stalled. It is low in unit tests, so that they cover several passes.
const NODES_PER_PASS: usize = if cfg!(test) { 8 } else { 128 };

/// The state of an orchestrator between passes.
#[derive(Debug, Default)]
pub(crate) struct Orchestrator<M> {
    ids: IdSource,
    cluster: Option<Arc<Cluster>>,
    /// Whether each node, by ID, can keep its tasks: it is not down, drained or disconnected.
    keeps_tasks: HashMap<String, bool>,
    /// The IDs of the services that this orchestrator manages.
    services: HashSet<String>,
    /// The secret IDs of the tasks that have not started yet, by task ID. Removing one of those
    /// secrets must keep the task from starting.
    unstarted_secrets: HashMap<String, Vec<String>>,
    wakeups: Wakeups,
    /// The restart counts. Like `mode`, they are moved into each round of reconciliation, and are
    /// empty until it returns them.
    history: RestartHistory,
    wait_log: WaitLog,
    mode: M,
    updates: Updates,
    status_checks: StatusChecks,
    pending: Pending,
    /// The service with which the next pass begins, or empty for the one with the lowest ID.
    first_service_id: String,
    /// The time at which the work queue became non-empty.
    pending_since: Option<Instant>,
    loaded_at: Timestamp,
}

impl<M: ServiceMode> TaskLoader for Orchestrator<M> {
    type Partial = WorkSearch;

    fn begin_load(&mut self, view: &ReadTx, _now: Now) -> Result<WorkSearch, StoreError> {
        self.cluster = default_cluster(view)?;
        let nodes = view.find::<Node>(By::All)?.into_iter();
        self.keeps_tasks = nodes
            .map(|node| (node.id.clone(), keeps_tasks(&node)))
            .collect();
        self.unstarted_secrets.clear();
        WorkSearch::new::<M>(view)
    }

    fn load_task(&mut self, search: &mut WorkSearch, task: &Arc<Task>, _now: Now) {
        if is_unstarted_with_secrets(task) {
            self.unstarted_secrets
                .insert(task.id.clone(), secret_ids(task));
        }
        search.add(task, |task| {
            self.may_need_restart(task) || is_unstarted_with_secrets(task) || is_late_result(task)
        });
    }

    fn finish_load(
        &mut self,
        search: WorkSearch,
        view: &ReadTx,
        now: Now,
    ) -> Result<(), StoreError> {
        let unfinished = search.finish();
        self.loaded_at = now.wall;
        self.history = unfinished.history;
        self.mode = M::default();
        self.services = unfinished.services;

        // Wake-ups are not stored, so revisit every task that waits to start.
        for id in unfinished.prepared_ids {
            self.wakeups.schedule(id, AT_ONCE, now.instant);
        }
        self.updates.reload(view, now)?;

        self.status_checks = StatusChecks::default();
        for service_id in &self.services {
            self.status_checks
                .schedule(service_id, Duration::ZERO, now.instant);
        }

        self.pending = unfinished.pending;
        self.unstarted_secrets
            .retain(|id, _| self.pending.tasks.contains(id));
        let updating = self.updates.service_ids().cloned();
        self.pending.services.extend(updating);

        self.pending_since = None;
        self.update_pending_since(now);
        Ok(())
    }
}

impl<M: ServiceMode> Reconciler for Orchestrator<M> {
    type Work = Pass<M>;
    type Outcome = Pass<M>;
    const NAME: &'static str = M::NAME;

    fn interests(&self) -> Vec<Interest> {
        let tables = [
            Table::Service,
            Table::Task,
            Table::Node,
            Table::Cluster,
            Table::Secret,
        ];
        let drains = [Interest::Records(RecordTable::Drain)];
        [&tables.map(Interest::Table)[..], &drains].concat()
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        // The orchestrator that removes the tasks of deleted services must scan all tasks to find
        // them. The others read only their own services' tasks, through the index.
        if M::REMOVES_OWNERLESS_TASKS {
            return load_alone(self, view, now);
        }

        let mut search = self.begin_load(view, now)?;
        for id in search.service_ids() {
            view.each::<Task>(By::ServiceId(id), |task| {
                self.load_task(&mut search, task, now)
            })?;
        }
        self.finish_load(search, view, now)
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            match &change.object {
                AnyObject::Service(service) => {
                    let old = change.old::<Service>().map(|old| &**old);
                    self.observe_service(service, old, change.action, now);
                }
                AnyObject::Task(task) => self.observe_task(task, change.action, now),
                AnyObject::Node(node) => {
                    self.wakeups.notify(&node.id, now.instant);
                    let old = change.old::<Node>().map(|old| &**old);
                    self.observe_node(node, old, change.action);
                }
                AnyObject::Secret(secret) => self.observe_secret(secret, change.action),
                AnyObject::Cluster(cluster) if is_default(cluster) => {
                    self.cluster = (change.action != Action::Remove).then(|| Arc::clone(cluster));
                    self.recheck_kept_tasks();
                }
                _ => {
                    // When a drain ends, the tasks that remain on its node must stop.
                    if let (Some(ended), None) = change.records::<NodeDrain>() {
                        self.pending.nodes.insert(ended.record.node_id);
                    }
                }
            }
        }

        self.update_pending_since(now);
    }

    fn next_due(&self) -> Option<Instant> {
        let due_times = [
            self.wakeups.next_due(),
            self.updates.next_due(),
            self.status_checks.next_due(),
            self.pending_since,
        ];
        due_times.into_iter().flatten().min()
    }

    fn plan(&mut self, now: Now) -> Option<Pass<M>> {
        let has_restarts = !self.pending.tasks.is_empty() || !self.pending.nodes.is_empty();
        let due_tasks = self.wakeups.take_due(has_restarts, now.instant);

        // Take all queued work, but leave the nodes beyond the limit to the next pass.
        let mut pending = std::mem::take(&mut self.pending);
        self.pending_since = None;
        if let Some(first_deferred) = pending.nodes.iter().nth(NODES_PER_PASS).cloned() {
            self.pending.nodes = pending.nodes.split_off(&first_deferred);
            self.update_pending_since(now);
        }

        for service_id in &pending.removed_services {
            self.updates.cancel(service_id);
        }

        let next_update = self.updates.next_due();
        let updates_due = next_update.is_some_and(|due| due <= now.instant);
        let status_checks = self.status_checks.take_due(now.instant);
        if due_tasks.is_empty() && status_checks.is_empty() && pending.is_empty() && !updates_due {
            return None;
        }

        Some(Pass {
            pending,
            first_service_id: std::mem::take(&mut self.first_service_id),
            due_tasks,
            waits: Vec::new(),
            restarts: Vec::new(),
            history: std::mem::take(&mut self.history),
            wait_log: std::mem::take(&mut self.wait_log),
            mode: std::mem::take(&mut self.mode),
            update_steps: self.updates.plan(now),
            update_results: UpdateResults::default(),
            status_checks,
            loaded_at: self.loaded_at,
            factory: TaskFactory {
                cluster: self.cluster.clone(),
                ids: self.ids,
                now: now.wall,
            },
        })
    }

    async fn perform(store: Store, work: Pass<M>) -> Result<Pass<M>, StoreError> {
        pass::run(store, work).await
    }

    fn settle(&mut self, mut pass: Pass<M>, now: Now) {
        self.history = pass.history;
        self.wait_log = pass.wait_log;
        self.mode = pass.mode;

        self.pending.tasks.extend(pass.restarts);
        self.wakeups.settle(pass.waits, now.instant);
        self.updates.settle(pass.update_results, now);
        self.status_checks.settle(pass.status_checks, now.instant);

        // Requeue the services that the pass did not finish, with their job slots.
        for service_id in pass.pending.services {
            if let Some((id, slots)) = pass.pending.slots.remove_entry(&service_id) {
                self.pending.slots.entry(id).or_default().extend(slots);
            }
            self.pending.services.insert(service_id);
        }
        self.first_service_id = pass.first_service_id;
        self.update_pending_since(now);
    }
}

impl<M: ServiceMode> Orchestrator<M> {
    /// Creates an orchestrator that takes task IDs from `ids`.
    #[cfg(test)]
    pub(crate) fn new(ids: IdSource) -> Orchestrator<M> {
        Orchestrator {
            ids,
            ..Orchestrator::default()
        }
    }

    fn observe_service(
        &mut self,
        service: &Service,
        old: Option<&Service>,
        action: Action,
        now: Now,
    ) {
        for blocker in [&service.id, &service.spec().annotations().name] {
            self.wakeups.notify(blocker, now.instant);
        }

        let owns = M::owns(service);
        match action {
            Action::Create | Action::Update if owns => {
                if Workload::of(service).goal == Goal::Stopped {
                    self.updates.cancel(&service.id);
                }
                self.services.insert(service.id.clone());
                self.pending.services.insert(service.id.clone());
            }
            Action::Remove if owns || M::REMOVES_OWNERLESS_TASKS => {
                self.services.remove(&service.id);
                self.pending.services.remove(&service.id);
                self.pending.removed_services.insert(service.id.clone());
            }
            _ => {}
        }
        if !owns {
            return;
        }

        self.status_checks.observe_service(service, now.instant);

        // The update may have removed the volume for which a task waits on a down node.
        if let Some(old) = old
            && !old.spec().task().container().mounts.is_empty()
            && old.spec != service.spec
        {
            self.recheck_kept_tasks();
        }
    }

    /// Queues the unstarted tasks that use a secret, if a client has removed that secret.
    fn observe_secret(&mut self, secret: &Secret, action: Action) {
        if action != Action::Remove && !is_hidden(&secret.spec().annotations().labels) {
            return;
        }

        for (task_id, secret_ids) in &self.unstarted_secrets {
            if secret_ids.contains(&secret.id) {
                self.pending.tasks.insert(task_id.clone());
            }
        }
    }

    fn observe_task(&mut self, task: &Arc<Task>, action: Action, now: Now) {
        // Other tasks may be waiting for this task's service as a dependency, whatever its mode.
        if task::is_serving(task) || seems_finished(task) {
            self.wakeups
                .notify(&task.service_annotations().name, now.instant);
        }

        if self.services.contains(&task.service_id) {
            self.updates.observe_task(task, action, now);
            self.status_checks.observe_task(task, now.instant);
            self.observe_own_task(task, action, now);
        } else if action == Action::Remove || !task::is_runnable(task) {
            // One of our tasks may be waiting for a task of a removed service to stop.
            self.wakeups.notify(&task.id, now.instant);
            self.wakeups.cancel(&task.id);
            self.unstarted_secrets.remove(&task.id);
        }
    }

    /// Queues the work for a change to a task whose service has this orchestrator's mode.
    fn observe_own_task(&mut self, task: &Task, action: Action, now: Now) {
        M::queue_for_task(&mut self.pending, task, action);

        if action != Action::Remove && is_unstarted_with_secrets(task) {
            self.unstarted_secrets
                .insert(task.id.clone(), secret_ids(task));
        } else {
            self.unstarted_secrets.remove(&task.id);
        }

        self.wakeups.notify(&task.id, now.instant);
        if action == Action::Remove {
            self.wakeups.cancel(&task.id);
            self.pending.tasks.remove(&task.id);
            return;
        }

        // A replacement is created without being started. Revisit it after its restart delay.
        if action == Action::Create && task.desired_state == READY {
            let wake = Wake::After(TaskFacts::own_delay(task).unwrap_or_default());
            self.wakeups.schedule(task.id.clone(), wake, now.instant);
        }

        // The updater must rescan the service in two cases: a task was restarted with an old
        // revision, or a start-first replacement exited successfully before it could take over.
        if (action == Action::Create && fallback::is_restarted_fallback(task))
            || (has_succeeded(task)
                && Succession::of(task)
                    .is_some_and(|succession| succession.order == Order::StartFirst))
        {
            self.pending.services.insert(task.service_id.clone());
        }

        if self.may_need_restart(task) || is_late_result(task) {
            self.pending.tasks.insert(task.id.clone());
        }

        // If a replacement was cancelled, as by an update, recheck the task that it was to replace.
        // A task on a drained node then needs another replacement.
        if !task::is_runnable(task)
            && TaskFacts::stop(task) != Some(StopKind::Terminated)
            && let Some(succession) = Succession::of(task)
            && (succession.trigger == Trigger::Drain || task::observed_state(task) < task::RUNNING)
        {
            self.pending.tasks.insert(succession.predecessor_id.into());
        }
    }

    fn observe_node(&mut self, node: &Node, old: Option<&Node>, action: Action) {
        let removed = action == Action::Remove;
        if removed {
            self.keeps_tasks.remove(&node.id);
        } else {
            self.keeps_tasks.insert(node.id.clone(), keeps_tasks(node));
        }

        // A new leader marks every node as unknown, which is no reason to read their tasks.
        let is_unknown = node.status().state() == node_status::State::Unknown;
        let eligibility_changed = old.is_none_or(|old| {
            if is_unknown && !task::is_down(old) {
                return task::attributes_changed(old, node);
            }
            task::eligibility_changed(old, node)
        });

        let is_affected = task::is_down_drained_or_removed((!removed).then_some(node))
            || (eligibility_changed && (M::NODE_BOUND || !keeps_tasks(node)));
        if is_affected && !self.services.is_empty() {
            self.pending.nodes.insert(node.id.clone());
        }
    }

    /// Queues the down, drained and disconnected nodes, after a change that may have ended the
    /// volume affinity of their tasks.
    fn recheck_kept_tasks(&mut self) {
        if !M::NODE_BOUND && !self.services.is_empty() {
            let lost = self.keeps_tasks.iter().filter(|(_, keeps)| !**keeps);
            self.pending.nodes.extend(lost.map(|(id, _)| id.clone()));
        }
    }

    /// Returns false if the task is certain to need no restart, which saves reading its slot.
    fn may_need_restart(&self, task: &Task) -> bool {
        let may_have_to_leave =
            self.keeps_tasks.get(&task.node_id) != Some(&true) || was_evicted(task);
        let may_be_stuck =
            task::is_failing_to_prepare(task.status()) || TaskFacts::is_released(task);
        needs_restart(
            task,
            may_be_stuck || (may_have_to_leave && !task.node_id.is_empty()),
        )
    }

    fn update_pending_since(&mut self, now: Now) {
        if self.pending_since.is_none() && !self.pending.is_empty() {
            self.pending_since = Some(now.instant);
        }
    }
}

/// Returns true if no task has to leave the node because of its state or availability.
fn keeps_tasks(node: &Node) -> bool {
    !task::is_down_drained_or_removed(Some(node)) && !task::is_disconnected(node)
}

/// Returns true if the removal of a secret could still keep the task from starting.
fn is_unstarted_with_secrets(task: &Task) -> bool {
    task::is_runnable(task)
        && task::observed_state(task) <= READY
        && !task.spec().container().secrets.is_empty()
}

fn secret_ids(task: &Task) -> Vec<String> {
    let secrets = task.spec().container().secrets.iter();
    secrets.map(|secret| secret.secret_id.clone()).collect()
}

fn is_default(cluster: &Cluster) -> bool {
    cluster.spec().annotations().name == DEFAULT_CLUSTER
}
