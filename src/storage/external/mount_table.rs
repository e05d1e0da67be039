//! The mount table of a process. Reading it makes no call to any of its file systems.

use std::fs;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::path::{Path, PathBuf};

/// The file systems that are never local, without the prefix of FUSE. Those that may be local, such
/// as virtiofs and mergerfs, do not belong here: a database on them would move without its data.
const NETWORK_TYPES: &[&str] = &[
    "ceph",
    "ceph-fuse",
    "cifs",
    "gfs2",
    "glusterfs",
    "juicefs",
    "lustre",
    "mfs",
    "moosefs",
    "nfs",
    "nfs4",
    "ocfs2",
    "rclone",
    "s3fs",
    "seaweedfs",
    "smb3",
    "sshfs",
];

/// The other file systems that a process or a hypervisor serves, so that a call to them may hang.
const SERVED_TYPES: &[&str] = &["9p", "fuse", "fuseblk", "virtiofs"];

/// The prefix of a FUSE file system that states its kind, as in `fuse.sshfs`.
const FUSE_PREFIX: &str = "fuse.";

/// Returns true for a type of file system that is never local.
pub fn is_network_type(fs_type: &str) -> bool {
    NETWORK_TYPES.contains(&fs_type.strip_prefix(FUSE_PREFIX).unwrap_or(fs_type))
}

/// A mounted file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The kernel's ID of the mount, which it reuses after an unmount.
    pub id: u64,
    /// The device number, such as `8:1`. All mounts of one file system have the same, even those of
    /// different btrfs subvolumes. It may change with a reboot.
    pub device: String,
    pub point: PathBuf,
    /// The directory of the file system that appears at `point`. It is `/`, unless the mount shows
    /// only a part, as a bind mount may.
    pub root: PathBuf,
    /// The type of the file system, such as `ext4` or `fuse.sshfs`.
    pub fs_type: String,
}

impl Mount {
    /// Returns whether the file system is never local, so that other hosts can mount it too.
    pub(super) fn is_network(&self) -> bool {
        is_network_type(&self.fs_type)
    }

    /// Returns whether the file system depends on other hosts, a hypervisor or a FUSE process.
    pub(crate) fn is_share(&self) -> bool {
        self.is_network()
            || SERVED_TYPES.contains(&self.fs_type.as_str())
            || self.fs_type.starts_with(FUSE_PREFIX)
    }

    /// Returns whether this only marks the place at which an automounter will mount something. The
    /// mark stays if that fails.
    pub(super) fn is_automount(&self) -> bool {
        self.fs_type == "autofs"
    }
}

/// Returns the mounts of this process, or none if the table is unreadable. Blocks.
pub(crate) fn read() -> Vec<Mount> {
    parse(&read_text())
}

pub(super) fn read_with_automounts() -> Vec<Mount> {
    parse_with_automounts(&read_text())
}

fn read_text() -> String {
    let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&table).into_owned()
}

/// Parses a table in the format of proc_pid_mountinfo(5), without the marks of automounters.
pub(crate) fn parse(table: &str) -> Vec<Mount> {
    let mut mounts = parse_with_automounts(table);
    mounts.retain(|mount| !mount.is_automount());
    mounts
}

pub(super) fn parse_with_automounts(table: &str) -> Vec<Mount> {
    table.lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<Mount> {
    let mut fields = line.split(' ');
    let id = fields.next()?.parse().ok()?;
    // The ID of the parent comes first.
    let device = fields.nth(1)?.to_owned();
    let root = unescape(fields.next()?);
    let point = unescape(fields.next()?);

    // A dash ends the optional fields, and the type follows. Some FUSE programs state their kind in
    // the source instead, as in `mfs#master:9421`.
    let mut fields = fields.skip_while(|field| *field != "-").skip(1);
    let fs_type = fields.next()?;
    let source = fields.next().unwrap_or_default().replace(r"\043", "#");
    let fs_type = match (fs_type, source.split_once('#')) {
        ("fuse", Some((kind, _))) => format!("{FUSE_PREFIX}{kind}"),
        _ => fs_type.to_owned(),
    };

    Some(Mount {
        id,
        device,
        point,
        root,
        fs_type,
    })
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

/// Returns the ID of the mount through which `file` was opened. See proc_pid_fdinfo(5).
pub(crate) fn mount_id(file: BorrowedFd<'_>) -> Option<u64> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    id.trim().parse().ok()
}

/// Returns the mount whose point is the nearest at or above the absolute `path`. Links in `path`
/// are not followed.
pub(crate) fn holder<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    // Of several mounts at one point, the last covers the others.
    let above = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.components().count())
}
