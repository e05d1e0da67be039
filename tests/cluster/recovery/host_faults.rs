//! Paths, ports and commands of the host that are absent, read-only, full or hung.
//!
//! `disk_full` covers a state directory without free blocks, `backup_mounts` a backup directory that
//! is not mounted, and the Engine tests cover the backup in Docker's directory.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use rustix::process::Signal;

use crate::api::monitoring::EXIT_WARNING;
use crate::harness::mounts::Fault::{Absent, Full, Hung, ReadOnly};
use crate::harness::mounts::{Fault, FaultyMount, FuseShare, SmallDisk};
use crate::harness::swarmd::Swarmd;
use crate::harness::{
    TIMEOUT, assert_contains, failure_stderr, free_port, output_text, stdout, wait_for,
};
use crate::recovery::mistakes::create_large_config;

const BACKUP_DIR: &str = "--backup-dir=SHARE/backups";
const PASSPHRASE: &str = "--backup-passphrase-file=SHARE/file";
const BACKUP_COMMAND: &str = "--backup-command=cat SHARE/file";
const NOTIFY_COMMAND: &str = "--notify-command=cat SHARE/file";

/// A flag that uses a share, a fault of that share, and a part of doctor's report, if it has one.
const CASES: [(&str, Fault, Option<&str>); 10] = [
    // Another file system is mounted in its place, and the manager creates the directory there.
    (BACKUP_DIR, Absent, None),
    (BACKUP_DIR, ReadOnly, Some("Read-only file system")),
    (BACKUP_DIR, Full, Some("not enough space for a backup")),
    (BACKUP_DIR, Hung, Some("/backups does not respond")),
    (PASSPHRASE, Absent, Some("cannot use the passphrase")),
    (PASSPHRASE, Hung, Some("/file does not respond")),
    (BACKUP_COMMAND, Absent, Some("--backup-command failed")),
    // An upload may take ten minutes.
    (BACKUP_COMMAND, Hung, None),
    (
        NOTIFY_COMMAND,
        Absent,
        Some("--notify-command: exit status"),
    ),
    (NOTIFY_COMMAND, Hung, Some("--notify-command: timed out")),
];

fn wait_for_finding(node: &Swarmd, text: &str) {
    wait_for(&format!("doctor reports {text:?}"), TIMEOUT, || {
        let report = output_text(&node.ctl_output(&["doctor"]));
        report.contains(text).then_some(()).ok_or(report)
    });
}

fn wait_for_success(node: &Swarmd, args: &[&str]) {
    wait_for(&format!("{args:?} succeeds"), TIMEOUT, || {
        stdout(node.ctl_output(args))
    });
}

/// Asserts that writes, doctor, a forced recovery, a stop and a start work.
fn assert_manager_works(node: &mut Swarmd) {
    node.ctl(&["network", "create", "during-fault"]);

    node.ctl(&["cluster", "recover", "--yes"]);
    node.ctl(&["network", "create", "after-recovery"]);

    assert!(node.stop().0.success());
    node.start_and_wait_ready();
    node.ctl(&["network", "create", "after-start"]);

    let doctor = node.ctl_output(&["doctor"]);
    let is_at_most_warning = matches!(doctor.status.code(), Some(0 | EXIT_WARNING));
    assert!(is_at_most_warning, "{}", output_text(&doctor));
}

fn run_case(flag: &str, fault: Fault, finding: Option<&str>) {
    // Start with a share that works.
    let mut node = Swarmd::prepare(&["--backup-interval=5s"]);
    let share = node.dir.path().join("share");
    let local = node.dir.path().join("local").display().to_string();
    let Some(_share) = SmallDisk::mount(&share, "2g") else {
        return;
    };
    fs::write(share.join("file"), "correct horse battery").unwrap();
    node.flags
        .push(flag.replace("SHARE", share.to_str().unwrap()));
    if flag != BACKUP_DIR {
        node.flags.push(format!("--backup-dir={local}"));
    }
    node.start_and_wait_ready();
    let request = match flag {
        NOTIFY_COMMAND => ["doctor", "--notify-test"],
        _ => ["backup", "create"],
    };
    node.ctl(&request);

    // Both the schedule and impatient operators run into the fault.
    let Some(mount) = FaultyMount::cover(&share, fault) else {
        return;
    };
    let _clients = [request, request, ["backup", "ls"]].map(|args| node.ctl_lines(&args));
    if flag == BACKUP_DIR {
        node.ctl(&["backup", "create", "--dir", &local]);
    }
    if let Some(finding) = finding {
        wait_for_finding(&node, finding);
        assert!(!node.ctl_output(&request).status.success());
    }
    assert_manager_works(&mut node);

    // The repair needs no restart.
    drop(mount);
    wait_for_success(&node, &request);
    wait_for_success(&node, &["doctor"]);
}

