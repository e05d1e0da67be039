//! The status page: static assets, and the JSON documents that they poll.
//!
//! The page has no authentication, so the documents contain only selected fields. They have no
//! labels, arguments or environment, and no more of a task's error than the role `view` sees.

pub(super) mod service;

use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};

use super::checks::{self, format_duration};
use super::facts::{Facts, Manager};
use super::workload::ServiceFacts;
use crate::api::admin::MemberStatus;
use crate::api::naming::STACK_LABEL;
use crate::api::task::{ASSIGNED, COMPLETE, RUNNING, is_job};
use crate::api::types::{Node, Task};
use crate::raft::QuorumStatus;
use crate::services::model::rollout::status::state_name;
use crate::services::model::volumes::class::Affinity;
use crate::services::model::wait::Wait;
use crate::services::model::workload::{Goal, Workload, last_run};
use crate::storage::{By, ReadTx, StoreError};

/// The path, content type and content of each asset.
pub(super) const ASSETS: [(&str, &str, &str); 3] = [
    ("/", "text/html; charset=utf-8", include_str!("index.html")),
    (
        "/page.css",
        "text/css; charset=utf-8",
        include_str!("page.css"),
    ),
    (
        "/page.js",
        "text/javascript; charset=utf-8",
        include_str!("page.js"),
    ),
];

/// Maximum task groups sent per node. A group is the tasks of one service in one [`Phase`]. The
/// page draws one cell per task and no more cells than this, so further groups would not show.
const GROUPS_PER_NODE_MAX: usize = 36;
/// Maximum task groups sent in all. Nodes of a large cluster get fewer each.
const GROUPS_MAX: usize = 50_000;

/// The tasks of each node, by node ID.
pub(super) type TasksByNode = HashMap<String, NodeTasks>;

#[derive(Default)]
pub(super) struct NodeTasks {
    /// The number of tasks, including those of the groups that were truncated.
    total: u64,
    /// Task counts, sorted by phase and service ID and truncated to the limit per node.
    groups: BTreeMap<(Phase, String), u64>,
}

/// The state of a task, which the page shows as a colour. Unusual phases come first, so that
/// truncation keeps them.
#[derive(PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Phase {
    Starting,
    Stopping,
    Running,
}

impl Phase {
    /// Returns `None` for tasks that have not been assigned, or have ended.
    fn of(task: &Task) -> Option<Phase> {
        match task.status().state {
            ASSIGNED..=RUNNING if task.desired_state > COMPLETE => Some(Phase::Stopping),
            RUNNING => Some(Phase::Running),
            ASSIGNED..RUNNING => Some(Phase::Starting),
            _ => None,
        }
    }
}

/// Counts the tasks of every node in one scan, without evicting objects from the store's cache.
pub(super) fn count_tasks_by_node(view: &ReadTx) -> Result<TasksByNode, StoreError> {
    let mut tasks_by_node = TasksByNode::new();
    let nodes = view.count::<Node>(By::All)?;
    let groups_max = (GROUPS_MAX / nodes.max(1)).clamp(1, GROUPS_PER_NODE_MAX);

    view.each::<Task>(By::All, |task| {
        let Some(phase) = Phase::of(task) else { return };
        let NodeTasks { total, groups } = tasks_by_node.entry(task.node_id.clone()).or_default();
        *total += 1;
        *groups.entry((phase, task.service_id.clone())).or_default() += 1;
        if groups.len() > groups_max {
            groups.pop_last();
        }
    })?;
    Ok(tasks_by_node)
}

/// Returns the content of `/status.json`.
pub(super) fn status(facts: &Facts, tasks_by_node: &TasksByNode) -> Value {
    let local = &facts.local.status;
    let raft = facts.raft_status();

    let findings = checks::evaluate(facts).into_iter().map(|finding| {
        json!({
            "check": finding.check,
            "severity": finding.severity,
            "message": finding.message,
            "fix": finding.fix,
        })
    });
    let managers = raft
        .members
        .iter()
        .map(|member| manager_json(facts, member));

    json!({
        "cluster": local.cluster_id,
        "servedBy": facts.node_name(&local.node_id),
        "version": local.version,
        "term": raft.term,
        "quorum": QuorumStatus::from(raft),
        "stale": !facts.has_quorum(),
        "findings": Value::from_iter(findings),
        "managers": Value::from_iter(managers),
        "services": Value::from_iter(facts.workload.services.values().map(service_json)),
        "nodes": nodes_json(facts, tasks_by_node),
    })
}

