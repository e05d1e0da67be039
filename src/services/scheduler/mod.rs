//! Which node runs which task.
//!
//! The scheduler takes tasks that are pending and binds each to a node, for good; a task that came with its
//! node is confirmed there. A task that no node can take stays pending, says why, and is tried again when
//! something changes that could help it. The scheduler never moves a task.
//!
//! - [`state`]: what is known of tasks, and how it is learnt
//! - [`nodes`]: what every node has and what is taken of it
//! - [`order`]: numbers that stand for node IDs
//! - [`requirements`]: what a task asks of a node; the filters and their explanations
//! - [`placement`]: the best node for one task at a time
//! - [`queue`]: groups of interchangeable tasks that wait
//! - [`failures`]: nodes on which a service keeps failing
//! - [`pass`]: from knowledge to decisions; pure
//! - [`commit`]: decisions become transactions
//! - [`debounce`]: when to do all that
//! - [`rebalance`]: which tasks would run elsewhere if they were placed now
//! - [`survey`]: the same knowledge for people: which nodes refuse a task and why, where tasks would go
//!
//! Cluster volumes are not built yet; their filter would be the last one.

pub mod commit;
pub mod debounce;
pub mod failures;
pub mod nodes;
pub mod order;
pub mod pass;
pub mod placement;
pub mod queue;
pub mod rebalance;
pub mod requirements;
pub mod state;
pub mod survey;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::time::Instant;

use super::leader::reconcile::{Now, Reconciler, drive};
use super::leader::{LeaderService, Ready, Term};
use crate::api::types::{Node, Service, Task, TaskState};
use crate::storage::{By, EventBatch, Interest, ReadTx, Store, StoreError, Table};
use commit::{Decision, Written};
use debounce::Debounce;
use state::State;

const NAME: &str = "scheduler";

/// The states of tasks that wait for a node or hold something of one.
const CONCERNED: [TaskState; 7] = [
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
];

/// The leader service. Cheap to clone; clones know the same.
#[derive(Debug, Default, Clone)]
pub struct Scheduler {
    knowledge: SchedulerView,
}

impl Scheduler {
    /// What the scheduler of the present term knows, for those who explain it.
    pub fn knowledge(&self) -> SchedulerView {
        self.knowledge.clone()
    }
}

/// A view of what the scheduler of the present term knows. There is nothing to see while no term has loaded it.
#[derive(Debug, Default, Clone)]
pub struct SchedulerView(Arc<Mutex<Weak<Mutex<State>>>>);

impl SchedulerView {
    fn state(&self) -> Arc<Mutex<State>> {
        let state = self.0.lock().upgrade();
        state.unwrap_or_default()
    }

    /// Everything that is counted, to be compared with a recount.
    #[cfg(test)]
    pub fn counts(&self) -> Vec<String> {
        self.state().lock().nodes.counts()
    }
}

impl LeaderService for Scheduler {
    fn name(&self) -> &'static str {
        NAME
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        let scheduling = Scheduling::sharing(self.knowledge());
        scheduling.state.lock().debounce = Debounce::eager();
        drive(term, ready, scheduling).boxed()
    }
}

/// The scheduler between two passes.
#[derive(Debug, Default)]
pub struct Scheduling {
    /// Its own: the scheduler of a term that has ended may go on loading for a while, beside its successor.
    state: Arc<Mutex<State>>,
    /// A pass is due even if nothing changes.
    more_at: Option<Instant>,
}

impl Scheduling {
    /// A scheduler that lets others see what it knows.
    pub fn sharing(knowledge: SchedulerView) -> Scheduling {
        let scheduling = Scheduling::default();
        *knowledge.0.lock() = Arc::downgrade(&scheduling.state);
        scheduling
    }
}

/// Decisions on their way into the store.
pub struct Pass {
    decisions: Vec<Decision>,
    now: Timestamp,
}

impl Reconciler for Scheduling {
    type Work = Pass;
    type Outcome = Vec<(Arc<str>, Written)>;

    fn name(&self) -> &'static str {
        NAME
    }

    fn interests(&self) -> Vec<Interest> {
        [Table::Task, Table::Node, Table::Service]
            .map(Interest::Table)
            .to_vec()
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        state.reset();
        view.each::<Service>(By::All, |service| {
            state.observe_service(service, false);
        })?;
        for concerned in CONCERNED {
            view.each::<Task>(By::TaskState(concerned), |task| {
                state.observe_task(task, now.instant);
            })?;
        }
        view.each::<Node>(By::All, |node| {
            state.observe_node(node, false);
        })?;
        state.loaded = true;
        self.more_at = Some(now.instant);
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        let mut state = self.state.lock();
        for change in &batch.changes {
            state.observe(change, now.instant);
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let changes = self.state.lock().debounce.due();
        changes.into_iter().chain(self.more_at).min()
    }

    fn plan(&mut self, now: Now) -> Option<Pass> {
        let mut state = self.state.lock();
        state.debounce.clear();
        debug_assert!(
            state.is_balanced(),
            "accounts of nodes differ from their tasks"
        );
        let (decisions, more_at) = state.pass(now.instant);
        self.more_at = more_at;
        (!decisions.is_empty()).then_some(Pass {
            decisions,
            now: now.wall,
        })
    }

    fn perform(
        store: Store,
        work: Pass,
    ) -> BoxFuture<'static, Result<Vec<(Arc<str>, Written)>, StoreError>> {
        commit::write(store, work.decisions, work.now).boxed()
    }

    fn settle(&mut self, written: Vec<(Arc<str>, Written)>, now: Now) {
        let mut state = self.state.lock();
        for (task_id, written) in written {
            if let Written::Refused(task) = written {
                state.refuse(&task_id, task.as_deref(), now.instant);
            }
        }
    }
}
