//! Global services, jobs and rebalancing through the CLI.

use crate::harness::members::PROCESS_EXECUTOR;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};
use crate::membership::nodes::{create_sleep_service, join_worker};
use std::collections::BTreeSet;

/// `service create` waits for the outcome that suits a service's mode, and `service ls` counts the
/// tasks accordingly.
#[test]
fn global_services_and_jobs_from_the_command_line() {
    // The process executor ignores the image "host", and runs the command on this machine.
    let node = Swarmd::start(PROCESS_EXECUTOR);
    let create = |name: &str, flags: &str| {
        let mut args = vec!["service", "create", "--name", name];
        args.extend(flags.split(' '));
        node.ctl_output(&args)
    };
    let service_row = |name: &str| {
        let services = node.ctl_json(&["service", "ls"]);
        let mut services = services
            .as_array()
            .expect("the output is a JSON array")
            .iter();
        let row = services.find(|service| service["name"] == name);
        row.expect("the service is listed").clone()
    };

    // A global service runs one task on the only node.
    let flags = "--mode=global --update-monitor=1ms host sleep 100000";
    assert!(create("agent", flags).status.success());
    let agent = service_row("agent");
    assert_eq!(agent["running"], 1);
    assert_eq!(agent["desired"], 1);

    // The CLI waits until a replicated job has completed.
    let flags = "--mode replicated-job --replicas 4 --max-concurrent 2 host true";
    let import = create("import", flags);
    assert!(import.status.success(), "{import:?}");

    // For a job, `completions` is `--replicas` and `desired` excludes the completed tasks.
    let import = service_row("import");
    assert_eq!(import["completed"], 4);
    assert_eq!(import["completions"], 4);
    assert_eq!(import["desired"], 0);
    let tasks = node.ctl_json(&["service", "ps", "import"]);
    assert_eq!(tasks.as_array().map(Vec::len), Some(4), "{tasks}");

    // The CLI does not wait for a job that can never complete.
    let flags = "--mode global-job --restart-condition none host false";
    let check = create("check", flags);
    let report = String::from_utf8_lossy(&check.stderr);
    assert!(!check.status.success());
    assert!(report.contains("the last run failed"), "{report}");

    // The table shows the completions of "import".
    let table = node.ctl(&["service", "ls"]);
    assert!(table.contains("0/0 (4/4 completed)"), "{table}");

    // `--max-concurrent` is rejected for a service that is not a job, and nothing is created.
    let output = create("web", "--replicas 2 --max-concurrent 1 host true");
    assert!(!output.status.success());
    let names = node.ctl(&["service", "ls", "--format", "{{.Name}}"]);
    assert!(!names.contains("web"), "{names}");
}

/// A new node stays empty until a rebalance.
#[test]
fn rebalance_moves_tasks_to_new_node() {
    let manager = Swarmd::start(PROCESS_EXECUTOR);
    create_sleep_service(&manager, "4");
    let _worker = join_worker(&manager, PROCESS_EXECUTOR);
    let plan = wait_for("the plan moves two tasks", TIMEOUT, || {
        let plan = manager.ctl_json(&["service", "rebalance", "--dry-run"]);
        match plan["moves"].as_array().map_or(0, Vec::len) {
            2 => Ok(plan),
            _ => Err(plan.to_string()),
        }
    });
    assert_eq!(plan["inProgress"].as_u64().unwrap_or(0), 0, "{plan}");

    manager.ctl(&["service", "rebalance", "--max-parallel", "2"]);
    let tasks = manager.ctl_json(&[
        "service",
        "ps",
        "web",
        "--no-resolve",
        "-f",
        "desired-state=running",
    ]);
    let tasks = tasks.as_array().expect("the output is a JSON array");
    let nodes = tasks.iter().map(|task| task["node"].to_string());
    let nodes: BTreeSet<String> = nodes.collect();
    assert_eq!((tasks.len(), nodes.len()), (4, 2), "{tasks:?}");
    let next_plan = manager.ctl(&["service", "rebalance", "--dry-run"]);
    assert!(next_plan.contains("nothing would move"), "{next_plan}");

    // The outcome of an update is recorded.
    manager.ctl(&[
        "service",
        "update",
        "web",
        "--force",
        "--update-parallelism",
        "0",
    ]);
    wait_for("the outcome is recorded", TIMEOUT, || {
        let updates = manager.ctl_json(&["service", "updates", "web"]);
        let is_recorded = updates[0]["outcome"] == "completed";
        is_recorded.then_some(()).ok_or(updates.to_string())
    });
}
