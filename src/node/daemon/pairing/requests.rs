//! The requests that a pairing makes to the managers.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, bail};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::decision::ManagerStatus;
use crate::api::admin::admin_client::AdminClient;
use crate::api::admin::nodes_client::NodesClient;
use crate::api::admin::{ReplaceEngineRequest, StatusRequest};
use crate::api::pair::{self, METADATA_ENGINE_TOKEN};
use crate::api::types::control_client::ControlClient;
use crate::api::types::node_ca_client::NodeCaClient;
use crate::api::types::node_spec::Availability;
use crate::api::types::{IssueNodeCertificateRequest, ListClustersRequest};
use crate::identity::SecurityConfig;
use crate::identity::keys::ca_key::Protection;
use crate::identity::tls::connect::connect_manager;
use crate::node::control::{RPC_TIMEOUT, get_node, update_node};
use crate::node::daemon::settings::Settings;

/// Returns whether a call failed because it reached no leader in time.
pub(super) fn lacks_leader(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unknown | Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled
    )
}

/// Directs tasks to this host's Engine while the leader is an Engine, which cannot record a pair.
/// If the Engine has just joined, sets its labels and availability. Otherwise drains `swarmd`.
pub(super) async fn redirect_tasks(
    manager: Channel,
    swarmd_id: &str,
    engine_id: &str,
    settings: &Settings,
) -> Result<(), Status> {
    let mut engine = get_node(&manager, engine_id).await?;
    let mut swarmd = get_node(&manager, swarmd_id).await?;

    if settings.pair.is_joining {
        let previous = match settings.pair.node_id() {
            Some(id) => match get_node(&manager, id).await {
                Err(status) if status.code() == Code::NotFound => None,
                result => Some(result?),
            },
            None => None,
        };
        let availability = settings.initial_availability.unwrap_or_default();
        pair::inherit_placement(&mut engine, previous.as_ref(), &swarmd, availability);
        update_node(&manager, engine).await?;
    } else if swarmd.spec().availability() != Availability::Drain {
        let spec = swarmd.spec.get_or_insert_default();
        spec.set_availability(Availability::Drain);
        update_node(&manager, swarmd).await?;
    }
    Ok(())
}

/// Returns the status of the local manager, unless it does not answer.
pub(super) async fn manager_status(manager: Channel) -> Option<ManagerStatus> {
    let mut admin = AdminClient::new(manager);
    let response = tokio::time::timeout(RPC_TIMEOUT, admin.status(StatusRequest {})).await;
    let status = response.ok()?.ok()?.into_inner();

    let protection = status.root_key.unwrap_or_default().protection;
    Some(ManagerStatus {
        is_paused: status.paused,
        is_ca_key_locked: status.is_leader && protection == Protection::Unknown.name(),
    })
}

/// Asks for the token with which an Engine takes over this host's node. Returns `None` unless this
/// manager has just restored a backup.
pub(super) async fn replacement_token(
    manager: Channel,
    local_addr: SocketAddr,
    advertised_ip: IpAddr,
) -> anyhow::Result<Option<String>> {
    let mut request = tonic::Request::new(ReplaceEngineRequest {
        local_addr: local_addr.to_string(),
        advertised_ip: advertised_ip.to_string(),
    });
    request.set_timeout(RPC_TIMEOUT);
    match NodesClient::new(manager).replace_engine(request).await {
        Ok(response) => Ok(Some(response.into_inner().token)),
        Err(status) => match status.code() {
            Code::FailedPrecondition | Code::Unimplemented => Ok(None),
            _ => bail!("{}", status.message()),
        },
    }
}

pub(super) async fn worker_token(manager: Channel) -> anyhow::Result<String> {
    let mut control = ControlClient::new(manager);
    let mut response = control
        .list_clusters(ListClustersRequest::default())
        .await?
        .into_inner();
    let tokens = response
        .clusters
        .pop()
        .and_then(|cluster| cluster.root_ca?.join_tokens);
    Ok(tokens.context("the cluster has no join tokens")?.worker)
}

/// Exchanges a worker token for one that also pairs the joining Engine with this node.
pub(super) async fn engine_token(
    security: &SecurityConfig,
    manager: &str,
    token: &str,
) -> anyhow::Result<String> {
    let mut request = tonic::Request::new(IssueNodeCertificateRequest {
        token: token.into(),
        ..Default::default()
    });
    request
        .metadata_mut()
        .insert(METADATA_ENGINE_TOKEN, 1.into());

    let mut ca = NodeCaClient::new(connect_manager(security, manager).await?);
    match ca.issue_node_certificate(request).await {
        Ok(response) => {
            let pairing_token = response.metadata().get(METADATA_ENGINE_TOKEN);
            Ok(pairing_token
                .context("the manager returned no token")?
                .to_str()?
                .into())
        }
        // SwarmKit managers take this for a certificate request without a CSR.
        Err(status) if status.code() == Code::InvalidArgument => Ok(token.into()),
        Err(status) => bail!("{}", status.message()),
    }
}
