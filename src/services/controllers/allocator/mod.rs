//! The allocator: subnets, addresses and ports for networks, services, tasks and nodes.
//!
//! | Object  | Fields written                                         |
//! |---------|--------------------------------------------------------|
//! | Network | `ipam` (subnets, gateways), `driver_state` (VXLAN IDs) |
//! | Service | `endpoint` (virtual IPs, published ports)              |
//! | Task    | `networks`, `endpoint`, `status` (NEW to PENDING)      |
//! | Node    | `attachments` (one load balancer address per network)  |
//!
//! The store is the only record of what is allocated. The *ledger* is an in-memory index of the
//! addresses and ports in use. It is derived from committed objects and changes only when a commit
//! is observed, so a failed write needs no rollback and an address is reused only after its release
//! is durable. `state` is the pure state machine around the ledger; this module connects it to the
//! store as a [`Reconciler`]. See `docs/design/networking.md`.

mod error;
mod ipam;
mod ledger;
pub(crate) mod metrics;
mod networks;
mod planner;
mod pool;
mod ports;
mod queue;
mod ranges;
mod removal;
mod state;
#[cfg(test)]
mod tests;
mod update;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::error;

pub(crate) use self::error::AllocError;
pub(crate) use self::ipam::parse_address;
pub(crate) use self::networks::{AddressSpace, validate_ipam_config};
pub(crate) use self::removal::{NetworkRemover, remove_network, tasks_on_network};
use self::state::State;
use self::update::{ApplyOutcome, Update};
use crate::api::admin::NetworkStatus;
use crate::api::task::RUNNING;
use crate::api::types::{Service, Task};
use crate::services::leader::LeaderService;
use crate::services::leader::reconcile::{Now, Reconciler, read, update_in_batches};
use crate::services::leader::scan::{TaskLoader, load_alone, scanning_loop};
use crate::services::members::local_subnets;
use crate::services::model::facts::AllocationFailure;
use crate::storage::{Change, EventBatch, Interest, ReadTx, Store, StoreError, Table};

/// Time from a change of the allocations to the next audit, which rebuilds the allocator's
/// in-memory state from the store and compares the two. An idle cluster is not audited.
const AUDIT_DELAY: Duration = Duration::from_secs(600);

/// Maximum number of changes to buffer during an audit. If more arrive, the audit is abandoned.
const AUDIT_BACKLOG_MAX: usize = 20_000;

/// A handle for running and querying the allocator. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Allocator {
    /// The state of the current leadership term, if this manager leads.
    state: Arc<Mutex<Weak<Mutex<State>>>>,
    host_subnets: Arc<Mutex<Vec<IpNet>>>,
}

impl Allocator {
    /// Returns a network's address usage or allocation error, or `None` on a follower.
    pub(crate) fn network_status(&self, id: &str) -> Option<NetworkStatus> {
        let state = self.state.lock().upgrade()?;
        Some(state.lock().network_status(id))
    }

    /// Sets the subnets of the managers' hosts, which automatic subnets avoid if possible.
    pub(crate) fn set_host_subnets(&self, subnets: Vec<IpNet>) {
        *self.host_subnets.lock() = subnets;
    }

    /// Calls [`services_sharing_addresses`] if the store had duplicate allocations when this leader
    /// loaded it. Our allocator never creates duplicates, so the scan is normally skipped.
    pub(crate) fn services_sharing_addresses(&self, store: &Store) -> Vec<String> {
        let state = self.state.lock().upgrade();
        if !state.is_some_and(|state| state.lock().had_duplicates) {
            return Vec::new();
        }
        store.view(services_sharing_addresses).unwrap_or_default()
    }

    pub(crate) fn leader_service(&self) -> Arc<dyn LeaderService> {
        let allocator = self.clone();
        scanning_loop(move |_| {
            // Requests that create networks refresh the host subnets. The first ingress network is
            // created without a request, so set them here too.
            allocator.set_host_subnets(local_subnets());

            let reconciler = AllocatorLoop {
                host_subnets: allocator.host_subnets.clone(),
                ..AllocatorLoop::default()
            };
            *allocator.state.lock() = Arc::downgrade(&reconciler.state);
            reconciler
        })
    }
}

