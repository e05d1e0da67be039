//! A backup directory whose share or disk is not mounted.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::harness::mounts::{FuseShare, SmallDisk};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, failure_stderr, output_text, stdout, wait_for};

/// The seconds after a start in which a missing mount is no finding.
const GRACE_SECS: u64 = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Share,
    Disk,
}

/// A share or a second disk, which keeps its files while it is not mounted.
struct Storage {
    /// The place at which the files are always visible.
    source: PathBuf,
    mount_point: PathBuf,
    _share: Option<FuseShare>,
    _disk: SmallDisk,
    _dir: tempfile::TempDir,
}

impl Storage {
    /// Returns a storage that is not mounted yet, or `None` without privileges.
    fn new(kind: Kind) -> Option<Storage> {
        let dir = tempfile::tempdir().unwrap();
        let mount_point = dir.path().join("mnt");
        fs::create_dir(&mount_point).unwrap();

        let mut source = dir.path().join("disk");
        let disk = SmallDisk::mount(&source, "2g")?;
        let mut share = None;
        if kind == Kind::Share {
            let path = dir.path().join("share");
            share = Some(FuseShare::mount(&source, &path)?);
            source = path;
        }

        Some(Storage {
            source,
            mount_point,
            _share: share,
            _disk: disk,
            _dir: dir,
        })
    }

    /// Makes a bind mount, which has the type of its source. FUSE itself may refuse a mount point
    /// that is not empty.
    fn mount(&self) {
        let mut mount = Command::new("mount");
        mount.arg("--bind").args([&self.source, &self.mount_point]);
        assert!(mount.status().unwrap().success());
    }

    /// Does what systemd does for `ReadWritePaths=`.
    fn bind_mount_point_to_itself(&self) {
        let mut mount = Command::new("mount");
        mount.arg("--bind").args([&self.mount_point; 2]);
        assert!(mount.status().unwrap().success());
    }

    fn unmount(&self) {
        let mut umount = Command::new("umount");
        let _ = umount.arg("--lazy").arg(&self.mount_point).output();
    }

    #[track_caller]
    fn assert_mount_point_is_empty(&self) {
        let entries = Vec::from_iter(fs::read_dir(&self.mount_point).unwrap());
        assert!(entries.is_empty(), "{entries:?}");
    }

    fn error(&self) -> String {
        format!("{} is not mounted", self.mount_point.display())
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.unmount();
    }
}

