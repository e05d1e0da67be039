//! The `swarmmanager.v1.Nodes` service: removed nodes, certificate renewal, Engine pairing and the
//! records of local volumes.
//!
//! A removed node's certificate is revoked until it expires. The cluster's revocation list holds
//! only the expiry, so each entry has a [`StoredRemovedNode`] record with the time of the removal,
//! the node that requested it, and the data needed to restore the removed node.
//!
//! Each entry in that list rewrites the whole cluster object, so the list is kept short. Once it is
//! full, a revocation *overflows*: it is stored only in the record. Docker Engine managers do not
//! enforce such a revocation, so the list may be much longer while one is a manager, and a revert
//! [copies the overflowed revocations](list_for_engines) into it before it promotes any.

use prost::Message as _;
use prost_types::Timestamp;
use tonic::{Request, Response, Status};

use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::*;
use crate::api::naming::{is_docker_engine, node_name};
use crate::api::types::issuance_status::State as Issuance;
use crate::api::types::node_spec::Membership;
use crate::api::types::node_status::State;
use crate::api::types::{
    BlacklistedCertificate, Certificate, Cluster, IssuanceStatus, Node, NodeDescription, NodeRole,
    NodeSpec, NodeStatus, RemoveNodeRequest,
};
use crate::api::{LISTED_REVOCATIONS_MAX, pair, time};
use crate::identity::pki::root_ca::DEFAULT_NODE_LIFETIME;
use crate::identity::{Caller, Clock};
use crate::runtime::blocking;
use crate::services::controllers::orphans;
use crate::services::model::{cluster, drain};
use crate::services::rpc::ca::history::certificate_not_after;
use crate::services::rpc::ca::rotation::request_renewal;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::services::rpc::control::lookup::{default_cluster, load_root_ca};
use crate::services::rpc::control::{ControlService, fetch, required};
use crate::storage::store::proposal::MAX_REQUEST_BYTES;
use crate::storage::{By, Query, ReadTx, Source, Store, StoreError, Tx};

/// Length up to which the cluster's revocation list grows while no Docker Engine is a manager.
pub(crate) const SHORT_LIST_MAX: usize = 100;
/// Size of the cluster object above which a removal does not rewrite it. The removal of a pair
/// writes it twice, beside both nodes.
const REWRITTEN_CLUSTER_BYTES_MAX: usize = 448 << 10;
/// The room that a removal needs in its log entry besides the cluster and the node.
const REMOVAL_OVERHEAD_BYTES: usize = 8 << 10;
/// Time for which a certificate stays revoked after it expires, to tolerate clock skew.
const REVOCATION_GRACE_SECONDS: i64 = 7 * 86_400;
/// Maximum number of revocations to purge per transaction.
const PURGED_REVOCATIONS_MAX: usize = 50;

/// A request to remove a node.
#[derive(Default)]
pub(crate) struct Removal {
    /// The requesting node's ID. Empty for an automatic removal.
    pub requested_by: String,
    pub unix_seconds: i64,
    /// Whether to remove the node even if it is ready.
    pub force: bool,
}

/// Revokes a node's certificates and records the removal.
pub(super) fn revoke(tx: &mut Tx, node: &Node, removal: &Removal) -> ControlResult<()> {
    let mut cluster = default_cluster(tx)?;
    let expiry = revocation_expiry(tx, &cluster, certificate_not_after(node))?;

    let managers = tx.find::<Node>(By::Role(NodeRole::Manager))?;
    let has_engine_manager = managers.iter().any(|manager| is_docker_engine(manager));
    let length_max = if has_engine_manager {
        LISTED_REVOCATIONS_MAX
    } else {
        SHORT_LIST_MAX
    };

    let mut overflows = true;
    if can_rewrite(tx, &cluster, node) {
        // Purge first, so that this node's revocation and removal record are both kept even if its
        // certificate expired long ago.
        let old_list = cluster.blacklisted_certificates.clone();
        purge_expired_revocations(tx, &mut cluster)?;

        let list = &mut cluster.blacklisted_certificates;
        overflows = list.len() >= length_max;
        if !overflows {
            let expiry = Some(expiry);
            list.insert(node.id.clone(), BlacklistedCertificate { expiry });
        }
        if *list != old_list {
            cluster::update_keeping_spec(tx, cluster)?;
        }
    }

    if overflows && has_engine_manager {
        tracing::warn!(
            node_id = node.id,
            "Engine managers will not enforce a revocation; rotate the root CA"
        );
    }

    let stored = StoredRemovedNode {
        info: Some(RemovedNode {
            node_id: node.id.clone(),
            name: node_name(node),
            engine_id: pair::engine_id(node).unwrap_or_default().to_owned(),
            removed_unix_seconds: removal.unix_seconds,
            removed_by: removal.requested_by.clone(),
            // Zero means that the revocation list has the expiry.
            certificate_expires_unix_seconds: if overflows { expiry.seconds } else { 0 },
        }),
        node: restorable_fields(node).encode_to_vec(),
    };
    Ok(tx.put_record(&stored, &node.id)?)
}

