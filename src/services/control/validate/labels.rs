//! The `swarmmanager.*` labels that clients may set.
//!
//! On a service, secret or config, any other label with that prefix, or with nearly the name of a
//! setting, is rejected, because a misspelled setting would have no effect.

use super::limits::MAX_REPLICAS_LABEL;
use crate::api::task::SCHEDULE_LABEL;
use crate::api::time;
use crate::api::types::{Annotations, ServiceSpec};
use crate::api::validate::{Invalid, duration_label, nearest};
use crate::services::control::node::gc::DOWN_NODE_RETENTION_LABEL;
use crate::services::history::{BYTES_LABEL, RETENTION_LABEL, SECRET_RETENTION_LABEL, SPECS_LABEL};
use crate::services::orchestrator::jobs::cron::Schedule;
use crate::services::orchestrator::reaper::FAILED_TASK_RETENTION_LABEL;
use crate::services::orchestrator::restart::DELAY_MAX_LABEL;
use crate::services::scheduler::volumes::spec::AFFINITY_LABEL;

const PREFIX: &str = "swarmmanager.";

/// Cluster label: if `true`, the secrets and configs of stacks are immutable, as with Docker.
pub const IMMUTABLE_STACK_DATA_LABEL: &str = "swarmmanager.immutable-stack-data";

/// Label of a secret or config during a rotation: the ID of the last version that worked, which is
/// not deleted while the label is set.
pub const FALLBACK_LABEL: &str = "swarmmanager.fallback";

const SERVICE_LABELS: &[&str] = &[AFFINITY_LABEL, DELAY_MAX_LABEL, SCHEDULE_LABEL];

/// Maximum edit distance at which a key without [`PREFIX`] counts as a misspelled setting.
const TYPOS_MAX: usize = 2;

/// Returns whether `key` has the prefix, or is nearly one of `known`.
fn is_setting(key: &str, known: &[&str]) -> bool {
    let is_near = |label: &&str| {
        key.len().abs_diff(label.len()) <= TYPOS_MAX
            && strsim::levenshtein(&key.to_lowercase(), label) <= TYPOS_MAX
    };
    key.starts_with(PREFIX) || known.iter().any(is_near)
}

/// Validates the labels of a service and of its containers.
pub(super) fn check_service(spec: &ServiceSpec, is_job: bool) -> Result<(), Invalid> {
    let mut container_labels = spec.task().container().labels.keys();
    if let Some(key) = container_labels.find(|key| is_setting(key, SERVICE_LABELS)) {
        return Err(Invalid(format!(
            "label {key:.100} has no effect on a container; use `--label` or `deploy.labels`"
        )));
    }
    check_keys(spec.annotations(), SERVICE_LABELS)?;
    check_values(spec.annotations())?;
    if !is_job && spec.annotations().labels.contains_key(SCHEDULE_LABEL) {
        return Err(Invalid(format!(
            "label {SCHEDULE_LABEL} needs a job; set the mode to replicated-job or global-job"
        )));
    }
    Ok(())
}

/// Validates the labels of a secret or config.
pub(crate) fn check_data(annotations: &Annotations) -> Result<(), Invalid> {
    check_keys(annotations, &[FALLBACK_LABEL])
}

fn check_keys(annotations: &Annotations, known: &[&str]) -> Result<(), Invalid> {
    let is_unknown = |key: &&String| is_setting(key, known) && !known.contains(&key.as_str());
    let Some(key) = annotations.labels.keys().find(is_unknown) else {
        return Ok(());
    };
    let nearest = nearest(key, known.iter().copied());
    Err(Invalid(format!(
        "unknown label {key:.100}; did you mean {nearest}?"
    )))
}

/// Validates the values of the labels of a service or of the cluster.
pub(super) fn check_values(annotations: &Annotations) -> Result<(), Invalid> {
    for (key, value) in &annotations.labels {
        match key.as_str() {
            AFFINITY_LABEL => check_choice(key, value, &["prefer", "require", "none"])?,
            IMMUTABLE_STACK_DATA_LABEL => check_choice(key, value, &["true", "false"])?,
            SCHEDULE_LABEL => Schedule::check(value, time::now().seconds)?,
            DELAY_MAX_LABEL
            | DOWN_NODE_RETENTION_LABEL
            | FAILED_TASK_RETENTION_LABEL
            | RETENTION_LABEL
            | SECRET_RETENTION_LABEL => duration_label(Some(annotations), key)?,
            BYTES_LABEL | MAX_REPLICAS_LABEL | SPECS_LABEL if value.parse::<u64>().is_err() => {
                return Err(Invalid(format!("label {key}: {value:?} is not a number")));
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_choice(key: &str, value: &str, choices: &[&str]) -> Result<(), Invalid> {
    if choices.contains(&value) {
        return Ok(());
    }
    let (all, nearest) = (choices.join(", "), nearest(value, choices.iter().copied()));
    Err(Invalid(format!(
        "label {key}: \"{value:.100}\" is not one of {all}; did you mean {nearest}?"
    )))
}
