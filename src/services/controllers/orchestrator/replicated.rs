//! Replicated services, which keep a given number of slots occupied. A slot is a replica number.
//!
//! This module only scales services. Tasks that do not match the service's spec are left to the
//! [`updater`](super::updater).

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use tracing::info;

use super::mode::{Pass, Pending, ServiceMode};
use super::pass::{CREATIONS_MAX, create_in_slots, suspend_tasks};
use super::reconciler::Orchestrator;
use super::steady::SteadyCheck;
use crate::api::task::{self, REMOVE};
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::{read, read_tasks, update_items};
use crate::services::model::csi::owners;
use crate::services::model::facts::{StopKind, TaskFacts};
use crate::services::model::rollout::stored::delete_task;
use crate::services::model::rollout::{is_in_progress, is_outdated, is_paused};
use crate::services::model::slot::{StopCause, stop_task};
use crate::services::model::tasks::slots::{self, Slots, is_suspended_slot, keeps_slot};
use crate::services::model::volumes::stored::{SlotData, slots_with_data};
use crate::services::model::workload::{Goal, Workload};
use crate::storage::{Action, Batch, By, ReadTx, Store, StoreError, StoreObject as _};

/// The control loop that orchestrates replicated services.
pub(crate) type ReplicatedOrchestrator = Orchestrator<ReplicatedMode>;

#[derive(Debug, Default)]
pub(crate) struct ReplicatedMode {
    /// Scale-ups that take several passes, by service ID.
    scale_ups: HashMap<String, ScaleUp>,
}

/// The remainder of a scale-up by more than [`CREATIONS_MAX`] tasks. Remembering it avoids
/// rereading all of the service's tasks in each orchestrator pass.
#[derive(Debug)]
struct ScaleUp {
    /// The version of the service object for which the slots were chosen.
    service_version: u64,
    empty_slots: Range<u64>,
}

impl ServiceMode for ReplicatedMode {
    const NAME: &'static str = "replicated-orchestrator";
    const REMOVES_OWNERLESS_TASKS: bool = true;

    fn owns(service: &Service) -> bool {
        task::is_replicated(service)
    }

    /// Queues the service for reconciliation if a deleted task may have occupied one of its slots,
    /// or if a client has removed a task.
    fn queue_for_task(pending: &mut Pending, task: &Task, action: Action) {
        let occupied_slot = task::is_runnable(task) || task.desired_state == REMOVE;
        let is_removed = TaskFacts::stop(task) == Some(StopKind::TaskRemoved);
        if (action == Action::Remove && occupied_slot) || is_removed {
            pending.services.insert(task.service_id.clone());
        }
    }

    fn forget(&mut self, service_id: &str) {
        self.scale_ups.remove(service_id);
    }

