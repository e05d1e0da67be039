//! The `swarmmanager.*` labels that clients may set on services, secrets and configs.
//!
//! Any other label with that prefix is rejected, because a misspelled setting would have no effect.

use crate::api::task::SCHEDULE_LABEL;
use crate::api::time;
use crate::api::types::{Annotations, ServiceSpec};
use crate::api::validate::{self, Invalid};
use crate::services::orchestrator::jobs::cron::Schedule;
use crate::services::orchestrator::restart::DELAY_MAX_LABEL;
use crate::services::scheduler::volumes::spec::AFFINITY_LABEL;

const PREFIX: &str = "swarmmanager.";

/// Label of a secret or config during a rotation: the ID of the last version that worked, which is
/// not deleted while the label is set.
pub const FALLBACK_LABEL: &str = "swarmmanager.fallback";

/// The values of [`AFFINITY_LABEL`].
pub(super) const AFFINITIES: &[&str] = &["prefer", "require", "none"];

/// A label's key, and the function that validates its value, given the annotations and the key.
type Label = (&'static str, fn(&Annotations, &str) -> Result<(), Invalid>);

const SERVICE_LABELS: &[Label] = &[
    (DELAY_MAX_LABEL, |annotations, key| {
        validate::duration_label(Some(annotations), key)
    }),
    (SCHEDULE_LABEL, |annotations, key| {
        let text = annotations.labels.get(key).map_or("", String::as_str);
        Schedule::check(text, time::now().seconds)
    }),
    (AFFINITY_LABEL, |annotations, key| {
        validate::choice_label(annotations, key, AFFINITIES)
    }),
];

/// Validates the labels of a service and of its containers.
pub(super) fn check_service(spec: &ServiceSpec, is_job: bool) -> Result<(), Invalid> {
    let mut container_labels = spec.task().container().labels.keys();
    if let Some(key) = container_labels.find(|key| key.starts_with(PREFIX)) {
        return Err(Invalid(format!(
            "label {key:.100} has no effect on a container; set it on the service, with `--label` \
             or under `deploy.labels`"
        )));
    }
    check(spec.annotations(), SERVICE_LABELS)?;
    if !is_job && spec.annotations().labels.contains_key(SCHEDULE_LABEL) {
        return Err(Invalid(format!(
            "label {SCHEDULE_LABEL} needs a job; set the mode to replicated-job or global-job"
        )));
    }
    Ok(())
}

/// Validates the labels of a secret or config.
pub(crate) fn check_data(annotations: &Annotations) -> Result<(), Invalid> {
    check(annotations, &[(FALLBACK_LABEL, |_, _| Ok(()))])
}

fn check(annotations: &Annotations, known: &[Label]) -> Result<(), Invalid> {
    let keys = annotations.labels.keys();
    for key in keys.filter(|key| key.starts_with(PREFIX)) {
        let Some((_, check_value)) = known.iter().find(|(name, _)| *name == key.as_str()) else {
            let nearest = validate::nearest(key, known.iter().map(|(name, _)| *name));
            let reason = format!("unknown label {key:.100}; did you mean {nearest}?");
            return Err(Invalid(reason));
        };
        check_value(annotations, key)?;
    }
    Ok(())
}
