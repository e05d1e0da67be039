//! Garbage collection of nodes that never finished joining, and of workers that stay down.
//!
//! A node object is created when its certificate is requested. A node that is interrupted before it
//! registers with the dispatcher gets a new ID on its next attempt and leaves the old object
//! behind. The leader therefore removes nodes that have not registered within
//! [`REGISTRATION_TIMEOUT`] and revokes their certificates. Raft members are never removed.
//!
//! A machine that leaves and joins again also gets a new ID. If the cluster sets
//! [`DOWN_NODE_RETENTION_LABEL`], workers without runnable tasks are removed after being down for
//! that long. Without the label, they remain until `swarmctl node prune`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prost_types::Timestamp;

use super::remove;
use super::removed::{Removal, purge_expired_overflowed};
use crate::api::labels::{self, DOWN_NODE_RETENTION_LABEL};
use crate::api::naming::is_desired_manager;
use crate::api::types::node_spec::Membership;
use crate::api::types::node_status::State;
use crate::api::types::{Cluster, Node, NodeRole, Task, TaskState};
use crate::api::{pair, time};
use crate::raft::transport::admission;
use crate::services::controllers::orphans::{self, OrphanOutcome};
use crate::services::members::{self, Group};
use crate::services::model::cluster::default_cluster;
use crate::services::model::engine_leader;
use crate::services::rpc::control::ControlService;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{By, Store, Tx};

/// Time allowed for registration. It normally takes seconds, but a first boot can be slow.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time within which a node that has joined with the manager token asks to join the raft group.
const JOIN_TIME_MAX: Duration = Duration::from_secs(30);
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Removes stale nodes periodically. Runs on the leader.
pub(crate) async fn remove_stale_nodes(store: Store, members: Arc<dyn Group>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        if let Err(error) = sweep(&store, &*members, time::now()).await {
            tracing::warn!(%error, "node garbage collection failed");
        }
    }
}

/// Removes nodes whose registration timeout or down-node retention has expired at `now`, except
/// raft members and nodes with runnable tasks. Also purges the expired certificate revocations
/// among those that are stored outside the cluster object.
pub(crate) async fn sweep(
    store: &Store,
    membership: &dyn Group,
    now: Timestamp,
) -> ControlResult<()> {
    let Some(members) = membership.members() else {
        return Ok(());
    };

    let mut nodes = store.view(|tx| tx.find::<Node>(By::All))?;
    let cluster = store.view(default_cluster)?;
    let down_retention = cluster.as_deref().and_then(down_retention);
    let is_stale = |node: &Node| {
        registration_timed_out(node, now)
            || down_retention.is_some_and(|retention| is_expired_worker(node, retention, now))
    };
    nodes.retain(|node| is_stale(node) && members::of_node(&members, &node.id).is_none());

    // Remove each node in its own transaction. If it has too many tasks for that transaction, they
    // are orphaned in batches afterwards.
    let removal = Removal {
        unix_seconds: now.seconds,
        ..Removal::default()
    };
    for node in nodes {
        let remove_if_stale = |tx: &mut Tx| -> ControlResult<Option<OrphanOutcome>> {
            // The node may have connected since the scan.
            let current = tx.get::<Node>(&node.id)?;
            if !current.is_some_and(|current| is_stale(&current))
                || has_runnable_tasks(tx, &node.id)?
            {
                return Ok(None);
            }
            remove(tx, &node.id, Some(&members), &removal).map(Some)
        };
        let removed = store.update(remove_if_stale).await?;

        if removed == Some(OrphanOutcome::NeedsBatches) {
            orphans::orphan_with_retries(store, &node.id).await?;
        }
        if removed.is_some() {
            tracing::info!(node_id = node.id, "removed stale node");
        }
    }

    purge_expired_overflowed(store, now).await
}

impl admission::Nodes for ControlService {
    fn exists(&self, node_id: &str) -> bool {
        !matches!(self.store.view(|tx| tx.get::<Node>(node_id)), Ok(None))
    }

    fn is_migrating(&self) -> bool {
        let members = self.members.members().unwrap_or_default();
        let managers = self
            .store
            .view(|tx| tx.find::<Node>(By::Role(NodeRole::Manager)));
        managers.is_ok_and(|managers| members::is_migrating(&managers, &members))
    }

    fn obstacle_to_engine(&self) -> Option<String> {
        let obstacles = self.store.view(engine_leader::obstacles);
        obstacles.map_or_else(|error| Some(error.to_string()), |all| all.first().cloned())
    }

    fn remove_newcomer<'a>(&'a self, node_id: &'a str) -> BoxFuture<'a, ()> {
        let members = self.members.members();
        let now = time::now().seconds;
        // The node's agent connects while its manager joins, so the node may be ready by now.
        let removal = Removal {
            unix_seconds: now,
            force: true,
            ..Removal::default()
        };

        // A node younger than `JOIN_TIME_MAX` is taken to have been created for this join. An older
        // one may have been part of the cluster before, and stays.
        let remove_if_new = move |tx: &mut Tx| {
            let created = tx
                .get::<Node>(node_id)?
                .and_then(|node| node.meta().created_at);
            if created.is_none_or(|at| at.seconds.abs_diff(now) > JOIN_TIME_MAX.as_secs()) {
                return Ok(OrphanOutcome::All);
            }
            remove(tx, node_id, members.as_deref(), &removal)
        };

        Box::pin(async move {
            let result = match self.store.update(remove_if_new).await {
                Ok(OrphanOutcome::NeedsBatches) => {
                    orphans::orphan_with_retries(&self.store, node_id)
                        .await
                        .map_err(ControlError::from)
                }
                result => result.map(drop),
            };
            if let Err(error) = result {
                tracing::warn!(node_id, %error, "cannot remove refused node");
            }
        })
    }
}

/// Returns the cluster's retention for down workers, if set.
fn down_retention(cluster: &Cluster) -> Option<Duration> {
    labels::duration(cluster.spec().annotations(), DOWN_NODE_RETENTION_LABEL)
        .filter(|retention| !retention.is_zero())
}

/// Returns whether the node is a worker that is down and was last updated at least `retention` ago.
fn is_expired_worker(node: &Node, retention: Duration, now: Timestamp) -> bool {
    let is_worker = pair::effective_role(node) == NodeRole::Worker as i32
        && node.spec.is_some()
        && !is_desired_manager(node);
    let is_down = node.status().state() == State::Down;
    let updated_at = node.meta().updated_at;
    let down_for =
        updated_at.and_then(|updated_at| u64::try_from(now.seconds - updated_at.seconds).ok());
    is_worker && is_down && down_for.is_some_and(|seconds| seconds >= retention.as_secs())
}

fn has_runnable_tasks(tx: &Tx, node_id: &str) -> ControlResult<bool> {
    let tasks = tx.find::<Task>(By::NodeId(node_id.to_owned()))?;
    let mut desired = tasks.iter().map(|task| task.desired_state);
    Ok(desired.any(|state| state <= TaskState::Running as i32))
}

fn registration_timed_out(node: &Node, now: Timestamp) -> bool {
    let created = node.meta().created_at;
    let created = created.map_or(now.seconds, |created| created.seconds);
    let is_accepted = node.spec().membership() == Membership::Accepted;
    // A node gets its description when it registers.
    node.description.is_none()
        && is_accepted
        && now.seconds - created > REGISTRATION_TIMEOUT.as_secs() as i64
}
