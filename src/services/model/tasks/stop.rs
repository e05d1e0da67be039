//! The reasons for stopping a task.
//!
//! The reason is stored in the task's labels, so it appears in `inspect` and in watch events. Only
//! the first reason is kept. It is recorded with the desired state, except that the enforcers
//! record theirs beforehand.

use crate::api::labels::{STOP_DETAIL_LABEL, STOP_REASON_LABEL};
use crate::api::types::Task;

/// The reason why the manager stops a task.
#[derive(Debug, Clone, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum StopReason {
    Update,
    Rollback,
    Scale,
    ServiceRemoved,
    /// Its service was stopped.
    Stopped,
    /// A job began another iteration.
    NextIteration,
    /// The run of a job has exceeded its deadline.
    Deadline,
    /// A release command that had not started is no longer needed.
    Cancelled,
    /// Another task already serves as the same replica.
    Surplus,
    /// The task is moving to another node.
    Rebalance,
    /// The home of its volumes has changed.
    Volume,
    /// A client removed the task itself.
    TaskRemoved,
    /// The task ended by itself, or could not be run.
    #[strum(serialize = "ended")]
    Terminated,
    /// Holds a text such as "NODE_ID is down since TIME". The next four hold only the node ID.
    NodeDown(String),
    NodeDrained(String),
    NodeRemoved(String),
    /// The node misses heartbeats and has not accepted the task.
    #[strum(serialize = "node-silent")]
    NodeDisconnected(String),
    /// The node no longer offers what the task needs.
    Constraint(String),
    /// Holds the name of a cluster volume of the task, as do the variants below.
    #[strum(serialize = "cluster-volume")]
    VolumeDrained(String),
    #[strum(serialize = "cluster-volume")]
    VolumeRemoved(String),
    /// The volume may have been detached while the node was removed.
    #[strum(serialize = "cluster-volume")]
    VolumeDetached(String),
}

impl StopReason {
    /// Returns the value of [`STOP_REASON_LABEL`].
    pub(crate) fn code(&self) -> &'static str {
        self.into()
    }

    /// Returns the value of [`STOP_DETAIL_LABEL`].
    fn detail(&self) -> String {
        match self {
            StopReason::Update => "its service was updated".to_owned(),
            StopReason::Rollback => "its service was rolled back".to_owned(),
            StopReason::Scale => "its service was scaled down".to_owned(),
            StopReason::ServiceRemoved => "its service was removed".to_owned(),
            StopReason::Stopped => "its service was stopped".to_owned(),
            StopReason::NextIteration => "its job was restarted".to_owned(),
            StopReason::Deadline => "its run exceeded the deadline".to_owned(),
            StopReason::Cancelled => "its release command was no longer needed".to_owned(),
            StopReason::Surplus => "another task has its slot".to_owned(),
            StopReason::Rebalance => "it was moved to another node".to_owned(),
            StopReason::Volume => "its volumes were released or are on another node".to_owned(),
            StopReason::TaskRemoved => "it was removed".to_owned(),
            StopReason::Terminated => "it terminated".to_owned(),
            StopReason::NodeDown(outage) => format!("node {outage}"),
            StopReason::NodeDrained(node) => format!("node {node} is drained"),
            StopReason::NodeRemoved(node) => format!("node {node} was removed"),
            StopReason::NodeDisconnected(node) => {
                format!("node {node} missed heartbeats before accepting it")
            }
            StopReason::Constraint(node) => format!("node {node} no longer meets its requirements"),
            StopReason::VolumeDrained(volume) => format!("volume {volume} is drained"),
            StopReason::VolumeRemoved(volume) => format!("volume {volume} was removed"),
            StopReason::VolumeDetached(volume) => {
                format!("volume {volume} was released when its node was removed")
            }
        }
    }

    /// Records the reason in the task's labels, unless it already has one.
    pub(crate) fn record(&self, task: &mut Task) {
        let labels = &mut task.annotations.get_or_insert_default().labels;
        if !labels.contains_key(STOP_REASON_LABEL) {
            labels.insert(STOP_REASON_LABEL.to_owned(), self.code().to_owned());
            labels.insert(STOP_DETAIL_LABEL.to_owned(), self.detail());
        }
    }
}

/// Returns true if an operator has removed a task that stays until its agent reports its end.
pub(crate) fn is_removed_on_request(task: &Task) -> bool {
    reason_of(task).is_some_and(|(code, _)| code == StopReason::TaskRemoved.code())
}

/// Returns true if the task was given up because it had ended, and not for any earlier reason.
pub(crate) fn has_ended_unasked(task: &Task) -> bool {
    reason_of(task).is_some_and(|(code, _)| code == StopReason::Terminated.code())
}

/// Returns the recorded reason code and detail.
pub(crate) fn reason_of(task: &Task) -> Option<(&str, &str)> {
    let labels = &task.annotations.as_ref()?.labels;
    Some((
        labels.get(STOP_REASON_LABEL)?,
        labels.get(STOP_DETAIL_LABEL)?,
    ))
}
