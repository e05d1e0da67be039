//! The invariants of rollback targets, deadlines and the runs of jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::host::{BAD_IMAGES, VolumeMount, task_name, volume_mounts};
use super::super::operator::container_mut;
use super::super::{Hosts, Rule, Trace, process_of};
use super::facts::{
    Facts, Revision, credential, is_automatic_rollback, is_current, is_open, is_serving,
    is_unfinished, is_wanted, replicas,
};
use crate::api::labels::{MAX_UNAVAILABLE_LABEL, SCHEDULE_LABEL};
use crate::api::release::{is_owned, owner_id};
use crate::api::stack::set_stopped;
use crate::api::task::is_job;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, ServiceSpec, Task, TaskState};
use crate::services::model::facts::{TaskFacts, reason_of};
use crate::services::testutil::{is_held, is_stopped};
use crate::storage::{Action, AnyObject, EventBatch};

/// The time after which a container has outlasted the monitor periods that scripts use.
const CONFIRMED_AFTER: Duration = Duration::from_secs(10);

/// A service ID and an image.
type RevisionKey = (String, String);

#[derive(Default)]
pub(crate) struct Revisions {
    /// The revisions for which a task has been created.
    tried: BTreeSet<RevisionKey>,
    /// The revisions that the managers may take for good: the first of a service, and those that
    /// were never tried, completed with nothing left to run, were chosen by a manual rollback, or
    /// had served when the next revision came.
    /// A bad image gets here in no other way, since none of its containers keeps running.
    accepted: BTreeSet<RevisionKey>,
    /// The time of the last change to a service or its tasks, by service ID.
    changed_at: BTreeMap<String, Instant>,
    /// The start of each job's last run, by service ID.
    run_started_at: BTreeMap<String, Instant>,
}

impl Revisions {
    pub(super) fn judge(
        &mut self,
        batch: &EventBatch,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        for change in &batch.changes {
            match &change.object {
                _ if change.action == Action::Remove => {}
                AnyObject::Task(task) => {
                    let owner_id = owner_id(task.service_annotations()).unwrap_or(&task.service_id);
                    self.changed_at.insert(owner_id.to_owned(), Instant::now());
                    let image = task.spec().container().image.clone();
                    self.tried.insert((task.service_id.clone(), image));
                    if change.old::<Task>().is_some_and(|old| is_wanted(old)) && !is_wanted(task) {
                        judge_stop(task, facts, trace);
                    }
                }

                // The deadline of a release command counts from its first start.
                AnyObject::Service(job) if is_owned(job) => {
                    if job.job_status().last_execution.is_some() {
                        self.run_started_at
                            .entry(job.id.clone())
                            .or_insert_with(Instant::now);
                    } else {
                        self.run_started_at.remove(&job.id);
                    }
                }

                AnyObject::Service(service) => {
                    self.changed_at.insert(service.id.clone(), Instant::now());
                    let Some(old) = change.old::<Service>() else {
                        self.accepted.insert(revision(service));
                        self.run_started_at
                            .insert(service.id.clone(), Instant::now());
                        continue;
                    };

                    self.judge_rollback(old, service, facts, trace);
                    judge_target(old, service, facts, hosts, trace);
                    judge_same_settings(old, service, trace);
                    if is_job(service)
                        && old.job_status().job_iteration != service.job_status().job_iteration
                    {
                        self.run_started_at
                            .insert(service.id.clone(), Instant::now());
                        judge_run(old, service, trace);
                    }
                }
                _ => {}
            }
        }
    }

    /// Checks that an automatic rollback goes to no bad image, and notes the revisions that count
    /// as good.
    fn judge_rollback(&mut self, old: &Service, new: &Service, facts: &Facts, trace: &mut Trace) {
        let has_new_spec = old.spec != new.spec;

        // One replica that has served may have upgraded a database, so a rollback must not skip its
        // revision. With a writable mount a start is enough: the data is converted before a task is
        // healthy.
        //
        // A task that does not serve now can still show that its replica has: `longest_run` is
        // recorded when a task exits by itself, and during an update it passes to a replacement
        // with the same spec, as in a drain. Such a run counts unless the replica has failed, since
        // a crash does not make a revision good.
        let has_served = |it: &Task| {
            is_current(it, old)
                && (is_serving(it)
                    || (may_write(it)
                        && matches!(
                            it.status().state(),
                            TaskState::Starting | TaskState::Running
                        ))
                    || (TaskFacts::failures(it).is_none()
                        && it.status().state() != TaskState::Failed
                        && !TaskFacts::longest_run(it).is_zero()))
        };

        // The managers take a revision for good this early only if the next one has another task
        // template.
        let is_healthy = old.spec().task != new.spec().task && facts.tasks_of(old).any(has_served);
        if has_new_spec && (is_healthy || !self.tried.contains(&revision(old))) {
            self.accepted.insert(revision(old));
        }

        // An operator may roll back to anything. The leader may not.
        let is_rollback = has_new_spec
            && new.update_status().state() == UpdateState::RollbackStarted
            && settings(old.spec()) != settings(new.spec());
        let target = revision(new);
        if is_rollback && is_automatic_rollback(new) {
            if BAD_IMAGES.contains(&target.1.as_str()) && !self.accepted.contains(&target) {
                let detail = format!("{} returned to the image {}", name(new), target.1);
                trace.violate(Rule::RollsBackToWhatWorked, detail);
            }
        } else if is_rollback || is_complete_without_tasks(new, facts) {
            self.accepted.insert(target);
        }
    }

