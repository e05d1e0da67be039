//! The tools that look at a stopped node change nothing: not on a directory that a kill has left in the
//! middle of a load, and not where they could not write if they tried.

use crate::harness::mounts::with_read_only;
use crate::harness::swarmd::Swarmd;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use swarm_manager::api::types::*;

/// Creates acknowledged before the kill.
const CREATES: u64 = 200;
const CALLERS: u64 = 16;

/// Content, mode and time of the last change of every file; names of the directories.
type Tree = BTreeMap<PathBuf, (Vec<u8>, u32, i64, i64)>;

fn tree(dir: &Path) -> Tree {
    let mut found = Tree::new();
    let mut open = vec![dir.to_owned()];
    while let Some(dir) = open.pop() {
        for entry in std::fs::read_dir(&dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            let metadata = std::fs::symlink_metadata(&path).expect("metadata");
            let content = match metadata.is_file() {
                true => std::fs::read(&path).expect("a file"),
                false => Vec::new(),
            };
            if metadata.is_dir() {
                open.push(path.clone());
            }
            let facts = (
                content,
                metadata.mode(),
                metadata.mtime(),
                metadata.mtime_nsec(),
            );
            found.insert(path, facts);
        }
    }
    found
}

/// Writes until the node is gone.
async fn killed_under_load(node: &mut Swarmd) {
    let client = node.control().await;
    let acknowledged = Arc::new(AtomicU64::new(0));
    let callers: Vec<_> = (0..CALLERS)
        .map(|caller| {
            let (mut client, acknowledged) = (client.clone(), acknowledged.clone());
            tokio::spawn(async move {
                for number in 0u64.. {
                    let spec = ConfigSpec {
                        annotations: Some(Annotations {
                            name: format!("config-{caller}-{number}"),
                            ..Default::default()
                        }),
                        data: vec![7; 300],
                        ..Default::default()
                    };
                    let request = CreateConfigRequest { spec: Some(spec) };
                    if client.create_config(request).await.is_err() {
                        return;
                    }
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    while acknowledged.load(Ordering::Relaxed) < CREATES {
        tokio::task::yield_now().await;
    }
    node.kill();
    for caller in callers {
        caller.await.expect("a caller");
    }
}

/// Every verb that reads, with the arguments behind the directory; `out` is a place to write to.
fn verbs(dir: &str, out: &Path) -> Vec<Vec<String>> {
    let place = |name: &str| out.join(name).display().to_string();
    let plain = [
        &["inspect"][..],
        &["inspect", "--format", "yaml"],
        &["check"],
        &["verify", "--index"],
        &["ls", "config"],
        &["ls", "config", "--index", "name"],
        &["get", "cluster", "default"],
        &["log", "--objects", "--format", "json"],
        &["stats"],
    ];
    let mut verbs: Vec<Vec<String>> = plain
        .iter()
        .map(|verb| {
            let mut words = vec![verb[0].to_owned(), dir.to_owned()];
            words.extend(verb[1..].iter().map(|word| word.to_string()));
            words
        })
        .collect();
    let words = |words: &[&str]| words.iter().map(|word| word.to_string()).collect();
    verbs.push(words(&["diff", dir, dir]));
    verbs.push(words(&["export", dir, &place("state.pb")]));
    verbs.push(words(&["decrypt", dir, &place("plain")]));
    verbs.push(words(&["backup", dir, &place("backups")]));
    verbs
}

fn swarm_db(words: &[String]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.args(words).env_remove("SWARM_UNLOCK_KEY");
    command.output().expect("swarm-db runs")
}

// 03 section 17.3, settled S16, P187, P196
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_verb_changes_a_byte_of_what_a_kill_has_left() {
    let mut node = Swarmd::start(&["--executor", "none"]);
    killed_under_load(&mut node).await;
    let state = node.state_dir();
    let dir = state.to_str().expect("a printable path");
    let before = tree(&state);
    let check = |output: &Output, words: &[String]| {
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{words:?}: {said}");
        assert!(!output.stdout.is_empty(), "{words:?}");
        assert!(tree(&state) == before, "{words:?} has changed something");
    };
    let out = tempfile::tempdir().expect("a directory");
    for words in verbs(dir, out.path()) {
        check(&swarm_db(&words), &words);
    }
    let out = tempfile::tempdir().expect("a directory");
    for words in verbs(dir, out.path()) {
        let mut command = vec![env!("CARGO_BIN_EXE_swarm-db")];
        command.extend(words.iter().map(String::as_str));
        let Some(output) = with_read_only(&state, &command) else {
            break;
        };
        check(&output, &words);
    }
    // And a manager still starts there.
    node.spawn();
    node.wait_ready();
}

#[test]
fn a_running_node_is_left_alone() {
    let node = Swarmd::start(&["--executor", "none"]);
    let state = node.state_dir();
    let dir = state.to_str().expect("a printable path");
    let out = tempfile::tempdir().expect("a directory");
    for words in verbs(dir, out.path()) {
        let output = swarm_db(&words);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{words:?}: {said}");
        assert!(said.contains("is in use by process"), "{words:?}: {said}");
    }
    assert_eq!(std::fs::read_dir(out.path()).expect("a list").count(), 0);
}
