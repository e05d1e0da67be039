//! Validation of service specs.
//!
//! Only the first error is reported, so the checks run in the same order as in SwarmKit.

use std::collections::HashSet;

use prost::Message as _;

use super::size::{SERVICE_BYTES_MAX, check_allocated};
use super::{container, labels, release, variables};
use crate::api::labels::SCHEDULE_LABEL;
use crate::api::network::is_ingress_port;
use crate::api::types::*;
use crate::api::{constraint, generic, template, validate};
use crate::runtime::blocking;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::services::rpc::control::known_enum;
use crate::storage::Tx;

/// Minimum CPU limit or reservation, in billionths of a CPU.
const NANO_CPUS_MIN: i64 = 1_000_000;

/// Minimum memory limit or reservation. A container cannot start with less.
const MEMORY_BYTES_MIN: i64 = 4 * 1_048_576;

/// Minimum length of a generic runtime's kind.
const GENERIC_KIND_CHARS_MIN: usize = 3;

/// Runtime kinds that a generic runtime must not use.
const BUILT_IN_KINDS: [&str; 2] = ["container", "attachment"];

const PORT_MAX: u32 = u16::MAX as u32;

/// The size up to which a spec with plain templates and no schedule is checked in a millisecond.
const SMALL_SPEC_BYTES: usize = 4096;

/// Returns `spec` if it passes [`check`], which runs on the blocking pool if it can take long.
pub(crate) async fn checked(spec: ServiceSpec) -> ControlResult<ServiceSpec> {
    let is_quick = spec.encoded_len() <= SMALL_SPEC_BYTES
        && has_only_plain_templates(&spec)
        && !spec.annotations().labels.contains_key(SCHEDULE_LABEL);
    let run = move || check(&spec).map(|()| spec);
    if is_quick { run() } else { blocking(run).await }
}

fn has_only_plain_templates(spec: &ServiceSpec) -> bool {
    let mut container = spec.task().container().clone();
    let visited = template::map_fields(&mut container, |_, text| {
        template::plain::is_plain(text).then(String::new).ok_or(())
    });
    visited.is_ok()
}

pub(crate) fn check(spec: &ServiceSpec) -> ControlResult<()> {
    let annotations = spec.annotations();
    let task = spec.task();
    release::check_spec(spec, is_job(spec))?;
    validate::dns_name(&annotations.name)?;
    check_resources(task.resources())?;
    check_restart(task.restart())?;
    constraint::parse_all(&task.placement().constraints)
        .map_err(|error| ControlError::invalid(error.to_string()))?;
    check_runtime(task.runtime.as_ref(), annotations)?;
    check_mode(spec)?;
    check_update_configs(spec)?;
    check_endpoint(spec.endpoint())?;
    labels::check_service(spec, is_job(spec))?;
    check_size(spec.encoded_len())
}

/// Checks that a spec's variables can be filled in, and that it is not too large with them and with
/// its allocations.
pub(crate) fn check_filled(tx: &Tx, spec: &ServiceSpec) -> ControlResult<()> {
    let bytes = spec.encoded_len() + variables::check_values(tx, spec)?;
    check_size(bytes)?;
    check_allocated(tx, spec, bytes)
}

/// Rejects a spec that could be stored but would be too large to update or restart.
fn check_size(spec_bytes: usize) -> ControlResult<()> {
    match spec_bytes {
        0..=SERVICE_BYTES_MAX => Ok(()),
        bytes => Err(ControlError::InvalidArgument(format!(
            "the service spec has {bytes} bytes, but the limit is {SERVICE_BYTES_MAX}; move \
             large content into configs"
        ))),
    }
}

fn check_resources(resources: &ResourceRequirements) -> ControlResult<()> {
    for (field, amount) in [
        ("limits", resources.limits()),
        ("reservations", resources.reservations()),
    ] {
        if amount.nano_cpus != 0 && amount.nano_cpus < NANO_CPUS_MIN {
            return Err(ControlError::InvalidArgument(format!(
                "invalid cpu value {} in the {field}: must be at least 0.001",
                amount.nano_cpus as f64 / 1e9
            )));
        }
        if amount.memory_bytes != 0 && amount.memory_bytes < MEMORY_BYTES_MIN {
            return Err(ControlError::InvalidArgument(format!(
                "invalid memory value {} in the {field}: must be at least 4 MiB",
                amount.memory_bytes
            )));
        }
        generic::validate_task(&amount.generic)?;
    }
    Ok(())
}

fn check_restart(restart: &RestartPolicy) -> ControlResult<()> {
    known_enum::<restart_policy::RestartCondition>("restart condition", restart.condition)?;
    validate::non_negative_duration("TaskSpec: restart-delay", restart.delay.as_ref())?;
    validate::non_negative_duration("TaskSpec: restart-window", restart.window.as_ref())?;
    Ok(())
}

