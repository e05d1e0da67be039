//! The JSON form of container specs. See [`super::json`] for the syntax of `model!`.

use super::json::*;
use crate::api::types::privileges::credential_spec::Source;
use crate::api::types::*;
use crate::docker_api::error::{Error, Result};

const ISOLATION: Enum = Enum::new(&["default", "process", "hyperv"]);
const SECCOMP_MODE: Enum = Enum::new(&["default", "unconfined", "custom"]);
const APPARMOR_MODE: Enum = Enum::new(&["default", "disabled"]);
const CONSISTENCY: Enum = Enum::new(&["", "consistent", "cached", "delegated"]);
const MOUNT_TYPE: Enum = Enum::new(&["bind", "volume", "tmpfs", "npipe", "cluster"])
    .or_error(r#"invalid MountType: "{}""#);
const PROPAGATION: Enum = Enum::new(&[
    "rprivate", "private", "rshared", "shared", "rslave", "slave",
])
.or_error(r#"invalid MountPropagation: "{}""#);

model!(ContainerSpec {
    "Image" => image,
    "Labels" => labels,
    "Command" => command,
    "Args" => args,
    "Hostname" => hostname,
    "Env" => env,
    "Dir" => dir,
    "User" => user,
    "Groups" => groups,
    "Privileges" => privileges,
    "Init" => init,
    "StopSignal" => stop_signal,
    "TTY" => tty,
    "OpenStdin" => open_stdin,
    "ReadOnly" => read_only,
    "Mounts" => mounts,
    "StopGracePeriod" => stop_grace_period,
    "Healthcheck" => healthcheck,
    "Hosts" => hosts,
    "DNSConfig" => dns_config,
    "Secrets" => secrets,
    "Configs" => configs,
    "Isolation" => isolation: ISOLATION,
    "Sysctls" => sysctls [since 40],
    "CapabilityAdd" => capability_add [since 41],
    "CapabilityDrop" => capability_drop [since 41],
    "Ulimits" => ulimits [since 41],
    "OomScoreAdj" => oom_score_adj [since 46],
});

model!(container_spec::DnsConfig {
    "Nameservers" => nameservers: Address,
    "Search" => search,
    "Options" => options,
});

model!(container_spec::Ulimit {
    "Name" => name: Always,
    "Hard" => hard: Always,
    "Soft" => soft: Always,
});

model!(HealthConfig {
    "Test" => test,
    "Interval" => interval: NonZero,
    "Timeout" => timeout: NonZero,
    "StartPeriod" => start_period: NonZero,
    "StartInterval" => start_interval: NonZero [since 44],
    "Retries" => retries,
});

model!(Privileges {
    "CredentialSpec" => credential_spec: Always,
    "SELinuxContext" => selinux_context: Always,
    "Seccomp" => seccomp [since 44],
    "AppArmor" => apparmor [since 44],
    "NoNewPrivileges" => no_new_privileges: Always [since 44],
});

model!(privileges::SeLinuxContext {
    "Disable" => disable: Always,
    "User" => user: Always,
    "Role" => role: Always,
    "Type" => r#type: Always,
    "Level" => level: Always,
});

model!(privileges::SeccompOpts { "Mode" => mode: SECCOMP_MODE, "Profile" => profile });
model!(privileges::AppArmorOpts { "Mode" => mode: APPARMOR_MODE });

model!(privileges::CredentialSpec {} write |this, w| {
    let (config, file, registry) = match &this.source {
        Some(Source::Config(id)) => (id.as_str(), "", ""),
        Some(Source::File(path)) => ("", path.as_str(), ""),
        Some(Source::Registry(key)) => ("", "", key.as_str()),
        None => ("", "", ""),
    };
    w.always("Config", &config);
    w.always("File", &file);
    w.always("Registry", &registry);
} read |this, input| {
    this.source = Some(credential_source(input)?);
});

fn credential_source(input: Input) -> Result<Source> {
    let config = input.field("Config").since(40).decode()?;
    let file = input.field("File").decode()?;
    let registry = input.field("Registry").decode()?;
    let mut sources = vec![
        ("config", Source::Config(config)),
        ("file", Source::File(file)),
        ("registry", Source::Registry(registry)),
    ];
    sources.retain(|(_, Source::Config(s) | Source::File(s) | Source::Registry(s))| !s.is_empty());
    let reason = match sources.as_slice() {
        [(_, source)] => return Ok(source.clone()),
        [] => r#"must either provide "file", "registry", or "config" for credential spec"#.into(),
        [(a, _), (b, _)] => format!("cannot specify both {a:?} and {b:?} credential specs"),
        _ => r#"cannot specify both "config", "file", and "registry" credential specs"#.into(),
    };
    Err(Error::invalid(format!("invalid CredentialSpec: {reason}")))
}

model!(Mount {
    "Type" => r#type: MOUNT_TYPE,
    "Source" => source,
    "Target" => target,
    "ReadOnly" => readonly,
    "Consistency" => consistency: CONSISTENCY,
    "BindOptions" => bind_options,
    "VolumeOptions" => volume_options,
    "TmpfsOptions" => tmpfs_options,
} read |this, input| {
    // Drop empty bind options: their propagation would default to "rprivate", which an Engine
    // rejects if the mount's source contains the Engine's data directory.
    let propagation: String = input.field("BindOptions").field("Propagation").decode()?;
    if propagation.is_empty() && this.bind_options == Some(Default::default()) {
        this.bind_options = None;
    }
});

model!(mount::BindOptions {
    "Propagation" => propagation: PROPAGATION,
    "NonRecursive" => nonrecursive,
    "CreateMountpoint" => createmountpoint,
    "ReadOnlyNonRecursive" => readonlynonrecursive,
    "ReadOnlyForceRecursive" => readonlyforcerecursive,
});

model!(mount::VolumeOptions {
    "NoCopy" => nocopy,
    "Labels" => labels,
    "Subpath" => subpath,
    "DriverConfig" => driver_config,
});

// In JSON, `Options` is a list of lists of strings. The protobuf field is a single string, in which
// Engines expect that list as JSON text.
model!(mount::TmpfsOptions { "SizeBytes" => size_bytes, "Mode" => mode } write |this, w| {
    let options: Vec<Vec<String>> = serde_json::from_str(&this.options).unwrap_or_default();
    w.optional("Options", &options);
} read |this, input| {
    let options: Vec<Vec<String>> = input.field("Options").since(46).decode()?;
    if !options.is_empty() {
        this.options = serde_json::Value::from(options).to_string();
    }
});

model!(RuntimeTarget {});

model!(FileTarget {
    "Name" => name: Always,
    "UID" => uid: Always,
    "GID" => gid: Always,
    "Mode" => mode: Always,
});

model!(SecretReference {
    "SecretID" => secret_id: Always,
    "SecretName" => secret_name: Always,
} write |this, w| {
    if let Some(secret_reference::Target::File(file)) = &this.target {
        w.always("File", file);
    }
} read |this, input| {
    this.target = input.field("File").decode_variant(secret_reference::Target::File)?;
});

model!(ConfigReference {
    "ConfigID" => config_id: Always,
    "ConfigName" => config_name: Always,
} write |this, w| {
    match &this.target {
        Some(config_reference::Target::File(file)) => w.always("File", file),
        Some(config_reference::Target::Runtime(runtime)) => w.always("Runtime", runtime),
        None => {}
    }
} read |this, input| {
    this.target = Some(config_target(input)?);
});

fn config_target(input: Input) -> Result<config_reference::Target> {
    let reason = match (
        input.field("File").decode()?,
        input.field("Runtime").since(40).decode()?,
    ) {
        (Some(file), None) => return Ok(config_reference::Target::File(file)),
        (None, Some(runtime)) => return Ok(config_reference::Target::Runtime(runtime)),
        (None, None) => "either File or Runtime should be set",
        (Some(_), Some(_)) => "cannot specify both File and Runtime",
    };
    Err(Error::invalid(format!("invalid Config: {reason}")))
}
