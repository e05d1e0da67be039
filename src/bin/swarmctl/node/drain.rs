//! `swarmctl node drain`: moves all tasks off a node and optionally waits for their replacements.
//!
//! The leader moves the tasks, so interrupting the command does not interrupt the drain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use tokio::time::Instant;

use super::outage;
use super::spec::update_spec;
use crate::context::Context;
use crate::progress::Progress;
use crate::resolve;
use swarm_manager::api::labels;
use swarm_manager::api::naming::{node_display_name, short_task_name};
use swarm_manager::api::task::{
    has_stopped, is_completed_job_task, is_down, is_drained, is_runnable,
};
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::{print_line, sanitize};
use swarm_manager::services::model::budget;
use swarm_manager::services::model::drain::DrainMode;
use swarm_manager::services::model::tasks::failures::Failures;
use swarm_manager::services::model::volumes::spec::{Affinity, local_volumes};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of reasons reported on timeout.
const REASONS_MAX: usize = 10;

#[derive(clap::Args)]
pub struct DrainArgs {
    node: String,
    /// Stop tasks that cannot move, without asking at a terminal or failing with --start-first
    #[arg(short, long)]
    yes: bool,
    /// Wait until the node is empty and its tasks run elsewhere. Implied if one of their services has
    /// the label swarmmanager.max-unavailable
    #[arg(short, long)]
    wait: bool,
    /// Stop each replica only once its replacement runs, whatever the service's update order, unless
    /// it has a volume of its own. Implies --wait
    #[arg(long)]
    start_first: bool,
    /// Stop replicas even if that exceeds their label swarmmanager.max-unavailable
    #[arg(long, conflicts_with = "start_first")]
    force: bool,
    /// Give up waiting after this time; a drain that has begun goes on
    #[arg(long, default_value = "180s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

pub async fn run(context: &mut Context, args: DrainArgs) -> anyhow::Result<()> {
    let node = resolve::node(context, &args.node).await?;
    let mut initial_tasks = tasks_on_node(context, &node.id).await?;
    let homes = crate::volume::homes_on(context, &node.id).await?;
    let mut staying = report_volumes(context, &node, &homes, &initial_tasks).await?;
    if args.yes || args.start_first || outage::can_ask() {
        let mut stranded =
            outage::stranded(context, &node, &initial_tasks, &homes, &staying).await?;
        outage::confirm(&node, &stranded, args.yes)?;
        // Waiting for a replica that is tied to this node would only prolong its outage. But a script
        // that patches hosts in turn must fail if the previous host has not come back.
        stranded.retain(|(_, reason)| *reason != outage::Reason::OthersUnavailable);
        staying.extend(stranded.iter().map(|(task, _)| replica_of(task)));
    }
    let mode = if args.start_first {
        DrainMode::StartFirst
    } else if args.force {
        DrainMode::IgnoreBudgets
    } else {
        DrainMode::PrepareFirst
    };
    let deadline = Instant::now() + args.timeout;
    begin(context, &node.id, mode, args.timeout).await?;
    // The node has kept taking tasks while the drain waited to begin.
    let mut arrived = tasks_on_node(context, &node.id).await?;
    arrived.retain(|new| initial_tasks.iter().all(|it| it.id != new.id));
    initial_tasks.append(&mut arrived);
    let services = resolve::services(context).await?;
    let down = staying.iter().map(|(name, _)| name.clone()).collect();
    let down = outage::with_dependents(&services, down);
    let mut budgeted = services;
    budgeted.retain(|it| !args.force && budget::limit(it).is_some());
    budgeted.retain(|it| initial_tasks.iter().any(|task| task.service_id == it.id));
    initial_tasks.retain(|task| !staying.contains(&replica_of(task)));
    if !args.wait && !args.start_first && budgeted.is_empty() {
        return Ok(());
    }
    crate::cluster::restore::ensure_running(context).await?;
    let service_ids: BTreeSet<String> = initial_tasks
        .iter()
        .map(|task| task.service_id.clone())
        .collect();
    // A global task gets no replacement, and other replicas may wait for reasons of their own.
    let moving = initial_tasks
        .iter()
        .filter(|task| task.slot != 0 || task.job_iteration.is_some());
    let moving = BTreeSet::from_iter(moving.map(replica_of));
    let staying_volumes = homes
        .iter()
        .filter(|(replica, _)| staying.contains(*replica));
    let staying_volumes = BTreeSet::from_iter(staying_volumes.flat_map(|(_, names)| names));
    let mut progress = Progress::new("moved");
    loop {
        let mut remaining = tasks_on_node(context, &node.id).await?;
        let current = resolve::node(context, &node.id).await?;
        if !budgeted.is_empty() && !is_drained(&current) {
            budgeted.retain(|it| remaining.iter().any(|task| task.service_id == it.id));
            anyhow::ensure!(
                !budgeted.is_empty(),
                "the drain was called off by another client"
            );
            return report_failure(context, &node, &budgeted).await;
        }
        // A down node cannot report that its tasks have stopped.
        if is_down(&current) {
            remaining.retain(is_runnable);
        }
        let mut pending = pending_replacements(context, &service_ids, &node.id).await?;
        pending.retain(|task| moving.contains(&replica_of(task)));
        let (waiting, replacements): (Vec<Task>, Vec<Task>) = pending
            .into_iter()
            .partition(|task| waits_with(task, &staying_volumes, &down));
        let blockers = blockers(&remaining, &replacements);
        // A stopping task and its starting replacement are one move, so take the larger count.
        let in_progress = remaining.len().max(replacements.len());
        let total = initial_tasks.len().max(in_progress);
        let diagnosis = blockers.first().map_or("", String::as_str);
        progress.show((total - in_progress) as u64, total as u64, diagnosis);
        if blockers.is_empty() {
            progress.finish();
            for task in &waiting {
                let (name, reason) = (short_task_name(task), sanitize(&task.status().err));
                eprintln!("Warning: {name} is not running: {reason}");
            }
            return Ok(());
        }
        if Instant::now() >= deadline {
            if !budgeted.is_empty() {
                eprintln!(
                    "Warning: the drain may still fail, and the node then takes tasks again."
                );
            }
            bail!(
                "the node is drained, but after {} s {} of its tasks have not stopped and \
                 {} replacements are not running: {}",
                args.timeout.as_secs(),
                remaining.len(),
                replacements.len(),
                blockers.join("; ")
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Asks for the drain until the budgets allow it, for at most `timeout` or the drain's deadline.
async fn begin(
    context: &mut Context,
    id: &str,
    mode: DrainMode,
    timeout: Duration,
) -> anyhow::Result<()> {
    let cluster = resolve::default_cluster(context).await?;
    let limit = labels::deadline(cluster.spec().annotations(), labels::DRAIN_DEADLINE_LABEL);
    let deadline = Instant::now() + limit.unwrap_or_default().min(timeout);
    let drain = |spec: &mut NodeSpec| spec.set_availability(Availability::Drain);
    let mut shown = String::new();
    while let Err(error) = update_spec(context, id, Some(mode.metadata_key()), drain).await {
        let reason = match error.downcast_ref::<tonic::Status>() {
            Some(it) if it.code() == tonic::Code::FailedPrecondition => sanitize(it.message()),
            _ => return Err(error),
        };
        if Instant::now() >= deadline {
            bail!("{reason}; bring that replica back, or run `swarmctl node drain --force {id}`");
        }
        if reason != shown {
            eprintln!("{reason}");
            shown = reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    print_line(id)
}

/// Fails with the replicas that these services lack, after the drain has been called off.
async fn report_failure(
    context: &mut Context,
    node: &Node,
    services: &[Service],
) -> anyhow::Result<()> {
    let names = Vec::from_iter(
        services
            .iter()
            .map(|it| it.spec().annotations().name.as_str()),
    );
    let ids = services.iter().map(|it| it.id.clone()).collect();
    let missing = blockers(&[], &pending_replacements(context, &ids, &node.id).await?);
    bail!(
        "node {} was not drained, and has its earlier availability again: {} cannot spare a \
         replica (swarmmanager.max-unavailable); {}repeat the command once all replicas run, or \
         add --force",
        sanitize(&node_display_name(node)),
        names.join(", "),
        String::from_iter(missing.iter().map(|reason| format!("{reason}; ")))
    )
}

/// Says what the drain means for each task that has data on the node. Returns the replicas that
/// will wait for the node instead of moving.
async fn report_volumes(
    context: &mut Context,
    node: &Node,
    homes: &BTreeMap<(String, u64), Vec<String>>,
    tasks: &[Task],
) -> anyhow::Result<BTreeSet<(String, u64)>> {
    let cluster = resolve::clusters(context).await?.pop().unwrap_or_default();
    let services = resolve::services(context).await?;
    let requiring: BTreeSet<&String> = services
        .iter()
        .filter(|service| Affinity::effective(service.spec(), &cluster) == Affinity::Require)
        .map(|service| &service.id)
        .collect();
    let node_name = node_display_name(node);
    let mut staying = BTreeSet::new();
    for task in tasks.iter().filter(|task| is_runnable(task)) {
        let replica = replica_of(task);
        let effect = if requiring.contains(&task.service_id) && homes.contains_key(&replica) {
            staying.insert(replica);
            "It stops, and waits until the node is active again"
        } else {
            "It moves without that data"
        };
        for volume in local_volumes(task) {
            let (task, node) = (short_task_name(task), sanitize(&node_name));
            eprintln!("Warning: {task} uses volume {volume} on node {node}. {effect}.");
        }
    }
    Ok(staying)
}

/// Returns true if a replacement waits with a replica that stays on the drained node.
///
/// A backup container or a dump job finds no node, because it mounts one of the `volumes` that stay.
/// A web server gets a node, but is among the `services` that start after the database.
fn waits_with(task: &Task, volumes: &BTreeSet<&String>, services: &BTreeSet<String>) -> bool {
    if task.status().err.is_empty() {
        return false;
    }
    if task.node_id.is_empty() {
        let mut mounts = task.spec().container().mounts.iter();
        return mounts.any(|mount| volumes.contains(&mount.source));
    }
    task.desired_state() == TaskState::Ready && services.contains(&task.service_annotations().name)
}

/// Returns the name of a task's service, and its slot.
fn replica_of(task: &Task) -> (String, u64) {
    (task.service_annotations().name.clone(), task.slot)
}

/// Returns the node's service tasks that have not terminated.
async fn tasks_on_node(context: &mut Context, node_id: &str) -> anyhow::Result<Vec<Task>> {
    let is_active = |task: &Task| !task.service_id.is_empty() && !has_stopped(task);
    resolve::tasks_where(context, resolve::node_filter(node_id), is_active).await
}

/// Returns these services' tasks that should run but do not yet, except those on `node_id`.
async fn pending_replacements(
    context: &mut Context,
    service_ids: &BTreeSet<String>,
    node_id: &str,
) -> anyhow::Result<Vec<Task>> {
    if service_ids.is_empty() {
        return Ok(Vec::new());
    }
    let filters = resolve::service_filter(service_ids.iter().cloned());
    resolve::tasks_where(context, filters, |task| {
        is_runnable(task)
            && !is_completed_job_task(task)
            && task.status().state() != TaskState::Running
            && task.node_id != node_id
    })
    .await
}

/// Describes the tasks that block the drain, grouped by reason, most frequent first.
fn blockers(remaining: &[Task], replacements: &[Task]) -> Vec<String> {
    let mut reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let tasks = remaining.iter().map(|task| (task, true));
    for (task, is_on_node) in tasks.chain(replacements.iter().map(|task| (task, false))) {
        let err = task.status().err.as_str();
        let reason = match (is_on_node, err) {
            (true, _) => "still on the node".to_string(),
            (false, "") => match Failures::of_predecessors_until_running(task) {
                Some(failures) => failures.to_string(),
                None => format!("{} elsewhere", task.status().state().as_str_name()),
            },
            (false, err) => err.to_string(),
        };
        let names = reasons.entry(reason).or_default();
        names.push(short_task_name(task));
    }
    let mut reasons: Vec<(String, Vec<String>)> = reasons.into_iter().collect();
    reasons.sort_by_key(|(_, tasks)| std::cmp::Reverse(tasks.len()));
    let texts = reasons.iter().take(REASONS_MAX).map(|(reason, tasks)| {
        let others = match tasks.len() {
            1 => String::new(),
            count => format!(" and {} more", count - 1),
        };
        format!("{}{others}: {reason}", tasks[0])
    });
    texts.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task(slot: u64, state: TaskState, err: &str) -> Task {
        Task {
            id: format!("id{slot}"),
            slot,
            service_annotations: Some(Annotations {
                name: "web".to_string(),
                ..Default::default()
            }),
            status: Some(TaskStatus {
                state: state as i32,
                err: err.to_string(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn blockers_are_grouped_by_reason() {
        let remaining = [task(1, TaskState::Running, "")];
        let replacements = [
            task(2, TaskState::Pending, "no suitable node"),
            task(3, TaskState::Pending, "no suitable node"),
            task(4, TaskState::Preparing, ""),
        ];
        assert_eq!(
            blockers(&remaining, &replacements),
            [
                "web.2 and 1 more: no suitable node",
                "web.4: PREPARING elsewhere",
                "web.1: still on the node"
            ]
        );
        assert!(blockers(&[], &[]).is_empty());
    }
}
