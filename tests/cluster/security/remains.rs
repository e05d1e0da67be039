//! The secrets that a host's disk still yields after a demotion, autolock or a purge.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::autolock::{enable_autolock, write_unlock_key};
use crate::harness::members::{id_of, start_joiner, start_managers, wait_applied};
use crate::harness::mounts::{FuseShare, SmallDisk};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, failure_stderr, output_text, stdout, wait_for};
use crate::membership::leave::leave;
use crate::recovery::failpoints::kill_at_failpoint;
use crate::recovery::mistakes::{quarantined_copies, set_join_flags};
use swarm_manager::identity::{NodeKey, ParsedKeyFile};

const VALUE: &str = "needle-of-the-secret!";

fn create_secret(node: &Swarmd) {
    let file = node.dir.path().join("value");
    fs::write(&file, VALUE).unwrap();
    node.ctl(&["secret", "create", "password", file.to_str().unwrap()]);
}

/// Runs `swarm-db`, with `dir` after the first word of `line`.
fn swarm_db(line: &str, dir: &Path, flags: &[String]) -> Output {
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

fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

/// Returns the entries of `backups` that yield the secret without a key.
fn leaking(backups: &Path) -> Vec<PathBuf> {
    let mut paths = children(backups);
    paths.retain(|path| yields_secret(path, &[]));
    paths
}

/// Waits for a scheduled backup that yields the secret.
fn wait_scheduled(backups: &Path) -> PathBuf {
    wait_for("a scheduled backup has the secret", TIMEOUT, || {
        let mut paths = leaking(backups).into_iter();
        let found = paths.find(|path| path.join("SCHEDULED").exists());
        found.ok_or_else(|| format!("{:?}", children(backups)))
    })
}

fn schedule_flags(backups: &Path) -> [&str; 4] {
    let backups = backups.to_str().unwrap();
    ["--backup-dir", backups, "--backup-interval", "24h"]
}

/// Returns a leader with the secret, a second manager that backs up to `backups`, and its backup.
fn start_two(backups: &Path) -> (Swarmd, Swarmd, PathBuf) {
    let leader = Swarmd::start(&[]);
    create_secret(&leader);
    let second = start_joiner(&leader, "manager", &schedule_flags(backups));
    let scheduled = wait_scheduled(backups);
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
fn leave_deletes_the_backups_unless_it_is_forced() {
    for flags in [&[][..], &["--force"]] {
        let dir = tempfile::tempdir().unwrap();
        let (_leader, second, scheduled) = start_two(dir.path());
        stdout(leave(&second, flags)).unwrap();

        let is_forced = !flags.is_empty();
        assert_eq!(yields_secret(&scheduled, &[]), is_forced);
        assert_eq!(children(dir.path()).is_empty(), !is_forced);
    }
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

#[test]
fn manager_that_was_removed_while_down_deletes_its_backups() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, mut second, scheduled) = start_two(dir.path());
    let _third = start_joiner(&leader, "manager", &[]);
    let id = id_of(&second);
    second.kill();
    leader.ctl(&["node", "demote", &id]);
    wait_for("the node is removed", TIMEOUT, || {
        stdout(leader.ctl_output(&["node", "rm", "--force", &id]))
    });
    assert!(yields_secret(&scheduled, &[]));

    set_join_flags(&mut second, &leader, "worker");
    second.start_and_wait_ready();
    assert_eq!(leaking(dir.path()), [] as [PathBuf; 0]);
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

#[test]
fn autolock_locks_the_earlier_scheduled_backups() {
    let dir = tempfile::tempdir().unwrap();
    let (node, scheduled) = start_one(dir.path());
    let manual = back_up(&node);

    let key = enable_autolock(std::slice::from_ref(&node));
    wait_leaking(dir.path(), std::slice::from_ref(&manual));
    assert_restorable(&scheduled, &write_unlock_key(&node, &key));
    let error = failure_stderr(&swarm_db("verify", &scheduled, &[]));
    assert_contains(&error, "when autolock was applied to the backup");
    assert_contains(&error, &key.fingerprint());

    let status = node.ctl_json(&["cluster", "status"]);
    assert_eq!(
        status["backups"]["unprotected"],
        serde_json::json!([manual])
    );
}

#[test]
fn node_from_a_backup_that_was_locked_later_follows_its_own_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, scheduled) = start_one(dir.path());
    let key = enable_autolock(std::slice::from_ref(&node));
    wait_leaking(dir.path(), &[]);
    node.stop();

    let mut restored = Swarmd::prepare(&[]);
    let plain_flags = restored.flags.clone();
    let flags = write_unlock_key(&restored, &key);
    let line = format!("restore {}", restored.state_dir().display());
    stdout(swarm_db(&line, &scheduled, &flags)).unwrap();
    restored.flags.extend(flags);
    restored.flags.push("--force-new-cluster".to_owned());
    restored.start_and_wait_ready();

    // The restored cluster has no autolock, so its manager must start without a key.
    let key_file = restored.state_dir().join("certificates/swarm-node.key");
    wait_for("the key file is unlocked", TIMEOUT, || {
        let parsed = ParsedKeyFile::parse(&fs::read(&key_file).unwrap()).unwrap();
        (!parsed.is_locked()).then_some(()).ok_or_else(String::new)
    });
    restored.stop();
    restored.flags = plain_flags;
    restored.start_and_wait_ready();
    enable_autolock(std::slice::from_ref(&restored));
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_while_backups_are_locked_leaves_each_restorable() {
    for point in ["backup::before_exchange", "backup::after_exchange"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut node, _) = start_one(dir.path());
        node.stop();
        let earlier = leaking(dir.path());
        let mut all = children(dir.path());
        all.retain(|path| path.extension().is_none());

        // The manager is killed only after it has reported its key.
        node.hold_at(point);
        node.start_and_wait_ready();
        let key = enable_autolock(std::slice::from_ref(&node));
        let flags = write_unlock_key(&node, &key);
        node.kill();
        node.env.clear();
        node.flags.extend(flags.clone());
        kill_at_failpoint(&mut node, point, 1);
        node.spawn();
        assert!(!node.wait_exit().success());

        for backup in &all {
            stdout(swarm_db("verify", backup, &flags)).unwrap();
        }
        for backup in &earlier {
            assert_restorable(backup, &flags);
        }

        node.env.clear();
        node.start_and_wait_ready();
        wait_leaking(dir.path(), &[]);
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
