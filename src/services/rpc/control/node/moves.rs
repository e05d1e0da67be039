//! The requests of `swarmctl service move`; see [`moves`].

use std::collections::BTreeSet;

use crate::api::admin::step_move_request::Step;
use crate::api::admin::{
    PlanMoveRequest, PlanMoveResponse, ServiceMove, StepMoveRequest, StepMoveResponse,
};
use crate::api::naming::{node_display_name, swarmd_release};
use crate::api::time;
use crate::api::types::{Node, NodeRole, Service};
use crate::services::model::history;
use crate::services::model::moves::{self, MoveError, Refusal};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::services::rpc::control::{ControlService, known_enum, present, required};
use crate::storage::{AnyObject, By, Source, Tx};

/// The first release that honours a stored move.
const RELEASE_MIN: [u64; 2] = [0, 11];

pub(super) async fn plan(
    control: &ControlService,
    request: PlanMoveRequest,
) -> ControlResult<PlanMoveResponse> {
    required(&request.service)?;
    let answer =
        control.list_for_write(move |view| Ok(moves::answer(view, &request, time::now())?));
    answer.await
}

pub(super) async fn step(
    control: &ControlService,
    request: StepMoveRequest,
) -> ControlResult<StepMoveResponse> {
    let step: Step = known_enum("step", request.step)?;
    let plan = present(request.plan)?;
    required(&plan.owner)?;

    let recorder = control.clone();
    let run = move |tx: &mut Tx| {
        if matches!(step, Step::Begin | Step::Commit) {
            check_managers(&*tx)?;
        }

        let stored = tx.get_record::<ServiceMove>(&plan.name())?;
        let response = moves::step(tx, step, &plan)?;
        if let Some(stored) = stored.filter(|_| step == Step::Commit)
            && recorder.is_recording(tx)?
        {
            record(&recorder, tx, &stored)?;
        }
        Ok(response)
    };
    control.update(run).await
}

/// Refuses unless every manager would keep the replicas stopped, since any can become the leader. The
/// stored version of a node is known even while it is down.
fn check_managers(source: &impl Source) -> Result<(), MoveError> {
    let managers = source.find::<Node>(By::Role(NodeRole::Manager))?;
    match managers
        .iter()
        .find(|it| swarmd_release(it) < Some(RELEASE_MIN))
    {
        Some(manager) => Err(Refusal::OldManager(node_display_name(manager)).into()),
        None => Ok(()),
    }
}

/// Adds a committed move to the history of each of its services.
fn record(control: &ControlService, tx: &mut Tx, moved: &ServiceMove) -> ControlResult<()> {
    for name in BTreeSet::from_iter(moved.replicas.iter().map(|it| &it.service)) {
        if let Some(service) = tx.find::<Service>(By::Name(name.clone()))?.pop() {
            let summary = format!("moved from {} to {}", moved.source_name, moved.target_name);
            let actor = control.author().actor;
            history::record_operation(tx, &AnyObject::Service(service), summary, actor)?;
        }
    }
    Ok(())
}

impl From<MoveError> for ControlError {
    fn from(error: MoveError) -> ControlError {
        match error {
            MoveError::Store(error) => error.into(),
            // After a change of leader, the nodes need some seconds to connect, so the client retries.
            MoveError::Refused(refusal) if matches!(*refusal, Refusal::NotConnected(_)) => {
                ControlError::Throttled(refusal.to_string())
            }
            MoveError::Refused(refusal) => ControlError::FailedPrecondition(refusal.to_string()),
        }
    }
}
