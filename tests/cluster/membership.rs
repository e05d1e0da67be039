//! Membership changes: concurrent promotions, wiped and rolled-back disks, and agreement between
//! Raft and node objects.

use super::failover::Writer;
use crate::harness::members::{
    IDLE, config_count, create, group, id_of, raft_ids, rearm, status, wait_applied, wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, assert_within, scaled, short_or_full, wait_for};
use rand::Rng as _;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};
use swarm_manager::api::types::{Annotations, ConfigSpec, CreateConfigRequest};

/// Join deadlines for one member and for four.
const JOIN_WITHIN: Duration = Duration::from_secs(30);
const JOIN_FOUR_WITHIN: Duration = Duration::from_secs(60);

fn join(manager: &Swarmd, role: &str) -> Swarmd {
    let (address, token) = (manager.remote(), manager.token(role));
    let mut flags = vec!["--join-addr", &address, "--join-token", &token];
    flags.extend_from_slice(IDLE);
    let mut node = Swarmd::start(&flags);
    // Later starts must find the cluster without join flags.
    node.extra.drain(..4);
    node
}

/// Runs a `swarmctl` query, which may fail while there is no leader.
fn query(by: &Swarmd, args: &[&str]) -> Result<Value, String> {
    let output = by.ctl_output(&[&["--format", "json"], args].concat());
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    serde_json::from_slice(&output.stdout).map_err(|_| error)
}

/// Waits until both Raft and the node objects list exactly these members, and the leader reaches
/// all of them, which a removal requires.
fn wait_members(by: &Swarmd, expected: &BTreeSet<String>) {
    wait_for("one truth about members", SOON, || {
        let members: BTreeSet<String> = raft_ids(by).into_keys().collect();
        let mut managers = BTreeSet::new();
        for node in query(by, &["node", "ls"])?.as_array().into_iter().flatten() {
            let id = node["id"].as_str().unwrap_or_default();
            let record = query(by, &["node", "inspect", "--raw", id])?;
            let is_manager = record["role"] == "MANAGER";
            let status = if is_manager { "REACHABLE" } else { "" };
            let is_desired = record["spec"]["desiredRole"] == "MANAGER";
            if node["manager_status"] != status || is_manager != is_desired {
                return Err(format!("{node}: {record}"));
            }
            if is_manager {
                managers.insert(id.to_owned());
            }
        }
        if members == *expected && managers == *expected {
            Ok(())
        } else {
            Err(format!(
                "members {members:?}, managers {managers:?}, expected {expected:?}"
            ))
        }
    });
}

// Executor failures are detected before the manager counts toward quorum.
#[test]
fn manager_with_broken_executor_does_not_join() {
    let first = Swarmd::start(IDLE);
    let (address, token) = (first.remote(), first.token("manager"));
    let mut node = Swarmd::prepare(&["--join-addr", &address, "--join-token", &token]);
    let worker = node.state_dir().join("worker");
    std::fs::create_dir_all(&worker).expect("a directory");
    // A file blocks the run directory.
    std::fs::write(worker.join("run"), "").expect("a file");
    node.spawn();
    assert!(!node.wait_ready_or_exit());
    assert!(!node.wait_exit().success());
    let output = node.drain().join("\n");
    assert!(
        output.contains("cannot create the task executor"),
        "{output}"
    );
    assert_eq!(raft_ids(&first).len(), 1);
}

#[test]
fn node_objects_converge_with_raft_membership() {
    let mut nodes = group(3);
    for _ in 0..2 {
        let worker = join(&nodes[0], "worker");
        nodes.push(worker);
    }
    let ids: Vec<String> = nodes.iter().map(id_of).collect();
    let mut members: BTreeSet<String> = ids[..3].iter().cloned().collect();
    for _ in 0..scaled(60) {
        let (at, dice) = {
            let mut rng = rand::rng();
            (rng.random_range(0..nodes.len()), rng.random_range(0..4))
        };
        // Use another manager, because a demoted one cannot respond.
        let mut others = ids.iter().enumerate();
        let (by, _) = others
            .rfind(|(other, id)| *other != at && members.contains(*id))
            .expect("another manager");
        let is_member = members.contains(&ids[at]);
        let what = match (dice, is_member) {
            (0, _) => {
                nodes[at].kill();
                nodes[at].restart();
                "killed"
            }
            // With two members, wiping one would lose quorum.
            (1, true) if members.len() > 2 => {
                nodes[at].stop();
                rearm(&nodes[at], "rejoin");
                nodes[at].extra.push("--rejoin".to_owned());
                nodes[at].restart_manager();
                nodes[at].extra.pop();
                "rejoined"
            }
            (_, true) if members.len() > 2 => {
                nodes[by].ctl(&["node", "demote", "--wait", &ids[at]]);
                members.remove(&ids[at]);
                "demoted"
            }
            (_, false) => {
                nodes[by].ctl(&["node", "promote", "--wait", &ids[at]]);
                members.insert(ids[at].clone());
                "promoted"
            }
            _ => continue,
        };
        println!("{at} was {what}");
        wait_members(&nodes[by], &members);
    }
}

