//! Recovery from expired certificates and wrong clocks. `run_recipe` runs a named block of commands
//! from `docs/keys.md`.

use crate::harness::group::Group;
use crate::harness::members::{config_count, create_config, id_of};
use crate::harness::swarmd::Swarmd;
use crate::harness::{DAY_SECS, failure_stderr};
use crate::membership::nodes::{join_worker, wait_state};
use crate::recovery::doc_recipes::run_recipe;
use crate::security::autolock::{enable_autolock, write_unlock_key};
use std::process::Output;

fn renew_certs(node: &Swarmd, flags: &[String]) -> Output {
    std::process::Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg("renew-certs")
        .arg(node.state_dir())
        .args(flags)
        .env_remove("SWARM_UNLOCK_KEY")
        .envs(node.env.iter().map(|(name, value)| (name, value)))
        .output()
        .expect("swarm-db runs")
}

/// A locked manager with an encrypted CA key is down for 120 days. Then its clock is set back, so
/// that the renewed certificate is not yet valid. Finally the certificate is lost.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn manager_reissues_its_own_certificate() {
    let mut node = Swarmd::prepare(&[]);
    node.enable_test_clock();
    node.set_clock(0);
    let passphrase = ("SWARM_ROOT_CA_PASSPHRASE".to_owned(), "secret".to_owned());
    node.env.push(passphrase.clone());
    node.start_and_wait_ready();
    let id = id_of(&node);
    create_config(&node, "kept").await;
    let flags = write_unlock_key(&node, &enable_autolock(std::slice::from_ref(&node)));
    assert!(failure_stderr(&renew_certs(&node, &flags)).contains("in use by"));
    node.stop();
    node.flags.extend(flags.clone());

    node.set_clock(120 * DAY_SECS);
    let error = node.start_expecting_failure();
    assert!(
        error.contains("expired") && error.contains("swarm-db renew-certs"),
        "{error}"
    );
    assert!(failure_stderr(&renew_certs(&node, &[])).contains("--unlock-key-file"));
    // Remove the CA passphrase.
    node.env.pop();
    let error = failure_stderr(&renew_certs(&node, &flags));
    assert!(error.contains("cannot decrypt the root CA key"), "{error}");
    node.env.push(passphrase);
    let output = renew_certs(&node, &flags);
    assert!(output.status.success(), "{output:?}");
    node.start_and_wait_ready();
    assert_eq!((id_of(&node), config_count(&node).await), (id.clone(), 1));
    node.stop();

    node.set_clock(0);
    let error = node.start_expecting_failure();
    assert!(
        error.contains("not valid before") && error.contains("swarm-db renew-certs"),
        "{error}"
    );
    assert!(renew_certs(&node, &flags).status.success());
    node.start_and_wait_ready();
    assert_eq!((id_of(&node), config_count(&node).await), (id.clone(), 1));
    node.stop();

    // A truncated file, then a missing one. `renew-certs` takes the node's identity from the raft
    // log.
    let certificate = node.state_dir().join("certificates/swarm-node.crt");
    let pem = std::fs::read(&certificate).expect("read the certificate");
    std::fs::write(&certificate, &pem[..pem.len() / 2]).expect("truncate the certificate");
    let error = node.start_expecting_failure();
    assert!(error.contains("swarm-db renew-certs"), "{error}");
    assert!(renew_certs(&node, &flags).status.success());
    std::fs::remove_file(&certificate).expect("remove the certificate");
    let error = node.start_expecting_failure();
    assert!(error.contains("swarm-db renew-certs"), "{error}");
    assert!(renew_certs(&node, &flags).status.success());
    node.start_and_wait_ready();
    assert_eq!((id_of(&node), config_count(&node).await), (id, 1));
}

