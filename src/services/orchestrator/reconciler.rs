//! The state machine shared by all service modes.
//!
//! An [`Orchestrator`] watches services, tasks and nodes, queues those that need work and processes
//! them one [`pass`] at a time. Its [`ServiceMode`] decides how many tasks a service needs and how
//! a task is replaced.

use std::collections::{HashMap, HashSet};
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::history::RestartHistory;
use super::mode::{Pass, PassResult, Pending, ServiceMode};
use super::start::{DelayedStart, DelayedStarts};
use super::task::{self, ASSIGNED, IdSource, READY, TaskFactory};
use super::updater::{UpdateResults, Updates};
use super::{pass, rebalance, repair};
use crate::api::types::{Cluster, Node, Service, Task};
use crate::services::bootstrap::{DEFAULT_CLUSTER, default_cluster};
use crate::services::leader::reconcile::{Now, Reconciler, drive};
use crate::services::leader::{LeaderService, Ready, Term};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table,
};

/// The leader service that runs the orchestrator of mode `F`.
#[derive(Debug)]
pub struct OrchestratorService<F>(PhantomData<fn() -> F>);

impl<F> Default for OrchestratorService<F> {
    fn default() -> OrchestratorService<F> {
        OrchestratorService(PhantomData)
    }
}

impl<F: ServiceMode> LeaderService for OrchestratorService<F> {
    fn name(&self) -> &'static str {
        F::NAME
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        drive(term, ready, Orchestrator::<F>::default()).boxed()
    }
}

/// The state of an orchestrator between passes.
#[derive(Debug, Default)]
pub struct Orchestrator<F> {
    ids: IdSource,
    cluster: Option<Arc<Cluster>>,
    nodes: HashMap<String, Retains>,
    /// IDs of the services of this mode.
    services: HashSet<String>,
    delays: DelayedStarts,
    /// Moved into the running pass and back, like `mode`.
    history: RestartHistory,
    mode: F,
    updates: Updates,
    pending: Pending,
    /// The time at which `pending` became non-empty.
    pending_since: Option<Instant>,
}

/// The tasks that may stay on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Retains {
    All,
    /// Only tasks that the agent has accepted.
    Accepted,
    None,
}

impl Retains {
    fn of(node: &Node) -> Retains {
        if task::is_invalid_node(Some(node)) {
            Retains::None
        } else if task::is_late(node) {
            Retains::Accepted
        } else {
            Retains::All
        }
    }
}

impl<F: ServiceMode> Reconciler for Orchestrator<F> {
    type Work = Pass<F>;
    type Outcome = PassResult<F>;

    fn name(&self) -> &'static str {
        F::NAME
    }

    fn interests(&self) -> Vec<Interest> {
        [Table::Service, Table::Task, Table::Node, Table::Cluster]
            .map(Interest::Table)
            .to_vec()
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.cluster = default_cluster(view)?;
        let nodes = view.find::<Node>(By::All)?.into_iter();
        self.nodes = nodes
            .map(|node| (node.id.clone(), Retains::of(&node)))
            .collect();
        let findings = repair::check_tasks(view, now, F::owns, F::CLEARS_OWNERLESS, |task| {
            self.needs_repair(task) || (F::MOVES && rebalance::is_decided(task))
        })?;
        self.history = findings.history;
        self.mode = F::default();
        self.services = findings.services.iter().cloned().collect();
        for start in findings.waiting {
            if !self.delays.is_delayed(&start.task_id) {
                self.delays.arm(start, now.instant);
            }
        }
        self.updates.reload(view, now)?;
        self.pending = Pending {
            services: findings.services,
            ownerless: findings.ownerless,
            tasks: findings.to_fix,
            ..Pending::default()
        };
        self.pending_since = None;
        self.note_pending(now);
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            match &change.object {
                AnyObject::Service(service) => {
                    self.delays.wake(&service.id, now.instant);
                    self.observe_service(service, change.action);
                }
                AnyObject::Task(task) => {
                    if self.services.contains(&task.service_id) {
                        self.updates.observe_task(task, change.action, now);
                    }
                    self.observe_task(task, change.action, now);
                }
                AnyObject::Node(node) => {
                    self.delays.wake(&node.id, now.instant);
                    self.observe_node(node, change.old::<Node>().map(|old| &**old), change.action);
                }
                AnyObject::Cluster(cluster) => self.observe_cluster(cluster, change.action),
                _ => {}
            }
        }
        self.note_pending(now);
    }

    fn next_due(&self) -> Option<Instant> {
        let timed = self.delays.next_due().into_iter();
        let timed = timed.chain(self.updates.next_due());
        timed.chain(self.pending_since).min()
    }

    fn plan(&mut self, now: Now) -> Option<Pass<F>> {
        let starts = self.delays.take_due(now.instant);
        let mut pending = std::mem::take(&mut self.pending);
        self.pending_since = None;
        // A task that fails before its start is replaced only after its delay. Otherwise a task
        // that is rejected immediately would be replaced in a tight loop.
        pending.tasks.retain(|id| !self.delays.restart_after(id));
        for service_id in &pending.removed_services {
            self.updates.cancel(service_id);
        }
        let updates_due = self
            .updates
            .next_due()
            .is_some_and(|due| due <= now.instant);
        if starts.is_empty() && pending.is_empty() && !updates_due {
            return None;
        }
        Some(Pass {
            pending,
            starts,
            history: std::mem::take(&mut self.history),
            mode: std::mem::take(&mut self.mode),
            updates: self.updates.plan(now),
            updated: UpdateResults::default(),
            factory: TaskFactory {
                cluster: self.cluster.clone(),
                ids: self.ids,
                now: now.wall,
            },
        })
    }

    fn perform(
        store: Store,
        work: Pass<F>,
    ) -> BoxFuture<'static, Result<PassResult<F>, StoreError>> {
        pass::run(store, work).boxed()
    }

    fn settle(&mut self, passed: PassResult<F>, now: Now) {
        self.history = passed.history;
        self.mode = passed.mode;
        self.delays.settle(passed.waiting, now.instant);
        self.updates.settle(passed.updated, now);
        self.pending.services.extend(passed.unfinished);
        self.note_pending(now);
    }
}

