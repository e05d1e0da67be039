//! The mount on which a manager's backups belong.
//!
//! A mount point without its share or disk is an ordinary empty directory. If a host rebooted while
//! its NFS server was away, backups would succeed there, on the root disk, and be lost with the
//! host. A manager therefore records the mount that holds its backup directory, and makes no backup
//! there while that mount is missing.
//!
//! The record is a key of `node.json`. Every backup has that file, so a restored server expects the
//! mount too. A file system that also holds the state directory or a directory above it, such as the
//! root or a separate `/var`, is not recorded: the manager does not run without it, and a new server
//! may well lack it. That includes a bind mount or a btrfs subvolume of such a file system.
//!
//! All functions but [`locate`] block, and those that take a backup directory may hang.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::BackupFailure;
use crate::storage::dir::state_dir::{StateDir, StateDirError};
use crate::storage::external::mount_table::Mount;
use crate::storage::external::observation::Observation;
use crate::storage::external::share;

/// The mount of a backup directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// The value of `backup-dir`. The record says nothing about any other.
    directory: PathBuf,
    #[serde(flatten)]
    mount: OwnMount,
}

/// A share or disk that holds a backup directory, but not the state directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OwnMount {
    mount_point: PathBuf,
    /// See [`Mount::root`].
    root: PathBuf,
    /// `None` in a record of version 0.9, until its mount is seen again.
    medium: Option<Medium>,
}

/// The kind of a file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Medium {
    Share,
    /// See [`Mount::device`].
    Disk {
        device: String,
    },
}

impl OwnMount {
    fn new(mount: &Mount) -> OwnMount {
        let medium = if mount.is_share() {
            Medium::Share
        } else {
            let device = mount.device.clone();
            Medium::Disk { device }
        };
        OwnMount {
            mount_point: to_utf8(&mount.point),
            root: to_utf8(&mount.root),
            medium: Some(medium),
        }
    }

    fn is_share(&self) -> bool {
        self.medium == Some(Medium::Share)
    }

    /// Returns whether `mount` looks just like this one. Its device may differ, as after a reboot,
    /// with a new disk or on a restored server.
    fn describes(&self, mount: &Mount) -> bool {
        (&self.mount_point, &self.root) == (&mount.point, &mount.root)
            && (mount.is_share() || !self.is_share())
    }

    /// Returns whether `other`, which now holds the directory, may take the place of this mount.
    /// Otherwise it is what remains if this mount is missing.
    fn gives_way_to(&self, other: &OwnMount) -> bool {
        // If `/mnt/nas` is recorded, a disk at `/mnt` does not take its place.
        if other.mount_point != self.mount_point {
            return !self.mount_point.starts_with(&other.mount_point);
        }

        // A share may cover a local partition.
        if self.is_share() || other.is_share() {
            return other.is_share();
        }

        // A container gets a bind mount of the mount point even while that is empty, and does not
        // see the disk to which it then belongs. A new disk is mounted whole.
        other.medium == self.medium || other.root == self.root || other.root == Path::new("/")
    }
}

/// The part of `node.json` that this module owns.
#[derive(Serialize, Deserialize)]
struct Stored {
    backup_mount: Option<Record>,
}