fn manager_json(facts: &Facts, member: &MemberStatus) -> Value {
    let role = match member {
        MemberStatus {
            reachable: false, ..
        } => "unreachable",
        MemberStatus { leader: true, .. } => "leader",
        MemberStatus { learner: true, .. } => "learner",
        _ => "follower",
    };

    let manager = facts.manager(&member.node_id);
    json!({
        "name": member.name,
        "address": member.addr,
        "role": role,
        "lag": facts.lag(member),
        "diskFree": manager.and_then(|manager| manager.disk_free_bytes),
        "backup": manager.and_then(backup_json),
    })
}

fn backup_json(manager: &Manager) -> Option<Value> {
    let backups = manager.status.backups.as_ref()?;
    let interval = backups.interval_seconds as i64;
    Some(json!({
        "age": manager.backup_age_secs().map(format_duration),
        "interval": (interval > 0).then(|| format_duration(interval)),
        "failed": !backups.error.is_empty(),
    }))
}

fn service_json(service: &ServiceFacts) -> Value {
    let Workload { goal, hold, .. } = Workload::of(&service.service);

    // Leave out the short waits of any starting task.
    let waits = service.waits.iter();
    let waits = waits
        .filter(|(_, wait)| hold.is_some() || wait.is_overdue() || wait.pending_reason().is_some());
    let waits = waits.map(|(count, wait)| {
json!({ "count": count, "text": wait.to_string(), "style": wait_style(wait) })
    });

    let mut left = Vec::new();
    if !service.is_meant_to_move() {
        for (_, diagnosis) in &service.data.left {
            left.push(json!({ "label": "without its data", "text": diagnosis.text }));
        }
    }

    let rollout = service.rollout().map(|_| {
        let state = state_name(&service.service).unwrap_or_default();
        json!({ "state": state.to_lowercase(), "updated": service.scan.updated })
    });
    let job = is_job(&service.service).then(|| {
        json!({
            "last": last_run(&service.service).map(|time| time.seconds),
            "failed": !service.schedule.failure.is_empty(),
            "next": service.next_run,
        })
    });

    json!({
        "id": service.service.id,
        "name": service.name(),
        "stack": service.service.spec().annotations().labels.get(STACK_LABEL),
        "desired": service.expected_running(),
        "running": service.progress.running.saturating_sub(service.unconfirmed),
        "unconfirmed": service.unconfirmed,
        "down": service.is_down(),
        "stopped": goal == Goal::Stopped,
        "job": job,
        "waits": Value::from_iter(waits),
        "data": left,
        "rollout": rollout,
        "earlier": service.earlier.as_ref().map(|earlier| format!("still {earlier}")),
    })
}

/// Returns the CSS class of a task that waits.
fn wait_style(wait: &Wait) -> &'static str {
    match (wait.is_overdue(), wait.is_critical()) {
        (false, _) => "busy",
        (true, false) => "warning",
        (true, true) => "critical",
    }
}

fn nodes_json(facts: &Facts, tasks_by_node: &TasksByNode) -> Value {
    let workload = &facts.workload;
    Value::from_iter(workload.nodes.iter().map(|(id, node)| {
        // Tasks are grouped by phase and service. The job of a release command is not among the
        // services, so its name is looked up separately.
        let groups = tasks_by_node
            .get(id)
            .into_iter()
            .flat_map(|tasks| &tasks.groups);
        let tasks = groups.map(|((phase, service), count)| {
            let job_name = workload.owned_jobs.get(service).map_or("", String::as_str);
            let name = workload
                .services
                .get(service)
                .map_or(job_name, ServiceFacts::name);
            json!([phase, name, count])
        });

        // List the services that have data on this node, and whether they would wait for it.
        let homes = node.homes.iter().take(GROUPS_PER_NODE_MAX).map(|(service, affinity)| {
            json!({ "service": service, "waits": *affinity == Affinity::Require })
        });

        json!({
            "id": id,
            "name": node.name,
            "state": node.state.as_str_name().to_lowercase(),
            "awaited": node.is_awaited,
            "availability": node.availability.as_str_name().to_lowercase(),
            "total": tasks_by_node.get(id).map_or(0, |tasks| tasks.total),
            "tasks": Value::from_iter(tasks),
            "homes": Value::from_iter(homes),
            "homesTotal": node.homes.len(),
        })
    }))
}
