//! The state directory contains no user data, join token or CA key in plaintext.

use crate::harness::swarmd::Swarmd;
use std::path::Path;

/// Appends to `leaks` each file under `dir` that contains one of the named `needles`.
fn search(dir: &Path, needles: &[(&str, Vec<u8>)], leaks: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir)
        .expect("list the directory")
        .flatten()
    {
        let path = entry.path();
        if path.is_dir() {
            search(&path, needles, leaks);
            continue;
        }
        let bytes = std::fs::read(&path).unwrap_or_default();
        for (name, needle) in needles {
            if bytes
                .windows(needle.len())
                .any(|window| window == needle.as_slice())
            {
                leaks.push(format!("{name} in {}", path.display()));
            }
        }
    }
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
    let needles: Vec<(&str, Vec<u8>)> = [
        ("service name", "needle-service"),
        ("label key", "needle-key"),
        ("label value", "needle-value"),
        ("environment value", "needle-env"),
        ("secret name", "needle-secret-name"),
        ("secret data", "needle-secret-data"),
        ("join token", token_secret),
    ]
    .into_iter()
    .map(|(name, text)| (name, text.as_bytes().to_vec()))
    .collect();
    let (status, _) = node.stop();
    assert!(status.success());
    let mut leaks = Vec::new();
    search(&node.state_dir(), &needles, &mut leaks);
    assert!(leaks.is_empty(), "{leaks:?}");

    // The CA key must be neither in the raft data as PEM nor in a file of its own.
    let mut leaked_keys = Vec::new();
    search(
        &node.state_dir().join("raft"),
        &[("a private key", b"PRIVATE KEY".to_vec())],
        &mut leaked_keys,
    );
    assert!(leaked_keys.is_empty(), "{leaked_keys:?}");
    assert!(
        !node
            .state_dir()
            .join("certificates/swarm-root-ca.key")
            .exists()
    );
}
