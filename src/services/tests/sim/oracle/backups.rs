//! The rules for a cluster that was restored from a backup.
//!
//! The hosts then have a past that the store lacks, so the rules that compare the two do not apply.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::host::{Host, Phase, service_name, task_name, volume_mounts};
use super::super::{Hosts, Rule, Trace, live_containers};
use super::facts::{Facts, is_wanted, share_slot};
use crate::api::admin::{RestorePhase, StoredRestore};
use crate::api::task::RUNNING;
use crate::api::types::{Service, Task};
use crate::storage::EventBatch;

#[derive(Default)]
pub(crate) struct Restored {
    pub phase: RestorePhase,
    /// Whether the operator has asked to resume.
    pub has_consent: bool,
    /// The desired states that the lost cluster had assigned, by task ID.
    assigned: BTreeMap<String, i32>,
    /// The IDs of those tasks that the backup lacks, until the operator removes them.
    pub unknown: BTreeSet<String>,
    /// The IDs of the tasks in the backup.
    backed_up: BTreeSet<String>,
    /// The images that were deployed during the pause, by service name.
    pub deployed: BTreeMap<String, String>,
    /// The volumes that a replaced host lacks, until the operator accepts them. Each comes with a
    /// task that was writing to it at the time of the backup.
    pub lost: Vec<(String, Arc<Task>)>,
}

impl Restored {
    /// Notes the containers on the hosts. `facts` are those of the backup.
    pub(in crate::services::tests::sim) fn new(
        facts: &Facts,
        hosts: &Hosts,
        new_host: Option<&str>,
    ) -> Restored {
        let mut restored = Restored::default();

        // Compare what the hosts were last told with what the backup knows.
        let containers = hosts.values().flat_map(|host| &host.containers);
        for task in containers.filter(|it| it.is_assigned).map(|it| &it.task) {
            restored
                .assigned
                .insert(task.id.clone(), task.desired_state);
            if facts
                .tasks
                .get(&task.id)
                .is_none_or(|it| it.node_id != task.node_id)
            {
                restored.unknown.insert(task.id.clone());
            }
        }

        // Find the volumes and directories that were in use on the replaced host, and that the new
        // host lacks.
        for task in facts.tasks.values() {
            restored.backed_up.insert(task.id.clone());
            if new_host == Some(task.node_id.as_str())
                && is_wanted(task)
                && task.status().state == RUNNING
                && facts.services.values().any(|it| it.id == task.service_id)
            {
                for mount in volume_mounts(task.spec(), task.slot) {
                    if mount.is_writable && !hosts[&task.node_id].volumes.contains_key(&mount.name)
                    {
                        restored.lost.push((mount.name, Arc::clone(task)));
                    }
                }
            }
        }
        restored
    }

    /// Checks a task whose container a host creates. It must not mount a lost volume on the replaced
    /// host, or take the place of that volume's writer on another host without being told to.
    fn judge_preparation(&self, task: &Task, trace: &mut Trace) {
        let mounts = volume_mounts(task.spec(), task.slot);
        let is_unconstrained = |task: &Task| task.spec().placement().constraints.is_empty();
        for (volume, writer) in &self.lost {
            // A constraint may be the operator's pin, and a task from before the restore was placed
            // by the lost cluster. Neither shows that this cluster has left the data.
            let has_left = share_slot(task, writer)
                && is_unconstrained(task)
                && is_unconstrained(writer)
                && !self.backed_up.contains(&task.id)
                && !self.assigned.contains_key(&task.id);
            if mounts.iter().any(|mount| mount.name == *volume)
                && (task.node_id == writer.node_id || has_left)
            {
                let detail = format!("{} was prepared without {volume}", task_name(task));
                trace.violate(Rule::RestoreKeepsData, detail);
            }
        }
    }

    pub(super) fn judge_commit(&mut self, batch: &EventBatch, hosts: &Hosts, trace: &mut Trace) {
        for change in &batch.changes {
            if let Some(service) = change.get::<Service>()
                && change.old::<Service>().map(|old| old.spec_version) != Some(service.spec_version)
                && self.phase.is_paused()
            {
                let (name, task) = (&service.spec().annotations().name, service.spec().task());
                self.deployed
                    .insert(name.clone(), task.container().image.clone());
            }

            self.phase = match change.records::<StoredRestore>() {
                (None, None) => continue,
                (Some(_), None) => RestorePhase::Running,
                (_, Some(new)) => new.record.phase(),
            };
            trace.log(format_args!("  restore {:?}", self.phase));

            let runs_unknown = live_containers(hosts).any(|it| self.unknown.contains(&it.task.id));
            if runs_unknown && !self.phase.is_paused() && !self.has_consent {
                trace.violate(
                    Rule::RestoreAsksFirst,
                    "resumed beside an unknown container",
                );
            }
        }
    }

    pub(super) fn judge_assignments(&self, host: &Host, trace: &mut Trace) {
        for container in &host.containers {
            if container.phase == Phase::Preparing {
                self.judge_preparation(&container.task, trace);
            }

            let (id, name) = (&container.task.id, task_name(&container.task));
            let assigned = container
                .is_assigned
                .then_some(&container.task.desired_state);
            if self.phase.is_paused() && assigned != self.assigned.get(id) {
                trace.violate(
                    Rule::RestoreAsksFirst,
                    format!("{name} changed in the pause"),
                );
            }
            if assigned.is_none() && self.unknown.contains(id) {
                trace.violate(Rule::RestoreAsksFirst, format!("{name} was deleted"));
            }
        }
    }

    /// Checks that a container which has just started cannot damage data that is newer than the
    /// backup.
    pub(super) fn judge_start(&self, task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
        // The host had been told to start this task before the restore. That was the lost cluster's
        // decision, and these rules judge only those of the restored one.
        if self.assigned.get(&task.id) >= Some(&RUNNING) {
            return;
        }

        // A deploy during the pause is the operator's repair. The image from the backup may be too
        // old for the data.
        let (name, image) = (task_name(task), &task.spec().container().image);
        if self
            .deployed
            .get(service_name(task))
            .is_some_and(|it| it != image)
        {
            trace.violate(
                Rule::RestoreKeepsData,
                format!("{name} started with {image}"),
            );
        }

        // A replica that writes to a volume must wait for the other containers of its slot. The
        // exception is start-first, with which the operator has asked for an overlap. Any spec
        // since the task's creation counts, because the leader may have decided under any of them.
        // Jobs are exempt here, and `jobs.rs` does not judge a restored cluster, so no rule then
        // forbids an overlap of a job's known tasks. The managers are stricter: a job's run waits
        // for an earlier one that writes to its volume. `tests/predecessors.rs` checks that, though
        // without a restore.
        let is_exclusive = task.job_iteration.is_none()
            && volume_mounts(task.spec(), task.slot)
                .iter()
                .any(|it| it.is_writable)
            && !facts
                .revisions_of(task)
                .iter()
                .any(|it| it.has_start_first());

        // An unknown container may hold any volume or address, so no task at all may start beside
        // one. Only the task's own host is searched, since other hosts have their own local
        // volumes.
        for other in hosts[&task.node_id].live_containers().map(|it| &it.task) {
            let is_rival = is_exclusive && other.id != task.id && share_slot(task, other);
            if is_rival || self.unknown.contains(&other.id) {
                let detail = format!("{name} started beside {}", task_name(other));
                trace.violate(Rule::RestoreKeepsData, detail);
            }
        }
    }
}
