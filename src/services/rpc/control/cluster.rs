//! Cluster RPCs, including rotation of the join tokens, the unlock key and the root CA.
//!
//! A root CA change is computed before the transaction, because it may need to contact an external
//! CA. If the root changes in between, the transaction fails the check of the request's version.
//!
//! The managers write to the cluster object too, as when they rotate the network keys. That must not
//! make an update fail, so it is enough that the client has read the current spec.

use std::sync::Arc;

use prost::Message as _;
use tonic::{Request, Response};

use super::error::{ControlError, ControlResult};
use super::list::filter::{NameFilters, first_or_all, labels_match};
use super::list::{Emit, Scan};
use super::lookup::load_root_ca;
use super::node::removed::purge_expired_revocations;
use super::validate::cluster::check_spec;
use super::validate::size;
use super::{
    ControlService, METADATA_ABORT_ROTATION, METADATA_FORCE, fetch, present, required, set_version,
};
use crate::api::admin::CaHistory;
use crate::api::labels::AFFINITY_LABEL;
use crate::api::network::{DEFAULT_ADDRESS_POOL, DEFAULT_SUBNET_SIZE, DEFAULT_VXLAN_PORT};
use crate::api::types::*;
use crate::identity::enroll::token::JoinToken;
use crate::identity::keys::ca_key;
use crate::services::keys::autolock;
use crate::services::keys::root_key::{ca_keys_mut, without_signing_ca};
use crate::services::members::find_engine_manager;
use crate::services::model::cluster::{DEFAULT_HEARTBEAT_PERIOD, has_same_spec};
use crate::services::rpc::ca::change;
use crate::services::rpc::ca::progress::lacks_rotation_support;
use crate::storage::{By, ReadTx, Tx};

const NODES_IN_ERROR_MAX: usize = 10;

/// A validated request to update the cluster.
struct ClusterSpecUpdate {
    cluster_id: String,
    /// The version of the cluster that the client has read.
    version: Version,
    spec: ClusterSpec,
    rotation: KeyRotation,
    /// Whether to abort the running rotation of the root CA.
    abort: bool,
    /// Whether to start a rotation of the root CA even if some Engines are too old for it.
    force: bool,
}

impl ControlService {
    pub(super) async fn get_cluster(
        &self,
        request: GetClusterRequest,
    ) -> ControlResult<Response<GetClusterResponse>> {
        let id = required(&request.cluster_id)?;
        self.read(|tx| {
            let cluster = Some(redacted(&fetch(tx, id)?));
            Ok(GetClusterResponse { cluster })
        })
        .await
    }

    /// Replaces the cluster's spec.
    pub(super) async fn update_cluster(
        &self,
        request: Request<UpdateClusterRequest>,
    ) -> ControlResult<Response<UpdateClusterResponse>> {
        let abort = request.metadata().contains_key(METADATA_ABORT_ROTATION);
        let force = request.metadata().contains_key(METADATA_FORCE);
        let request = request.into_inner();
        required(&request.cluster_id)?;
        let version = present(request.cluster_version)?;
        let spec = present(request.spec)?;
        check_spec(&spec)?;

        let update = ClusterSpecUpdate {
            cluster_id: request.cluster_id,
            version,
            spec,
            rotation: request.rotation.unwrap_or_default(),
            abort,
            force,
        };
        let control = self.clone();
        let write = async move { control.plan_and_write_cluster(update).await };

        let cluster = Some(redacted(&*self.write(write).await?));
        Ok(Response::new(UpdateClusterResponse { cluster }))
    }

    /// Carries out an update. Planning a change of the root CA is asynchronous, so it happens
    /// between two transactions: one reads the cluster, and the other rechecks and writes it.
    async fn plan_and_write_cluster(
        &self,
        update: ClusterSpecUpdate,
    ) -> ControlResult<Arc<Cluster>> {
        // Read in a write transaction, which also sees proposed but unapplied changes.
        let (current, has_read_spec) = self.store.update(|tx| update.read_current(tx)).await?;

        let [bytes, stored_bytes] = [&update.spec, current.spec()].map(ClusterSpec::encoded_len);
        size::check(
            "the cluster spec",
            bytes,
            stored_bytes,
            size::SPEC_BYTES_MAX,
        )?;

        // Fail early if the stored root is invalid.
        load_root_ca(&current)?;

        // Plan a new root only if the client has seen the current spec. A stale request fails the
        // version check in `apply` anyway.
        let new_root = if has_read_spec && !update.abort {
            change::plan_root_change(&current, update.spec.ca_config(), &self.security).await?
        } else {
            None
        };

        self.transact(|tx| update.apply(tx, &current, new_root))
            .await
    }
}

