//! Offline tools never modify a state directory, even after a crash, and work on a read-only one.

use crate::harness::members::config_spec;
use crate::harness::mounts::run_with_read_only_dir;
use crate::harness::swarmd::Swarmd;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use swarm_manager::api::types::*;

/// The number of acknowledged writes to wait for before the kill.
const WRITES_BEFORE_KILL: u64 = 200;
const WRITERS: u64 = 16;

/// The content, mode and mtime (seconds, nanoseconds) of each path. Only files have content.
type Tree = BTreeMap<PathBuf, (Vec<u8>, u32, i64, i64)>;

fn read_tree(dir: &Path) -> Tree {
    let mut tree = Tree::new();
    let mut stack = vec![dir.to_owned()];
    while let Some(dir) = stack.pop() {
        for entry in std::fs::read_dir(&dir).expect("list the directory") {
            let path = entry.expect("read a directory entry").path();
            let metadata = std::fs::symlink_metadata(&path).expect("metadata");
            let content = if metadata.is_file() {
                std::fs::read(&path).expect("read the file")
            } else {
                Vec::new()
            };
            if metadata.is_dir() {
                stack.push(path.clone());
            }
            let attributes = (
                content,
                metadata.mode(),
                metadata.mtime(),
                metadata.mtime_nsec(),
            );
            tree.insert(path, attributes);
        }
    }
    tree
}

/// Kills the node under write load.
async fn kill_under_load(node: &mut Swarmd) {
    let client = node.control().await;
    let acknowledged = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (mut client, acknowledged) = (client.clone(), acknowledged.clone());
            tokio::spawn(async move {
                for number in 0u64.. {
                    let spec = config_spec(&format!("config-{writer}-{number}"), vec![7; 300]);
                    let request = CreateConfigRequest { spec: Some(spec) };
                    if client.create_config(request).await.is_err() {
                        return;
                    }
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    while acknowledged.load(Ordering::Relaxed) < WRITES_BEFORE_KILL {
        tokio::task::yield_now().await;
    }
    node.kill();
    for writer in writers {
        writer.await.expect("join the writer");
    }
}

/// Returns the arguments for subcommands that only read `dir`. Output files go to `out`.
fn subcommands(dir: &str, out: &Path) -> Vec<Vec<String>> {
    let output_path = |name: &str| out.join(name).display().to_string();
    let stdout_only = [
        &["inspect"][..],
        &["inspect", "--format", "yaml"],
        &["verify", "--index"],
        &["ls", "config"],
        &["ls", "config", "--index", "name"],
        &["get", "cluster", "default"],
        &["log", "--objects", "--format", "json"],
        &["stats"],
    ];
    let mut subcommands: Vec<Vec<String>> = stdout_only
        .iter()
        .map(|words| {
            let mut args = vec![words[0].to_owned(), dir.to_owned()];
            args.extend(words[1..].iter().map(|word| word.to_string()));
            args
        })
        .collect();
    let args = |args: &[&str]| args.iter().map(|word| word.to_string()).collect();
    subcommands.push(args(&["diff", dir, dir]));
    subcommands.push(args(&["export", dir, &output_path("state.pb")]));
    subcommands.push(args(&["backup", dir, &output_path("backups")]));
    subcommands
}

fn swarm_db(args: &[String]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.args(args).env_remove("SWARM_UNLOCK_KEY");
    command.output().expect("swarm-db runs")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subcommands_do_not_modify_crashed_state() {
    let mut node = Swarmd::start(&[]);
    kill_under_load(&mut node).await;
    let state = node.state_dir();
    let dir = state.to_str().expect("a UTF-8 path");
    let before = read_tree(&state);
    let check = |output: &Output, args: &[String]| {
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{args:?}: {stderr}");
        assert!(!output.stdout.is_empty(), "{args:?}");
        assert!(
            read_tree(&state) == before,
            "{args:?} has changed something"
        );
    };
    let out = tempfile::tempdir().expect("create the output directory");
    for args in subcommands(dir, out.path()) {
        check(&swarm_db(&args), &args);
    }
    let out = tempfile::tempdir().expect("create the output directory");
    for args in subcommands(dir, out.path()) {
        let mut command = vec![env!("CARGO_BIN_EXE_swarm-db")];
        command.extend(args.iter().map(String::as_str));
        let Some(output) = run_with_read_only_dir(&state, &command) else {
            // This environment does not allow read-only mounts.
            break;
        };
        check(&output, &args);
    }
    // The manager still starts.
    node.spawn();
    node.wait_ready();
}

#[test]
fn subcommands_refuse_a_running_node() {
    let node = Swarmd::start(&[]);
    let state = node.state_dir();
    let dir = state.to_str().expect("a UTF-8 path");
    let out = tempfile::tempdir().expect("create the output directory");
    for args in subcommands(dir, out.path()) {
        let output = swarm_db(&args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{args:?}: {stderr}");
        assert!(
            stderr.contains("is in use by process")
                && stderr.contains("`swarmctl backup create --dir DIR`")
                && !stderr.contains("stop that"),
            "{args:?}: {stderr}"
        );
    }
    assert_eq!(
        std::fs::read_dir(out.path())
            .expect("list the directory")
            .count(),
        0
    );
}
