//! `swarm-db inspect`, `ls` and `get`.

use crate::member::{Member, create_node_key, files_containing, read_files, service, service_name};
use crate::mounts::run_with_read_only_dir;
use crate::tools::{
    EXIT_CORRUPT, UNLOCK_KEY, assert_contains, kek, single_spaced_lines, stderr, stdout,
};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output};
use swarm_manager::storage::dir::state_dir::StateDir;

fn inspect(arguments: &[&str], dir: &Path) -> Output {
    swarm_db("inspect", dir, arguments)
}

fn inspect_json(dir: &Path, arguments: &[&str]) -> Value {
    let arguments = [&["--format", "json"], arguments].concat();
    let output = inspect(&arguments, dir);
    serde_json::from_str(&stdout(&output)).unwrap_or_else(|error| {
        panic!("{error}: {}{}", stdout(&output), stderr(&output));
    })
}

/// Creates a stopped manager that has applied entries 1 to `applied` and has one more in its raft
/// log. Each entry but the first creates a service. With a `kek` (unlock key), it is locked.
pub fn create_manager_with_unapplied_entry(dir: &Path, applied: u64, kek: Option<&[u8]>) {
    let dir = StateDir::open(dir).expect("open the state directory");
    let ring = create_node_key(&dir, kek);
    let mut member = Member::open(dir, &ring);
    for _ in 0..applied {
        member.create_service();
    }
    member.append();
    member
        .stores
        .log
        .update_watermark()
        .expect("write the watermark");
}

#[test]
fn inspect_reports_state_without_modifying_it() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_manager_with_unapplied_entry(temp.path(), 6, None);
    let before = read_files(temp.path());

    let output = inspect(&[], temp.path());
    assert!(output.status.success(), "{}", stderr(&output));
    let text = stdout(&output);
    let lines = single_spaced_lines(&text);
    // "abc" and "dead" are raft IDs in hexadecimal.
    for expected in [
        "Status OK (applied index 6, 1 unapplied log entries)",
        "Raft member abc at 127.0.0.1:2377, since 2023-11-14T22:13:20Z",
        "Cluster cluster1",
        "Term 1, vote for abc",
        "Applied 6 (term 1)",
        "Removed members dead",
        "abc node1 127.0.0.1:2377 voter",
        "Tables service 5",
    ] {
        assert!(
            lines.iter().any(|line| line == expected),
            "{expected} in\n{text}"
        );
    }
    assert!(
        lines
            .iter()
            .any(|line| line.starts_with("Log entries 1 to 7, 2 files")),
        "{text}"
    );
    for index in 2..=6 {
        assert!(text.contains(&service(index).id) && text.contains(&service_name(index)));
    }

    let report = inspect_json(temp.path(), &["--limit", "2"]);
    assert_eq!(report["summary"]["startup"]["usable"], true);
    assert_eq!(report["summary"]["log"]["read"]["last"], 7);
    assert_eq!(report["summary"]["database"]["read"]["applied"], 6);
    assert_eq!(report["tables"]["service"]["count"], 5);
    let objects = report["tables"]["service"]["objects"]
        .as_array()
        .expect("objects is an array");
    assert_eq!(objects.len(), 2);
    assert_eq!(objects[0]["name"], service_name(2));
    assert_eq!(objects[0]["version"], 1);
    assert!(
        read_files(temp.path()) == before,
        "the directory was modified"
    );
    // No service name is on disk in plaintext.
    assert_eq!(
        files_containing(temp.path(), b"needle-service"),
        Vec::<std::path::PathBuf>::new()
    );
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "needs root: make test-integration"]
    fn inspect_works_on_read_only_mount() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        create_manager_with_unapplied_entry(temp.path(), 3, None);
        let dir = temp.path().to_str().expect("the path is UTF-8");
        let command = [env!("CARGO_BIN_EXE_swarm-db"), "inspect", dir];
        if let Some(output) = run_with_read_only_dir(temp.path(), &command) {
            assert!(output.status.success(), "{}", stderr(&output));
            assert!(stdout(&output).contains(&service_name(3)));
        }
    }
}

