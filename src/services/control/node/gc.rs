//! Records of nodes whose joining was never finished, and of workers that are gone.
//!
//! A node exists from the moment that it is given a certificate. One that is interrupted before it registers asks for
//! another certificate the next time and becomes another node; what it left would stay in every list for ever. So the
//! leader removes records of nodes that have not registered within [`REGISTER_WITHIN`], as an operator would: their
//! certificates are good for nothing afterwards. Members of the raft group stay, whatever their agents do.
//!
//! A machine that leaves and joins again is a new node each time. Where the cluster asks for it ([`DOWN_NODE_RETENTION_LABEL`]), the
//! records of workers go that have been down for long and have no tasks; otherwise they are left to `node prune`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prost_types::Timestamp;

use super::orphans::{self, Orphaned};
use super::remove;
use super::removed::Removal;
use crate::api::time;
use crate::api::types::node_spec::Membership;
use crate::api::types::node_status::State;
use crate::api::types::{Cluster, Node, NodeRole, Task, TaskState};
use crate::services::bootstrap::default_cluster;
use crate::services::control::error::ControlResult;
use crate::services::leader::{LeaderService, Ready, Term};
use crate::services::members::{self, MembershipView};
use crate::storage::{By, Store, Tx};

/// A node registers within seconds; a machine that is being installed may take long for its first start.
const REGISTER_WITHIN: Duration = Duration::from_secs(3600);
/// Label of the cluster that says how long a worker without tasks is down until its record is removed, such as `720h`.
/// Without it that is left to people.
pub const DOWN_NODE_RETENTION_LABEL: &str = "swarmmanager.down-node-retention";
/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(600);

/// The leader service.
pub struct UnfinishedJoins(pub Arc<dyn MembershipView>);

impl LeaderService for UnfinishedJoins {
    fn name(&self) -> &'static str {
        "unfinished-joins"
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        let members = self.0.clone();
        Box::pin(async move {
            ready.loaded();
            let work = async {
                loop {
                    tokio::time::sleep(LOOK_EVERY).await;
                    if let Err(error) = sweep(&term.store, &*members, time::now()).await {
                        tracing::warn!(%error, "records of nodes that are gone stay for now");
                    }
                }
            };
            term.cancel.run_until_cancelled(work).await;
            Ok(())
        })
    }
}

/// Removes what is left of joins that were begun too long before `now`, and of workers that are gone for too long.
pub(crate) async fn sweep(
    store: &Store,
    group: &dyn MembershipView,
    now: Timestamp,
) -> ControlResult<()> {
    let Some(members) = group.members() else {
        return Ok(());
    };
    let found = store
        .view(|tx| -> ControlResult<_> { Ok((tx.find::<Node>(By::All)?, default_cluster(tx)?)) });
    let (mut nodes, cluster) = found?;
    let down_max = cluster.as_deref().and_then(down_max);
    let is_over = |node: &Node| {
        is_unfinished(node, now) || down_max.is_some_and(|limit| is_gone(node, limit, now))
    };
    nodes.retain(|node| is_over(node) && members::of_node(&members, &node.id).is_none());
    for node in nodes {
        let removed = store
            .update(|tx: &mut Tx| -> ControlResult<Option<Orphaned>> {
                let present = tx.get::<Node>(&node.id)?;
                if !present.is_some_and(|present| is_over(&present)) || has_work(tx, &node.id)? {
                    return Ok(None);
                }
                let removal = Removal::by_the_cluster(now);
                remove(tx, &node.id, false, Some(&members), &removal).map(Some)
            })
            .await?;
        if removed == Some(Orphaned::TooMany) {
            orphans::orphan_all(store, &node.id).await?;
        }
        if removed.is_some() {
            tracing::info!(
                node_id = node.id,
                "removed a node that is gone or never registered"
            );
        }
    }
    Ok(())
}

/// How long workers may be down, if the cluster sets a limit.
fn down_max(cluster: &Cluster) -> Option<Duration> {
    let annotations = cluster.spec.as_ref()?.annotations.as_ref();
    time::duration_label(annotations, DOWN_NODE_RETENTION_LABEL).filter(|limit| !limit.is_zero())
}

/// Whether this is a worker that has been down for so long: its record was not changed after it was written as down.
fn is_gone(node: &Node, limit: Duration, now: Timestamp) -> bool {
    let spec = node.spec.as_ref();
    let is_worker = crate::api::pair::role(node) == NodeRole::Worker as i32
        && spec.is_some_and(|spec| spec.desired_role() == NodeRole::Worker);
    let is_down = node
        .status
        .as_ref()
        .is_some_and(|status| status.state() == State::Down);
    let since = node.meta.as_ref().and_then(|meta| meta.updated_at);
    let down_for = since.and_then(|since| u64::try_from(now.seconds - since.seconds).ok());
    is_worker && is_down && down_for.is_some_and(|seconds| seconds >= limit.as_secs())
}

/// Whether a node has tasks that ought to run.
fn has_work(tx: &Tx, node_id: &str) -> ControlResult<bool> {
    let tasks = tx.find::<Task>(By::NodeId(node_id.to_owned()))?;
    let mut wanted = tasks.iter().map(|task| task.desired_state);
    Ok(wanted.any(|state| state <= TaskState::Running as i32))
}

fn is_unfinished(node: &Node, now: Timestamp) -> bool {
    let created = node.meta.as_ref().and_then(|meta| meta.created_at);
    let created = created.map_or(now.seconds, |created| created.seconds);
    let is_accepted = node
        .spec
        .as_ref()
        .is_some_and(|spec| spec.membership() == Membership::Accepted);
    node.description.is_none()
        && is_accepted
        && now.seconds - created > REGISTER_WITHIN.as_secs() as i64
}
