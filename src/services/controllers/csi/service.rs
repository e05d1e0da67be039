//! The leader service that runs a [`Worker`] for each volume, and wakes it when its inputs change.
//!
//! The workers are independent, so a plugin that hangs or is missing affects only its own volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::controller::Connector;
use super::worker::{Driver, Worker};
use crate::api::admin::ClusterVolumeState;
use crate::api::task::{has_stopped, is_runnable};
use crate::api::types::{Node, Task, Volume};
use crate::services::leader::reconcile::{Now, Reconciler, drive, update_in_batches};
use crate::services::leader::{LeaderService, Ready, Term, from_fn};
use crate::services::model::csi::full_name;
use crate::storage::{
    Action, AnyObject, By, Change, EventBatch, Interest, Query, ReadTx, Store, StoreError, Table,
};

const CONCURRENT_READS_MAX: usize = 2;

/// Returns the service that creates, attaches, detaches and deletes cluster volumes.
pub(crate) fn leader_service(connector: Arc<dyn Connector>) -> Arc<dyn LeaderService> {
    from_fn(Workers::NAME, move |term, ready, _| {
        let workers = Workers {
            term: term.clone(),
            connector: connector.clone(),
            read_permits: Arc::new(Semaphore::new(CONCURRENT_READS_MAX)),
            drivers: BTreeMap::new(),
            running: BTreeMap::new(),
            stale_records: None,
        };

        Box::pin(async move {
            ready.loaded();
            // A cluster without volumes does not pay for a subscription to its tasks.
            let first_volume = wait_for_volume(&term.store);
            term.cancel.run_until_cancelled(first_volume).await;
            drive(term, Ready(oneshot::channel().0), workers).await
        })
    })
}

async fn wait_for_volume(store: &Store) {
    let mut events = store.watch(&[Interest::Table(Table::Volume)]);
    if store.len(Table::Volume) == 0 {
        // Ignore an error: the control loop then starts, and reads the store for itself.
        let _ = events.recv().await;
    }
}

/// A handle to the background task that reconciles one volume. Dropping it cancels any plugin call.
struct Running {
    changed: Arc<Notify>,
    /// The IDs of the nodes on which the volume is attached, or is being attached or detached.
    nodes: BTreeSet<String>,
    _task: AbortOnDropHandle<Option<()>>,
}

struct Workers {
    term: Term,
    connector: Arc<dyn Connector>,
    read_permits: Arc<Semaphore>,
    /// The drivers in use, by plugin name and tag.
    drivers: BTreeMap<String, Weak<Driver>>,
    /// The running workers, by volume ID.
    running: BTreeMap<String, Running>,
    /// The IDs of the records whose volumes SwarmKit has deleted, and when they were found.
    stale_records: Option<(Vec<String>, Instant)>,
}

impl Workers {
    /// Starts or wakes the worker of a volume.
    fn track(&mut self, volume: &Volume) {
        let known = self.running.remove(&volume.id);
        let mut running = known.unwrap_or_else(|| self.start(volume));
        let statuses = volume.publish_status.iter();
        running.nodes = statuses.map(|status| status.node_id.clone()).collect();
        running.changed.notify_one();
        self.running.insert(volume.id.clone(), running);
    }

    fn start(&mut self, volume: &Volume) -> Running {
        let driver = self.driver(&full_name(&volume.spec().driver().name));
        let store = self.term.store.clone();
        let read_permits = self.read_permits.clone();
        let worker = Worker::new(store, volume.id.clone(), driver, read_permits);

        let changed = Arc::new(Notify::new());
        let cancel = self.term.cancel.clone();
        let work = cancel.run_until_cancelled_owned(worker.run(changed.clone()));
        Running {
            changed,
            nodes: BTreeSet::new(),
            _task: AbortOnDropHandle::new(tokio::spawn(work)),
        }
    }

    fn driver(&mut self, name: &str) -> Arc<Driver> {
        if let Some(driver) = self.drivers.get(name).and_then(Weak::upgrade) {
            return driver;
        }

        let driver = Arc::new(Driver::new(name.to_owned(), self.connector.clone()));
        self.drivers.retain(|_, other| other.strong_count() > 0);
        self.drivers
            .insert(name.to_owned(), Arc::downgrade(&driver));
        driver
    }

    fn observe_task(&self, change: &Change, task: &Task) {
        let is_same_holder = change.old::<Task>().is_some_and(|old| {
            old.volumes == task.volumes
                && has_stopped(old) == has_stopped(task)
                && is_runnable(old) == is_runnable(task)
        });
        if !is_same_holder {
            let volumes = task.volumes.iter();
            for running in volumes.filter_map(|volume| self.running.get(&volume.id)) {
                running.changed.notify_one();
            }
        }
    }

    fn observe_node(&self, change: &Change, node: &Node) {
        let has_same_drivers = change
            .old::<Node>()
            .is_some_and(|old| old.description().csi_info == node.description().csi_info);
        if !has_same_drivers {
            let workers = self.running.values();
            for running in workers.filter(|running| running.nodes.contains(&node.id)) {
                running.changed.notify_one();
            }
        }
    }
}

impl Reconciler for Workers {
    /// The IDs of the volume records to delete, because their volumes no longer exist.
    type Work = Vec<String>;
    type Outcome = ();
    const NAME: &'static str = "cluster-volumes";

    fn interests(&self) -> Vec<Interest> {
        Vec::from([Table::Volume, Table::Task, Table::Node].map(Interest::Table))
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        let mut ids = BTreeSet::new();
        view.each::<Volume>(By::All, |volume| {
            ids.insert(volume.id.clone());
            self.track(volume);
        })?;
        self.running.retain(|id, _| ids.contains(id));

        let mut stale = view.record_ids(Query::<ClusterVolumeState>::all())?;
        stale.retain(|id| !ids.contains(id));
        self.stale_records = (!stale.is_empty()).then_some((stale, now.instant));
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, _now: Now) {
        for change in &batch.changes {
            match &change.object {
                AnyObject::Volume(volume) if change.action == Action::Remove => {
                    self.running.remove(&volume.id);
                }
                AnyObject::Volume(volume) => self.track(volume),
                AnyObject::Task(task) => self.observe_task(change, task),
                AnyObject::Node(node) => self.observe_node(change, node),
                _ => {}
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.stale_records.as_ref().map(|(_, found)| *found)
    }

    fn plan(&mut self, _now: Now) -> Option<Vec<String>> {
        self.stale_records.take().map(|(ids, _)| ids)
    }

    async fn perform(store: Store, ids: Vec<String>) -> Result<(), StoreError> {
        update_in_batches(&store, ids, "delete the record of a volume", |tx, id| {
            tx.delete_record::<ClusterVolumeState>(id)
        })
        .await?;
        Ok(())
    }
}
