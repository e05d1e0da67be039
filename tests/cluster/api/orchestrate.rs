//! Simulated nodes and the orchestration benchmarks.

use crate::harness::process::Process;
use crate::harness::swarmd::{self, Swarmd};
use crate::harness::{TIMEOUT, assert_within, short_or_full, wait_for};
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

fn bench() -> Command {
    Command::new(env!("CARGO_BIN_EXE_swarm-bench"))
}

/// Runs a benchmark in a temporary directory, checks that it cleans up, and returns its report.
fn run_benchmark(args: &str) -> serde_json::Value {
    let dir = tempfile::tempdir().unwrap();
    let output = bench()
        .args(args.split(' '))
        .arg("--swarmd")
        .arg(swarmd::program())
        .args(["--format", "json", "--dir"])
        .arg(dir.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Each node has its own certificate and session.
#[test]
fn services_converge_on_simulated_nodes() {
    let report = run_benchmark(
        "orchestrate --scale 0.01 --nodes 3 --work lifecycle,step,overlay,mix,restart,config-list",
    );
    let rows = report["rows"].as_array().unwrap();
    let steps: Vec<_> = rows.iter().map(|row| &row["work"]).collect();
    assert_eq!(
        steps,
        [
            "100 replicas on 3 nodes",
            "update of all 100 at once",
            "removal of 100 replicas",
            "one of 2 steps of an update",
            "100 replicas on 3 nodes, on an overlay",
            "20 services with overlays, ports and secrets",
            "300 tasks on 3 nodes",
            "first write after a restart with 300 tasks",
            "restarted manager schedules",
            "first write after a restart with 2 MB of configs",
            "config ls with 2 MB of configs"
        ]
    );
}

#[test]
fn simulated_nodes_join_and_leave() {
    let manager = Swarmd::start(&["--executor", "sim"]);
    let agents = bench()
        .args(["agents", "5", "--name", "extra", "--socket"])
        .arg(manager.socket())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut agents = Process(agents);
    let mut line = String::new();
    BufReader::new(agents.0.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert!(line.starts_with("5 nodes are ready"), "{line}");
    let node_count = || {
        manager
            .ctl_json(&["node", "ls"])
            .as_array()
            .map_or(0, Vec::len)
    };
    assert_eq!(node_count(), 6, "five simulated nodes and the manager");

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
    wait_for("tasks on all nodes", TIMEOUT, || {
        let tasks = manager.ctl_json(&["service", "ps", "load"]);
        let states: Vec<_> = tasks
            .as_array()
            .unwrap()
            .iter()
            .map(|task| task["state"].clone())
            .collect();
        let running_count = states.iter().filter(|state| *state == "RUNNING").count();
        (running_count == 6)
            .then_some(())
            .ok_or(format!("{states:?}"))
    });

    let agents_pid = rustix::process::Pid::from_child(&agents.0);
    rustix::process::kill_process(agents_pid, rustix::process::Signal::INT).unwrap();
    assert!(agents.0.wait().unwrap().success());
    assert_eq!(node_count(), 1, "the simulated nodes were not removed");
}

mod slow {
    use super::*;

    /// Checks only that the churn benchmark runs. Detecting growth in memory or disk usage needs a
    /// longer run; see `make churn`.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn churn_cycles_complete() {
        // The growth limit, in percent, is too high to fail. The report has one row per resource.
        let trends = run_benchmark(
            "churn --duration 0s --interval 0s --stacks 1 --nodes 2 --max-growth 100000",
        );
        assert_eq!(trends[0]["resource"], "memory (MB)");
        // `means` has one value for each third of the run.
        assert!(trends[0]["means"][2].as_u64().unwrap() > 0);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn short_lived_stacks_come_and_go() {
        let samples = run_benchmark("stacks --count 10 --volumes --max-growth-mb 1000");
        assert_eq!(samples[9]["stacks"], 10);
        assert!(samples[9]["heap_mb"].as_u64().unwrap() > 0);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn interrupted_benchmark_cleans_up() {
        let dir = tempfile::tempdir().unwrap();
        let child = bench()
            .args(["churn", "--stacks", "1", "--nodes", "1", "--dir"])
            .arg(dir.path())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let first_entry = || {
            let entries = std::fs::read_dir(dir.path()).unwrap().flatten();
            let mut paths = entries.map(|entry| entry.path());
            paths.next()
        };
        let socket = wait_for("the manager listens", TIMEOUT, || {
            let socket = first_entry().map(|cluster_dir| cluster_dir.join("0.sock"));
            let socket = socket.filter(|socket| UnixStream::connect(socket).is_ok());
            socket.ok_or("no socket accepts connections".to_owned())
        });
        let id = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(id, rustix::process::Signal::TERM).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && text.contains("stopped by a signal"),
            "{text}"
        );
        assert!(UnixStream::connect(socket).is_err());
        assert_eq!(first_entry(), None);
    }

    mod counted {
        use super::*;

        #[test]
        #[ignore = "slow: make soak"]
        fn idle_nodes_stay_ready_and_reconnect_after_manager_restart() {
            let (nodes, seconds) = short_or_full((30, 1), (1000, 60));
            let report = run_benchmark(&format!(
                "orchestrate --work crowd --nodes {nodes} --idle {seconds}s"
            ));
            let (idle, restart) = (&report["rows"][0], &report["rows"][1]);
            assert_eq!(idle["nodes_marked_down"], 0);
            assert_eq!(restart["nodes_marked_down"], 0);
            let reconnect_time = Duration::from_secs_f64(restart["seconds"].as_f64().unwrap());
            assert_within(reconnect_time, Duration::from_secs(30));
        }
    }
}
