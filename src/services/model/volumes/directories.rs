//! Host directories, which count as local volumes.
//!
//! A database that binds `/srv/db` has its rows on one node, just as with a named volume. The path
//! usually exists on the other nodes too, so the database would start empty there. A directory is
//! recorded like a volume whose name is the path. A volume's name has no slash, so the two never
//! collide.

use std::path::{Component, Path, PathBuf};

use crate::api::types::{Mount, mount};

/// Maximum length of a path on Linux.
const PATH_BYTES_MAX: usize = 4096;

/// The directories that hold the host's own files, and no data of a service.
const SYSTEM_DIRS: [&str; 9] = [
    "/dev",
    "/etc",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/var/lib/docker",
    "/var/log",
    "/var/run",
];

/// Dokploy keeps the files of its applications here.
const DOKPLOY_DIR: &str = "/etc/dokploy";
const DOCKER_VOLUMES_DIR: &str = "/var/lib/docker/volumes";

/// Returns the path on the host that a mount shows: the source of a bind mount, or the device of a
/// local volume with the option `o: bind`.
pub(crate) fn host_path(mount: &Mount) -> Option<&str> {
    if mount.r#type() == mount::Type::Bind {
        return Some(&mount.source);
    }

    let driver = mount.volume_options().driver_config();
    let mut flags = driver.options.get("o")?.split(',');
    let is_bound = matches!(driver.name.as_str(), "" | "local")
        && flags.any(|flag| matches!(flag, "bind" | "rbind"));
    let device = driver.options.get("device")?;
    is_bound.then_some(device)
}

/// Returns true if a mount shows a host path that [may hold a service's data](holds_user_data).
pub(super) fn is_data_directory(mount: &Mount) -> bool {
    host_path(mount).is_some_and(|path| holds_user_data(path, &mount.target))
}

/// Returns true if a host path that a container sees at `target` may hold a service's data. A socket
/// does not, and neither does a file of settings below the container's `/etc`.
pub(crate) fn holds_user_data(path: &str, target: &str) -> bool {
    !is_system_path(&clean(path)) && !clean(target).starts_with("/etc")
}

/// Returns the name under which a host path is recorded, or `None` if it holds no data or no Engine
/// could mount it. All spellings of a path, such as `/srv/db` and `/srv//db/`, have one name.
pub(super) fn name_of(path: &str) -> Option<String> {
    let is_valid = path.starts_with('/') && path.len() <= PATH_BYTES_MAX && !path.contains('\0');
    let path = Some(clean(path)).filter(|path| is_valid && !is_system_path(path))?;
    path.into_os_string().into_string().ok()
}

/// Removes `.`, `..` and needless slashes from a path, as an Engine does.
fn clean(path: &str) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in Path::new(path).components() {
        if component == Component::ParentDir {
            cleaned.pop();
        } else {
            cleaned.push(component);
        }
    }
    cleaned
}

fn is_system_path(path: &Path) -> bool {
    if path.parent().is_none() || path.extension().is_some_and(|suffix| suffix == "sock") {
        return true;
    }

    let is_volume_data = path
        .strip_prefix(DOCKER_VOLUMES_DIR)
        .is_ok_and(|rest| rest.iter().nth(1).is_some_and(|name| name == "_data"));
    let is_data = is_volume_data || path.starts_with(DOKPLOY_DIR);
    !is_data && SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_path_have_one_name() {
        for path in ["/srv/db", "/srv/db/", "//srv/./db", "/tmp/../srv/db"] {
            assert_eq!(name_of(path).as_deref(), Some("/srv/db"), "{path}");
        }
    }

    #[test]
    fn only_paths_with_user_data_have_a_name() {
        for path in [
            "/srv/my db",
            "/etcd",
            "/tmpdata",
            "/etc/dokploy/applications/shop",
            "/var/lib/docker/volumes/data/_data",
            "/var/lib/docker/volumes/data/_data/pg",
            "/var/lib/docker-data",
        ] {
            assert_eq!(name_of(path).as_deref(), Some(path));
        }

        let too_long = "/a".repeat(2049);
        for path in [
            "/",
            "/srv/..",
            "/srv/podman.sock",
            "/var/run/docker.sock",
            "/etc",
            "/etc/localtime",
            "/var/log/nginx",
            "/var/lib/docker/volumes",
            "/var/lib/docker/containers",
            "relative",
            "/srv/\0",
            too_long.as_str(),
        ] {
            assert_eq!(name_of(path), None, "{path:.40}");
        }
    }
}
