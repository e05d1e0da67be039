//! `swarm-db backup` and `restore` of a stopped node.

use crate::member::{Member, files_below, node_key, service_name};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use swarm_manager::storage::state_dir::StateDir;

/// The text form of the key that [`kek`] returns.
const UNLOCK_KEY: &str = "SWMKEY-1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";

fn kek() -> Vec<u8> {
    (0..32).collect()
}

fn swarm_db(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .args(args)
        .env_remove("SWARM_UNLOCK_KEY")
        .env_remove("SWARM_BACKUP_PASSPHRASE")
        .output()
        .expect("swarm-db runs")
}

fn text(output: &Output) -> String {
    let parts = [&output.stdout, &output.stderr];
    let parts = parts.map(|part| String::from_utf8_lossy(part).into_owned());
    parts.concat()
}

fn path_text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Creates a stopped manager with services 2 to 6 and an unapplied entry for service 7.
fn stopped(dir: &Path, kek: Option<&[u8]>) {
    let dir = StateDir::open(dir).expect("a directory");
    let ring = node_key(&dir, kek);
    let mut member = Member::open(dir, &ring);
    for _ in 0..6 {
        member.create();
    }
    member.append();
    member.engines.log.update_watermark().expect("a mark");
}

fn backup_in(directory: &Path) -> PathBuf {
    let found: Vec<PathBuf> = std::fs::read_dir(directory)
        .expect("a directory")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    assert_eq!(found.len(), 1, "{found:?}");
    found[0].clone()
}

#[test]
fn offline_backup_includes_unapplied_entries() {
    let temp = tempfile::tempdir().expect("a directory");
    let (dir, to) = (temp.path().join("state"), temp.path().join("backups"));
    stopped(&dir, None);
    let before = files_below(&dir);
    let done = swarm_db(&["backup", path_text(&dir), path_text(&to)]);
    assert!(done.status.success(), "{}", text(&done));
    assert!(
        text(&done).contains("applied 1 log entries"),
        "{}",
        text(&done)
    );
    assert!(files_below(&dir) == before, "a byte has changed");

    let backup = backup_in(&to);
    let name = service_name(7);
    let found = swarm_db(&["get", path_text(&backup), "service", &name]);
    assert!(found.status.success(), "{}", text(&found));
    let target = temp.path().join("restored");
    let restored = swarm_db(&["restore", path_text(&backup), path_text(&target)]);
    assert!(restored.status.success(), "{}", text(&restored));
    let shown = swarm_db(&["inspect", path_text(&target), "--format", "json"]);
    assert!(shown.status.success(), "{}", text(&shown));
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).expect("JSON");
    assert_eq!(shown["summary"]["database"]["read"]["applied"], 7);
    assert_eq!(shown["summary"]["log"]["read"]["commit"], 7);
    assert_eq!(shown["tables"]["service"]["count"], 6);
    let again = swarm_db(&["restore", path_text(&backup), path_text(&target)]);
    assert!(text(&again).contains("is not empty"), "{}", text(&again));
}

#[test]
fn backup_into_state_directory_is_rejected() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().join("state");
    stopped(&dir, None);
    let before = files_below(&dir);
    let inside = dir.join("backups");
    for to in [path_text(&inside), "backups"] {
        let refused = Command::new(env!("CARGO_BIN_EXE_swarm-db"))
            .args(["backup", ".", to])
            .current_dir(&dir)
            .env_remove("SWARM_BACKUP_PASSPHRASE")
            .output()
            .expect("swarm-db runs");
        assert!(!refused.status.success(), "{to}");
        let printed = text(&refused);
        assert!(
            printed.contains("is inside the state directory"),
            "{printed}"
        );
        assert!(!inside.exists() && files_below(&dir) == before, "{to}");
    }
}

#[test]
fn locked_backup_requires_unlock_key() {
    let temp = tempfile::tempdir().expect("a directory");
    let (dir, to) = (temp.path().join("state"), temp.path().join("backups"));
    stopped(&dir, Some(&kek()));
    let locked = swarm_db(&["backup", path_text(&dir), path_text(&to)]);
    assert!(text(&locked).contains("--unlock-key"), "{}", text(&locked));
    assert!(!to.exists());
    let key = ["--unlock-key", UNLOCK_KEY];
    let done = swarm_db(&[&["backup", path_text(&dir), path_text(&to)][..], &key].concat());
    assert!(done.status.success(), "{}", text(&done));
    let backup = backup_in(&to);
    let target = temp.path().join("restored");
    let restore = ["restore", path_text(&backup), path_text(&target)];
    let refused = swarm_db(&restore);
    assert!(
        text(&refused).contains("--unlock-key"),
        "{}",
        text(&refused)
    );
    assert!(!target.exists());
    let restored = swarm_db(&[&restore[..], &key].concat());
    assert!(restored.status.success(), "{}", text(&restored));
    assert!(
        text(&restored).contains("unlock key that was valid"),
        "{}",
        text(&restored)
    );
}

#[test]
fn backup_of_corrupt_database_fails_with_its_path() {
    let temp = tempfile::tempdir().expect("a directory");
    let (dir, to) = (temp.path().join("state"), temp.path().join("backups"));
    stopped(&dir, None);
    let current = dir.join("raft/db/1/CURRENT");
    std::fs::remove_file(&current).expect("a file");
    let refused = swarm_db(&["backup", path_text(&dir), path_text(&to)]);
    assert!(!refused.status.success());
    assert!(text(&refused).contains("raft/db/1"), "{}", text(&refused));
    let refused = swarm_db(&["backup", path_text(&dir), path_text(&to), "--without-log"]);
    assert!(!refused.status.success());
    assert!(!to.exists() || std::fs::read_dir(&to).expect("a directory").count() == 0);
}
