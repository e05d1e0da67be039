//! Killing or stopping managers under load loses no acknowledged write, and the cluster recovers.

use crate::harness::members::{
    PROCESS_EXECUTOR, config_spec, id_of, kill_together, leader_of, reachable_voters, start_joiner,
    status, wait_acknowledged, wait_applied, wait_converged,
};
use crate::harness::swarmd::{EXIT_NO_LEADER, Swarmd};
use crate::harness::{TIMEOUT, assert_within, eventually, pace_writer, scaled, wait_for};
use crate::membership::nodes::{create_sleep_service, join_worker, wait_state};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{ConfigSpec, CreateConfigRequest, ListConfigsRequest};
use swarm_manager::services::rpc::control::METADATA_READ;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::Channel;

/// Starts three managers. Unlike with `start_managers`, they keep their join flags for restarts.
fn three_managers() -> Vec<Swarmd> {
    let first = Swarmd::start(&[]);
    let token = first.token("manager");
    let address = first.remote();
    let mut nodes = vec![first];
    for _ in 0..2 {
        let flags = ["--join-addr", &address, "--join-token", &token];
        nodes.push(Swarmd::start(&flags));
    }
    wait_converged(&nodes);
    nodes
}

/// Waits until `node` sees exactly `expected` reachable voters.
#[track_caller]
fn wait_reachable_voters(description: &str, node: &Swarmd, expected: usize) {
    wait_for(description, TIMEOUT, || {
        match reachable_voters(&status(node)) {
            count if count == expected => Ok(()),
            count => Err(count.to_string()),
        }
    });
}

pub async fn try_create_config(
    control: &mut ControlClient<Channel>,
    name: &str,
) -> Result<(), tonic::Status> {
    let spec = config_spec(name, vec![1; 64]);
    let mut request = tonic::Request::new(CreateConfigRequest { spec: Some(spec) });
    request.set_timeout(Duration::from_secs(10));
    control.create_config(request).await.map(drop)
}

/// Returns the names of the configs in the leader's store, asking through `node`.
pub async fn config_names(node: &Swarmd) -> BTreeSet<String> {
    list_config_names(node, MetadataMap::new()).await
}

/// Returns the names of the configs in the store of `node` itself.
async fn local_config_names(node: &Swarmd) -> BTreeSet<String> {
    let mut metadata = MetadataMap::new();
    metadata.insert(METADATA_READ, MetadataValue::from_static("local"));
    list_config_names(node, metadata).await
}

async fn list_config_names(node: &Swarmd, metadata: MetadataMap) -> BTreeSet<String> {
    let response = eventually("list configs", || async {
        let mut request = tonic::Request::new(ListConfigsRequest::default());
        *request.metadata_mut() = metadata.clone();
        let response = node.control().await.list_configs(request).await;
        response.map_err(|status| status.to_string())
    });
    let configs = response.await.into_inner().configs;
    let name = |spec: ConfigSpec| spec.annotations.unwrap_or_default().name;
    configs
        .into_iter()
        .map(|config| name(config.spec.unwrap_or_default()))
        .collect()
}

/// A background task that creates configs through one control socket, reconnecting as needed.
pub struct Writer {
    stop: Arc<AtomicBool>,
    /// Returns the acknowledged names and the errors.
    task: tokio::task::JoinHandle<(Vec<String>, Vec<String>)>,
    /// Time of the last acknowledgement, in milliseconds since the `started` of [`Writer::start`].
    last_ack_ms: Arc<AtomicU64>,
}

impl Writer {
    /// Starts writing configs whose names begin with `label`. Times are measured from `started`.
    pub fn start(node: &Swarmd, label: &str, started: Instant) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let last_ack_ms = Arc::new(AtomicU64::new(0));
        let (socket, label) = (node.socket(), label.to_owned());
        let (should_stop, task_last_ack_ms) = (stop.clone(), last_ack_ms.clone());

