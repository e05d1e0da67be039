//! The rules of the dispatcher: hosts and managers agree, and only a silent node is down.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::super::host::{FORGED, Host, is_filled_variable, service_name, task_name};
use super::super::managers::ORPHAN_TASKS_AFTER;
use super::super::{Hosts, Rule, Trace};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{COMMIT_TIME_MAX, Facts, credential, file_ids, is_active};
use crate::api::release::owner_name;
use crate::api::types::node_status::State;
use crate::api::types::{Node, Task, TaskState};

/// The time that a node has for its next heartbeat, to find a new leader, and to boot after a power
/// cut; see `docs/design/failover.md`.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(15);
const ELECTION_GRACE: Duration = Duration::from_secs(30);
const BOOT_GRACE: Duration = Duration::from_secs(120);

/// Checks that a node which has just been marked down has had its time.
pub(super) fn judge_down(host: &Host, facts: &Facts, trace: &mut Trace) {
    // The leader may have decided before the very last heartbeats.
    let mut heartbeats = host.heartbeats.iter().copied();
    let heard_at = heartbeats.rfind(|at| at.elapsed() > COMMIT_TIME_MAX);
    let (since, grace) = if heard_at >= facts.elected_at {
        (heard_at, HEARTBEAT_GRACE)
    } else if host.registered_at < facts.cold_start_at {
        (facts.cold_start_at, BOOT_GRACE)
    } else if host.registered_at < facts.elected_at {
        (facts.elected_at, ELECTION_GRACE)
    } else {
        // The node has registered with this leader, but has no heartbeat yet to count from.
        return;
    };

    if since.is_some_and(|since| since.elapsed() < grace) {
        let detail = format!("{} is down within {grace:?}", host.id);
        trace.violate(Rule::DownWhenSilent, detail);
    }
}

/// Checks that a task's states only advance, and only by its own node's reports or a long outage.
pub(super) fn judge_change(old: &Task, task: &Task, facts: &Facts, trace: &mut Trace) {
    let (before, state) = (old.status().state(), task.status().state());
    let has_moved = !old.node_id.is_empty() && old.node_id != task.node_id;
    // Restoring a node takes back the orphaning of its tasks.
    let has_regressed = state < before && before != TaskState::Orphaned;
    if has_moved || has_regressed || task.desired_state < old.desired_state {
        trace.violate(Rule::MatchesHosts, format!("{} went back", task_name(task)));
    }

    if task.status().err == FORGED {
        trace.violate(
            Rule::MatchesHosts,
            format!("{} has a forged status", task_name(task)),
        );
    }

    // A task is orphaned only if its node was removed, or has been down for long. The latter does not
    // apply to a job's task that keeps its slot.
    let is_long_ago = |at: &Instant| at.elapsed() + COMMIT_TIME_MAX >= ORPHAN_TASKS_AFTER;
    if state == TaskState::Orphaned
        && before != state
        && facts.removed.get(&task.node_id) < Some(&facts.created(task))
        && (task.desired_state() == TaskState::Complete
            || !facts.down_since.get(&task.node_id).is_some_and(is_long_ago))
    {
        trace.violate(
            Rule::DownWhenSilent,
            format!("{} is orphaned", task_name(task)),
        );
    }
}

/// Checks that a task starts with its secrets and configs, and with a current credential.
pub(super) fn judge_start(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    // A host loses the files of a task that the managers have given up.
    if !facts.is_still_active(task) {
        return;
    }

    // A file that has been deleted can no longer be sent.
    for id in file_ids(task.spec()).filter(|id| facts.files.contains_key(*id)) {
        if hosts[&task.node_id].files.get(id) != facts.file_data.get(id) {
            trace.violate(
                Rule::HoldsItsFiles,
                format!("{} lacks {id}", task_name(task)),
            );
        }
    }
    judge_variable(task, facts, trace);

    // A release command gets its owner's credential, also one that was renewed during the run.
    let owner = service_name(task).trim_end_matches(".release");
    let revisions = facts.revisions(owner, facts.life(task).assigned);
    let mut credentials = revisions
        .iter()
        .map(|it| credential(it.service.spec().task()));
    // A revision without a credential has none to replace the task's, so the task may keep the one
    // with which it was created.
    if !credentials.any(|it| it.is_empty() || it == credential(task.spec())) {
        let detail = format!("{} has an old credential", task_name(task));
        trace.violate(Rule::HoldsItsFiles, detail);
    }
}

/// Checks that a variable has the task's own version of the secret, and that the store lacks it.
fn judge_variable(task: &Task, facts: &Facts, trace: &mut Trace) {
    let container = task.spec().container();
    let Some(variable) = container.env.iter().find(|entry| is_filled_variable(entry)) else {
        return;
    };

    // As with files, a secret that has been deleted can no longer be sent.
    let secret_id = &container.secrets[0].secret_id;
    if !facts.files.contains_key(secret_id) {
        return;
    }

    let data = String::from_utf8_lossy(&facts.file_data[secret_id]);
    let service = owner_name(service_name(task)).unwrap_or(service_name(task));
    let stored = facts.tasks.get(&task.id);
    if !variable.starts_with(&format!("FILLED={data} for {service} in zone "))
        || stored.is_some_and(|stored| stored.spec().container().env.contains(variable))
    {
        let detail = format!("{} starts with {variable}", task_name(task));
        trace.violate(Rule::HoldsItsFiles, detail);
    }
}

