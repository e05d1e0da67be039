//! The cluster object, and the settings in it that several components read.

use std::sync::Arc;
use std::time::Duration;

use crate::api::admin::ClusterVersions;
use crate::api::time;
use crate::api::types::Cluster;
use crate::storage::{By, Source, StoreError, StoreObject as _, Tx};

/// Name of the one cluster object.
pub(crate) const DEFAULT_CLUSTER: &str = "default";

pub(crate) const DEFAULT_HEARTBEAT_PERIOD: Duration = Duration::from_secs(5);

/// Bounds of the agents' heartbeat period. The minimum limits 10,000 agents to 100,000 heartbeats
/// per second; the maximum prevents deadline overflow.
const HEARTBEAT_PERIOD_MIN: Duration = Duration::from_millis(100);
const HEARTBEAT_PERIOD_MAX: Duration = Duration::from_secs(86_400);

/// Minimum number of heartbeat periods for which a node is silent before it is marked down.
pub(crate) const GRACE_PERIODS_MIN: u32 = 2;

/// Returns the cluster object, if there is exactly one.
pub(crate) fn default_cluster(view: &impl Source) -> Result<Option<Arc<Cluster>>, StoreError> {
    let mut clusters = view.find::<Cluster>(By::Name(DEFAULT_CLUSTER.to_owned()))?;
    if clusters.len() != 1 {
        return Ok(None);
    }
    Ok(clusters.pop())
}

/// Stores a change that leaves the cluster's spec alone, such as a rotation of the network keys.
/// A client that has read the cluster before this change can still update the spec.
pub(crate) fn update_keeping_spec(
    tx: &mut Tx,
    cluster: Cluster,
) -> Result<Arc<Cluster>, StoreError> {
    let first = first_version_of_spec(tx, &cluster)?;
    let stored = tx.update(cluster)?;
    let last = stored.version();
    tx.put_record(&ClusterVersions { first, last }, ())?;
    Ok(stored)
}

/// Returns true if a client that has read `version` of the cluster has seen its current spec.
pub(crate) fn has_same_spec(tx: &Tx, cluster: &Cluster, version: u64) -> Result<bool, StoreError> {
    let first = first_version_of_spec(tx, cluster)?;
    Ok((first..=cluster.version()).contains(&version))
}

/// Returns the earliest object version that is known to have the cluster's current spec. Any write
/// other than [`update_keeping_spec`] is assumed to have changed the spec.
fn first_version_of_spec(tx: &Tx, cluster: &Cluster) -> Result<u64, StoreError> {
    let versions = tx.record_or_default::<ClusterVersions>(())?;
    if versions.last == cluster.version() {
        return Ok(versions.first);
    }
    Ok(cluster.version())
}

/// Returns the cluster's heartbeat period, clamped to the supported range.
pub(crate) fn heartbeat_period(cluster: &Cluster) -> Duration {
    let configured = cluster.spec().dispatcher().heartbeat_period.as_ref();
    let period = time::to_std_or_zero(configured);
    if period.is_zero() {
        return DEFAULT_HEARTBEAT_PERIOD;
    }
    period.clamp(HEARTBEAT_PERIOD_MIN, HEARTBEAT_PERIOD_MAX)
}
