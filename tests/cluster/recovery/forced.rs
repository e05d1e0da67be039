//! Forced recovery (`--force-new-cluster`), and the quorum checks that avoid the need for it.

use crate::harness::members::{
    config_count, config_spec, create_config, id_of, kill_together, leader_of, read_files, rejoin,
    start_joiner, start_managers, status, wait_acknowledged, wait_applied, wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{DAY_SECS, TIMEOUT, assert_within, free_port, scaled, wait_for};
use crate::recovery::mistakes::wait_status;
use std::time::{Duration, Instant};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{
    Annotations, CreateConfigRequest, CreateSecretRequest, ListSecretsRequest, ListServicesRequest,
    SecretSpec,
};
use tonic::transport::Channel;

const FORCE: &str = "--force-new-cluster";

fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.to_owned(),
        ..Default::default()
    })
}

async fn create_secret(control: &mut ControlClient<Channel>, name: &str) {
    let spec = SecretSpec {
        annotations: annotations(name),
        data: vec![7; 100],
        ..Default::default()
    };
    let request = CreateSecretRequest { spec: Some(spec) };
    control
        .create_secret(request)
        .await
        .expect("create a secret");
}

fn create_service(node: &Swarmd, name: &str) {
    node.ctl(&["service", "create", "-d", "--name", name, "nowhere/image"]);
}

/// Counts services, secrets and configs.
async fn object_counts(node: &Swarmd) -> [usize; 3] {
    let mut control = node.control().await;
    let services = control.list_services(ListServicesRequest::default()).await;
    let secrets = control.list_secrets(ListSecretsRequest::default()).await;
    [
        services.expect("list services").into_inner().services.len(),
        secrets.expect("list secrets").into_inner().secrets.len(),
        config_count(node).await,
    ]
}

/// Returns the output of a dry run, and asserts that it wrote nothing.
fn dry_run(node: &Swarmd) -> String {
    let before = read_files(&node.state_dir());
    let output = node.command().args([FORCE, "--dry-run"]).output();
    let output = output.expect("swarmd runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{error}");
    assert!(
        read_files(&node.state_dir()) == before,
        "the dry run changed files"
    );
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn uncommitted_entries_are_kept() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "committed").await;
    let leader = leader_of(&nodes);
    let mut control = nodes[leader].control().await;
    let spec = config_spec("uncommitted", vec![1; 64]);
    wait_acknowledged(&nodes);
    for (index, node) in nodes.iter().enumerate() {
        if index != leader {
            node.freeze();
        }
    }
    let request = CreateConfigRequest { spec: Some(spec) };
    let response = tokio::spawn(async move { control.create_config(request).await });
    wait_for("the leader has an uncommitted entry", TIMEOUT, || {
        let status = status(&nodes[leader]);
        if status["lastIndex"].as_u64() > status["commitIndex"].as_u64() {
            Ok(())
        } else {
            Err(status.to_string())
        }
    });
    kill_together(&mut nodes);
    let response = response.await.expect("join the request task");
    assert!(response.is_err(), "acknowledged without a quorum");
    let mut survivor = nodes.remove(leader);
    let text = dry_run(&survivor);
    assert!(
        text.contains("unknown outcome") && text.contains("are kept"),
        "{text}"
    );
    survivor.flags.push(FORCE.to_owned());
    survivor.start_and_wait_ready();
    assert_eq!(config_count(&survivor).await, 2);
}

