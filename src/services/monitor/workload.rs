//! A summary of the nodes, services and tasks in one store view.
//!
//! To keep the scan cheap, a service's tasks are decoded only if it is an unfinished job, or has
//! volumes, an unfinished update or tasks that are starting or have exited.
//! Each `now` is in Unix seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use prost_types::Timestamp;

use super::data::DataFacts;
use super::drivers::{self, VolumeFacts};
use crate::api::admin::ScheduleState;
use crate::api::network::DEFAULT_ADDRESS_POOL;
use crate::api::task::{self, COMPLETE, FAILED, NEW, REJECTED, REMOVE, RUNNING};
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Network, Node, NodeRole, Service, Task};
use crate::api::{naming, pair};
use crate::services::controllers::allocator;
use crate::services::controllers::orchestrator::jobs::schedule;
use crate::services::model::cluster::default_cluster;
use crate::services::model::cron;
use crate::services::model::csi::diagnosis::awaited_volume;
use crate::services::model::diagnosis::Diagnosis;
use crate::services::model::filters::{self, PENDING_REASONS};
use crate::services::model::progress::{Nodes, Progress, TaskScan};
use crate::services::model::remedy::NodeNames;
use crate::services::model::volumes::homes::Homes;
use crate::services::rpc::dispatcher::Duplicate;
use crate::storage::tables::counts::TaskCounts;
use crate::storage::{By, ReadTx, StoreError};

/// A task that has run this long no longer counts as crash-looping.
const STABLE_AFTER: Duration = Duration::from_secs(5 * 60);

/// The number of characters to which the errors of pending tasks are truncated.
const TEXT_CHARS_MAX: usize = 300;

/// The pending reason for tasks whose network has no free address.
pub(super) const REASON_ADDRESSES: &str = "addresses";
/// The pending reason for tasks with any other allocation error.
const REASON_ALLOCATION: &str = "allocation";
/// The pending reason for tasks that have not been processed yet.
const REASON_QUEUED: &str = "queued";
/// The pending reason for tasks that wait for their data.
const REASON_VOLUME: &str = "volume";
/// The pending reason for tasks that find no ready node.
const REASON_NO_NODE: &str = "no_node";

#[derive(Default)]
pub(super) struct Workload {
    /// The time of the summary.
    pub now: i64,
    /// By ID. A pair is one node.
    pub nodes: BTreeMap<String, NodeFacts>,
    pub node_names: NodeNames,
    /// By ID.
    pub services: BTreeMap<String, ServiceFacts>,
    pub tasks: TaskCounts,
    pub faulty_volumes: Vec<VolumeFacts>,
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
    /// The node ID of the host's `swarmd`, if this is a paired Engine.
    pub swarmd_id: Option<String>,
    /// Whether the host has the manager role, as a raft member or not.
    pub is_manager: bool,
    /// The earliest assigned task that the node has not reported on, with its time of assignment.
    pub unaccepted: Option<(i64, Arc<Task>)>,
    pub duplicate: Option<Duplicate>,
}

#[derive(Default)]
pub(super) struct ServiceFacts {
    pub service: Arc<Service>,
    pub progress: Progress,
    /// Empty unless the service has an unfinished update or tasks that are starting or have exited.
    pub scan: TaskScan,
    /// By the reason why the tasks wait, one of [`pending_reasons`].
    pub pending: BTreeMap<&'static str, Pending>,
    /// Empty unless the service is a scheduled job.
    pub schedule: ScheduleState,
    pub next_run: Option<i64>,
    pub data: DataFacts,
}

impl ServiceFacts {
    pub(crate) fn name(&self) -> &str {
        &self.service.spec().annotations().name
    }

    pub(super) fn stack(&self) -> Option<&String> {
        let labels = &self.service.spec().annotations().labels;
        labels.get(naming::STACK_LABEL)
    }

    /// Returns the pending tasks by reason, except those that [`DataFacts::waits`] explains.
    pub(super) fn other_pending(&self) -> impl Iterator<Item = (&&'static str, &Pending)> {
        let pending = self.pending.iter();
        pending.filter(|(reason, _)| **reason != REASON_VOLUME || self.data.waits.is_empty())
    }

    /// Returns the number of desired tasks, without those that run only once and have succeeded.
    pub(super) fn expected_running(&self) -> u64 {
        self.progress.desired.saturating_sub(self.scan.succeeded)
    }

    /// Returns whether the service should have running tasks, and has none. Jobs have none between
    /// their tasks.
    pub(super) fn is_down(&self) -> bool {
        !task::is_job(&self.service) && self.expected_running() > 0 && self.progress.running == 0
    }

