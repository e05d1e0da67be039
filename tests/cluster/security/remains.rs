//! The secrets that a host's disk still yields after a demotion, autolock or a purge.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::autolock::{enable_autolock, fetch_unlock_key, wait_locked_with, write_unlock_key};
use crate::harness::members::{id_of, read_files, start_joiner, start_managers, wait_applied};
use crate::harness::mounts::{FuseShare, SmallDisk};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, failure_stderr, output_text, stdout, wait_for};
use crate::membership::leave::leave;
use crate::recovery::failpoints::kill_at_failpoint;
use crate::recovery::mistakes::{quarantined_copies, set_join_flags};
use swarm_manager::identity::{NodeKey, ParsedKeyFile, UnlockKey};

const VALUE: &str = "needle-of-the-secret!";

fn create_secret(node: &Swarmd) {
    let file = node.dir.path().join("value");
    fs::write(&file, VALUE).unwrap();
    node.ctl(&["secret", "create", "password", file.to_str().unwrap()]);
}

/// Runs `swarm-db`, with `dir` after the first word of `line`.
pub(super) fn swarm_db(line: &str, dir: &Path, flags: &[String]) -> Output {
    let mut words = line.split(' ');
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.args(words.next()).arg(dir).args(words).args(flags);
    command.output().unwrap()
}

/// Returns whether `swarm-db` finds the secret's value in the tables or the raft log of `dir`.
fn yields_secret(dir: &Path, flags: &[String]) -> bool {
    let base64 = data_encoding::BASE64.encode(VALUE.as_bytes());
    let lines = [
        "get secret password --show-secrets",
        "log --objects --show-secrets --format=json",
    ];
    lines.into_iter().any(|line| {
        let text = output_text(&swarm_db(line, dir, flags));
        text.contains(VALUE) || text.contains(&base64)
    })
}

pub(super) fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Returns the entries of `backups` that yield the secret without a key.
fn leaking(backups: &Path) -> Vec<PathBuf> {
    let mut paths = children(backups);
    paths.retain(|path| yields_secret(path, &[]));
    paths
}

pub(super) fn is_scheduled(backup: &Path) -> bool {
    backup.extension().is_none() && backup.join("SCHEDULED").exists()
}

/// Waits for a scheduled backup that yields the secret.
fn wait_scheduled(backups: &Path) -> PathBuf {
    wait_for("a scheduled backup has the secret", TIMEOUT, || {
        let mut paths = leaking(backups).into_iter();
        let found = paths.find(|path| is_scheduled(path));
        found.ok_or_else(|| format!("{:?}", children(backups)))
    })
}

fn schedule_flags(backups: &Path) -> [&str; 5] {
    let backups = backups.to_str().unwrap();
    [
        "--backup-dir",
        backups,
        "--backup-interval",
        "24h",
        "--backup-keep=50",
    ]
}

/// Returns a leader with the secret and backups of its own, a second manager that backs up to
/// `backups`, and its backup.
fn start_two(backups: &Path) -> (Swarmd, Swarmd, PathBuf) {
    let mut leader = Swarmd::prepare(&[]);
    let own = leader.dir.path().join("backups");
    leader.flags.extend(schedule_flags(&own).map(str::to_owned));
    leader.start_and_wait_ready();
    create_secret(&leader);

    let second = start_joiner(&leader, "manager", &schedule_flags(backups));
    let scheduled = wait_scheduled(backups);
    wait_scheduled(&own);
    (leader, second, scheduled)
}

/// Returns a sole manager that backs up to `backups`, and a backup with the secret.
fn start_one(backups: &Path) -> (Swarmd, PathBuf) {
    let node = Swarmd::start(&schedule_flags(backups));
    create_secret(&node);
    // A new token makes a backup due at once.
    node.ctl(&["cluster", "update", "--rotate-join-token=worker"]);
    (node, wait_scheduled(backups))
}

fn back_up(node: &Swarmd) -> PathBuf {
    let info = node.ctl_json(&["backup", "create"]);
    info["path"].as_str().unwrap().into()
}