    /// Returns the updates in progress, each with the time since its service or tasks changed.
    pub(crate) fn updates(&self, facts: &Facts) -> Vec<(Arc<Service>, Duration)> {
        let updating = facts.services.values().filter(|service| {
            let state = service.update_status().state();
            matches!(state, UpdateState::Updating | UpdateState::RollbackStarted)
                && !is_stopped(service)
        });
        let with_time =
            |service: &Arc<Service>| (service.clone(), self.changed_at[&service.id].elapsed());
        updating.map(with_time).collect()
    }

    /// Returns the jobs that have an unfinished task, each with the time since its run started.
    pub(crate) fn runs(&self, facts: &Facts) -> Vec<(Arc<Service>, Duration)> {
        let running = facts.services.values().filter(|job| {
            let mut tasks = facts
                .tasks
                .values()
                .filter(|task| task.service_id == job.id);
            is_job(job)
                && self.run_started_at.contains_key(&job.id)
                && tasks.any(|task| is_wanted(task) && task.status().state() <= TaskState::Running)
        });
        let with_time = |job: &Arc<Service>| (job.clone(), self.run_started_at[&job.id].elapsed());
        running.map(with_time).collect()
    }
}

fn is_complete_without_tasks(service: &Service, facts: &Facts) -> bool {
    // A global service keeps its tasks on the nodes that an update skips.
    let is_to_run = |task: &Task| {
        is_wanted(task)
            && is_current(task, service)
            && (task.slot != 0 || facts.nodes.get(&task.node_id).is_some_and(|it| is_open(it)))
    };
    service.update_status().state() == UpdateState::Completed
        && !facts.tasks_of(service).any(is_to_run)
}

/// Checks that a rollback restores its target with the newest credential, and that a spec whose
/// containers have all kept running becomes the next target.
fn judge_target(old: &Service, new: &Service, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    if old.spec == new.spec || settings(old.spec()) == settings(new.spec()) {
        return;
    }

    let is_right = if new.update_status().state() == UpdateState::RollbackStarted {
        restores_target(old, new)
    } else if must_become_target(old, new, facts, hosts) {
        target(new) == Some(settings(old.spec()))
    } else {
        true
    };
    if !is_right {
        trace.violate(
            Rule::RollsBackToWhatWorked,
            format!("{} has the wrong target", name(new)),
        );
    }
}

/// Returns the settings to which a rollback would return.
fn target(service: &Service) -> Option<ServiceSpec> {
    service.previous_spec.as_ref().map(settings)
}

/// Returns true if `new` is the correct result of rolling `old` back.
fn restores_target(old: &Service, new: &Service) -> bool {
    // The budget stays, or rolling back the deploy that added it could stop all members at once.
    let mut expected = target(old).unwrap_or_default();
    if let Some(limit) = old.spec().annotations().labels.get(MAX_UNAVAILABLE_LABEL) {
        let labels = &mut expected.annotations.get_or_insert_default().labels;
        labels
            .entry(MAX_UNAVAILABLE_LABEL.into())
            .or_insert(limit.clone());
    }

    // If `old` has no credential, there is no newer one, and the target may keep its own.
    let credentials = ["", credential(new.spec().task())];
    expected == settings(new.spec()) && credentials.contains(&credential(old.spec().task()))
}

