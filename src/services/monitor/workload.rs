//! A summary of the nodes, services and tasks in one store view.
//!
//! Only pending and failed tasks, and the tasks of services that are being updated, are decoded.
//! All ages are in seconds.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use ipnet::Ipv4Net;

use crate::api::network::DEFAULT_ADDRESS_POOL;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Network, Node, Service, Task, TaskState};
use crate::api::{naming, pair};
use crate::services::bootstrap::default_cluster;
use crate::services::orchestrator::task::{self, COMPLETE, NEW, RUNNING};
use crate::services::orchestrator::updater::is_dirty;
use crate::storage::tables::digest::TaskCounts;
use crate::storage::{By, ReadTx, StoreError};

/// The period in which the failures of a slot are counted.
pub(super) const FAILURE_WINDOW_SECS: i64 = 15 * 60;

/// The maximum length of names and errors that nodes report, in characters.
const TEXT_CHARS_MAX: usize = 300;

/// Pending reasons, each with the text that identifies it in a task's error. The first match
/// counts, so later scheduler filters come first: they rejected the nodes that fitted best.
pub(super) const PENDING_REASONS: [(&str, &str); 9] = [
    ("max_replicas", "max replicas"),
    ("host_port", "host-mode port"),
    ("platform", "unsupported platform"),
    ("constraint", "scheduling constraints"),
    ("plugin", "missing plugin"),
    ("resources", "insufficient resources"),
    ("executor", "another executor"),
    ("no_node", "no suitable node"),
    (ADDRESSES, "addresses free"),
];
/// The reason of tasks on an exhausted network.
pub(super) const ADDRESSES: &str = "addresses";
/// The reason of tasks with any other allocation error.
pub(super) const ALLOCATION: &str = "allocation";
/// The reason of tasks that have not been processed yet.
pub(super) const QUEUED: &str = "queued";

#[derive(Default)]
pub(super) struct Workload {
    /// By ID.
    pub nodes: BTreeMap<String, NodeFacts>,
    /// By ID.
    pub services: BTreeMap<String, ServiceFacts>,
    pub tasks: TaskCounts,
    pub autolock: bool,
    /// Addresses in the default address pools.
    pub pool_size: u64,
    /// Addresses in the subnets taken from those pools.
    pub pool_used: u64,
}

#[derive(Default)]
pub(super) struct NodeFacts {
    pub name: String,
    pub state: State,
    pub availability: Availability,
    /// True for the `swarmd` half of a pair, which runs no tasks.
    pub has_engine: bool,
}

#[derive(Default)]
pub(super) struct ServiceFacts {
    pub name: String,
    pub desired: u64,
    pub running: u64,
    /// Replicas without a task.
    pub unfilled: u64,
    /// The time since the service last changed.
    pub age: i64,
    /// By reason.
    pub pending: BTreeMap<&'static str, Pending>,
    pub failures: Option<Failures>,
    pub rollout: Option<Rollout>,
}

/// Tasks that wait for the allocator or the scheduler, with the age and error of the oldest.
#[derive(Default)]
pub(super) struct Pending {
    pub count: u64,
    pub age: i64,
    pub error: String,
}

/// The failures of a service's current spec, in the slot with the most recent ones.
#[derive(Default)]
pub(super) struct Failures {
    /// The name of the slot's tasks, such as `web.3`.
    pub task: String,
    /// Failures within [`FAILURE_WINDOW_SECS`], as far as the task history retains them.
    pub recent: u64,
    /// The node's error for the last failure. It may quote the task's environment.
    pub error: String,
    /// The running time of the slot's current task, or `None` if it has none.
    pub successor_uptime: Option<i64>,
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
    pub age: i64,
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
        let services = view.find::<Service>(By::All)?;
        for service in &services {
            workload
                .services
                .insert(service.id.clone(), service_facts(view, service, now)?);
        }
        workload.discount_down_nodes(view)?;
        workload.read_pending(view, now)?;
        workload.read_failures(view, &services, now)?;
        workload.read_cluster(view)?;
        Ok(workload)
    }

    /// Stops counting tasks as running whose node is down, since their state is out of date.
    fn discount_down_nodes(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        for (id, _) in self
            .nodes
            .iter()
            .filter(|(_, node)| node.state == State::Down)
        {
            for (_, task) in view.task_digests(By::NodeId(id.clone()))? {
                if task.state == RUNNING
                    && let Some(service) = self.services.get_mut(&task.service_id)
                {
                    service.running = service.running.saturating_sub(1);
                }
            }
        }
        Ok(())
    }

    fn read_pending(&mut self, view: &ReadTx, now: i64) -> Result<(), StoreError> {
        view.each::<Task>(in_states([TaskState::New, TaskState::Pending]), |task| {
            if task.desired_state <= COMPLETE
                && let Some(service) = self.services.get_mut(&task.service_id)
            {
                let pending = service.pending.entry(pending_reason(task)).or_default();
                pending.count += 1;
                if pending.count == 1 || age(task, now) > pending.age {
                    pending.age = age(task, now);
                    pending.error = truncate(error(task));
                }
            }
        })
    }

    fn read_failures(
        &mut self,
        view: &ReadTx,
        services: &[Arc<Service>],
        now: i64,
    ) -> Result<(), StoreError> {
        let services: HashMap<_, _> = services
            .iter()
            .map(|service| (&service.id, service))
            .collect();
        let mut slots: HashMap<String, u64> = HashMap::new();
        let mut worst: HashMap<&String, (u64, Arc<Task>)> = HashMap::new();
        view.each::<Task>(
            in_states([TaskState::Failed, TaskState::Rejected]),
            |task| {
                let Some(service) = services.get(&task.service_id) else {
                    return;
                };
                if task::was_evicted(task) || is_dirty(service, task, None) {
                    return;
                }
                let mut recent = 0;
                if state_age(task, now) <= FAILURE_WINDOW_SECS {
                    let count = slots.entry(naming::short_task_name(task)).or_default();
                    *count += 1;
                    recent = *count;
                }
                let entry = worst
                    .entry(&service.id)
                    .or_insert_with(|| (recent, task.clone()));
                if (recent, task::age(task)) > (entry.0, task::age(&entry.1)) {
                    *entry = (recent, task.clone());
                }
            },
        )?;
        for (id, (recent, task)) in worst {
            if let Some(service) = self.services.get_mut(id) {
                service.failures = Some(slot_failures(view, &task, recent, now)?);
            }
        }
        Ok(())
    }

    fn read_cluster(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        let Some(cluster) = default_cluster(view)? else {
            return Ok(());
        };
        let encryption = cluster
            .spec
            .as_ref()
            .and_then(|spec| spec.encryption_config.as_ref());
        self.autolock = encryption.is_some_and(|config| config.auto_lock_managers);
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
    let name = naming::node_name(node);
    NodeFacts {
        name: truncate(if name.is_empty() { &node.id } else { &name }),
        state: node.status().state(),
        availability: node.spec().availability(),
        has_engine: pair::engine_id(node).is_some(),
    }
}

