//! A leader that stalls but keeps sending raft heartbeats is replaced, and reports the stalled
//! component. A manager whose background task panics exits.

use crate::harness::members::{create_config, leader_of, status, wait_applied, wait_converged};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, free_port, wait_for};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use swarm_manager::api::types::HealthCheckRequest;
use swarm_manager::api::types::health_check_response::ServingStatus;
use swarm_manager::api::types::health_client::HealthClient;

/// The stall threshold for these tests. The default is 30 seconds.
const STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// The time for another manager to take over, once the stall threshold has passed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);

fn prepare_manager(flags: &[&str]) -> Swarmd {
    let mut node = Swarmd::prepare(&[]);
    node.flags.extend(flags.iter().map(|flag| flag.to_string()));
    let threshold_ms = STALL_THRESHOLD.as_millis().to_string();
    node.env
        .push(("SWARM_TEST_WEDGED_AFTER_MS".into(), threshold_ms));
    node
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn panic_in_a_background_task_ends_the_manager() {
    let mut node = Swarmd::start(&[]);
    node.stop();
    for task in ["autolock", "space reclamation"] {
        node.env.push((
            "SWARM_TEST_PANIC_AT".into(),
            format!("task::{task}:injected"),
        ));
        node.spawn();
        node.wait_line("background task panicked");
        node.wait_line("the manager ended unexpectedly");
        assert!(!node.wait_exit().success());
        node.env.pop();
    }
    node.start_and_wait_ready();
}

/// Returns the complete HTTP response of the health endpoint.
fn healthz(address: &str) -> Result<String, String> {
    let call = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        write!(
            stream,
            "GET /healthz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n"
        )?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok(response)
    };
    call().map_err(|error| error.to_string())
}

fn wait_healthy(address: &str) {
    wait_for("the manager is healthy", TIMEOUT, || {
        match healthz(address)? {
            response if response.starts_with("HTTP/1.1 200") => Ok(()),
            response => Err(response),
        }
    });
}

async fn serving_status(node: &Swarmd) -> ServingStatus {
    let request = HealthCheckRequest {
        service: "ControlAPI".to_owned(),
    };
    let response = HealthClient::new(node.channel().await).check(request).await;
    response.expect("health check").into_inner().status()
}

/// Blocks the leader at the failpoint `point`. Asserts that another manager takes over, and that
/// the old leader reports `component` as stalled until it is unblocked.
async fn check_stalled_leader(point: &str, component: &str) {
    let metrics_addrs = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut nodes: Vec<Swarmd> = Vec::new();
    for addr in &metrics_addrs {
        let mut node = prepare_manager(&["--listen-metrics", addr]);
        if let Some(first) = nodes.first() {
            let (address, token) = (first.remote(), first.token("manager"));
            let join = ["--join-addr", &address, "--join-token", &token];
            node.flags.extend(join.map(str::to_owned));
        }
        // Configure the failpoint, but let threads pass it until `hold` below.
        node.hold_at(point);
        node.release();
        node.start_and_wait_ready();
        nodes.push(node);
    }
    wait_converged(&nodes);
    create_config(&nodes[1], "before").await;
    // The first node may no longer lead: with this low threshold, a slow disk also counts as a
    // stall.
    let leader = leader_of(&nodes);
    nodes.swap(0, leader);
    let leader_metrics_addr = &metrics_addrs[leader];
    wait_healthy(leader_metrics_addr);
    assert_eq!(serving_status(&nodes[0]).await, ServingStatus::Serving);

    let started = Instant::now();
    nodes[0].hold();
    // Trigger a write on the leader. No response is expected.
    let mut control = nodes[0].control().await;
    let request = swarm_manager::api::types::CreateConfigRequest {
        spec: Some(swarm_manager::api::types::ConfigSpec {
            annotations: Some(swarm_manager::api::types::Annotations {
                name: "stuck".to_owned(),
                ..Default::default()
            }),
            data: vec![1],
            ..Default::default()
        }),
    };
    let stuck_write = tokio::spawn(async move { control.create_config(request).await });
    wait_for("another manager leads", TIMEOUT, || {
        if nodes[1..]
            .iter()
            .any(|node| status(node)["isLeader"] == true)
        {
            Ok(())
        } else {
            Err(status(&nodes[1]).to_string())
        }
    });
    println!("{component}: taken over after {:?}", started.elapsed());
    assert_within(started.elapsed(), STALL_THRESHOLD + FAILOVER_TIMEOUT);
    create_config(&nodes[1], "meanwhile").await;
    stuck_write.abort();

    let prefix = format!("{component}: ");
    wait_for("the health check names the stall", TIMEOUT, || {
        let response = healthz(leader_metrics_addr)?;
        let is_named = response.starts_with("HTTP/1.1 503") && response.contains(&prefix);
        is_named.then_some(()).ok_or(response)
    });
    assert_eq!(serving_status(&nodes[0]).await, ServingStatus::NotServing);
    wait_for("the status names the stall", TIMEOUT, || {
        let text = nodes[0].ctl(&["cluster", "status"]);
        let is_named = text
            .lines()
            .any(|line| line.starts_with("CRITICAL manager_unhealthy:") && line.contains(&prefix));
        is_named.then_some(()).ok_or(text)
    });

    nodes[0].release();
    wait_healthy(leader_metrics_addr);
    wait_applied(&nodes);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn leader_stalled_in_apply_is_replaced() {
    check_stalled_leader("db::before_write", "apply").await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn leader_stalled_on_writer_lock_is_replaced() {
        check_stalled_leader("store::writing", "store").await;
    }
}
