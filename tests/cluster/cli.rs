//! `swarmctl` output and error reporting.

use crate::harness::scaled;
use crate::harness::swarmd::{Swarmd, swarmctl};
use std::path::Path;
use std::process::Output;
use swarm_manager::api::types::{ListServicesRequest, UpdateServiceRequest};

fn assert_one_line(output: &Output, expected: &str) {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "it should fail: {text}");
    assert_eq!(text.trim_end().lines().count(), 1, "one line, not: {text}");
    assert!(text.contains(expected), "{expected:?} is not in {text:?}");
}

#[test]
fn unreachable_socket_prints_one_line_error() {
    let output = swarmctl(Path::new("/nonexistent/control.sock"), &["service", "ls"]);
    assert_one_line(
        &output,
        "cannot reach the manager at /nonexistent/control.sock",
    );
}

#[test]
fn invalid_flag_is_named_in_error() {
    let output = swarmctl(Path::new("/nonexistent"), &["service", "ls", "--colour"]);
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("--colour"));
}

#[test]
fn unknown_objects_and_invalid_specs() {
    let node = Swarmd::start(&["--executor", "none"]);
    for (args, expected) in [
        (
            vec!["service", "inspect", "ghost"],
            "service ghost not found",
        ),
        (vec!["node", "drain", "ghost"], "node ghost not found"),
        (vec!["task", "inspect", "ghost"], "task ghost not found"),
        (vec!["secret", "rm", "ghost"], "secret ghost not found"),
        (vec!["config", "inspect", "ghost"], "config ghost not found"),
        (
            vec!["token", "revoke", "ghost"],
            "join token ghost not found",
        ),
        (vec!["service", "scale", "web"], "is not SERVICE=REPLICAS"),
        (
            vec!["service", "create", "-d", "--name=-bad-", "host"],
            "name",
        ),
    ] {
        assert_one_line(&node.ctl_output(&args), expected);
    }
    assert_eq!(node.ctl(&["service", "ls", "--quiet"]), "");

    node.ctl(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--replicas",
        "0",
        "host",
        "true",
    ]);
    let again = node.ctl_output(&["service", "create", "-d", "--name", "web", "host", "true"]);
    assert_one_line(&again, "name conflicts");
    // Requesting the current state succeeds.
    node.ctl(&["service", "update", "web"]);
    node.ctl(&["node", "activate", "self"]);

    let scale = |target| node.ctl_output(&["service", "scale", "-d", target]);
    assert_one_line(&scale("web=4294967295"), "limit of 100000");
    node.ctl(&["cluster", "update", "--max-replicas", "2"]);
    assert_one_line(&scale("web=3"), "limit of 2 ");
    assert!(scale("web=2").status.success());
}

/// Managers also write to services, which bumps the version. No-op writes simulate that here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn update_retries_on_version_conflict() {
    let node = Swarmd::start(&["--executor", "none"]);
    let create = ["service", "create", "--name", "web"];
    node.ctl(&[&create[..], &["--replicas", "0", "host", "true"]].concat());
    let socket = node.socket();
    let changes = tokio::task::spawn_blocking(move || {
        for number in 0..scaled(1000) {
            let label = format!("number={number}");
            let output = swarmctl(
                &socket,
                &["service", "update", "web", "--label-add", &label],
            );
            assert!(output.status.success(), "{number}: {output:?}");
        }
    });
    let mut control = node.control().await;
    while !changes.is_finished() {
        let listed = control.list_services(ListServicesRequest::default()).await;
        let service = listed.expect("a list").into_inner().services.remove(0);
        let request = UpdateServiceRequest {
            service_id: service.id,
            service_version: service.meta.and_then(|meta| meta.version),
            spec: service.spec,
            ..Default::default()
        };
        // Fails if the label changed concurrently.
        let _ = control.update_service(request).await;
        // Write once per command duration, so that some retry fits between two writes.
        let socket = node.socket();
        let run_ls = move || swarmctl(&socket, &["service", "ls"]);
        tokio::task::spawn_blocking(run_ls).await.expect("a list");
    }
    changes.await.expect("every change is made");
}

#[test]
fn lists_print_tables_and_json() {
    let node = Swarmd::start(&["--executor", "none"]);
    let table = node.ctl(&["node", "ls"]);
    assert!(table.starts_with("ID"), "{table}");
    let json = node.ctl_json(&["node", "ls"]);
    assert_eq!(json[0]["leader"], true);
    assert_eq!(json[0]["status"], "READY");
    for list in ["cluster", "service", "task", "secret", "config", "token"] {
        assert!(node.ctl_json(&[list, "ls"]).is_array(), "{list}");
    }
}

// The token is validated before connecting. Nothing listens on this address.
#[test]
fn malformed_join_token_fails_immediately() {
    let node_id = "pvkmaoxxdp1knrp7qhrb1a6cj";
    let node = Swarmd::prepare(&["--join-addr", "192.0.2.1", "--join-token", node_id]);
    let begin = std::time::Instant::now();
    let output = node.command().output().expect("swarmd runs");
    assert!(begin.elapsed() < std::time::Duration::from_secs(4));
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    for part in ["invalid join token", "SWMTKN-1-<digest>-<secret>"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(
        !text.contains(node_id),
        "it may be most of a secret: {text}"
    );
}
