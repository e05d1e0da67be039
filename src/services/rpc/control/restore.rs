//! The RPCs with which an operator ends the pause after a [restore].

use tonic::{Request, Response, Status};

use super::node::awaited_volumes;
use super::{ControlError, ControlResult, ControlService};
use crate::api::PREVIOUS_VERSION;
use crate::api::admin::restore_server::Restore;
use crate::api::admin::*;
use crate::api::naming::node_display_name;
use crate::api::types::Node;
use crate::services::model::{downgrade, restore};
use crate::storage::Tx;

#[tonic::async_trait]
impl Restore for ControlService {
    async fn get_restore_report(
        &self,
        _request: Request<GetRestoreReportRequest>,
    ) -> Result<Response<RestoreReport>, Status> {
        let mut report = self.list(|view| Ok(RestoreReport::read(view)?)).await?;
        report.get_mut().old_host_addr = self.old_hosts.running_at();
        let members = self.members.members().unwrap_or_default();
        if let Some(leader) = members.into_iter().find(|member| member.leader) {
            report.get_mut().leader_addr = leader.addr;
        }
        Ok(report)
    }

    async fn resume_cluster(
        &self,
        request: Request<ResumeClusterRequest>,
    ) -> Result<Response<ResumeClusterResponse>, Status> {
        let control = self.acting_for(&request)?;
        let old_host_addr = self.old_hosts.running_at();
        let ignores_old_host = request.get_ref().ignores_old_host;

        let resume = control.update(move |tx| {
            if restore::phase(&*tx)?.is_paused() {
                if !ignores_old_host && let Some(addr) = old_host_addr {
                    return Err(ControlError::precondition(format!(
                        "cannot resume: the old host still runs at {addr}, so its services would \
                         run twice; turn it off, wait a minute, and run `swarmctl cluster resume`"
                    )));
                }
                check_managers_rejoined(tx)?;
                restore::set_phase(tx, RestorePhase::Stopping)?;
            }
            Ok(())
        });
        control.finish("resume_cluster", resume.await)?;

        tracing::info!(target: "audit", user = control.actor.user, "resuming the cluster");
        Ok(Response::new(ResumeClusterResponse {}))
    }

    async fn remove_placeholders(
        &self,
        request: Request<RemovePlaceholdersRequest>,
    ) -> Result<Response<RemovePlaceholdersResponse>, Status> {
        let control = self.acting_for(&request)?;
        let nodes = control
            .list_for_write(|view| Ok(restore::nodes(view)?))
            .await?;

        let mut removed = 0;
        for node in nodes {
            let result = control.update(move |tx| remove_ended(tx, &node.node_id));
            removed += control.finish("remove_placeholders", result.await)?;
        }
        tracing::info!(target: "audit", user = control.actor.user, removed, "removed placeholders");
        Ok(Response::new(RemovePlaceholdersResponse { removed }))
    }

    async fn check_volumes(
        &self,
        request: Request<CheckVolumesRequest>,
    ) -> Result<Response<CheckVolumesResponse>, Status> {
        let response = awaited_volumes::check(self, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn accept_volumes(
        &self,
        request: Request<AcceptVolumesRequest>,
    ) -> Result<Response<AcceptVolumesResponse>, Status> {
        let control = self.acting_for(&request)?;
        let request = request.into_inner();
        let AcceptVolumesRequest { names, allow_empty } = request.clone();
        let accept = control.update(move |tx| awaited_volumes::accept(tx, &request));
        control.finish("accept_volumes", accept.await)?;

        let user = &control.actor.user;
        tracing::info!(target: "audit", user, ?names, allow_empty, "accepted volumes");
        Ok(Response::new(AcceptVolumesResponse {}))
    }

    async fn check_downgrade(
        &self,
        _request: Request<CheckDowngradeRequest>,
    ) -> Result<Response<CheckDowngradeResponse>, Status> {
        let response = self.list(|view| {
            Ok(CheckDowngradeResponse {
                release: PREVIOUS_VERSION.to_owned(),
                obstacles: downgrade::obstacles(view)?,
            })
        });
        Ok(response.await?)
    }
}

/// Fails while autolock keeps a running Engine from this cluster. That Engine would miss the new
/// network keys, and be marked down, so its replicas would start a second time on other nodes.
fn check_managers_rejoined(tx: &Tx) -> ControlResult<()> {
    for restored in restore::nodes(tx)? {
        if restored.awaits_its_manager()
            && let Some(node) = tx.get::<Node>(&restored.node_id)?
        {
            return Err(ControlError::precondition(format!(
                "cannot resume: node {} runs, but its manager has not rejoined, so its tasks would \
                 run twice; `swarmctl cluster resume --dry-run` shows how to rejoin or remove it",
                node_display_name(&node)
            )));
        }
    }
    Ok(())
}

/// Removes a node's placeholders that have ended, and returns their number.
fn remove_ended(tx: &mut Tx, node_id: &str) -> ControlResult<u64> {
    if restore::phase(&*tx)?.is_paused() {
        let message = format!("cannot remove the placeholders: {}", restore::PAUSED);
        return Err(ControlError::precondition(message));
    }

    let mut removed = 0;
    restore::edit_node(tx, node_id, |node| {
        removed = node.placeholders.len() - node.running_count();
        node.placeholders
            .retain(|_, placeholder| !placeholder.has_ended);
    })?;
    Ok(removed as u64)
}
