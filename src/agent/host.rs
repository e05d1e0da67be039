//! Host information for the node description.

use crate::api::naming::ENGINE_VERSION;
use crate::api::types::{
    EngineDescription, NodeDescription, Platform, PluginDescription, Resources,
};
use crate::runtime::processors;

/// Returns the host's name, platform, CPUs and memory.
pub(crate) fn describe() -> NodeDescription {
    let memory = rustix::system::sysinfo();
    let system = rustix::system::uname();
    let text = |text: &std::ffi::CStr| text.to_string_lossy().into_owned();
    NodeDescription {
        hostname: text(system.nodename()),
        platform: Some(Platform {
            architecture: text(system.machine()),
            os: text(system.sysname()).to_lowercase(),
        }),
        resources: Some(Resources {
            nano_cpus: processors() as i64 * 1_000_000_000,
            memory_bytes: memory.totalram as i64 * i64::from(memory.mem_unit),
            generic: Vec::new(),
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
        engine_version: ENGINE_VERSION.to_owned(),
        plugins: plugins.collect(),
        ..Default::default()
    }
}