fn service_facts(view: &ReadTx, service: &Service, now: i64) -> Result<ServiceFacts, StoreError> {
    let counts = view.tasks_of_service(&service.id);
    let live = counts.sum(|desired, observed| desired <= COMPLETE && observed <= RUNNING);
    let desired = if task::is_replicated(service) {
        task::replicas(service)
    } else {
        live
    };
    Ok(ServiceFacts {
        name: service.spec().annotations().name.clone(),
        desired,
        running: counts.observed(TaskState::Running),
        unfilled: desired.saturating_sub(counts.sum(|desired, _| desired <= COMPLETE)),
        age: service
            .meta()
            .updated_at
            .map_or(0, |time| now.saturating_sub(time.seconds)),
        rollout: rollout(view, service, now)?,
        ..Default::default()
    })
}

fn rollout(view: &ReadTx, service: &Service, now: i64) -> Result<Option<Rollout>, StoreError> {
    let state = service
        .update_status
        .as_ref()
        .map(|status| status.state())
        .unwrap_or_default();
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
        if is_dirty(service, task, node.as_deref()) {
            return;
        }
        if task::observed(task) == RUNNING {
            rollout.updated += 1;
        } else if rollout
            .waiting
            .as_ref()
            .is_none_or(|oldest| oldest.age < age(task, now))
        {
            rollout.waiting = Some(WaitingTask {
                name: naming::short_task_name(task),
                state: TaskState::try_from(task::observed(task)).unwrap_or_default(),
                age: age(task, now),
            });
        }
    })?;
    Ok(Some(rollout))
}

/// Describes the slot of the task `failed`. The slot of a global task is its node.
fn slot_failures(
    view: &ReadTx,
    failed: &Task,
    recent: u64,
    now: i64,
) -> Result<Failures, StoreError> {
    let mut tasks = view.find::<Task>(match failed.slot {
        0 => By::NodeId(failed.node_id.clone()),
        slot => By::Slot {
            service_id: failed.service_id.clone(),
            slot,
        },
    })?;
    tasks.retain(|task| task.service_id == failed.service_id);
    let last = tasks
        .iter()
        .filter(|task| task::has_failed(task))
        .max_by_key(|task| task::age(task));
    let successor = tasks
        .iter()
        .find(|task| task.desired_state <= COMPLETE && !task::is_done(task));
    Ok(Failures {
        task: naming::short_task_name(failed),
        recent,
        error: last.map(|task| truncate(error(task))).unwrap_or_default(),
        successor_uptime: successor.map(|task| match task::observed(task) {
            RUNNING => state_age(task, now),
            _ => 0,
        }),
    })
}

fn pending_reason(task: &Task) -> &'static str {
    let error = error(task);
    match PENDING_REASONS
        .iter()
        .find(|(_, text)| error.contains(text))
    {
        Some((reason, _)) => reason,
        None if error.is_empty() => QUEUED,
        None if task::observed(task) == NEW => ALLOCATION,
        None => "no_node",
    }
}

fn in_states(states: [TaskState; 2]) -> By {
    By::Or(states.map(By::TaskState).into())
}

fn error(task: &Task) -> &str {
    &task.status().err
}

fn age(task: &Task, now: i64) -> i64 {
    task::creation(task).map_or(0, |(seconds, _)| now.saturating_sub(seconds))
}

fn state_age(task: &Task, now: i64) -> i64 {
    task::status_time(task).map_or(0, |time| now.saturating_sub(time.seconds))
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