/// Returns the names of the services that have a running task whose address another task also has.
/// Docker's manager can assign an address twice.
pub fn services_sharing_addresses(view: &ReadTx) -> Result<Vec<String>, StoreError> {
    let mut holders = HashMap::new();
    let mut service_ids = BTreeSet::new();
    let is_running = |_, observed| observed == RUNNING;
    view.each_task_in_states(is_running, |task| {
        for attachment in &task.networks {
            for address in &attachment.addresses {
                let key = (attachment.network().id.clone(), address.clone());
                if let Some(other) = holders.insert(key, task.service_id.clone()) {
                    service_ids.extend([other, task.service_id.clone()]);
                }
            }
        }
    })?;

    let mut names = Vec::new();
    for id in &service_ids {
        let service = view.get::<Service>(id)?;
        names.extend(service.map(|service| service.spec().annotations().name.clone()));
    }
    names.sort();
    Ok(names)
}

/// The allocator's reconciler for one leadership term.
#[derive(Debug, Default)]
pub struct AllocatorLoop {
    state: Arc<Mutex<State>>,
    host_subnets: Arc<Mutex<Vec<IpNet>>>,
    /// When to allocate next, or `None` if there is nothing to do.
    work_due: Option<Instant>,
    /// Whether a round of work was planned and has not finished successfully. After a failure, its
    /// writes may still commit.
    has_unsettled_pass: bool,
    /// The time of the next consistency check against the store, or `None` if no allocation has
    /// changed since the last check.
    audit_due: Option<Instant>,
    /// The counter of allocation changes, as of the last load or consistency check against the
    /// store.
    audited_revision: u64,
    /// Changes observed during the running audit, with their log indexes. `None` if no audit is
    /// running, or it was abandoned.
    audit_backlog: Option<Vec<(u64, Arc<Change>)>>,
}

/// One unit of the allocator's work, and the time at which it was planned.
pub struct Pass(Work, Now);

enum Work {
    /// Stores allocations.
    Write(Vec<Update>),
    /// Waits until every write proposed so far is applied.
    Barrier,
    /// Rebuilds the state from the store.
    Audit,
}

#[derive(Default)]
pub struct PassResult {
    /// Whether a planned update was not stored, which leaves its addresses and ports free.
    has_stale_updates: bool,
    /// The state that an audit rebuilt, and the log index that it reflects.
    rebuilt: Option<(State, u64)>,
}

/// The allocator's state while it is being loaded from the store.
pub(crate) struct Partial(State);

impl TaskLoader for AllocatorLoop {
    type Partial = Partial;

    fn loads_tasks_in(desired: i32, observed: i32) -> bool {
        State::needs_tasks_in(desired, observed)
    }

    fn begin_load(&mut self, view: &ReadTx, now: Now) -> Result<Partial, StoreError> {
        State::load_without_tasks(view, now.instant).map(Partial)
    }

    fn load_task(&mut self, Partial(state): &mut Partial, task: &Arc<Task>, now: Now) {
        state.restore(task, now.instant);
    }

    fn finish_load(
        &mut self,
        Partial(state): Partial,
        _: &ReadTx,
        now: Now,
    ) -> Result<(), StoreError> {
        self.audited_revision = state.revision();
        self.audit_due = None;
        self.audit_backlog = None;
        *self.state.lock() = state;
        self.update_due_times(now);
        Ok(())
    }
}

impl Reconciler for AllocatorLoop {
    type Work = Pass;
    type Outcome = PassResult;
    const NAME: &'static str = "allocator";

    fn interests(&self) -> Vec<Interest> {
        [Table::Network, Table::Node, Table::Service, Table::Task]
            .map(Interest::Table)
            .to_vec()
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        load_alone(self, view, now)
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            self.state.lock().observe(change, now.instant);
            if let Some(backlog) = &mut self.audit_backlog {
                backlog.push((batch.index, change.clone()));
            }
        }

