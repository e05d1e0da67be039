//! The cluster object, and the settings in it that several components read.

use std::sync::Arc;
use std::time::Duration;

use crate::api::time;
use crate::api::types::Cluster;
use crate::storage::{By, Source, StoreError};

/// Name of the one cluster object.
pub(crate) const DEFAULT_CLUSTER: &str = "default";

pub(crate) const DEFAULT_HEARTBEAT_PERIOD: Duration = Duration::from_secs(5);

/// Bounds of the configured period. The minimum limits 10,000 agents to 100,000 heartbeats per
/// second; the maximum prevents deadline overflow.
const HEARTBEAT_PERIOD_MIN: Duration = Duration::from_millis(100);
const HEARTBEAT_PERIOD_MAX: Duration = Duration::from_secs(86_400);

/// The fewest periods for which any node has been silent when it is marked down.
pub(crate) const GRACE_PERIODS_MIN: u32 = 2;

/// Returns the cluster object, if there is exactly one.
pub(crate) fn default_cluster(view: &impl Source) -> Result<Option<Arc<Cluster>>, StoreError> {
    let mut clusters = view.find::<Cluster>(By::Name(DEFAULT_CLUSTER.to_owned()))?;
    let cluster = clusters.pop();
    Ok(cluster.filter(|_| clusters.is_empty()))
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
