//! Host information for the node description.

use std::io;

use crate::api::types::{
    EngineDescription, NodeDescription, Platform, PluginDescription, Resources,
};

/// Returns the host's name, platform, CPUs and memory.
pub(crate) fn describe() -> io::Result<NodeDescription> {
    let cpus = std::thread::available_parallelism()?;
    Ok(NodeDescription {
        resources: Some(Resources {
            nano_cpus: i64::try_from(cpus.get())
                .unwrap_or(i64::MAX)
                .saturating_mul(1_000_000_000),
            memory_bytes: total_memory_bytes()?,
            generic: Vec::new(),
        }),
        ..name_and_platform()
    })
}

pub(super) fn name_and_platform() -> NodeDescription {
    let system = rustix::system::uname();
    let text = |text: &std::ffi::CStr| text.to_string_lossy().into_owned();
    NodeDescription {
        hostname: text(system.nodename()),
        platform: Some(Platform {
            architecture: text(system.machine()),
            os: text(system.sysname()).to_lowercase(),
        }),
        ..Default::default()
    }
}

/// Describes `swarmd` as the node's engine. Each plugin is given as `(type, name)`.
pub(super) fn engine(plugins: &[(&str, &str)]) -> EngineDescription {
    let plugins = plugins.iter().map(|&(kind, name)| PluginDescription {
        r#type: kind.to_owned(),
        name: name.to_owned(),
    });
    EngineDescription {
        engine_version: format!("swarmd/{}", env!("CARGO_PKG_VERSION")),
        plugins: plugins.collect(),
        ..Default::default()
    }
}

fn total_memory_bytes() -> io::Result<i64> {
    let text = std::fs::read_to_string("/proc/meminfo")?;
    text.lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))
        .and_then(|rest| rest.trim().strip_suffix("kB")?.trim().parse::<i64>().ok())
        .map(|kib| kib.saturating_mul(1024))
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no MemTotal in /proc/meminfo"))
}
