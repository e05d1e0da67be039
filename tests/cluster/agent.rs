//! Tasks and their exit statuses survive a `swarmd` crash.

use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, wait_for};
use std::path::Path;

/// Creates a service of one task that runs a shell script and is never replaced.
fn create(node: &Swarmd, name: &str, script: &str) {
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
    wait_for(&format!("{name} is {state}"), SOON, || {
        let tasks = node.ctl_json(&["service", "ps", name]);
        if tasks[0]["state"] == state {
            Ok(tasks[0].clone())
        } else {
            Err(tasks.to_string())
        }
    })
}

/// Each start of the script adds a line.
fn starts(marks: &Path) -> usize {
    std::fs::read_to_string(marks).map_or(0, |text| text.lines().count())
}

#[test]
fn killed_agent_reattaches_to_its_tasks() {
    let mut node = Swarmd::start(&[]);
    let path = |name: &str| node.dir.path().join(name);
    let (stays, ends) = (path("stays"), path("ends"));
    let (gate, ended) = (path("gate"), path("ended"));
    create(
        &node,
        "stays",
        &format!("echo $$ >> {}; exec sleep 100000", stays.display()),
    );
    create(
        &node,
        "ends",
        &format!(
            "echo $$ >> {}; while ! [ -e {} ]; do sleep 0.02; done; touch {}; exit 7",
            ends.display(),
            gate.display(),
            ended.display()
        ),
    );
    let before = wait_state(&node, "stays", "RUNNING");
    wait_state(&node, "ends", "RUNNING");
    wait_for("both scripts have begun", SOON, || {
        if starts(&stays) == 1 && starts(&ends) == 1 {
            Ok(())
        } else {
            Err("not yet".to_string())
        }
    });

    node.kill();
    let pid = std::fs::read_to_string(&stays).expect("a process ID");
    assert!(Path::new("/proc").join(pid.trim()).exists(), "it goes on");
    std::fs::write(&gate, "").expect("a file");
    wait_for("one task ends while the agent is down", SOON, || {
        if ended.exists() {
            Ok(())
        } else {
            Err("not yet".to_string())
        }
    });

    node.restart();
    let failed = wait_state(&node, "ends", "FAILED");
    assert!(failed.to_string().contains("non-zero exit (7)"), "{failed}");
    let after = wait_state(&node, "stays", "RUNNING");
    assert_eq!(after["id"], before["id"]);
    assert_eq!((starts(&stays), starts(&ends)), (1, 1), "started once");
    assert!(Path::new("/proc").join(pid.trim()).exists(), "untouched");

    // Removing the service stops the task.
    node.ctl(&["service", "rm", "stays"]);
    wait_for("the program is gone", SOON, || {
        if Path::new("/proc").join(pid.trim()).exists() {
            Err("still there".to_string())
        } else {
            Ok(())
        }
    });
}