fn demote(leader: &Swarmd, node: &Swarmd) {
    leader.ctl(&["node", "demote", "--wait", &id_of(node)]);
    wait_for("the raft data is gone", TIMEOUT, || {
        let is_gone = !node.state_dir().join("raft/db").exists();
        is_gone.then_some(()).ok_or_else(String::new)
    });
}

#[test]
fn demotion_deletes_only_the_own_scheduled_backups() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, second, scheduled) = start_two(dir.path());
    let manual = back_up(&second);

    // Another node may share the directory.
    let foreign = dir.path().join("backup-other-20260101T020000-000");
    let mut copy = Command::new("cp");
    copy.arg("-r").args([&scheduled, &foreign]);
    assert!(copy.status().unwrap().success());

    demote(&leader, &second);
    let mut remaining = children(dir.path());
    remaining.retain(|path| *path != foreign);
    assert_eq!(remaining, [manual]);
    assert_eq!(leaking(dir.path()).len(), 2);
    assert!(!yields_secret(&second.state_dir(), &[]));
    assert!(quarantined_copies(&second).is_empty());
}

#[test]
fn demotion_keeps_the_backups_on_a_share() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, share) = (dir.path().join("disk"), dir.path().join("share"));
    let Some(_disk) = SmallDisk::mount(&disk, "2g") else {
        return;
    };
    let Some(_share) = FuseShare::mount(&disk, &share) else {
        return;
    };

    let (leader, second, scheduled) = start_two(&share);
    demote(&leader, &second);
    assert!(yields_secret(&scheduled, &[]));
}

#[test]
fn leave_deletes_the_backups_even_if_it_is_forced() {
    for flags in [&[][..], &["--force"]] {
        let dir = tempfile::tempdir().unwrap();
        let (_leader, second, _) = start_two(dir.path());
        stdout(leave(&second, flags)).unwrap();
        assert_eq!(children(dir.path()), [] as [PathBuf; 0], "{flags:?}");
    }
}

#[test]
fn demotion_deletes_locked_backups_too() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, second, _) = start_two(dir.path());
    let nodes = [leader, second];
    enable_autolock(&nodes);
    wait_leaking(dir.path(), &[]);
    back_up(&nodes[0]);
    wait_for("the leader's backup is current", TIMEOUT, || {
        let backups = nodes[0].ctl_json(&["cluster", "status"])["backups"].clone();
        (backups["outdated"] != true)
            .then_some(())
            .ok_or(backups.to_string())
    });

    demote(&nodes[0], &nodes[1]);
    assert_eq!(children(dir.path()), [] as [PathBuf; 0]);
}

#[test]
fn demotion_keeps_the_newest_intact_backup_if_no_other_manager_has_one() {
    // The leader's backups fail, because its directory cannot be created.
    let dir = tempfile::tempdir().unwrap();
    let (backups, obstacle) = (dir.path().join("backups"), dir.path().join("file"));
    fs::write(&obstacle, "").unwrap();
    let leader = Swarmd::start(&schedule_flags(&obstacle));
    create_secret(&leader);
    let mut second = start_joiner(&leader, "manager", &schedule_flags(&backups));
    let scheduled = wait_scheduled(&backups);

    // The manager has three backups and makes no more. The newest is damaged.
    second.stop();
    second
        .flags
        .retain(|flag| !["--backup-interval", "24h"].contains(&flag.as_str()));
    second.flags.push("--backup-interval=0s".to_owned());
    second.start_and_wait_ready();
    wait_for("the manager is back", TIMEOUT, || {
        stdout(second.ctl_output(&["secret", "ls"]))
    });
    let [intact, damaged] = [(); 2].map(|()| back_up(&second));
    for backup in [&intact, &damaged] {
        fs::copy(scheduled.join("SCHEDULED"), backup.join("SCHEDULED")).unwrap();
    }
    fs::write(damaged.join("raft/db/1/CURRENT"), "garbled").unwrap();

    demote(&leader, &second);
    assert_eq!(children(&backups), std::slice::from_ref(&intact));
    assert_restorable(&intact, &[]);
    second.wait_line("still has backups");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn demotion_keeps_the_newest_backup_if_that_of_the_other_manager_is_overdue() {
    let dir = tempfile::tempdir().unwrap();
    let (mut leader, second, _) = start_two(dir.path());

    // The leader's backups get names from 2020. It finishes no other, and reports no error yet.
    leader.stop();
    let own = leader.dir.path().join("backups");
    for (number, path) in children(&own)
        .iter()
        .filter(|it| is_scheduled(it))
        .enumerate()
    {
        let name = format!("backup-{}-20200101T000000-{number:03}", id_of(&leader));
        fs::rename(path, own.join(name)).unwrap();
    }
    leader.hold_at("backup::before_rename");
    leader.start_and_wait_ready();

    demote(&leader, &second);
    assert_eq!(leaking(dir.path()).len(), 1);
}

#[test]
fn refused_demotion_and_lost_quorum_delete_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (node, scheduled) = start_one(dir.path());
    failure_stderr(&node.ctl_output(&["node", "demote", &id_of(&node)]));
    failure_stderr(&leave(&node, &[]));
    assert!(yields_secret(&scheduled, &[]));

    let mut second = start_joiner(&node, "manager", &[]);
    second.kill();
    failure_stderr(&leave(&node, &[]));
    stdout(leave(&node, &["--force"])).unwrap();
    assert!(yields_secret(&scheduled, &[]));
}

