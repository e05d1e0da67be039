//! Explanations of why a task is not running.

use crate::harness::members::{start_managers, status};
use crate::harness::{TIMEOUT, wait_for};

/// Followers forward the request to the leader.
#[test]
fn any_manager_explains_pending_tasks() {
    let managers = start_managers(2);
    let follower = managers
        .iter()
        .find(|node| status(node)["isLeader"] != true);
    let follower = follower.expect("one manager is a follower");
    // The managers have no executor, so these tasks stay pending.
    let image_and_command = ["host", "sleep", "1000"];
    let create = [
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "2",
    ];
    follower.ctl(&[&create[..], &image_and_command].concat());
    let report = wait_for("the task waits for scheduling", TIMEOUT, || {
        let report = follower.ctl_json(&["task", "explain", "web.1"]);
        if report["stage"] == "scheduling" {
            Ok(report)
        } else {
            Err(report.to_string())
        }
    });
    assert_eq!(report["rejections"][0]["filter"], "executor", "{report}");
    assert_eq!(report["nodes"], 2, "{report}");
    let text = follower.ctl(&["service", "explain", "web"]);
    assert!(
        text.contains("2 without an executor for processes"),
        "{text}"
    );

    let output = follower.ctl_output(&["service", "explain", "webb"]);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(error.contains("did you mean web?"), "{error}");
    // The node has no tasks, so the drain returns immediately.
    follower.ctl(&["node", "drain", "self", "--wait"]);
}
