//! The invariants of deadlines, needless restarts and the runs of jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::host::task_name;
use super::super::operator::container_mut;
use super::super::{Rule, Trace};
use super::facts::{Facts, Revision, is_wanted};
use crate::api::labels::SCHEDULE_LABEL;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, ServiceSpec, Task, TaskState};
use crate::services::orchestrator::stop::reason_of;
use crate::storage::{Action, AnyObject, EventBatch};

#[derive(Default)]
pub(crate) struct Releases {
    /// The time of the last change to a service or its tasks, by service ID.
    changed_at: BTreeMap<String, Instant>,
    /// The start of each job's last run, by service ID.
    run_started_at: BTreeMap<String, Instant>,
}

impl Releases {
    pub(super) fn judge(&mut self, batch: &EventBatch, facts: &Facts, trace: &mut Trace) {
        for change in &batch.changes {
            match &change.object {
                _ if change.action == Action::Remove => {}
                AnyObject::Task(task) => {
                    self.changed_at
                        .insert(task.service_id.clone(), Instant::now());
                    if change.old::<Task>().is_some_and(|old| is_wanted(old)) && !is_wanted(task) {
                        judge_stop(task, facts, trace);
                    }
                }
                AnyObject::Service(service) => {
                    self.changed_at.insert(service.id.clone(), Instant::now());
                    let Some(old) = change.old::<Service>() else {
                        self.run_started_at
                            .insert(service.id.clone(), Instant::now());
                        continue;
                    };
                    if old.job_status().job_iteration != service.job_status().job_iteration {
                        self.run_started_at
                            .insert(service.id.clone(), Instant::now());
                        judge_run(old, service, trace);
                    }
                }
                _ => {}
            }
        }
    }

    /// Returns the updates in progress, each with the time since its service or tasks changed.
    pub(crate) fn updates(&self, facts: &Facts) -> Vec<(Arc<Service>, Duration)> {
        let updating = facts.services.values().filter(|service| {
            let state = service.update_status().state();
            matches!(state, UpdateState::Updating | UpdateState::RollbackStarted)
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
            job.job_status.is_some()
                && tasks.any(|task| is_wanted(task) && task.status().state() <= TaskState::Running)
        });
        let with_time = |job: &Arc<Service>| (job.clone(), self.run_started_at[&job.id].elapsed());
        running.map(with_time).collect()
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
    let is_due = match (schedule(old), schedule(new)) {
        (None, None) => true,
        (_, Some(schedule)) => schedule != "never" && old.spec == new.spec,
        (Some(_), None) => false,
    };
    if !is_forced && !is_due {
        trace.violate(Rule::RunsWhenAsked, name(new));
    }
}

/// Returns a spec without its registry credential.
fn settings(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    container_mut(&mut spec).pull_options = None;
    spec
}

fn name(service: &Service) -> &str {
    &service.spec().annotations().name
}
