//! `swarmctl` output and error reporting.

use crate::harness::assert_within;
use crate::harness::swarmd::{Swarmd, swarmctl};
use std::path::Path;
use std::process::{Command, Output};
use swarm_manager::api::types::ListConfigsRequest;
use swarm_manager::services::rpc::control::METADATA_OMIT_DATA;

fn assert_one_line_error(output: &Output, expected: &str) {
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "it should fail: {text}");
    assert_eq!(text.trim_end().lines().count(), 1, "one line, not: {text}");
    assert!(text.contains(expected), "{expected:?} is not in {text:?}");
}

#[test]
fn unreachable_socket_prints_one_line_error() {
    let output = swarmctl(Path::new("/nonexistent/control.sock"), &["service", "ls"]);
    assert_one_line_error(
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
fn unknown_objects_and_invalid_specs_print_one_line_errors() {
    let node = Swarmd::start(&[]);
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
        assert_one_line_error(&node.ctl_output(&args), expected);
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
    let duplicate = node.ctl_output(&["service", "create", "-d", "--name", "web", "host", "true"]);
    assert_one_line_error(&duplicate, "name conflicts");
    // An update that changes nothing succeeds.
    node.ctl(&["service", "update", "web"]);
    node.ctl(&["node", "activate", "self"]);

    let scale = |target| node.ctl_output(&["service", "scale", "-d", target]);
    assert_one_line_error(&scale("web=4294967295"), "limit of 100000");
    node.ctl(&["cluster", "update", "--max-replicas", "2"]);
    assert_one_line_error(&scale("web=3"), "limit of 2 ");
    assert!(scale("web=2").status.success());
}

#[tokio::test]
async fn configs_can_be_listed_without_data() {
    let node = Swarmd::start(&[]);
    node.ctl(&["config", "create", "version", "/proc/version"]);
    let mut request = tonic::Request::new(ListConfigsRequest::default());
    request.metadata_mut().insert(METADATA_OMIT_DATA, 1.into());
    let response = node.control().await.list_configs(request).await.unwrap();
    assert_eq!(
        response.into_inner().configs.remove(0).spec.unwrap().data,
        b""
    );
    assert!(
        node.ctl(&["config", "inspect", "--pretty", "version"])
            .contains("Linux")
    );
}

#[test]
fn renew_certs_as_wrong_user_names_the_directory_owner() {
    let mut node = Swarmd::start(&[]);
    node.kill();
    if std::os::unix::fs::chown(node.state_dir(), Some(4242), None).is_err() {
        return crate::harness::mounts::skip("changing the owner needs root");
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    let output = command.arg("renew-certs").arg(node.state_dir()).output();
    assert_one_line_error(&output.unwrap(), "sudo -u '#4242'");
}

#[test]
fn lists_print_tables_and_json() {
    let node = Swarmd::start(&[]);
    let table = node.ctl(&["node", "ls"]);
    assert!(table.starts_with("ID"), "{table}");
    let json = node.ctl_json(&["node", "ls"]);
    assert_eq!(json[0]["leader"], true);
    assert_eq!(json[0]["status"], "READY");
    for list in ["cluster", "service", "task", "secret", "config", "token"] {
        assert!(node.ctl_json(&[list, "ls"]).is_array(), "{list}");
    }
}

/// The token is validated before connecting, so `swarmd` does not wait for the unreachable address.
#[test]
fn malformed_join_token_fails_immediately() {
    let not_a_token = "pvkmaoxxdp1knrp7qhrb1a6cj";
    let node = Swarmd::prepare(&["--join-addr", "192.0.2.1", "--join-token", not_a_token]);
    let started = std::time::Instant::now();
    let output = node.command().output().expect("swarmd runs");
    assert_within(started.elapsed(), std::time::Duration::from_secs(4));
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    for part in ["invalid join token", "SWMTKN-1-<digest>-<secret>"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(
        !text.contains(not_a_token),
        "the error echoes the token: {text}"
    );
}

#[test]
fn text_from_a_spec_neither_controls_the_terminal_nor_adds_a_line() {
    const TEXT: &str = "x\u{1b}[2J\u{9b}2J\rforged\nforged";
    let node = Swarmd::start(&["--executor=sim"]);
    node.ctl(&["service", "create", "-d", "--name", "web", "web:1"]);

    // The task waits for a node, and the reason quotes the name of its log driver.
    let driver = format!("--log-driver={TEXT}");
    let variable = format!("--env-add=A={TEXT}");
    let commands: [&[&str]; 7] = [
        &[
            "service",
            "update",
            "--wait-timeout=2s",
            &driver,
            &variable,
            "web",
        ],
        &["service", "explain", "web"],
        &["service", "inspect", "web"],
        &["service", "inspect", "--pretty", "web"],
        &["service", "inspect", TEXT],
        &["history", "diff", "web"],
        &["--format", "json", "service", "explain", "web"],
    ];
    for command in commands {
        let output = node.ctl_output(command);
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains("forged"), "{command:?}: {text:?}");
        assert!(!text.contains(['\u{1b}', '\u{9b}', '\r']), "{text:?}");
        assert!(!text.contains("\nforged"), "{text:?}");
    }

    // A template is for scripts, and gives the value as it is stored.
    let template = "{{index .Spec.TaskTemplate.ContainerSpec.Env 0}}";
    let stored = node.ctl(&["service", "inspect", "-f", template, "web"]);
    assert_eq!(stored, format!("A={TEXT}\n"));
}
