//! A summary of the nodes, services and tasks in one store view.
//!
//! To keep the scan cheap, a service's tasks are decoded only if it is an unfinished job, or has
//! volumes, an unfinished update or tasks that are starting or have exited.
//! Each `now` is in Unix seconds.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use prost_types::Timestamp;

use super::data::DataFacts;
use super::drivers::{self, VolumeFacts};
use crate::api::admin::{RestoreReport, ScheduleState, ServiceMove};
use crate::api::network::{self, DEFAULT_ADDRESS_POOL};
use crate::api::release;
use crate::api::task::{self, COMPLETE, FAILED, REJECTED, REMOVE, RUNNING};
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Network, Node, NodeRole, Service, Task};
use crate::api::{naming, pair};
use crate::services::model::budget;
use crate::services::model::cluster::default_cluster;
use crate::services::model::cron;
use crate::services::model::engine_key;
use crate::services::model::facts::TaskFacts;
use crate::services::model::finder::Waits;
use crate::services::model::progress::{Nodes, Progress, TaskScan, earlier_replicas};
use crate::services::model::remedy::NodeNames;
use crate::services::model::restore;
use crate::services::model::rollout::dependencies::{self, Ignored};
use crate::services::model::rollout::earlier::EarlierReplicas;
use crate::services::model::rollout::has_unfinished_update;
use crate::services::model::rollout::revoked::revoked_secret;
use crate::services::model::tasks::failures::{CRASH_LOOP_FAILURES, STABLE_AFTER};
use crate::services::model::volumes::class::Affinity;
use crate::services::model::volumes::diagnosis::Diagnosis;
use crate::services::model::volumes::homes::Homes;
use crate::services::model::volumes::loader::{Loader, node_names};
use crate::services::model::volumes::{claims, moves};
use crate::services::model::wait::{PendingReason, Wait};
use crate::services::model::workload::{Goal, Phase, Workload};
use crate::services::rpc::dispatcher::Duplicate;
use crate::storage::tables::counts::TaskCounts;
use crate::storage::{By, ReadTx, Source as _, StoreError};

/// If a cluster keeps no ended tasks, finding a crash loop needs a scan of all tasks. That scan is
/// skipped above this number of tasks.
const FULL_SCAN_TASKS_MAX: u64 = 10_000;

/// Maximum number of waits that are kept for a service.
const WAITS_MAX: usize = 10;

/// The shortest run that ends the report of a crash loop.
const RECOVERY_TIME_MIN: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct WorkloadFacts {
    /// The time of the summary.
    pub now: i64,
    /// By ID. A pair is one node.
    pub nodes: BTreeMap<String, NodeFacts>,
    pub node_names: NodeNames,
    /// By ID.
    pub services: BTreeMap<String, ServiceFacts>,
    /// The names of the jobs that run release commands, by ID. A problem of such a job is reported
    /// for the service that owns it.
    pub owned_jobs: BTreeMap<String, String>,
    pub tasks: TaskCounts,
    /// The state of a restore. It omits the comparison of the nodes' tasks with the backup.
    pub restore: RestoreReport,
    pub faulty_volumes: Vec<VolumeFacts>,
    pub moves: Vec<ServiceMove>,
    /// The number of addresses in the default address pools.
    pub pool_size: u64,
    /// The number of addresses in the subnets taken from those pools.
    pub pool_used: u64,
    /// The number of down workers that have an address in each network, by its name.
    pub down_workers: BTreeMap<String, usize>,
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
    /// Whether the cluster is paused after a restore, and the node is neither ready nor down.
    pub is_awaited: bool,
    /// Whether the node is down, and [no manager serves it](engine_key::is_shut_out).
    pub is_shut_out: bool,
    pub duplicate: Option<Duplicate>,
    /// The services that have a home on the node, by name.
    pub homes: BTreeMap<String, Affinity>,
}

