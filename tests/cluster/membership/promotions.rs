//! Concurrent promotions, including unreachable nodes.

use crate::harness::members::{
    create_config, id_of, leader_of, reachable_voters, start_joiner, start_managers, status,
    wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, free_port, wait_for};
use crate::membership::failover::{Writer, wait_next_write};
use std::time::Instant;

fn join_worker(manager: &Swarmd, extra_flags: &[&str]) -> Swarmd {
    start_joiner(manager, "worker", extra_flags)
}

/// Reachable nodes join one at a time. Unreachable ones are reported and never count toward quorum,
/// so writes continue.
#[tokio::test(flavor = "multi_thread")]
async fn unreachable_nodes_do_not_become_voters() {
    let first = Swarmd::start(&[]);
    let reachable_nodes: Vec<Swarmd> = (0..2).map(|_| join_worker(&first, &[])).collect();
    let mut unreachable_nodes: Vec<Swarmd> = (0..2)
        .map(|_| {
            let dead_addr = format!("127.0.0.1:{}", free_port());
            join_worker(&first, &["--advertise-remote-api", &dead_addr])
        })
        .collect();
    let started = Instant::now();
    let writer = Writer::start(&first, "w", started);
    // Promote the unreachable nodes first.
    let ids: Vec<String> = unreachable_nodes
        .iter()
        .chain(&reachable_nodes)
        .map(id_of)
        .collect();
    let mut promote = vec!["node", "promote"];
    promote.extend(ids.iter().map(String::as_str));
    first.ctl(&promote);
    let mut voters = vec![first];
    voters.extend(reachable_nodes);
    wait_converged(&voters);
    for node in &mut unreachable_nodes {
        node.wait_line("could not connect to prospective new cluster member");
    }
    let (written, failures) = writer.finish().await;
    assert!(failures.is_empty(), "{failures:?}");
    println!("{} writes in {:?}", written.len(), started.elapsed());
    let members = status(&voters[0])["members"].as_array().map(Vec::len);
    assert_eq!(members, Some(3));
    // The node list shows the two pending promotions as "Unknown".
    wait_for("two promotions are pending", TIMEOUT, || {
        let listing = voters[0].ctl(&["node", "ls"]);
        match listing.matches("Unknown").count() {
            2 => Ok(()),
            _ => Err(listing),
        }
    });
    // A single manager still accepts writes while the promotions of unreachable nodes are pending.
    for node in &voters[1..] {
        let id = id_of(node);
        voters[0].ctl(&["node", "demote", "--wait", &id]);
    }
    wait_for("one member is left", TIMEOUT, || {
        match status(&voters[0])["members"].as_array().map(Vec::len) {
            Some(1) => Ok(()),
            count => Err(format!("{count:?}")),
        }
    });
    let started = Instant::now();
    let writer = Writer::start(&voters[0], "alone", started);
    wait_next_write(&writer, started, started).await;
    let (written, failures) = writer.finish().await;
    assert!(!written.is_empty() && failures.is_empty(), "{failures:?}");
}

/// Workers do not serve metrics, so the port conflict appears only on promotion.
#[tokio::test(flavor = "multi_thread")]
async fn metrics_port_conflict_does_not_stop_a_promotion() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let metrics_addr = listener.local_addr().unwrap().to_string();
    let first = Swarmd::start(&[]);
    let mut second = join_worker(&first, &["--listen-metrics", &metrics_addr]);
    first.ctl(&["node", "promote", &id_of(&second)]);
    second.wait_line("cannot bind monitoring port");

    let nodes = [first, second];
    wait_converged(&nodes);
    create_config(&nodes[0], "meanwhile").await;
}

/// The returning member's raft log lacks the entry that added the current leader.
#[tokio::test(flavor = "multi_thread")]
async fn returning_member_finds_leader_that_joined_meanwhile() {
    let mut nodes = start_managers(3);
    let mut returning_member = nodes.pop().expect("there are three managers");
    returning_member.kill();
    let joiner = start_joiner(&nodes[0], "manager", &[]);
    nodes.push(joiner);
    // Stop each leader gracefully until the new member, `nodes[2]`, leads.
    for _ in 0..50 {
        let leader = leader_of(&nodes);
        if leader == 2 {
            break;
        }
        nodes[leader].stop();
        nodes[leader].start_and_wait_for_socket();
        wait_for("all three are up", TIMEOUT, || {
            let voter_counts = nodes.iter().map(|node| reachable_voters(&status(node)));
            match voter_counts.min() {
                Some(3) => Ok(()),
                count => Err(format!("{count:?}")),
            }
        });
    }
    assert_eq!(status(&nodes[2])["isLeader"], true);
    create_config(&nodes[2], "meanwhile").await;
    returning_member.start_and_wait_for_socket();
    nodes.push(returning_member);
    wait_converged(&nodes);
    wait_for("the returning member has caught up", TIMEOUT, || {
        let applied = |node: &Swarmd| status(node)["appliedIndex"].as_u64();
        if applied(&nodes[3]) == applied(&nodes[2]) {
            Ok(())
        } else {
            Err(status(&nodes[3]).to_string())
        }
    });
    // This shows that the leader was not in its member list.
    nodes[3].wait_logged("unlisted peer");
}
