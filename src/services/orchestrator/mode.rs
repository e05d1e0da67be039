//! The machine that the orchestrators of all modes share.
//!
//! Services whose tasks are looked after in the same way form a [`ServiceMode`]. For each family one
//! [`Orchestrator`] hears of services, tasks and nodes, remembers which of them need attention, lets
//! replacements wait their turn, and works all of that off one [`pass`] at a time. Updates of
//! services that have changed travel along; see [`super::updater`]. What is particular to a family (how many tasks there should be, and what becomes of one that ended) is in its own
//! room.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Debug;
use std::marker::PhantomData;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::delays::{DelayedStart, DelayedStarts, Due};
use super::history::RestartHistory;
use super::restart::{RestartContext, restart};
use super::task::{self, ASSIGNED, IdSource, TaskMaker};
use super::updater::{UpdatePass, Updated, Updates};
use super::{pass, rebalance, repair};
use crate::api::types::{Cluster, Node, Service, Task};
use crate::services::leader::bootstrap::{DEFAULT_CLUSTER, default_cluster};
use crate::services::leader::reconcile::{Now, Reconciler, drive};
use crate::services::leader::{LeaderService, Ready, Term};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx,
};

/// Services whose tasks are looked after in the same way. The value is what the family knows from one pass
/// to the next; it is forgotten whenever the state is loaded anew.
pub trait ServiceMode: Debug + Default + Send + Sync + 'static {
    /// Short name for logs.
    const NAME: &'static str;
    /// This family also clears away the tasks of services that do not exist, and of all services that are removed:
    /// their own family may not have been listening. One family does.
    const CLEARS_OWNERLESS: bool = false;
    /// Its tasks stay on their nodes. Nodes matter also when they are well: there may be tasks to create on them.
    const FOLLOWS_NODES: bool = false;
    /// Its tasks are moved to other nodes on request.
    const MOVES: bool = false;

    /// Whether a service belongs to the family.
    fn owns(service: &Service) -> bool;

    /// Notes what the change of a task means beyond the task itself.
    fn note_task(_pending: &mut Pending, _task: &Task, _action: Action) {}

    /// Forgets a service that has been removed.
    fn forget(&mut self, _service_id: &str) {}

    /// Deals with a task that was meant to go on, and has ended or sits on a node where it has no
    /// business. By default it is restarted.
    fn mend(
        tx: &mut Tx,
        task: &Task,
        service: &Service,
        context: &mut RestartContext<'_>,
    ) -> Result<Option<DelayedStart>, StoreError> {
        restart(tx, task, service, context)
    }

    /// Looks at nodes that have changed. By default their tasks are looked at one by one.
    fn visit_nodes(
        store: &Store,
        pass: &mut Pass<Self>,
        nodes: BTreeSet<String>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        pass::note_tasks_on(store, pass, nodes)
    }

    /// Brings one service to what it asks for. `true` if there is more to do than one pass allows.
    fn reconcile(
        store: &Store,
        pass: &mut Pass<Self>,
        service_id: &str,
    ) -> impl Future<Output = Result<bool, StoreError>> + Send;
}

/// The leader service that looks after a family.
#[derive(Debug)]
pub struct FamilyService<F>(PhantomData<fn() -> F>);

impl<F> Default for FamilyService<F> {
    fn default() -> FamilyService<F> {
        FamilyService(PhantomData)
    }
}

impl<F: ServiceMode> LeaderService for FamilyService<F> {
    fn name(&self) -> &'static str {
        F::NAME
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        drive(term, ready, Orchestrator::<F>::default()).boxed()
    }
}

/// What an orchestrator knows between two passes.
#[derive(Debug, Default)]
pub struct Orchestrator<F> {
    ids: IdSource,
    cluster: Option<Arc<Cluster>>,
    /// Every known node, and which tasks may stay there.
    nodes: HashMap<String, Standing>,
    delays: DelayedStarts,
    /// Travels with the pass that is under way, as does what the family knows.
    history: RestartHistory,
    family: F,
    updates: Updates,
    pending: Pending,
    /// Since when something is pending.
    pending_since: Option<Instant>,
}

/// Which tasks may stay on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    All,
    /// Those that it has taken up.
    Taken,
    None,
}

impl Standing {
    fn of(node: &Node) -> Standing {
        if task::is_invalid_node(Some(node)) {
            Standing::None
        } else if task::is_late(node) {
            Standing::Taken
        } else {
            Standing::All
        }
    }
}

/// What needs attention. Bounded by the number of stored objects.
#[derive(Debug, Default)]
pub struct Pending {
    pub services: BTreeSet<String>,
    pub removed_services: BTreeSet<String>,
    /// Tasks whose service was missing when the state was loaded.
    pub ownerless: BTreeSet<String>,
    /// Tasks to mend, if they still need it.
    pub tasks: BTreeSet<String>,
    /// Nodes that have changed.
    pub nodes: BTreeSet<String>,
    /// Slots to be counted anew by service, for families that keep count.
    pub slots: BTreeMap<String, BTreeSet<u64>>,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.services.is_empty()
            && self.removed_services.is_empty()
            && self.ownerless.is_empty()
            && self.tasks.is_empty()
            && self.nodes.is_empty()
            && self.slots.is_empty()
    }
}

/// One pass over what is pending and due.
pub struct Pass<F> {
    pub pending: Pending,
    pub starts: Vec<Due>,
    pub history: RestartHistory,
    pub family: F,
    /// Updates that have something to do.
    pub updates: UpdatePass,
    /// What was done for updates, and which services want one.
    pub updated: Updated,
    pub maker: TaskMaker,
}

