//! The cluster object: reading it without its secrets, changing it, rotating join tokens.
//!
//! What an update means for the root CA is decided before the transaction, because an authority outside of the
//! cluster may have to be reached for it; the version in the request makes sure that the cluster is still the one
//! that was looked at.

use std::sync::Arc;

use tonic::{Request, Response};

use super::error::{ControlError, ControlResult};
use super::filter::{NameFilters, first_of, labels_match};
use super::node::purge_expired_revocations;
use super::validate::cluster::check_spec;
use super::{
    ControlService, METADATA_ABORT_ROTATION, METADATA_FORCE, fetch_mut, present, required,
    set_version,
};
use crate::api::network::{DEFAULT_ADDRESS_POOL, DEFAULT_SUBNET_SIZE, DEFAULT_VXLAN_PORT};
use crate::api::time;
use crate::api::types::*;
use crate::identity::enroll::token::JoinToken;
use crate::identity::pki::root_ca::RootCa as LoadedRootCa;
use crate::services::ca::change;
use crate::services::ca::history::History;
use crate::services::ca::progress::lacks_rotation_support;
use crate::services::keys::autolock;
use crate::services::keys::root_key::keys_of;
use crate::storage::{By, StoreObject as _, Tx};

/// Name of the one cluster object.
pub(super) const DEFAULT_NAME: &str = "default";

/// Nodes that a refusal names.
const NAMED_MAX: usize = 10;

impl ControlService {
    pub(super) async fn get_cluster(
        &self,
        request: GetClusterRequest,
    ) -> ControlResult<Response<GetClusterResponse>> {
        let id = required(&request.cluster_id)?;
        self.read(|tx| {
            let cluster = tx.get::<Cluster>(id)?;
            let cluster = cluster.ok_or_else(|| ControlError::not_found("cluster", id))?;
            Ok(GetClusterResponse {
                cluster: Some(redacted(&cluster)),
            })
        })
        .await
    }

    pub(super) async fn list_clusters(
        &self,
        request: ListClustersRequest,
    ) -> ControlResult<Response<ListClustersResponse>> {
        let filters = request.filters.unwrap_or_default();
        let mut found = self.collector();
        self.list(move |tx| {
            let names =
                NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
            for cluster in tx.find::<Cluster>(first_of(names.selectors()))? {
                let annotations = cluster.spec.as_ref().and_then(|s| s.annotations.as_ref());
                let name = annotations.map_or("", |annotations| &annotations.name);
                if names.all_match(&cluster.id, name)
                    && labels_match(&filters.labels, annotations.map(|a| &a.labels))
                {
                    found.push(redacted(&cluster))?;
                }
            }
            Ok(ListClustersResponse {
                clusters: found.objects,
            })
        })
        .await
    }

    pub(super) async fn update_cluster(
        &self,
        request: Request<UpdateClusterRequest>,
    ) -> ControlResult<Response<UpdateClusterResponse>> {
        let aborts = request.metadata().contains_key(METADATA_ABORT_ROTATION);
        let insists = request.metadata().contains_key(METADATA_FORCE);
        let request = request.into_inner();
        required(&request.cluster_id)?;
        let version = present(request.cluster_version)?;
        let spec = present(request.spec)?;
        check_spec(&spec)?;
        let rotation = request.rotation.unwrap_or_default();
        let (store, security) = (self.store.clone(), self.security.clone());
        let cluster = self
            .write(async move {
                // Read where writes are decided, which may be ahead of what is applied.
                let look = |tx: &mut Tx| fetch_mut::<Cluster>(tx, "cluster", &request.cluster_id);
                let seen = store.update(look).await?;
                load_root_ca(&seen)?;
                let new_root = match seen.version() == version.index && !aborts {
                    true => change::plan_root_change(&seen, &ca_config(&spec), &security).await?,
                    false => None,
                };
                let begins = begins_rotation(&seen, new_root.as_ref()) && !insists;
                let update = |tx: &mut Tx| -> ControlResult<Arc<Cluster>> {
                    if begins {
                        check_engines(tx)?;
                    }
                    let mut cluster = fetch_mut::<Cluster>(tx, "cluster", &request.cluster_id)?;
                    set_version(&mut cluster, version);
                    replace_root(&mut cluster, new_root);
                    if aborts {
                        abort_rotation(&mut cluster, ca_config(&spec).force_rotate);
                    }
                    let root_ca = load_root_ca(&cluster)?;
                    cluster.spec = Some(without_signing_ca(spec));
                    purge_expired_revocations(tx, &mut cluster)?;
                    rotate_tokens(tx, &mut cluster, &root_ca, &rotation)?;
                    autolock::update(&mut cluster, rotation.manager_unlock_key)
                        .map_err(|error| ControlError::Internal(error.to_string()))?;
                    Ok(tx.update(cluster)?)
                };
                store.update(update).await
            })
            .await?;
        Ok(Response::new(UpdateClusterResponse {
            cluster: Some(redacted(&cluster)),
        }))
    }
}

fn ca_config(spec: &ClusterSpec) -> CaConfig {
    spec.ca_config.clone().unwrap_or_default()
}