/// Returns true if the log entry that removes `node` has room for the cluster object. It may lack
/// that if an earlier version, or Docker's manager, has accepted very large labels.
fn can_rewrite(tx: &Tx, cluster: &Cluster, node: &Node) -> bool {
    let bytes = cluster.encoded_len();
    // The removal record has a second copy of the node's spec.
    let node_bytes = node.encoded_len() + node.spec().encoded_len();
    bytes <= REWRITTEN_CLUSTER_BYTES_MAX
        && tx.request_bytes() + bytes + node_bytes + REMOVAL_OVERHEAD_BYTES <= MAX_REQUEST_BYTES
}

/// Copies the overflowed revocations into the cluster's list, where Docker Engine managers look for
/// them, as far as it has room. Their records stay as they are, so this is one write.
pub(crate) fn list_for_engines(tx: &mut Tx) -> ControlResult<()> {
    let overflowed = list_overflowed_revocations(&*tx)?;
    if overflowed.is_empty() {
        return Ok(());
    }

    let mut cluster = default_cluster(tx)?;
    let list = &mut cluster.blacklisted_certificates;
    let old_length = list.len();
    for node in overflowed {
        if list.len() < LISTED_REVOCATIONS_MAX {
            let seconds = node.certificate_expires_unix_seconds;
            let expiry = Some(Timestamp { seconds, nanos: 0 });
            list.insert(node.node_id, BlacklistedCertificate { expiry });
        }
    }
    if list.len() > old_length {
        cluster::update_keeping_spec(tx, cluster)?;
    }
    Ok(())
}

/// Returns the time by which all certificates of a node have expired, including replaced ones.
/// `current` is the expiry of the current certificate in Unix seconds; if it is `None`, the
/// certificate is assumed to have been issued just now.
fn revocation_expiry(tx: &Tx, cluster: &Cluster, current: Option<i64>) -> ControlResult<Timestamp> {
    let current = current.unwrap_or_else(|| {
        let lifetime = time::to_std_or_zero(cluster.spec().ca_config().node_cert_expiry.as_ref());
        let lifetime_secs = lifetime.max(DEFAULT_NODE_LIFETIME).as_secs();
        time::now().seconds.saturating_add_unsigned(lifetime_secs)
    });
    let history = tx.record_or_default::<CaHistory>(())?;
    let seconds = current.max(history.latest_replaced_expiry);
    Ok(Timestamp { seconds, nanos: 0 })
}

/// Deletes up to [`PURGED_REVOCATIONS_MAX`] revocations that are past their grace period from the
/// cluster's list, with their removal records. Revocations without an expiry are given one.
pub(crate) fn purge_expired_revocations(tx: &mut Tx, cluster: &mut Cluster) -> ControlResult<()> {
    // A revocation written by an older `swarmd` has no expiry if the certificate was unknown.
    let fallback_expiry = revocation_expiry(tx, cluster, None)?;
    let expiry_cutoff = time::now().seconds - REVOCATION_GRACE_SECONDS;
    let revocations = &mut cluster.blacklisted_certificates;
    for revocation in revocations.values_mut() {
        revocation.expiry.get_or_insert(fallback_expiry);
    }
    let expired = revocations.extract_if(.., |_, entry| {
        entry.expiry.is_some_and(|at| at.seconds <= expiry_cutoff)
    });
    for (id, _) in expired.take(PURGED_REVOCATIONS_MAX) {
        tx.delete_record::<StoredRemovedNode>(&id)?;
    }
    Ok(())
}

