//! The move of a replica to another node, with its data.
//!
//! `swarmctl service move` copies the data between two Engines. The managers only store the move, as a
//! [`ServiceMove`], and each step of the command is one transaction on that record:
//!
//! ```text
//!             begin                copy                   commit
//!   planned ────────▶ stopped ───────────▶ partial copy ──────────▶ ended, with homes on the target
//!                        │                    │     ▲
//!                 cancel │             cancel │     │ begin
//!                        ▼       forget       ▼     │
//!                      ended ◀───────────── cancelled
//! ```
//!
//! The homes change only in the commit, so the command can be killed at any moment. Until a commit or
//! a cancellation, the record [keeps the replicas stopped](super::volumes::moves). A cancelled move
//! stays for as long as its partial copy does, and keeps tasks from mounting that.
//!
//! A move has one *owner*. A second command takes it over, and each later step of the first then fails.

mod group;
mod plan;
mod refusal;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::facts::TaskFacts;
use super::volumes::copy::{DataCopy, Role, Since};
use super::volumes::loader::ByVolume;
use super::volumes::moves::{self, all};
use super::volumes::{awaited, stored, tasks};
use crate::api::admin::moved_data::OnTarget;
use crate::api::admin::step_move_request::Step;
use crate::api::admin::{LocalVolume, ServiceMove, StepMoveResponse};
use crate::api::task::{self, ASSIGNED, COMPLETE};
use crate::api::types::{Service, Task};
use crate::storage::{By, Derived as _, Lookup, Source, StoreError, Tx};
use group::records_within;
pub(crate) use plan::answer;
use plan::{Plan, has_home_on};
pub(crate) use refusal::{MoveError, Refusal};

/// Time after which the record's sign of life is renewed.
const RENEWAL_SECS: u64 = 15;
/// Time without a sign of life after which the command counts as gone.
const SILENCE_SECS_MAX: u64 = 60;

/// Returns true if no command works on the move at `now`, in Unix seconds.
pub(crate) fn is_abandoned(stored: &ServiceMove, now: i64) -> bool {
    now.abs_diff(stored.seen_unix_seconds) > SILENCE_SECS_MAX
}

/// Returns the move that is copying a volume from a node.
pub(crate) fn copying(
    source: &impl Source,
    volume: &str,
    node_id: &str,
) -> Result<Option<ServiceMove>, StoreError> {
    Ok(all(source)?.into_iter().find(|it| {
        !it.is_cancelled
            && it.source_id == node_id
            && it.data.iter().any(|data| data.name == volume)
    }))
}

/// Takes one step for the command that `request` names as its owner. Each step can be repeated.
pub(crate) fn step(
    tx: &mut Tx,
    step: Step,
    request: &ServiceMove,
) -> Result<StepMoveResponse, MoveError> {
    let key = request.name();
    let now = tx.stamp().now.seconds;
    let mut current = match (step, tx.get_record::<ServiceMove>(&key)?) {
        (Step::Begin, _) => begin(tx, request)?,
        (Step::TakeOver, Some(stored)) => take_over(&*tx, stored, request)?,
        (_, Some(stored)) if stored.owner == request.owner => stored,
        (Step::Commit, None) if has_home_on(&*tx, request)? => return Ok(Default::default()),
        (Step::TakeOver | Step::Cancel | Step::Forget, None) => return Ok(Default::default()),
        _ => return Err(Refusal::TakenOver.into()),
    };
    if now.abs_diff(current.seen_unix_seconds) >= RENEWAL_SECS {
        current.seen_unix_seconds = now;
    }

    let mut running = Vec::new();
    if !current.is_cancelled {
        running = tasks_of(&*tx, &current)?;
        running.retain(|it| it.node_id == current.source_id && !task::has_stopped(it));
    }
    let is_stopped = running.is_empty() && !current.is_cancelled;

    match step {
        Step::Begin | Step::TakeOver | Step::Forget => {}
        Step::Renew if running.is_empty() => {}
        Step::Renew => drop(plan::source_node(&*tx, &current)?),
        Step::Copy | Step::Commit if !is_stopped => return Err(Refusal::Changed.into()),
        Step::Copy => copy(tx, &mut current, request)?,
        Step::Commit => commit(tx, &current)?,
        Step::Cancel => current.is_cancelled = true,
    }

    let has_partial_copy = current.data.iter().any(|it| it.is_partial());
    if step == Step::Commit || (current.is_cancelled && (step == Step::Forget || !has_partial_copy))
    {
        tx.delete_record::<ServiceMove>(&key)?;
        return Ok(Default::default());
    }
    if tx.get_record::<ServiceMove>(&key)?.as_ref() != Some(&current) {
        tx.put_record(&current, &key)?;
    }
    Ok(StepMoveResponse {
        plan: Some(current),
        is_stopping: !running.is_empty(),
    })
}

