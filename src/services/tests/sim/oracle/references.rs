//! The lifetime of what services refer to: it exists while it is used, and old versions and
//! attachments do not stay longer.

use std::time::Duration;

use super::super::host::{service_name, task_name};
use super::super::{Hosts, Rule, Trace};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{COMMIT_TIME_MAX, Facts, file_ids, has_ended, is_automatic_rollback, is_wanted};
use crate::api::types::{Annotations, Task};
use crate::api::versions::former_name;

/// The time within which a call to a disk service that works again has been repeated.
const RETRY_TIME: Duration = Duration::from_secs(400);

/// Checks that every service can start tasks, and has the secrets and configs for a rollback.
pub(super) fn judge(facts: &Facts, trace: &mut Trace) {
    for (name, service) in &facts.services {
        let spec = service.spec().task();
        let mut files = file_ids(spec).chain(file_ids(service.previous_spec().task()));
        if files.any(|id| !facts.files.contains_key(id)) {
            trace.violate(
                Rule::KeepsWhatIsUsed,
                format!("{name} has lost a secret or config"),
            );
        }
        let mut networks = spec
            .networks
            .iter()
            .map(|it| facts.networks.get(&it.target));
        if networks.any(|network| network.is_none_or(|it| it.pending_delete)) {
            trace.violate(Rule::KeepsWhatIsUsed, format!("{name} has lost a network"));
        }
    }
}

/// Checks that a container which has just started on its host has no removed secret.
pub(super) fn judge_start(task: &Task, facts: &Facts, trace: &mut Trace) {
    for id in file_ids(task.spec()) {
        let Some((index, time)) = facts.removed_secrets.get(id) else {
            continue;
        };

        // An operator's own rollback or restore may bring the secret back. An automatic one may
        // not.
        let was_asked_for = facts
            .revisions(service_name(task), *index)
            .iter()
            .any(|it| {
                it.from > *index
                    && !is_automatic_rollback(&it.service)
                    && file_ids(it.service.spec().task()).any(|used| used == id)
            });

        // A task from before the removal is judged only if it is still wanted, because its stop may
        // be on its way to the host. The leader must also have had time to stop it, and be in
        // contact with its node.
        let is_overlooked = facts.tasks.get(&task.id).is_some_and(|it| is_wanted(it))
            && facts.is_reporting(&task.node_id)
            && time.elapsed().min(facts.term_length()) > 2 * COMMIT_TIME_MAX;

        if !was_asked_for && (facts.created(task) > *index || is_overlooked) {
            trace.violate(Rule::RevokesSecrets, task_name(task));
        }
    }
}

/// Checks that no task needs an old version that the leader has just deleted. The tasks of a
/// removed service do not count, since they are about to be stopped.
pub(super) fn judge_deletion(id: &str, file: &Annotations, facts: &Facts, trace: &mut Trace) {
    let mut tasks = facts
        .tasks
        .values()
        .filter(|task| is_wanted(task) && !has_ended(task));
    if former_name(&file.labels).is_some()
        && tasks.any(|task| {
            facts.service_of(task).is_some() && file_ids(task.spec()).any(|used| used == id)
        })
    {
        trace.violate(
            Rule::KeepsWhatIsUsed,
            format!("a task has lost {}", file.name),
        );
    }
}

/// Lists the old versions of files, and the attachments of volumes, that nothing uses any more.
pub(super) fn survey(facts: &Facts, hosts: &Hosts, backlog: &mut Backlog) {
    let tasks = facts.tasks.values().filter(|task| !has_ended(task));
    // An old version of a secret or config must be deleted, unless a service's current or previous
    // spec has it, or a task that has not ended.
    for (id, file) in facts
        .files
        .iter()
        .filter(|(_, it)| former_name(&it.labels).is_some())
    {
        let specs = facts
            .services
            .values()
            .flat_map(|it| [it.spec(), it.previous_spec()]);
        let specs = specs
            .map(|spec| spec.task())
            .chain(tasks.clone().map(|task| task.spec()));
        // During a rotation, the label `swarmmanager.fallback` of the current version has the ID of
        // the last one that worked, which is then kept too. The ID is looked for in all labels.
        let labels = facts.files.values().flat_map(|it| it.labels.values());
        if !specs
            .flat_map(file_ids)
            .chain(labels)
            .any(|used| used == id)
        {
            backlog.add(
                Rule::CleansUp,
                PROMPTLY,
                format!("{} is not deleted", file.name),
            );
        }
    }

    // A cluster volume must be detached from a node on which no task uses it.
    for (id, volume) in &facts.volumes {
        for node_id in volume.publish_status.iter().map(|it| &it.node_id) {
            // A task lists its volumes only once it has a node. Until then the oracle cannot tell
            // from that list whether the task is about to use this attachment, so any task without
            // a node counts.
            let may_use = |task: &Task| {
                task.node_id.is_empty()
                    || (task.node_id == *node_id && task.volumes.iter().any(|it| it.id == *id))
            };

            // A detach has two steps. The node unmounts the volume and reports that, for which it
            // needs a session. Then the disk service detaches it, which fails while that service
            // has a fault.
            if hosts[node_id].has_session()
                && !facts.is_detach_faulty
                && !tasks.clone().any(|task| may_use(task))
            {
                let name = &volume.spec().annotations().name;
                backlog.add(
                    Rule::NoLeak,
                    RETRY_TIME,
                    format!("{name} stays on {node_id}"),
                );
            }
        }
    }
}
