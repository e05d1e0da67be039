//! A summary of the nodes, services and tasks in one store view.
//!
//! To keep the scan cheap, a service's tasks are decoded only if it has an unfinished update or
//! tasks that are starting or have exited. Each `now` is in Unix seconds.

use std::collections::{BTreeMap, HashSet};

use ipnet::Ipv4Net;

use crate::api::failures::{self, Failures};
use crate::api::network::DEFAULT_ADDRESS_POOL;
use crate::api::task::{self, COMPLETE, FAILED, NEW, REJECTED, RUNNING};
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Network, Node, Service, Task, TaskState};
use crate::api::{naming, pair};
use crate::services::allocator;
use crate::services::bootstrap::default_cluster;
use crate::services::orchestrator::lifecycle::SlotKey;
use crate::services::orchestrator::updater::is_outdated;
use crate::services::scheduler::requirements::{self, PENDING_REASONS};
use crate::storage::tables::counts::TaskCounts;
use crate::storage::{By, ReadTx, StoreError};

/// A task that has run this long no longer counts as crash-looping.
const STABLE_SECS: i64 = 5 * 60;
/// With at least this restart delay, successful exits count as periodic runs, not a crash loop.
const PERIODIC_DELAY_SECS: i64 = 60;

/// The number of characters to which the errors of pending tasks are truncated.
const TEXT_CHARS_MAX: usize = 300;

/// The pending reason for tasks whose network has no free address.
pub(super) const REASON_ADDRESSES: &str = "addresses";
/// The pending reason for tasks with any other allocation error.
const REASON_ALLOCATION: &str = "allocation";
/// The pending reason for tasks that have not been processed yet.
const REASON_QUEUED: &str = "queued";
/// The pending reason for tasks that find no ready node.
const REASON_NO_NODE: &str = "no_node";

#[derive(Default)]
pub(super) struct Workload {
    /// By ID.
    pub nodes: BTreeMap<String, NodeFacts>,
    /// By ID.
    pub services: BTreeMap<String, ServiceFacts>,
    pub tasks: TaskCounts,
    /// The number of addresses in the default address pools.
    pub pool_size: u64,
    /// The number of addresses in the subnets taken from those pools.
    pub pool_used: u64,
}

#[derive(Default)]
pub(super) struct NodeFacts {
    pub name: String,
    pub state: State,
    pub availability: Availability,
    /// Whether this `swarmd` node leaves its tasks to the host's Docker Engine (`--pair-engine`).
    pub has_paired_engine: bool,
}

#[derive(Default)]
pub(super) struct ServiceFacts {
    pub name: String,
    /// The replica count or, for other modes, the number of tasks that should run.
    pub desired: u64,
    pub running: u64,
    /// Desired replicas that have no task, for example because restarts are exhausted.
    pub missing_replicas: u64,
    pub secs_since_update: i64,
    /// By the reason why the tasks wait, one of [`pending_reasons`].
    pub pending: BTreeMap<&'static str, Pending>,
    /// The name of the restarting task with the most consecutive failures, and those failures.
    pub restarting: Option<(String, Failures)>,
    /// The error of the task that failed last, if it had the current spec.
    pub last_error: Option<String>,
    pub rollout: Option<Rollout>,
}

/// Tasks that wait for the allocator or the scheduler, with the age and error of the oldest.
#[derive(Default)]
pub(super) struct Pending {
    pub count: u64,
    pub age_secs: i64,
    pub error: String,
}

/// An unfinished update or rollback.
#[derive(Default)]
pub(super) struct Rollout {
    pub state: UpdateState,
    /// Running tasks with the current spec.
    pub updated: u64,
    /// The oldest task with the current spec that is not running yet.
    pub waiting: Option<WaitingTask>,
}

pub(super) struct WaitingTask {
    pub name: String,
    pub state: TaskState,
    pub age_secs: i64,
}