impl ClusterSpecUpdate {
    /// Returns the stored cluster, and whether the client has read its current spec.
    fn read_current(&self, tx: &Tx) -> ControlResult<(Cluster, bool)> {
        let cluster = fetch::<Cluster>(tx, &self.cluster_id)?;
        let has_read_spec = has_same_spec(tx, &cluster, self.version.index)?;
        Ok((cluster, has_read_spec))
    }

    /// Writes the update. `planned_from` is the cluster as it was when `new_root` was planned.
    fn apply(
        self,
        tx: &mut Tx,
        planned_from: &Cluster,
        new_root: Option<RootCa>,
    ) -> ControlResult<Arc<Cluster>> {
        if starts_rotation(planned_from, new_root.as_ref()) && !self.force {
            reject_if_engines_too_old(tx)?;
        }

        // Require the exact version that the client has read only if the spec or the root has
        // changed since. For example, the rotation that it wants to abort may have finished.
        let mut cluster = fetch::<Cluster>(tx, &self.cluster_id)?;
        let is_root_outdated = (new_root.is_some() && cluster.root_ca != planned_from.root_ca)
            || (self.abort && cluster.root_ca().root_rotation.is_none());
        if is_root_outdated || !has_same_spec(tx, &cluster, self.version.index)? {
            set_version(&mut cluster, self.version);
        }

        // Apply the planned root, but keep the join tokens, which may have been rotated
        // since the plan was made.
        if let Some(mut root) = new_root {
            check_key_encryption(tx, root.clone())?;
            root.join_tokens = cluster.root_ca().join_tokens.clone();
            cluster.root_ca = Some(root);
        }
        if self.abort {
            abort_rotation(&mut cluster, self.spec.ca_config().force_rotate);
        }

        // Store the spec, and rotate the join tokens and the unlock key as requested.
        let spec = self.spec;
        warn_if_heartbeat_reset(&cluster, &spec);
        warn_if_snapshots_requested(&cluster, &spec);
        cluster.spec = Some(with_volume_affinity(without_signing_ca(spec), &cluster));
        purge_expired_revocations(tx, &mut cluster)?;
        rotate_requested_tokens(tx, &mut cluster, &self.rotation)?;
        autolock::update_unlock_key(&mut cluster, self.rotation.manager_unlock_key)
            .map_err(ControlError::internal)?;
        Ok(tx.update(cluster)?)
    }
}

impl Scan for ListClustersRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Cluster>,
    ) -> ControlResult<()> {
        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        for cluster in tx.find::<Cluster>(first_or_all(names.selectors()))? {
            let Annotations { name, labels, .. } = cluster.spec().annotations();
            if names.all_match(&cluster.id, name) && labels_match(&filters.labels, labels) {
                emit(redacted(&cluster))?;
            }
        }
        Ok(())
    }
}

/// Keeps the cluster's volume affinity if `spec` has none. A client that does not know the label
/// would otherwise switch every database from `require` to `prefer`.
fn with_volume_affinity(mut spec: ClusterSpec, cluster: &Cluster) -> ClusterSpec {
    if let Some(value) = cluster.spec().annotations().labels.get(AFFINITY_LABEL) {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels
            .entry(AFFINITY_LABEL.to_owned())
            .or_insert_with(|| value.clone());
    }
    spec
}

/// Warns if `spec` resets a custom heartbeat period to the default, for example by omitting it.
fn warn_if_heartbeat_reset(cluster: &Cluster, spec: &ClusterSpec) {
    let custom_period = |spec: &ClusterSpec| {
        let period = crate::api::time::to_std(spec.dispatcher().heartbeat_period.as_ref()?)?;
        (!period.is_zero() && period != DEFAULT_HEARTBEAT_PERIOD).then_some(period)
    };
    if let (Some(previous), None) = (custom_period(cluster.spec()), custom_period(spec)) {
        tracing::warn!(?previous, "cluster update resets the heartbeat period");
    }
}

/// Warns if `spec` asks to keep another number of old snapshots. The setting is only stored.
fn warn_if_snapshots_requested(cluster: &Cluster, spec: &ClusterSpec) {
    let count = spec.raft().keep_old_snapshots;
    if count != 0 && count != cluster.spec().raft().keep_old_snapshots {
        tracing::warn!(
            count,
            "KeepOldSnapshots has no effect; use swarmd --backup-dir instead"
        );
    }
}

