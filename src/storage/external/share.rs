//! Recognition of paths on *shares*: file systems that depend on a server or a FUSE process.

use std::fs;
use std::path::{Component, Path, PathBuf};

use super::mount_table::{self, Mount};

/// The most symbolic links that are followed for one path, as in the kernel.
const LINKS_MAX: usize = 40;

/// Returns whether `path` is, or would be created, below the mount point of a share. Makes no call
/// to that share. Blocks.
pub(crate) fn is_on_share(path: &Path) -> bool {
    let shares = find_shares(mount_table::read());
    !shares.is_empty() && leads_to_any(path, &shares)
}

/// Returns whether `path` is, or would be created, below the mark of an automounter, which may mount
/// a share there at any time. Does not make it act. Blocks.
pub(crate) fn is_below_automounter(path: &Path) -> bool {
    leads_to_any(path, &find_marks(mount_table::read_with_automounts()))
}

/// Returns whether `path` is, or would be created, below `mount_point`. Makes no call there. Blocks.
pub(crate) fn leads_to(path: &Path, mount_point: &Path) -> bool {
    leads_to_any(path, &[mount_point.to_owned()])
}

/// Returns the mount points of the automounters among `mounts`.
fn find_marks(mounts: Vec<Mount>) -> Vec<PathBuf> {
    let marks = mounts.into_iter().filter(Mount::is_automount);
    marks.map(|mount| mount.point).collect()
}

/// Returns the mount points of the shares among `mounts`.
fn find_shares(mounts: Vec<Mount>) -> Vec<PathBuf> {
    let shares = mounts.into_iter().filter(Mount::is_share);
    shares.map(|mount| mount.point).collect()
}

/// Returns the absolute path at which `path` is or would be created. Unlike `canonicalize`, it
/// follows a link whose target is missing, such as one into an empty mount point. Blocks, and may
/// hang.
pub(crate) fn resolve(path: &Path) -> PathBuf {
    resolve_until(path, &[])
}

/// Returns whether resolving `path` reaches one of `mount_points`.
fn leads_to_any(path: &Path, mount_points: &[PathBuf]) -> bool {
    mount_points.contains(&resolve_until(path, mount_points))
}

/// Resolves `path` one name at a time, and stops at the first of `mount_points` that it reaches.
/// `canonicalize` would go on, and so ask the share.
pub(super) fn resolve_until(path: &Path, mount_points: &[PathBuf]) -> PathBuf {
    let mut remaining = std::path::absolute(path).unwrap_or_default();
    let mut resolved = PathBuf::new();
    let mut link_count = 0;
    loop {
        let mut components = remaining.components();
        match components.next() {
            None => return resolved,
            Some(Component::ParentDir) => drop(resolved.pop()),
            Some(component) => resolved.push(component),
        }
        remaining = components.as_path().to_owned();

        if mount_points.contains(&resolved) {
            return resolved;
        }
        if link_count < LINKS_MAX
            && let Ok(target) = fs::read_link(&resolved)
        {
            link_count += 1;
            resolved.pop();
            remaining = target.join(remaining);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn shares_are_found_by_their_type() {
        let mounts = "1 1 8:0 / / rw shared:1 - ext4 /dev/vda rw\n\
                      2 1 0:2 / /sys/fs/fuse/connections rw - fusectl fusectl rw\n\
                      3 1 0:3 / /mnt/nas rw shared:3 master:2 - nfs4 nas:/export rw,hard\n\
                      4 1 0:4 / /mnt/my\\040box rw - fuse.sshfs user@host: rw\n";
        let expected = ["/mnt/nas", "/mnt/my box"].map(PathBuf::from);
        assert_eq!(find_shares(mount_table::parse(mounts)), expected);
    }

    #[test]
    fn idle_automounter_is_found_by_its_mark() {
        let mounts = "1 1 8:0 / / rw - ext4 /dev/vda rw\n\
                      2 1 0:2 / /mnt/nas rw - autofs systemd-1 rw,direct\n\
                      3 1 0:3 / /net rw - autofs -hosts rw,indirect\n";
        let marks = find_marks(mount_table::parse_with_automounts(mounts));

        for (path, expected) in [
            ("/mnt/nas", true),
            ("/mnt/nas/swarm", true),
            ("/net/nas/export/swarm", true),
            ("/mnt/nas2", false),
        ] {
            assert_eq!(leads_to_any(Path::new(path), &marks), expected, "{path}");
        }
    }

    #[test]
    fn links_are_followed_up_to_a_share() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let shares = [root.join("share")];
        fs::create_dir(root.join("local")).unwrap();
        symlink(root.join("share/a"), root.join("absolute")).unwrap();
        symlink("../absolute", root.join("local/relative")).unwrap();
        symlink("loop", root.join("loop")).unwrap();

        for (path, is_on_share) in [
            ("share", true),
            ("share/missing/file", true),
            ("absolute/file", true),
            ("local/relative/file", true),
            ("local/file", false),
            ("shared", false),
            ("loop/file", false),
        ] {
            let found = leads_to_any(&root.join(path), &shares);
            assert_eq!(found, is_on_share, "{path}");
        }
    }
}