/// The spec as it is stored: a root that came with it has become the cluster's own, and its key is not to be
/// kept a second time.
fn without_signing_ca(mut spec: ClusterSpec) -> ClusterSpec {
    if let Some(ca_config) = &mut spec.ca_config {
        ca_config.signing_ca_cert.clear();
        ca_config.signing_ca_key.clear();
    }
    spec
}

/// Whether the cluster goes over to a root that it was not on the way to.
fn begins_rotation(cluster: &Cluster, new_root: Option<&RootCa>) -> bool {
    let next = |root: &RootCa| Some(root.root_rotation.as_ref()?.ca_cert.clone());
    let wanted = new_root.and_then(next);
    wanted.is_some() && wanted != cluster.root_ca.as_ref().and_then(next)
}

/// Refuses a rotation that some nodes could not follow.
fn check_engines(tx: &Tx) -> ControlResult<()> {
    let nodes = tx.find::<Node>(By::All)?;
    let old: Vec<&Arc<Node>> = nodes
        .iter()
        .filter(|node| lacks_rotation_support(node))
        .collect();
    if old.is_empty() {
        return Ok(());
    }
    let name = |node: &&Arc<Node>| {
        let description = node.description.clone().unwrap_or_default();
        let engine = description.engine.unwrap_or_default().engine_version;
        format!("{} ({}, engine {engine})", description.hostname, node.id)
    };
    let mut names: Vec<String> = old.iter().take(NAMED_MAX).map(name).collect();
    if old.len() > NAMED_MAX {
        names.push(format!("{} more", old.len() - NAMED_MAX));
    }
    Err(ControlError::precondition(format!(
        "the engines of {} nodes are too old to go over to another root CA and would be cut off: {}; upgrade or \
         remove them, or go on without them with `swarmctl ca rotate --force`",
        old.len(),
        names.join(", ")
    )))
}

/// Puts another root object in place; join tokens stay.
fn replace_root(cluster: &mut Cluster, new_root: Option<RootCa>) {
    let Some(new_root) = new_root else {
        return;
    };
    let stored = cluster.root_ca.get_or_insert_default();
    let join_tokens = stored.join_tokens.take();
    *stored = RootCa {
        join_tokens,
        ..new_root
    };
}

/// The present root stays. Nodes that have gone over to the next one are still trusted: the present root vouches
/// for it in their certificates.
fn abort_rotation(cluster: &mut Cluster, force_rotate: u64) {
    let stored = cluster.root_ca.get_or_insert_default();
    stored.root_rotation = None;
    stored.last_forced_rotation = force_rotate;
}

pub(super) fn load_root_ca(cluster: &Cluster) -> ControlResult<LoadedRootCa> {
    let stored = cluster
        .root_ca
        .as_ref()
        .map_or(&[][..], |root_ca| &root_ca.ca_cert);
    LoadedRootCa::from_roots(stored, time::system()).map_err(|error| {
        ControlError::Internal(format!(
            "the cluster's root certificate cannot be loaded: {error}"
        ))
    })
}

fn rotate_tokens(
    tx: &mut Tx,
    cluster: &mut Cluster,
    root_ca: &LoadedRootCa,
    rotation: &KeyRotation,
) -> ControlResult<()> {
    let new_token = |is_fips| match JoinToken::generate(root_ca.digest(), is_fips) {
        Ok(token) => Ok(token.as_str().to_owned()),
        Err(error) => Err(ControlError::Internal(error.to_string())),
    };
    let is_fips = cluster.fips;
    let stored = cluster.root_ca.get_or_insert_default();
    let tokens = stored.join_tokens.get_or_insert_default();
    if rotation.worker_join_token {
        History::rotate_token(tx, &tokens.worker)?;
        tokens.worker = new_token(is_fips)?;
    }
    if rotation.manager_join_token {
        History::rotate_token(tx, &tokens.manager)?;
        tokens.manager = new_token(is_fips)?;
    }
    Ok(())
}

/// A copy of a cluster with nothing secret in it except the join tokens, and with the defaults that are
/// in force for networks. The signing certificate is left out too, so that a spec that is read, changed
/// and sent back does not touch the CA.
fn redacted(cluster: &Cluster) -> Cluster {
    let spec = cluster.spec.clone().map(without_signing_ca);
    let root_ca = cluster.root_ca.clone().map(|mut root_ca| {
        keys_of(&mut root_ca).for_each(Vec::clear);
        root_ca
    });
    let has_pool = !cluster.default_address_pool.is_empty();
    let has_port = cluster.vxlanudp_port != 0;
    Cluster {
        id: cluster.id.clone(),
        meta: cluster.meta,
        spec,
        root_ca,
        blacklisted_certificates: cluster.blacklisted_certificates.clone(),
        default_address_pool: if has_pool {
            cluster.default_address_pool.clone()
        } else {
            vec![DEFAULT_ADDRESS_POOL.to_string()]
        },
        subnet_size: if has_pool {
            cluster.subnet_size
        } else {
            DEFAULT_SUBNET_SIZE
        },
        vxlanudp_port: if has_port {
            cluster.vxlanudp_port
        } else {
            DEFAULT_VXLAN_PORT
        },
        ..Default::default()
    }
}
