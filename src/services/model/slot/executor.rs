//! The only code that creates the tasks of a slot, or changes the desired state of any task.
//!
//! The executor makes the changes of a step in their order, and has one rule of its own: it drops a
//! start that the [volume rules](before_edit) refuse, so that no database starts on an empty
//! volume. A dropped start is not an error, and does not count as a change in the [`Outcome`].

use std::sync::Arc;

use tracing::debug;

use super::log::{log_change, log_task_change};
use super::next::next;
use super::{Change, Input, Slot, Step, Waiting};
use crate::api::task::{self, REMOVE, RUNNING, SHUTDOWN};
use crate::api::time;
use crate::api::types::Task;
use crate::services::model::facts::{Origin, StopKind, StopReason, TaskFacts};
use crate::services::model::rollout::status::{StatusChange, note_early_stop};
use crate::services::model::rollout::write_status;
use crate::services::model::volumes::tasks::{Verdict, before_edit};
use crate::storage::{Guarded, StoreError, Tx};

/// The token that the store requires for a change of a desired state. Only this module can
/// construct it.
pub(crate) struct Executor(());

impl Guarded for Task {
    type Owner = Executor;
}

/// The result of one reconciliation step of a replica.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// Whether a task has changed, so that another step may be possible.
    pub is_changed: bool,
    /// The first task that the step has created.
    pub created: Option<Arc<Task>>,
    /// Whether the caller must add `created` to the restart history.
    pub uses_attempt: bool,
    pub waits: Vec<Waiting>,
}

/// Decides and applies the next changes to a replica's tasks, which were read in this transaction.
pub(crate) fn advance(tx: &mut Tx, slot: &Slot, input: &Input) -> Result<Outcome, StoreError> {
    let mut outcome = Outcome::default();
    match next(&*tx, slot, input)? {
        Step::Wait(waits) => outcome.waits = waits,
        Step::Change(changes) => {
            for change in changes {
                log_change(&change);
                apply(tx, slot, change, input, &mut outcome)?;
            }
        }
    }
    Ok(outcome)
}

/// Runs one reconciliation step for the replica of this task, unless the task or its service is
/// gone.
pub(crate) fn advance_task(tx: &mut Tx, id: &str, input: &Input) -> Result<Outcome, StoreError> {
    if let Some(task) = tx.get::<Task>(id)?
        && let Some(slot) = Slot::of(&*tx, &task)?
    {
        return advance(tx, &slot, input);
    }
    Ok(Outcome::default())
}

fn apply(
    tx: &mut Tx,
    slot: &Slot,
    change: Change,
    input: &Input,
    outcome: &mut Outcome,
) -> Result<(), StoreError> {
    let verdict = match change {
        Change::BeginUpdate => {
            return write_status(tx, &slot.service, &StatusChange::Begin, input.now);
        }
        Change::NoteEarlyStop => return note_early_stop(tx, &slot.service.id),
        Change::UseAttempt => {
            outcome.uses_attempt = true;
            return Ok(());
        }
        Change::Create(mut task) => {
            order_last(&mut task, slot);
            outcome.created.get_or_insert(tx.create(*task)?);
            outcome.is_changed = true;
            return Ok(());
        }
        Change::Admit(task) => edit(tx, &task, |task| {
            TaskFacts::edit(task, |facts| facts.is_deferred = false)
        }),
        Change::Keep(task) => edit(tx, &task, |task| {
            TaskFacts::edit(task, |facts| facts.origin = Origin::EarlierSpec)
        }),
        Change::Link(task, succession) => edit(tx, &task, |task| succession.record(task)),
        Change::Start(task) => edit(tx, &task, |task| {
            task.desired_state = task::started_state(task);
            TaskFacts::edit(task, |facts| facts.is_first = false)
        }),
        Change::Abandon(task) => edit(tx, &task, |task| StopReason::Stuck.record(task)),
        Change::Stop(task, reason, _) => edit(tx, &task, |task| stop(task, SHUTDOWN, &reason)),
        Change::StopAsLast(task, reason) => edit(tx, &task, |task| {
            stop(task, SHUTDOWN, &reason);
            order_last(task, slot)
        }),
        Change::Remove(task, reason) => edit(tx, &task, |task| stop(task, REMOVE, &reason)),
        Change::Suspend(task) => edit(tx, &task, |task| {
            stop(task, SHUTDOWN, &StopReason::Stopped);
            TaskFacts::edit(task, |facts| facts.is_suspended = true)
        }),
    };

    outcome.is_changed |= verdict? == Verdict::Proceed;
    Ok(())
}