    /// Scales a service to its replica count.
    async fn reconcile(
        store: &Store,
        batch: &mut Batch,
        pass: &mut Pass<ReplicatedMode>,
        service_id: &str,
    ) -> Result<(), StoreError> {
        if let Some(remainder) = pass.mode.scale_ups.remove(service_id)
            && let Some(service) = store.view(|view| view.get::<Service>(service_id))?
            && service.version() == remainder.service_version
        {
            return continue_scale_up(batch, pass, &service, remainder).await;
        }

        let id = service_id.to_owned();
        let Some((service, tasks)) =
            read_tasks(store, service_id, move |view| load(view, &id)).await?
        else {
            return Ok(());
        };
        if Workload::of(&service).goal == Goal::Stopped {
            return suspend_tasks(store, &service, pass.factory.now).await;
        }

        let slots = match tasks {
            // The task lists can stay empty: scaling up needs only the slot numbers, and there is
            // no outdated task for the updater to find.
            Tasks::Steady(slots) => Slots {
                occupied: slots.into_iter().map(|slot| (slot, Vec::new())).collect(),
                ..Slots::default()
            },
            Tasks::All(tasks) => {
                slots::group(tasks, |last| keeps_slot(last, &service, &pass.history))
            }
        };

        // Scaling prefers to keep or refill the slots whose volumes have data.
        let desired = task::replicas(&service);
        let occupied = slots.occupied.len() as u64;
        let mut data = BTreeMap::new();
        if desired != occupied && !service.spec().task().container().mounts.is_empty() {
            let service = Arc::clone(&service);
            data = read(store, move |view| read_slot_data(view, &service)).await?;
        }

        // The occupied slots. For a scale-down, the slots to remove come last.
        let mut remaining = if desired < occupied {
            let spread = slots::by_keep_priority(&slots.occupied);
            slots::homes_first(spared_first(spread, &slots, &service), &data)
        } else {
            slots.occupied.keys().copied().collect()
        };
        let surplus = remaining.split_off(desired.min(occupied) as usize);

        // Let the updater look for outdated tasks in the slots that remain.
        let occupants = remaining
            .iter()
            .filter_map(|slot| slots.occupied.get(slot))
            .cloned()
            .collect();
        pass.survey(store, &service, occupants).await?;

        if desired > occupied {
            return scale_up(batch, pass, &service, slots, &data, desired - occupied).await;
        }
        clear_unused_slots(batch, &slots).await?;
        if !surplus.is_empty() {
            scale_down(batch, &service, &slots, &surplus).await?;
        }
        Ok(())
    }
}

/// Reorders replicas so that a scale-down keeps those that a paused update has spared. The others
/// have the revision that failed, although they may be starting or running at this moment.
fn spared_first(mut order: Vec<u64>, slots: &Slots, service: &Service) -> Vec<u64> {
    if is_paused(service) {
        let is_spared =
            |task: &Arc<Task>| task::is_serving(task) && is_outdated(service, task, None);
        order.sort_by_cached_key(|slot| {
            !slots
                .occupied
                .get(slot)
                .into_iter()
                .flatten()
                .any(is_spared)
        });
    }
    order
}

/// Returns the slots that have data in a local volume or in a member of a group of cluster volumes.
fn read_slot_data(view: &ReadTx, service: &Service) -> Result<BTreeMap<u64, SlotData>, StoreError> {
    let mut data = slots_with_data(view, service)?;
    let owning = owners::slots(view, service)?;
    data.extend(owning.into_iter().map(|slot| (slot, SlotData::Home)));
    Ok(data)
}

/// The tasks of a service, in as much detail as its reconciliation needs.
enum Tasks {
    /// Only the replica numbers in use, which is enough if no existing task has to change.
    Steady(Vec<u64>),
    All(Vec<Arc<Task>>),
}

/// Reads a service and its tasks. Returns `None` if it was removed or has another mode.
fn load(view: &ReadTx, id: &str) -> Result<Option<(Arc<Service>, Tasks)>, StoreError> {
    let service = view.get::<Service>(id)?;
    let Some(service) = service.filter(|service| task::is_replicated(service)) else {
        return Ok(None);
    };

    let by_service = By::ServiceId(id.to_owned());
    let counts = view.task_counts_of_service(id);
    let runnable_count = counts.sum(|desired, _| desired <= task::COMPLETE);

    // First try to confirm that no existing task has to change, without keeping the tasks in
    // memory. If that fails, the tasks are read twice, so skip it when the counts or a running
    // update show that it would fail.
    if !is_in_progress(&service) && runnable_count <= task::replicas(&service) {
        let mut check = SteadyCheck::default();
        view.each::<Task>(by_service.clone(), |task| check.add(&service, task))?;
        if let Some(slots) = check.into_steady_slots(&service) {
            return Ok(Some((service, Tasks::Steady(slots))));
        }
    }
    Ok(Some((service, Tasks::All(view.find(by_service)?))))
}