/// A worker that was removed by mistake reconnects automatically once readmitted.
#[test]
fn removed_worker_is_readmitted() {
    let manager = Swarmd::start(&[]);
    let mut worker = join_worker(&manager, &[]);
    let id = id_of(&worker);
    manager.ctl(&["node", "update", &id, "--label-add", "zone=a"]);
    manager.ctl(&["node", "rm", "--force", &id]);
    worker.wait_line("was removed from swarm");
    let removed = &manager.ctl_json(&["node", "removed"])[0];
    assert_eq!(
        (&removed["id"], &removed["removed_by"]),
        (&id.as_str().into(), &id_of(&manager).into())
    );
    run_recipe("restore-node", &manager, &[("NODE", id.clone())]);
    wait_state(&manager, &id, "READY");
    let node = manager.ctl_json(&["node", "inspect", "--raw", &id]);
    assert_eq!(node["spec"]["annotations"]["labels"]["zone"], "a", "{node}");
    assert_eq!(
        manager.ctl_json(&["node", "removed"]),
        serde_json::json!([])
    );
}

/// Starts a worker with its clock offset by `offset_secs`.
fn start_worker(manager: &Swarmd, token: &str, offset_secs: i64) -> Swarmd {
    let address = manager.remote();
    let join = ["--join-addr", &address, "--join-token", token];
    let mut node = Swarmd::prepare(&join);
    node.enable_test_clock();
    node.set_clock(offset_secs);
    node.start_and_wait_ready();
    node
}

/// Follows the guide. The managers' node IDs, the root CA and tokens are kept; workers
/// must join as new nodes.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn cluster_restarts_after_a_year() {
    const DOWNTIME_SECS: i64 = 400 * DAY_SECS;
    let mut group = Group::start(3).await;
    create_config(&group.nodes[0], "kept").await;
    let ca_and_tokens = |node: &Swarmd| {
        let ca = node.ctl_json(&["ca", "show"])["digest"].clone();
        (ca, node.token("worker"), node.token("manager"))
    };
    let before = ca_and_tokens(&group.nodes[0]);
    let (_, worker_token, _) = &before;
    let ids: Vec<String> = group.nodes.iter().map(id_of).collect();
    let mut workers = [0, 1].map(|index| start_worker(&group.nodes[index], worker_token, 0));
    let old_worker_id = id_of(&workers[0]);
    group.nodes[0].ctl(&["node", "update", &old_worker_id, "--label-add", "zone=a"]);
    for node in group.nodes.iter_mut().chain(&mut workers) {
        node.stop();
        node.set_clock(DOWNTIME_SECS);
    }

    assert!(
        workers[0]
            .start_expecting_failure()
            .contains("A worker must rejoin")
    );
    assert!(failure_stderr(&renew_certs(&workers[0], &[])).contains("is a worker"));
    assert!(
        group.nodes[0]
            .start_expecting_failure()
            .contains("swarm-db renew-certs")
    );
    for node in &group.nodes {
        run_recipe("expired", node, &[]);
    }
    for node in &mut group.nodes {
        node.spawn();
    }
    group.wait_converged().await;
    for (node, id) in group.nodes.iter().zip(ids) {
        assert_eq!((id_of(node), config_count(node).await), (id, 1));
        assert_eq!(ca_and_tokens(node), before);
    }

    let new_workers =
        [1, 2].map(|index| start_worker(&group.nodes[index], worker_token, DOWNTIME_SECS));
    let new_worker_id = id_of(&new_workers[0]);
    let node_ids = [
        ("FORMER", old_worker_id.clone()),
        ("NODE", new_worker_id.clone()),
    ];
    run_recipe("replace-worker", &group.nodes[1], &node_ids);
    let node = group.nodes[0].ctl_json(&["node", "inspect", "--raw", &new_worker_id]);
    assert_eq!(node["spec"]["annotations"]["labels"]["zone"], "a", "{node}");
    assert!(
        !group.nodes[0]
            .ctl(&["node", "ls", "-q"])
            .contains(&old_worker_id)
    );
}
