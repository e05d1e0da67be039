//! The first step of a restore, which a manager takes before it accepts any request.
//!
//! The leader runs the remaining steps in [`crate::services::controllers::restore`].

use std::sync::Arc;

use crate::api::admin::{
    AwaitedVolume, RestorePhase, RestoredNode, ScheduleState, StoredRemovedNode,
};
use crate::api::types::{Cluster, Node};
use crate::api::{pair, time};
use crate::services::controllers::network_keys;
use crate::services::model::restore;
use crate::services::model::volumes::awaited;
use crate::storage::{Batch, By, Query, Source as _, Store, StoreError, Tx};

/// Pauses a cluster that starts from older state, and gives it new network keys; see [`restore`].
/// Call it before the leader's services start. It can be repeated until they have.
///
/// `engine_id` is the Docker Engine that was paired with this manager in the restored state. This
/// host may be a replacement, so tasks [wait](awaited) until that Engine's volumes have been
/// copied.
pub(crate) async fn begin_restore(
    store: &Store,
    engine_id: Option<&str>,
) -> Result<(), StoreError> {
    // Each step is idempotent, so a crash before the last one only starts the restore again.
    let mut batch = store.batch();
    record_known_nodes(store, &mut batch).await?;
    if let Some(engine_id) = engine_id {
        await_volumes(store, &mut batch, engine_id).await?;
    }

    // The lost cluster may have run its scheduled jobs until now, and none may run twice.
    skip_past_schedules(store, &mut batch).await?;
    batch.commit().await?;

    store.update(pause_with_new_network_keys).await
}

/// Records the current and the removed nodes of the restored state. This replaces the node records
/// of any earlier restore.
async fn record_known_nodes(store: &Store, batch: &mut Batch) -> Result<(), StoreError> {
    let mut records = Vec::new();
    for node_id in store.view(|view| view.record_ids(Query::<StoredRemovedNode>::all()))? {
        records.push(RestoredNode {
            node_id,
            was_removed: true,
            ..RestoredNode::default()
        });
    }
    for node in store.view(|view| view.find::<Node>(By::All))? {
        // A `swarmd` that is paired with an Engine runs no tasks, so it has none to report.
        if pair::engine_id(&node).is_none() {
            records.push(RestoredNode {
                node_id: node.id.clone(),
                ..RestoredNode::default()
            });
        }
    }

    let stale = store.view(restore::nodes)?;
    let deleted = batch
        .update_each(&stale, |tx, node| {
            tx.delete_record::<RestoredNode>(&node.node_id)
        })
        .await?;
    let written = batch
        .update_each(&records, |tx, node| tx.put_record(node, &node.node_id))
        .await?;
    deleted.into_iter().chain(written).collect()
}

/// Marks the local volumes of an Engine as missing until its host confirms that they have data.
async fn await_volumes(
    store: &Store,
    batch: &mut Batch,
    engine_id: &str,
) -> Result<(), StoreError> {
    let volumes = store.view(|view| awaited::expected_on(view, engine_id))?;
    let results = batch
        .update_each(&volumes, |tx, volume: &AwaitedVolume| {
            tx.put_record(volume, volume.key())
        })
        .await?;
    results.into_iter().collect()
}

/// Advances the schedule of every job to the present, so that no missed run is made up.
async fn skip_past_schedules(store: &Store, batch: &mut Batch) -> Result<(), StoreError> {
    let record_ids = store.view(|view| view.record_ids(Query::<ScheduleState>::all()))?;
    let results = batch
        .update_each(&record_ids, |tx, record_id| {
            let service_id = ScheduleState::service_id(record_id);
            let mut state = tx.record_or_default::<ScheduleState>(service_id)?;
            state.served = state.served.max(time::now().seconds);
            tx.put_record(&state, service_id)
        })
        .await?;
    results.into_iter().collect()
}

fn pause_with_new_network_keys(tx: &mut Tx) -> Result<(), StoreError> {
    for cluster in tx.find::<Cluster>(By::All)? {
        let mut cluster = Arc::unwrap_or_clone(cluster);
        network_keys::replace_after_restore(&mut cluster, time::now());
        tx.update(cluster)?;
    }
    restore::set_phase(tx, RestorePhase::Comparing)
}