/// Returns true if the managers must know that the spec of `old` is good, as `new` replaces it.
fn must_become_target(old: &Service, new: &Service, facts: &Facts, hosts: &Hosts) -> bool {
    // A task on a silent node proves nothing, because it may have crashed.
    let has_worked = |task: &&Task| {
        let healthy_at = process_of(hosts, task).healthy_at;
        is_serving(task)
            && is_current(task, old)
            && facts.is_reporting(&task.node_id)
            && healthy_at.is_some_and(|at| at.elapsed() > CONFIRMED_AFTER)
    };
    let tasks = Vec::from_iter(facts.tasks_of(old).filter(|task| is_wanted(task)));

    // A spec is good if its rollout has finished and all replicas work. A global service has no
    // scale to compare with, so look for a slot that its restart policy has left empty.
    let has_given_up = replicas(old).is_none()
        && facts.slots_of(&old.id).any(|(_, slot)| {
            slot.last()
                .is_some_and(|it| matches!(reason_of(it), Some(("ended", _))))
        });

    // `is_current` ignores the placement, but the managers may still have to replace a task with
    // other constraints.
    let is_confirmed = !is_unfinished(old)
        && !has_given_up
        && tasks.len() as u64 >= replicas(old).unwrap_or(0).max(1)
        && tasks
            .iter()
            .all(|task| has_worked(task) && task.spec().placement == old.spec().task().placement);

    // When another image arrives, one replica that works is enough, unless another is failing. A
    // single failure from which its slot has recovered does not count. The managers apply this rule
    // to global services too, but the oracle is more tolerant and demands only `is_confirmed` of
    // those. Both modes share `RevisionHealth`, and the golden script `update_recovered` checks the
    // rule with a replicated service.
    let is_sound = |slot: &[Arc<Task>]| {
        let own = slot.iter().map(|it| &**it).filter(|it| is_current(it, old));
        let own = Vec::from_iter(own);
        own.len() <= 2 && own.last().is_none_or(has_worked)
    };

    // A held spec has not run, even if the serving tasks have its template.
    let has_served = revision(old) != revision(new)
        && !is_held(old)
        && replicas(old).is_some()
        && facts.slots_of(&old.id).all(|(_, slot)| is_sound(slot))
        && tasks
            .iter()
            .any(|task| has_worked(task) && task.spec_version == old.spec_version);

    is_confirmed || has_served
}

/// Checks that a write that changes no setting leaves the rollback target alone.
fn judge_same_settings(old: &Service, new: &Service, trace: &mut Trace) {
    let is_rollback =
        |service: &Service| service.update_status().state() == UpdateState::RollbackStarted;

    // A rollback replaces the target, even if it returns to the same settings.
    let starts_rollback = is_rollback(new) && !is_rollback(old);
    if settings(old.spec()) == settings(new.spec())
        && !starts_rollback
        && target(old) != target(new)
    {
        trace.violate(
            Rule::ChangesNothing,
            format!("{} has another rollback target", name(new)),
        );
    }
}

/// Checks that an update stops a running task only if some spec has asked for another.
fn judge_stop(task: &Task, facts: &Facts, trace: &mut Trace) {
    let own = settings(&ServiceSpec {
        task: task.spec.clone(),
        ..ServiceSpec::default()
    });
    let is_same = |revision: &Revision| {
        let spec = settings(revision.service.spec());
        spec.task == own.task && spec.endpoint == task.endpoint().spec
    };

    // A task that has not started is also stopped for the reason `update` if it needs a removed
    // secret.
    if task.status().state() == TaskState::Running
        && matches!(reason_of(task), Some(("update" | "rollback", _)))
        && facts.revisions_of(task).iter().all(is_same)
    {
        trace.violate(
            Rule::ChangesNothing,
            format!("{} was stopped", task_name(task)),
        );
    }
}

/// Checks that a schedule or a client has asked for the run that has just started.
fn judge_run(old: &Service, new: &Service, trace: &mut Trace) {
    let schedule = |job: &Service| job.spec().annotations().labels.get(SCHEDULE_LABEL).cloned();
    let is_forced = new.spec().task().force_update > old.spec().task().force_update;
    let is_stop_or_start =
        is_stopped(old) != is_stopped(new) && settings(old.spec()) == settings(new.spec());
    let is_due = match (schedule(old), schedule(new)) {
        // As on Docker, each update runs an unscheduled job again.
        (None, None) => !is_stop_or_start,
        // A deploy does not run a scheduled job, and neither does the removal of its schedule.
        (_, Some(schedule)) => schedule != "never" && old.spec == new.spec,
        (Some(_), None) => false,
    };
    if !is_forced && !is_due {
        trace.violate(Rule::RunsWhenAsked, name(new));
    }
}

/// Returns a spec without its registry credential, and without the label that stops it.
pub(super) fn settings(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    container_mut(&mut spec).pull_options = None;
    set_stopped(&mut spec, false);
    spec
}

fn revision(service: &Service) -> RevisionKey {
    let image = &service.spec().task().container().image;
    (service.id.clone(), image.clone())
}

fn name(service: &Service) -> &str {
    &service.spec().annotations().name
}

/// Returns true if a task can write files that outlive it. An Engine ignores `readonly` on a cluster
/// volume.
fn may_write(task: &Task) -> bool {
    let mounts = volume_mounts(task.spec(), task.slot);
    let is_kept = |it: &VolumeMount| it.is_writable && !it.name.is_empty();
    mounts.iter().any(is_kept) || !task.volumes.is_empty()
}