impl Record {
    pub(super) fn new(directory: &Path, mount: &OwnMount) -> Record {
        Record {
            directory: to_utf8(directory),
            mount: mount.clone(),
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

    /// Returns whether `directory` belongs on the recorded mount, unless that is known to be a disk.
    pub(super) fn may_be_share(&self, directory: &Path) -> bool {
        !matches!(self.mount.medium, Some(Medium::Disk { .. }))
            && (self.is_for(directory) || share::leads_to(directory, &self.mount.mount_point))
    }

    /// Fails if a backup in `directory`, which need not be the recorded one, would be written to
    /// the empty mount point.
    pub(super) fn protect(&self, dir: &StateDir, directory: &Path) -> Result<(), BackupFailure> {
        let seen = Observation::of(directory);
        if seen.resolved.starts_with(&self.mount.mount_point) {
            locate(&seen, Some(self), dir.path()).require(directory)?;
        }
        Ok(())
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
    Mounted(OwnMount),
    /// Not on the recorded mount, which belongs at this mount point.
    Missing(PathBuf),
}

impl Location {
    /// Finds the location of `directory`. `record` is its record, if any.
    pub(super) fn find(dir: &StateDir, directory: &Path, record: Option<&Record>) -> Location {
        locate(&Observation::of(directory), record, dir.path())
    }

    /// Returns whether backups would be written to a disk of this host.
    pub(super) fn is_local(&self) -> bool {
        match self {
            Location::WithState { is_share } => !is_share,
            Location::Mounted(mount) => !mount.is_share(),
            Location::Missing(_) => false,
        }
    }

    /// Returns whether backups would be written to a share.
    pub(super) fn is_share(&self) -> bool {
        !self.is_local() && !matches!(self, Location::Missing(_))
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

/// Returns the mount on which a directory depends, unless the state depends on it too.
fn own_mount(seen: &Observation, state_dir: &Path) -> Option<OwnMount> {
    let holder = seen.holder()?;
    let mut related = seen.mounts.iter().filter(|it| it.device == holder.device);

    // A bind mount within one file system, as by systemd's `ReadWritePaths=`, changes nothing
    // about the place of the backups.
    let above = related
        .clone()
        .filter(|it| seen.resolved.starts_with(&it.point));
    let outermost = above.min_by_key(|it| it.point.components().count())?;

    // Of two mounts of one share, either may fail alone.
    let holds_state = |mount: &Mount| state_dir.starts_with(&mount.point);
    let is_with_state = if outermost.is_share() {
        holds_state(outermost)
    } else {
        related.any(holds_state)
    };
    (!is_with_state).then(|| OwnMount::new(outermost))
}

/// Decides where a directory is, given its record.
///
/// A directory may move to another mount, as when the operator mounts a larger disk below the old
/// one. But it never moves to the file system of the state directory, or to a mount that the
/// recorded one has covered, because that is just how a missing mount looks.
fn locate(seen: &Observation, record: Option<&Record>, state_dir: &Path) -> Location {
    let holder = seen.holder();

    // Nothing is missed if the recorded mount is there. After a restore, the state directory may be
    // below its mount point.
    let missed = record.map(|record| &record.mount).filter(|recorded| {
        !holder.is_some_and(|holder| recorded.describes(holder))
            && !state_dir.starts_with(&recorded.mount_point)
    });
    match (own_mount(seen, state_dir), missed) {
        (None, None) => Location::WithState {
            is_share: holder.is_some_and(Mount::is_share),
        },
        (Some(own), None) => Location::Mounted(own),
        (Some(own), Some(missed)) if missed.gives_way_to(&own) => Location::Mounted(own),
        (_, Some(missed)) => Location::Missing(missed.mount_point.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::external::mount_table;

    const ROOT: &str = "1 1 8:0 / / rw - ext4 /dev/vda rw";
    const VAR: &str = "2 1 8:1 / /var rw - ext4 /dev/vdb rw";
    const STATE_DISK: &str = "3 1 8:1 / /var/lib/swarmd rw - ext4 /dev/vdb rw";
    const MNT: &str = "4 1 8:2 / /mnt rw - xfs /dev/vdc rw";
    const NAS: &str = "5 1 0:50 / /mnt/nas rw - nfs4 nas:/export rw";
    const BELOW_NAS: &str = "6 1 8:3 / /mnt/nas/b rw - ext4 /dev/vdd rw";
    /// The entries of systemd's automount unit, and of an indirect map of automount(8).
    const AUTOFS: &str = "7 1 0:51 / /mnt/nas rw - autofs systemd-1 rw,direct";
    const AUTOFS_MAP: &str = "8 1 0:52 / /mnt rw - autofs /etc/auto.mnt rw,indirect";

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

    /// Returns the record that version 0.9 wrote.
    fn record_of_0_9(directory: &Path, mount_point: &Path, root: &str) -> Record {
        let json =
            serde_json::json!({"directory": directory, "mount_point": mount_point, "root": root});
        serde_json::from_value(json).unwrap()
    }

    fn find(lines: &[&str], directory: &str, record: Option<&Record>) -> Location {
        let seen = Observation {
            resolved: directory.into(),
            mounts: mount_table::parse(&lines.join("\n")),
            opened: None,
        };
        locate(&seen, record, Path::new("/var/lib/swarmd"))
    }

    /// Returns the location of `directory` with the mounts `now`, after a run with those `before`.
    fn after_change(before: &[&str], now: &[&str], directory: &str) -> Location {
        let record = match find(before, directory, None) {
            Location::Mounted(mount) => Some(Record::new(Path::new(directory), &mount)),
            _ => None,
        };
        let json = serde_json::to_string(&record).unwrap();
        let record: Option<Record> = serde_json::from_str(&json).unwrap();
        find(now, directory, record.as_ref())
    }

    fn describe(location: &Location) -> String {
        match location {
            Location::WithState { .. } => "with state".to_owned(),
            Location::Mounted(mount) if mount.is_share() => {
                format!("share {}", mount.mount_point.display())
            }
            Location::Mounted(mount) => format!("disk {}", mount.mount_point.display()),
            Location::Missing(point) => format!("missing {}", point.display()),
        }
    }

    #[test]
    fn location_follows_from_the_mount_table_and_the_record() {
        let disk = Medium::Disk {
            device: "8:9".to_owned(),
        };
        for (name, lines, directory, recorded, expected) in CASES {
            for medium in [None, Some(Medium::Share), Some(disk.clone())] {
                let record = recorded.map(|point| {
                    let mut record = record_of_0_9(Path::new(directory), Path::new(point), "/");
                    record.mount.medium = medium;
                    record
                });
                let location = find(&[&[ROOT][..], *lines].concat(), directory, record.as_ref());
                assert_eq!(describe(&location), *expected, "{name}: {record:?}");
            }
        }
    }

    const BOUND_ON_ROOT: &str = "9 1 8:0 /mnt/nas/b /mnt/nas/b rw - ext4 /dev/vda rw";
    const BOUND_ON_MNT: &str = "9 1 8:2 /nas/b /mnt/nas/b rw - xfs /dev/vdc rw";
    const BOUND_ON_NAS: &str = "9 1 0:50 /b /mnt/nas/b rw - nfs4 nas:/export rw";
    const PARTITION: &str = "10 1 8:4 / /mnt/nas rw - ext4 /dev/vde rw";
    const NEW_PARTITION: &str = "10 1 8:5 / /mnt/nas rw - xfs /dev/vdf rw";
    const BTRFS_ROOT: &str = "1 1 0:30 /@ / rw - btrfs /dev/vda rw";
    const BTRFS_STATE: &str = "11 1 0:30 /@state /var/lib/swarmd rw - btrfs /dev/vda rw";
    const SUBVOLUME: &str = "12 1 0:30 /@backups /mnt/nas rw - btrfs /dev/vda rw";
    const RENUMBERED: &str = "12 1 0:31 /@backups /mnt/nas rw - btrfs /dev/vdb rw";
    const BOUND_ON_RENUMBERED: &str = "9 1 0:31 /@backups/b /mnt/nas/b rw - btrfs /dev/vdb rw";
    const STATE_ON_NAS: &str = "13 1 0:50 /state /var/lib/swarmd rw - nfs4 nas:/export rw";

    /// The name of a change, the mounts before and after it, and the location of `/mnt/nas/b`.
    type Change = (
        &'static str,
        &'static [&'static str],
        &'static [&'static str],
        &'static str,
    );

    #[rustfmt::skip]
    const CHANGES: &[Change] = &[
        ("no longer bound to itself", &[ROOT, BOUND_ON_ROOT], &[ROOT], "with state"),
        ("the same, with a state disk", &[ROOT, STATE_DISK, BOUND_ON_ROOT], &[ROOT, STATE_DISK], "with state"),
        ("the same, on a disk", &[ROOT, MNT, BOUND_ON_MNT], &[ROOT, MNT], "disk /mnt"),
        ("the same, on a share", &[ROOT, NAS, BOUND_ON_NAS], &[ROOT, NAS], "share /mnt/nas"),
        ("subvolume beside the root", &[BTRFS_ROOT, SUBVOLUME], &[ROOT], "with state"),
        ("subvolume beside the state", &[ROOT, BTRFS_STATE, SUBVOLUME], &[ROOT], "with state"),
        ("new disk", &[ROOT, PARTITION], &[ROOT, NEW_PARTITION], "disk /mnt/nas"),
        ("new device number", &[ROOT, SUBVOLUME], &[ROOT, RENUMBERED, BOUND_ON_RENUMBERED], "disk /mnt/nas"),
        ("share covers the disk", &[ROOT, PARTITION], &[ROOT, PARTITION, NAS], "share /mnt/nas"),

        ("share uncovers a disk", &[ROOT, PARTITION, NAS], &[ROOT, PARTITION], "missing /mnt/nas"),
        ("subvolume of another disk", &[ROOT, SUBVOLUME], &[ROOT], "missing /mnt/nas"),
        ("bound without the share", &[ROOT, NAS], &[ROOT, BOUND_ON_ROOT], "missing /mnt/nas"),
        ("bound without the disk", &[ROOT, MNT, PARTITION], &[ROOT, MNT, BOUND_ON_MNT], "missing /mnt/nas"),
        ("state on the same share", &[ROOT, STATE_ON_NAS, NAS], &[ROOT, STATE_ON_NAS], "missing /mnt/nas"),
    ];

    #[test]
    fn mount_is_known_by_its_file_system() {
        for (name, before, now, expected) in CHANGES {
            let location = after_change(before, now, "/mnt/nas/b");
            assert_eq!(describe(&location), *expected, "{name}");
        }
    }

    #[test]
    fn needless_record_of_0_9_is_dropped_while_its_mount_is_there() {
        let directory = "/mnt/nas/b";
        for (mounts, point, root) in [
            ([ROOT, BOUND_ON_ROOT], directory, directory),
            ([BTRFS_ROOT, SUBVOLUME], "/mnt/nas", "/@backups"),
        ] {
            let record = record_of_0_9(Path::new(directory), Path::new(point), root);
            assert_eq!(
                describe(&find(&mounts, directory, Some(&record))),
                "with state"
            );

            // The record of a share whose directory had that path would look the same.
            let location = find(&[ROOT], directory, Some(&record));
            assert_eq!(location, Location::Missing(point.into()));
        }
    }

    #[test]
    fn only_the_record_of_a_disk_rules_out_a_share() {
        let directory = Path::new("/mnt/nas/b");
        let record = |line| Record::new(directory, &OwnMount::new(&mount_table::parse(line)[0]));
        let old = record_of_0_9(directory, Path::new("/mnt/nas"), "/");

        for (record, expected) in [(record(NAS), true), (old, true), (record(PARTITION), false)] {
            assert_eq!(record.may_be_share(directory), expected);
            assert_eq!(record.may_be_share(Path::new("/mnt/nas/earlier")), expected);
            assert!(!record.may_be_share(Path::new("/mnt/nas2")));
        }
    }

    #[test]
    fn record_keeps_the_keys_that_0_9_needs() {
        let mount = OwnMount::new(&mount_table::parse(NAS)[0]);
        let json = serde_json::to_value(Record::new(Path::new("/mnt/nas/b"), &mount)).unwrap();
        let values = ["directory", "mount_point", "root"].map(|key| json[key].as_str().unwrap());
        assert_eq!(values, ["/mnt/nas/b", "/mnt/nas", "/"]);
    }

    /// The table is that of a container, which does not see the disks of its host.
    #[test]
    fn bind_mount_of_the_empty_mount_point_does_not_replace_the_mount() {
        let line = |(kind, root): (&str, &str)| {
            format!(
                "1 1 0:{} {root} /backups rw - {kind} source rw",
                kind.as_bytes()[0]
            )
        };

        // The type and the root of the recorded mount, and those of the present one.
        for (old, new, is_missing) in [
            (("nfs4", "/"), ("ext4", "/mnt/nas"), true),
            (("xfs", "/"), ("ext4", "/mnt/disk"), true),
            (("xfs", "/swarm"), ("ext4", "/mnt/disk/swarm"), true),
            (("xfs", "/swarm"), ("xfs", "/swarm"), false),
            (("xfs", "/swarm"), ("xfs", "/other"), false),
            (("nfs4", "/"), ("xfs", "/"), true),
            (("xfs", "/"), ("cifs", "/swarm"), false),
            (("ext4", "/mnt/disk"), ("xfs", "/"), false),
        ] {
            let location = after_change(&[&line(old)], &[&line(new)], "/backups");
            let result = location.require(Path::new("/backups"));
            assert_eq!(result.is_err(), is_missing, "{old:?} to {new:?}");
        }
    }

    #[test]
    fn record_protects_its_mount_point_also_through_a_dangling_link() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let dir = StateDir::open(root.join("state")).unwrap();
        std::os::unix::fs::symlink("nas/backups", root.join("link")).unwrap();
        let record = record_of_0_9(&root.join("link"), &root.join("nas"), "/");
        Record::save(&dir, Some(record)).unwrap();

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
