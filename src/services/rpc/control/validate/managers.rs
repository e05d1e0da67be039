//! The labels and templates that every manager must understand.
//!
//! Any manager can become the leader. A Docker Engine would then start a stopped service, or roll
//! out a revision whose migration has not run. Nor could it start a task that has a secret or a node
//! label in a variable.

use std::sync::Arc;

use crate::api::labels::{
    AFTER_LABEL, MAX_UNAVAILABLE_LABEL, PULL_FIRST_LABEL, RELEASE_COMMAND_LABEL, STOPPED_LABEL,
};
use crate::api::naming::{is_docker_engine, node_display_name};
use crate::api::types::{Node, Service};
use crate::services::members::Group;
use crate::services::model::variables::{first_lookup, has_lookups};
use crate::services::model::workload::{Goal, Workload};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{Action, Change, Tx};

const LABELS: &[&str] = &[
    PULL_FIRST_LABEL,
    MAX_UNAVAILABLE_LABEL,
    AFTER_LABEL,
    RELEASE_COMMAND_LABEL,
    STOPPED_LABEL,
];

/// Refuses changes that add a lookup or one of the labels to a service while a manager is a Docker
/// Engine.
pub(crate) fn check(tx: &Tx, changes: &[Arc<Change>], group: &dyn Group) -> ControlResult<()> {
    let operation = if let Some(name) = changes.iter().find_map(|change| added_variable(change)) {
        format!(
            "fill in environment variable {name:.100}, which has a secret or a node's label or \
             address"
        )
    } else if let Some(label) = changes.iter().find_map(|change| added_label(change)) {
        format!("set label {label}")
    } else {
        return Ok(());
    };

    for member in group.members().unwrap_or_default() {
        let node = tx.get::<Node>(&member.node_id)?.unwrap_or_default();
        if member.engine || is_docker_engine(&node) {
            let name = node_display_name(&node);
            return Err(ControlError::precondition(format!(
                "cannot {operation}: manager {name} is a Docker Engine; finish the migration first"
            )));
        }
    }
    Ok(())
}

/// Returns the name of a variable with a lookup, if the change gives a service its first.
fn added_variable(change: &Change) -> Option<&str> {
    let name = first_lookup(change.get::<Service>()?.spec().task())?;
    let old = change.old::<Service>();
    let was_used = old.is_some_and(|old| has_lookups(old.spec().task()));
    (change.action != Action::Remove && !was_used).then_some(name)
}

fn added_label(change: &Change) -> Option<&'static str> {
    if change.action == Action::Remove {
        return None;
    }

    let new = change.get::<Service>()?;
    let has = |service: &Service, label: &str| {
        if label == STOPPED_LABEL {
            return Workload::of(service).goal == Goal::Stopped;
        }
        service.spec().annotations().labels.contains_key(label)
    };
    let old = change.old::<Service>();
    LABELS
        .iter()
        .copied()
        .find(|label| has(new, label) && !old.is_some_and(|old| has(old, label)))
}
