//! Rejection of a volume affinity label that could not protect any data.

use crate::api::labels::AFFINITY_LABEL;
use crate::api::types::ServiceSpec;
use crate::api::types::service_spec::Mode;
use crate::api::validate::Invalid;
use crate::services::model::volumes::class::{Affinity, DataUse};
use crate::services::model::volumes::spec::Replica;

/// Refuses `require` or `prefer` if it can have no effect. A service that already has such a label
/// in its `old` spec can still be updated.
pub(crate) fn check(
    service_id: &str,
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Result<(), Invalid> {
    match obstacle(service_id, spec) {
        Some(reason) if old.is_none_or(|old| obstacle(service_id, old).is_none()) => Err(Invalid(
            format!("label {AFFINITY_LABEL} can have no effect: {reason}; remove the label"),
        )),
        _ => Ok(()),
    }
}

fn obstacle(service_id: &str, spec: &ServiceSpec) -> Option<&'static str> {
    let label = Affinity::labelled(spec).filter(|it| *it != Affinity::None)?;
    if matches!(spec.mode, Some(Mode::Global(_) | Mode::GlobalJob(_))) {
        return Some("the tasks of a global service never change nodes");
    }

    // With `prefer`, even a database in an anonymous volume is allowed.
    let has_volumes = Replica::of_spec(service_id, spec, 1).is_some()
        || (label == Affinity::Prefer
            && DataUse::of(spec).mounts.iter().any(|it| !it.mount.readonly));
    (!has_volumes).then_some(
        "the service mounts no named volume and no host directory (sockets, cluster volumes and names \
         that depend on the task's ID do not count)",
    )
}
