//! Validation of `swarmmanager.*` labels against the table in [`crate::api::labels`].
//!
//! On a service, secret or config, any other label with that prefix, or with nearly the name of a
//! setting, is rejected, because a misspelled setting would have no effect.

use std::collections::BTreeMap;

use prost::Message as _;

use super::size;
use crate::api::labels::{
    self, AFTER_LABEL, Label, MAX_UNAVAILABLE_LABEL, Object, PREFIX, PULL_FIRST_LABEL,
    RUN_DEADLINE_LABEL, SCHEDULE_LABEL, Type, UPDATE_DEADLINE_LABEL,
};
use crate::api::naming::STACK_LABEL;
use crate::api::release;
use crate::api::stack::{self, DEPENDENCIES_MAX};
use crate::api::time;
use crate::api::types::service_spec::Mode;
use crate::api::types::{Annotations, ServiceSpec};
use crate::api::validate::{Invalid, dns_name, nearest};
use crate::services::model::cron::Schedule;
use crate::services::model::rollout::policy::BUDGET_REPLICAS_MAX;
use crate::services::rpc::control::error::ControlResult;

type Labels = BTreeMap<String, String>;

/// Maximum edit distance at which a key without [`PREFIX`] counts as a misspelled setting.
const TYPOS_MAX: usize = 2;

fn is_setting(key: &str, object: Object) -> bool {
    labels::settings(object).any(|label| label.name == key)
}

/// Returns whether `key` has the prefix, or is nearly the name of one of the object's settings.
fn resembles_setting(key: &str, object: Object) -> bool {
    let is_near = |label: &Label| {
        key.len().abs_diff(label.name.len()) <= TYPOS_MAX
            && strsim::levenshtein(&key.to_lowercase(), label.name) <= TYPOS_MAX
    };
    key.starts_with(PREFIX) || labels::settings(object).any(is_near)
}

/// Validates the labels of a service and of its containers.
pub(super) fn check_service(spec: &ServiceSpec, is_job: bool) -> Result<(), Invalid> {
    check_container(&spec.task().container().labels)?;
    let labels = &spec.annotations().labels;
    check_keys(labels, Object::Service)?;
    check_budget(spec, is_job)?;
    check_values(labels, Object::Service)?;
    check_dependencies(spec)?;

    for label in [SCHEDULE_LABEL, RUN_DEADLINE_LABEL] {
        let limits_command = label == RUN_DEADLINE_LABEL && release::command(spec).is_some();
        if !is_job && !limits_command && labels.contains_key(label) {
            return Err(Invalid(format!(
                "label {label} needs a job; set the mode to replicated-job or global-job"
            )));
        }
    }
    if is_job && labels.contains_key(PULL_FIRST_LABEL) {
        return Err(Invalid(format!(
            "label {PULL_FIRST_LABEL} has no effect on a job; remove it"
        )));
    }
    if is_job && labels.contains_key(UPDATE_DEADLINE_LABEL) {
        return Err(Invalid(format!(
            "label {UPDATE_DEADLINE_LABEL} has no effect on a job; use {RUN_DEADLINE_LABEL}"
        )));
    }
    Ok(())
}

fn check_budget(spec: &ServiceSpec, is_job: bool) -> Result<(), Invalid> {
    let Some(value) = spec.annotations().labels.get(MAX_UNAVAILABLE_LABEL) else {
        return Ok(());
    };

    let fault = if is_job {
        "has no effect on a job; remove it".to_owned()
    } else if value.parse::<std::num::NonZeroU64>().is_err() {
        "must be a positive integer, such as 1".to_owned()
    } else if let Some(Mode::Replicated(mode)) = &spec.mode
        && mode.replicas > BUDGET_REPLICAS_MAX
    {
        format!(
            "allows at most {BUDGET_REPLICAS_MAX} replicas; use the update's parallelism instead"
        )
    } else {
        return Ok(());
    };
    Err(Invalid(format!("label {MAX_UNAVAILABLE_LABEL} {fault}")))
}

fn check_dependencies(spec: &ServiceSpec) -> Result<(), Invalid> {
    if stack::has_dependencies(spec) && stack::name(spec).is_none() {
        return Err(Invalid(format!(
            "label {AFTER_LABEL} needs a stack; use `docker stack deploy`, or add the label \
             {STACK_LABEL}"
        )));
    }
    if stack::dependency_names(spec).count() > DEPENDENCIES_MAX {
        return Err(Invalid(format!(
            "label {AFTER_LABEL} names more than {DEPENDENCIES_MAX} services"
        )));
    }
    if let Some(name) = stack::dependency_names(spec).find(|name| dns_name(name).is_err()) {
        let shown = format!("{name:.100}");
        return Err(Invalid(format!(
            "label {AFTER_LABEL}: {shown:?} is not the name of a service; give names with commas \
             between them, such as db,cache"
        )));
    }
    Ok(())
}

fn check_container(labels: &Labels) -> Result<(), Invalid> {
    for key in labels.keys() {
        if resembles_setting(key, Object::Service) && !is_setting(key, Object::Container) {
            return Err(Invalid(format!(
                "label {key:.100} has no effect on a container; use `--label` or `deploy.labels`"
            )));
        }
    }
    check_values(labels, Object::Container)
}

/// Validates the labels of a secret or config.
pub(crate) fn check_data(annotations: &Annotations) -> ControlResult<()> {
    size::check(
        "the labels",
        annotations.encoded_len(),
        0,
        size::SPEC_BYTES_MAX,
    )?;
    check_keys(&annotations.labels, Object::SecretOrConfig)?;
    Ok(check_values(&annotations.labels, Object::SecretOrConfig)?)
}

fn check_keys(labels: &Labels, object: Object) -> Result<(), Invalid> {
    for key in labels.keys() {
        if resembles_setting(key, object) && !is_setting(key, object) {
            let nearest = nearest(key, labels::settings(object).map(|label| label.name));
            return Err(Invalid(format!(
                "unknown label {key:.100}; did you mean {nearest}?"
            )));
        }
    }
    Ok(())
}

/// Validates the values of an object's settings, and ignores its other labels.
pub(crate) fn check_values(labels: &Labels, object: Object) -> Result<(), Invalid> {
    for label in labels::settings(object) {
        if let Some(value) = labels.get(label.name) {
            check_value(label, value)?;
        }
    }
    Ok(())
}

fn check_value(label: &Label, value: &str) -> Result<(), Invalid> {
    let expected = match label.value {
        Type::Schedule => return Schedule::check(value, time::now().seconds),
        Type::Choice(choices) if !choices.contains(&value) => {
            let nearest = nearest(value, choices.iter().copied());
            format!("one of {}; did you mean {nearest}?", choices.join(", "))
        }
        Type::Duration if !value.is_empty() && labels::parse_duration(value).is_none() => {
            "a duration of up to 292 years, such as 10m".to_owned()
        }
        Type::Number if value.parse::<u64>().is_err() => "a number".to_owned(),
        Type::Choice(_) | Type::Duration | Type::Number | Type::Text | Type::Internal => {
            return Ok(());
        }
    };

    let shown = format!("{value:.100}");
    Err(Invalid(format!(
        "label {}: {shown:?} is not {expected}",
        label.name
    )))
}