impl Workload {
    /// Summarizes `view` at `now`, in Unix seconds.
    pub fn read(view: &ReadTx, now: i64) -> Result<Workload, StoreError> {
        let mut workload = Workload {
            tasks: view.task_totals().clone(),
            ..Default::default()
        };
        view.each::<Node>(By::All, |node| {
            workload.nodes.insert(node.id.clone(), node_facts(node));
        })?;
        for service in &view.find::<Service>(By::All)? {
            let facts = service_facts(view, service, now)?;
            workload.services.insert(service.id.clone(), facts);
        }
        for ((service_id, _), count_on_down_nodes) in view.running_on_down_nodes()? {
            if let Some(service) = workload.services.get_mut(service_id) {
                service.running = service.running.saturating_sub(*count_on_down_nodes);
            }
        }
        workload.read_pending(view, now)?;
        workload.read_cluster(view)?;
        Ok(workload)
    }

    fn read_pending(&mut self, view: &ReadTx, now: i64) -> Result<(), StoreError> {
        let is_pending = |desired, observed| desired <= COMPLETE && observed < task::ASSIGNED;
        view.each_task_in_states(is_pending, |task| {
            if let Some(service) = self.services.get_mut(&task.service_id) {
                let pending = service.pending.entry(pending_reason(task)).or_default();
                pending.count += 1;
                if pending.count == 1 || age_secs(task, now) > pending.age_secs {
                    pending.age_secs = age_secs(task, now);
                    pending.error = truncate(&task.status().err);
                }
            }
        })
    }

    fn read_cluster(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        let Some(cluster) = default_cluster(view)? else {
            return Ok(());
        };
        let mut pools: Vec<Ipv4Net> = cluster
            .default_address_pool
            .iter()
            .filter_map(|pool| pool.parse().ok())
            .collect();
        if pools.is_empty() {
            pools.push(DEFAULT_ADDRESS_POOL);
        }
        let size = |net: &Ipv4Net| 1u64 << (32 - net.prefix_len());
        self.pool_size = pools.iter().map(size).sum();
        view.each::<Network>(By::All, |network| {
            let configs = network.ipam.iter().flat_map(|ipam| &ipam.configs);
            for subnet in configs.filter_map(|config| config.subnet.parse::<Ipv4Net>().ok()) {
                if pools.iter().any(|pool| pool.contains(&subnet)) {
                    self.pool_used += size(&subnet);
                }
            }
        })
    }
}

fn node_facts(node: &Node) -> NodeFacts {
    NodeFacts {
        name: naming::node_display_name(node),
        state: node.status().state(),
        availability: node.spec().availability(),
        has_paired_engine: pair::engine_id(node).is_some(),
    }
}

fn service_facts(view: &ReadTx, service: &Service, now: i64) -> Result<ServiceFacts, StoreError> {
    let counts = view.task_counts_of_service(&service.id);
    let live = counts.sum(|desired, observed| desired <= COMPLETE && observed <= RUNNING);
    let desired = if task::is_replicated(service) {
        task::replicas(service)
    } else {
        live
    };
    let mut facts = ServiceFacts {
        name: service.spec().annotations().name.clone(),
        desired,
        running: counts.observed(TaskState::Running),
        missing_replicas: desired.saturating_sub(counts.sum(|desired, _| desired <= COMPLETE)),
        secs_since_update: service
            .meta()
            .updated_at
            .map_or(0, |time| now.saturating_sub(time.seconds)),
        rollout: rollout(view, service, now)?,
        ..Default::default()
    };
    if counts.sum(|desired, state| {
        exited_unexpectedly(service, state) || (desired <= COMPLETE && state < RUNNING)
    }) > 0
    {
        fill_failures(view, service, now, &mut facts)?;
    }
    Ok(facts)
}

fn rollout(view: &ReadTx, service: &Service, now: i64) -> Result<Option<Rollout>, StoreError> {
    let state = service.update_status().state();
    if matches!(
        state,
        UpdateState::Unknown | UpdateState::Completed | UpdateState::RollbackCompleted
    ) {
        return Ok(None);
    }
    let mut rollout = Rollout {
        state,
        ..Default::default()
    };
    view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
        if task.desired_state > COMPLETE || task::is_terminal(task) {
            return;
        }
        let node = view.get::<Node>(&task.node_id).unwrap_or_default();
        if is_outdated(service, task, node.as_deref()) {
            return;
        }
        if task::observed_state(task) == RUNNING {
            rollout.updated += 1;
        } else if rollout
            .waiting
            .as_ref()
            .is_none_or(|oldest| oldest.age_secs < age_secs(task, now))
        {
            rollout.waiting = Some(WaitingTask {
                name: naming::short_task_name(task),
                state: task.status().state(),
                age_secs: age_secs(task, now),
            });
        }
    })?;
    Ok(Some(rollout))
}

