//! A decoded view of a service: its mode, whether it should run tasks, and the phase of its
//! rollout.
//!
//! SwarmKit's `Service` has no fields for these, and they must pass between our managers of any
//! version and Docker's. So they are stored in the fields that it has:
//!
//! | Value | Stored as |
//! |---|---|
//! | [`Phase`] | `update_status`, whose states mean different things for jobs and other services |
//! | [`Workload::hold`] | `job_status`, which only jobs use otherwise |
//! | [`Goal::Stopped`] | A label of the spec |
//!
//! Only this module interprets the two statuses, and only `rollout::status` writes them.

use std::time::Duration;

use prost_types::Timestamp;

use crate::api::labels::{self, RUN_DEADLINE_LABEL};
use crate::api::task::{is_job, schedule};
use crate::api::types::service_spec::Mode;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, Task, Version};
use crate::api::{defaults, release, stack, time};

/// The state of a service that decides which tasks it gets.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Workload {
    /// The service's mode, such as replicated or global, or `None` if this version does not know
    /// it.
    pub mode: Option<Mode>,
    pub goal: Goal,
    pub phase: Phase,
    /// Set until the spec's release command has succeeded, even while the service is stopped. The
    /// number is the spec version of the job that runs the command, and of that job's tasks.
    pub hold: Option<u64>,
    /// Whether this is a job with a schedule or a deadline, or the job of a release command.
    pub is_timed: bool,
}

impl Workload {
    /// Parses a service, without allocating.
    pub fn of(service: &Service) -> Workload {
        let spec = service.spec();
        let phase = Phase::of(service);
        let is_timed = is_job(service)
            && (schedule(service).is_some()
                || run_deadline(service).is_some()
                || release::is_owned(service));

        // In a service that is not a job, `job_status` marks the wait for a release command.
        let mut hold = None;
        if let Some(version) = service.job_status().job_iteration
            && !is_job(service)
            && release::command(spec).is_some()
        {
            hold = Some(version.index);
        }

        let goal = if stack::is_stopped(spec) {
            Goal::Stopped
        } else if hold.is_some() {
            Goal::Held
        } else if phase == Phase::Idle || (phase == Phase::Failed && is_timed) {
            // A failure ends only the run of a timed job. An ordinary global job still runs on the
            // nodes that join later, as in Docker.
            Goal::Idle
        } else {
            Goal::Run
        };

        Workload {
            mode: spec.mode,
            goal,
            phase,
            hold,
            is_timed,
        }
    }

    /// Returns true if the release command of the spec is due or running, and has not failed.
    pub(crate) fn awaits_command(self) -> bool {
        self.goal == Goal::Held && !self.phase.is_paused()
    }
}

/// The tasks that a service should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The service should run tasks of its current spec.
    Run,
    /// The service keeps its existing tasks, because its new spec waits for the release command. A
    /// job is never held.
    Held,
    /// The service is a job that waits for its next run, and should have no tasks.
    Idle,
    /// An operator has stopped the service. Its slots are filled again when it is started.
    Stopped,
}

impl Goal {
    /// Returns true if the service should have any tasks.
    pub fn has_tasks(self) -> bool {
        match self {
            Goal::Run | Goal::Held => true,
            Goal::Idle | Goal::Stopped => false,
        }
    }
}

/// The phase of a service's latest update, or of a job's latest run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// No task has been replaced for the spec. An update begins if one turns out to be outdated.
    Pending,
    Updating,
    Paused,
    Completed,
    RollingBack,
    RollbackPaused,
    RolledBack,
    /// An update that changed nothing has followed the end of the last rollout. Unlike in
    /// `Pending`, no update can begin, so a failing task cannot bring back the previous spec.
    Unchanged,
    /// The job's current run is active, and gets any tasks that it still needs.
    Running,
    /// A job waits for its next run.
    Idle,
    /// A job's run has failed.
    Failed,
}

impl Phase {
    pub fn of(service: &Service) -> Phase {
        let state = service.update_status.as_ref().map(|status| status.state());
        if is_job(service) {
            // These two states end the `docker` CLI's wait for the job, with the run's result.
            return match state {
                Some(UpdateState::Completed) => Phase::Idle,
                Some(UpdateState::Paused) => Phase::Failed,
                _ => Phase::Running,
            };
        }

        match state {
            None => Phase::Pending,
            Some(UpdateState::Updating) => Phase::Updating,
            Some(UpdateState::Paused) => Phase::Paused,
            Some(UpdateState::Completed) => Phase::Completed,
            Some(UpdateState::RollbackStarted) => Phase::RollingBack,
            Some(UpdateState::RollbackPaused) => Phase::RollbackPaused,
            Some(UpdateState::RollbackCompleted) => Phase::RolledBack,
            Some(UpdateState::Unknown) => Phase::Unchanged,
        }
    }

