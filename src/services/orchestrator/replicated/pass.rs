//! Scaling of one replicated service.

use std::sync::Arc;

use tracing::info;

use super::ReplicatedMode;
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::{read, update_items};
use crate::services::orchestrator::mode::Pass;
use crate::services::orchestrator::pass::{CREATIONS_MAX, VacantSlot, create_in_slot};
use crate::services::orchestrator::slots::{self, Slots};
use crate::services::orchestrator::stop::StopReason;
use crate::services::orchestrator::task::{self, REMOVE, SlotKey};
use crate::services::orchestrator::updater::is_rolling_back;
use crate::storage::{Batch, By, Store, StoreError};

/// Scales a service to its replica count. Returns true if another pass is needed.
pub async fn reconcile(
    store: &Store,
    pass: &mut Pass<ReplicatedMode>,
    service_id: &str,
) -> Result<bool, StoreError> {
    let id = service_id.to_owned();
    let loaded = read(store, move |view| {
        // Check the mode first: a job may have many tasks.
        let service = view.get::<Service>(&id)?;
        let Some(service) = service.filter(|service| task::is_replicated(service)) else {
            return Ok(None);
        };
        let tasks = view.find::<Task>(By::ServiceId(id))?;
        Ok(Some((service, tasks)))
    });
    let Some((service, tasks)) = loaded.await? else {
        return Ok(false);
    };
    // A rollback also refills slots whose restart policy is exhausted.
    let slots = slots::group(tasks, is_rolling_back(&service), |task| {
        let key = SlotKey::of(task, &service);
        pass.history.should_restart(task, &key, false)
    });

    let desired = task::replicas(&service);
    let occupied = slots.occupied.len() as u64;
    let remaining_slots = remaining_slots(&slots, desired);
    pass.update_results
        .survey(store, &service, remaining_slots)
        .await?;
    let mut batch = store.batch();
    let unfinished = if desired > occupied {
        let missing = desired - occupied;
        let created = scale_up(
            &mut batch,
            pass,
            &service,
            slots,
            missing.min(CREATIONS_MAX),
        )
        .await?;
        created && missing > CREATIONS_MAX
    } else {
        clear_unused_slots(&mut batch, &slots).await?;
        if desired < occupied {
            // The cast is lossless, since `desired` is below a length.
            scale_down(&mut batch, &service, &slots, desired as usize).await?;
        }
        false
    };
    batch.commit().await?;
    Ok(unfinished)
}

/// Returns the tasks of the slots that remain with `desired` replicas.
fn remaining_slots(slots: &Slots, desired: u64) -> Vec<Vec<Arc<Task>>> {
    if slots.occupied.len() as u64 <= desired {
        return slots.occupied.values().cloned().collect();
    }
    let order = slots::keep_order(&slots.occupied).into_iter();
    let remaining_slots = order
        .zip(0..desired)
        .filter_map(|(slot, _)| slots.occupied.get(&slot).cloned());
    remaining_slots.collect()
}

/// Creates tasks in the lowest free slots, keeping their history. Returns `false` if every creation
/// failed.
async fn scale_up(
    batch: &mut Batch,
    pass: &Pass<ReplicatedMode>,
    service: &Service,
    mut slots: Slots,
    count: u64,
) -> Result<bool, StoreError> {
    info!(service = service.id, count, "creating tasks");
    let free = slots::free_slots(&slots.occupied).zip(0..count);
    let vacant = free.map(|(slot, _)| VacantSlot {
        service_id: &service.id,
        slot,
    });
    let vacant: Vec<VacantSlot<'_>> = vacant.collect();
    slots.unused.retain(|slot, _| {
        vacant
            .binary_search_by_key(slot, |vacant| vacant.slot)
            .is_err()
    });
    let created = update_items(batch, "create a task", &vacant, |tx, vacant| {
        create_in_slot(tx, service, vacant.slot, &pass.factory)
    })
    .await?;
    clear_unused_slots(batch, &slots).await?;
    Ok(created.iter().any(Option::is_some))
}

/// Deletes the tasks of unused slots. Tasks that may still be running are left to the reaper.
async fn clear_unused_slots(batch: &mut Batch, slots: &Slots) -> Result<(), StoreError> {
    let tasks = slots.unused.values().flatten();
    let ids: Vec<&String> = tasks.map(|task| &task.id).collect();
    update_items(
        batch,
        "delete a task of an unused slot",
        &ids,
        |tx, id| match tx.get::<Task>(id)? {
            Some(task) if task::is_runnable(&task) => Ok(()),
            // The reaper keeps failures for a while.
            Some(task) if task::is_inactive(&task) && !task::has_failed(&task) => {
                tx.delete::<Task>(id)
            }
            Some(_) => task::raise_desired(tx, id, REMOVE, &StopReason::Scale).map(|_| ()),
            None => Ok(()),
        },
    )
    .await?;
    Ok(())
}

/// Removes all but `keep` slots.
async fn scale_down(
    batch: &mut Batch,
    service: &Service,
    slots: &Slots,
    keep: usize,
) -> Result<(), StoreError> {
    let order = slots::keep_order(&slots.occupied);
    let surplus = order.get(keep..).unwrap_or_default();
    info!(
        service = service.id,
        count = surplus.len(),
        "removing tasks"
    );
    let tasks = surplus.iter().filter_map(|slot| slots.occupied.get(slot));
    let ids: Vec<&String> = tasks.flatten().map(|task| &task.id).collect();
    update_items(batch, "remove a task", &ids, |tx, id| {
        task::raise_desired(tx, id, REMOVE, &StopReason::Scale)
    })
    .await?;
    Ok(())
}
