//! Simulated nodes and the orchestration benchmarks.

use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, scale, wait_for};
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};

fn bench() -> Command {
    Command::new(env!("CARGO_BIN_EXE_swarm-bench"))
}

/// Runs a benchmark in a temporary directory, checks that it cleans up, and returns its rows.
fn rows(flags: &[&str]) -> Vec<serde_json::Value> {
    let dir = tempfile::tempdir().unwrap();
    let mut command = bench();
    command
        .args(["orchestrate", "--format", "json"])
        .args(flags);
    let output = command.arg("--dir").arg(dir.path()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    report["rows"].as_array().unwrap().clone()
}

/// Every workload completes. Each node has its own certificate and session.
#[test]
fn services_converge_on_simulated_nodes() {
    let mut flags = vec!["--scale", "0.01"];
    for work in ["create", "update", "step", "remove", "overlay"] {
        flags.extend(["--work", work]);
    }
    let rows = rows(&flags);
    let number = |row: &serde_json::Value, name: &str| row[name].as_u64().unwrap();
    let seen: Vec<_> = rows
        .iter()
        .map(|row| (number(row, "tasks"), number(row, "nodes")))
        .collect();
    assert_eq!(seen, [(100, 3), (100, 3), (100, 3), (5, 3), (100, 3)]);
}

// `make soak` uses ten times as many nodes.
#[test]
fn idle_nodes_stay_ready_and_reconnect_after_manager_restart() {
    let full = scale() >= 1.0;
    let (part, rest) = if full {
        ("0.1", "10m")
    } else {
        ("0.003", "1s")
    };
    let rows = rows(&["--work", "crowd", "--scale", part, "--rest", rest]);
    assert_eq!(rows[0]["log_entries"], 0, "a node was taken as down");
    let back = rows[1]["seconds"].as_f64().unwrap();
    assert!(back <= 30.0, "all nodes are ready again after {back} s");
}

#[test]
fn interrupted_benchmark_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let measuring = bench()
        .args(["elections", "--managers", "1", "--busy", "0", "--dir"])
        .arg(dir.path())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let content = || {
        let entries = std::fs::read_dir(dir.path()).unwrap().flatten();
        let mut paths = entries.map(|entry| entry.path());
        paths.next()
    };
    let socket = wait_for("a manager", SOON, || {
        let socket = content().map(|group| group.join("0.sock"));
        let socket = socket.filter(|socket| UnixStream::connect(socket).is_ok());
        socket.ok_or("none answers".to_owned())
    });
    let id = rustix::process::Pid::from_child(&measuring);
    rustix::process::kill_process(id, rustix::process::Signal::TERM).unwrap();
    let ended = measuring.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&ended.stderr);
    assert!(
        !ended.status.success() && text.contains("stopped by a signal"),
        "{text}"
    );
    assert!(UnixStream::connect(socket).is_err());
    assert_eq!(content(), None);
}

/// Kills the simulated nodes on drop.
struct Agents(Child);

impl Drop for Agents {
    fn drop(&mut self) {
        // The process has already exited if the test passed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn simulated_nodes_join_and_leave() {
    let manager = Swarmd::start(&["--executor", "sim", "--sim", "exit=3", "--sim", "run=1ms"]);
    let agents = bench()
        .args(["agents", "5", "--name", "extra", "--socket"])
        .arg(manager.socket())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut agents = Agents(agents);
    let mut line = String::new();
    BufReader::new(agents.0.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert!(line.starts_with("5 nodes are ready"), "{line}");
    let count = || {
        manager
            .ctl_json(&["node", "ls"])
            .as_array()
            .map_or(0, Vec::len)
    };
    assert_eq!(count(), 6);

    // The manager's flags make its own tasks exit immediately. Other tasks keep running.
    let service = [
        "service",
        "create",
        "-d",
        "--name",
        "load",
        "--mode",
        "global",
        "any-image",
    ];
    manager.ctl(&service);
    wait_for("tasks on all nodes", SOON, || {
        let tasks = manager.ctl_json(&["service", "ps", "load"]);
        let states: Vec<_> = tasks
            .as_array()
            .unwrap()
            .iter()
            .map(|task| task["state"].clone())
            .collect();
        let running = states.iter().filter(|state| *state == "RUNNING").count();
        let failed = states.iter().any(|state| *state == "FAILED");
        (running == 5 && failed)
            .then_some(())
            .ok_or(format!("{states:?}"))
    });

    let agents_id = rustix::process::Pid::from_child(&agents.0);
    rustix::process::kill_process(agents_id, rustix::process::Signal::INT).unwrap();
    assert!(agents.0.wait().unwrap().success());
    assert_eq!(count(), 1, "their records went with them");
}
