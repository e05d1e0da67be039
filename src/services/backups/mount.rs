//! The mount on which a manager's backups belong.
//!
//! A mount point without its share or disk is an ordinary empty directory. If a host rebooted while
//! its NFS server was away, backups would succeed there, on the root disk, and be lost with the
//! host. A manager therefore records the mount that holds its backup directory, and makes no backup
//! there while that mount is missing.
//!
//! The record is a key of `node.json`. Every backup has that file, so a restored server expects the
//! mount too. A mount that also holds the state directory, such as the root or a separate `/var`, is
//! not recorded: the manager does not run without it, and a new server may well lack it.
//!
//! All functions but [`locate`] block, and those that take a backup directory may hang.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::BackupFailure;
use crate::storage::dir::state_dir::{StateDir, StateDirError};
use crate::storage::external::mount_table::{self, Mount};
use crate::storage::external::share;

/// The mount of a backup directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The value of `backup-dir`. The record says nothing about any other.
    directory: PathBuf,
    mount_point: PathBuf,
    /// See [`Mount::root`].
    root: PathBuf,
}

/// The part of `node.json` that this module owns.
#[derive(Serialize, Deserialize)]
struct Stored {
    backup_mount: Option<Record>,
}

impl Record {
    pub(super) fn new(directory: &Path, mount: &Mount) -> Record {
        Record {
            directory: to_utf8(directory),
            mount_point: mount.point.clone(),
            root: mount.root.clone(),
        }
    }

    /// Returns the saved record. A running node reads it from memory.
    pub(super) fn load(dir: &StateDir) -> Option<Record> {
        let content = dir.settings().read().ok()??;
        let stored: Stored = serde_json::from_slice(&content).ok()?;
        stored.backup_mount
    }

    /// Durably replaces or drops the saved record.
    pub(super) fn save(dir: &StateDir, record: Option<Record>) -> Result<(), StateDirError> {
        let stored = Stored {
            backup_mount: record,
        };
        let result = dir.settings().merge(&stored);
        result.map_err(|error| StateDirError::io("write", &dir.node_json(), error))
    }

    /// Returns whether this is the record of the backup directory `configured`.
    pub(super) fn is_for(&self, configured: &Path) -> bool {
        self.directory == to_utf8(configured)
    }

    /// Fails if a backup in `directory`, which need not be the recorded one, would be written to
    /// the empty mount point.
    pub(super) fn protect(&self, dir: &StateDir, directory: &Path) -> Result<(), BackupFailure> {
        let (resolved, mounts) = observe(directory);
        if resolved.starts_with(&self.mount_point) {
            locate(&resolved, &mounts, Some(self), dir.path()).require(directory)?;
        }
        Ok(())
    }

    /// Returns whether `mount`, which now holds the directory, is what remains if the recorded mount
    /// is missing.
    fn is_missing_from(&self, mount: &Mount) -> bool {
        // If `/mnt/nas` is recorded, a disk at `/mnt` does not take its place.
        if mount.point != self.mount_point {
            return self.mount_point.starts_with(&mount.point);
        }

        // A container, or systemd's `ReadWritePaths=`, binds a mount point even while it is empty.
        // The bound directory then belongs to the disk above, so its root gains the path of that
        // mount point: `/swarm` of a disk at `/mnt/nas` turns into `/mnt/nas/swarm`.
        let old_root = self.root.strip_prefix("/").unwrap_or(&self.root);
        !mount.is_share() && mount.root != self.root && mount.root.ends_with(old_root)
    }
}

/// Returns a path that JSON can hold.
fn to_utf8(path: &Path) -> PathBuf {
    path.to_string_lossy().into_owned().into()
}

/// The place at which a backup directory is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Location {
    /// On a file system that is mounted at or above the state directory.
    WithState { is_share: bool },
    /// On a share or disk of its own, which is to be recorded.
    Mounted(Mount),
    /// Not on the recorded mount, which belongs at this mount point.
    Missing(PathBuf),
}

impl Location {
    /// Finds the location of `directory`. `record` is its record, if any.
    pub(super) fn find(dir: &StateDir, directory: &Path, record: Option<&Record>) -> Location {
        let (resolved, mounts) = observe(directory);
        locate(&resolved, &mounts, record, dir.path())
    }

    /// Returns whether backups would be written to a disk of this host.
    pub(super) fn is_local(&self) -> bool {
        match self {
            Location::WithState { is_share } => !is_share,
            Location::Mounted(mount) => !mount.is_share(),
            Location::Missing(_) => false,
        }
    }

