//! The phase of a service's rollout.
//!
//! The phase is stored as the service's `update_status`, so that it passes between our managers of
//! any release and Docker's. That status means different things for jobs and for other services,
//! and only this module interprets it. Other code may print it, but decides by the [`Phase`].

use prost_types::Timestamp;

use super::task::is_job;
use super::types::Service;
use super::types::update_status::UpdateState;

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
    /// A job gets the tasks that its run still needs, if any.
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