/// Stops the replicas, unless the plan differs by now from the one that the operator has seen.
fn begin(tx: &mut Tx, request: &ServiceMove) -> Result<ServiceMove, MoveError> {
    let plan = Plan::again(&*tx, request)?;
    if !is_same(&plan.record, request) {
        return Err(Refusal::Changed.into());
    }
    plan.check_budgets(&*tx, tx.stamp().now)?;
    let current = ServiceMove {
        owner: request.owner.clone(),
        ..plan.record
    };
    tx.put_record(&current, &current.name())?;

    // Replace the replicas' tasks, and the unstarted tasks that mount this data. Their replacements wait
    // for the move.
    let mut replaced = tasks_of(&*tx, &current)?;
    let is_unplaced = |desired: i32, observed: i32| desired <= COMPLETE && observed < ASSIGNED;
    let mut others = Vec::new();
    for data in &current.data {
        for id in Lookup::<ByVolume>::read_in(tx, |index| index.ids(&data.name))? {
            if tx.task_counts(&id).sum(is_unplaced) > 0 {
                others.extend(tx.find::<Task>(By::ServiceId(id))?);
            }
        }
    }
    for node_id in [&current.source_id, &current.target_id] {
        others.extend(tx.find::<Task>(By::NodeId(node_id.clone()))?);
    }
    for task in others.into_iter().filter(|it| !tasks::is_started(it)) {
        let may_get = |node_id: &str| awaited::may_belong_on(&*tx, &task, node_id);
        if moves::blocking(&*tx, &task, may_get)?.is_some() {
            replaced.push(task);
        }
    }

    for id in BTreeSet::from_iter(replaced.iter().map(|it| &it.id)) {
        let task = tx.get::<Task>(id)?;
        if let Some(task) = task.filter(|it| task::is_runnable(it) && !is_parked(it)) {
            tasks::mark_released(tx, &task)?;
        }
    }
    Ok(current)
}

/// Returns true for a task that gets no node before the rules of its slot admit it.
fn is_parked(task: &Task) -> bool {
    TaskFacts::is_deferred(task) && task.node_id.is_empty()
}

/// Returns true if two plans have the same replicas and data, and replace the same data on the target.
fn is_same(a: &ServiceMove, b: &ServiceMove) -> bool {
    (&a.replicas, &a.source_id, &a.data) == (&b.replicas, &b.source_id, &b.data)
}

/// Gives a move another owner, who will remove its partial copy.
///
/// If `swarmctl node replace` has made that copy a home, the operator has vouched for it, and it stays.
fn take_over(
    source: &impl Source,
    mut current: ServiceMove,
    request: &ServiceMove,
) -> Result<ServiceMove, StoreError> {
    current.owner.clone_from(&request.owner);
    for data in &mut current.data {
        let records = records_within(source, &data.name)?;
        let mut copies = records.iter().flat_map(|it| &it.copies);
        if copies.any(|it| it.node_id == current.target_id && it.is_home()) {
            data.set_on_target(OnTarget::Nothing);
        }
    }
    Ok(current)
}

