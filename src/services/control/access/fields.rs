//! The settings that the role `deploy` may use, judged by the spec alone.
//!
//! Each function returns the first forbidden setting, described for an error message.

use prost_reflect::{DynamicMessage, ReflectMessage as _, Value};

use crate::api::naming::is_host_image;
use crate::api::network::{IPAM_DRIVER, OVERLAY_DRIVER};
use crate::api::types::*;
use crate::api::unknown::DESCRIPTORS;

/// The fields that may be set, by message. All others must have their zero value.
pub(super) const ALLOWED: &str = "
    Annotations: name labels indices
    BoolValue: value
    ConfigReference: config_id config_name file
    ConfigSpec: annotations data templating
    ContainerSpec: image labels command args hostname env dir user groups privileges init tty
    ContainerSpec: open_stdin read_only stop_signal mounts stop_grace_period pull_options secrets
    ContainerSpec: configs hosts dns_config healthcheck isolation pidsLimit sysctls capability_drop
    ContainerSpec: ulimits oom_score_adj
    DiscreteGenericResource: kind value
    DNSConfig: nameservers search options
    Driver: name options
    Duration: seconds nanos
    EndpointSpec: mode ports
    FileTarget: name uid gid mode
    GenericResource: named_resource_spec discrete_resource_spec
    HealthConfig: test interval timeout retries start_period start_interval
    IndexEntry: key val
    Int64Value: value
    IPAMConfig: family subnet range gateway reserved
    IPAMOptions: driver configs
    Mount: type source target readonly consistency volume_options tmpfs_options
    NamedGenericResource: kind value
    NetworkAttachmentConfig: target aliases
    NetworkSpec: annotations driver_config ipv6_enabled internal ipam attachable
    Placement: constraints preferences platforms max_replicas
    PlacementPreference: spread
    Platform: architecture os
    PortConfig: name protocol target_port published_port publish_mode
    Privileges: selinux_context seccomp apparmor no_new_privileges
    PullOptions: registry_auth
    ReplicatedJob: max_concurrent total_completions
    ReplicatedService: replicas
    ResourceRequirements: limits reservations swap_bytes memory_swappiness
    Resources: nano_cpus memory_bytes generic
    RestartPolicy: condition delay max_attempts window
    SecretReference: secret_id secret_name file
    SecretSpec: annotations data templating
    ServiceSpec: annotations task replicated global replicated_job global_job update rollback
    ServiceSpec: networks endpoint
    SpreadOver: spread_descriptor
    TaskSpec: container resources restart placement log_driver networks force_update
    TmpfsOptions: size_bytes mode options
    Ulimit: name soft hard
    UpdateConfig: parallelism delay failure_action monitor max_failure_ratio order
    VolumeOptions: nocopy labels driver_config subpath";

/// Other log drivers make the Engine connect to an address or socket of the client's choice.
const LOG_DRIVERS: &str = "json-file local none";
const LOG_OPTIONS: &str = "max-size max-file compress mode max-buffer-size tag labels env";
/// In particular no VXLAN IDs, which could be those of another network.
const OVERLAY_OPTIONS: &str = "encrypted com.docker.network.driver.mtu";

fn lists(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

pub(super) fn is_allowed(message: &str, field: &str) -> bool {
    let mut rows = ALLOWED
        .lines()
        .filter_map(|row| row.trim().split_once(": "));
    rows.any(|(name, fields)| name == message && lists(fields, field))
}

/// Checks the fields of `spec`.
pub(super) fn check<M: prost::Name>(spec: &M) -> Result<(), String> {
    let descriptor = DESCRIPTORS.get_message_by_name(&M::full_name());
    let bytes = spec.encode_to_vec();
    let message = descriptor.and_then(|d| DynamicMessage::decode(d, bytes.as_slice()).ok());
    check_message(&message.ok_or(M::NAME)?)
}

fn check_message(message: &DynamicMessage) -> Result<(), String> {
    let descriptor = message.descriptor();
    for (field, value) in message.fields() {
        if !is_allowed(descriptor.name(), field.name()) {
            return Err(format!("{}.{}", descriptor.name(), field.name()));
        }
        let items = value.as_list().unwrap_or(std::slice::from_ref(value));
        let mut messages = items.iter().filter_map(Value::as_message);
        messages.try_for_each(check_message)?;
    }
    Ok(())
}

pub(super) fn check_service(spec: &ServiceSpec) -> Result<(), String> {
    let container = spec.task().container();
    for mount in &container.mounts {
        let kind = mount.r#type();
        if !matches!(kind, mount::Type::Volume | mount::Type::Tmpfs) {
            return Err(format!("{} mounts", kind.as_str_name().to_lowercase()));
        }
        // The options of the local driver can bind any path of the host.
        let driver = mount.volume_options().driver_config();
        check_driver("volume", driver, "local", "")?;
        let subpath = &mount.volume_options().subpath;
        if subpath.split('/').any(|part| part == "..") {
            return Err(format!("the subpath {subpath}"));
        }
    }
    if is_host_image(&container.image) {
        return Err(format!("the image {}", container.image));
    }
    // A runtime makes a path of the name, which must not lead out of /proc/sys/net.
    let is_network = |name: &str| name.starts_with("net.") && !name.contains('/');
    if let Some(name) = container.sysctls.keys().find(|name| !is_network(name)) {
        return Err(format!("the sysctl {name}"));
    }
    if container.oom_score_adj < 0 {
        return Err("a negative ContainerSpec.oom_score_adj".into());
    }
    check_driver("log", spec.task().log_driver(), LOG_DRIVERS, LOG_OPTIONS)?;
    check(spec)
}

pub(super) fn check_network(spec: &NetworkSpec) -> Result<(), String> {
    let driver = spec.driver_config();
    check_driver("network", driver, OVERLAY_DRIVER, OVERLAY_OPTIONS)?;
    check_driver("IPAM", spec.ipam().driver(), IPAM_DRIVER, "")?;
    check(spec)
}

/// Allows the default driver and those in `names`, with the keys in `options`.
fn check_driver(kind: &str, driver: &Driver, names: &str, options: &str) -> Result<(), String> {
    if !driver.name.is_empty() && !lists(names, &driver.name) {
        return Err(format!("the {kind} driver {}", driver.name));
    }
    let mut keys = driver.options.keys();
    match keys.find(|key| key.is_empty() || !lists(options, key)) {
        Some(key) => Err(format!("the {kind} driver option {key}")),
        None => Ok(()),
    }
}
