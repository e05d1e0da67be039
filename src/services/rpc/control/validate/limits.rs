//! Limits on the number and total size of the tasks that one service can create.

use prost::Message as _;

use crate::api::labels::{self, MAX_REPLICAS_LABEL};
use crate::api::types::service_spec::Mode;
use crate::api::types::{Annotations, ServiceSpec};
use crate::services::model::cluster::default_cluster;
use crate::services::model::variables;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::Tx;

/// The limit on job completions, as a multiple of the replica limit. A job retains all its
/// completed tasks.
const COMPLETIONS_PER_REPLICA: u64 = 10;

/// The limit on the total size of a service's tasks, in bytes per replica that the replica limit
/// allows. Every task holds a copy of the spec.
const BYTES_PER_REPLICA: u64 = 16 << 10;

/// The number and size of the tasks that a spec creates. All zero for global modes.
#[derive(Default)]
struct TaskTotals {
    /// Tasks that run at the same time.
    concurrent: u64,
    /// All tasks, including those that a job has completed.
    total: u64,
    /// The encoded size of the spec with its variables filled in, times `total`.
    bytes: u64,
}

impl TaskTotals {
    fn of(tx: &Tx, spec: &ServiceSpec) -> ControlResult<TaskTotals> {
        let (concurrent, total) = match &spec.mode {
            Some(Mode::Replicated(mode)) => (mode.replicas, mode.replicas),
            Some(Mode::ReplicatedJob(job)) => (
                job.max_concurrent.min(job.total_completions),
                job.total_completions,
            ),
            _ => (0, 0),
        };
        let bytes_each = spec.encoded_len() + variables::added_bytes(tx, spec)?;
        Ok(TaskTotals {
            concurrent,
            total,
            bytes: total.saturating_mul(bytes_each as u64),
        })
    }
}

/// Rejects a spec that exceeds a limit. A service that is already above it can be updated as long
/// as it does not grow.
pub(crate) fn check(tx: &Tx, spec: &ServiceSpec, old: Option<&ServiceSpec>) -> ControlResult<()> {
    let cluster = default_cluster(tx)?.unwrap_or_default();
    let unset = Annotations::default();
    let replicas_max = labels::number(cluster.spec().annotations(), MAX_REPLICAS_LABEL);
    // A replica limit below the default does not lower the completion and size limits.
    let base = replicas_max.max(labels::number(&unset, MAX_REPLICAS_LABEL));
    let completions_max = base.saturating_mul(COMPLETIONS_PER_REPLICA);
    let bytes_max = base.saturating_mul(BYTES_PER_REPLICA);

    let new = TaskTotals::of(tx, spec)?;
    let old = match old {
        Some(old) => TaskTotals::of(tx, old)?,
        None => TaskTotals::default(),
    };

    for (unit, requested, current, limit) in [
        ("replicas", new.concurrent, old.concurrent, replicas_max),
        ("completions", new.total, old.total, completions_max),
        ("bytes of task specs", new.bytes, old.bytes, bytes_max),
    ] {
        if requested > limit.max(current) {
            return Err(ControlError::invalid(format!(
                "{requested} {unit} exceed the limit of {limit} per service; raise it with \
                 `swarmctl cluster update --max-replicas`"
            )));
        }
    }
    Ok(())
}
