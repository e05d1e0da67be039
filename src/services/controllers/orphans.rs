//! Orphaning of the tasks of removed nodes. No agent will report on these tasks again; the ORPHANED
//! state lets the orchestrators replace them and the reaper delete them.
//!
//! If the tasks fit into one raft log entry, the transaction that removes the node orphans them.
//! Otherwise later batches do. If the leader fails in between, [`sweep_orphans`] completes the
//! work in the next leadership term.

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message;

use crate::api::time;
use crate::api::types::{Node, Task, TaskState, TaskStatus};
use crate::runtime::blocking;
use crate::services::model::facts::StopReason;
use crate::services::model::volumes::class::writes_to_mount;
use crate::storage::{By, ProposeError, ReadTx, Store, StoreError, Tx};

/// Limits on the tasks that are orphaned in the node's removal transaction, and on its size with
/// them. The log entry is limited to 1.5 MiB, and may also have to remove the other node object of
/// the same host: a `swarmd` and its Docker Engine are removed together.
const INLINE_TASKS_MAX: usize = 200;
const INLINE_BYTES_MAX: usize = 512 * 1024;

const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The result of orphaning tasks in the node's removal transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OrphanOutcome {
    /// All live tasks were orphaned.
    All,
    /// The node's tasks do not fit into one raft log entry, so none was marked as orphaned.
    NeedsBatches,
}

/// Orphans the live tasks of a node if they are few enough for one log entry.
pub(crate) fn orphan_in_tx(tx: &mut Tx, node_id: &str) -> Result<OrphanOutcome, StoreError> {
    let mut live_tasks = tx.find::<Task>(By::NodeId(node_id.to_owned()))?;
    live_tasks.retain(|task| is_live(task));

    let bytes: usize = live_tasks.iter().map(|task| task.encoded_len()).sum();
    if live_tasks.len() > INLINE_TASKS_MAX
        || (bytes > 0 && tx.request_bytes() + bytes > INLINE_BYTES_MAX)
    {
        return Ok(OrphanOutcome::NeedsBatches);
    }

    for task in live_tasks {
        tx.update(orphaned_copy(&task))?;
    }
    Ok(OrphanOutcome::All)
}

/// Orphans any number of live tasks of a removed node.
async fn orphan_in_batches(store: &Store, node_id: &str) -> Result<(), StoreError> {
    let tasks = store.view(|tx| tx.find::<Task>(By::NodeId(node_id.to_owned())))?;

    // Recheck each task in its transaction, because the node may have been restored meanwhile.
    let mut batch = store.batch();
    for candidate in tasks.iter().filter(|task| is_live(task)) {
        batch
            .update(|tx: &mut Tx| -> Result<(), StoreError> {
                if let Some(task) = tx.get::<Task>(&candidate.id)?
                    && task.node_id == node_id
                    && is_live(&task)
                    && tx.get::<Node>(node_id)?.is_none()
                {
                    tx.update(orphaned_copy(&task))?;
                }
                Ok(())
            })
            .await?;
    }
    batch.commit().await
}

/// Calls [`orphan_in_batches`] and retries transient errors while this manager leads. The client
/// cannot retry, because the node is already removed.
pub(crate) async fn orphan_with_retries(store: &Store, node_id: &str) -> Result<(), StoreError> {
    loop {
        match orphan_in_batches(store, node_id).await {
            Err(StoreError::Propose(
                error @ (ProposeError::Busy | ProposeError::Dropped | ProposeError::DiskFull(_)),
            )) => {
                tracing::warn!(node_id, %error, "orphaning tasks failed; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            // The next leader's sweep does the rest.
            Err(StoreError::Propose(ProposeError::NotLeader | ProposeError::LostLeadership)) => {
                return Ok(());
            }
            result => return result,
        }
    }
}

/// Marks a restored node's orphaned tasks as running again if they write to a mount, as many as fit
/// into the log entry. A removed Engine keeps its containers running, so replacements must wait for
/// its reports. This is the only case in which an observed state decreases.
pub(crate) fn await_reports_again(tx: &mut Tx, node_id: &str) -> Result<(), StoreError> {
    let mut tasks = tx.find::<Task>(By::NodeId(node_id.to_owned()))?;
    tasks.retain(|task| task.status().state() == TaskState::Orphaned && writes_to_mount(task));

    for task in tasks.iter().take(INLINE_TASKS_MAX) {
        if tx.request_bytes() + task.encoded_len() > INLINE_BYTES_MAX {
            break;
        }

        let mut task = Task {
            status: Some(TaskStatus {
                timestamp: Some(time::now()),
                state: TaskState::Running as i32,
                message: "node was restored; waiting for its report".into(),
                ..Default::default()
            }),
            // The task's IP addresses may have been given to other tasks.
            networks: Vec::new(),
            ..Task::clone(task)
        };
        if let Some(volume) = task.volumes.first() {
            let loss = format!("{} was released when its node was removed", volume.source);
            StopReason::ClusterVolume(loss).record(&mut task);
        }
        tx.update(task)?;
    }
    Ok(())
}

/// Returns whether the task has not been reported as terminal.
fn is_live(task: &Task) -> bool {
    task.status().state < TaskState::Complete as i32
}

fn orphaned_copy(task: &Task) -> Task {
    Task {
        status: Some(TaskStatus {
            timestamp: Some(time::now()),
            state: TaskState::Orphaned as i32,
            message: "Task belonged to a node that has been deleted".into(),
            ..Default::default()
        }),
        ..task.clone()
    }
}

/// Orphans the live tasks of missing nodes, and retries on failure. Runs at the start of each
/// leadership term.
pub(crate) async fn sweep_orphans(store: Store) {
    while let Err(error) = sweep(&store).await {
        tracing::warn!(%error, "orphan sweep failed; retrying");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Orphans the live tasks of all nodes that no longer exist.
pub(crate) async fn sweep(store: &Store) -> Result<(), StoreError> {
    let store_handle = store.clone();
    for node_id in blocking(move || store_handle.view(missing_nodes)).await? {
        tracing::info!(node = %node_id, "orphaning tasks of removed node");
        orphan_in_batches(store, &node_id).await?;
    }
    Ok(())
}

/// Returns the IDs of missing nodes that live tasks are assigned to.
fn missing_nodes(tx: &ReadTx) -> Result<BTreeSet<String>, StoreError> {
    let mut missing = BTreeSet::new();
    for node_id in tx.task_node_ids()? {
        if tx.get::<Node>(&node_id)?.is_none() {
            tx.each::<Task>(By::NodeId(node_id), |task| {
                if task.status().state <= TaskState::Running as i32 {
                    missing.insert(task.node_id.clone());
                }
            })?;
        }
    }
    Ok(missing)
}
