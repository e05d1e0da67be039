//! Garbage, oversized requests and wrong join tokens are rejected without disrupting the manager. A
//! valid token is accepted.

use crate::harness::swarmd::Swarmd;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use swarm_manager::api::types::*;

#[test]
fn garbage_on_the_port_is_harmless() {
    let node = Swarmd::start(&[]);
    // Plain HTTP, zeros, and the header of an oversized TLS record.
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0u8; 4096][..],
        &b"\x16\x03\x01\xff\xff"[..],
    ] {
        let mut stream = TcpStream::connect(node.remote()).expect("connect");
        stream
            .set_read_timeout(Some(Duration::from_secs(10)))
            .expect("set the read timeout");
        let _ = stream.write_all(bytes);
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response);
        assert!(!response.starts_with(b"HTTP/1.1 2"), "garbage was served");
    }
    assert_eq!(node.ctl_json(&["node", "ls"])[0]["status"], "READY");
}

#[tokio::test]
async fn an_oversized_message_is_refused_and_nothing_is_written() {
    let node = Swarmd::start(&[]);
    let mut control = node.control().await;
    let request = CreateSecretRequest {
        spec: Some(SecretSpec {
            annotations: Some(Annotations {
                name: "big".to_string(),
                ..Default::default()
            }),
            // Exceeds the gRPC message limit.
            data: vec![7; 5 << 20],
            ..Default::default()
        }),
    };
    let status = control
        .create_secret(request)
        .await
        .expect_err("it is too large");
    assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status:?}");

    // This request is within the gRPC limit, but its labels would not fit into a raft entry.
    let annotations = Annotations {
        name: "labelled".to_string(),
        labels: [("big".to_string(), "x".repeat(2 << 20))].into(),
        ..Default::default()
    };
    let spec = Some(SecretSpec {
        annotations: Some(annotations),
        data: vec![7],
        ..Default::default()
    });
    let status = control
        .create_secret(CreateSecretRequest { spec })
        .await
        .unwrap_err();
    assert!(
        status.message().contains("but the limit is 262144"),
        "{status:?}"
    );

    let secrets = control
        .list_secrets(ListSecretsRequest::default())
        .await
        .expect("list secrets")
        .into_inner();
    assert!(secrets.secrets.is_empty());
}

#[test]
fn a_worker_with_a_wrong_token_is_refused_and_leaves_no_node() {
    let manager = Swarmd::start(&[]);
    let valid_token = manager.token("worker");
    let (prefix, secret) = valid_token.rsplit_once('-').expect("split the token");
    let wrong_token = format!("{prefix}-{}", secret.chars().rev().collect::<String>());
    let mut worker = Swarmd::prepare(&[
        "--join-addr",
        &manager.remote(),
        "--join-token",
        &wrong_token,
    ]);
    worker.spawn();
    worker.wait_line("A valid join token is necessary to join this cluster");
    assert_eq!(
        manager.ctl_json(&["node", "ls"]).as_array().map(Vec::len),
        Some(1)
    );
}

#[test]
fn worker_with_valid_token_joins_and_runs_tasks() {
    let manager = Swarmd::start(&[]);
    let mut worker = Swarmd::prepare(&[
        "--join-addr",
        &manager.remote(),
        "--join-token",
        &manager.token("worker"),
        "--executor=sim",
    ]);
    worker.spawn();
    worker.wait_ready();
    manager.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--update-monitor=1ms",
        "web:1",
    ]);
    let nodes = manager.ctl_json(&["node", "ls"]);
    assert_eq!(nodes.as_array().map(Vec::len), Some(2));
    // A killed worker rejoins, and its tasks are not replaced.
    let before = manager.ctl(&["service", "ps", "web", "--quiet"]);
    worker.kill();
    worker.start_and_wait_ready();
    assert_eq!(manager.ctl(&["service", "ps", "web", "--quiet"]), before);
}