/// Returns the removed node in a record, if its revocation overflowed.
fn if_overflowed(stored: StoredRemovedNode) -> Option<RemovedNode> {
    let info = stored.info?;
    (info.certificate_expires_unix_seconds != 0).then_some(info)
}

/// Returns a predicate that tests whether a node is revoked. The predicate runs for every request.
///
/// A read error yields `UNAVAILABLE`, because the node would treat a denial as final.
pub(crate) fn removed_node_predicate(
    store: &Store,
) -> impl Fn(&str) -> Result<bool, Status> + Send + Sync + use<> {
    let store = store.clone();
    move |node_id| {
        store
            .view(|view| is_revoked(view, node_id))
            .map_err(|error| {
                Status::unavailable(format!("cannot check certificate revocation: {error}"))
            })
    }
}

fn is_revoked(view: &ReadTx, node_id: &str) -> Result<bool, StoreError> {
    if if_overflowed(view.record_or_default(node_id)?).is_some() {
        return Ok(true);
    }
    let cluster = cluster::default_cluster(view)?;
    Ok(cluster.is_some_and(|cluster| cluster.blacklisted_certificates.contains_key(node_id)))
}

fn list_overflowed_revocations(source: &impl Source) -> Result<Vec<RemovedNode>, StoreError> {
    let mut nodes = Vec::new();
    source.each_record(Query::all(), |it| nodes.extend(if_overflowed(it.record)))?;
    Ok(nodes)
}

/// Deletes the overflowed revocations that are past their grace period at `now`.
pub(super) async fn purge_expired_overflowed(store: &Store, now: Timestamp) -> ControlResult<()> {
    let is_expired = |node: &RemovedNode| {
        node.certificate_expires_unix_seconds <= now.seconds - REVOCATION_GRACE_SECONDS
    };
    let store_handle = store.clone();
    let nodes = blocking(move || store_handle.view(list_overflowed_revocations)).await?;

    let mut batch = store.batch();
    for node in nodes.into_iter().filter(is_expired) {
        let purge = |tx: &mut Tx| -> Result<(), StoreError> {
            // The node may have been restored and removed again since the scan.
            let current = tx.get_record::<StoredRemovedNode>(&node.node_id)?;
            if current.and_then(if_overflowed).as_ref() == Some(&node) {
                tx.delete_record::<StoredRemovedNode>(&node.node_id)?;
            }
            Ok(())
        };
        batch.update(purge).await?;
    }
    Ok(batch.commit().await?)
}