#[test]
fn demotion_that_breaks_quorum_needs_force() {
    let mut nodes = start_managers(4);
    let ids: Vec<String> = nodes.iter().map(id_of).collect();
    nodes[3].kill();
    for node in &nodes[..3] {
        wait_status(node, "3 of 4 reachable");
    }
    // This demotion is allowed, because two of the three remaining members are up.
    nodes[0].ctl(&["node", "demote", &ids[1]]);
    wait_for("the demoted manager has left the group", TIMEOUT, || {
        let status = status(&nodes[0]);
        match status["members"].as_array().map(Vec::len) {
            Some(3) => Ok(()),
            _ => Err(status.to_string()),
        }
    });
    // This one is not: of the two remaining members, only `nodes[0]` would be up.
    let output = nodes[0].ctl_output(&["node", "demote", &ids[2]]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "the demotion was accepted");
    assert!(
        text.contains("1 managers are reachable, 2 are needed"),
        "{text}"
    );
    assert_eq!(
        status(&nodes[0])["members"].as_array().map(Vec::len),
        Some(3)
    );
    nodes[0].ctl(&["node", "demote", "--force", &ids[2]]);
    nodes[3].start_and_wait_for_socket();
    // `remove(0)` shifts the restarted node from index 3 to 2.
    let (first, restarted) = (nodes.remove(0), nodes.remove(2));
    wait_converged(&[first, restarted]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn recovery_accepts_and_renews_an_expired_certificate() {
    let mut node = Swarmd::prepare(&[]);
    node.enable_test_clock();
    // The certificate is valid for 90 days from this time.
    node.set_clock(0);
    node.start_and_wait_ready();
    create_config(&node, "kept").await;
    node.stop();
    let file = node.state_dir().join("certificates/swarm-node.crt");
    let certificate = || std::fs::read(&file).expect("read the certificate");
    let before = certificate();
    node.set_clock(100 * DAY_SECS);
    assert!(node.start_expecting_failure().contains("expired"));
    node.flags.push(FORCE.to_owned());
    // The flag accepts an expired certificate, but not one that is not yet valid.
    node.set_clock(-DAY_SECS);
    assert!(node.start_expecting_failure().contains("not valid before"));
    assert_eq!(certificate(), before);
    node.set_clock(100 * DAY_SECS);
    node.start_and_wait_ready();
    assert_eq!(config_count(&node).await, 1);
    wait_for("the certificate is renewed", TIMEOUT, || {
        if certificate() == before {
            Err("unchanged".to_owned())
        } else {
            Ok(())
        }
    });
    node.stop();
    node.flags.retain(|flag| flag != FORCE);
    node.start_and_wait_ready();
    assert_eq!(config_count(&node).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn second_recovery_is_refused_or_reported_as_split_brain() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    wait_applied(&nodes);
    kill_together(&mut nodes);
    for node in &mut nodes {
        node.flags.push(FORCE.to_owned());
    }
    // Two managers each force a new cluster while out of contact. Both then report a split brain.
    nodes[0].start_and_wait_for_socket();
    nodes[0].freeze();
    nodes[1].start_and_wait_for_socket();
    create_config(&nodes[1], "elsewhere").await;
    nodes[0].thaw();
    for node in &mut nodes[..2] {
        node.wait_line("split brain detected");
        wait_for("doctor reports the split brain", TIMEOUT, || {
            let text = format!("{:?}", node.ctl_output(&["doctor"]));
            text.contains("CRITICAL split_brain")
                .then_some(())
                .ok_or(text)
        });
    }

    // A third attempt finds a leader and is refused.
    let raft_log_dir = nodes[2].state_dir().join("raft/log");
    let file_count = read_files(&raft_log_dir).len();
    let output = nodes[2].start_expecting_failure();
    assert!(output.contains("swarm-db rejoin"), "{output}");
    assert_eq!(read_files(&raft_log_dir).len(), file_count);

    create_config(&nodes[0], "after").await;
    // A rejoin resolves the split brain.
    nodes[1].stop();
    rejoin(&nodes[1], Some(&nodes[0]));
    nodes[1].start_and_wait_for_socket();
    wait_converged(&nodes[..2]);
    wait_applied(&nodes[..2]);
    // The rejoined manager has "kept" and "after", and has lost "elsewhere".
    assert_eq!(config_count(&nodes[1]).await, 2);
    assert!(nodes[1].state_dir().join("quarantine").exists());
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn recovery_at_a_new_address_survives_kills() {
            let mut nodes = start_managers(3);
            let mut control = nodes[0].control().await;
            for name in ["s1", "s2", "s3"] {
                create_secret(&mut control, name).await;
            }
            create_config(&nodes[0], "config").await;
            create_service(&nodes[0], "web");
            create_service(&nodes[0], "db");
            wait_applied(&nodes);
            let lost_ids: Vec<String> = nodes[..2].iter().map(id_of).collect();
            kill_together(&mut nodes);
            let mut survivor = nodes.pop().expect("there are three nodes");
            let text = dry_run(&survivor);
            assert!(text.contains("Managers to remove: 2"), "{text}");
            assert!(
                lost_ids.iter().all(|id| text.contains(id.as_str())),
                "{text}"
            );
            // Interrupt the recovery at different times, then let it finish.
            survivor.port = free_port();
            survivor.flags.push(FORCE.to_owned());
            let kill_count = scaled(40) as u64;
            for attempt in 0..kill_count {
                survivor.spawn();
                // The recovery waits two seconds for its peers, and then takes less than half a
                // second.
                tokio::time::sleep(Duration::from_millis(2000 + attempt * 600 / kill_count)).await;
                survivor.kill();
            }
            let started = Instant::now();
            survivor.start_and_wait_ready();
            wait_converged(std::slice::from_ref(&survivor));
            assert_within(started.elapsed(), Duration::from_secs(10));
            assert_eq!(object_counts(&survivor).await, [2, 3, 1]);
            assert_eq!(status(&survivor)["members"][0]["addr"], survivor.remote());
            create_service(&survivor, "after");

            // The flag does not act again on later starts.
            survivor.stop();
            for _ in 0..2 {
                survivor.start_and_wait_ready();
                survivor.kill();
            }
            survivor.start_and_wait_ready();
            assert_eq!(object_counts(&survivor).await, [3, 3, 1]);
            let joiner = start_joiner(&survivor, "manager", &[]);
            wait_converged(&[survivor, joiner]);
        }
    }
}