#[derive(Default)]
pub(super) struct ServiceFacts {
    pub service: Arc<Service>,
    pub progress: Progress,
    /// The number of running tasks in `progress` that only a restored backup vouches for, because
    /// their nodes have not connected yet.
    pub unconfirmed: u64,
    /// May be empty unless the service has an unfinished update, or starting or exited tasks.
    pub scan: TaskScan,
    pub earlier: Option<EarlierReplicas>,
    /// The name of a removed secret that a rollback would bring back.
    pub revoked_secret: Option<String>,
    /// The number of tasks that have no node yet.
    pub pending: BTreeMap<PendingReason, u64>,
    /// The reasons why tasks are not running, most urgent first, each with its number of tasks.
    pub waits: Vec<(u64, Wait)>,
    /// Empty unless the service is a scheduled job.
    pub schedule: ScheduleState,
    pub next_run: Option<i64>,
    pub data: DataFacts,
    pub ignored_dependencies: Vec<Ignored>,
    pub has_ineffective_budget: bool,
}

impl ServiceFacts {
    pub(crate) fn name(&self) -> &str {
        &self.service.spec().annotations().name
    }

    pub(super) fn stack(&self) -> Option<&String> {
        let labels = &self.service.spec().annotations().labels;
        labels.get(naming::STACK_LABEL)
    }

    pub(super) fn overdue_waits(&self) -> impl Iterator<Item = &(u64, Wait)> {
        self.waits.iter().filter(|(_, wait)| wait.is_overdue())
    }

    /// Collects the reasons for which the service's release command and tasks are waiting.
    fn read_waits(
        &mut self,
        view: &ReadTx,
        waits: &Waits<'_>,
        nodes: &Nodes,
    ) -> Result<(), StoreError> {
        let lacks_replicas = self.progress.running < self.expected_running();
        if let Some(wait) = waits.of_held_replicas(&self.service, lacks_replicas)? {
            self.waits.push((1, wait));
        }

        let counts = view.task_counts_of_service(&self.service.id);
        let starting =
            counts.sum(|desired, state| desired <= COMPLETE && desired.min(state) < RUNNING);
        // Skip the scan unless a task is starting or is on a down node. Only the progress leaves
        // out the tasks on down nodes, so such a task makes the two running counts differ.
        if starting == 0 && counts.sum(|_, state| state == RUNNING) == self.progress.running {
            return Ok(());
        }

        // Count all pending tasks, but keep only the most urgent waits.
        for (count, task) in waits.groups(&self.service, nodes)? {
            let Some(wait) = waits.of(&task)? else {
                continue;
            };
            if let Some(reason) = wait.pending_reason() {
                *self.pending.entry(reason).or_default() += count;
            }
            self.waits.push((count, wait));
            self.waits.sort_by_key(|(_, wait)| {
                Reverse((wait.is_overdue(), wait.is_critical(), wait.age))
            });
            self.waits.truncate(WAITS_MAX);
        }
        Ok(())
    }

