//! Validation of container specs: secret and config references, templates, image, mounts, stop
//! grace period and health check.

use std::collections::HashSet;

use super::variables::misplaced;
use crate::api::image_ref::ImageRef;
use crate::api::template::{self, Context, Expander, TemplateError, lookups};
use crate::api::types::*;
use crate::api::validate;
use crate::services::model::variables::with_lookup;
use crate::services::model::volumes::spec::has_costly_names;
use crate::services::rpc::control::error::{ControlError, ControlResult};

/// Minimum non-zero duration in a health check.
const HEALTH_DURATION_NANOS_MIN: i128 = 1_000_000;

const ESCAPE_HINT: &str = r#"write {{"{{"}} for literal braces"#;

/// Checks a container spec. `service` supplies the name and labels that templates can use.
pub(crate) fn check(container: &ContainerSpec, service: &Annotations) -> ControlResult<()> {
    check_secrets(&container.secrets)?;
    check_configs(container)?;
    let expanded = expand(container, service)?;
    check_image(&container.image)?;
    check_mounts(&expanded.mounts)?;
    if let Some(grace) = &container.stop_grace_period {
        validate::duration_nanos("ContainerSpec: StopGracePeriod", grace)?;
    }
    check_health(container.healthcheck())
}

fn check_secrets(references: &[SecretReference]) -> ControlResult<()> {
    let mut used_names = HashSet::new();
    for reference in references {
        if reference.secret_id.is_empty() || reference.secret_name.is_empty() {
            return Err(ControlError::invalid("malformed secret reference"));
        }
        let Some(secret_reference::Target::File(file)) = &reference.target else {
            return Err(ControlError::invalid(
                "malformed secret reference, no target provided",
            ));
        };
        check_target("secret", &reference.secret_name, file, &mut used_names)?;
    }
    Ok(())
}

fn check_configs(container: &ContainerSpec) -> ControlResult<()> {
    let mut used_names = HashSet::new();
    let mut runtime_config_ids = HashSet::new();
    for reference in &container.configs {
        if reference.config_id.is_empty() || reference.config_name.is_empty() {
            return Err(ControlError::invalid("malformed config reference"));
        }
        match &reference.target {
            Some(config_reference::Target::File(file)) => {
                check_target("config", &reference.config_name, file, &mut used_names)?;
            }
            Some(config_reference::Target::Runtime(_)) => {
                runtime_config_ids.insert(reference.config_id.as_str());
            }
            None => {
                return Err(ControlError::invalid(
                    "malformed config reference, no target provided",
                ));
            }
        }
    }

    // Nodes receive only the configs that a task references, so a credential spec's config must be
    // among them.
    if let Some(privileges::credential_spec::Source::Config(id)) =
        container.privileges().credential_spec().source.as_ref()
        && !runtime_config_ids.contains(id.as_str())
    {
        return Err(ControlError::InvalidArgument(format!(
            "CredentialSpec: config {id} is not among the config references with a runtime target"
        )));
    }
    Ok(())
}

/// Checks the file name at which the secret or config `name` is mounted, and adds that file name to
/// `used_names`.
fn check_target<'a>(
    kind: &str,
    name: &str,
    file: &'a FileTarget,
    used_names: &mut HashSet<&'a str>,
) -> ControlResult<()> {
    if file.name.is_empty() {
        return Err(ControlError::InvalidArgument(format!(
            "malformed {kind} reference, invalid target file name provided for {name}"
        )));
    }
    if !used_names.insert(&file.name) {
        return Err(ControlError::InvalidArgument(format!(
            "{kind} references '{name}' and another one have a conflicting target: '{}'",
            file.name
        )));
    }
    Ok(())
}

/// Expands templates, using placeholders for task-specific values. A template whose output only a
/// Docker Engine can compute is left unchanged.
fn expand(container: &ContainerSpec, service: &Annotations) -> ControlResult<ContainerSpec> {
    let context = Context::placeholder(&service.name, service.labels.clone());
    let mut expander = Expander::new(&context);
    let mut expanded = container.clone();
    // A variable with a lookup is checked in the transaction, which can read its secrets.
    expanded.env.retain(|entry| with_lookup(entry).is_none());

    template::map_fields(&mut expanded, |field, text| {
        if lookups::occur_in(text) {
            return Err(misplaced(field));
        }
        match expander.expand(text) {
            Ok(expanded) => Ok(expanded.unwrap_or_else(|| text.to_owned())),
            Err(TemplateError(reason)) => Err(ControlError::InvalidArgument(format!(
                "ContainerSpec: invalid template: {reason} (in {field}; {ESCAPE_HINT})"
            ))),
        }
    })?;

    if has_costly_names(container, &context) {
        return Err(ControlError::invalid(
            "ContainerSpec: invalid template: the names of the volumes take too much work to \
             expand for every task; use a simpler name, such as data-{{.Task.Slot}}",
        ));
    }
    Ok(expanded)
}

fn check_image(image: &str) -> ControlResult<()> {
    if image.is_empty() {
        return Err(ControlError::invalid(
            "ContainerSpec: image reference must be provided",
        ));
    }
    match ImageRef::parse(image) {
        Ok(_) => Ok(()),
        Err(_) => Err(ControlError::InvalidArgument(format!(
            "ContainerSpec: {image:?} is not a valid repository/tag"
        ))),
    }
}

fn check_mounts(mounts: &[Mount]) -> ControlResult<()> {
    let mut targets = HashSet::new();
    for mount in mounts {
        if !targets.insert(mount.target.as_str()) {
            return Err(ControlError::InvalidArgument(format!(
                "ContainerSpec: duplicate mount point: {}",
                mount.target
            )));
        }
    }
    Ok(())
}

fn check_health(health: &HealthConfig) -> ControlResult<()> {
    for (field, duration) in [
        ("Interval", &health.interval),
        ("Timeout", &health.timeout),
        ("StartPeriod", &health.start_period),
        ("StartInterval", &health.start_interval),
    ] {
        let Some(duration) = duration else { continue };
        let field = format!("ContainerSpec: {field} in HealthConfig");
        let nanos = validate::duration_nanos(&field, duration)?;
        if nanos != 0 && nanos < HEALTH_DURATION_NANOS_MIN {
            return Err(ControlError::InvalidArgument(format!(
                "{field} cannot be less than one millisecond"
            )));
        }
    }

    if health.retries < 0 {
        return Err(ControlError::invalid(
            "ContainerSpec: Retries in HealthConfig cannot be negative",
        ));
    }
    Ok(())
}