/// Kills `node`, removes it from the cluster, and gives it a join token for its next start. Returns
/// the third manager that the quorum needs for that.
fn remove_while_down(leader: &Swarmd, node: &mut Swarmd) -> Swarmd {
    let third = start_joiner(leader, "manager", &[]);
    wait_for("the third manager is a voter", TIMEOUT, || {
        let status = third.ctl_json(&["cluster", "status"]);
        let members = status["members"].as_array().into_iter().flatten();
        let voters = members.filter(|member| member["learner"] != true);
        (voters.count() == 3)
            .then_some(())
            .ok_or(status.to_string())
    });

    let id = id_of(node);
    node.kill();
    leader.ctl(&["node", "demote", &id]);
    wait_for("the node is removed", TIMEOUT, || {
        stdout(leader.ctl_output(&["node", "rm", "--force", &id]))
    });
    set_join_flags(node, leader, "worker");
    third
}

#[test]
fn manager_that_was_removed_while_down_deletes_its_backups() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, mut second, scheduled) = start_two(dir.path());
    let _third = remove_while_down(&leader, &mut second);
    assert!(yields_secret(&scheduled, &[]));

    second.start_and_wait_ready();
    assert_eq!(leaking(dir.path()), [] as [PathBuf; 0]);
}

/// Like an idle automount, the share is not in the mount table at the boot, and yet the directory
/// shows the backups.
#[test]
fn removed_manager_deletes_nothing_below_its_recorded_share() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, path) = (dir.path().join("disk"), dir.path().join("share"));
    let Some(_disk) = SmallDisk::mount(&disk, "2g") else {
        return;
    };
    let Some(share) = FuseShare::mount(&disk, &path) else {
        return;
    };
    let (leader, mut second, scheduled) = start_two(&path);
    let _third = remove_while_down(&leader, &mut second);

    drop(share);
    let mut copy = Command::new("cp");
    copy.arg("-rT").args([&disk, &path]);
    assert!(copy.status().unwrap().success());
    let before = children(&path);

    second
        .flags
        .extend(schedule_flags(&path).map(str::to_owned));
    second.start_and_wait_ready();
    assert_eq!(children(&path), before);
    assert!(yields_secret(&scheduled, &[]));
}

/// Asserts that `backup` is intact, and that it can be restored with `flags`.
fn assert_restorable(backup: &Path, flags: &[String]) {
    stdout(swarm_db("verify", backup, flags)).unwrap();
    let target = tempfile::tempdir().unwrap();
    let line = format!("restore {}", target.path().display());
    stdout(swarm_db(&line, backup, flags)).unwrap();
    assert!(yields_secret(target.path(), flags));
}

