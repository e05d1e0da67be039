//! Why the manager tells tasks to stop, for programs and for people.
//!
//! Whoever raises a task's desired state beyond running says why. A word and a clause are kept as labels of the
//! task itself, so they are seen wherever the task is: when it is inspected, and in the events of a watch. The
//! first reason stays: a task that was stopped for an update is not told that its service was removed afterwards.

use super::enforcer::has_rejected;
use super::task::{self, ORPHANED};
use crate::api::time;
use crate::api::types::{Node, Task};
use crate::storage::{StoreError, Tx};

/// Label with the word, such as `update`.
pub const REASON_LABEL: &str = "swarmmanager.stop-reason";
/// Label with the clause, to be read behind "because".
pub const DETAIL_LABEL: &str = "swarmmanager.stop-detail";

/// Why a task is told to stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    Update,
    Rollback,
    Scale,
    ServiceRemoved,
    /// A job began another iteration.
    NextIteration,
    /// Another task has its slot.
    Surplus,
    /// Another node is to have it.
    Rebalance,
    /// The task ended by itself, or could not be run.
    Ended,
    /// With the node, since when it is down, and what is known of it.
    NodeDown(String),
    NodeDrained(String),
    NodeRemoved(String),
    /// The node misses its heartbeats, and has not taken the task up.
    NodeSilent(String),
    /// The node no longer offers what the task needs.
    Constraint(String),
}

impl StopReason {
    /// Why a task that is meant to go on does not, or has no business on its node.
    pub fn of_loss(tx: &Tx, task: &Task) -> Result<StopReason, StoreError> {
        let id = task.node_id.clone();
        if has_rejected(task) {
            return Ok(StopReason::Constraint(id));
        }
        if task::is_terminal(task) && task::observed(task) != ORPHANED {
            return Ok(StopReason::Ended);
        }
        let Some(node) = tx.get::<Node>(&id)? else {
            return Ok(StopReason::NodeRemoved(id));
        };
        Ok(if task::is_down(&node) {
            StopReason::NodeDown(down_since(&node))
        } else if task::is_drained(&node) {
            StopReason::NodeDrained(id)
        } else if task::is_late(&node) {
            StopReason::NodeSilent(id)
        } else {
            StopReason::Constraint(id)
        })
    }

    /// The word.
    pub fn reason(&self) -> &'static str {
        match self {
            StopReason::Update => "update",
            StopReason::Rollback => "rollback",
            StopReason::Scale => "scale",
            StopReason::ServiceRemoved => "service-removed",
            StopReason::NextIteration => "next-iteration",
            StopReason::Surplus => "surplus",
            StopReason::Rebalance => "rebalance",
            StopReason::Ended => "ended",
            StopReason::NodeDown(_) => "node-down",
            StopReason::NodeDrained(_) => "node-drained",
            StopReason::NodeRemoved(_) => "node-removed",
            StopReason::NodeSilent(_) => "node-silent",
            StopReason::Constraint(_) => "constraint",
        }
    }

    /// The clause.
    fn detail(&self) -> String {
        match self {
            StopReason::Update => "its service was updated".to_owned(),
            StopReason::Rollback => "its service went back to its previous spec".to_owned(),
            StopReason::Scale => "its service wants fewer replicas".to_owned(),
            StopReason::ServiceRemoved => "its service was removed".to_owned(),
            StopReason::NextIteration => "its job began anew".to_owned(),
            StopReason::Surplus => "another task has its slot".to_owned(),
            StopReason::Rebalance => "another node was to have it".to_owned(),
            StopReason::Ended => "it ended by itself".to_owned(),
            StopReason::NodeDown(node) => format!("node {node}"),
            StopReason::NodeDrained(node) => format!("node {node} is drained"),
            StopReason::NodeRemoved(node) => format!("node {node} was removed"),
            StopReason::NodeSilent(node) => {
                format!("node {node} is silent and has not taken it up")
            }
            StopReason::Constraint(node) => format!("node {node} no longer offers what it needs"),
        }
    }

    /// Notes the reason in a task, unless it has one.
    pub fn note(&self, task: &mut Task) {
        let annotations = task.annotations.get_or_insert_default();
        if annotations.labels.contains_key(REASON_LABEL) {
            return;
        }
        let labels = [
            (REASON_LABEL, self.reason().to_owned()),
            (DETAIL_LABEL, self.detail()),
        ];
        let labels = labels.map(|(key, value)| (key.to_owned(), value));
        annotations.labels.extend(labels);
    }
}

/// The word and the clause that a task was given.
pub fn reason_of(task: &Task) -> Option<(&str, &str)> {
    let labels = &task.annotations.as_ref()?.labels;
    Some((labels.get(REASON_LABEL)?, labels.get(DETAIL_LABEL)?))
}

fn down_since(node: &Node) -> String {
    let written = node.meta.as_ref().and_then(|meta| meta.updated_at);
    let since = written.map_or(String::new(), |at| {
        format!(" since {}", time::rfc3339_nano(&at))
    });
    let message = node.status.as_ref().map_or("", |status| &status.message);
    let message = match message {
        "" => String::new(),
        message => format!(" ({message})"),
    };
    format!("{} is down{since}{message}", node.id)
}