impl<F: ServiceMode> Orchestrator<F> {
    /// Creates an orchestrator that takes task IDs from `ids`.
    #[cfg(test)]
    pub fn new(ids: IdSource) -> Orchestrator<F> {
        Orchestrator {
            ids,
            ..Orchestrator::default()
        }
    }

    fn observe_service(&mut self, service: &Service, action: Action) {
        let owns = F::owns(service);
        match action {
            Action::Create | Action::Update if owns => {
                self.services.insert(service.id.clone());
                self.pending.services.insert(service.id.clone());
            }
            Action::Remove if owns || F::CLEARS_OWNERLESS => {
                self.services.remove(&service.id);
                self.pending.services.remove(&service.id);
                self.pending.removed_services.insert(service.id.clone());
            }
            _ => {}
        }
    }

    fn observe_task(&mut self, task: &Task, action: Action, now: Now) {
        if task.service_id.is_empty() {
            return;
        }
        F::note_task(&mut self.pending, task, action);
        self.delays.wake(&task.id, now.instant);
        if action == Action::Remove {
            self.delays.cancel(&task.id);
            self.pending.tasks.remove(&task.id);
            return;
        }
        // A restart schedules its own delay. Any other prepared task starts as soon as it can.
        if action == Action::Create
            && task.desired_state == READY
            && self.services.contains(&task.service_id)
            && !self.delays.is_delayed(&task.id)
        {
            self.delays
                .arm(DelayedStart::after(&task.id, Duration::ZERO), now.instant);
        }
        if self.needs_repair(task) {
            self.pending.tasks.insert(task.id.clone());
        }
        if F::MOVES && rebalance::is_decided(task) {
            self.pending.tasks.insert(task.id.clone());
            // If the old task was restarted meanwhile, the slot has a surplus task.
            self.pending.services.insert(task.service_id.clone());
        }
    }

    fn observe_node(&mut self, node: &Node, old: Option<&Node>, action: Action) {
        let gone = action == Action::Remove;
        let retains = Retains::of(node);
        if gone {
            self.nodes.remove(&node.id);
        } else {
            self.nodes.insert(node.id.clone(), retains);
        }

        let changed = old.is_none_or(|old| task::eligibility_changed(old, node));
        let lost = match retains {
            Retains::None => true,
            Retains::Accepted => !F::FOLLOWS_NODES && changed,
            Retains::All => false,
        };
        if gone || lost || (F::FOLLOWS_NODES && changed) {
            self.pending.nodes.insert(node.id.clone());
        }
    }

    fn observe_cluster(&mut self, cluster: &Arc<Cluster>, action: Action) {
        if is_default(cluster) {
            self.cluster = (action != Action::Remove).then(|| Arc::clone(cluster));
        }
    }

    /// Returns true if a runnable task has terminated or must leave its node.
    fn needs_repair(&self, task: &Task) -> bool {
        let retains = self.nodes.get(&task.node_id).copied();
        let misplaced = match retains.unwrap_or(Retains::None) {
            _ if task.node_id.is_empty() => false,
            Retains::None => true,
            Retains::Accepted => !F::FOLLOWS_NODES && task::observed(task) == ASSIGNED,
            Retains::All => false,
        };
        task::needs_repair(task, misplaced)
    }

    fn note_pending(&mut self, now: Now) {
        if self.pending_since.is_none() && !self.pending.is_empty() {
            self.pending_since = Some(now.instant);
        }
    }
}

fn is_default(cluster: &Cluster) -> bool {
    let annotations = cluster.spec().annotations.as_ref();
    annotations.is_some_and(|annotations| annotations.name == DEFAULT_CLUSTER)
}
