//! The `swarmd` process: shutdown, directory locking, file permissions, flags, and tasks with the
//! image `host`, which run as plain processes.

use crate::harness::members::PROCESS_EXECUTOR;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, wait_for};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

#[test]
fn graceful_shutdown_is_fast_and_replaces_no_task() {
    let mut node = Swarmd::start(&["--executor=sim"]);
    node.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--update-monitor=1ms",
        "web:1",
    ]);
    let tasks_before = node.ctl(&["service", "ps", "web", "--quiet"]);
    let (status, elapsed) = node.stop();
    assert!(status.success(), "{status}");
    assert_within(elapsed, Duration::from_secs(10));
    assert!(!node.socket().exists(), "the socket is left behind");
    node.start_and_wait_ready();
    wait_for("the tasks are running again", TIMEOUT, || {
        let service = node.ctl_json(&["service", "ls"]);
        if service[0]["running"] == 2 {
            Ok(())
        } else {
            Err(service.to_string())
        }
    });
    assert_eq!(node.ctl(&["service", "ps", "web", "--quiet"]), tasks_before);
}

#[test]
fn a_second_process_on_the_same_directory_is_refused() {
    let node = Swarmd::start(&[]);
    let measure_refused_start = |_| {
        let started = Instant::now();
        let output = node
            .command()
            .stdin(Stdio::null())
            .output()
            .expect("swarmd runs");
        let elapsed = started.elapsed();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success());
        assert!(text.contains("in use"), "{text}");
        elapsed
    };
    // Take the fastest run, to exclude machine load and a cold page cache.
    let fastest = (0..5).map(measure_refused_start).min().expect("five runs");
    assert_within(fastest, Duration::from_secs(2));
    assert_eq!(node.ctl_json(&["node", "ls"])[0]["status"], "READY");
}

#[test]
fn state_is_readable_only_by_owner() {
    let node = Swarmd::start(&[]);
    let mode = |path: &std::path::Path| {
        std::fs::metadata(path)
            .expect("stat the path")
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(mode(&node.state_dir()), 0o700);
    assert_eq!(mode(&node.socket()), 0o600);
    assert_eq!(
        mode(&node.state_dir().join("certificates/swarm-node.key")),
        0o600
    );
    assert_eq!(mode(&node.state_dir().join("raft")), 0o700);
}

#[test]
fn failed_task_is_replaced_and_reports_its_exit_code() {
    let node = Swarmd::start(PROCESS_EXECUTOR);
    node.ctl(&[
        "service",
        "create",
        "-d",
        "--name",
        "brief",
        "--replicas",
        "1",
        "--restart-delay",
        "100ms",
        "host",
        "sh",
        "-c",
        "exit 3",
    ]);
    wait_for("failed tasks of one slot are replaced", TIMEOUT, || {
        let tasks = node.ctl_json(&["service", "ps", "brief"]);
        let failed_count = tasks.as_array().map_or(0, |tasks| {
            tasks
                .iter()
                .filter(|task| task["state"] == "FAILED")
                .count()
        });
        if failed_count >= 2 {
            Ok(())
        } else {
            Err(tasks.to_string())
        }
    });
    let tasks = node.ctl_json(&["service", "ps", "brief"]);
    assert!(tasks.to_string().contains("non-zero exit (3)"), "{tasks}");
}

#[test]
fn a_container_image_is_not_run_by_the_process_executor() {
    let node = Swarmd::start(PROCESS_EXECUTOR);
    node.ctl(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "1",
        "nginx:1",
    ]);
    wait_for("the task reports its error", TIMEOUT, || {
        let tasks = node.ctl_json(&["service", "ps", "web"]);
        if tasks[0]["error"]
            .as_str()
            .is_some_and(|error| error.contains("needs another executor on 1 node"))
        {
            Ok(())
        } else {
            Err(tasks.to_string())
        }
    });
}

#[test]
fn unsupported_flags_are_rejected_by_name() {
    let node = Swarmd::prepare(&[]);
    let flag = "--listen-debug=127.0.0.1:0";
    let output = node.command().arg(flag).output().expect("swarmd runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success());
    assert!(
        text.contains("--listen-debug") && text.contains("unexpected argument"),
        "{text}"
    );
    assert!(
        !node.state_dir().exists(),
        "a refused start wrote something"
    );
}
