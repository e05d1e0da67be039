//! The loop that advances a [restore], and the wrapper that holds other loops back until it ends.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep};

use crate::api::admin::stored_rollout::RevisionState;
use crate::api::admin::{RestorePhase, StoredRestore};
use crate::api::task;
use crate::api::types::{Node, Service, Task};
use crate::api::{stack, time};
use crate::services::leader::reconcile::{read, update_in_batches};
use crate::services::leader::scan::SharedScan;
use crate::services::leader::{LeaderService, Ready, Serving, Term, TermEnd, run_term};
use crate::services::model::restore;
use crate::services::model::rollout::outdated::differs;
use crate::services::model::rollout::{records, stored};
use crate::services::model::slot::{StopCause, stop_task};
use crate::services::model::volumes::maintenance;
use crate::storage::{
    By, Interest, ReadTx, RecordTable, RecvError, Source as _, Store, StoreError, Tx,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time for which the whole cluster waits for nodes to stop the containers that the backup
/// does not know. With the time that the control loops need to load, the delay is under two
/// minutes.
const STOPPING_TIME_MAX: Duration = Duration::from_secs(110);

/// Advances the restore until it has ended. Returns at once if there is none, because a restore
/// begins only before a manager serves.
pub(crate) async fn run(term: Term) {
    while let Err(error) = advance(&term.store).await {
        tracing::warn!(%error, "cannot advance the restore");
        sleep(CHECK_INTERVAL).await;
    }
}

/// Runs the remaining phases of the restore, starting from the stored phase.
async fn advance(store: &Store) -> Result<(), StoreError> {
    while store.view(restore::phase)? == RestorePhase::Comparing {
        sleep(CHECK_INTERVAL).await;
        compare(store).await?;
    }

    // If the nodes differ from the backup, the cluster stays paused until an operator resumes it.
    wait_for_phase(store, |phase| !phase.is_paused()).await?;
    let Some(stopping) = store.view(|view| view.get_record::<StoredRestore>(()))? else {
        return Ok(());
    };

    // Wait for the nodes to stop their unknown containers. The stored start time carries the
    // deadline across a leader change, and the monotonic clock bounds it if that time is wrong.
    let now = time::now().seconds;
    let since = stopping.since_unix_seconds;
    let waited = Duration::from_secs(now.max(since).abs_diff(since));
    let deadline = Instant::now() + STOPPING_TIME_MAX.saturating_sub(waited);
    while Instant::now() < deadline && read(store, restore::awaits_a_node).await? {
        sleep(CHECK_INTERVAL).await;
    }

    finish(store).await
}

/// Decides whether the cluster resumes by itself, once every node has reported.
///
/// The decision is made only once. Otherwise the cluster could resume in the middle of an
/// operator's repairs, just because an unknown container has exited.
async fn compare(store: &Store) -> Result<(), StoreError> {
    let nodes = read(store, restore::nodes).await?;
    if nodes.iter().any(|node| node.is_awaited()) {
        return Ok(());
    }

    let next = if read(store, restore::report::differs).await? {
        RestorePhase::Differs
    } else {
        RestorePhase::Stopping
    };
    tracing::info!(?next, "all nodes have reported their tasks");

    // An operator may have resumed the cluster during the comparison.
    store
        .update(|tx| match restore::phase(&*tx)? {
            RestorePhase::Comparing => restore::set_phase(tx, next),
            _ => Ok(()),
        })
        .await
}

/// The IDs of the objects that may need a correction before a restored cluster resumes.
#[derive(Default)]
struct Cleanup {
    services: Vec<String>,
    /// Tasks in the backup that their nodes no longer run. Excludes the tasks of jobs, which follow
    /// their restart policy.
    gone_tasks: Vec<String>,
    unstarted_tasks: Vec<String>,
    nodes: Vec<String>,
}

impl Cleanup {
    fn read(view: &ReadTx) -> Result<Cleanup, StoreError> {
        let nodes = restore::nodes(view)?;
        let mut cleanup = Cleanup {
            nodes: nodes.iter().map(|node| node.node_id.clone()).collect(),
            ..Cleanup::default()
        };
        view.each::<Service>(By::All, |service| cleanup.services.push(service.id.clone()))?;

        let missing: BTreeSet<_> = nodes
            .iter()
            .flat_map(|node| &node.missing_task_ids)
            .collect();
        view.each::<Task>(By::All, |task| {
            if restore::is_gone(task, &missing) && task.job_iteration.is_none() {
                cleanup.gone_tasks.push(task.id.clone());
            } else if restore::may_start(task) && !task.service_id.is_empty() {
                cleanup.unstarted_tasks.push(task.id.clone());
            }
        })?;
        Ok(cleanup)
    }
}

/// Cancels the stale tasks that the restored state would start, and ends the restore. Idempotent.
async fn finish(store: &Store) -> Result<(), StoreError> {
    let Cleanup {
        services,
        gone_tasks,
        unstarted_tasks,
        nodes,
    } = read(store, Cleanup::read).await?;

    update_in_batches(store, services, "bar the restored spec", |tx, id| {
        bar_earlier_specs(tx, id)
    })
    .await?;

    update_in_batches(store, gone_tasks, "replace a restored task", |tx, id| {
        stop_task(tx, id, StopCause::Gone)
    })
    .await?;
    update_in_batches(
        store,
        unstarted_tasks,
        "withdraw a restored task",
        |tx, id| withdraw_if_stale(tx, id),
    )
    .await?;

    let renames = read(store, maintenance::renames).await?;
    update_in_batches(store, renames, "rename a volume's node", maintenance::apply).await?;

    update_in_batches(store, nodes, "end the restore of a node", |tx, id| {
        restore::edit_node(tx, id, |node| node.missing_task_ids.clear())
    })
    .await?;

    // This write starts the other control loops, so it must come after all the corrections.
    store
        .update(|tx| restore::set_phase(tx, RestorePhase::Running))
        .await?;
    tracing::info!("restored cluster has resumed");
    Ok(())
}

/// Disables the automatic rollback and fallback of an updated service whose current revision is not
/// known to work.
///
/// The restored state says that the new revision has never run, but it may have run for a day after
/// the backup and migrated its data. This applies both to an update that was in progress in the
/// backup and to an update that was deployed while the cluster was paused.
fn bar_earlier_specs(tx: &mut Tx, service_id: &str) -> Result<(), StoreError> {
    if let Some(service) = tx.get::<Service>(service_id)?
        && service.previous_spec.is_some()
        && stored::revision_state(&*tx, &service)? != RevisionState::Good
    {
        records::bar_earlier_specs(tx, &service)?;
    }
    Ok(())
}

/// Cancels a task that has not started, unless it is scheduled and still matches its service. The
/// orchestrators would stop a stale task too, but its node could start the container first.
fn withdraw_if_stale(tx: &mut Tx, task_id: &str) -> Result<(), StoreError> {
    let Some(task) = tx.get::<Task>(task_id)? else {
        return Ok(());
    };

    // After the backup, the lost cluster may have scheduled this task to any node. That node now
    // has an unknown container with this task ID, so the ID must not be used again.
    if !task::is_placed(&task) {
        return tx.delete::<Task>(task_id);
    }

    let node = tx.get::<Node>(&task.node_id)?;
    let is_wanted = tx.get::<Service>(&task.service_id)?.is_some_and(|service| {
        let is_scaled_away = task::is_replicated(&service) && task::replicas(&service) == 0;
        !is_scaled_away
            && !stack::is_stopped(service.spec())
            && !differs(&service, &task, node.as_deref())
    });
    if is_wanted {
        return Ok(());
    }
    stop_task(tx, task_id, StopCause::Unwanted)
}

/// Waits until the phase of the restore meets a condition.
pub(crate) async fn wait_for_phase(
    store: &Store,
    is_reached: impl Fn(RestorePhase) -> bool,
) -> Result<(), StoreError> {
    loop {
        let interests = [Interest::Records(RecordTable::Restore)];
        let (phase, mut events) = store.view_and_watch(&interests, restore::phase);
        if is_reached(phase?) {
            return Ok(());
        }
        if let Err(RecvError::Closed) = events.recv().await {
            return Err(StoreError::Closed);
        }
    }
}

/// Wraps a leader service so that it starts only once no restore is in progress. While the cluster
/// is paused, update deadlines therefore do not run and no task is moved. The service then loads
/// its state as it would on a new leader.
pub(crate) fn after_restore(service: Arc<dyn LeaderService>) -> Arc<dyn LeaderService> {
    Arc::new(AfterRestore(service))
}

struct AfterRestore(Arc<dyn LeaderService>);

impl LeaderService for AfterRestore {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn waits_for_earlier(&self) -> bool {
        self.0.waits_for_earlier()
    }

    fn run(&self, term: Term, ready: Ready, scan: &mut SharedScan) -> Serving {
        if let Ok(RestorePhase::Running) = term.store.view(restore::phase) {
            return self.0.run(term, ready, scan);
        }

        let services = [Arc::clone(&self.0)];
        Box::pin(async move {
            // Report readiness now, or the term would wait for this service and time out.
            ready.loaded();

            let ended = wait_for_phase(&term.store, |phase| phase == RestorePhase::Running);
            let Some(ended) = term.cancel.run_until_cancelled(ended).await else {
                return Ok(());
            };
            ended?;

            match run_term(&term, &services).await {
                TermEnd::Cancelled => Ok(()),
                TermEnd::Failed { reason, .. } => bail!(reason),
            }
        })
    }
}
