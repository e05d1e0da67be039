//! The labels that every manager must understand.
//!
//! Any manager can become the leader. A Docker Engine would then start a stopped service, or roll
//! out a release whose migration has not run.

use std::sync::Arc;

use crate::api::labels::{AFTER_LABEL, RELEASE_COMMAND_LABEL, STOPPED_LABEL};
use crate::api::naming::{is_docker_engine, node_display_name};
use crate::api::types::{Node, Service};
use crate::services::members::Group;
use crate::services::model::workload::{Goal, Workload};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{Action, Change, Tx};

const LABELS: &[&str] = &[AFTER_LABEL, RELEASE_COMMAND_LABEL, STOPPED_LABEL];

/// Refuses changes that add one of the labels to a service while a manager would ignore it.
pub(crate) fn check(tx: &Tx, changes: &[Arc<Change>], group: &dyn Group) -> ControlResult<()> {
    let Some(label) = changes.iter().find_map(|change| added_label(change)) else {
        return Ok(());
    };
    for member in group.members().unwrap_or_default() {
        let node = tx.get::<Node>(&member.node_id)?.unwrap_or_default();
        if member.engine || is_docker_engine(&node) {
            let name = node_display_name(&node);
            return Err(ControlError::precondition(format!(
                "cannot set label {label}: manager {name} is a Docker Engine; finish the migration \
                 first"
            )));
        }
    }
    Ok(())
}

fn added_label(change: &Change) -> Option<&'static str> {
    let new = change
        .get::<Service>()
        .filter(|_| change.action != Action::Remove)?;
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