/// Waits until only `expected` yields the secret without a key, and no backup is partial.
fn wait_leaking(backups: &Path, expected: &[PathBuf]) {
    wait_for("the scheduled backups are locked", TIMEOUT, || {
        let mut found = leaking(backups);
        let all = children(backups).into_iter();
        found.extend(all.filter(|path| path.extension().is_some()));
        (found == expected)
            .then_some(())
            .ok_or(format!("{found:?}"))
    });
}

/// Returns whether the key file of a backup or a state directory needs just `key`.
pub(super) fn needs(dir: &Path, key: Option<&UnlockKey>) -> bool {
    let content = fs::read(dir.join("certificates/swarm-node.key")).unwrap_or_default();
    ParsedKeyFile::parse(&content).is_some_and(|file| match key {
        Some(key) => file.is_locked() && file.find_kek(std::slice::from_ref(key)).is_ok(),
        None => !file.is_locked(),
    })
}

/// Waits until `node` and its scheduled backups need `key`, and its state keeps no earlier key.
pub(super) fn wait_followed(node: &Swarmd, backups: &Path, key: Option<&UnlockKey>) {
    wait_for("the backups have the state's key", TIMEOUT, || {
        let mut behind = children(backups);
        behind.retain(|path| path.extension().is_some() || is_scheduled(path) && !needs(path, key));
        let is_done = needs(&node.state_dir(), key)
            && behind.is_empty()
            && !node.state_dir().join("safety/earlier-unlock-keys").exists();
        is_done.then_some(()).ok_or(format!("{behind:?}"))
    });
}

fn wait_named(node: &Swarmd, field: &str, expected: &[&PathBuf]) {
    wait_for("the status names the backups", TIMEOUT, || {
        let named = node.ctl_json(&["cluster", "status"])["backups"][field].clone();
        let is_expected = named == serde_json::json!(expected);
        is_expected.then_some(()).ok_or(named.to_string())
    });
}

#[test]
fn backups_in_the_backup_directory_follow_the_unlock_key() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (node, scheduled) = start_one(dir.path());
    let manual = back_up(&node);
    let elsewhere = node.ctl(&["backup", "create", "--dir", other.path().to_str().unwrap()]);
    let elsewhere = PathBuf::from(elsewhere.trim_end());

    // Autolock locks all backups in that directory, and names the one elsewhere.
    let first = enable_autolock(std::slice::from_ref(&node));
    wait_leaking(dir.path(), &[]);
    for backup in [&scheduled, &manual] {
        assert_restorable(backup, &write_unlock_key(&node, &first));
        let error = failure_stderr(&swarm_db("verify", backup, &[]));
        assert_contains(&error, "when the backup was given its key");
        assert_contains(&error, &first.fingerprint());
    }
    wait_named(&node, "unprotected", &[&elsewhere]);

    // After a rotation, the earlier key opens none of them.
    let second = fetch_unlock_key(&node, &["--rotate"]);
    wait_followed(&node, dir.path(), Some(&second));
    for backup in [&scheduled, &manual] {
        assert!(!yields_secret(backup, &write_unlock_key(&node, &first)));
        assert_restorable(backup, &write_unlock_key(&node, &second));
    }

    // Without autolock, only the operator's backup stays locked, and is named.
    let output = node.ctl_output(&["cluster", "update", "--autolock=false"]);
    assert_contains(&output_text(&output), manual.to_str().unwrap());
    wait_followed(&node, dir.path(), None);
    assert_restorable(&scheduled, &[]);
    assert!(needs(&manual, Some(&second)) && needs(&elsewhere, None));
    wait_named(&node, "withOldKey", &[&manual]);
}

#[test]
fn failed_change_of_a_backups_key_is_named_and_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let directory_flag = format!("--backup-dir={}", dir.path().display());
    let node = Swarmd::start(&[&directory_flag, "--backup-interval=0s"]);
    create_secret(&node);
    let backup = back_up(&node);

    // A file takes the place in which the new form is built.
    let obstacle = backup.with_extension("partial");
    fs::write(&obstacle, "").unwrap();
    let key = enable_autolock(std::slice::from_ref(&node));
    wait_named(&node, "unprotected", &[&backup]);

    fs::remove_file(&obstacle).unwrap();
    wait_leaking(dir.path(), &[]);
    assert_restorable(&backup, &write_unlock_key(&node, &key));
}

