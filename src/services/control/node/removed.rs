//! Nodes that were removed, and nodes that are to renew their certificates: the service `swarmmanager.v1.Nodes`.
//!
//! The certificate of a removed node is refused until it has ended. The cluster object lists these nodes in a form that
//! has room for nothing but that end; who removed a node, when, and what is needed to take it back are a record beside it
//! ([`StoredRemovedNode`]), which comes and goes with the entry in the list.

use prost::Message as _;
use prost_types::Timestamp;
use tonic::{Request, Response, Status};

use super::default_cluster;
use crate::api::admin::nodes_server::{Nodes, NodesServer};
use crate::api::admin::*;
use crate::api::naming::node_name;
use crate::api::types::issuance_status::State as Issuance;
use crate::api::types::node_spec::Membership;
use crate::api::types::node_status::State;
use crate::api::types::{
    BlacklistedCertificate, Certificate, Cluster, IssuanceStatus, Node, NodeDescription, NodeRole,
    NodeSpec, NodeStatus, Resource,
};
use crate::identity::{Caller, Clock};
use crate::services::ca::history::certificate_not_after;
use crate::services::ca::rotation::request_renewal;
use crate::services::control::cluster::load_root_ca;
use crate::services::control::error::{ControlError, ControlResult};
use crate::services::control::{ControlService, required};
use crate::services::records::{self, Record};
use crate::storage::Tx;

impl Record for StoredRemovedNode {
    const KIND: &'static str = "swarmmanager.removed-node";
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.StoredRemovedNode";
    const DESCRIPTION: &'static str = "nodes that were removed, by whom, and how they were";
}

/// Who removes a node, and when.
pub(crate) struct Removal {
    pub by: String,
    pub unix_seconds: i64,
}

impl Removal {
    pub fn of<T>(request: &Request<T>, clock: &Clock) -> Removal {
        Removal {
            by: Caller::of(request).map_or_else(|_| String::new(), |caller| caller.node_id),
            unix_seconds: clock.unix_secs(),
        }
    }

    /// Nobody asked for it.
    pub fn by_the_cluster(now: Timestamp) -> Removal {
        Removal {
            by: String::new(),
            unix_seconds: now.seconds,
        }
    }
}

/// Records the removal of a node.
pub(crate) fn record(tx: &mut Tx, node: &Node, removal: &Removal) -> ControlResult<()> {
    let stored = StoredRemovedNode {
        info: Some(RemovedNode {
            node_id: node.id.clone(),
            name: node_name(node),
            removed_unix_seconds: removal.unix_seconds,
            removed_by: removal.by.clone(),
            // That of the list in the cluster object counts.
            certificate_expires_unix_seconds: 0,
        }),
        node: as_it_was(node).encode_to_vec(),
    };
    records::ensure_kind::<StoredRemovedNode>(tx)?;
    forget(tx, &node.id)?;
    tx.create(records::resource(&node.id, &stored))?;
    Ok(())
}

/// Drops the record of a removal, if there is one.
pub(crate) fn forget(tx: &mut Tx, node_id: &str) -> ControlResult<()> {
    Ok(records::delete::<StoredRemovedNode>(tx, node_id)?)
}

/// What a node needs to be itself again.
fn as_it_was(node: &Node) -> Node {
    let certificate = node.certificate.as_ref();
    // A request that was under way is not taken up again.
    let certificate = certificate.filter(|certificate| !certificate.certificate.is_empty());
    let certificate = certificate.map(|issued| Certificate {
        csr: Vec::new(),
        status: Some(IssuanceStatus {
            state: Issuance::Issued as i32,
            ..Default::default()
        }),
        ..issued.clone()
    });
    let hostname = node.description.as_ref().map(|seen| seen.hostname.clone());
    Node {
        id: node.id.clone(),
        spec: node.spec.clone(),
        certificate,
        description: hostname.map(|hostname| NodeDescription {
            hostname,
            ..Default::default()
        }),
        vxlanudp_port: node.vxlanudp_port,
        ..Default::default()
    }
}

#[tonic::async_trait]
impl Nodes for ControlService {
    async fn pair_engine(
        &self,
        request: Request<PairEngineRequest>,
    ) -> Result<Response<PairEngineResponse>, Status> {
        let manager_id = Caller::of(&request)?.node_id;
        let (request, store) = (request.into_inner(), self.store.clone());
        required(&request.engine_id)?;
        let create = move |tx: &mut Tx| super::pairs::create(tx, &manager_id, &request);
        self.write(async move { store.update(create).await })
            .await?;
        Ok(Response::new(PairEngineResponse {}))
    }

