//! Rejection of a volume affinity label that could not protect any data.

use crate::api::labels::AFFINITY_LABEL;
use crate::api::types::ServiceSpec;
use crate::api::types::service_spec::Mode;
use crate::api::validate::Invalid;
use crate::services::model::volumes::spec::{Affinity, Replica};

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
    if Affinity::labelled(spec)? == Affinity::None {
        return None;
    }
    if matches!(spec.mode, Some(Mode::Global(_) | Mode::GlobalJob(_))) {
        return Some("the tasks of a global service never change nodes");
    }
    let replica = Replica::of_spec(service_id, spec, 1);
    let has_volumes = replica.is_some_and(|replica| replica.volumes().next().is_some());
    (!has_volumes).then_some(
        "the service mounts no named local volume and no host directory (system paths, volumes \
         with a driver or driver options, and names that depend on the node or the task's ID do \
         not count)",
    )
}