/// Creates up to [`CREATIONS_MAX`] of the `missing` tasks in the slots that ran when the service
/// was stopped, then in those that have `data`, and then in the lowest free ones. Reused slots keep
/// their task history.
async fn scale_up(
    batch: &mut Batch,
    pass: &mut Pass<ReplicatedMode>,
    service: &Service,
    mut slots: Slots,
    data: &BTreeMap<u64, SlotData>,
    missing: u64,
) -> Result<(), StoreError> {
    info!(
        service = service.id,
        name = service.spec().annotations().name,
        count = missing,
        "creating tasks"
    );

    let count = missing.min(CREATIONS_MAX);
    let free = slots::to_fill(&slots, data, count as usize);

    // Select the unused slots to clear. If a stopped service takes several passes to start, clear
    // none yet: the next pass needs the suspended tasks to refill the same slot numbers.
    let is_resuming = slots.unused.values().any(|tasks| is_suspended_slot(tasks));
    slots
        .unused
        .retain(|slot, _| free.binary_search(slot).is_err() && !(is_resuming && missing > count));

    // If all higher slots are free, later passes can fill them without rereading the tasks.
    if let Some(&last) = free.last()
        && missing > count
        && data.is_empty()
        && !is_resuming
        && slots.occupied.range(last..).next().is_none()
    {
        let remainder = ScaleUp {
            service_version: service.version(),
            empty_slots: last + 1..(last + 1).saturating_add(missing - count),
        };
        pass.mode.scale_ups.insert(service.id.clone(), remainder);
    }

    let filled = create_in_slots(batch, service, &free, &pass.factory).await?;
    if !filled.is_empty() && missing > count {
        pass.pending.services.insert(service.id.clone());
    }
    clear_unused_slots(batch, &slots).await
}

/// Creates the next tasks of a [`ScaleUp`]. The service stays queued even after the last of them,
/// so that one more pass checks the result against the store.
async fn continue_scale_up(
    batch: &mut Batch,
    pass: &mut Pass<ReplicatedMode>,
    service: &Service,
    mut remainder: ScaleUp,
) -> Result<(), StoreError> {
    let slots: Vec<u64> = remainder
        .empty_slots
        .by_ref()
        .take(CREATIONS_MAX as usize)
        .collect();
    let filled = create_in_slots(batch, service, &slots, &pass.factory).await?;

    if !filled.is_empty() && !remainder.empty_slots.is_empty() {
        pass.mode.scale_ups.insert(service.id.clone(), remainder);
    }
    pass.pending.services.insert(service.id.clone());
    Ok(())
}

/// Deletes the old tasks of the slots that do not count as a replica. A task that may still be
/// running, or that failed and is retained for diagnosis, is only marked for removal and left to
/// the reaper.
async fn clear_unused_slots(batch: &mut Batch, slots: &Slots) -> Result<(), StoreError> {
    let tasks = slots.unused.values().flatten();
    let ids: Vec<&String> = tasks.map(|task| &task.id).collect();
    let action = "delete a task of an unused slot";
    update_items(batch, action, &ids, |tx, id| match tx.get::<Task>(id)? {
        Some(task) if task::is_runnable(&task) => Ok(()),
        Some(task) if task::has_stopped(&task) && !task::has_failed(&task) => {
            delete_task(tx, &task)
        }
        _ => stop_task(tx, id, StopCause::ScaledDown),
    })
    .await?;
    Ok(())
}

/// Marks the tasks of the `surplus` slots for removal.
async fn scale_down(
    batch: &mut Batch,
    service: &Service,
    slots: &Slots,
    surplus: &[u64],
) -> Result<(), StoreError> {
    let count = surplus.len();
    info!(
        service = service.id,
        name = service.spec().annotations().name,
        count,
        "removing tasks"
    );

    let tasks = surplus.iter().filter_map(|slot| slots.occupied.get(slot));
    let ids: Vec<&String> = tasks.flatten().map(|task| &task.id).collect();
    update_items(batch, "remove a task", &ids, |tx, id| {
        stop_task(tx, id, StopCause::ScaledDown)
    })
    .await?;
    Ok(())
}