#[test]
fn backups_on_a_disk_that_was_missing_follow_when_it_returns() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, backups) = (dir.path().join("disk"), dir.path().join("mnt"));
    let Some(_disk) = SmallDisk::mount(&disk, "2g") else {
        return;
    };
    fs::create_dir(&backups).unwrap();
    let run = |program: &str, args: &[&Path]| {
        assert!(Command::new(program).args(args).status().unwrap().success());
    };
    let mount = || run("mount", &[Path::new("--bind"), &disk, &backups]);
    let unmount = || run("umount", &[Path::new("--lazy"), &backups]);

    mount();
    let (mut node, scheduled) = start_one(&backups);
    let first = enable_autolock(std::slice::from_ref(&node));
    wait_followed(&node, &backups, Some(&first));

    // The key changes twice, and the manager restarts.
    unmount();
    fetch_unlock_key(&node, &["--rotate"]);
    let third = fetch_unlock_key(&node, &["--rotate"]);
    wait_locked_with(std::slice::from_ref(&node), &third);
    node.kill();
    let flags = write_unlock_key(&node, &third);
    node.flags.extend(flags.clone());

    mount();
    node.start_and_wait_ready();
    wait_followed(&node, &backups, Some(&third));
    assert_restorable(&scheduled, &flags);
    node.kill();
    unmount();
}

/// Restores `backup`, which needs `key`, and asserts that the new cluster needs no other.
fn assert_restored_cluster_has(backup: &Path, key: Option<&UnlockKey>) {
    let mut restored = Swarmd::prepare(&[]);
    let flags = Vec::from_iter(
        key.into_iter()
            .flat_map(|key| write_unlock_key(&restored, key)),
    );
    let line = format!("restore {}", restored.state_dir().display());
    stdout(swarm_db(&line, backup, &flags)).unwrap();
    restored.flags.extend(flags);
    restored.flags.push("--force-new-cluster".to_owned());
    restored.start_and_wait_ready();

    let shown = restored.ctl_json(&["unlock-key"]);
    let expected = key.map(|key| key.text().to_string());
    assert_eq!(shown["unlockKey"].as_str(), expected.as_deref());

    // The manager starts again with that key, and follows the next one.
    restored.stop();
    restored.flags.pop();
    restored.start_and_wait_ready();
    restored.ctl(&["cluster", "update", "--autolock=true"]);
    let next = fetch_unlock_key(&restored, &["--rotate"]);
    wait_locked_with(std::slice::from_ref(&restored), &next);
}

#[test]
fn restored_cluster_has_the_key_that_opened_its_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, from_before_autolock) = start_one(dir.path());
    let first = enable_autolock(std::slice::from_ref(&node));
    let scheduled = wait_for("a scheduled backup has the first key", TIMEOUT, || {
        let mut newest = children(dir.path());
        newest.retain(|path| is_scheduled(path));
        let newest = newest.into_iter().max().unwrap();
        let manifest = fs::read_to_string(newest.join("BACKUP")).unwrap_or_default();
        let is_original = needs(&newest, Some(&first)) && !manifest.contains("locked_unix_s");
        is_original.then_some(newest).ok_or(manifest)
    });
    let manual = back_up(&node);

    let second = fetch_unlock_key(&node, &["--rotate"]);
    wait_followed(&node, dir.path(), Some(&second));
    let copy = dir.path().join("copy");
    let mut cp = Command::new("cp");
    cp.arg("-r").args([&from_before_autolock, &copy]);
    assert!(cp.status().unwrap().success());
    fs::remove_file(copy.join("SCHEDULED")).unwrap();

    node.ctl(&["cluster", "update", "--autolock=false"]);
    wait_followed(&node, dir.path(), None);
    node.stop();

    assert_restored_cluster_has(&copy, Some(&second));
    assert_restored_cluster_has(&manual, Some(&second));
    assert_restored_cluster_has(&scheduled, None);
}