/// What a pass leaves behind.
pub struct Passed<F> {
    pub history: RestartHistory,
    pub family: F,
    pub updated: Updated,
    /// Replacements that were created and now wait.
    pub waiting: Vec<DelayedStart>,
    /// Services that want another look.
    pub unfinished: Vec<String>,
}

impl<F: ServiceMode> Reconciler for Orchestrator<F> {
    type Work = Pass<F>;
    type Outcome = Passed<F>;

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
            .map(|node| (node.id.clone(), Standing::of(&node)))
            .collect();
        let findings = repair::check_tasks(view, now, F::owns, F::CLEARS_OWNERLESS, |task| {
            self.needs_mending(task) || (F::MOVES && rebalance::is_decided(task))
        })?;
        self.history = findings.history;
        self.family = F::default();
        self.resume_waits(view, findings.waiting, now)?;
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
                AnyObject::Service(service) => self.observe_service(service, change.action),
                AnyObject::Task(task) => {
                    self.updates.observe_task(task, change.action, now);
                    self.observe_task(task, change.action, now);
                }
                AnyObject::Node(node) => {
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
        // Whoever fails before its own start is replaced after it, or a task that is rejected at
        // once would be replaced in a tight loop.
        pending.tasks.retain(|id| !self.delays.restart_after(id));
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
            family: std::mem::take(&mut self.family),
            updates: self.updates.plan(now),
            updated: Updated::default(),
            maker: TaskMaker {
                cluster: self.cluster.clone(),
                ids: self.ids,
                now: now.wall,
            },
        })
    }

    fn perform(store: Store, work: Pass<F>) -> BoxFuture<'static, Result<Passed<F>, StoreError>> {
        pass::run(store, work).boxed()
    }

    fn settle(&mut self, passed: Passed<F>, now: Now) {
        self.history = passed.history;
        self.family = passed.family;
        for start in passed.waiting {
            self.delays.arm(start, now.instant);
        }
        self.updates.settle(passed.updated, now);
        self.pending.services.extend(passed.unfinished);
        self.note_pending(now);
    }
}

impl<F: ServiceMode> Orchestrator<F> {
    /// An orchestrator that knows nothing yet.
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
                self.pending.services.insert(service.id.clone());
            }
            Action::Remove if owns || F::CLEARS_OWNERLESS => {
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
        if action == Action::Remove {
            self.delays.old_stopped(&task.id);
            self.delays.cancel(&task.id);
            self.pending.tasks.remove(&task.id);
            return;
        }
        if F::MOVES
            && action == Action::Create
            && let Some(start) = rebalance::wait_of(task)
        {
            self.delays.arm(start, now.instant);
        }
        if task::is_terminal(task) {
            self.delays.old_stopped(&task.id);
        }
        if self.needs_mending(task) {
            self.pending.tasks.insert(task.id.clone());
        }
        if F::MOVES && rebalance::is_decided(task) {
            self.pending.tasks.insert(task.id.clone());
            // The old task may have been replaced meanwhile, which is one too many.
            self.pending.services.insert(task.service_id.clone());
        }
    }

    fn observe_node(&mut self, node: &Node, old: Option<&Node>, action: Action) {
        let gone = action == Action::Remove;
        let standing = Standing::of(node);
        if gone {
            self.nodes.remove(&node.id);
        } else {
            self.nodes.insert(node.id.clone(), standing);
        }
        if gone || task::is_down(node) {
            self.delays.node_lost(&node.id);
        }
        let changed = old.is_none_or(|old| task::takes_other_tasks(old, node));
        let lost = match standing {
            Standing::None => true,
            Standing::Taken => !F::FOLLOWS_NODES && changed,
            Standing::All => false,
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

    /// Whether a task that is meant to go on does not, or has no business where it is.
    fn needs_mending(&self, task: &Task) -> bool {
        let standing = self.nodes.get(&task.node_id).copied();
        let misplaced = match standing.unwrap_or(Standing::None) {
            _ if task.node_id.is_empty() => false,
            Standing::None => true,
            Standing::Taken => !F::FOLLOWS_NODES && task::observed(task) == ASSIGNED,
            Standing::All => false,
        };
        task::needs_mending(task, misplaced)
    }

    /// Takes over the waits that the view shows, and ends those that events would have ended.
    fn resume_waits(
        &mut self,
        view: &ReadTx,
        waiting: Vec<DelayedStart>,
        now: Now,
    ) -> Result<(), StoreError> {
        let still: BTreeSet<&str> = waiting.iter().map(|start| start.task_id.as_str()).collect();
        self.delays.retain(|task_id| still.contains(task_id));
        for start in waiting {
            if !self.delays.is_waiting(&start.task_id) {
                self.delays.arm(start, now.instant);
            }
        }
        for old in self.delays.olds() {
            if pass::has_let_go(view, &old)? {
                self.delays.old_stopped(&old.id);
            }
        }
        Ok(())
    }

    fn note_pending(&mut self, now: Now) {
        if self.pending_since.is_none() && !self.pending.is_empty() {
            self.pending_since = Some(now.instant);
        }
    }
}

fn is_default(cluster: &Cluster) -> bool {
    let annotations = cluster
        .spec
        .as_ref()
        .and_then(|spec| spec.annotations.as_ref());
    annotations.is_some_and(|annotations| annotations.name == DEFAULT_CLUSTER)
}