#[test]
fn optional_paths_and_commands_fail_alone() {
    // The cases run at once, because most of their time is spent waiting for timeouts.
    std::thread::scope(|scope| {
        for (flag, fault, finding) in CASES {
            let thread = std::thread::Builder::new().name(format!("{flag} {fault:?}"));
            let case = move || run_case(flag, fault, finding);
            thread.spawn_scoped(scope, case).unwrap();
        }
    });
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn share_that_hangs_during_a_backup_does_not_keep_the_database_open() {
    let mut node = Swarmd::prepare(&[]);
    let share = node.dir.path().join("share");
    let staging = node.state_dir().join("raft/backup");
    node.flags.push(format!("--backup-dir={}", share.display()));
    node.hold_at("backup::after_file");
    node.start_and_wait_ready();
    wait_for("the backup is being written", TIMEOUT, || {
        let mut backups = fs::read_dir(&share).into_iter().flatten().flatten();
        let begun = backups.find(|backup| backup.path().join("raft/db").exists());
        begun.map(drop).ok_or("no partial backup".to_owned())
    });

    let Some(_mount) = FaultyMount::cover(&share, Hung) else {
        return;
    };
    node.release();
    assert!(staging.exists());

    assert_manager_works(&mut node);
    assert!(!staging.exists());
}

/// Starts a manager with backups on a FUSE share, and stops the share's process while the first
/// backup has a file open.
fn start_with_open_file_on_frozen_share() -> Option<(Swarmd, FuseShare)> {
    let mut node = Swarmd::prepare(&["--backup-command=true", "--notify-command=true"]);
    let source = node.dir.path().join("source");
    let path = node.dir.path().join("share");
    let share = FuseShare::mount(&source, &path)?;
    node.flags.push(format!("--backup-dir={}", path.display()));
    node.hold_at("backup::file_open");
    node.start_and_wait_ready();
    wait_for("the backup has created a file", TIMEOUT, || {
        let backups = fs::read_dir(&source).unwrap().flatten();
        let files = backups.flat_map(|backup| fs::read_dir(backup.path().join("certificates")));
        let file = files.flatten().next();
        file.map(drop).ok_or("no file".to_owned())
    });

    share.freeze();
    node.release();
    Some((node, share))
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn open_file_on_a_frozen_share_blocks_neither_children_nor_a_stop() {
    let Some((mut node, share)) = start_with_open_file_on_frozen_share() else {
        return;
    };

    // Each of these starts a child, which would have to close its copy of the file.
    let local = node.dir.path().join("local").display().to_string();
    node.ctl(&["backup", "create", "--dir", &local]);
    node.ctl(&["doctor", "--notify-test"]);
    let node_id = node.ctl(&["node", "ls", "--quiet"]);
    let plan = node.ctl_output(&["plan", "node", "lose", node_id.trim()]);
    assert_contains(&output_text(&plan), "Nothing was changed");

    assert_manager_works(&mut node);

    // The repair needs no restart, and the share then gets an intact backup.
    share.thaw();
    wait_for_success(&node, &["backup", "create"]);
    wait_for_success(&node, &["doctor"]);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn open_file_on_a_frozen_share_keeps_no_lock_or_port_after_a_crash() {
    let Some((mut node, _share)) = start_with_open_file_on_frozen_share() else {
        return;
    };

    node.signal(Signal::KILL);
    node.wait_exit();
    node.start_and_wait_ready();
    node.ctl(&["network", "create", "after-crash"]);
}

/// A helper that stayed could hold a directory's lock, for which the manager would wait as it exits.
#[test]
fn helpers_that_hang_end_with_the_manager() {
    let mut node = Swarmd::prepare(&[]);
    let share = node.dir.path().join("share");
    fs::create_dir(&share).unwrap();
    let Some(_mount) = FaultyMount::cover(&share, Hung) else {
        return;
    };
    node.flags
        .push(format!("--backup-dir={}/backups", share.display()));
    node.start_and_wait_ready();

    let helpers = wait_for("a helper runs", TIMEOUT, || {
        let mut pgrep = Command::new("pgrep");
        pgrep.args(["--parent", &node.pid().to_string(), "--full", "run-helper"]);
        stdout(pgrep.output().unwrap())
    });

    node.kill();
    for pid in helpers.lines() {
        // A process that has ended has no command line, even before it is reaped.
        wait_for("the helper has ended", TIMEOUT, || {
            let command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let has_ended = command_line.is_empty();
            has_ended.then_some(()).ok_or(format!("{pid} still runs"))
        });
    }
}

#[test]
fn share_that_receives_calls_and_never_answers_does_not_block_a_stop() {
    // The FUSE process waits for a file system that hangs, as `sshfs` does for its server. No
    // signal interrupts a call that such a process has received.
    let mut node = Swarmd::prepare(&[]);
    let source = node.dir.path().join("source");
    let path = node.dir.path().join("share");
    let Some(_share) = FuseShare::mount(&source, &path) else {
        return;
    };
    fs::create_dir(source.join("backups")).unwrap();
    let _server = FaultyMount::cover(&source.join("backups"), Hung).unwrap();

    node.flags
        .push(format!("--backup-dir={}/backups", path.display()));
    node.start_and_wait_ready();
    wait_for_finding(&node, "/backups does not respond");
    assert_manager_works(&mut node);
}

#[test]
fn taken_monitoring_ports_are_bound_once_they_are_free() {
    let addrs = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let others = addrs
        .each_ref()
        .map(|addr| TcpListener::bind(addr).unwrap());
    let mut node = Swarmd::start(&["--listen-metrics", &addrs[0], "--listen-ui", &addrs[1]]);

    assert_manager_works(&mut node);
    for addr in &addrs {
        wait_for_finding(&node, &format!("cannot listen on {addr}"));
    }

    drop(others);
    wait_for_success(&node, &["doctor"]);
    for addr in &addrs {
        TcpStream::connect(addr).unwrap();
    }
}

#[test]
fn scheduled_backups_leave_the_last_space_to_other_users() {
    const NOBODY: u32 = 65534;
    let mut node = Swarmd::prepare(&[]);
    let Some(disk) = SmallDisk::mount_ext4(node.dir.path(), "40G") else {
        return;
    };
    let backups = node.dir.path().join("backups");
    let count_backups = || fs::read_dir(&backups).unwrap().count();
    node.flags
        .push(format!("--backup-dir={}", backups.display()));

    // Root still has 2 GiB. The first scheduled backup is due at once, and must not use them.
    disk.fill_as(NOBODY);
    disk.free(150 << 20);
    node.start_and_wait_ready();
    wait_for_finding(&node, "not enough space for a backup");
    assert_eq!(count_backups(), 0);

    // A requested backup may.
    node.ctl(&["backup", "create"]);

    // A deploy's backup would begin after 10 s, but waits until it leaves 1 GiB to other users.
    disk.free(500 << 20);
    create_large_config(&node, "deployed");
    let unsaved_since =
        || node.ctl_json(&["backup", "ls"])["schedule"]["unsavedSinceUnixSeconds"].as_i64();
    wait_for("the backup is overdue", TIMEOUT, || {
        let age = jiff::Timestamp::now().as_second() - unsaved_since().ok_or("all is saved")?;
        (age > 13).then_some(()).ok_or(age.to_string())
    });
    assert_eq!(count_backups(), 1);

    disk.remove_filler();
    wait_for("the deploy is backed up", TIMEOUT, || {
        unsaved_since().map_or(Ok(()), |since| Err(since.to_string()))
    });
    node.kill();
}

#[test]
fn disk_without_inodes_is_full() {
    let mut node = Swarmd::prepare(&[]);
    let Some(_disk) = SmallDisk::mount_ext4(&node.state_dir(), "4G") else {
        return;
    };
    node.start_and_wait_ready();
    node.ctl(&["network", "create", "obsolete"]);

    let clutter = node.state_dir().join("clutter");
    fs::create_dir(&clutter).unwrap();
    let mut files = 0;
    while fs::write(clutter.join(files.to_string()), "").is_ok() {
        files += 1;
    }

    // Objects can be removed but not created, and each message names the inodes.
    wait_for_finding(&node, "inodes left");
    wait_for_finding(&node, "inodes free");
    let refusal = failure_stderr(&node.ctl_output(&["network", "create", "refused"]));
    assert_contains(&refusal, "inodes free");
    node.ctl(&["network", "rm", "obsolete"]);

    // A start waits for them.
    node.kill();
    node.spawn();
    node.wait_line("inodes are needed");
    fs::remove_dir_all(&clutter).unwrap();
    node.wait_ready();
    wait_for_success(&node, &["network", "create", "afterwards"]);
    node.kill();
}

#[test]
fn read_only_state_directory_fails_the_start_and_loses_nothing() {
    let mut node = Swarmd::start(&[]);
    node.ctl(&["network", "create", "kept"]);
    node.stop();

    let Some(mount) = FaultyMount::cover(&node.state_dir(), ReadOnly) else {
        return;
    };
    assert_contains(
        &node.start_expecting_failure(),
        "mount the file system writable",
    );

    drop(mount);
    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["network", "ls"]), "kept");
}
