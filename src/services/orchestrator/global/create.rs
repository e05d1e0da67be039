//! Task creation for global services.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use tracing::info;

use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::update_item;
use crate::services::orchestrator::eligibility::NodeRequirements;
use crate::services::orchestrator::start;
use crate::services::orchestrator::task::{self, TaskFactory};
use crate::storage::{By, Store, StoreError, Tx};

/// Limits per transaction, which keep a raft entry below its maximum of 1.5 MiB.
const CHUNK_TASKS_MAX: usize = 200;
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// Creates a task for each (service, node ID) in `missing` if the node is still eligible and has no
/// runnable task of the service. `scope` must select all existing tasks of these slots.
pub async fn create_missing(
    store: &Store,
    factory: &TaskFactory,
    scope: By,
    missing: Vec<(Arc<Service>, String)>,
) -> Result<(), StoreError> {
    if missing.is_empty() {
        return Ok(());
    }
    info!(
        count = missing.len(),
        ?scope,
        "creating tasks on nodes that have none"
    );
    let mut batch = store.batch();
    let mut missing = missing.into_iter().peekable();
    while missing.peek().is_some() {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while let Some((service, node_id)) = missing.next_if(|(service, _)| {
            let fits = bytes + service.encoded_len() <= CHUNK_BYTES_MAX;
            chunk.is_empty() || (fits && chunk.len() < CHUNK_TASKS_MAX)
        }) {
            bytes += service.encoded_len();
            chunk.push((service.id.clone(), node_id));
        }
        update_item(&mut batch, "create tasks on nodes", &chunk[0].0, |tx| {
            create_chunk(tx, factory, scope.clone(), &chunk)
        })
        .await?;
    }
    batch.commit().await
}

fn create_chunk(
    tx: &mut Tx,
    factory: &TaskFactory,
    scope: By,
    missing: &[(String, String)],
) -> Result<(), StoreError> {
    let mut slots: BTreeMap<(String, String), Vec<Arc<Task>>> = BTreeMap::new();
    for task in tx.find::<Task>(scope)? {
        let key = (task.service_id.clone(), task.node_id.clone());
        slots.entry(key).or_default().push(task);
    }
    for (service_id, node_id) in missing {
        let service = tx.get::<Service>(service_id)?;
        let node = tx.get::<Node>(node_id)?;
        let (Some(service), Some(node)) = (service, node) else {
            continue;
        };
        let slot = slots
            .remove(&(service_id.clone(), node_id.clone()))
            .unwrap_or_default();
        if task::is_global(&service) && NodeRequirements::of(&service).can_create_on(&node) {
            let task = factory.new_task(&service, 0, node_id);
            start::create(tx, &service, task, &slot, factory.now)?;
        }
    }
    Ok(())
}