    async fn renew_node_certificate(
        &self,
        request: Request<RenewNodeCertificateRequest>,
    ) -> Result<Response<RenewNodeCertificateResponse>, Status> {
        let id = request.into_inner().node_id;
        required(&id)?;
        let store = self.store.clone();
        self.write(async move {
            let ask = |tx: &mut Tx| -> ControlResult<()> {
                match request_renewal(tx, &id)? {
                    true => Ok(()),
                    false => Err(ControlError::not_found("node", &id)),
                }
            };
            store.update(ask).await
        })
        .await?;
        Ok(Response::new(RenewNodeCertificateResponse {}))
    }

    async fn list_removed_nodes(
        &self,
        _request: Request<ListRemovedNodesRequest>,
    ) -> Result<Response<ListRemovedNodesResponse>, Status> {
        let cluster_id = self.security.current().cluster_id().to_owned();
        let listed = self.list(move |tx| {
            let cluster = tx.get::<Cluster>(&cluster_id)?.unwrap_or_default();
            let mut nodes = Vec::with_capacity(cluster.blacklisted_certificates.len());
            for (id, revoked) in &cluster.blacklisted_certificates {
                let resource = tx.get::<Resource>(id)?;
                let stored = resource.and_then(|resource| records::read(&resource));
                nodes.push(shown(id, revoked, stored));
            }
            nodes.sort_by(|a, b| order(b).cmp(&order(a)));
            Ok(ListRemovedNodesResponse { nodes })
        });
        Ok(listed.await?)
    }

    async fn restore_node(
        &self,
        request: Request<RestoreNodeRequest>,
    ) -> Result<Response<RestoreNodeResponse>, Status> {
        let id = request.into_inner().node_id;
        required(&id)?;
        let (store, clock) = (self.store.clone(), self.security.clock().clone());
        let restore = move |tx: &mut Tx| restore(tx, &id, &clock);
        let node = self
            .write(async move { store.update(restore).await })
            .await?;
        tracing::info!(
            node_id = node.node_id,
            "a node that was removed is taken back"
        );
        Ok(Response::new(RestoreNodeResponse { node: Some(node) }))
    }
}

impl ControlService {
    /// The gRPC service for what the swarm API does not offer for nodes.
    pub fn nodes_server(&self) -> NodesServer<ControlService> {
        NodesServer::new(self.clone())
    }
}

/// A removed node as people see it.
fn shown(
    id: &str,
    revoked: &BlacklistedCertificate,
    stored: Option<StoredRemovedNode>,
) -> RemovedNode {
    let info = stored.and_then(|stored| stored.info).unwrap_or_default();
    RemovedNode {
        node_id: id.to_owned(),
        certificate_expires_unix_seconds: revoked.expiry.map_or(0, |expiry| expiry.seconds),
        ..info
    }
}

fn order(node: &RemovedNode) -> (i64, &str) {
    (node.removed_unix_seconds, &node.node_id)
}

/// Takes a node off the list and stores it anew.
fn restore(tx: &mut Tx, id: &str, clock: &Clock) -> ControlResult<RemovedNode> {
    let mut cluster = default_cluster(tx)?;
    let revoked = cluster.blacklisted_certificates.remove(id);
    let revoked = revoked.ok_or_else(|| ControlError::not_found("removed node", id))?;
    let resource = tx.get::<Resource>(id)?;
    let stored: Option<StoredRemovedNode> = resource.and_then(|resource| records::read(&resource));
    let before = stored.as_ref().map(|stored| stored.node.as_slice());
    let mut node = Node::decode(before.unwrap_or_default()).unwrap_or_default();
    id.clone_into(&mut node.id);
    check_certificate(&node, &cluster, clock)?;
    let spec = node.spec.get_or_insert_with(|| NodeSpec {
        membership: Membership::Accepted as i32,
        ..Default::default()
    });
    // Whoever wants a manager promotes it.
    spec.desired_role = NodeRole::Worker as i32;
    node.role = NodeRole::Worker as i32;
    node.status = Some(NodeStatus {
        state: State::Down as i32,
        message: "taken back; it has not been heard of since".to_owned(),
        ..Default::default()
    });
    tx.update(cluster)?;
    forget(tx, id)?;
    tx.create(node)?;
    Ok(shown(id, &revoked, stored))
}

/// Fails if the node could not come back with the certificate that it has.
fn check_certificate(node: &Node, cluster: &Cluster, clock: &Clock) -> ControlResult<()> {
    if certificate_not_after(node).is_none() {
        return Ok(());
    }
    let pem = node.certificate.as_ref();
    let pem = pem.map_or(&[][..], |certificate| &certificate.certificate);
    let verified = load_root_ca(cluster)?.verify(pem, clock.now(), false);
    verified.map(drop).map_err(|error| {
        ControlError::FailedPrecondition(format!(
            "node {} cannot come back with the certificate that it has ({error}); let it join anew with a token",
            node.id
        ))
    })
}
