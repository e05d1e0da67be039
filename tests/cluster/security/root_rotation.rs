//! Root CA rotation with failing managers and an offline node.

use crate::harness::members::{id_of, leader_of, start_managers, wait_converged};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};
use crate::membership::nodes::wait_all_ready;
use std::time::SystemTime;
use swarm_manager::identity::RootCa;

fn trusted_root_pem(node: &Swarmd) -> Vec<u8> {
    let path = node.state_dir().join("certificates/swarm-root-ca.crt");
    std::fs::read(path).expect("read the root certificate")
}

/// Joins a worker with a token fetched from `manager`.
fn join_worker(manager: &Swarmd) -> Swarmd {
    let (address, token) = (manager.remote(), manager.ctl(&["token", "create"]));
    let join = ["--join-addr", &address, "--join-token", token.trim()];
    Swarmd::start(&join)
}

/// Waits until only `count` nodes have yet to switch to the new root.
fn wait_pending_nodes(manager: &Swarmd, count: usize) {
    wait_for("all other nodes rotated", TIMEOUT, || {
        let output = manager.ctl_output(&["--format", "json", "ca", "show"]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let ca_status: serde_json::Value = serde_json::from_str(&text).map_err(|_| text.clone())?;
        match ca_status["rotation"]["left"].as_array().map(Vec::len) {
            Some(pending) if pending == count => Ok(()),
            _ => Err(text),
        }
    });
}

fn wait_root(node: &Swarmd, expected: &[u8]) {
    wait_for("the node trusts the new root", TIMEOUT, || {
        if trusted_root_pem(node) == expected {
            Ok(())
        } else {
            Err("it has another root".to_owned())
        }
    });
}

/// A rotation of the root CA continues after its leader is killed, waits for offline nodes, and can
/// be aborted. A second rotation, to a root that the operator supplies, completes, and all nodes
/// reconnect under that root.
///
/// A rotation has two steps. First, each node gets a certificate from the new root, which the old
/// root has cross-signed. Only when all have one do the trusted root and the join tokens change.
#[test]
fn root_rotation_survives_failures() {
    // The cluster has five nodes: three managers and two workers.
    let mut managers = start_managers(3);
    let leader = leader_of(&managers);
    let other = (leader + 1) % 3;
    let mut offline_worker = join_worker(&managers[other]);
    let online_worker = join_worker(&managers[other]);
    let old_root = trusted_root_pem(&online_worker);
    let old_token = managers[other].token("worker");

    // One worker is offline, and the leader dies right after the rotation starts. The other four
    // nodes still get their new certificates, which leaves one node pending.
    offline_worker.kill();
    managers[other].ctl(&["ca", "rotate", "--detach"]);
    managers[leader].kill();
    managers[leader].start_and_wait_ready();
    wait_pending_nodes(&managers[other], 1);

    // The rotation waits for that node, so the second step has not happened: the old root is still
    // the trusted one, and the token is unchanged.
    let ca_status = managers[other].ctl(&["ca", "show"]);
    let offline_id = id_of(&offline_worker);
    assert!(
        ca_status.contains("4 of 5 nodes") && ca_status.contains(&offline_id),
        "{ca_status}"
    );
    assert_eq!(
        trusted_root_pem(&online_worker),
        old_root,
        "the rotation completed without the offline node"
    );
    assert_eq!(managers[other].token("worker"), old_token);
    let output = managers[other].ctl_output(&["ca", "wait", "--timeout", "1s"]);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(error.contains("4 of 5 nodes rotated"), "{error}");

    // After an abort, no rotation is in progress.
    managers[leader].ctl(&["ca", "abort"]);
    let ca_status = managers[other].ctl_json(&["ca", "show"]);
    assert!(ca_status["rotation"].is_null(), "{ca_status}");

    // Prepare a root of the operator's own.
    let supplied_root = RootCa::generate(SystemTime::now()).expect("generate a root CA");
    let (certificate, key) = supplied_root.signing_pem().expect("the root has a key");
    let write_file = |name: &str, content: &[u8]| {
        let path = managers[other].dir.path().join(name);
        std::fs::write(&path, content).expect("write the file");
        path.to_string_lossy().into_owned()
    };
    let (certificate, key) = (write_file("ca.crt", certificate), write_file("ca.key", key));

    // A rotation to that root is refused without its key.
    let rotate = ["ca", "rotate", "--detach", "--ca-cert", &certificate];
    let output = managers[other].ctl_output(&rotate);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        error.contains("external CA"),
        "a root without its key needs an external CA: {error}"
    );

    // With the key, the rotation begins. The four online nodes get certificates from this root too,
    // and again only the offline worker stays pending.
    managers[other].ctl(&[&rotate[..], &["--ca-key", &key]].concat());
    wait_pending_nodes(&managers[other], 1);

    // Once that worker returns, every node trusts the supplied root, and the join token changes.
    offline_worker.spawn();
    managers[leader].ctl(&["ca", "wait", "--timeout", "60s"]);
    let new_root = managers[leader].ctl(&["ca", "show", "--pem"]).into_bytes();
    assert_eq!(new_root, supplied_root.roots_pem());
    for node in managers.iter().chain([&offline_worker, &online_worker]) {
        wait_root(node, &new_root);
    }
    assert_ne!(managers[other].token("worker"), old_token);

    // Restart the managers, so that all nodes must reconnect under the new root. A sixth node
    // joins.
    for manager in &mut managers {
        manager.kill();
        manager.start_and_wait_ready();
    }
    wait_converged(&managers);
    let _joiner = join_worker(&managers[other]);
    wait_all_ready(&managers[other], 6);
}
