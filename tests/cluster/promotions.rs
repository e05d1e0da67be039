//! Promotions of several nodes at once, some of which nobody can reach.

use crate::failover::{Writer, next_write};
use crate::harness::members::{IDLE, create, group, id_of, status, wait_whole};
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, free_port, wait_for};
use std::time::Instant;

fn worker(manager: &Swarmd, more: &[&str]) -> Swarmd {
    let (address, token) = (manager.remote(), manager.token("worker"));
    let mut flags = vec!["--join-addr", &address, "--join-token", &token];
    flags.extend_from_slice(IDLE);
    flags.extend_from_slice(more);
    Swarmd::start(&flags)
}

// Whoever can be reached becomes a manager, one after the other; the others stay out, which is told, and
// cost nobody the quorum. Writes never stop.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_cannot_be_reached_stay_out() {
    let first = Swarmd::start(IDLE);
    let reachable: Vec<Swarmd> = (0..2).map(|_| worker(&first, &[])).collect();
    let mut blocked: Vec<Swarmd> = (0..2)
        .map(|_| {
            let nobody = format!("127.0.0.1:{}", free_port());
            worker(&first, &["--advertise-remote-api", &nobody])
        })
        .collect();
    let begin = Instant::now();
    let writer = Writer::start(&first, "w", begin);
    // Those that cannot be reached first.
    let ids: Vec<String> = blocked.iter().chain(&reachable).map(id_of).collect();
    let mut promote = vec!["node", "promote"];
    promote.extend(ids.iter().map(String::as_str));
    first.ctl(&promote);
    let mut voters = vec![first];
    voters.extend(reachable);
    wait_whole(&voters);
    for node in &mut blocked {
        node.wait_line("could not connect to prospective new cluster member");
    }
    let (done, failures) = writer.end().await;
    assert!(failures.is_empty(), "{failures:?}");
    println!("{} writes in {:?}", done.len(), begin.elapsed());
    let members = status(&voters[0])["members"].as_array().map(Vec::len);
    assert_eq!(members, Some(3));
    // The leader's operator can see who is waited for.
    let listed = voters[0].ctl(&["node", "ls"]);
    assert_eq!(listed.matches("UNKNOWN").count(), 2, "{listed}");
    // Alone again, with one that cannot be reached: still writable.
    for node in &voters[1..] {
        let id = id_of(node);
        voters[0].ctl(&["node", "demote", "--wait", &id]);
    }
    wait_for(
        "one member is left",
        SOON,
        || match status(&voters[0])["members"].as_array().map(Vec::len) {
            Some(1) => Ok(()),
            count => Err(format!("{count:?}")),
        },
    );
    let begin = Instant::now();
    let writer = Writer::start(&voters[0], "alone", begin);
    next_write(&writer, begin, begin).await;
    let (done, failures) = writer.end().await;
    assert!(!done.is_empty() && failures.is_empty(), "{failures:?}");
}

// A worker has no metrics page, so only its promotion finds out that somebody else has the port.
#[tokio::test(flavor = "multi_thread")]
async fn a_taken_metrics_port_costs_nobody_the_quorum() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let page = taken.local_addr().unwrap().to_string();
    let first = Swarmd::start(IDLE);
    let mut second = worker(&first, &["--listen-metrics", &page]);
    first.ctl(&["node", "promote", &id_of(&second)]);
    second.wait_line("for metrics");
    create(&first, "meanwhile").await;
    assert_eq!(
        status(&first)["members"].as_array().map(Vec::len),
        Some(1),
        "it was let in"
    );
    drop(taken);
    wait_whole(&[first, second]);
}

// A member that was away hears from a leader that came meanwhile, whom it has not read of.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_came_while_a_member_was_away_is_found() {
    let mut nodes = group(3);
    let mut away = nodes.pop().expect("a member");
    away.kill();
    let newcomer = {
        let (address, token) = (nodes[0].remote(), nodes[0].token("manager"));
        let mut flags = vec!["--join-addr", &address, "--join-token", &token];
        flags.extend_from_slice(IDLE);
        Swarmd::start(&flags)
    };
    nodes.push(newcomer);
    // Whoever leads stops in order, until the newcomer does.
    for _ in 0..20 {
        if status(&nodes[2])["isLeader"] == true {
            break;
        }
        let leads = |node: &&mut Swarmd| status(node)["isLeader"] == true;
        if let Some(leader) = nodes.iter_mut().find(leads) {
            leader.stop();
            leader.revive();
        }
        wait_for("all three are up", SOON, || {
            let up = nodes.iter().map(|node| {
                let members = status(node)["members"]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                members
                    .iter()
                    .filter(|m| m["reachable"] == true && m["learner"] != true)
                    .count()
            });
            match up.min() {
                Some(3) => Ok(()),
                up => Err(format!("{up:?}")),
            }
        });
    }
    assert_eq!(status(&nodes[2])["isLeader"], true);
    create(&nodes[2], "meanwhile").await;
    away.revive();
    nodes.push(away);
    wait_whole(&nodes);
    wait_for("it has everything", SOON, || {
        let applied = |node: &Swarmd| status(node)["appliedIndex"].as_u64();
        match applied(&nodes[3]) == applied(&nodes[2]) {
            true => Ok(()),
            false => Err(status(&nodes[3]).to_string()),
        }
    });
    let found = nodes[3].drain();
    let found = found.iter().any(|line| line.contains("unlisted peer"));
    assert!(found, "it knew its leader already");
}