/// Returns the fields that are needed to restore a node.
fn restorable_fields(node: &Node) -> Node {
    let certificate = node.certificate.as_ref();
    // Keep only an issued certificate: a pending signing request is not resumed after a restore.
    let certificate = certificate.filter(|certificate| !certificate.certificate.is_empty());
    let certificate = certificate.map(|issued| Certificate {
        csr: Vec::new(),
        status: Some(IssuanceStatus {
            state: Issuance::Issued as i32,
            ..Default::default()
        }),
        ..issued.clone()
    });

    Node {
        id: node.id.clone(),
        spec: node.spec.clone(),
        certificate,
        description: node.description.as_ref().map(|full| NodeDescription {
            hostname: full.hostname.clone(),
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
        let request = request.into_inner();
        required(&request.engine_id)?;
        let (engine_id, daemon_id) = (request.engine_id.clone(), request.daemon_id.clone());
        let create = move |tx: &mut Tx| {
            super::pairs::create(tx, &manager_id, &request)?;
            super::pairs::former_node(tx, &request)
        };
        if let Some(former_id) = self.update(create).await? {
            // In the other order, a task with the affinity `prefer` would leave its data.
            super::volumes::inherit(self, former_id.clone(), engine_id.clone()).await?;
            let retire = move |tx: &mut Tx| {
                super::pairs::retire(tx, &former_id)?;
                super::pairs::record_daemon(tx, &engine_id, &daemon_id)
            };
            self.update(retire).await?;
        }
        Ok(Response::new(PairEngineResponse {}))
    }

    async fn replace_engine(
        &self,
        request: Request<ReplaceEngineRequest>,
    ) -> Result<Response<ReplaceEngineResponse>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.into_inner();
        let replace = move |tx: &mut Tx| super::pairs::replace_engine(tx, &caller, &request);
        let token = self.update(replace).await?;
        tracing::info!(target: "audit", "replacing the Engine of the restored host");
        Ok(Response::new(ReplaceEngineResponse { token }))
    }

    async fn withdraw_node(
        &self,
        request: Request<WithdrawNodeRequest>,
    ) -> Result<Response<WithdrawNodeResponse>, Status> {
        let control = self.acting_for(&request)?;
        let node_id = Caller::of(&request)?.node_id;
        let mut removal = Request::new(RemoveNodeRequest {
            node_id,
            force: true,
        });
        // The metadata is left behind, because it could extend the removal to a paired node.
        *removal.extensions_mut() = request.into_parts().1;
        control.finish("withdraw_node", control.remove_node(removal).await)?;
        Ok(Response::new(WithdrawNodeResponse {}))
    }

    async fn renew_node_certificate(
        &self,
        request: Request<RenewNodeCertificateRequest>,
    ) -> Result<Response<RenewNodeCertificateResponse>, Status> {
        let control = self.acting_for(&request)?;
        let id = request.into_inner().node_id;
        required(&id)?;
        let renew = move |tx: &mut Tx| {
            let node = fetch::<Node>(tx, &id)?;
            Ok(request_renewal(tx, &node)?)
        };
        control.finish("renew_node_certificate", control.update(renew).await)?;
        Ok(Response::new(RenewNodeCertificateResponse {}))
    }

    async fn list_removed_nodes(
        &self,
        _request: Request<ListRemovedNodesRequest>,
    ) -> Result<Response<ListRemovedNodesResponse>, Status> {
        let cluster_id = self.security.current().cluster_id().to_owned();
        let response = self.list(move |tx| {
            let cluster = tx.get::<Cluster>(&cluster_id)?.unwrap_or_default();
            let mut nodes = list_overflowed_revocations(tx)?;
            nodes.retain(|node| !cluster.blacklisted_certificates.contains_key(&node.node_id));
            for (id, revocation) in &cluster.blacklisted_certificates {
                nodes.push(describe(id, revocation, tx.get_record(id.as_str())?));
            }
            nodes.sort_by_cached_key(|node| (node.removed_unix_seconds, node.node_id.clone()));
            nodes.reverse();
            Ok(ListRemovedNodesResponse { nodes })
        });
        Ok(response.await?)
    }

    async fn restore_node(
        &self,
        request: Request<RestoreNodeRequest>,
    ) -> Result<Response<RestoreNodeResponse>, Status> {
        let control = self.acting_for(&request)?;
        let id = request.into_inner().node_id;
        required(&id)?;
        let clock = self.security.clock().clone();
        let restore = move |tx: &mut Tx| restore(tx, &id, &clock);
        let node = control.finish("restore_node", control.update(restore).await)?;
        tracing::info!(node_id = node.node_id, "restored removed node");
        Ok(Response::new(RestoreNodeResponse { node: Some(node) }))
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<DrainNodeResponse>, Status> {
        let control = self.acting_for(&request)?;
        let result = super::drains::drain_node(&control, request.into_inner()).await;
        control.finish("drain_node", result.map(Response::new))
    }

    async fn get_drain(
        &self,
        request: Request<GetDrainRequest>,
    ) -> Result<Response<DrainStatus>, Status> {
        let id = required(&request.get_ref().node_id)?;
        let read = |view: &ReadTx| {
            let status = drain::status::get(view, id)?;
            status.ok_or_else(|| ControlError::not_found("drain of node", id))
        };
        Ok(self.read(read).await?)
    }

    async fn list_local_volumes(
        &self,
        request: Request<ListLocalVolumesRequest>,
    ) -> Result<Response<ListLocalVolumesResponse>, Status> {
        let names = request.into_inner().names;
        Ok(self.list(|tx| super::volumes::list(tx, names)).await?)
    }

    async fn release_volume(
        &self,
        request: Request<ReleaseVolumeRequest>,
    ) -> Result<Response<ReleaseVolumeResponse>, Status> {
        let control = self.acting_for(&request)?;
        let result = super::volumes::release(&control, request.into_inner()).await;
        control.finish("release_volume", result.map(Response::new))
    }

    async fn forget_volume(
        &self,
        request: Request<ForgetVolumeRequest>,
    ) -> Result<Response<ForgetVolumeResponse>, Status> {
        super::volumes::forget(self, request.into_inner()).await?;
        Ok(Response::new(ForgetVolumeResponse {}))
    }

    async fn plan_move(
        &self,
        request: Request<PlanMoveRequest>,
    ) -> Result<Response<PlanMoveResponse>, Status> {
        let response = super::moves::plan(self, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn step_move(
        &self,
        request: Request<StepMoveRequest>,
    ) -> Result<Response<StepMoveResponse>, Status> {
        let control = self.acting_for(&request)?;
        let result = super::moves::step(&control, request.into_inner()).await;
        control.finish("step_move", result.map(Response::new))
    }

    async fn transfer_volumes(
        &self,
        request: Request<TransferVolumesRequest>,
    ) -> Result<Response<TransferVolumesResponse>, Status> {
        let control = self.acting_for(&request)?;
        let result = super::volumes::transfer(&control, request.into_inner()).await;
        control.finish("transfer_volumes", result.map(Response::new))
    }
}

/// Combines a revocation with its removal record.
fn describe(
    id: &str,
    revocation: &BlacklistedCertificate,
    stored: Option<StoredRemovedNode>,
) -> RemovedNode {
    let info = stored.and_then(|stored| stored.info).unwrap_or_default();
    RemovedNode {
        node_id: id.to_owned(),
        certificate_expires_unix_seconds: revocation.expiry.map_or(0, |expiry| expiry.seconds),
        ..info
    }
}

/// Lifts a node's revocation and recreates the node as a worker that is down.
fn restore(tx: &mut Tx, id: &str, clock: &Clock) -> ControlResult<RemovedNode> {
    let mut cluster = default_cluster(tx)?;

    // The revocation is in the cluster object or, if that had no room for it, only in the removal
    // record.
    let stored = tx.get_record::<StoredRemovedNode>(id)?;
    let listed = cluster.blacklisted_certificates.remove(id);
    let removed = match &listed {
        Some(revocation) => Some(describe(id, revocation, stored.clone())),
        None => stored.clone().and_then(if_overflowed),
    };
    let removed = removed.ok_or_else(|| ControlError::not_found("removed node", id))?;

    // Rebuild the node from the copy that was saved at its removal, or from its ID alone if there
    // is none.
    let encoded = stored.as_ref().map(|stored| stored.node.as_slice());
    let mut node = Node::decode(encoded.unwrap_or_default()).unwrap_or_default();
    id.clone_into(&mut node.id);
    check_certificate(&node, &cluster, clock)?;

    let spec = node.spec.get_or_insert_with(|| NodeSpec {
        membership: Membership::Accepted as i32,
        ..Default::default()
    });
    // A former manager must be promoted again.
    spec.desired_role = NodeRole::Worker as i32;
    node.role = NodeRole::Worker as i32;
    node.status = Some(NodeStatus {
        state: State::Down as i32,
        message: "restored; waiting for the node to register".to_owned(),
        ..Default::default()
    });

    // A former pair is linked again, unless its Engine is gone or has another `swarmd` by now.
    pair::unlink(&mut node);
    if let Some(engine) = tx.get::<Node>(&removed.engine_id)?
        && pair::swarmd_id(&engine).is_none()
    {
        let mut engine = Node::clone(&engine);
        pair::link(&mut node, &mut engine);
        tx.update(engine)?;
    }

    if listed.is_some() {
        cluster::update_keeping_spec(tx, cluster)?;
    }
    tx.delete_record::<StoredRemovedNode>(id)?;
    tx.create(node)?;
    orphans::await_reports_again(tx, id)?;
    Ok(removed)
}

/// Fails if the node's certificate is no longer valid. Succeeds if none is stored.
fn check_certificate(node: &Node, cluster: &Cluster, clock: &Clock) -> ControlResult<()> {
    if certificate_not_after(node).is_none() {
        return Ok(());
    }
    let pem = node.certificate().certificate.as_slice();
    let verified = load_root_ca(cluster)?.verify(pem, clock.now());
    verified.map(drop).map_err(|error| {
        ControlError::FailedPrecondition(format!(
            "cannot restore node {}: its certificate is invalid ({error}); join it again \
             with a token",
            node.id
        ))
    })
}