    /// Returns whether the service's own label allows its tasks to leave their data, as a cache's
    /// does. The cluster's default does not count, because it may also cover a database.
    pub(super) fn is_meant_to_move(&self) -> bool {
        Affinity::labelled(self.service.spec()) == Some(Affinity::Prefer)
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

    /// Returns whether the restart condition `none` leaves a slot empty whose task has not
    /// succeeded, as after a drain or the loss of a node.
    pub(super) fn has_lost_replica(&self) -> bool {
        let policy = self.service.spec().task().restart;
        policy.is_some_and(|policy| policy.condition() == RestartCondition::None)
            && !task::is_job(&self.service)
            && self.rollout().is_none()
            && self.progress.unfilled() > self.scan.succeeded
    }

    /// Returns the phase of an unfinished update or rollback.
    pub(crate) fn rollout(&self) -> Option<Phase> {
        let Workload { goal, phase, .. } = Workload::of(&self.service);
        (has_unfinished_update(&self.service) && goal != Goal::Stopped).then_some(phase)
    }
}

impl WorkloadFacts {
    /// Summarizes `view` at `now`, in Unix seconds.
    pub(crate) fn read(view: &ReadTx, now: i64) -> Result<WorkloadFacts, StoreError> {
        let mut workload = WorkloadFacts {
            now,
            tasks: view.task_totals().clone(),
            faulty_volumes: drivers::faulty_volumes(view)?,
            moves: moves::all(view)?,
            ..Default::default()
        };

        let cluster = default_cluster(view)?.unwrap_or_default();
        let has_autolock = cluster.spec().encryption_config().auto_lock_managers;

        // A pair is listed once, as its Engine. Down workers are counted by network, since they
        // still hold addresses there.
        let nodes = Nodes::read(view)?;
        for node in nodes.iter().filter(|node| pair::engine_id(node).is_none()) {
            let facts = node_facts(node, has_autolock);
            if facts.state == State::Down && !facts.is_manager {
                for attachment in &node.attachments {
                    let name = network::name(attachment.network()).to_owned();
                    *workload.down_workers.entry(name).or_default() += 1;
                }
            }
            workload.nodes.insert(node.id.clone(), facts);
        }

        let waits = Waits::new(
            view,
            Timestamp {
                seconds: now,
                nanos: 0,
            },
        );
        // With a history limit of 0 or 1, a failed task is deleted as soon as it is replaced. While
        // the replacement runs, only its labels tell of a crash loop.
        let history_limit = cluster.spec().orchestration().task_history_retention_limit;
        let scans_all =
            matches!(history_limit, 0 | 1) && workload.tasks.total() <= FULL_SCAN_TASKS_MAX;
        for service in &view.find::<Service>(By::All)? {
            if release::is_owned(service) {
                let name = service.spec().annotations().name.clone();
                workload.owned_jobs.insert(service.id.clone(), name);
                continue;
            }
            let mut facts = service_facts(view, service, &nodes, scans_all, now)?;
            facts.read_waits(view, &waits, &nodes)?;
            workload.services.insert(service.id.clone(), facts);
        }

        if restore::is_paused(view) {
            workload.read_awaited_nodes(view)?;
        }
        workload.read_cluster(view)?;
        workload.read_data(&Loader::read_in_use(view)?);
        for crowd in claims::contested(view)? {
            let newest = crowd.last().map(|task| &task.service_id);
            if let Some(facts) = newest.and_then(|id| workload.services.get_mut(id)) {
                facts.data.crowd = crowd;
            }
        }
        workload.node_names = node_names(view)?;
        workload.restore = RestoreReport::read_nodes(view, &workload.node_names)?;
        Ok(workload)
    }

    /// Finds the nodes that have not connected since a restore, and counts their running tasks.
    fn read_awaited_nodes(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        for (id, node) in &mut self.nodes {
            node.is_awaited = !matches!(node.state, State::Ready | State::Down);
            if !node.is_awaited {
                continue;
            }

            view.each::<Task>(By::NodeId(id.clone()), |task| {
                if task::observed_state(task) == RUNNING
                    && let Some(service) = self.services.get_mut(&task.service_id)
                {
                    service.unconfirmed += 1;
                }
            })?;
        }
        Ok(())
    }

