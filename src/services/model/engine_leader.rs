//! The stored state that a Docker Engine would not honour as the leader. Any manager can become the
//! leader, so no Engine joins as one while the cluster has such state.

use std::sync::Arc;

use crate::api::admin::RestorePhase;
use crate::api::naming::node_display_name;
use crate::api::types::Node;
use crate::services::model::{restore, variables};
use crate::storage::{ReadTx, StoreError};

/// A part of a restore that is unfinished. As the leader, a Docker Engine would delete containers or
/// split the overlays.
pub(crate) enum UnfinishedRestore {
    /// The cluster has not finished resuming.
    Pause,
    /// The node keeps containers that the backup lacked.
    Placeholders(Arc<Node>),
    /// The node has yet to report its tasks, or to receive the new network keys.
    NotCaughtUp(Arc<Node>),
}

/// Returns what remains to be done after a restore, with at most one entry for each node.
pub(crate) fn unfinished_restore(view: &ReadTx) -> Result<Vec<UnfinishedRestore>, StoreError> {
    let mut found = Vec::new();
    if restore::phase(view)? != RestorePhase::Running {
        found.push(UnfinishedRestore::Pause);
    }

    for restored in restore::nodes(view)? {
        let Some(node) = view.get::<Node>(&restored.node_id)? else {
            continue;
        };
        if !restored.placeholders.is_empty() {
            found.push(UnfinishedRestore::Placeholders(node));
        } else if !restored.has_reported || !restored.has_keys {
            found.push(UnfinishedRestore::NotCaughtUp(node));
        }
    }
    Ok(found)
}

/// Returns a sentence for each reason why no Engine may join as a manager, with its remedy.
pub(crate) fn obstacles(view: &ReadTx) -> Result<Vec<String>, StoreError> {
    let describe = |part: UnfinishedRestore| match part {
        UnfinishedRestore::Pause => {
            String::from("the pause after the restore would end; run `swarmctl cluster resume`")
        }
        UnfinishedRestore::Placeholders(node) => format!(
            "node {} would delete the containers that the backup lacked; save their data, and run \
             `swarmctl cluster remove-placeholders`",
            node_display_name(&node)
        ),
        UnfinishedRestore::NotCaughtUp(node) => format!(
            "node {} has not caught up with the restore, and could lose containers and its overlay \
             networks; wait until it has been connected for a minute, or remove it",
            node_display_name(&node)
        ),
    };
    let mut found = Vec::from_iter(unfinished_restore(view)?.into_iter().map(describe));

    for name in variables::lookup_users(view)? {
        found.push(format!(
            "service {name} has a secret or a node's label or address in a variable of its spec, \
             its previous spec or a task, and such a task could not start; deploy it without those \
             templates, wait for the update, and replace its previous spec with `docker service \
             update --label-add revert=$(date +%s) {name}`"
        ));
    }
    Ok(found)
}