        self.audit_backlog
            .take_if(|backlog| backlog.len() > AUDIT_BACKLOG_MAX);
        self.update_due_times(now);
    }

    fn next_due(&self) -> Option<Instant> {
        self.work_due.or(self.audit_due)
    }

    fn plan(&mut self, now: Now) -> Option<Pass> {
        let work = self.next_work(now);
        self.has_unsettled_pass = work.is_some();
        self.update_due_times(now);
        Some(Pass(work?, now))
    }

    async fn perform(store: Store, Pass(work, now): Pass) -> Result<PassResult, StoreError> {
        let mut result = PassResult::default();
        match work {
            Work::Write(updates) => {
                let applied = write_updates(&store, updates, now).await?;
                write_updates(&store, oversized_task_errors(&applied), now).await?;
                result.has_stale_updates = applied
                    .iter()
                    .any(|(_, applied)| *applied != Some(ApplyOutcome::Done));
            }
            Work::Barrier => store.update(|_| Ok::<_, StoreError>(())).await?,
            Work::Audit => {
                let rebuilt = read(&store, move |view| {
                    Ok((State::load(view, now.instant)?, view.applied()))
                })
                .await?;
                result.rebuilt = Some(rebuilt);
            }
        }
        Ok(result)
    }

    fn settle(&mut self, result: PassResult, now: Now) {
        self.has_unsettled_pass = false;
        if result.has_stale_updates {
            self.state.lock().retry_conflicts();
        }
        if let Some((rebuilt, index)) = result.rebuilt {
            self.finish_audit(rebuilt, index, now);
        }
        self.update_due_times(now);
    }
}

/// Stores allocations. The outcome of an update is `None` if the store rejected it.
async fn write_updates(
    store: &Store,
    updates: Vec<Update>,
    now: Now,
) -> Result<Vec<(Update, Option<ApplyOutcome>)>, StoreError> {
    update_in_batches(store, updates, "store an allocation", move |tx, update| {
        update.apply(tx, now.wall)
    })
    .await
}

/// Returns an error status for each task whose allocation the store rejected. That happens if the
/// task has outgrown a raft log entry, so a retry would be futile.
fn oversized_task_errors(applied: &[(Update, Option<ApplyOutcome>)]) -> Vec<Update> {
    let mut errors = Vec::new();
    for outcome in applied {
        if let (Update::Task { id, .. }, None) = outcome {
            errors.push(Update::TaskError {
                full_network_ids: Vec::new(),
                id: id.clone(),
                error: "task is too large to store; attach fewer networks".to_owned(),
                lack: AllocationFailure::Network,
            });
        }
    }
    errors
}

impl AllocatorLoop {
    fn update_due_times(&mut self, now: Now) {
        let state = self.state.lock();
        self.work_due = state.next_due(now.instant);
        if state.revision() != self.audited_revision {
            self.audit_due.get_or_insert(now.instant + AUDIT_DELAY);
        }
    }

    fn next_work(&mut self, now: Now) -> Option<Work> {
        // A failed pass may have proposed writes that the reloaded state does not include yet.
        // Wait for them, or their addresses could be allocated twice.
        if self.has_unsettled_pass {
            return Some(Work::Barrier);
        }

        let mut state = self.state.lock();
        state
            .space
            .host_subnets
            .clone_from(&self.host_subnets.lock());

        if self.audit_due.take_if(|due| *due <= now.instant).is_some() {
            self.audited_revision = state.revision();
            self.audit_backlog = Some(Vec::new());
            return Some(Work::Audit);
        }

        let updates = state.plan(now.instant);
        (!updates.is_empty()).then_some(Work::Write(updates))
    }

    /// Brings the state that an audit rebuilt at log index `index` up to date with the later
    /// changes. The result replaces the allocator's state if the two disagree on what is allocated.
    fn finish_audit(&mut self, mut rebuilt: State, index: u64, now: Now) {
        let Some(backlog) = self.audit_backlog.take() else {
            return;
        };
        for (_, change) in backlog.iter().filter(|(at, _)| *at > index) {
            rebuilt.observe(change, now.instant);
        }

        let mut state = self.state.lock();
        if state.ledger() != rebuilt.ledger() {
            error!(
                index,
                "allocator state differed from the store and was rebuilt"
            );
            if let Some(repairs) = &*metrics::AUDIT_REPAIRS {
                repairs.inc();
            }
            *state = rebuilt;
        }
    }
}