/// Returns all tasks of the replicas that move.
fn tasks_of(source: &impl Source, current: &ServiceMove) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut tasks = Vec::new();
    for replica in &current.replicas {
        for service in source.find::<Service>(By::Name(replica.service.clone()))? {
            tasks.extend(source.find::<Task>(By::Slot {
                service_id: service.id.clone(),
                slot: replica.slot,
            })?);
        }
    }
    Ok(tasks)
}

/// Records what the command is about to write on the target, so that no task returns to an old copy
/// there.
fn copy(tx: &mut Tx, current: &mut ServiceMove, request: &ServiceMove) -> Result<(), MoveError> {
    if !is_same(&Plan::again(&*tx, current)?.record, current) {
        return Err(Refusal::Changed.into());
    }

    let target_id = &current.target_id;
    for (data, wanted) in current.data.iter_mut().zip(&request.data) {
        if !wanted.is_partial() {
            continue;
        }
        data.set_on_target(OnTarget::PartialCopy);
        awaited::end(tx, target_id, &data.name)?;
        for volume in records_within(&*tx, &data.name)? {
            edit_copies(tx, volume, |_, copies| {
                copies.retain(|copy| copy.node_id != *target_id)
            })?;
        }
    }
    Ok(())
}

/// Makes the target the node of all current copies in the data, and of the replicas' other mounts.
///
/// That includes the copies of jobs and of removed services, which would otherwise lead a later task
/// to the old data.
fn commit(tx: &mut Tx, current: &ServiceMove) -> Result<(), MoveError> {
    let plan = Plan::again(&*tx, current)?;
    let lacks_data = current
        .data
        .iter()
        .any(|it| it.has_home && it.is_written && !it.is_partial());
    if lacks_data || !is_same(&plan.record, current) {
        return Err(Refusal::Changed.into());
    }

    let since = Since::Version(tx.stamp().version);
    let pass_on = |copies: &mut Vec<DataCopy>| {
        let Some(old) = copies
            .first_mut()
            .filter(|it| it.node_id == current.source_id)
        else {
            return;
        };
        let new = DataCopy {
            node_id: current.target_id.clone(),
            hostname: current.target_name.clone(),
            role: if old.is_hint() {
                Role::Hint
            } else {
                Role::Home
            },
            since,
            first_task: None,
            ..old.clone()
        };
        (old.role, old.first_task) = (Role::LeftByMove, None);
        copies.insert(0, new);
    };

    for data in current.data.iter().filter(|it| it.is_partial()) {
        for volume in records_within(&*tx, &data.name)? {
            edit_copies(tx, volume, |_, copies| pass_on(copies))?;
        }
    }

    // The label `require` gives a home even to a share, of which nothing is copied or left behind.
    let members = plan.group.members.iter();
    let mounts = members.flat_map(|it| it.mounts.iter().map(|mount| (&it.replica, mount)));
    for (replica, mount) in mounts.filter(|(_, mount)| !mount.is_local) {
        let volume = stored::get(&*tx, &mount.name, replica.slot)?;
        edit_copies(tx, volume, |service, copies| {
            if service == replica.service {
                pass_on(copies);
                copies.retain(|copy| copy.node_id != current.source_id);
            }
        })?;
    }
    Ok(())
}

/// Lets `edit` change each service's copies in a record, and stores the result.
fn edit_copies(
    tx: &mut Tx,
    old: LocalVolume,
    edit: impl Fn(&str, &mut Vec<DataCopy>),
) -> Result<(), StoreError> {
    let mut new = old.clone();
    for service in stored::services(&old) {
        let mut copies = stored::copies_of(&old, service);
        edit(service, &mut copies);
        stored::set_copies(&mut new, service, copies);
    }
    if new == old {
        return Ok(());
    }
    stored::put(tx, &new)
}