/// Lists the nodes whose stored state does not match their host's connection.
pub(super) fn survey(facts: &Facts, hosts: &Hosts, backlog: &mut Backlog) {
    // After a power cut, the leader cannot tell a dead host from one that is still booting. It
    // gives the nodes time to boot before it marks them down.
    let may_be_booting = facts
        .cold_start_at
        .is_some_and(|at| at.elapsed() < BOOT_GRACE);

    for (id, node) in &facts.nodes {
        let host = &hosts[id];
        let state = node.status().state();
        let describe = |what: &str| format!("{id} {what} after {} outages", host.outages);
        if host.has_session() {
            survey_session(node, host, facts, backlog);
        } else if host.is_online() {
            // The host can reach the managers, so it must register. It may first have to find a new
            // leader.
            backlog.add(
                Rule::MatchesHosts,
                ELECTION_GRACE,
                describe("has no session"),
            );
        } else if state == State::Down {
            // The tasks of a node that stays down must be orphaned. The leader never orphans a task
            // that writes to a mount, because its successor must wait for its real end. This check
            // leaves out every task with a mount, whether writable or not. Nor does the leader orphan
            // a job's task that keeps its slot.
            for task in facts
                .active_on(id)
                .filter(|it| it.spec().container().mounts.is_empty() && it.job_iteration.is_none())
            {
                let text = describe(&format!("keeps {}", task_name(task)));
                backlog.add(
                    Rule::CleansUp,
                    ORPHAN_TASKS_AFTER + BOOT_GRACE + PROMPTLY,
                    text,
                );
            }
        } else if !may_be_booting && !host.heartbeats.is_empty() {
            // The host is offline, so its node must be marked down. A host that has never sent a
            // heartbeat is not judged: its node may not have registered, and then the leader that
            // created the node has no deadline for it.
            //
            // A new leader marks each node as unknown, and gives it the longer time to find that
            // leader.
            let grace = if state == State::Unknown {
                ELECTION_GRACE
            } else {
                HEARTBEAT_GRACE
            };
            let text = describe(&format!("is silent but {state:?}"));
            backlog.add(Rule::DownWhenSilent, grace + PROMPTLY, text);
        }
    }
}

/// Lists the differences between a connected host and the store.
fn survey_session(node: &Node, host: &Host, facts: &Facts, backlog: &mut Backlog) {
    let mut add = |rule, what: String| {
        let text = format!("{} {what} after {} outages", host.id, host.outages);
        backlog.add(rule, PROMPTLY, text);
    };

    if node.status().state() != State::Ready {
        add(
            Rule::DownWhenSilent,
            "is connected but not ready".to_owned(),
        );
    }
    if node.description().resources().nano_cpus != host.cpus * 1_000_000_000 {
        add(Rule::MatchesHosts, "has an old description".to_owned());
    }
    if host.addresses != super::addresses(&node.attachments) {
        add(
            Rule::MatchesHosts,
            format!("has the addresses {:?}", host.addresses),
        );
    }

    // The host has each of the node's tasks, and the store has the host's reports.
    let mut needed = BTreeSet::new();
    for task in facts.active_on(&node.id) {
        let container = host.containers.iter().find(|it| it.task.id == task.id);
        let Some(container) = container.filter(|it| it.is_assigned) else {
            // A task is held back until its cluster volumes are attached.
            if task.volumes.is_empty() {
                add(Rule::MatchesHosts, format!("lacks {}", task_name(task)));
            }
            continue;
        };
        needed.extend(file_ids(task.spec()));
        if container.task.desired_state != task.desired_state
            || container.status.state > task.status().state
        {
            add(
                Rule::MatchesHosts,
                format!("disagrees about {}", task_name(task)),
            );
        }
    }

    // The host runs nothing else.
    for container in host.live_containers().filter(|it| !it.must_stop()) {
        if !facts
            .tasks
            .get(&container.task.id)
            .is_some_and(|it| is_active(it))
        {
            add(
                Rule::MatchesHosts,
                format!("still runs {}", task_name(&container.task)),
            );
        }
    }

    // The host has the secrets and configs of those tasks, and no others.
    for id in host.files.keys().filter(|id| !needed.contains(id)) {
        add(Rule::HoldsItsFiles, format!("still holds {id}"));
    }
    for id in needed {
        if facts.files.contains_key(id) && !host.files.contains_key(id) {
            add(Rule::HoldsItsFiles, format!("lacks {id}"));
        }
    }
}