#[test]
fn restored_copy_and_its_original_leave_each_others_backups_alone() {
    let dir = tempfile::tempdir().unwrap();
    let (mut original, scheduled) = start_one(dir.path());
    original.stop();
    let read_all = |backups: &[PathBuf]| Vec::from_iter(backups.iter().map(|it| read_files(it)));

    // Each manager in turn locks its backups, and prunes all but its newest.
    let directory_flag = format!("--backup-dir={}", dir.path().display());
    let flags = [&directory_flag, "--backup-interval=1s", "--backup-keep=1"];
    let lock_and_prune = |node: &mut Swarmd| {
        let mut others = children(dir.path());
        let state_dir = node.state_dir().display().to_string();
        let manifest = |path: &Path| fs::read_to_string(path.join("BACKUP")).unwrap_or_default();
        others.retain(|path| is_scheduled(path) && !manifest(path).contains(&state_dir));
        let before = read_all(&others);
        assert!(!before.is_empty());

        node.flags.extend(flags.map(str::to_owned));
        node.start_and_wait_ready();
        enable_autolock(std::slice::from_ref(node));
        let mut named = Vec::from_iter(others.iter().filter(|path| needs(path, None)));
        named.sort();
        if !named.is_empty() {
            wait_named(node, "unprotected", &named);
        }
        node.read_log();
        node.wait_line("removed old backup");
        node.stop();
        assert!(read_all(&others) == before, "{others:?}");
    };

    let mut copy = Swarmd::prepare(&["--force-new-cluster"]);
    let line = format!("restore {}", copy.state_dir().display());
    stdout(swarm_db(&line, &scheduled, &[])).unwrap();
    lock_and_prune(&mut copy);

    original.flags.clear();
    lock_and_prune(&mut original);
    assert!(!scheduled.exists());
}