/// Creates enough data that a new member has to catch up.
async fn fill(node: &Swarmd, objects: usize) {
    let mut control = node.control().await;
    for at in 0..objects {
        let spec = ConfigSpec {
            annotations: Some(Annotations {
                name: format!("filler-{at}"),
                ..Default::default()
            }),
            data: vec![1; 500_000],
            ..Default::default()
        };
        let request = CreateConfigRequest { spec: Some(spec) };
        control.create_config(request).await.expect("a config");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn four_workers_are_promoted_at_once() {
    let first = Swarmd::start(IDLE);
    fill(&first, scaled(100)).await;
    let mut nodes = vec![first];
    for _ in 0..4 {
        let worker = join(&nodes[0], "worker");
        nodes.push(worker);
    }
    let ids: Vec<String> = nodes.iter().map(id_of).collect();
    let mut change = vec!["node", "promote", "--wait"];
    change.extend(ids[1..].iter().map(String::as_str));
    for round in 0..scaled(20) {
        let begin = Instant::now();
        change[1] = "promote";
        nodes[0].ctl(&change);
        wait_converged(&nodes);
        println!("promoted after {:?}", begin.elapsed());
        assert_within(begin.elapsed(), JOIN_FOUR_WITHIN);
        create(&nodes[4], &format!("through-the-last-{round}")).await;
        change[1] = "demote";
        nodes[0].ctl(&change);
        wait_members(&nodes[0], &ids[..1].iter().cloned().collect());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wiped_managers_rejoin_under_load() {
    let mut nodes = group(3);
    let begin = Instant::now();
    let writer = Writer::start(&nodes[0], "w", begin);
    let mut slowest = Duration::ZERO;
    for _ in 0..short_or_full(2, 50) {
        let leaving = nodes.pop().expect("a manager");
        let id = id_of(&leaving);
        nodes[0].ctl(&["node", "demote", "--wait", &id]);
        nodes[0].ctl(&["node", "rm", "--force", &id]);
        drop(leaving);
        let begin = Instant::now();
        let joined = join(&nodes[1], "manager");
        nodes.push(joined);
        wait_converged(&nodes);
        slowest = slowest.max(begin.elapsed());
    }
    let (done, failures) = writer.end().await;
    println!("{} writes; slowest join {slowest:?}", done.len());
    assert!(failures.is_empty(), "{failures:?}");
    assert_within(slowest, JOIN_WITHIN);
    wait_applied(&nodes);
    assert_eq!(config_count(&nodes[2]).await, done.len());
}

// The disk is rolled back to before a demotion and promotion. The manager learns that its Raft ID
// was removed and rejoins, without causing an election or a stall.
#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_disk_causes_no_disruption() {
    let mut nodes = group(3);
    create(&nodes[0], "kept").await;
    let id = id_of(&nodes[2]);
    let old_raft_id = raft_ids(&nodes[0])[&id].clone();
    nodes[2].stop();
    let snapshot = nodes[2].dir.path().join("snapshot");
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
        assert!(copied.expect("cp runs").success());
    };
    copy(&nodes[2].state_dir(), &snapshot);
    nodes[2].restart_manager();
    wait_converged(&nodes);
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    nodes[0].ctl(&["node", "promote", "--wait", &id]);
    wait_converged(&nodes);
    let raft_id = raft_ids(&nodes[0])[&id].clone();
    assert_ne!(raft_id, old_raft_id);
    create(&nodes[0], "later").await;

    nodes[2].kill();
    std::fs::remove_dir_all(nodes[2].state_dir()).expect("a directory");
    copy(&snapshot, &nodes[2].state_dir());
    let before = status(&nodes[0])["term"].clone();
    let begin = Instant::now();
    let writer = Writer::start(&nodes[0], "w", begin);
    nodes[2].spawn();
    // Until then, it considers itself a member.
    nodes[2].wait_line("state quarantined");
    wait_for("it is another member", SOON, || {
        match raft_ids(&nodes[0]).get(&id) {
            Some(now) if *now != raft_id => Ok(()),
            now => Err(format!("{now:?}")),
        }
    });
    wait_converged(&nodes);
    let (done, failures) = writer.end().await;
    assert!(!done.is_empty() && failures.is_empty(), "{failures:?}");
    assert_eq!(status(&nodes[0])["term"], before, "an election");
    let after = raft_ids(&nodes[0])[&id].clone();
    assert!(after != old_raft_id, "a removed raft ID was reused");
    wait_applied(&nodes);
    assert_eq!(config_count(&nodes[2]).await, done.len() + 2);
}

#[test]
fn join_and_recovery_never_bootstrap_a_cluster() {
    let dead_addr = format!("127.0.0.1:{}", crate::harness::free_port());
    let first = Swarmd::start(IDLE);
    let token = first.token("manager");
    let joining = ["--join-addr", &dead_addr, "--join-token", &token];
    for flags in [&joining[..], &["--force-new-cluster"]] {
        let mut node = Swarmd::prepare(IDLE);
        node.extra
            .extend(flags.iter().map(|flag| (*flag).to_owned()));
        node.spawn();
        assert!(!node.wait_ready_or_exit(), "{flags:?} founded a cluster");
        assert!(!node.wait_exit().success());
        let output = node.drain().join("\n");
        let reason = ["cannot connect", "nothing to recover"];
        assert!(
            reason.iter().any(|reason| output.contains(reason)),
            "{output}"
        );
        assert!(!node.state_dir().join("raft/MARK").exists(), "{flags:?}");
    }
}