/// Returns whether a task in `state` ended although it should not have.
fn exited_unexpectedly(service: &Service, state: i32) -> bool {
    matches!(state, FAILED | REJECTED) || (state == COMPLETE && !task::is_job(service))
}

/// The fields that [`fill_failures`] keeps per task, which take far less memory than the task.
struct TaskSummary {
    slot: SlotKey,
    desired_state: i32,
    state: i32,
    version: u64,
}

/// Sets `restarting` and `last_error`. A running task counts as restarting only if it started less
/// than [`STABLE_SECS`] ago and an exited task of its slot is still stored.
fn fill_failures(
    view: &ReadTx,
    service: &Service,
    now: i64,
    facts: &mut ServiceFacts,
) -> Result<(), StoreError> {
    let get_if_up_to_date = |id: &str| -> Result<_, StoreError> {
        Ok(view
            .get::<Task>(id)?
            .filter(|task| !is_outdated(service, task, None)))
    };
    let mut summaries = Vec::new();
    view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
        if exited_unexpectedly(service, task.status().state) || Failures::before(task).is_some() {
            let summary = TaskSummary {
                slot: SlotKey::of(task, service),
                desired_state: task.desired_state,
                state: task.status().state,
                version: task.meta().version().index,
            };
            summaries.push((task.id.clone(), summary));
        }
    })?;
    let exited = || {
        summaries
            .iter()
            .filter(|(_, task)| exited_unexpectedly(service, task.state))
    };
    let failed = exited().filter(|(_, task)| task.state != COMPLETE);
    if let Some((id, _)) = failed.max_by_key(|(_, task)| task.version) {
        facts.last_error = get_if_up_to_date(id)?.map(|task| failures::cause(&task));
    }
    let delay = service.spec().task().restart().delay;
    let is_periodic = delay.is_some_and(|delay| delay.seconds >= PERIODIC_DELAY_SECS);
    let last_exit = exited().max_by_key(|(_, task)| task.version);
    if is_periodic && last_exit.is_none_or(|(_, task)| task.state == COMPLETE) {
        return Ok(());
    }
    let slots_with_exit: HashSet<_> = exited().map(|(_, task)| &task.slot).collect();
    for (id, summary) in &summaries {
        let is_live = summary.desired_state <= COMPLETE && summary.state != COMPLETE;
        if is_live
            && (summary.state != RUNNING || slots_with_exit.contains(&summary.slot))
            && let Some(task) = get_if_up_to_date(id)?
            && (summary.state != RUNNING || secs_in_state(&task, now) < STABLE_SECS)
            && let Some(failures) = Failures::before(&task)
            && facts
                .restarting
                .as_ref()
                .is_none_or(|(_, worst)| worst.count < failures.count)
        {
            facts.restarting = Some((naming::short_task_name(&task), failures));
        }
    }
    Ok(())
}

/// Returns all reasons why a task can be pending.
pub(super) fn pending_reasons() -> impl Iterator<Item = &'static str> {
    let others = [
        REASON_NO_NODE,
        REASON_ADDRESSES,
        REASON_ALLOCATION,
        REASON_QUEUED,
    ];
    PENDING_REASONS
        .map(|(_, reason)| reason)
        .into_iter()
        .chain(others)
}

fn pending_reason(task: &Task) -> &'static str {
    match task.status().err.as_str() {
        "" => REASON_QUEUED,
        error if allocator::is_address_shortage(error) => REASON_ADDRESSES,
        _ if task::observed_state(task) == NEW => REASON_ALLOCATION,
        error => requirements::pending_reason(error).unwrap_or(REASON_NO_NODE),
    }
}

fn age_secs(task: &Task, now: i64) -> i64 {
    let created_at = task.meta().created_at;
    created_at.map_or(0, |time| now.saturating_sub(time.seconds))
}

fn secs_in_state(task: &Task, now: i64) -> i64 {
    task::status_time(task).map_or(0, |time| now.saturating_sub(time.seconds))
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