        let task = tokio::spawn(async move {
            let mut written = Vec::new();
            let (mut number, mut failures) = (0, Vec::new());
            while !should_stop.load(Ordering::Relaxed) {
                let Ok(channel) = swarm_manager::cli::connect::control_socket(&socket).await else {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                };
                let mut control = ControlClient::new(channel);
                while !should_stop.load(Ordering::Relaxed) {
                    number += 1;
                    let name = format!("{label}-{number}");
                    match try_create_config(&mut control, &name).await {
                        Ok(()) => {
                            written.push(name);
                            let now = started.elapsed().as_millis() as u64;
                            task_last_ack_ms.store(now, Ordering::Relaxed);
                            pace_writer().await;
                        }
                        Err(status) => {
                            failures.push(status.to_string());
                            break;
                        }
                    }
                }
            }
            (written, failures)
        });

        Writer {
            stop,
            task,
            last_ack_ms,
        }
    }

    /// Stops writing and returns the acknowledged names and the errors.
    pub async fn finish(self) -> (Vec<String>, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("join the writer task")
    }
}

/// Waits for a write acknowledged after `since`, and returns the delay. `started` must be the
/// instant that was passed to `Writer::start`.
pub async fn wait_next_write(writer: &Writer, started: Instant, since: Instant) -> Duration {
    let since_ms = since.duration_since(started).as_millis() as u64;
    loop {
        let last_ack_ms = writer.last_ack_ms.load(Ordering::Relaxed);
        if last_ack_ms > since_ms {
            return Duration::from_millis(last_ack_ms - since_ms);
        }
        assert!(
            since.elapsed() < TIMEOUT,
            "no write after {:?}",
            since.elapsed()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_leader_shutdown_fails_no_write() {
    let mut nodes = three_managers();
    let leader = leader_of(&nodes);
    let started = Instant::now();
    let follower_writers: Vec<Writer> = (0..3)
        .filter(|index| *index != leader)
        .map(|index| Writer::start(&nodes[index], &format!("w{index}"), started))
        .collect();
    wait_next_write(&follower_writers[0], started, started).await;
    let (status, elapsed) = nodes[leader].stop();
    assert!(status.success(), "{status}");
    assert_within(elapsed, Duration::from_secs(10));
    let stopped_at = Instant::now();
    for writer in &follower_writers {
        wait_next_write(writer, started, stopped_at).await;
    }
    for writer in follower_writers {
        let (written, failures) = writer.finish().await;
        assert!(!written.is_empty());
        assert!(failures.is_empty(), "{failures:?}");
    }
}

/// Without a quorum, requests fail promptly instead of waiting for a leader.
#[test]
fn quorum_loss_error_lists_missing_members() {
    let mut nodes = three_managers();
    let survivor = nodes.remove(0);
    let stopped_addrs: Vec<String> = nodes.iter().map(Swarmd::remote).collect();
    nodes[0].kill();
    wait_reachable_voters("the killed manager is unreachable", &nodes[1], 2);
    // Stopping this manager loses quorum, so it logs a warning first.
    nodes[1].stop();
    let log = nodes[1].read_log().join("\n");
    assert!(log.contains("1 of 3 reachable, 2 needed"), "{log}");
    let mut text = String::new();
    wait_for("the loss is noticed", TIMEOUT, || {
        let started = Instant::now();
        let output = survivor.ctl_output(&["node", "ls"]);
        assert_within(started.elapsed(), Duration::from_secs(8));
        text = String::from_utf8_lossy(&output.stderr).into_owned();
        // The loss of the leader may be detected before the last peer is marked unreachable.
        let report = ["does not have a leader", "1 of 3 reachable, 2 needed"];
        if !report.iter().all(|part| text.contains(part)) {
            Err(text.clone())
        } else if output.status.code() == Some(EXIT_NO_LEADER) {
            Ok(())
        } else {
            Err(output.status.to_string())
        }
    });
    for address in stopped_addrs {
        assert!(text.contains(&address), "{text}");
    }
    assert!(text.contains("swarmctl cluster recover"), "{text}");
    // Stale reads still work.
    assert!(survivor.ctl(&["node", "ls", "--stale"]).contains("Ready"));
    assert!(
        survivor
            .ctl(&["cluster", "status"])
            .contains("have no quorum")
    );
    for node in &mut nodes {
        node.start_and_wait_for_socket();
    }
    wait_reachable_voters("the group has converged again", &survivor, 3);
}

/// The survivor keeps its state, workers reconnect, and `--force-new-cluster` takes effect only
/// once.
#[tokio::test(flavor = "multi_thread")]
async fn last_survivor_forces_new_cluster() {
    let mut nodes = three_managers();
    let leader = leader_of(&nodes);
    let mut control = nodes[leader].control().await;
    for index in 0..20 {
        try_create_config(&mut control, &format!("kept-{index}"))
            .await
            .expect("create a config");
    }
    let worker = join_worker(&nodes[leader], PROCESS_EXECUTOR);
    create_sleep_service(&nodes[leader], "3");
    let list_tasks = ["service", "ps", "web", "--quiet"];
    let tasks_before = nodes[leader].ctl(&list_tasks);
    // Entries commit without the manager that will survive, so it may lag. Let it catch up.
    wait_acknowledged(&nodes);
    let mut survivor = nodes.remove((leader + 1) % 3);
    // Freeze it first, so that it cannot react to the loss of the others.
    survivor.freeze();
    kill_together(&mut nodes);
    survivor.kill();
    survivor.flags.push("--force-new-cluster".to_string());
    let started = Instant::now();
    survivor.start_and_wait_ready();
    let mut control = survivor.control().await;
    try_create_config(&mut control, "after")
        .await
        .expect("create a config");
    assert_within(started.elapsed(), Duration::from_secs(20));
    let names = config_names(&survivor).await;
    // The 20 configs from before the failure, and "after".
    assert_eq!(names.len(), 21, "{names:?}");
    let status = survivor.ctl_json(&["cluster", "status"]);
    assert_eq!(
        status["members"].as_array().map(Vec::len),
        Some(1),
        "{status}"
    );

    wait_state(&survivor, &id_of(&worker), "READY");
    assert_eq!(
        survivor.ctl(&list_tasks),
        tasks_before,
        "a task was replaced"
    );

    // A newly joined manager remains a member although the flag is still set.
    let joiner = start_joiner(&survivor, "manager", &[]);
    wait_reachable_voters("two managers", &joiner, 2);
    survivor.kill();
    survivor.start_and_wait_ready();
    wait_reachable_voters("still two managers", &survivor, 2);
    // One of the killed managers returns. The recovery removed it, so it must rejoin.
    crate::harness::members::rejoin(&nodes[0], None);
    nodes[0].start_and_wait_for_socket();
    wait_reachable_voters("three managers", &survivor, 3);
    assert_eq!(config_names(&nodes[0]).await.len(), 21);
}

mod counted {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn killed_members_lose_nothing() {
        let mut nodes = three_managers();
        let started = Instant::now();
        let mut writers = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            writers.push(Writer::start(node, &format!("w{index}"), started));
        }
        let mut write_gaps = Vec::new();
        for round in 0..scaled(40) {
            let leader = leader_of(&nodes);
            // Kill the leader in two rounds out of three.
            let victim = match round % 3 {
                2 => (leader + 1) % 3,
                _ => leader,
            };
            let survivor = (victim + 1) % 3;
            let killed_at = Instant::now();
            nodes[victim].kill();
            write_gaps.push(wait_next_write(&writers[survivor], started, killed_at).await);
            nodes[victim].start_and_wait_for_socket();
            wait_for(
                "the restarted manager is reachable",
                TIMEOUT,
                || match nodes
                    .iter()
                    .map(|node| reachable_voters(&status(node)))
                    .collect::<Vec<_>>()
                {
                    counts if counts == [3, 3, 3] => Ok(()),
                    counts => Err(format!("{counts:?}")),
                },
            );
        }
        let mut acknowledged = Vec::new();
        for writer in writers {
            acknowledged.extend(writer.finish().await.0);
        }
        println!(
            "{} writes; next write after each kill: {write_gaps:?}",
            acknowledged.len()
        );
        wait_applied(&nodes);
        for node in &nodes {
            let names = local_config_names(node).await;
            let lost: Vec<&String> = acknowledged
                .iter()
                .filter(|name| !names.contains(*name))
                .collect();
            assert!(lost.is_empty(), "lost: {lost:?}");
        }
        let slowest = write_gaps.iter().max().expect("at least one round");
        assert_within(*slowest, Duration::from_secs(6));
    }
}