    /// Returns true if an update or rollback is paused.
    pub fn is_paused(self) -> bool {
        matches!(self, Phase::Paused | Phase::RollbackPaused)
    }

    /// Returns true if an update, as opposed to a rollback, is in progress or paused.
    pub(crate) fn is_unfinished_update(self) -> bool {
        matches!(self, Phase::Updating | Phase::Paused)
    }

    /// Returns true if a rollback is in progress or paused.
    pub(crate) fn is_unfinished_rollback(self) -> bool {
        matches!(self, Phase::RollingBack | Phase::RollbackPaused)
    }
}

/// Returns the time at which the latest update began, or was last tried again.
pub(crate) fn started_at(service: &Service) -> Option<&Timestamp> {
    service.update_status().started_at.as_ref()
}

/// Returns the text that describes the service's phase to an operator.
pub fn phase_message(service: &Service) -> &str {
    &service.update_status().message
}

/// Returns the time of a job's latest run.
pub fn last_run(job: &Service) -> Option<Timestamp> {
    job.job_status().last_execution
}

/// Returns a job's current iteration, or `None` for other modes.
pub fn iteration(service: &Service) -> Option<Version> {
    let iteration = service.job_status().job_iteration;
    is_job(service).then(|| iteration.unwrap_or_default())
}

/// Returns true if the task does not belong to its job's current iteration.
pub(crate) fn is_stale_iteration(task: &Task, service: &Service) -> bool {
    task.job_iteration != iteration(service)
}

/// Returns the time after which a job's run is stopped, or `None` for any other service.
pub(crate) fn run_deadline(service: &Service) -> Option<Duration> {
    if !is_job(service) {
        return None;
    }
    labels::deadline(service.spec().annotations(), RUN_DEADLINE_LABEL)
}

/// Returns the time for which a new task of the service must run to count as stable.
pub fn monitor_period(service: &Service) -> Duration {
    let config = match Phase::of(service) {
        Phase::RolledBack => service.spec().rollback(),
        _ => service.spec().update(),
    };
    time::to_std_or_zero(Some(&config.monitor.unwrap_or(defaults::UPDATE_MONITOR)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::labels::{RELEASE_COMMAND_LABEL, SCHEDULE_LABEL, STOPPED_LABEL};

    #[test]
    fn stored_fields_give_goal_phase_and_hold() {
        use UpdateState::{Completed, Paused};
        let server = Mode::Replicated(Default::default());
        let job = Mode::GlobalJob(Default::default());
        let (command, stop) = ((RELEASE_COMMAND_LABEL, "migrate"), (STOPPED_LABEL, "true"));
        let parse = |mode, state, labels: &[(&str, &str)]| {
            let mut service = Service::default();
            service
                .update_status
                .get_or_insert_default()
                .set_state(state);
            service.job_status.get_or_insert_default().job_iteration = Some(Version { index: 7 });
            let spec = service.spec.get_or_insert_default();
            spec.mode = Some(mode);
            let labels = labels
                .iter()
                .map(|&(key, value)| (key.into(), value.into()));
            spec.annotations.get_or_insert_default().labels = labels.collect();
            let workload = Workload::of(&service);
            (workload.goal, workload.phase, workload.hold)
        };
        // A manager that knows no holds leaves the number behind when it removes the command.
        assert_eq!(
            parse(server, Completed, &[]),
            (Goal::Run, Phase::Completed, None)
        );
        assert_eq!(
            parse(server, Paused, &[command]),
            (Goal::Held, Phase::Paused, Some(7))
        );
        assert_eq!(
            parse(server, Paused, &[command, stop]),
            (Goal::Stopped, Phase::Paused, Some(7))
        );
        assert_eq!(parse(job, Completed, &[]), (Goal::Idle, Phase::Idle, None));
        assert_eq!(parse(job, Completed, &[stop]).0, Goal::Stopped);
        assert_eq!(
            parse(job, Paused, &[command]),
            (Goal::Run, Phase::Failed, None)
        );
        for timer in [(SCHEDULE_LABEL, "never"), (RUN_DEADLINE_LABEL, "1h")] {
            assert_eq!(parse(job, Paused, &[timer]).0, Goal::Idle);
        }
    }
}
