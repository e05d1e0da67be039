//! `swarmctl service logs`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::harness::members::{PROCESS_EXECUTOR, id_of, leader_of, start_joiner, wait_converged};
use crate::harness::scaled;
use crate::harness::swarmd::Swarmd;

/// Starts a cluster that runs tasks as host processes. Nodes after the first have the given roles.
fn start_cluster(roles: &[&str]) -> Vec<Swarmd> {
    let mut nodes = vec![Swarmd::start(PROCESS_EXECUTOR)];
    for role in roles {
        nodes.push(start_joiner(&nodes[0], role, PROCESS_EXECUTOR));
    }
    nodes
}

fn create_global_service(manager: &Swarmd, script: &str) {
    manager.ctl(&[
        "service",
        "create",
        "--name=web",
        "--mode=global",
        "--restart-delay=0s",
        "--update-monitor=1ms",
        "host",
        "sh",
        "-c",
        script,
    ]);
}

#[test]
fn logs_are_filtered_and_warn_when_a_node_is_down() {
    let mut nodes = start_cluster(&["worker"]);
    create_global_service(&nodes[0], "seq 3; exec sleep 100000");
    let log_stream = nodes[0].ctl_lines(&["service", "logs", "--follow", "web"]);
    // Wait for three lines from each of the two nodes.
    (0..6).for_each(|_| assert!(log_stream.next().starts_with("web.")));
    for (flag, expected) in [
        ("--tail=2", "2 2 3 3"),
        ("--tail=0", ""),
        ("--since=1h", "1 1 2 2 3 3"),
        ("--since=2999-01-01T00:00:00Z", ""),
    ] {
        // The lines of the two nodes may interleave.
        let output = nodes[0].ctl(&["service", "logs", "--raw", flag, "web"]);
        let mut lines = Vec::from_iter(output.lines());
        lines.sort_unstable();
        assert_eq!(lines.join(" "), expected);
    }

    nodes[1].kill();
    let output = nodes[0].ctl_output(&["service", "logs", "--raw", "web"]);
    assert_eq!(output.stdout, b"1\n2\n3\n");
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(
        warning.contains("incomplete log stream") && !warning.contains(&id_of(&nodes[0])),
        "{warning}"
    );
}

#[test]
fn logs_skip_unscheduled_tasks_with_a_note() {
    let manager = Swarmd::start(PROCESS_EXECUTOR);
    manager.ctl(&[
        "service",
        "create",
        "-d",
        "--name=web",
        "--replicas=3",
        "--replicas-max-per-node=2",
        "host",
        "sh",
        "-c",
        "echo hello; exec sleep 1000",
    ]);
    crate::harness::wait_for("two lines and a note", crate::harness::TIMEOUT, || {
        let output = manager.ctl_output(&["service", "logs", "--raw", "web"]);
        let has_note = output.stderr.starts_with(b"Note: 1 of the tasks");
        if output.status.success() && has_note && output.stdout == b"hello\nhello\n" {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    });
}

mod counted {
    use super::*;

    #[test]
    fn followed_logs_survive_leader_changes_without_gaps_or_duplicates() {
        let mut managers = start_cluster(&["manager", "manager"]);
        create_global_service(
            &managers[0],
            "i=0; while true; do i=$((i+1)); echo $i; sleep 0.2; done",
        );
        for _ in 0..scaled(10) {
            wait_converged(&managers);
            let leader = leader_of(&managers);
            let lines = managers[(leader + 1) % 3].ctl_lines(&[
                "--format=json",
                "service",
                "logs",
                "-f",
                "web",
            ]);
            // Each task prints 1, 2, 3 and so on. This holds the last number read from each.
            let mut counters: BTreeMap<String, u64> = BTreeMap::new();
            let mut read_until_all_nodes_log_again = || {
                let (now, mut nodes) = (std::time::SystemTime::now(), BTreeSet::new());
                while nodes.len() < 3 {
                    assert!(
                        now.elapsed().unwrap() < crate::harness::TIMEOUT,
                        "only {nodes:?} have logged again"
                    );
                    let line: Value = serde_json::from_str(&lines.next()).unwrap();
                    let counter = counters.entry(line["task_id"].to_string()).or_default();
                    *counter += 1;
                    assert_eq!(line["data"], format!("{counter}\n"));
                    if humantime::parse_rfc3339(line["time"].as_str().unwrap()).unwrap() > now {
                        nodes.insert(line["node_id"].to_string());
                    }
                }
            };
            read_until_all_nodes_log_again();
            managers[leader].kill();
            managers[leader].start_and_wait_ready();
            read_until_all_nodes_log_again();
        }
    }
}