    /// Returns the state of an unfinished update or rollback.
    pub(crate) fn rollout(&self) -> Option<UpdateState> {
        match self.service.update_status().state() {
            _ if task::is_job(&self.service) => None,
            UpdateState::Unknown | UpdateState::Completed | UpdateState::RollbackCompleted => None,
            state => Some(state),
        }
    }
}

/// Tasks that wait for the allocator or the scheduler, with the age and error of the oldest.
#[derive(Default)]
pub(super) struct Pending {
    pub count: u64,
    pub age_secs: i64,
    pub error: String,
}

impl Workload {
    /// Summarizes `view` at `now`, in Unix seconds.
    pub(crate) fn read(view: &ReadTx, now: i64) -> Result<Workload, StoreError> {
        let mut workload = Workload {
            now,
            tasks: view.task_totals().clone(),
            faulty_volumes: drivers::faulty_volumes(view)?,
            ..Default::default()
        };
        let nodes = Nodes::read(view)?;
        for node in nodes.iter().filter(|node| pair::engine_id(node).is_none()) {
            workload.nodes.insert(node.id.clone(), node_facts(node));
        }
        for service in &view.find::<Service>(By::All)? {
            let facts = service_facts(view, service, &nodes, now)?;
            workload.services.insert(service.id.clone(), facts);
        }
        workload.read_unaccepted(view)?;
        workload.read_pending(view, now)?;
        workload.read_cluster(view)?;
        workload.read_data(view)?;
        Ok(workload)
    }

    fn read_data(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        let homes = Homes::read(view)?;
        self.node_names = homes.node_names();
        let cluster = default_cluster(view)?.unwrap_or_default();
        for facts in self.services.values_mut() {
            facts.data = DataFacts::read(view, &homes, &cluster, &facts.service, facts.progress)?;
        }
        for left in homes.left_behind() {
            if let Some(facts) = self.services.get_mut(&left.service_id) {
                facts.data.add_left(&homes, &facts.service, &left);
            }
        }
        for (service_id, missed) in homes.missed_by_readers() {
            if let Some(facts) = self.services.get_mut(service_id) {
                facts.data.missed = Some(Diagnosis::of_reader(&homes, &facts.service, &missed));
            }
        }
        Ok(())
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

    fn read_unaccepted(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        let is_unaccepted = |_, observed| observed == task::ASSIGNED;
        view.each_task_in_states(is_unaccepted, |task| {
            // A task that is held back has not been sent to its node.
            if let Some(node) = self.nodes.get_mut(&task.node_id)
                && matches!(awaited_volume(view, task), Ok(None))
            {
                let time = task.status().timestamp.or(task.meta().created_at);
                let assigned_at = time.unwrap_or_default().seconds;
                let earliest = node.unaccepted.as_ref();
                if earliest.is_none_or(|(earliest, _)| assigned_at < *earliest) {
                    node.unaccepted = Some((assigned_at, task.clone()));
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
        swarmd_id: pair::hidden_swarmd_id(node).map(str::to_owned),
        is_manager: pair::effective_role(node) == NodeRole::Manager as i32,
        unaccepted: None,
        duplicate: Duplicate::of(node),
    }
}

fn service_facts(
    view: &ReadTx,
    service: &Arc<Service>,
    nodes: &Nodes,
    now: i64,
) -> Result<ServiceFacts, StoreError> {
    let mut facts = ServiceFacts {
        service: service.clone(),
        ..Default::default()
    };
    if schedule::is_timed(service) {
        facts.schedule = schedule::read_state(view, &service.id)?.unwrap_or_default();
        facts.next_run = cron::next_run(service, now);
    }
    let counts = view.task_counts_of_service(&service.id);
    let is_job = task::is_job(service);
    // Counting a job reads its tasks, and a finished one has none that are desired or running.
    let unfinished = counts.sum(|desired, state| desired < REMOVE && state != COMPLETE);
    if task::is_idle(service) || (is_job && unfinished == 0 && counts.total() > 0) {
        return Ok(facts);
    }
    facts.progress = Progress::of(view, service, nodes)?;
    let starting_or_exited = counts.sum(|desired, state| match state {
        FAILED | REJECTED => true,
        COMPLETE => !is_job,
        _ => desired <= COMPLETE && state < RUNNING,
    });
    if facts.rollout().is_some() || starting_or_exited > 0 {
        let now = Timestamp {
            seconds: now,
            nanos: 0,
        };
        facts.scan = TaskScan::read(view, service, nodes, facts.progress, STABLE_AFTER, now)?;
    }
    Ok(facts)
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
        error => filters::pending_reason(error).unwrap_or(REASON_NO_NODE),
    }
}

pub(super) fn age_secs(task: &Task, now: i64) -> i64 {
    let created_at = task.meta().created_at;
    created_at.map_or(0, |time| now.saturating_sub(time.seconds))
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
