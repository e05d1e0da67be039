//! The progress of one slot's update.

use std::sync::Arc;

use crate::api::task;
use crate::api::types::{Node, Service};
use crate::services::model::slot::update::Candidates;
use crate::services::model::slot::{self, Input, Request, Slot};
use crate::services::model::tasks::lifecycle::{SlotKey, TaskFactory};
use crate::storage::{StoreError, Tx};

/// The progress of one replica's update after a transaction.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Done,
    /// The slot is waiting for this task to run.
    Waiting {
        task_id: String,
        /// Whether this step created the task.
        created: bool,
    },
    /// This task is running, but not yet for long enough to count as available.
    Settling {
        task_id: String,
    },
}

/// Performs the next step of updating a replica. `settled_id` names the new task, if any, that has
/// been seen running for long enough to count as available.
pub(super) fn advance(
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
        return Ok(Progress::Waiting {
            task_id: new.id.clone(),
            created: true,
        });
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

    let task_id = new.id.clone();
    if task::is_serving(&new) {
        return Ok(Progress::Settling { task_id });
    }
    Ok(Progress::Waiting {
        task_id,
        created: false,
    })
}
