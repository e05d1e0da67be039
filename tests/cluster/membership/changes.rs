//! Membership changes: concurrent promotions, replaced managers, rolled-back disks, and agreement
//! between Raft and node objects.

use crate::harness::members::{
    config_count, config_spec, create_config, id_of, raft_ids, rejoin, start_joiner,
    start_managers, status, wait_applied, wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, scaled, short_or_full, wait_for};
use crate::membership::failover::Writer;
use rand::RngExt as _;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};
use swarm_manager::api::types::CreateConfigRequest;

/// The time limit for one manager to join.
const JOIN_ONE_WITHIN: Duration = Duration::from_secs(30);
/// The time limit for four managers to join at once.
const JOIN_FOUR_WITHIN: Duration = Duration::from_secs(60);

fn join(manager: &Swarmd, role: &str) -> Swarmd {
    let mut node = start_joiner(manager, role, &[]);
    // Later starts must find the cluster without join flags.
    node.remove_join_flags();
    node
}

/// Runs a `swarmctl` query, which may fail while there is no leader.
fn query(manager: &Swarmd, args: &[&str]) -> Result<Value, String> {
    let output = manager.ctl_output(&[&["--format", "json"], args].concat());
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    serde_json::from_slice(&output.stdout).map_err(|_| error)
}