/// Returns whether `new_root` starts a root CA rotation that is not already in progress.
fn starts_rotation(cluster: &Cluster, new_root: Option<&RootCa>) -> bool {
    let target_cert = |root: &RootCa| Some(root.root_rotation.as_ref()?.ca_cert.clone());
    let target = new_root.and_then(target_cert);
    target.is_some() && target != target_cert(cluster.root_ca())
}

/// Fails if a node runs a Docker Engine that predates root CA rotation.
fn reject_if_engines_too_old(tx: &Tx) -> ControlResult<()> {
    let mut old_nodes = tx.find::<Node>(By::All)?;
    old_nodes.retain(|node| lacks_rotation_support(node));
    if old_nodes.is_empty() {
        return Ok(());
    }

    let mut names: Vec<String> = old_nodes
        .iter()
        .take(NODES_IN_ERROR_MAX)
        .map(|node| {
            let description = node.description();
            let engine = &description.engine().engine_version;
            format!("{} ({}, engine {engine})", description.hostname, node.id)
        })
        .collect();
    if old_nodes.len() > NODES_IN_ERROR_MAX {
        names.push(format!("{} more", old_nodes.len() - NODES_IN_ERROR_MAX));
    }
    Err(ControlError::precondition(format!(
        "cannot rotate the root CA: {} nodes run an Engine that is too old and would be \
         disconnected: {}; upgrade or remove them, or use `swarmctl ca rotate --force`",
        old_nodes.len(),
        names.join(", ")
    )))
}

/// Rejects encrypted CA keys while a Docker Engine is a manager. If it became the leader, it could
/// not sign certificates with them.
fn check_key_encryption(tx: &Tx, mut root: RootCa) -> ControlResult<()> {
    if ca_keys_mut(&mut root).any(|key| ca_key::is_encrypted(key))
        && let Some(id) = find_engine_manager(&tx.find(By::Role(NodeRole::Manager))?)
    {
        return Err(ControlError::precondition(format!(
            "cannot change the root CA: manager {id} is a Docker Engine, which cannot sign with \
             an encrypted key; finish the migration first"
        )));
    }
    Ok(())
}

/// Cancels a root rotation. Nodes with a certificate from the new root remain trusted, because
/// their chain includes the cross-signed certificate. The spec's `force_rotate` counter is recorded
/// as handled, so that it does not start another rotation.
fn abort_rotation(cluster: &mut Cluster, force_rotate: u64) {
    let stored = cluster.root_ca.get_or_insert_default();
    stored.root_rotation = None;
    stored.last_forced_rotation = force_rotate;
}

fn rotate_requested_tokens(
    tx: &mut Tx,
    cluster: &mut Cluster,
    rotation: &KeyRotation,
) -> ControlResult<()> {
    let root_ca = load_root_ca(cluster)?;
    let stored = cluster.root_ca.get_or_insert_default();
    let tokens = stored.join_tokens.get_or_insert_default();
    for (requested, token) in [
        (rotation.worker_join_token, &mut tokens.worker),
        (rotation.manager_join_token, &mut tokens.manager),
    ] {
        if requested {
            CaHistory::record_rotated_token(tx, token)?;
            let new = JoinToken::generate(root_ca.digest(), cluster.fips);
            *token = new.map_err(ControlError::internal)?.as_str().to_owned();
        }
    }
    Ok(())
}

/// Returns a copy with the network defaults filled in and no secrets other than the join tokens.
/// The signing certificate is omitted along with its key. Otherwise a client that wrote the spec
/// back would appear to request a root without a key.
fn redacted(cluster: &Cluster) -> Cluster {
    let spec = cluster.spec.clone().map(without_signing_ca);
    let root_ca = cluster.root_ca.clone().map(|mut root_ca| {
        ca_keys_mut(&mut root_ca).for_each(Vec::clear);
        root_ca
    });

    let mut redacted = Cluster {
        id: cluster.id.clone(),
        meta: cluster.meta,
        spec,
        root_ca,
        blacklisted_certificates: cluster.blacklisted_certificates.clone(),
        default_address_pool: cluster.default_address_pool.clone(),
        subnet_size: cluster.subnet_size,
        vxlanudp_port: cluster.vxlanudp_port,
        ..Default::default()
    };

    if redacted.default_address_pool.is_empty() {
        redacted.default_address_pool = vec![DEFAULT_ADDRESS_POOL.to_string()];
        redacted.subnet_size = DEFAULT_SUBNET_SIZE;
    }
    if redacted.vxlanudp_port == 0 {
        redacted.vxlanudp_port = DEFAULT_VXLAN_PORT;
    }
    redacted
}
