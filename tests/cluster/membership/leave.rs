//! Leaving a cluster.

use crate::harness::group::Group;
use crate::harness::members::{create_config, start_managers, wait_applied};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, failure_stderr, wait_for, wait_for_file};
use std::path::Path;
use std::process::{Command, Output};

/// Runs `swarmd leave` on the node's state directory.
pub fn leave(node: &Swarmd, flags: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarmd"))
        .arg("leave")
        .arg("--state-dir")
        .arg(node.state_dir())
        .args(flags)
        .output()
        .expect("swarmd runs")
}

/// Lists the state directory, excluding the lock file.
fn remaining_files(node: &Swarmd) -> Vec<String> {
    let entries = std::fs::read_dir(node.state_dir()).expect("list the state directory");
    let names = entries.map(|entry| entry.expect("read a directory entry").file_name());
    names
        .map(|name| name.to_string_lossy().into_owned())
        .filter(|name| name != "LOCK")
        .collect()
}

#[test]
fn leaving_worker_stops_its_tasks_and_erases_its_state() {
    let manager = Swarmd::start(&[]);
    let (address, token) = (manager.remote(), manager.token("worker"));
    let flags = [
        "--join-addr",
        &address,
        "--join-token",
        &token,
        "--executor=process",
    ];
    let mut worker = Swarmd::start(&flags);
    let pid_file = worker.dir.path().join("pid");
    let script = format!("echo $$ > {}; exec sleep 100000", pid_file.display());
    let create = [
        "service",
        "create",
        "--name",
        "task",
        "--update-monitor=1ms",
    ];
    let command = ["host", "sh", "-c", &script];
    manager.ctl(&[&create[..], &["--replicas", "1"], &command].concat());
    let pid = wait_for_file(&pid_file);

    let output = leave(&worker, &[]);
    assert!(output.status.success(), "{}", failure_stderr(&output));
    assert!(String::from_utf8_lossy(&output.stdout).contains("swarmctl node rm"));
    wait_for("the node has exited", TIMEOUT, || {
        if worker.is_running() {
            Err("still running".into())
        } else {
            Ok(())
        }
    });
    assert!(
        !Path::new("/proc").join(pid.trim()).exists(),
        "the task is still running"
    );
    assert!(
        remaining_files(&worker).is_empty(),
        "{:?}",
        remaining_files(&worker)
    );
    // Leaving a second time fails.
    let text = failure_stderr(&leave(&worker, &[]));
    assert!(text.contains("start it first"), "{text}");
    // The directory is reusable.
    worker.start_and_wait_ready();
}

#[test]
fn the_last_manager_leaves_only_by_force() {
    let mut manager = Swarmd::start(&[]);
    let text = failure_stderr(&leave(&manager, &[]));
    assert!(text.contains("last manager"), "{text}");
    assert!(text.contains("--force"), "{text}");
    assert_eq!(manager.ctl_json(&["node", "ls"])[0]["status"], "READY");
    let output = leave(&manager, &["--force"]);
    assert!(output.status.success(), "{}", failure_stderr(&output));
    wait_for("the node has exited", TIMEOUT, || {
        if manager.is_running() {
            Err("still running".into())
        } else {
            Ok(())
        }
    });
    assert_eq!(remaining_files(&manager), ["quarantine"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_leave_of_one_of_two_managers_keeps_quorum() {
    let mut group = Group::start_with_slow_elections(2).await;
    let leader = group.wait_converged().await;
    let follower = &mut group.nodes[1 - leader];
    let output = leave(follower, &["--force"]);
    assert!(output.status.success(), "{output:?}");
    follower.wait_exit();
    create_config(&group.nodes[leader], "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn state_of_a_survivor_is_recoverable_after_a_forced_leave() {
    let mut nodes = start_managers(2);
    create_config(&nodes[0], "kept").await;
    wait_applied(&nodes);
    nodes[1].kill();
    let output = leave(&nodes[0], &["--force"]);
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("quarantine"),
        "{output:?}"
    );
    nodes[0].wait_exit();

    crate::harness::members::salvage(&nodes[0]);
    let recovered = &mut nodes[0];
    recovered.flags.push("--force-new-cluster".to_owned());
    recovered.start_and_wait_ready();
    wait_for("the recovered config", TIMEOUT, || {
        crate::harness::stdout(recovered.ctl_output(&["config", "inspect", "kept"]))
    });
}
