//! Recognition of paths on *network storage*: file systems that several hosts can mount at once.

use std::path::{Path, PathBuf};

use super::mount_table::{self, Mount};
use super::share::resolve_until;

/// The types of NFS, CIFS, Ceph and Gluster. Other FUSE file systems, such as mergerfs, may be local.
const NETWORK_TYPES: [&str; 9] = [
    "ceph",
    "cifs",
    "fuse.ceph",
    "fuse.ceph-fuse",
    "fuse.glusterfs",
    "glusterfs",
    "nfs",
    "nfs4",
    "smb3",
];

/// Returns those of `paths` that this host has on network storage. Makes no call to a share, and
/// triggers no automounter. Blocks.
pub(crate) fn select_paths(paths: Vec<String>) -> Vec<String> {
    select_among(&mount_table::read_with_automounts(), paths)
}

/// Returns true if this host has mounted any network storage. Blocks.
pub(crate) fn is_mounted() -> bool {
    mount_table::read().iter().any(is_network_storage)
}

/// A root on NFS does not count, since each diskless host has its own.
fn is_network_storage(mount: &Mount) -> bool {
    NETWORK_TYPES.contains(&mount.fs_type.as_str()) && mount.point.parent().is_some()
}

fn select_among(mounts: &[Mount], mut paths: Vec<String>) -> Vec<String> {
    if !mounts.iter().any(is_network_storage) {
        return Vec::new();
    }

    let may_hang = |mount: &&Mount| mount.is_share() || mount.is_automount();
    let untouched = mounts.iter().filter(may_hang);
    let untouched: Vec<PathBuf> = untouched.map(|mount| mount.point.clone()).collect();

    paths.retain(|path| {
        // Links are followed up to the first share. From there on, only the table is consulted.
        let path = Path::new(path);
        let reached = resolve_until(path, &untouched);
        let is_direct = path.starts_with(&reached);
        let holder = mount_table::holder(mounts, if is_direct { path } else { &reached });
        holder.is_some_and(is_network_storage)
    });
    paths
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_paths_on_network_file_systems_are_selected() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        symlink(root.join("nas/apps"), root.join("link")).unwrap();
        let mounts = [
            ("", "ext4"),
            ("nas", "nfs4"),
            ("nas/disk", "xfs"),
            ("auto", "autofs"),
            ("auto/mounted", "cifs"),
            ("pool", "fuse.mergerfs"),
            ("gluster", "fuse.glusterfs"),
        ];
        let lines = mounts.map(|(point, fs_type)| {
            format!(
                "1 1 0:1 / {}/{point} rw - {fs_type} source rw",
                root.display()
            )
        });
        let mounts = mount_table::parse_with_automounts(&lines.join("\n"));

        let shared = ["nas", "nas/db", "link/db", "auto/mounted/db", "gluster/db"];
        let local = ["db", "nasty", "nas/disk/db", "auto/idle/db", "pool/db"];
        let paths = |names: &[&str]| -> Vec<String> {
            let paths = names.iter().map(|name| root.join(name));
            paths.map(|path| path.display().to_string()).collect()
        };
        let selected = select_among(&mounts, paths(&[shared, local].concat()));
        assert_eq!(selected, paths(&shared));
    }

    #[test]
    fn root_of_a_diskless_host_is_local() {
        let mounts = mount_table::parse("1 1 0:1 / / rw - nfs nas:/hosts/a rw");
        assert!(select_among(&mounts, vec!["/srv/db".to_owned()]).is_empty());
    }
}
