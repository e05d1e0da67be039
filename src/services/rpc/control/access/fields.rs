//! The fields that the role `deploy` may set, and the bound of each.
//!
//! A check takes linear time. Its error describes the first offending field, to follow "may not use".

use std::collections::HashMap;
use std::sync::LazyLock;

use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};

use crate::api::unknown::DESCRIPTORS;
use Bound::*;

/// The values that a field may have. All limits are inclusive.
#[derive(Debug, Clone, Copy)]
pub(super) enum Bound {
    /// A boolean, or a declared value of an enum.
    Choice,
    Range(i64, i64),
    /// A string or data of this size.
    Bytes(usize),
    /// A message, whose fields have their own entries.
    Message,
    /// The number of items, and the bound of each.
    List(usize, &'static Bound),
    /// The number of entries, and the bound of each value. Keys have [`NAME_BYTES`].
    Map(usize, &'static Bound),
}

pub(super) const KIB: usize = 1024;
pub(super) const NAME_BYTES: usize = 255;

const WORD: Bound = Bytes(64);
const NAME: Bound = Bytes(NAME_BYTES);
const PATH: Bound = Bytes(4 * KIB);
/// Enough for a script or a certificate chain.
const TEXT: Bound = Bytes(32 * KIB);
const LABELS: Bound = Map(256, &Bytes(8 * KIB));
const TASKS: Bound = Range(0, 1000);
const COUNT: Bound = Range(0, 1_000_000_000);
/// An amount of a resource, small enough to be added up. -1 means unlimited.
const AMOUNT: Bound = Range(-1, 1 << 48);
const PORT: Bound = Range(0, 65_535);
const FILE_MODE: Bound = Range(0, 0o7777);

/// The allow-list: message, field and bound. All other fields must have their zero value.
pub(super) const ALLOWED: &[(&str, &str, Bound)] = &[
    ("Annotations", "name", NAME),
    ("Annotations", "labels", LABELS),
    ("Annotations", "indices", List(8, &Message)),
    ("BoolValue", "value", Choice),
    ("ConfigReference", "config_id", NAME),
    ("ConfigReference", "config_name", NAME),
    ("ConfigReference", "file", Message),
    ("ConfigSpec", "annotations", Message),
    ("ConfigSpec", "data", Bytes(1000 * KIB - 1)),
    ("ConfigSpec", "templating", Message),
    ("ContainerSpec", "image", Bytes(KIB)),
    ("ContainerSpec", "labels", LABELS),
    ("ContainerSpec", "command", List(256, &TEXT)),
    ("ContainerSpec", "args", List(256, &TEXT)),
    ("ContainerSpec", "hostname", NAME),
    ("ContainerSpec", "env", List(1024, &TEXT)),
    ("ContainerSpec", "dir", PATH),
    ("ContainerSpec", "user", NAME),
    ("ContainerSpec", "groups", List(64, &NAME)),
    ("ContainerSpec", "privileges", Message),
    ("ContainerSpec", "init", Message),
    ("ContainerSpec", "tty", Choice),
    ("ContainerSpec", "open_stdin", Choice),
    ("ContainerSpec", "read_only", Choice),
    ("ContainerSpec", "stop_signal", WORD),
    ("ContainerSpec", "mounts", List(64, &Message)),
    ("ContainerSpec", "stop_grace_period", Message),
    ("ContainerSpec", "pull_options", Message),
    ("ContainerSpec", "secrets", List(128, &Message)),
    ("ContainerSpec", "configs", List(128, &Message)),
    ("ContainerSpec", "hosts", List(256, &Bytes(KIB))),
    ("ContainerSpec", "dns_config", Message),
    ("ContainerSpec", "healthcheck", Message),
    ("ContainerSpec", "isolation", Choice),
    ("ContainerSpec", "pidsLimit", AMOUNT),
    ("ContainerSpec", "sysctls", Map(64, &NAME)),
    ("ContainerSpec", "capability_drop", List(64, &WORD)),
    ("ContainerSpec", "ulimits", List(16, &Message)),
    ("ContainerSpec", "oom_score_adj", Range(0, 1000)),
    ("DiscreteGenericResource", "kind", WORD),
    ("DiscreteGenericResource", "value", COUNT),
    ("DNSConfig", "nameservers", List(16, &WORD)),
    ("DNSConfig", "search", List(32, &NAME)),
    ("DNSConfig", "options", List(16, &WORD)),
    ("Driver", "name", WORD),
    ("Driver", "options", Map(16, &Bytes(KIB))),
    ("Duration", "seconds", Range(0, 366 * 24 * 3600)),
    ("Duration", "nanos", Range(0, 999_999_999)),
    ("EndpointSpec", "mode", Choice),
    ("EndpointSpec", "ports", List(256, &Message)),
    ("FileTarget", "name", PATH),
    ("FileTarget", "uid", WORD),
    ("FileTarget", "gid", WORD),
    ("FileTarget", "mode", FILE_MODE),
    ("GenericResource", "named_resource_spec", Message),
    ("GenericResource", "discrete_resource_spec", Message),
    ("HealthConfig", "test", List(64, &TEXT)),
    ("HealthConfig", "interval", Message),
    ("HealthConfig", "timeout", Message),
    ("HealthConfig", "retries", COUNT),
    ("HealthConfig", "start_period", Message),
    ("HealthConfig", "start_interval", Message),
    ("IndexEntry", "key", NAME),
    ("IndexEntry", "val", NAME),
    ("Int64Value", "value", AMOUNT),
    ("IPAMConfig", "family", Choice),
    ("IPAMConfig", "subnet", WORD),
    ("IPAMConfig", "range", WORD),
    ("IPAMConfig", "gateway", WORD),
    ("IPAMConfig", "reserved", Map(16, &WORD)),
    ("IPAMOptions", "driver", Message),
    ("IPAMOptions", "configs", List(8, &Message)),
    ("Mount", "type", Choice),
    ("Mount", "source", NAME),
    ("Mount", "target", PATH),
    ("Mount", "readonly", Choice),
    ("Mount", "consistency", Choice),
    ("Mount", "volume_options", Message),
    ("Mount", "tmpfs_options", Message),
    ("NamedGenericResource", "kind", WORD),
    ("NamedGenericResource", "value", NAME),
    ("NetworkAttachmentConfig", "target", NAME),
    ("NetworkAttachmentConfig", "aliases", List(32, &NAME)),
    ("NetworkSpec", "annotations", Message),
    ("NetworkSpec", "driver_config", Message),
    ("NetworkSpec", "ipv6_enabled", Choice),
    ("NetworkSpec", "internal", Choice),
    ("NetworkSpec", "ipam", Message),
    ("NetworkSpec", "attachable", Choice),
    ("Placement", "constraints", List(32, &Bytes(KIB))),
    ("Placement", "preferences", List(8, &Message)),
    ("Placement", "platforms", List(64, &Message)),
    ("Placement", "max_replicas", COUNT),
    ("PlacementPreference", "spread", Message),
    ("Platform", "architecture", WORD),
    ("Platform", "os", WORD),
    ("PortConfig", "name", WORD),
    ("PortConfig", "protocol", Choice),
    ("PortConfig", "target_port", PORT),
    ("PortConfig", "published_port", PORT),
    ("PortConfig", "publish_mode", Choice),
    ("Privileges", "selinux_context", Message),
    ("Privileges", "seccomp", Message),
    ("Privileges", "apparmor", Message),
    ("Privileges", "no_new_privileges", Choice),
    ("PullOptions", "registry_auth", Bytes(16 * KIB)),
    ("ReplicatedJob", "max_concurrent", TASKS),
    ("ReplicatedJob", "total_completions", TASKS),
    ("ReplicatedService", "replicas", TASKS),
    ("ResourceRequirements", "limits", Message),
    ("ResourceRequirements", "reservations", Message),
    ("ResourceRequirements", "swap_bytes", Message),
    ("ResourceRequirements", "memory_swappiness", Message),
    ("Resources", "nano_cpus", AMOUNT),
    ("Resources", "memory_bytes", AMOUNT),
    ("Resources", "generic", List(16, &Message)),
    ("RestartPolicy", "condition", Choice),
    ("RestartPolicy", "delay", Message),
    ("RestartPolicy", "max_attempts", COUNT),
    ("RestartPolicy", "window", Message),
    ("SecretReference", "secret_id", NAME),
    ("SecretReference", "secret_name", NAME),
    ("SecretReference", "file", Message),
    ("SecretSpec", "annotations", Message),
    ("SecretSpec", "data", Bytes(500 * KIB - 1)),
    ("SecretSpec", "templating", Message),
    ("ServiceSpec", "annotations", Message),
    ("ServiceSpec", "task", Message),
    ("ServiceSpec", "replicated", Message),
    ("ServiceSpec", "global", Message),
    ("ServiceSpec", "replicated_job", Message),
    ("ServiceSpec", "global_job", Message),
    ("ServiceSpec", "update", Message),
    ("ServiceSpec", "rollback", Message),
    ("ServiceSpec", "networks", List(32, &Message)),
    ("ServiceSpec", "endpoint", Message),
    ("SpreadOver", "spread_descriptor", NAME),
    ("TaskSpec", "container", Message),
    ("TaskSpec", "resources", Message),
    ("TaskSpec", "restart", Message),
    ("TaskSpec", "placement", Message),
    ("TaskSpec", "log_driver", Message),
    ("TaskSpec", "networks", List(32, &Message)),
    ("TaskSpec", "force_update", Range(0, 1 << 62)),
    ("TmpfsOptions", "size_bytes", AMOUNT),
    ("TmpfsOptions", "mode", FILE_MODE),
    ("TmpfsOptions", "options", NAME),
    ("Ulimit", "name", WORD),
    ("Ulimit", "soft", AMOUNT),
    ("Ulimit", "hard", AMOUNT),
    ("UpdateConfig", "parallelism", COUNT),
    ("UpdateConfig", "delay", Message),
    ("UpdateConfig", "failure_action", Choice),
    ("UpdateConfig", "monitor", Message),
    ("UpdateConfig", "max_failure_ratio", Range(0, 1)),
    ("UpdateConfig", "order", Choice),
    ("VolumeOptions", "nocopy", Choice),
    ("VolumeOptions", "labels", LABELS),
    ("VolumeOptions", "driver_config", Message),
    ("VolumeOptions", "subpath", PATH),
];

/// Returns the bound of a field, or `None` if it is forbidden.
pub(super) fn bound(message: &str, field: &str) -> Option<Bound> {
    static BY_MESSAGE: LazyLock<HashMap<&str, HashMap<&str, Bound>>> = LazyLock::new(|| {
        let mut messages: HashMap<&str, HashMap<&str, Bound>> = HashMap::new();
        for &(message, field, bound) in ALLOWED {
            messages.entry(message).or_default().insert(field, bound);
        }
        messages
    });
    BY_MESSAGE.get(message)?.get(field).copied()
}

/// Checks that `spec` sets only listed fields.
pub(super) fn check_listed(spec: &impl prost::Name) -> Result<(), String> {
    walk(&reflect(spec)?, |_, _, _| Ok(()))
}

/// Checks that `spec` sets only listed fields, and those within their bounds.
pub(super) fn check_bounds(spec: &impl prost::Name) -> Result<(), String> {
    walk(&reflect(spec)?, check_value)
}

fn reflect<M: prost::Name>(spec: &M) -> Result<DynamicMessage, &'static str> {
    let descriptor = DESCRIPTORS
        .get_message_by_name(&M::full_name())
        .ok_or(M::NAME)?;
    DynamicMessage::decode(descriptor, spec.encode_to_vec().as_slice()).map_err(|_| M::NAME)
}

type CheckValue = fn(&FieldDescriptor, &Value, Bound) -> Result<(), String>;

/// Calls `check` for each field that is set, at any depth. Fails on one that is not listed.
fn walk(message: &DynamicMessage, check: CheckValue) -> Result<(), String> {
    let descriptor = message.descriptor();
    for (field, value) in message.fields() {
        let name = || format!("{}.{}", descriptor.name(), field.name());
        let bound = bound(descriptor.name(), field.name()).ok_or_else(name)?;
        check(&field, value, bound).map_err(|excess| format!("{} with {excess}", name()))?;
        let items = value.as_list().unwrap_or(std::slice::from_ref(value));
        for inner in items.iter().filter_map(Value::as_message) {
            walk(inner, check)?;
        }
    }
    Ok(())
}

/// Checks a field's value against its bound, recursing into lists and maps. A bound that does not
/// fit the value's type refuses the value.
fn check_value(field: &FieldDescriptor, value: &Value, bound: Bound) -> Result<(), String> {
    match (bound, value) {
        (Choice, Value::Bool(_)) | (Message, Value::Message(_)) => Ok(()),
        (Choice, Value::EnumNumber(number)) => {
            let declared = field.kind().as_enum().and_then(|e| e.get_value(*number));
            declared
                .map(drop)
                .ok_or_else(|| format!("the unknown value {number}"))
        }
        (Range(min, max), Value::I32(n)) => check_range(i64::from(*n), min, max),
        (Range(min, max), Value::U32(n)) => check_range(i64::from(*n), min, max),
        (Range(min, max), Value::I64(n)) => check_range(*n, min, max),
        (Range(min, max), Value::U64(n)) => check_range(i128::from(*n), min.into(), max.into()),
        (Range(min, max), Value::F32(n)) => check_range(*n, min as f32, max as f32),
        (Bytes(max), Value::String(text)) => check_count(text.len(), "bytes", max),
        (Bytes(max), Value::Bytes(data)) => check_count(data.len(), "bytes", max),
        (List(max, each), Value::List(items)) => {
            check_count(items.len(), "items", max)?;
            items
                .iter()
                .try_for_each(|item| check_value(field, item, *each))
        }
        (Map(max, each), Value::Map(entries)) => {
            check_count(entries.len(), "entries", max)?;
            for (key, value) in entries {
                check_count(
                    key.as_str().map_or(0, str::len),
                    "bytes in a key",
                    NAME_BYTES,
                )?;
                check_value(field, value, *each)?;
            }
            Ok(())
        }
        _ => Err("a value of this type".into()),
    }
}

fn check_range<N: PartialOrd + std::fmt::Display>(number: N, min: N, max: N) -> Result<(), String> {
    if min <= number && number <= max {
        return Ok(());
    }
    Err(format!(
        "the value {number}: the limits are {min} and {max}"
    ))
}

pub(super) fn check_count(count: usize, unit: &str, max: usize) -> Result<(), String> {
    if count > max {
        return Err(format!("{count} {unit}: the limit is {max}"));
    }
    Ok(())
}
