//! The state directory contains no user data, join token or CA key in plaintext.

use crate::harness::swarmd::Swarmd;
use std::path::Path;

/// Lists the files under `dir` that contain `text`.
fn files_with(dir: &Path, text: &str) -> String {
    let output = std::process::Command::new("grep")
        .args(["-rlF", "--", text])
        .arg(dir)
        .env("LC_ALL", "C")
        .output()
        .expect("run grep");
    assert!(output.stderr.is_empty(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn state_directory_contains_no_plaintext() {
    let mut node = Swarmd::start(&["--executor=sim"]);
    let mut secret = std::process::Command::new(env!("CARGO_BIN_EXE_swarmctl"))
        .arg("--socket")
        .arg(node.socket())
        .args(["secret", "create", "needle-secret-name"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .spawn()
        .expect("swarmctl runs");
    std::io::Write::write_all(
        &mut secret.stdin.take().expect("stdin is piped"),
        b"needle-secret-data",
    )
    .expect("write the secret");
    assert!(secret.wait().expect("wait for swarmctl").success());
    node.ctl(&[
        "service",
        "create",
        "--name",
        "needle-service",
        "--label",
        "needle-key=needle-value",
        "--env",
        "NEEDLE=needle-env",
        "--secret",
        "needle-secret-name",
        "--update-monitor=1ms",
        "web:1",
    ]);

    let token = node.token("worker");
    let (_, token_secret) = token.rsplit_once('-').expect("the token has a dash");
    let (status, _) = node.stop();
    assert!(status.success());

    let dir = node.state_dir();
    assert_ne!(files_with(&dir, "BEGIN CERTIFICATE"), "");
    assert_eq!(files_with(&dir, "needle-"), "");
    assert_eq!(files_with(&dir, token_secret), "");

    // The CA key must be neither in the raft data as PEM nor in a file of its own.
    assert_eq!(files_with(&dir.join("raft"), "PRIVATE KEY"), "");
    assert!(
        !node
            .state_dir()
            .join("certificates/swarm-root-ca.key")
            .exists()
    );
}
