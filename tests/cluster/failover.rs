//! Killing, freezing or stopping managers under load loses no acknowledged write, and the cluster
//! recovers.

use super::nodes::{create_sleep_service, join, wait_state};
use crate::harness::members::{id_of, kill_together, leader_of, wait_acknowledged, wait_converged};
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, assert_within, eventually, pace_writer, scaled, wait_for};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{Annotations, ConfigSpec, CreateConfigRequest, ListConfigsRequest};
use tonic::transport::Channel;

const IDLE: &[&str] = &["--executor", "none"];

fn three_managers() -> Vec<Swarmd> {
    let first = Swarmd::start(IDLE);
    let token = first.token("manager");
    let address = first.remote();
    let mut nodes = vec![first];
    for _ in 0..2 {
        let mut flags = vec!["--join-addr", &address, "--join-token", &token];
        flags.extend_from_slice(IDLE);
        nodes.push(Swarmd::start(&flags));
    }
    wait_converged(&nodes);
    nodes
}

fn reachable(node: &Swarmd) -> usize {
    let output = node.ctl_output(&["--format", "json", "cluster", "status"]);
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let up = members
        .iter()
        .filter(|member| member["reachable"] == true && member["learner"] != true);
    up.count()
}

pub async fn create(control: &mut ControlClient<Channel>, name: &str) -> Result<(), tonic::Status> {
    let spec = ConfigSpec {
        annotations: Some(Annotations {
            name: name.to_owned(),
            ..Default::default()
        }),
        data: vec![1; 64],
        ..Default::default()
    };
    let mut request = tonic::Request::new(CreateConfigRequest { spec: Some(spec) });
    request.set_timeout(Duration::from_secs(10));
    control.create_config(request).await.map(drop)
}

pub async fn names(node: &Swarmd) -> BTreeSet<String> {
    let response = eventually("list configs", || async {
        let response = node
            .control()
            .await
            .list_configs(ListConfigsRequest::default())
            .await;
        response.map_err(|status| status.to_string())
    });
    let configs = response.await.into_inner().configs;
    let name = |spec: ConfigSpec| spec.annotations.unwrap_or_default().name;
    configs
        .into_iter()
        .map(|config| name(config.spec.unwrap_or_default()))
        .collect()
}

/// Writes through one control socket, reconnecting as needed.
pub struct Writer {
    stop: Arc<AtomicBool>,
    acknowledged: tokio::task::JoinHandle<(Vec<String>, Vec<String>)>,
    /// Time of the last acknowledgement, in milliseconds since the start.
    last_ms: Arc<AtomicU64>,
}

impl Writer {
    pub fn start(node: &Swarmd, label: &str, begin: Instant) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let last_ms = Arc::new(AtomicU64::new(0));
        let (socket, label) = (node.socket(), label.to_owned());
        let (ending, last) = (stop.clone(), last_ms.clone());
        let acknowledged = tokio::spawn(async move {
            let mut done = Vec::new();
            let (mut number, mut failures) = (0, Vec::new());
            while !ending.load(Ordering::Relaxed) {
                let Ok(channel) = swarm_manager::cli::connect::control_socket(&socket).await else {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    continue;
                };
                let mut control = ControlClient::new(channel);
                while !ending.load(Ordering::Relaxed) {
                    number += 1;
                    let name = format!("{label}-{number}");
                    match create(&mut control, &name).await {
                        Ok(()) => {
                            done.push(name);
                            let now = begin.elapsed().as_millis() as u64;
                            last.store(now, Ordering::Relaxed);
                            pace_writer(1).await;
                        }
                        Err(status) => {
                            failures.push(status.to_string());
                            break;
                        }
                    }
                }
            }
            (done, failures)
        });
        Writer {
            stop,
            acknowledged,
            last_ms,
        }
    }

    pub async fn end(self) -> (Vec<String>, Vec<String>) {
        self.stop.store(true, Ordering::Relaxed);
        self.acknowledged.await.expect("a writer")
    }
}