#[test]
fn inspect_reports_corruption_and_lists_objects() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_manager_with_unapplied_entry(temp.path(), 6, None);
    let log = temp.path().join("raft/log/0000000000000001.raftlog");
    let mut content = std::fs::read(&log).expect("read the raft log");
    content[100] ^= 1;
    std::fs::write(&log, content).expect("the log is writable");
    let before = read_files(temp.path());
    let output = inspect(&[], temp.path());
    assert_eq!(
        output.status.code(),
        Some(EXIT_CORRUPT),
        "{}",
        stderr(&output)
    );
    let text = stdout(&output);
    assert!(text.contains("0000000000000001.raftlog"), "{text}");
    assert!(text.contains(&service_name(6)), "{text}");
    assert!(
        read_files(temp.path()) == before,
        "the directory was modified"
    );
}

#[test]
fn locked_node_needs_its_unlock_key() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_manager_with_unapplied_entry(temp.path(), 3, Some(&kek()));
    let output = inspect(&[], temp.path());
    assert_eq!(output.status.code(), Some(1));
    assert_contains(&stderr(&output), "--unlock-key");
    let report = inspect_json(temp.path(), &["--unlock-key", UNLOCK_KEY]);
    assert_eq!(report["tables"]["service"]["count"], 2);
    let output = inspect(&["--unlock-key", "SWMKEY-1-AAAA"], temp.path());
    assert_contains(&stderr(&output), "is wrong");
}

#[test]
fn non_manager_directory_gives_one_line_error() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let missing = temp.path().join("missing");
    let worker = temp.path().join("worker");
    drop(StateDir::open(&worker).expect("open the state directory"));
    for (dir, expected) in [
        (&missing, "there is no state directory"),
        (&worker, "node key"),
    ] {
        let output = inspect(&[], dir);
        assert_eq!(output.status.code(), Some(1));
        let text = stderr(&output);
        assert!(
            text.contains(expected) && text.lines().count() == 1,
            "{text}"
        );
    }
    assert!(!missing.exists());
}

fn swarm_db(verb: &str, dir: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg(verb)
        .arg(dir)
        .args(arguments)
        .env_remove("SWARM_UNLOCK_KEY")
        .output()
        .expect("swarm-db runs")
}

#[test]
fn objects_are_listed_by_name_and_printed_in_full() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_manager_with_unapplied_entry(temp.path(), 6, None);
    let before = read_files(temp.path());
    let name = service_name(3);

    let list_services = |arguments: &[&str]| -> Vec<Value> {
        let arguments = [&["service", "--format", "json"], arguments].concat();
        let output = swarm_db("ls", temp.path(), &arguments);
        assert!(output.status.success(), "{}", stderr(&output));
        serde_json::from_slice(&output.stdout).expect("the output is JSON")
    };
    assert_eq!(list_services(&[]).len(), 5);
    let matches_by_name = list_services(&["--name", &name]);
    assert_eq!(matches_by_name.len(), 1);
    let id = matches_by_name[0]["id"]
        .as_str()
        .expect("the ID is a string")
        .to_owned();
    assert_eq!(list_services(&["--id", &id]), matches_by_name);
    assert!(list_services(&["--prefix", &name]).contains(&matches_by_name[0]));
    assert!(list_services(&["--name", "missing"]).is_empty());

    for object in [&id, &name] {
        let output = swarm_db("get", temp.path(), &["service", object]);
        let report: Value = serde_json::from_slice(&output.stdout).expect("the output is JSON");
        assert_eq!(report["id"], id.as_str());
        assert_eq!(report["spec"]["annotations"]["name"], name.as_str());
    }
    let output = swarm_db("get", temp.path(), &["service", "missing"]);
    assert_eq!(output.status.code(), Some(1));
    assert_contains(&stderr(&output), "service missing not found");
    let output = swarm_db("ls", temp.path(), &["things"]);
    assert_contains(&stderr(&output), "unknown table things");
    assert_eq!(read_files(temp.path()), before);
}
