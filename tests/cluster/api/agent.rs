//! Tasks and their exit statuses survive a `swarmd` crash.

use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};
use std::path::Path;

/// Creates a service of one task that runs a shell script and is never replaced. The image name
/// `host` makes the task a host process.
fn create_service(node: &Swarmd, name: &str, script: &str) {
    node.ctl(&[
        "service",
        "create",
        "-d",
        "--name",
        name,
        "--replicas",
        "1",
        "--restart-condition",
        "none",
        "host",
        "sh",
        "-c",
        script,
    ]);
}

/// Waits until the service's only task reaches `state`, and returns the task.
fn wait_state(node: &Swarmd, name: &str, state: &str) -> serde_json::Value {
    wait_for(&format!("{name} is {state}"), TIMEOUT, || {
        let tasks = node.ctl_json(&["service", "ps", name]);
        if tasks[0]["state"] == state {
            Ok(tasks[0].clone())
        } else {
            Err(tasks.to_string())
        }
    })
}

/// Returns how often a script has started. Each start appends its process ID to the file.
fn start_count(pid_file: &Path) -> usize {
    std::fs::read_to_string(pid_file).map_or(0, |text| text.lines().count())
}

#[test]
fn killed_agent_reattaches_to_its_tasks() {
    let mut node = Swarmd::start(&[]);
    let path = |name: &str| node.dir.path().join(name);
    let (sleeper_pids, exiter_pids) = (path("sleeper"), path("exiter"));
    let (exit_trigger, exit_marker) = (path("exit-trigger"), path("exit-marker"));
    create_service(
        &node,
        "sleeper",
        &format!("echo $$ >> {}; exec sleep 100000", sleeper_pids.display()),
    );
    create_service(
        &node,
        "exiter",
        &format!(
            "echo $$ >> {}; while ! [ -e {} ]; do sleep 0.02; done; touch {}; exit 7",
            exiter_pids.display(),
            exit_trigger.display(),
            exit_marker.display()
        ),
    );
    let before = wait_state(&node, "sleeper", "RUNNING");
    wait_state(&node, "exiter", "RUNNING");
    wait_for("both scripts have started", TIMEOUT, || {
        if start_count(&sleeper_pids) == 1 && start_count(&exiter_pids) == 1 {
            Ok(())
        } else {
            Err("not yet".to_string())
        }
    });

    node.kill();
    let pid = std::fs::read_to_string(&sleeper_pids).expect("read the PID file");
    assert!(
        Path::new("/proc").join(pid.trim()).exists(),
        "the task died with the agent"
    );
    std::fs::write(&exit_trigger, "").expect("create the exit trigger");
    wait_for("one task ends while the agent is down", TIMEOUT, || {
        if exit_marker.exists() {
            Ok(())
        } else {
            Err("not yet".to_string())
        }
    });

    node.start_and_wait_ready();
    let failed = wait_state(&node, "exiter", "FAILED");
    assert!(failed.to_string().contains("non-zero exit (7)"), "{failed}");
    let after = wait_state(&node, "sleeper", "RUNNING");
    assert_eq!(after["id"], before["id"]);
    assert_eq!(
        (start_count(&sleeper_pids), start_count(&exiter_pids)),
        (1, 1),
        "started once"
    );
    assert!(
        Path::new("/proc").join(pid.trim()).exists(),
        "the task was stopped"
    );

    // Removing the service stops the task.
    node.ctl(&["service", "rm", "sleeper"]);
    wait_for("the process is gone", TIMEOUT, || {
        if Path::new("/proc").join(pid.trim()).exists() {
            Err("still there".to_string())
        } else {
            Ok(())
        }
    });
}
