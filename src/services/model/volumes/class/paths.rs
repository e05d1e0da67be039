//! The paths of a host, and those among them that hold no data of a service.
//!
//! Each list here names an exception. A path that is on none of them is data, because a needless
//! wait for a node is visible and can be undone, whereas a start on an empty directory is neither.

use std::path::{Component, Path, PathBuf};

/// The directories that hold the host's own files.
const SYSTEM_DIRS: &str = "/dev /proc /run /sys /tmp /var/lib/docker /var/log /var/run";

/// The host's own files in `/etc`. Panels and programs such as Pi-hole keep their data beside them.
const HOST_SETTINGS: &str = "ca-certificates docker/certs.d docker/daemon.json fstab group \
    hostname hosts localtime machine-id mtab nsswitch.conf os-release passwd pki/ca-trust \
    pki/tls/certs resolv.conf shadow ssl/certs timezone";

/// The directories in which images keep their settings.
const SETTINGS_DIRS: [&str; 2] = ["/etc", "/usr/local/etc"];

/// The suffixes of settings and certificates, which stack files often bind without `:ro`.
const SETTINGS_SUFFIXES: &str =
    "cer cfg cnf conf config crt d ini json key pem properties toml xml yaml yml";

const DOCKER_VOLUMES_DIR: &str = "/var/lib/docker/volumes";

/// Removes `.`, `..` and needless slashes from a path, as an Engine does.
pub(super) fn clean(path: impl AsRef<Path>) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.as_ref().components() {
        if component == Component::ParentDir {
            cleaned.pop();
        } else {
            cleaned.push(component);
        }
    }
    cleaned
}

pub(super) fn is_socket(path: &Path) -> bool {
    has_suffix(path, "sock socket")
}

/// Returns true if a host path that a container sees at `target` holds no data. Both are clean.
pub(super) fn holds_no_data(path: &Path, target: &Path) -> bool {
    let is_host_setting = path.strip_prefix("/etc").is_ok_and(|rest| {
        rest.as_os_str().is_empty() || HOST_SETTINGS.split(' ').any(|it| rest.starts_with(it))
    });
    let is_system = SYSTEM_DIRS.split(' ').any(|dir| path.starts_with(dir));

    path.parent().is_none()
        || is_host_setting
        || (is_system && within_volume(path).is_none())
        || (SETTINGS_DIRS.iter().any(|it| target.starts_with(it)) && is_settings(target))
}

/// Returns the paths above a directory other than `/`, and the volume in whose `_data` it lies.
pub(crate) fn enclosing(directory: &str) -> impl Iterator<Item = &str> {
    let path = Path::new(directory);
    let volume =
        within_volume(path).and_then(|_| path.strip_prefix(DOCKER_VOLUMES_DIR).ok()?.iter().next());
    let parents = path.ancestors().skip(1).filter(|it| it.parent().is_some());
    let names = parents.map(Path::as_os_str).chain(volume);
    names.filter_map(|it| it.to_str())
}

pub(super) fn is_settings(path: &Path) -> bool {
    has_suffix(path, SETTINGS_SUFFIXES)
}

/// Returns `NAME/REST` for the path `/var/lib/docker/volumes/NAME/_data/REST`.
pub(super) fn within_volume(path: &Path) -> Option<PathBuf> {
    let mut parts = path.strip_prefix(DOCKER_VOLUMES_DIR).ok()?.iter();
    let name = parts.next()?;
    (parts.next()? == "_data").then(|| Path::new(name).join(parts.as_path()))
}

fn has_suffix(path: &Path, suffixes: &str) -> bool {
    let suffix = path.extension().unwrap_or_default();
    suffixes.split(' ').any(|known| suffix == known)
}