    fn read_data(&mut self, homes: &Homes) {
        for facts in self.services.values_mut() {
            facts.data = DataFacts::of(homes, &facts.service);
        }

        for (home, affinity) in homes.current() {
            if let Some(node) = self.nodes.get_mut(&home.node_id) {
                node.homes.insert(home.service.clone(), affinity);
            }
        }

        for left in homes.left_behind() {
            if let Some(facts) = self.services.get_mut(&left.service_id) {
                facts.data.add_left(homes, &facts.service, &left);
            }
        }
        for (service_id, missed) in homes.missed_by_readers() {
            if let Some(facts) = self.services.get_mut(service_id) {
                facts.data.missed = Some(Diagnosis::of_reader(homes, &facts.service, &missed));
            }
        }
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

fn node_facts(node: &Node, has_autolock: bool) -> NodeFacts {
    NodeFacts {
        name: naming::node_display_name(node),
        state: node.status().state(),
        availability: node.spec().availability(),
        swarmd_id: pair::hidden_swarmd_id(node).map(str::to_owned),
        is_manager: pair::effective_role(node) == NodeRole::Manager as i32,
        is_awaited: false,
        is_shut_out: has_autolock && task::is_down(node) && engine_key::is_shut_out(node),
        duplicate: Duplicate::of(node),
        homes: BTreeMap::new(),
    }
}

fn service_facts(
    view: &ReadTx,
    service: &Arc<Service>,
    nodes: &Nodes,
    scans_all: bool,
    now: i64,
) -> Result<ServiceFacts, StoreError> {
    let mut facts = ServiceFacts {
        service: service.clone(),
        ..Default::default()
    };
    let Workload { goal, is_timed, .. } = Workload::of(service);
    if goal == Goal::Stopped {
        return Ok(facts);
    }

    facts.ignored_dependencies = dependencies::ignored(view, service)?;
    facts.has_ineffective_budget = budget::is_ineffective(view, service)?;
    if is_timed {
        facts.schedule = view.record_or_default::<ScheduleState>(&service.id)?;
        facts.next_run = cron::next_run(service, now);
    }

    let counts = view.task_counts_of_service(&service.id);
    let is_job = task::is_job(service);
    // Counting a job reads its tasks, and a finished one has none that are desired or running.
    let unfinished = counts.sum(|desired, state| desired < REMOVE && state != COMPLETE);
    if goal == Goal::Idle || (is_job && unfinished == 0 && counts.total() > 0) {
        return Ok(facts);
    }

    facts.progress = Progress::of(view, service, nodes)?;
    facts.earlier = earlier_replicas(view, service, nodes)?;
    let revoked = revoked_secret(view, service.previous_spec().task(), service.spec())?;
    facts.revoked_secret = revoked.map(str::to_owned);

    // The detailed scan reads every task. Unless all services are to be scanned, run it only during
    // a rollout, or if tasks are starting or have exited.
    let starting_or_exited = counts.sum(|desired, state| match state {
        FAILED | REJECTED => true,
        COMPLETE => !is_job,
        _ => desired <= COMPLETE && state < RUNNING,
    });
    if scans_all || facts.rollout().is_some() || starting_or_exited > 0 {
        let now = Timestamp {
            seconds: now,
            nanos: 0,
        };
        facts.scan = TaskScan::read(view, service, nodes, facts.progress, STABLE_AFTER, now)?;

        // If the earlier tasks failed quickly, a running task counts as recovered sooner. The scan
        // is then repeated with that shorter time, because another slot may still be crashing.
        if let Some((task, failures)) = &facts.scan.restarting
            && failures.count >= CRASH_LOOP_FAILURES
            && task::observed_state(task) == RUNNING
        {
            let stable_after = recovery_time(view, service)?;
            let scan = TaskScan::read(view, service, nodes, facts.progress, stable_after, now)?;
            facts.scan.restarting = scan.restarting;
        }
    }
    Ok(facts)
}

/// Returns the time for which a task must run until its crash loop is no longer reported.
///
/// A web server that exited at once while its database was down has recovered after a minute. A
/// program that crashes every two minutes has not, so a task must also clearly outlast its
/// predecessor. If several slots are in a crash loop, the longest of their last runs counts.
fn recovery_time(view: &ReadTx, service: &Service) -> Result<Duration, StoreError> {
    let mut looping_slots = Vec::new();
    let mut last_exits = BTreeMap::new();
    view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
        // The slots of a global service are its nodes.
        let slot = (task.slot, (task.slot == 0).then(|| task.node_id.clone()));
        if task::is_terminal(task) {
            let exit = (task::status_time_key(task), TaskFacts::longest_run(task));
            let latest = last_exits.entry(slot).or_insert(exit);
            *latest = exit.max(*latest);
        } else if TaskFacts::failures(task).unwrap_or(0) >= CRASH_LOOP_FAILURES {
            looping_slots.push(slot);
        }
    })?;

    let mut longest_run = Duration::ZERO;
    for slot in &looping_slots {
        if let Some((_, run)) = last_exits.get(slot) {
            longest_run = longest_run.max(*run);
        }
    }
    Ok(longest_run
        .saturating_mul(2)
        .clamp(RECOVERY_TIME_MIN, STABLE_AFTER))
}