fn check_runtime(runtime: Option<&task_spec::Runtime>, service: &Annotations) -> ControlResult<()> {
    match runtime {
        None => Err(ControlError::invalid("TaskSpec: missing runtime")),
        Some(task_spec::Runtime::Container(container)) => container::check(container, service),
        Some(task_spec::Runtime::Generic(generic)) => check_generic_runtime(generic),
        Some(task_spec::Runtime::Attachment(_)) => Err(ControlError::Unimplemented(
            "RuntimeSpec: a service cannot have network attachments as its tasks".into(),
        )),
    }
}

fn check_generic_runtime(runtime: &GenericRuntimeSpec) -> ControlResult<()> {
    let kind = &runtime.kind;
    let is_reserved = BUILT_IN_KINDS.contains(&kind.to_ascii_lowercase().as_str());
    let reason: &str = if kind.chars().count() < GENERIC_KIND_CHARS_MIN {
        &format!("Generic runtime: invalid name {kind:?}: must be at least 3 characters long")
    } else if is_reserved {
        &format!("Generic runtime: {kind} is a reserved name")
    } else {
        match &runtime.payload {
            None => "Generic runtime is missing payload",
            Some(any) if any.type_url.is_empty() => "Generic runtime is missing payload type",
            Some(any) if any.value.is_empty() => "Generic runtime has an empty payload",
            Some(_) => return Ok(()),
        }
    };
    Err(ControlError::invalid(reason))
}

fn check_mode(spec: &ServiceSpec) -> ControlResult<()> {
    // Counts are unsigned on the wire, but SwarmKit limits them to the signed range.
    let check_count = |field: &str, count: u64| match i64::try_from(count) {
        Ok(_) => Ok(()),
        Err(_) => Err(ControlError::InvalidArgument(format!(
            "{field} must be non-negative and below 2^63"
        ))),
    };

    match &spec.mode {
        Some(service_spec::Mode::Replicated(mode)) => {
            check_count("Number of replicas", mode.replicas)
        }
        Some(service_spec::Mode::ReplicatedJob(mode)) => {
            check_count("Maximum concurrent jobs", mode.max_concurrent)?;
            check_count("Total completed jobs", mode.total_completions)
        }
        Some(service_spec::Mode::Global(_) | service_spec::Mode::GlobalJob(_)) => Ok(()),
        None => Err(ControlError::invalid("service mode must be set")),
    }
}

/// Returns whether the spec describes a replicated or global job.
fn is_job(spec: &ServiceSpec) -> bool {
    matches!(
        spec.mode,
        Some(service_spec::Mode::ReplicatedJob(_) | service_spec::Mode::GlobalJob(_))
    )
}

fn check_update_configs(spec: &ServiceSpec) -> ControlResult<()> {
    if is_job(spec) {
        if spec.update.is_some() {
            return Err(ControlError::invalid(
                "job-mode services may not have an update config",
            ));
        }
        return Ok(());
    }

    for (field, config) in [("update", &spec.update), ("rollback", &spec.rollback)] {
        let Some(config) = config else { continue };
        for (name, value) in [("delay", &config.delay), ("monitor", &config.monitor)] {
            validate::non_negative_duration(&format!("TaskSpec: {field}-{name}"), value.as_ref())?;
        }
        if !(0.0..=1.0).contains(&config.max_failure_ratio) {
            return Err(ControlError::InvalidArgument(format!(
                "TaskSpec: {field}-maxfailureratio cannot be less than 0 or bigger than 1"
            )));
        }
        known_enum::<update_config::FailureAction>("failure action", config.failure_action)?;
        known_enum::<update_config::UpdateOrder>("update order", config.order)?;
    }
    Ok(())
}

fn check_endpoint(endpoint: &EndpointSpec) -> ControlResult<()> {
    let mode = known_enum::<endpoint_spec::ResolutionMode>("endpoint mode", endpoint.mode)?;
    let mut published = HashSet::new();
    for port in &endpoint.ports {
        known_enum::<port_config::PublishMode>("publish mode", port.publish_mode)?;
        known_enum::<port_config::Protocol>("port protocol", port.protocol)?;
        if mode == endpoint_spec::ResolutionMode::Dnsrr && is_ingress_port(port) {
            return Err(ControlError::invalid(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
            ));
        }

        for (field, number) in [
            ("target", port.target_port),
            ("published", port.published_port),
        ] {
            if number > PORT_MAX {
                return Err(ControlError::InvalidArgument(format!(
                    "EndpointSpec: {field} port {number} is above {PORT_MAX}"
                )));
            }
        }

        // Port 0 asks for any free port, so it may occur more than once.
        let is_new = published.insert((port.protocol, port.published_port));
        if port.published_port != 0 && !is_new {
            return Err(ControlError::invalid(
                "EndpointSpec: duplicate published ports provided",
            ));
        }
    }
    Ok(())
}