/// Makes a task sort as the newest of its slot, whatever the clock says. Otherwise an old task that
/// was created while the clock was ahead would remain the newest, and an update would replace it
/// again.
fn order_last(new: &mut Task, slot: &Slot) {
    let is_earlier = |old: &Arc<Task>| {
        let reported_at = task::status_time(old).unwrap_or_default();
        task::creation_key(old) < task::creation_key(new)
            && !time::is_future(reported_at, task::creation_time(new))
    };
    if slot.tasks.iter().all(is_earlier) {
        return;
    }

    let keys = slot
        .tasks
        .iter()
        .filter_map(|old| task::status_time_key(old));
    let order = keys.max().map(|latest| latest.saturating_add(1));
    TaskFacts::edit(new, |facts| facts.order = order);
}

/// The reason to stop a task for good, and without regard to the other tasks of its slot.
#[derive(Debug, Clone, Copy)]
pub(crate) enum StopCause {
    ServiceRemoved,
    /// The task's slot no longer counts as a replica.
    ScaledDown,
    /// A client has removed the task itself.
    TaskRemoved,
    /// The task belongs to an earlier run of its job.
    EarlierRun,
    /// The job's run has exceeded its deadline.
    Deadline,
    /// The task was to run a release command that is no longer needed.
    Cancelled,
    /// The task has not started, and its service no longer asks for it.
    Unwanted,
    /// The task is in a restored backup, but its node no longer runs it.
    Gone,
}

/// Stops the task with this ID, if it exists.
pub(crate) fn stop_task(tx: &mut Tx, id: &str, cause: StopCause) -> Result<(), StoreError> {
    let (desired, reason) = match cause {
        StopCause::ServiceRemoved => (REMOVE, StopReason::ServiceRemoved),
        StopCause::ScaledDown => (REMOVE, StopReason::Scale),
        StopCause::TaskRemoved => (REMOVE, StopReason::TaskRemoved),
        StopCause::EarlierRun => (REMOVE, StopReason::NextIteration),
        StopCause::Deadline => (SHUTDOWN, StopReason::Deadline),
        StopCause::Cancelled => (SHUTDOWN, StopReason::Cancelled),
        StopCause::Unwanted => (SHUTDOWN, StopReason::Update),
        StopCause::Gone => (SHUTDOWN, StopReason::Terminated),
    };

    // A task that is stopped after a restore has not failed: the lost cluster may have replaced it
    // in an update. Suspend the task, so that its slot is refilled whatever the restart policy.
    let is_restored = matches!(cause, StopCause::Unwanted | StopCause::Gone);
    if let Some(task) = tx.get::<Task>(id)?
        && task.desired_state < desired
    {
        log_task_change(&task, "stop", Some(StopKind::from(&reason)));
        edit(tx, &task, |task| {
            stop(task, desired, &reason);
            if is_restored && task.job_iteration.is_none() {
                TaskFacts::edit(task, |facts| facts.is_suspended = true);
            }
        })?;
    }
    Ok(())
}

/// Starts the network attachment of a standalone container, if it [waits](task::awaits_start).
pub(crate) fn start_attachment(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    if let Some(task) = tx.get::<Task>(id)?
        && task::awaits_start(&task)
    {
        edit(tx, &task, |task| task.desired_state = RUNNING)?;
    }
    Ok(())
}

fn stop(task: &mut Task, desired: i32, reason: &StopReason) {
    if task.desired_state < desired {
        task.desired_state = desired;
        reason.record(task);
    }
}

/// Stores a change to a task, unless that would start it on a node without its data.
fn edit<R>(
    tx: &mut Tx,
    old: &Task,
    change: impl FnOnce(&mut Task) -> R,
) -> Result<Verdict, StoreError> {
    let mut new = old.clone();
    change(&mut new);
    let verdict = before_edit(tx, old, &new)?;
    if verdict == Verdict::Proceed {
        tx.update_guarded(new, Executor(()))?;
    } else {
        debug!(target: "decision", task = old.id, "the volume rules refuse the start");
    }
    Ok(verdict)
}