    /// Fails unless a backup may be written to `directory`, which is at this location.
    pub(super) fn require(&self, directory: &Path) -> Result<(), BackupFailure> {
        match self {
            Location::WithState { .. } | Location::Mounted(_) => Ok(()),
            Location::Missing(mount_point) => Err(BackupFailure::NotMounted {
                mount_point: mount_point.clone(),
                directory: directory.to_owned(),
            }),
        }
    }
}

/// Returns `directory` without links, and the mount table.
fn observe(directory: &Path) -> (PathBuf, Vec<Mount>) {
    let resolved = share::resolve(directory);

    // Opening the directory or its nearest parent makes an automounter act, and the open handle
    // keeps the mount from expiring until the table has been read. Any other error ends the search,
    // because each further attempt would make the automounter try again.
    let is_absent = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let mut attempts = resolved.ancestors().map(fs::read_dir);
    let _handle = attempts.find(|attempt| !attempt.as_ref().is_err_and(is_absent));

    let mounts = mount_table::read();
    (resolved, mounts)
}

/// Decides where the directory `resolved` is, given its record.
///
/// A directory may move to another mount, as when the operator mounts a larger disk below the old
/// one. But it never moves to the file system of the state directory, or to a mount that the
/// recorded one has covered, because that is just how a missing mount looks.
fn locate(
    resolved: &Path,
    mounts: &[Mount],
    record: Option<&Record>,
    state_dir: &Path,
) -> Location {
    let holder = mount_table::holder(mounts, resolved);
    let own = holder.filter(|mount| !state_dir.starts_with(&mount.point));

    // After a restore, the state directory may be below the recorded mount point.
    let record = record.filter(|record| !state_dir.starts_with(&record.mount_point));
    match (own, record) {
        (None, None) => Location::WithState {
            is_share: holder.is_some_and(Mount::is_share),
        },
        (None, Some(record)) => Location::Missing(record.mount_point.clone()),
        (Some(own), Some(record)) if record.is_missing_from(own) => {
            Location::Missing(record.mount_point.clone())
        }
        (Some(own), _) => Location::Mounted(own.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "1 1 0:0 / / rw - ext4 /dev/vda rw";
    const VAR: &str = "1 1 0:0 / /var rw - ext4 /dev/vdb rw";
    const STATE_DISK: &str = "1 1 0:0 / /var/lib/swarmd rw - ext4 /dev/vdb rw";
    const MNT: &str = "1 1 0:0 / /mnt rw - xfs /dev/vdc rw";
    const NAS: &str = "1 1 0:0 / /mnt/nas rw - nfs4 nas:/export rw";
    const BELOW_NAS: &str = "1 1 0:0 / /mnt/nas/b rw - ext4 /dev/vdd rw";
    /// The entries of systemd's automount unit, and of an indirect map of automount(8).
    const AUTOFS: &str = "1 1 0:0 / /mnt/nas rw - autofs systemd-1 rw,direct";
    const AUTOFS_MAP: &str = "1 1 0:0 / /mnt rw - autofs /etc/auto.mnt rw,indirect";

    /// The name of a case, the mounts besides the root, the backup directory, the recorded mount
    /// point, and the location.
    type Case = (
        &'static str,
        &'static [&'static str],
        &'static str,
        Option<&'static str>,
        &'static str,
    );

    #[rustfmt::skip]
    const CASES: &[Case] = &[
        ("one disk", &[], "/var/backups", None, "with state"),
        ("separate /var", &[VAR], "/var/backups", None, "with state"),
        ("state on its own disk", &[STATE_DISK], "/var/backups", None, "with state"),
        ("state has moved below the record", &[], "/var/backups", Some("/var"), "with state"),
        ("never mounted", &[], "/mnt/nas/b", None, "with state"),
        ("similar name", &[NAS], "/mnt/nas2", None, "with state"),

        ("new share", &[NAS], "/mnt/nas/b", None, "share /mnt/nas"),
        ("known share", &[MNT, NAS], "/mnt/nas/b", Some("/mnt/nas"), "share /mnt/nas"),
        ("second disk", &[MNT], "/mnt/b", None, "disk /mnt"),
        ("mount point itself", &[NAS], "/mnt/nas", None, "share /mnt/nas"),
        ("mount below the record", &[NAS, BELOW_NAS], "/mnt/nas/b", Some("/mnt/nas"), "disk /mnt/nas/b"),
        ("link to a new disk", &[MNT], "/mnt/b", Some("/srv"), "disk /mnt"),

        ("absent", &[], "/mnt/nas/b", Some("/mnt/nas"), "missing /mnt/nas"),
        ("absent mount point itself", &[], "/mnt/nas", Some("/mnt/nas"), "missing /mnt/nas"),
        ("absent below a disk", &[MNT], "/mnt/nas/b", Some("/mnt/nas"), "missing /mnt/nas"),
        ("absent below /var", &[VAR], "/var/backups", Some("/var/backups"), "missing /var/backups"),
        ("new server lacks the link", &[NAS], "/var/backups", Some("/mnt/nas"), "missing /mnt/nas"),

        ("automounted", &[AUTOFS, NAS], "/mnt/nas/b", Some("/mnt/nas"), "share /mnt/nas"),
        ("automounted by a map", &[AUTOFS_MAP, NAS], "/mnt/nas/b", None, "share /mnt/nas"),
        ("automount fails", &[AUTOFS], "/mnt/nas/b", Some("/mnt/nas"), "missing /mnt/nas"),
        ("automount by a map fails", &[AUTOFS_MAP], "/mnt/nas", Some("/mnt/nas"), "missing /mnt/nas"),
        ("autofs is not recorded", &[AUTOFS_MAP], "/mnt/nas/b", None, "with state"),
    ];

    /// Returns the record of a whole file system.
    fn record_of(directory: &Path, mount_point: &Path) -> Record {
        Record {
            directory: directory.to_owned(),
            mount_point: mount_point.to_owned(),
            root: PathBuf::from("/"),
        }
    }

    #[test]
    fn location_follows_from_the_mount_table_and_the_record() {
        for (name, lines, directory, recorded, expected) in CASES {
            let mounts = mount_table::parse(&format!("{ROOT}\n{}", lines.join("\n")));
            let state_dir = Path::new("/var/lib/swarmd");
            let directory = Path::new(directory);
            let record = recorded.map(|point| record_of(directory, Path::new(point)));
            let location = locate(directory, &mounts, record.as_ref(), state_dir);

            let text = match location {
                Location::WithState { .. } => "with state".to_owned(),
                Location::Mounted(mount) if mount.is_share() => {
                    format!("share {}", mount.point.display())
                }
                Location::Mounted(mount) => format!("disk {}", mount.point.display()),
                Location::Missing(point) => format!("missing {}", point.display()),
            };
            assert_eq!(text, *expected, "{name}");
        }
    }

    #[test]
    fn bind_mount_of_the_empty_mount_point_does_not_replace_the_mount() {
        let directory = Path::new("/backups");
        let mounts_with = |(kind, root): (&str, &str)| {
            mount_table::parse(&format!("1 1 0:0 {root} /backups rw - {kind} source rw"))
        };

        // The type and the root of the recorded mount, and those of the present one.
        for (old, new, is_missing) in [
            (("nfs4", "/"), ("ext4", "/mnt/nas"), true),
            (("xfs", "/"), ("ext4", "/mnt/disk"), true),
            (("xfs", "/swarm"), ("ext4", "/mnt/disk/swarm"), true),
            (("xfs", "/swarm"), ("xfs", "/swarm"), false),
            (("xfs", "/swarm"), ("xfs", "/other"), false),
            (("nfs4", "/"), ("xfs", "/"), false),
            (("xfs", "/"), ("cifs", "/swarm"), false),
            (("ext4", "/mnt/disk"), ("xfs", "/"), false),
        ] {
            let record = Record::new(directory, &mounts_with(old)[0]);
            let state_dir = Path::new("/var/lib/swarmd");
            let location = locate(directory, &mounts_with(new), Some(&record), state_dir);

            let result = location.require(directory);
            assert_eq!(result.is_err(), is_missing, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn record_protects_its_mount_point_also_through_a_dangling_link() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let dir = StateDir::open(root.join("state")).unwrap();
        std::os::unix::fs::symlink("nas/backups", root.join("link")).unwrap();
        Record::save(&dir, Some(record_of(&root.join("link"), &root.join("nas")))).unwrap();

        let record = Record::load(&dir).unwrap();
        assert!(record.is_for(&root.join("link/")) && !record.is_for(&root.join("nas")));
        for (path, is_refused) in [
            ("nas", true),
            ("nas/other", true),
            ("link/deeper", true),
            ("state/../nas", true),
            ("nas2", false),
        ] {
            let result = record.protect(&dir, &root.join(path));
            assert_eq!(result.is_err(), is_refused, "{path}");
        }
    }
}
