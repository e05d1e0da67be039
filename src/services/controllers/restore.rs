//! The loop that advances a [restore], and the wrapper that holds other loops back until it ends.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep};

use crate::api::admin::stored_rollout::Proof;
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
use crate::services::model::slot::{Dismissal, dismiss};
use crate::services::model::volumes::upkeep;
use crate::storage::{By, Interest, RecordTable, RecvError, Source as _, Store, StoreError, Tx};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The longest time for which one node's placeholders delay the tasks of other nodes. It leaves
/// room within two minutes for the loops to load.
const STOPPING_TIME_MAX: Duration = Duration::from_secs(110);

/// Advances the restore until it has ended. Returns at once if there is none, because a restore
/// begins only before a manager serves.
pub(crate) async fn run(term: Term) {
    while let Err(error) = advance(&term.store).await {
        tracing::warn!(%error, "cannot advance the restore");
        sleep(CHECK_INTERVAL).await;
    }
}

/// Goes through the phases that remain.
async fn advance(store: &Store) -> Result<(), StoreError> {
    while store.view(restore::phase)? == RestorePhase::Comparing {
        sleep(CHECK_INTERVAL).await;
        compare(store).await?;
    }
    wait_for_phase(store, |phase| !phase.is_paused()).await?;
    let Some(stopping) = store.view(|view| view.get_record::<StoredRestore>(()))? else {
        return Ok(());
    };
    // The stored time outlasts a change of leader, and the monotonic one a wrong clock.
    let (now, since) = (time::now().seconds, stopping.since_unix_seconds);
    let waited = Duration::from_secs(now.max(since).abs_diff(since));
    let deadline = Instant::now() + STOPPING_TIME_MAX.saturating_sub(waited);
    while Instant::now() < deadline && read(store, restore::awaits_a_node).await? {
        sleep(CHECK_INTERVAL).await;
    }
    finish(store).await
}

/// Decides whether the cluster resumes by itself, once every node has reported.
///
/// The decision is made only once. Otherwise the cluster could resume in the middle of an operator's
/// repairs, just because an unknown container has exited.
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
    let advance = store.update(|tx| match restore::phase(&*tx)? {
        RestorePhase::Comparing => restore::set_phase(tx, next),
        _ => Ok(()),
    });
    advance.await
}

/// Withdraws what the restored state would wrongly start, and ends the restore. Safe to repeat.
async fn finish(store: &Store) -> Result<(), StoreError> {
    let ids = read(store, |view| {
        let nodes = restore::nodes(view)?;
        let missing = BTreeSet::from_iter(nodes.iter().flat_map(|it| &it.missing_task_ids));
        let (mut services, mut gone, mut unstarted) = (Vec::new(), Vec::new(), Vec::new());
        view.each::<Service>(By::All, |service| services.push(service.id.clone()))?;
        view.each::<Task>(By::All, |task| {
            if restore::is_gone(task, &missing) && task.job_iteration.is_none() {
                gone.push(task.id.clone());
            } else if restore::may_start(task) && !task.service_id.is_empty() {
                unstarted.push(task.id.clone());
            }
        })?;
        let nodes = Vec::from_iter(nodes.iter().map(|node| node.node_id.clone()));
        Ok((services, gone, unstarted, nodes))
    });
    let (services, gone, unstarted, nodes) = ids.await?;
    let bar = |tx: &mut Tx, id: &String| bar_earlier_specs(tx, id);
    update_in_batches(store, services, "bar the restored spec", bar).await?;
    let replace = |tx: &mut Tx, id: &String| dismiss(tx, id, Dismissal::Gone);
    update_in_batches(store, gone, "replace a restored task", replace).await?;
    let withdraw = |tx: &mut Tx, id: &String| withdraw_if_stale(tx, id);
    update_in_batches(store, unstarted, "withdraw a restored task", withdraw).await?;
    let renames = read(store, upkeep::renames).await?;
    update_in_batches(store, renames, "rename a volume's node", upkeep::apply).await?;
    let tidy =
        |tx: &mut Tx, id: &String| restore::edit_node(tx, id, |it| it.missing_task_ids.clear());
    update_in_batches(store, nodes, "end the restore of a node", tidy).await?;
    let end = store.update(|tx| restore::set_phase(tx, RestorePhase::Running));
    end.await?;
    tracing::info!("restored cluster has resumed");
    Ok(())
}

/// Keeps a service with an unfinished update from returning to an earlier spec by itself.
///
/// The store says that the new spec has never run, but it may have run for a day since the backup.
/// That holds for a deploy during the pause, and for one that was under way in the backup.
fn bar_earlier_specs(tx: &mut Tx, service_id: &str) -> Result<(), StoreError> {
    if let Some(service) = tx.get::<Service>(service_id)?
        && service.previous_spec.is_some()
        && stored::proof(&*tx, &service)? != Proof::Good
    {
        records::bar_earlier_specs(tx, &service)?;
    }
    Ok(())
}

/// Withdraws a task that has not started, unless it has a node and its service still asks for it.
/// The orchestrators would stop it too, but its node could start it first.
fn withdraw_if_stale(tx: &mut Tx, task_id: &str) -> Result<(), StoreError> {
    let Some(task) = tx.get::<Task>(task_id)? else {
        return Ok(());
    };
    // The lost cluster may have given this ID to any node, on which it is now a placeholder's.
    if !task::is_placed(&task) {
        return tx.delete::<Task>(task_id);
    }
    let node = tx.get::<Node>(&task.node_id)?;
    let is_wanted = tx.get::<Service>(&task.service_id)?.is_some_and(|it| {
        let is_scaled_away = task::is_replicated(&it) && task::replicas(&it) == 0;
        !is_scaled_away && !stack::is_stopped(it.spec()) && !differs(&it, &task, node.as_deref())
    });
    if is_wanted {
        return Ok(());
    }
    dismiss(tx, task_id, Dismissal::Unwanted)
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

/// Returns a service that starts only once no restore is in progress. It then finds the changes of
/// the pause as a new leader would, so no update's deadline has run and no task was moved meanwhile.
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
