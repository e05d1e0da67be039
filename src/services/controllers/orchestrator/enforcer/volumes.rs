//! The volume enforcer, which propagates the state of a cluster (CSI) volume to its tasks.
//!
//! It evicts the tasks that use a drained volume, and the tasks that still wait for a volume that
//! was removed by force. Their orchestrator then stops them, and they hold the volume until their
//! agent confirms the stop. If attaching a volume fails, the waiting task shows the driver's error.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::eviction::is_evictable;
use crate::api::task::{self, ASSIGNED};
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{Task, Volume};
use crate::services::leader::reconcile::{Now, Reconciler, read, update_in_batches};
use crate::services::model::csi::claims::{attach_error, has_failed_attach};
use crate::services::model::facts::StopReason;
use crate::services::model::tasks::lifecycle;
use crate::storage::{Action, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx};

/// The state of the controller that evicts the tasks of drained or removed cluster volumes.
#[derive(Debug, Default)]
pub(crate) struct VolumeEnforcer {
    /// The IDs of the volumes whose tasks the next pass checks.
    changed: BTreeSet<String>,
    due: Option<Instant>,
}

impl VolumeEnforcer {
    fn schedule(&mut self, now: Now) {
        if !self.changed.is_empty() {
            self.due.get_or_insert(now.instant);
        }
    }
}

impl Reconciler for VolumeEnforcer {
    /// The IDs of the volumes to check.
    type Work = BTreeSet<String>;
    type Outcome = ();
    const NAME: &'static str = "volume-enforcer";

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Table(Table::Volume)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        *self = VolumeEnforcer::default();
        view.each::<Volume>(By::All, |volume| {
            if affects_tasks(volume) {
                self.changed.insert(volume.id.clone());
            }
        })?;

        // Also check the tasks that wait for a volume. While this loop was not watching, the volume
        // may have been removed, or its attach error may have cleared.
        view.each_task_in_states(
            |_, observed| observed == ASSIGNED,
            |task| {
                self.changed
                    .extend(task.volumes.iter().map(|volume| volume.id.clone()))
            },
        )?;

        self.schedule(now);
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            let mut versions = change.get::<Volume>().into_iter().chain(change.old());
            if change.action == Action::Remove || versions.any(|volume| affects_tasks(volume)) {
                self.changed.insert(change.object.id().to_owned());
            }
        }
        self.schedule(now);
    }

    fn next_due(&self) -> Option<Instant> {
        self.due
    }

    fn plan(&mut self, _now: Now) -> Option<BTreeSet<String>> {
        self.due.take()?;
        Some(std::mem::take(&mut self.changed))
    }

    async fn perform(store: Store, ids: BTreeSet<String>) -> Result<(), StoreError> {
        let task_ids: Vec<String> = read(&store, move |view| {
            let mut task_ids = BTreeSet::new();
            for id in ids {
                view.each::<Task>(By::VolumeAttachment(id), |task| {
                    if is_evictable(task) {
                        task_ids.insert(task.id.clone());
                    }
                })?;
            }
            Ok(task_ids.into_iter().collect())
        })
        .await?;

        let action = "apply the state of a volume to a task";
        update_in_batches(&store, task_ids, action, |tx, id| enforce(tx, id)).await?;
        Ok(())
    }
}

/// Evicts a task or updates its error, as its volumes require.
fn enforce(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    let Some(task) = tx.get::<Task>(id)?.filter(|task| is_evictable(task)) else {
        return Ok(());
    };
    let is_waiting = task::observed_state(&task) == ASSIGNED;

    for attachment in &task.volumes {
        let loss = match tx.get::<Volume>(&attachment.id)? {
            Some(volume) if is_drained(&volume) => {
                format!("{} is drained", volume.spec().annotations().name)
            }
            None if is_waiting => format!("{} was removed", attachment.source),
            _ => continue,
        };
        return lifecycle::edit(tx, id, |task| StopReason::ClusterVolume(loss).record(task))
            .map(drop);
    }

    // The task stays. Copy the attach error to its status, where `docker service ps` shows it.
    let error = attach_error(&*tx, &task.volumes, &task.node_id)?;
    if is_waiting && task.status().err != error {
        lifecycle::edit(tx, id, |task| {
            task.status.get_or_insert_default().err = error;
            true
        })?;
    }
    Ok(())
}

fn affects_tasks(volume: &Volume) -> bool {
    is_drained(volume) || volume.publish_status.iter().any(has_failed_attach)
}

fn is_drained(volume: &Volume) -> bool {
    volume.spec().availability() == VolumeAvailability::Drain
}
