//! Lookups shared by the handlers of several object kinds.

use super::error::{ControlError, ControlResult};
use crate::api::time;
use crate::api::types::Cluster;
use crate::identity::pki::root_ca::RootCa;
use crate::services::model::cluster::DEFAULT_CLUSTER;
use crate::storage::{By, Tx};

/// Returns a copy of the only cluster object.
pub(super) fn default_cluster(tx: &Tx) -> ControlResult<Cluster> {
    let clusters = tx.find::<Cluster>(By::Name(DEFAULT_CLUSTER.into()))?;
    match clusters.as_slice() {
        [only] => Ok(Cluster::clone(only)),
        _ => Err(ControlError::Internal(format!(
            "expected exactly one cluster object named default, found {}",
            clusters.len()
        ))),
    }
}

/// Parses the cluster's root certificates, without the signing key.
pub(super) fn load_root_ca(cluster: &Cluster) -> ControlResult<RootCa> {
    let stored = cluster.root_ca().ca_cert.as_slice();
    RootCa::from_roots(stored, time::system_now()).map_err(|error| {
        ControlError::Internal(format!(
            "cannot load the cluster's root certificate: {error}"
        ))
    })
}