/// Waits until both Raft and the node objects list exactly these members, and all are reachable.
/// An unreachable member could make the quorum check refuse the next demotion.
fn wait_members(manager: &Swarmd, expected: &BTreeSet<String>) {
    wait_for("raft and the node objects agree", TIMEOUT, || {
        let members: BTreeSet<String> = raft_ids(manager).into_keys().collect();
        let mut managers = BTreeSet::new();
        for node in query(manager, &["node", "ls"])?
            .as_array()
            .into_iter()
            .flatten()
        {
            let id = node["id"].as_str().unwrap_or_default();
            let record = query(manager, &["node", "inspect", "--raw", id])?;
            let is_manager = record["role"] == "MANAGER";
            let expected_status = if is_manager { "REACHABLE" } else { "" };
            let should_be_manager = record["spec"]["desiredRole"] == "MANAGER";
            if node["manager_status"] != expected_status || is_manager != should_be_manager {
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

/// Creates enough data that a new member has to catch up.
async fn create_large_configs(node: &Swarmd, count: usize) {
    let mut control = node.control().await;
    for index in 0..count {
        let spec = config_spec(&format!("filler-{index}"), vec![1; 500_000]);
        let request = CreateConfigRequest { spec: Some(spec) };
        control
            .create_config(request)
            .await
            .expect("create a config");
    }
}

/// The disk is rolled back to before a demotion and promotion. The manager learns that its Raft ID
/// was removed and rejoins, without causing an election or a stall.
#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_disk_causes_no_disruption() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    let id = id_of(&nodes[2]);
    let old_raft_id = raft_ids(&nodes[0])[&id].clone();
    nodes[2].stop();
    let disk_copy = nodes[2].dir.path().join("snapshot");
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
        assert!(status.expect("cp runs").success());
    };
    copy(&nodes[2].state_dir(), &disk_copy);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    nodes[0].ctl(&["node", "promote", "--wait", &id]);
    wait_converged(&nodes);
    let raft_id = raft_ids(&nodes[0])[&id].clone();
    assert_ne!(raft_id, old_raft_id);
    create_config(&nodes[0], "later").await;

    nodes[2].kill();
    std::fs::remove_dir_all(nodes[2].state_dir()).expect("remove the state directory");
    copy(&disk_copy, &nodes[2].state_dir());
    let term_before = status(&nodes[0])["term"].clone();
    let started = Instant::now();
    let writer = Writer::start(&nodes[0], "w", started);
    nodes[2].spawn();
    // The node considers itself a member until it moves its old state into quarantine.
    nodes[2].wait_line("state quarantined");
    wait_for("the node has a new raft ID", TIMEOUT, || {
        match raft_ids(&nodes[0]).get(&id) {
            Some(current) if *current != raft_id => Ok(()),
            current => Err(format!("{current:?}")),
        }
    });
    wait_converged(&nodes);
    let (written, failures) = writer.finish().await;
    assert!(!written.is_empty() && failures.is_empty(), "{failures:?}");
    assert_eq!(
        status(&nodes[0])["term"],
        term_before,
        "unexpected election"
    );
    let final_raft_id = raft_ids(&nodes[0])[&id].clone();
    assert!(final_raft_id != old_raft_id, "a removed raft ID was reused");
    wait_applied(&nodes);
    // The two extra configs are "kept" and "later".
    assert_eq!(config_count(&nodes[2]).await, written.len() + 2);
}

#[test]
fn failed_join_and_recovery_never_bootstrap_a_cluster() {
    let dead_addr = format!("127.0.0.1:{}", crate::harness::free_port());
    let first = Swarmd::start(&[]);
    let token = first.token("manager");
    let join_flags = ["--join-addr", &dead_addr, "--join-token", &token];
    for flags in [&join_flags[..], &["--force-new-cluster"]] {
        let mut node = Swarmd::prepare(&[]);
        node.flags
            .extend(flags.iter().map(|flag| (*flag).to_owned()));
        node.spawn();
        assert!(!node.wait_ready_or_exit(), "{flags:?} created a cluster");
        assert!(!node.wait_exit().success());
        let output = node.read_log().join("\n");
        let reasons = ["cannot connect", "nothing to recover"];
        assert!(
            reasons.iter().any(|reason| output.contains(reason)),
            "{output}"
        );
        assert!(!node.state_dir().join("raft/MARK").exists(), "{flags:?}");
    }
}

mod counted {
    use super::*;

    #[test]
    fn node_objects_converge_with_raft_membership() {
        let mut nodes = start_managers(3);
        for _ in 0..2 {
            let worker = join(&nodes[0], "worker");
            nodes.push(worker);
        }
        let ids: Vec<String> = nodes.iter().map(id_of).collect();
        let mut members: BTreeSet<String> = ids[..3].iter().cloned().collect();
        for _ in 0..scaled(60) {
            let (index, action_choice) = {
                let mut rng = rand::rng();
                (rng.random_range(0..nodes.len()), rng.random_range(0..4))
            };
            // Send commands through another manager, because a demoted one cannot respond.
            let mut others = ids.iter().enumerate();
            let (client_index, _) = others
                .rfind(|(other, id)| *other != index && members.contains(*id))
                .expect("at least two managers remain");
            let is_member = members.contains(&ids[index]);
            let action = match (action_choice, is_member) {
                (0, _) => {
                    nodes[index].kill();
                    nodes[index].start_and_wait_ready();
                    "killed"
                }
                // With two members, discarding the raft data of one would lose quorum.
                (1, true) if members.len() > 2 => {
                    nodes[index].stop();
                    rejoin(&nodes[index], None);
                    nodes[index].start_and_wait_for_socket();
                    "rejoined"
                }
                (_, true) if members.len() > 2 => {
                    nodes[client_index].ctl(&["node", "demote", "--wait", &ids[index]]);
                    members.remove(&ids[index]);
                    "demoted"
                }
                (_, false) => {
                    nodes[client_index].ctl(&["node", "promote", "--wait", &ids[index]]);
                    members.insert(ids[index].clone());
                    "promoted"
                }
                _ => continue,
            };
            println!("{index} was {action}");
            wait_members(&nodes[client_index], &members);
        }
    }
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn four_workers_are_promoted_at_once() {
            let first = Swarmd::start(&[]);
            create_large_configs(&first, scaled(100)).await;
            let mut nodes = vec![first];
            for _ in 0..4 {
                let worker = join(&nodes[0], "worker");
                nodes.push(worker);
            }
            let ids: Vec<String> = nodes.iter().map(id_of).collect();
            let mut command = vec!["node", "promote", "--wait"];
            command.extend(ids[1..].iter().map(String::as_str));
            for round in 0..scaled(20) {
                let started = Instant::now();
                command[1] = "promote";
                nodes[0].ctl(&command);
                wait_converged(&nodes);
                println!("promoted after {:?}", started.elapsed());
                assert_within(started.elapsed(), JOIN_FOUR_WITHIN);
                create_config(&nodes[4], &format!("through-the-last-{round}")).await;
                command[1] = "demote";
                nodes[0].ctl(&command);
                wait_members(&nodes[0], &ids[..1].iter().cloned().collect());
            }
        }

        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn managers_are_replaced_under_load() {
            let mut nodes = start_managers(3);
            let started = Instant::now();
            let writer = Writer::start(&nodes[0], "w", started);
            let mut slowest = Duration::ZERO;
            for _ in 0..short_or_full(2, 50) {
                let leaving = nodes.pop().expect("three managers are running");
                let id = id_of(&leaving);
                nodes[0].ctl(&["node", "demote", "--wait", &id]);
                nodes[0].ctl(&["node", "rm", "--force", &id]);
                drop(leaving);
                let started = Instant::now();
                let new_manager = join(&nodes[1], "manager");
                nodes.push(new_manager);
                wait_converged(&nodes);
                slowest = slowest.max(started.elapsed());
            }
            let (written, failures) = writer.finish().await;
            println!("{} writes; slowest join {slowest:?}", written.len());
            assert!(failures.is_empty(), "{failures:?}");
            assert_within(slowest, JOIN_ONE_WITHIN);
            wait_applied(&nodes);
            assert_eq!(config_count(&nodes[2]).await, written.len());
        }
    }
}
