//! The labels and templates that every manager must understand.
//!
//! Any manager can become the leader. A Docker Engine would then start a stopped service, or roll
//! out a revision whose migration has not run. Version 0.4 would ignore a disruption budget, and
//! version 0.5 would refuse every update of a service with the label `swarmmanager.pull-first`.
//! None of them could start a task that has a secret or a node label in a variable, and 0.6 could
//! not start one whose secret has `trim`.

use std::sync::Arc;

use crate::api::labels::{
    AFTER_LABEL, MAX_UNAVAILABLE_LABEL, PULL_FIRST_LABEL, RELEASE_COMMAND_LABEL, STOPPED_LABEL,
};
use crate::api::naming::{is_docker_engine, node_display_name};
use crate::api::types::{Node, Service};
use crate::raft::transport::handshake::{FEATURE_LEVEL_BUDGET, FEATURE_LEVEL_PULL_FIRST};
use crate::services::members::Group;
use crate::services::model::variables::Syntax;
use crate::services::model::workload::{Goal, Workload};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{Action, Change, Tx};

/// The newest label comes first, because it rules out the most managers.
const LABELS: &[&str] = &[
    PULL_FIRST_LABEL,
    MAX_UNAVAILABLE_LABEL,
    AFTER_LABEL,
    RELEASE_COMMAND_LABEL,
    STOPPED_LABEL,
];

/// Refuses changes that add a lookup or one of the labels to a service while a manager lacks it.
pub(crate) fn check(tx: &Tx, changes: &[Arc<Change>], group: &dyn Group) -> ControlResult<()> {
    for syntax in Syntax::ALL {
        if let Some(name) = changes
            .iter()
            .find_map(|change| added_variable(change, syntax))
        {
            let operation = format!("fill in environment variable {name:.100}, which has {syntax}");
            check_level(tx, group, syntax.feature_level(), &operation)?;
        }
    }

    let added: Vec<&'static str> = changes
        .iter()
        .filter_map(|change| added_label(change))
        .collect();
    let Some(&label) = LABELS.iter().find(|label| added.contains(label)) else {
        return Ok(());
    };
    let level_min = match label {
        PULL_FIRST_LABEL => FEATURE_LEVEL_PULL_FIRST,
        MAX_UNAVAILABLE_LABEL => FEATURE_LEVEL_BUDGET,
        _ => 0,
    };
    check_level(tx, group, level_min, &format!("set label {label}"))
}

/// Refuses `operation` if a manager is a Docker Engine, or has a feature level below `level_min`.
fn check_level(tx: &Tx, group: &dyn Group, level_min: u32, operation: &str) -> ControlResult<()> {
    for member in group.members().unwrap_or_default() {
        let node = tx.get::<Node>(&member.node_id)?.unwrap_or_default();
        let level = member
            .capabilities
            .as_ref()
            .map(|capabilities| capabilities.feature_level);
        let obstacle = if member.engine || is_docker_engine(&node) {
            "is a Docker Engine; finish the migration first"
        } else if level.is_some_and(|level| level < level_min) {
            "runs an older version; upgrade all managers first"
        } else {
            continue;
        };
        let name = node_display_name(&node);
        return Err(ControlError::precondition(format!(
            "cannot {operation}: manager {name} {obstacle}"
        )));
    }
    Ok(())
}

/// Returns the name of a variable with `syntax`, if the change gives a service its first.
fn added_variable(change: &Change, syntax: Syntax) -> Option<&str> {
    let name = syntax.first_variable(change.get::<Service>()?.spec().task())?;
    let old = change.old::<Service>();
    let was_used = old.is_some_and(|old| syntax.first_variable(old.spec().task()).is_some());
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