/// Turns autolock on, rotates its key and turns it off, and kills the manager at `point` each time.
fn kill_during_each_change_of_the_key(point: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, scheduled) = start_one(dir.path());
    let manual = back_up(&node);
    let plain_flags = node.flags.clone();

    let mut keys = Vec::new();
    for change in ["--autolock=true", "--rotate-unlock-key", "--autolock=false"] {
        // The manager is killed only after it has reported its key.
        node.stop();
        node.hold_at(point);
        node.start_and_wait_ready();
        let shown = node.ctl_json(&["cluster", "update", change]);
        let key = shown["unlockKey"]
            .as_str()
            .map(|text| UnlockKey::parse(text).unwrap());
        node.kill();

        // The operator has the old key and the new one.
        let file = node.dir.path().join("keys");
        keys.extend(key.as_ref().map(|key| key.text().to_string()));
        let known = if key.is_some() { 2 } else { 1 };
        fs::write(&file, keys[keys.len().saturating_sub(known)..].join("\n")).unwrap();
        let flags = [format!("--unlock-key-file={}", file.display())];
        node.flags = [&plain_flags[..], &flags].concat();

        node.env.clear();
        kill_at_failpoint(&mut node, point, 1);
        node.spawn();
        assert!(!node.wait_exit().success());
        node.env.clear();

        let finished = children(dir.path()).into_iter();
        for backup in finished.filter(|path| path.extension().is_none()) {
            stdout(swarm_db("verify", &backup, &flags)).unwrap();
        }
        assert_restorable(&scheduled, &flags);

        node.start_and_wait_ready();
        wait_followed(&node, dir.path(), key.as_ref());
        if key.is_some() {
            wait_leaking(dir.path(), &[]);
            assert!(needs(&manual, key.as_ref()), "{change}");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_before_the_new_key_is_written_leaves_each_backup_restorable() {
    kill_during_each_change_of_the_key("backup::after_links");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_before_the_exchange_leaves_each_backup_restorable() {
    kill_during_each_change_of_the_key("backup::before_exchange");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_after_the_exchange_leaves_each_backup_restorable() {
    kill_during_each_change_of_the_key("backup::after_exchange");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_while_the_state_changes_its_key_leaves_no_backup_behind() {
    for point in ["kek::before_key", "kek::after_key"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut node, scheduled) = start_one(dir.path());
        let first = enable_autolock(std::slice::from_ref(&node));
        wait_followed(&node, dir.path(), Some(&first));

        // The state needs no key or the first one afterwards, so the reply may be lost.
        node.stop();
        let flags = write_unlock_key(&node, &first);
        node.flags.extend(flags.clone());
        kill_at_failpoint(&mut node, point, 1);
        node.start_and_wait_ready();
        node.ctl_output(&["cluster", "update", "--autolock=false"]);
        assert!(!node.wait_exit().success());
        assert_restorable(&scheduled, &flags);

        node.env.clear();
        node.start_and_wait_ready();
        wait_followed(&node, dir.path(), None);
        assert_restorable(&scheduled, &[]);
    }
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_around_the_rename_leaves_no_backup_unmarked_or_uncopied() {
    for point in ["backup::before_rename", "backup::after_rename"] {
        let dir = tempfile::tempdir().unwrap();
        let (backups, log) = (dir.path().join("backups"), dir.path().join("copied"));
        let mut node = Swarmd::prepare(&schedule_flags(&backups));
        node.flags
            .push(format!("--backup-command=echo $BACKUP >>{}", log.display()));
        kill_at_failpoint(&mut node, point, 1);
        node.spawn();
        assert!(!node.wait_exit().success());

        node.env.clear();
        node.start_and_wait_ready();
        wait_for("all backups, and only those, are copied", TIMEOUT, || {
            let copied = fs::read_to_string(&log).unwrap_or_default();
            let mut all = children(&backups);
            all.sort();
            let is_done = !all.is_empty() && copied.lines().map(Path::new).eq(&all);
            is_done.then_some(()).ok_or(format!("{all:?}: {copied}"))
        });

        node.stop();
        let mut all = children(&backups).into_iter();
        assert!(all.all(|path| is_scheduled(&path)), "{point}");
    }
}

/// Returns the data key in the key file of `node`, and whether a rotation is due.
fn data_key(node: &Swarmd) -> (Vec<u8>, bool) {
    let content = fs::read(node.state_dir().join("certificates/swarm-node.key")).unwrap();
    let deks = NodeKey::parse(&content, "key", "now", &[]).unwrap().deks;
    let is_due = deks.rotation_due();
    (deks.current.unwrap().as_bytes().to_vec(), is_due)
}

fn wait_rotated(node: &Swarmd, old_key: &[u8]) {
    wait_for("the data key is replaced", TIMEOUT, || {
        let (key, is_due) = data_key(node);
        (key != old_key && !is_due)
            .then_some(())
            .ok_or_else(String::new)
    });
}

#[test]
fn purge_erases_the_value_on_every_manager() {
    let mut nodes = start_managers(3);
    create_secret(&nodes[0]);
    nodes[0].ctl(&["secret", "rm", "password"]);
    wait_applied(&nodes);
    let old_keys = Vec::from_iter(nodes.iter().map(|node| data_key(node).0));

    // The third manager misses the purge, and the others drop the entries that it lacks.
    nodes[2].stop();
    assert!(yields_secret(&nodes[2].state_dir(), &[]));
    nodes[0].ctl(&["history", "purge", "secret/password"]);
    wait_rotated(&nodes[0], &old_keys[0]);
    wait_rotated(&nodes[1], &old_keys[1]);
    nodes[2].start_and_wait_ready();
    wait_rotated(&nodes[2], &old_keys[2]);

    for node in &mut nodes {
        node.stop();
        let dir = node.state_dir();
        stdout(swarm_db("log", &dir, &[])).unwrap();
        assert!(!yields_secret(&dir, &[]));
        let records = stdout(swarm_db("ls resource", &dir, &[])).unwrap();
        assert!(!records.contains("history/d/"), "{records}");
    }
}
