//! Deferred removal of networks.
//!
//! An Engine keeps a network until its last container there has stopped, and meanwhile rejects the
//! tasks of any network with the same name or subnet. A removed network is therefore only marked
//! with `pending_delete` while nodes that are up have tasks on it. It stays listed, keeps its name
//! and subnets, and accepts no new users.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::api::types::{Network, Node, Task};
use crate::api::{network, task};
use crate::services::leader::reconcile::{Now, Reconciler, read, update_in_batches};
use crate::storage::{Action, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx};

/// Interval between checks of the networks that are marked for deletion. Watching tasks and nodes
/// instead would cost time even while no network is marked.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a selector of the tasks on a network. The index has only the networks that a spec names,
/// so the ingress network needs a scan of all tasks, which must not hold up a transaction.
pub(crate) fn tasks_on_network(view: &ReadTx, id: &str) -> Result<By, StoreError> {
    let mut selectors = vec![By::ReferencedNetwork(id.to_owned())];
    if view
        .get::<Network>(id)?
        .is_some_and(|network| network::is_ingress(&network))
    {
        view.each::<Task>(By::All, |task| {
            let mut attached = task
                .networks
                .iter()
                .flat_map(|attachment| &attachment.network);
            if !task::has_stopped(task) && attached.any(|network| network.id == id) {
                selectors.push(By::IdPrefix(task.id.clone()));
            }
        })?;
    }
    Ok(By::Or(selectors))
}

/// Deletes a network, or only marks it for deletion if one of its tasks may still be running on a
/// node that is up. `tasks` is the selector from [`tasks_on_network`].
pub(crate) fn remove_network(tx: &mut Tx, network: &Network, tasks: By) -> Result<(), StoreError> {
    for task in tx.find::<Task>(tasks)? {
        if !task::has_stopped(&task)
            && let Some(node) = tx.get::<Node>(&task.node_id)?
            && !task::is_down(&node)
        {
            if !network.pending_delete {
                tx.update(Network {
                    pending_delete: true,
                    ..network.clone()
                })?;
            }
            return Ok(());
        }
    }

    tx.delete::<Network>(&network.id)
}

/// The control loop that deletes marked networks once their tasks have stopped.
#[derive(Debug, Default)]
pub(crate) struct NetworkRemover {
    marked_ids: BTreeSet<String>,
    checked_at: Option<Instant>,
}

impl Reconciler for NetworkRemover {
    type Work = Vec<String>;
    type Outcome = ();
    const NAME: &'static str = "network-remover";

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Table(Table::Network)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        let networks = view.find::<Network>(By::All)?.into_iter();
        let marked = networks.filter(|network| network.pending_delete);
        self.marked_ids = marked.map(|network| network.id.clone()).collect();
        self.checked_at = Some(now.instant);
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, _: Now) {
        for change in &batch.changes {
            let Some(network) = change.get::<Network>() else {
                continue;
            };
            if network.pending_delete && change.action != Action::Remove {
                self.marked_ids.insert(network.id.clone());
            } else {
                self.marked_ids.remove(&network.id);
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        if self.marked_ids.is_empty() {
            return None;
        }
        Some(self.checked_at? + CHECK_INTERVAL)
    }

    fn plan(&mut self, now: Now) -> Option<Vec<String>> {
        self.checked_at = Some(now.instant);
        Some(self.marked_ids.iter().cloned().collect())
    }

    async fn perform(store: Store, ids: Vec<String>) -> Result<(), StoreError> {
        let tasks: BTreeMap<String, By> = read(&store, move |view| {
            ids.into_iter()
                .map(|id| Ok((id.clone(), tasks_on_network(view, &id)?)))
                .collect()
        })
        .await?;

        let ids: Vec<String> = tasks.keys().cloned().collect();
        update_in_batches(&store, ids, "remove a network", |tx, id| {
            match tx.get::<Network>(id)? {
                Some(network) => remove_network(tx, &network, tasks[id].clone()),
                None => Ok(()),
            }
        })
        .await?;
        Ok(())
    }
}