/// Waits for a write acknowledged after `since`, and returns the delay.
pub async fn next_write(writer: &Writer, begin: Instant, since: Instant) -> Duration {
    let since_ms = since.duration_since(begin).as_millis() as u64;
    loop {
        let last = writer.last_ms.load(Ordering::Relaxed);
        if last > since_ms {
            return Duration::from_millis(last - since_ms);
        }
        assert!(
            since.elapsed() < SOON,
            "no write after {:?}",
            since.elapsed()
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_members_lose_nothing() {
    let mut nodes = three_managers();
    let begin = Instant::now();
    let mut writers = Vec::new();
    for (at, node) in nodes.iter().enumerate() {
        writers.push(Writer::start(node, &format!("w{at}"), begin));
    }
    let mut waits = Vec::new();
    for round in 0..scaled(40) {
        let leader = leader_of(&nodes);
        // Kill the leader in two rounds out of three.
        let victim = match round % 3 {
            2 => (leader + 1) % 3,
            _ => leader,
        };
        let witness = (victim + 1) % 3;
        let killed = Instant::now();
        nodes[victim].kill();
        waits.push(next_write(&writers[witness], begin, killed).await);
        nodes[victim].restart_manager();
        wait_for("it is a member again", SOON, || {
            match nodes.iter().map(reachable).collect::<Vec<_>>() {
                up if up == [3, 3, 3] => Ok(()),
                up => Err(format!("{up:?}")),
            }
        });
    }
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.extend(writer.end().await.0);
    }
    println!(
        "{} writes; next write after each kill: {waits:?}",
        acknowledged.len()
    );
    for node in &nodes {
        let found = names(node).await;
        let lost: Vec<&String> = acknowledged
            .iter()
            .filter(|name| !found.contains(*name))
            .collect();
        assert!(lost.is_empty(), "lost: {lost:?}");
    }
    let slowest = waits.iter().max().expect("a round");
    assert_within(*slowest, Duration::from_secs(6));
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_leader_shutdown_fails_no_write() {
    let mut nodes = three_managers();
    let leader = leader_of(&nodes);
    let begin = Instant::now();
    let others: Vec<Writer> = (0..3)
        .filter(|at| *at != leader)
        .map(|at| Writer::start(&nodes[at], &format!("w{at}"), begin))
        .collect();
    next_write(&others[0], begin, begin).await;
    let (status, took) = nodes[leader].stop();
    assert!(status.success(), "{status}");
    assert_within(took, Duration::from_secs(10));
    let stopped = Instant::now();
    for writer in &others {
        next_write(writer, begin, stopped).await;
    }
    for writer in others {
        let (done, failures) = writer.end().await;
        assert!(!done.is_empty());
        assert!(failures.is_empty(), "{failures:?}");
    }
}

// Requests fail immediately.
#[test]
fn quorum_loss_error_lists_missing_members() {
    let mut nodes = three_managers();
    let survivor = nodes.remove(0);
    let gone: Vec<String> = nodes.iter().map(Swarmd::remote).collect();
    nodes[0].kill();
    wait_for("its end is noticed", SOON, || match reachable(&nodes[1]) {
        2 => Ok(()),
        up => Err(up.to_string()),
    });
    // Stopping this manager loses quorum, so it logs a warning first.
    nodes[1].stop();
    let printed = nodes[1].drain().join("\n");
    assert!(
        printed.contains("3 managers, 1 reachable, 2 needed"),
        "{printed}"
    );
    let mut text = String::new();
    wait_for("the loss is noticed", SOON, || {
        let begin = Instant::now();
        let output = survivor.ctl_output(&["node", "ls"]);
        assert_within(begin.elapsed(), Duration::from_secs(8));
        text = String::from_utf8_lossy(&output.stderr).into_owned();
        // The loss of the leader may be detected before the last peer is marked unreachable.
        let report = [
            "does not have a leader",
            "1 of 3 managers reachable, 2 needed",
        ];
        if !report.iter().all(|part| text.contains(part)) {
            Err(text.clone())
        } else if output.status.code() == Some(3) {
            Ok(())
        } else {
            Err(output.status.to_string())
        }
    });
    for address in gone {
        assert!(text.contains(&address), "{text}");
    }
    assert!(text.contains("--force-new-cluster"), "{text}");
    // Stale reads still work.
    assert!(survivor.ctl(&["node", "ls", "--stale"]).contains("Ready"));
    assert!(
        survivor
            .ctl(&["cluster", "status"])
            .contains("must come back")
    );
    for node in &mut nodes {
        node.restart_manager();
    }
    wait_for("the group has converged again", SOON, || {
        match reachable(&survivor) {
            3 => Ok(()),
            up => Err(up.to_string()),
        }
    });
}

// The survivor keeps its state, workers reconnect, and the flag takes effect only once.
#[tokio::test(flavor = "multi_thread")]
async fn last_survivor_forces_new_cluster() {
    let mut nodes = three_managers();
    let leader = leader_of(&nodes);
    let mut control = nodes[leader].control().await;
    for at in 0..20 {
        create(&mut control, &format!("kept-{at}"))
            .await
            .expect("a write");
    }
    let worker = join(&nodes[leader], &[]);
    create_sleep_service(&nodes[leader], "3");
    let tasks = ["service", "ps", "web", "--quiet"];
    let before = nodes[leader].ctl(&tasks);
    // The other two form a quorum, so the survivor may lag.
    wait_acknowledged(&nodes);
    let mut survivor = nodes.remove((leader + 1) % 3);
    survivor.freeze();
    kill_together(&mut nodes);
    survivor.kill();
    survivor.extra.push("--force-new-cluster".to_string());
    let begin = Instant::now();
    survivor.restart();
    let mut control = survivor.control().await;
    create(&mut control, "after").await.expect("a write");
    assert_within(begin.elapsed(), Duration::from_secs(20));
    let found = names(&survivor).await;
    assert_eq!(found.len(), 21, "{found:?}");
    let status = survivor.ctl_json(&["cluster", "status"]);
    assert_eq!(
        status["members"].as_array().map(Vec::len),
        Some(1),
        "{status}"
    );

    wait_state(&survivor, &id_of(&worker), "READY");
    assert_eq!(survivor.ctl(&tasks), before, "a task was replaced");

    // A newly joined manager remains a member although the flag is still set.
    let (address, token) = (survivor.remote(), survivor.token("manager"));
    let mut flags = vec!["--join-addr", &address, "--join-token", &token];
    flags.extend_from_slice(IDLE);
    let fresh = Swarmd::start(&flags);
    wait_for("two managers", SOON, || match reachable(&fresh) {
        2 => Ok(()),
        up => Err(up.to_string()),
    });
    survivor.kill();
    survivor.restart();
    wait_for("still two managers", SOON, || match reachable(&survivor) {
        2 => Ok(()),
        up => Err(up.to_string()),
    });
    // A lost manager returns. It was removed, so it rejoins as if its disk were empty.
    nodes[0].restart_manager();
    wait_for("three managers", SOON, || match reachable(&survivor) {
        3 => Ok(()),
        up => Err(up.to_string()),
    });
    assert_eq!(names(&nodes[0]).await.len(), 21);
}
