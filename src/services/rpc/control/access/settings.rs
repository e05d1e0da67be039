//! Checks for values of allowed fields that would give access to a host or to another stack.
//!
//! Each function describes the first forbidden setting of a spec, to follow "may not use".

use super::fields;
use crate::api::naming::is_host_image;
use crate::api::network::{IPAM_DRIVER, OVERLAY_DRIVER};
use crate::api::types::*;

/// The drivers of one kind that are allowed besides the default, and the keys of their options.
pub(super) struct Drivers {
    kind: &'static str,
    names: &'static [&'static str],
    options: &'static [&'static str],
}

/// Other log drivers make the Engine connect to an address or socket of the client's choice.
const LOG_DRIVERS: Drivers = Drivers {
    kind: "log",
    names: &["json-file", "local", "none"],
    options: &[
        "max-size",
        "max-file",
        "compress",
        "mode",
        "max-buffer-size",
        "tag",
        "labels",
        "env",
    ],
};
/// The options of the local driver can bind any path of the host.
pub(super) const VOLUME_DRIVERS: Drivers = Drivers {
    kind: "volume",
    names: &["local"],
    options: &[],
};
/// VXLAN IDs in particular are not allowed, because they could be those of another network.
const NETWORK_DRIVERS: Drivers = Drivers {
    kind: "network",
    names: &[OVERLAY_DRIVER],
    options: &["encrypted", "com.docker.network.driver.mtu"],
};
const IPAM_DRIVERS: Drivers = Drivers {
    kind: "IPAM",
    names: &[IPAM_DRIVER],
    options: &[],
};

/// The allowed ulimits. Others give priority over the host's processes, or use up limits that root
/// shares with the host.
const ULIMITS: &[&str] = &[
    "as", "core", "cpu", "data", "fsize", "locks", "memlock", "nofile", "nproc", "rss", "stack",
];

impl Drivers {
    pub(super) fn check(&self, driver: &Driver) -> Result<(), String> {
        if !driver.name.is_empty() && !self.names.contains(&driver.name.as_str()) {
            return Err(format!("the {} driver {}", self.kind, driver.name));
        }
        for key in driver.options.keys() {
            if !self.options.contains(&key.as_str()) {
                return Err(format!("the {} driver option {key}", self.kind));
            }
        }
        Ok(())
    }
}

pub(super) fn check_service(spec: &ServiceSpec) -> Result<(), String> {
    let container = spec.task().container();
    container.mounts.iter().try_for_each(check_mount)?;
    if is_host_image(&container.image) {
        return Err(format!("the image {}", container.image));
    }

    for name in container.sysctls.keys() {
        // A runtime makes a path of the name, which must not lead out of /proc/sys/net.
        if !name.starts_with("net.") || name.contains('/') {
            return Err(format!("the sysctl {name}"));
        }
    }
    for ulimit in &container.ulimits {
        if !ULIMITS.contains(&ulimit.name.as_str()) {
            return Err(format!("the ulimit {}", ulimit.name));
        }
    }
    if container.oom_score_adj < 0 {
        return Err("a negative ContainerSpec.oom_score_adj".into());
    }

    LOG_DRIVERS.check(spec.task().log_driver())?;
    fields::check_listed(spec)
}

fn check_mount(mount: &Mount) -> Result<(), String> {
    let kind = mount.r#type();
    if !matches!(kind, mount::Type::Volume | mount::Type::Tmpfs) {
        return Err(format!("{} mounts", kind.as_str_name().to_lowercase()));
    }
    let subpath = &mount.volume_options().subpath;
    if subpath.split('/').any(|part| part == "..") {
        return Err(format!("the subpath {subpath}"));
    }
    VOLUME_DRIVERS.check(mount.volume_options().driver_config())
}

pub(super) fn check_network(spec: &NetworkSpec) -> Result<(), String> {
    NETWORK_DRIVERS.check(spec.driver_config())?;
    IPAM_DRIVERS.check(spec.ipam().driver())?;
    fields::check_listed(spec)
}
