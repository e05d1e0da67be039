//! The requests that end the wait for [volumes whose data is unconfirmed](awaited).

use std::ops::ControlFlow;

use crate::api::admin::awaited_volume::State;
use crate::api::admin::{
    AcceptVolumesRequest, AwaitedVolume, CheckVolumesRequest, CheckVolumesResponse, VolumeCheck,
};
use crate::api::pair;
use crate::api::types::Node;
use crate::services::model::volumes::awaited;
use crate::services::rpc::control::ControlService;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{Query, ReadTx, Source as _, Tx};

/// Maximum number of volumes in one message, all of which change in one transaction.
const VOLUMES_MAX: usize = 100;

fn check_count(count: usize) -> ControlResult<()> {
    if count > VOLUMES_MAX {
        return Err(ControlError::invalid(format!(
            "cannot change {count} volumes at once; name at most {VOLUMES_MAX}"
        )));
    }
    Ok(())
}

/// Has the volumes checked again or, with `allow_empty`, ends their wait.
pub(crate) fn accept(tx: &mut Tx, request: &AcceptVolumesRequest) -> ControlResult<()> {
    check_count(request.names.len())?;

    let mut volumes = Vec::new();
    for name in &request.names {
        let found = tx.find_records(Query::awaited_named(name))?;
        if found.is_empty() {
            return Err(ControlError::precondition(format!(
                "cannot accept volume {name}: the cluster is not waiting for it; see `swarmctl \
                 doctor`"
            )));
        }
        volumes.extend(found.into_iter().map(|stored| stored.record));
    }

    for mut volume in volumes {
        if request.allow_empty {
            awaited::end(tx, &volume.node_id, &volume.name)?;
        } else {
            volume.set_state(State::Copied);
            tx.put_record(&volume, volume.key())?;
        }
    }
    Ok(())
}

/// Stores what a host has found, and returns the volumes that it should look at next.
pub(crate) async fn check(
    control: &ControlService,
    request: CheckVolumesRequest,
) -> ControlResult<CheckVolumesResponse> {
    let CheckVolumesRequest { node_id, results } = request;
    check_count(results.len())?;
    if !results.is_empty() {
        let store = move |tx: &mut Tx| results.into_iter().try_for_each(|it| store_result(tx, it));
        control.update(store).await?;
    }
    let found = control.list(move |view| find_due(view, &node_id)).await?;
    let (response, obsolete) = found.into_inner();
    for volume in obsolete {
        let end = control.update(move |tx| Ok(awaited::end(tx, &volume.node_id, &volume.name)?));
        end.await?;
    }
    Ok(response)
}

fn store_result(tx: &mut Tx, result: VolumeCheck) -> ControlResult<()> {
    let mut volume = result.volume.unwrap_or_default();
    // An operator may have accepted the volume while the host was looking.
    if tx.get_record::<AwaitedVolume>(volume.key())?.as_ref() != Some(&volume) {
        return Ok(());
    }
    if result.has_data {
        return Ok(awaited::end(tx, &volume.node_id, &volume.name)?);
    }
    volume.set_state(State::Missing);
    volume.path = result.path;
    Ok(tx.put_record(&volume, volume.key())?)
}

/// Returns the answer for the host of `node_id`, and the records that no host will ever check.
///
/// If the backup of manager a is restored on manager b's host, it pairs with b's Engine. No host
/// has then taken the place of a's Engine, so the ordinary rules apply to that Engine's volumes.
fn find_due(
    view: &ReadTx,
    node_id: &str,
) -> ControlResult<(CheckVolumesResponse, Vec<AwaitedVolume>)> {
    let mut response = CheckVolumesResponse::default();
    view.try_each_record(Query::awaited_on(node_id), |_| {
        response.is_any_awaited = true;
        Ok(ControlFlow::Break(()))
    })?;

    let mut obsolete = Vec::new();
    view.try_each_record(Query::due_for_check(), |stored| {
        let volume = stored.record;
        if volume.node_id == node_id {
            response.due.push(volume);
        } else if volume.state() == State::Unchecked
            && let Some(node) = view.get::<Node>(&volume.node_id)?
            && pair::swarmd_id(&node).is_none()
        {
            obsolete.push(volume);
        }
        if response.due.len() == VOLUMES_MAX {
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((response, obsolete))
}
