//! The replicas whose recorded data location may be out of date after the restore of a backup.
//!
//! A database may have moved since the backup, or be newer than it. Its recorded node is confirmed
//! only if that node still runs the backup's task. For any other replica, the operator says where
//! the data is.

use crate::api::admin::{RestorePhase, RestoredNode, VolumePin};
use crate::api::task;
use crate::api::types::{Service, Task, TaskState};
use crate::services::model::rollout::records;
use crate::services::model::volumes::spec::{Replica, Scale};
use crate::services::model::volumes::{awaited, stored, tasks};
use crate::storage::{By, Query, Source, StoreError, Tx};

/// Maximum number of a service's replicas whose data location is checked after a restore.
const REPLICAS_MAX: u64 = 64;

/// Returns the stateful replicas of a service that no node has reported as running. A service that
/// is stopped or scaled to zero counts too, because it may be started later.
pub(super) fn unconfirmed(
    source: &impl Source,
    service: &Service,
) -> Result<Vec<Replica>, StoreError> {
    let mut policy = stored::policy(source, service)?;
    let count = task::replicas(service).clamp(1, REPLICAS_MAX);
    policy.scale = Scale::Replicas(count);
    let is_stateful = Replica::of_service(service, 1).is_some_and(|it| it.is_stateful(&policy));
    if !is_stateful || !task::is_replicated(service) {
        return Ok(Vec::new());
    }

    // Work out which replica numbers would run: first those that have data, then the lowest others.
    let with_data = stored::slots_with_data(source, service)?;
    let mut slots: Vec<_> = with_data.keys().copied().collect();
    slots.sort_by_key(|slot| with_data[slot]);
    slots.extend((1..=count).filter(|slot| !with_data.contains_key(slot)));
    slots.truncate(count as usize);

    // A node that still runs the backup's task proves that the slot's data has not moved.
    for task in source.find::<Task>(By::ServiceId(service.id.clone()))? {
        if tasks::is_started(&task) && task.status().state() >= TaskState::Starting {
            let node = source.record_or_default::<RestoredNode>(&task.node_id)?;
            let is_running = node.has_reported && !node.missing_task_ids.contains(&task.id);
            if is_running {
                slots.retain(|slot| *slot != task.slot);
            }
        }
    }

    let replica = |slot| Replica::of_service(service, slot);
    Ok(slots.into_iter().filter_map(replica).collect())
}

/// If this transaction has constrained a service to one node during a restore, records that node as
/// the data location of each replica that no node has reported as running.
///
/// Normally such a constraint only permits a move, and a deploy without it withdraws that
/// permission. During a restore it says where the data already is, so that deploy must not lead
/// back to an old copy.
pub(crate) fn apply_pin(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    if super::phase(&*tx)? != RestorePhase::Running
        && let Some(pin) = tx.get_record::<VolumePin>(&service.spec().annotations().name)?
        && pin.since == tx.stamp().version
        && !pin.node_id.is_empty()
    {
        for replica in unconfirmed(&*tx, service)? {
            tasks::set_home(tx, service, &replica, &pin.node_id)?;
        }
    }
    Ok(())
}

/// Keeps a service that was just updated from returning to an earlier spec by itself, if it still
/// waits for a volume. As after a deploy during the pause, the files that are about to be copied may
/// have been converted by a newer version than the backup's.
pub(crate) fn bar_specs_if_awaiting(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    let Some(replica) = Replica::of_service(service, 1) else {
        return Ok(());
    };
    for name in &replica.writable {
        if !awaited::list(&*tx, Query::awaited_named(name))?.is_empty() {
            return records::bar_earlier_specs(tx, service);
        }
    }
    Ok(())
}
