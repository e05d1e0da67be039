//! The mount table, and recognition of *shares*: file systems that depend on a server or a FUSE
//! process.

use std::fs;
use std::path::{Component, Path, PathBuf};

/// The types of shares in the mount table. That of FUSE may have a suffix, as in `fuse.sshfs`.
const SHARE_TYPES: [&str; 9] = [
    "9p", "ceph", "cifs", "fuse", "fuseblk", "nfs", "nfs4", "smb3", "virtiofs",
];
/// The most symbolic links that are followed for one path, as in the kernel.
const LINKS_MAX: usize = 40;

/// A mounted file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    pub point: PathBuf,
    /// The directory of the file system that appears at `point`. It is `/`, unless the mount shows
    /// only a part, as a bind mount may.
    pub root: PathBuf,
    pub is_share: bool,
}

/// Returns whether `path` is, or would be created, below the mount point of a share. Makes no call
/// to that share. Blocks.
pub(crate) fn is_on_share(path: &Path) -> bool {
    let shares = find_shares(read_mounts());
    !shares.is_empty() && leads_to_any(path, &shares)
}

/// Returns the mounts of this process, or none if the table is unreadable. Blocks.
pub(crate) fn read_mounts() -> Vec<Mount> {
    let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
    parse_mounts(&String::from_utf8_lossy(&table))
}

/// Parses a table in the format of proc_pid_mountinfo(5). An `autofs` entry is left out: it only
/// marks the place at which an automounter will mount something, and stays if that fails.
pub(crate) fn parse_mounts(table: &str) -> Vec<Mount> {
    let mut mounts = Vec::new();
    for line in table.lines() {
        let mut fields = line.split(' ').skip(3);
        let (Some(root), Some(point)) = (fields.next(), fields.next()) else {
            continue;
        };
        // A dash ends the optional fields, and the type follows.
        let Some(kind) = fields.skip_while(|field| *field != "-").nth(1) else {
            continue;
        };
        if kind == "autofs" {
            continue;
        }

        mounts.push(Mount {
            point: unescape(point),
            root: unescape(root),
            is_share: SHARE_TYPES.contains(&kind) || kind.starts_with("fuse."),
        });
    }
    mounts
}

/// Decodes a path in the mount table.
fn unescape(field: &str) -> PathBuf {
    let path = field
        .replace(r"\040", " ")
        .replace(r"\011", "\t")
        .replace(r"\012", "\n")
        .replace(r"\134", "\\");
    PathBuf::from(path)
}

/// Returns the mount points of the shares among `mounts`.
fn find_shares(mounts: Vec<Mount>) -> Vec<PathBuf> {
    let shares = mounts.into_iter().filter(|mount| mount.is_share);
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
fn resolve_until(path: &Path, mount_points: &[PathBuf]) -> PathBuf {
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
        assert_eq!(find_shares(parse_mounts(mounts)), expected);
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