fn swarm_db(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.args(args).output().unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn doctor(node: &Swarmd) -> String {
    output_text(&node.ctl_output(&["doctor"]))
}

/// Waits until doctor's report has `part`, or no longer has it.
fn wait_for_report(node: &Swarmd, part: &str, is_expected: bool) {
    wait_for(&format!("{part:?} is {is_expected}"), TIMEOUT, || {
        let report = doctor(node);
        let is_done = report.contains(part) == is_expected;
        is_done.then_some(()).ok_or(report)
    });
}

/// Waits until the newest backup is complete and has the network `name`. Returns its path.
fn wait_for_backup_of(node: &Swarmd, name: &str) -> String {
    wait_for(&format!("{name} is backed up"), TIMEOUT, || {
        let listing = node.ctl_json(&["backup", "ls"]);
        let newest = listing["backups"].as_array().and_then(|all| all.last());
        let newest = newest.filter(|info| info["state"] == "complete");
        let path = newest.ok_or("no backup")?["path"].as_str().unwrap();
        let rows = output_text(&swarm_db(&["ls", path, "network"]));
        rows.contains(name).then(|| path.to_owned()).ok_or(rows)
    })
}

/// Takes a manager through each way of losing the mount. `below` is the backup directory, relative
/// to the mount point.
fn check_missing_mount(kind: Kind, below: &str) -> Option<()> {
    let storage = Storage::new(kind)?;
    storage.mount();
    let flag = format!("--backup-dir={}", storage.mount_point.join(below).display());
    let mut node = Swarmd::start(&[&flag]);
    node.ctl(&["network", "create", "first"]);
    wait_for_backup_of(&node, "first");
    assert_eq!(doctor(&node).contains("backup_local"), kind == Kind::Disk);

    // Unmounted later. No kind of backup goes below the mount point, but others are made.
    storage.unmount();
    let other = storage.mount_point.join("other");
    for args in [
        &["backup", "create"][..],
        &["backup", "create", "--dir", text(&other)],
    ] {
        assert_contains(&failure_stderr(&node.ctl_output(args)), &storage.error());
    }
    node.ctl(&["network", "create", "held-up"]);
    wait_for_report(&node, &storage.error(), true);
    node.ctl(&[
        "backup",
        "create",
        "--dir",
        text(&node.dir.path().join("local")),
    ]);
    assert_contains(&doctor(&node), &storage.error());

    node.stop();
    let offline = swarm_db(&["backup", text(&node.state_dir()), text(&other)]);
    assert_contains(&failure_stderr(&offline), &storage.error());

    // Absent at a restart, which is reported only after the grace period.
    let started = std::time::Instant::now();
    node.start_and_wait_ready();
    wait_for_report(&node, "backup_failed", true);
    assert!(started.elapsed().as_secs() >= GRACE_SECS);
    assert_contains(&doctor(&node), &storage.error());
    storage.assert_mount_point_is_empty();

    // Mounted late. The backup that was held up follows by itself.
    storage.mount();
    let backup = wait_for_backup_of(&node, "held-up");
    wait_for_report(&node, "backup_failed", false);
    assert_eq!(doctor(&node).contains("backup_local"), kind == Kind::Disk);
    node.stop();

    // Absent on a restored server.
    let mut restored = Swarmd::prepare(&["--force-new-cluster", &flag]);
    stdout(swarm_db(&["restore", &backup, text(&restored.state_dir())])).unwrap();
    storage.unmount();
    restored.start_and_wait_ready();
    let refusal = failure_stderr(&restored.ctl_output(&["backup", "create"]));
    assert_contains(&refusal, &storage.error());
    wait_for_report(&restored, &storage.error(), true);
    storage.assert_mount_point_is_empty();

    // The mount is gone for good. Another directory drops the record, so the first is free again.
    let local = format!(
        "--backup-dir={}",
        restored.dir.path().join("local").display()
    );
    for flag in [local, flag] {
        restored.stop();
        restored.flags = vec![flag];
        restored.start_and_wait_ready();
        restored.ctl(&["backup", "create"]);
    }
    restored.stop();
    Some(())
}

#[test]
fn missing_mount_gets_no_backup_and_is_reported() {
    // The cases run at once, because most of their time is spent in the grace period.
    std::thread::scope(|scope| {
        for kind in [Kind::Share, Kind::Disk] {
            for below in ["swarm/backups", ""] {
                let thread = std::thread::Builder::new().name(format!("{kind:?} {below:?}"));
                let case = move || check_missing_mount(kind, below);
                thread.spawn_scoped(scope, case).unwrap();
            }
        }
    });
}

#[test]
fn share_that_comes_soon_after_the_start_costs_nothing() {
    let Some(storage) = Storage::new(Kind::Share) else {
        return;
    };
    let mut node = Swarmd::start(&["--backup-dir", text(&storage.mount_point)]);

    // A share that was never mounted looks like a local directory. Once it comes, it gets a backup
    // of its own.
    wait_for_backup_of(&node, "");
    wait_for_report(&node, "backup_local", true);
    storage.mount();
    wait_for_report(&node, "backup_local", false);
    wait_for_backup_of(&node, "");
    node.ctl(&["backup", "create"]);
    node.stop();

    storage.unmount();
    node.start_and_wait_ready();
    assert!(!node.ctl_output(&["backup", "create"]).status.success());
    storage.mount();
    wait_for("the backups are listed again", TIMEOUT, || {
        let schedule = node.ctl_json(&["backup", "ls"])["schedule"].clone();
        assert_eq!(schedule["error"].as_str().unwrap_or_default(), "");
        let is_listed = schedule["lastUnixSeconds"].as_i64() > Some(0);
        is_listed.then_some(()).ok_or(schedule.to_string())
    });
    node.stop();
}

#[test]
fn bind_mount_of_the_empty_mount_point_gets_no_backup() {
    let Some(storage) = Storage::new(Kind::Disk) else {
        return;
    };
    storage.mount();
    let mut node = Swarmd::start(&["--backup-dir", text(&storage.mount_point)]);
    node.ctl(&["backup", "create"]);
    node.stop();

    storage.unmount();
    storage.bind_mount_point_to_itself();

    node.start_and_wait_ready();
    let refusal = failure_stderr(&node.ctl_output(&["backup", "create"]));
    assert_contains(&refusal, &storage.error());
    storage.assert_mount_point_is_empty();
    node.stop();
}

#[test]
fn directory_that_was_bound_to_itself_needs_no_mount() {
    let Some(storage) = Storage::new(Kind::Disk) else {
        return;
    };
    storage.bind_mount_point_to_itself();
    let mut node = Swarmd::start(&["--backup-dir", text(&storage.mount_point)]);
    node.ctl(&["backup", "create"]);
    node.stop();

    storage.unmount();
    node.start_and_wait_ready();
    node.ctl(&["backup", "create"]);
    node.stop();
}

#[test]
fn disk_under_a_missing_share_gets_no_backup() {
    let Some(storage) = Storage::new(Kind::Share) else {
        return;
    };
    let _partition = SmallDisk::mount(&storage.mount_point, "2g").unwrap();
    storage.mount();
    let mut node = Swarmd::start(&["--backup-dir", text(&storage.mount_point)]);
    node.ctl(&["backup", "create"]);
    node.stop();

    storage.unmount();
    node.start_and_wait_ready();
    let refusal = failure_stderr(&node.ctl_output(&["backup", "create"]));
    assert_contains(&refusal, &storage.error());
    storage.assert_mount_point_is_empty();
    node.stop();
}

/// The mount table still lists such a share, as after a boot that mounts in the wrong order.
#[test]
fn share_that_a_later_mount_hides_counts_as_missing() {
    let Some(storage) = Storage::new(Kind::Share) else {
        return;
    };
    storage.mount();
    let mut node = Swarmd::start(&["--backup-dir", text(&storage.mount_point)]);
    node.ctl(&["backup", "create"]);
    node.stop();

    let _cover = SmallDisk::mount(storage.mount_point.parent().unwrap(), "2g").unwrap();
    node.start_and_wait_ready();
    let refusal = failure_stderr(&node.ctl_output(&["backup", "create"]));
    assert_contains(&refusal, &storage.error());
    assert!(!storage.mount_point.exists());
    node.stop();
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn mount_that_goes_during_the_checkpoint_gets_no_backup() {
    let Some(storage) = Storage::new(Kind::Disk) else {
        return;
    };
    storage.mount();
    let mut node = Swarmd::prepare(&["--backup-dir", text(&storage.mount_point)]);
    node.hold_at("backup::after_checkpoint");
    node.start_and_wait_ready();

    let staging = node.state_dir().join("raft/backup");
    let wait_for_staging = |is_expected: bool| {
        wait_for("the checkpoint comes or goes", TIMEOUT, || {
            let is_done = staging.exists() == is_expected;
            is_done.then_some(()).ok_or(String::new())
        })
    };
    wait_for_staging(true);
    storage.unmount();
    node.release();
    wait_for_staging(false);

    storage.assert_mount_point_is_empty();
}
