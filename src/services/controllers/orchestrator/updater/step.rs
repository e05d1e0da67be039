//! The transactions of an update.

use std::sync::Arc;

use crate::api::task;
use crate::api::types::{Node, Service};
use crate::services::model::rollout::status::StatusChange;
use crate::services::model::rollout::{policy, write_status};
use crate::services::model::slot::update::Candidates;
use crate::services::model::slot::{self, Input, Request, Slot};
use crate::services::model::tasks::lifecycle::{SlotKey, TaskFactory};
use crate::storage::{StoreError, Tx};

/// One transaction of an update.
#[derive(Debug)]
pub(super) enum Step {
    Status(StatusChange),
    /// Starts or continues the update of a slot. `settled_id` names its new task if that has been
    /// seen running for the settling time.
    Slot {
        key: SlotKey,
        settled_id: Option<String>,
    },
}

#[derive(Debug)]
pub(super) enum Outcome {
    StatusWritten,
    Slot(Progress),
    /// The service has been changed or removed since the update began.
    Superseded,
}

/// What a slot waits for after a step. A `String` is the ID of its new task.
#[derive(Debug)]
pub(super) enum Progress {
    Created(String),
    /// The task existed before the step, and is not running.
    Starting(String),
    Settling(String),
    Done,
}

/// Performs a step of the update that began with the service `target`.
pub(super) fn perform(
    tx: &mut Tx,
    target: &Service,
    step: &Step,
    factory: &TaskFactory,
) -> Result<Outcome, StoreError> {
    let service = tx.get::<Service>(&target.id)?;
    let Some(service) = service.filter(|service| policy::same_target(service, target)) else {
        return Ok(Outcome::Superseded);
    };

    match step {
        Step::Slot { key, settled_id } => {
            advance(tx, &service, key, settled_id.as_deref(), factory).map(Outcome::Slot)
        }
        Step::Status(change) => {
            write_status(tx, &service, change, factory.now).map(|()| Outcome::StatusWritten)
        }
    }
}

fn advance(
    tx: &mut Tx,
    service: &Arc<Service>,
    key: &SlotKey,
    settled_id: Option<&str>,
    factory: &TaskFactory,
) -> Result<Progress, StoreError> {
    let mut slot = Slot::read(&*tx, service, key.clone())?;
    let input = Input {
        settled_id,
        ..Input::new(factory.now, Request::Update(factory))
    };
    let outcome = slot::advance(tx, &slot, &input)?;
    if let Some(new) = &outcome.created {
        return Ok(Progress::Created(new.id.clone()));
    }

    if outcome.is_changed {
        slot.tasks = key.tasks(&*tx)?;
    }
    let Candidates { best, others } = Candidates::of(&*tx, &slot)?;
    let Some(new) = best else {
        return Ok(Progress::Done);
    };

    // The task counts as available only if its node is connected. Otherwise, as after a leader
    // change, the task may have exited without the node being able to report that.
    let node = tx.get::<Node>(&new.node_id)?;
    let has_settled = settled_id == Some(&new.id) && node.is_some_and(|node| task::is_ready(&node));
    if others.is_empty() && (has_settled || task::is_terminal(&new)) {
        return Ok(Progress::Done);
    }

    if task::is_serving(&new) {
        return Ok(Progress::Settling(new.id.clone()));
    }
    Ok(Progress::Starting(new.id.clone()))
}
