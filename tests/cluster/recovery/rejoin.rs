//! Managers whose raft data is lost, corrupt, rolled back or copied.
//!
//! Such a manager *rejoins*: it joins under a new raft ID, receives the group's data, and moves its
//! own to the `quarantine` directory. A disk is *rolled back* when it reverts to an earlier state,
//! as after restoring a VM snapshot.

use crate::harness::members::{
    clone_node, config_count, create_config, id_of, kill_together, raft_ids, read_files, rejoin,
    start_managers, status, wait_acknowledged, wait_applied, wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, output_text, scaled, wait_for};
use crate::recovery::mistakes::{quarantined_copies, swarm_db, wait_config, wait_status};
use std::collections::BTreeMap;
use std::time::Duration;

/// Overwrites a part of the newest file of the raft log.
pub fn corrupt_log(node: &Swarmd) {
    let entries = std::fs::read_dir(node.state_dir().join("raft/log")).expect("list the log files");
    let logs = entries.flatten().map(|entry| entry.path());
    let newest = logs
        .filter(|path| path.extension().is_some_and(|e| e == "raftlog"))
        .max()
        .expect("a log file");
    let mut bytes = std::fs::read(&newest).expect("read the log file");
    bytes[100..300].fill(0xa5);
    std::fs::write(&newest, bytes).expect("write the log file");
}

/// Starts a node, asserts that it fails, and returns its standard error.
fn start_error(node: &Swarmd, flags: &[&str]) -> String {
    let output = node.command().args(flags).output().expect("swarmd runs");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{flags:?} was not refused");
    text
}

/// The copy can start once the original is gone. It then needs a new raft ID, because it lacks
/// entries that the original acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn copy_of_a_running_manager_is_refused() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    nodes[2].stop();
    let mut copy = clone_node(&nodes[2]);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    let before = raft_ids(&nodes[0]);
    let text = start_error(&copy, &[]);
    // The copy normally finds the original itself. If the original responds too slowly, the leader
    // refuses the copy instead. Both errors contain this text.
    let expected = format!("runs at {}", nodes[2].remote());
    assert!(text.contains(&expected), "{text}");
    wait_for("the copy tells systemd not to restart it", TIMEOUT, || {
        let output = copy.command().output().expect("swarmd runs");
        let is_final = output.status.code() == Some(2);
        is_final.then_some(()).ok_or(format!("{output:?}"))
    });
    wait_converged(&nodes);
    assert_eq!(raft_ids(&nodes[0]), before);
    create_config(&nodes[2], "still-here").await;
    wait_acknowledged(&nodes);

    nodes[2].kill();
    copy.start_and_wait_for_socket();
    nodes[2] = copy;
    nodes[2].wait_line("joined the raft group");
    wait_converged(&nodes);
    let after = raft_ids(&nodes[0]);
    for (index, id) in nodes.iter().map(id_of).enumerate() {
        assert_eq!(after[&id] != before[&id], index == 2, "node {index}");
    }
    assert_eq!(config_count(&nodes[2]).await, 2);
}

/// A new leader does not know what a member acknowledged earlier, so an outdated copy may keep its
/// raft ID. The copy must really catch up: in the final election, it is the only running member
/// that has the write.
#[tokio::test(flavor = "multi_thread")]
async fn outdated_copy_catches_up_under_a_new_leader() {
    let mut nodes = start_managers(3);
    let before = raft_ids(&nodes[0]);
    kill_together(&mut nodes);
    let (old_state_of_second, copy) = (clone_node(&nodes[1]), clone_node(&nodes[2]));
    nodes.iter_mut().for_each(Swarmd::start_and_wait_for_socket);
    wait_converged(&nodes);
    create_config(&nodes[2], "kept").await;
    wait_acknowledged(&nodes);
    kill_together(&mut nodes);

    nodes[2] = copy;
    nodes.iter_mut().for_each(Swarmd::start_and_wait_for_socket);
    wait_status(&nodes[0], &nodes[2].remote());
    wait_converged(&nodes);
    wait_acknowledged(&nodes);
    assert_eq!(raft_ids(&nodes[0]), before);

    kill_together(&mut nodes);
    roll_back(&nodes[1], &old_state_of_second);
    nodes[1..]
        .iter_mut()
        .for_each(Swarmd::start_and_wait_for_socket);
    wait_config(&nodes[2], "kept");
}

/// Replaces the state of a stopped node with an earlier copy.
fn roll_back(node: &Swarmd, earlier: &Swarmd) {
    std::fs::remove_dir_all(node.state_dir()).expect("remove the state");
    std::fs::rename(earlier.state_dir(), node.state_dir()).expect("restore the earlier state");
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_member_rejoins_with_a_new_raft_id() {
    let mut nodes = start_managers(3);
    for index in 0..20 {
        create_config(&nodes[0], &format!("c{index}")).await;
    }
    let id = id_of(&nodes[2]);
    let before = raft_ids(&nodes[0]);
    nodes[2].kill();
    corrupt_log(&nodes[2]);
    let corrupt_files = read_files(&nodes[2].state_dir().join("raft/log"));
    let text = start_error(&nodes[2], &[]);
    assert!(text.contains("swarm-db rejoin"), "{text}");
    assert!(!text.contains("panicked"), "{text}");

    rejoin(&nodes[2], None);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    let after = raft_ids(&nodes[0]);
    assert_eq!(
        before.keys().collect::<Vec<_>>(),
        after.keys().collect::<Vec<_>>()
    );
    assert_ne!(before[&id], after[&id]);
    let without_rejoined_node = |ids: &BTreeMap<String, String>| {
        let mut ids = ids.clone();
        ids.remove(&id);
        ids
    };
    assert_eq!(
        without_rejoined_node(&before),
        without_rejoined_node(&after)
    );
    assert_eq!(config_count(&nodes[2]).await, 20);
    // The old data is quarantined unchanged.
    let copies = quarantined_copies(&nodes[2]);
    assert_eq!(copies.len(), 1, "{copies:?}");
    let quarantined_files = read_files(&copies[0].join("raft/log"));
    assert_eq!(
        quarantined_files.values().collect::<Vec<_>>(),
        corrupt_files.values().collect::<Vec<_>>()
    );

    create_config(&nodes[2], "last").await;
    assert_eq!(config_count(&nodes[0]).await, 21);
}

/// A follower that starts from an older copy of its disk has lost entries that it acknowledged.
/// Once that is detected, it refuses requests, and `swarm-db rejoin` repairs it.
///
/// An election or a write by the leader can refill the follower's log first, and leave nothing to
/// report. The waits for the report therefore also end in those cases. The repair is always
/// checked.
#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_disk_is_reported() {
    // `nodes[0]` leads, and `nodes[2]` is the follower whose disk is rolled back.
    let mut nodes = start_managers(3);

    // Copy a follower's disk, and then let the follower acknowledge a further write.
    nodes[2].stop();
    let earlier = clone_node(&nodes[2]);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    create_config(&nodes[0], "later").await;
    wait_acknowledged(&nodes);

    // Note the leader's term and the follower's last index. A higher term later means an election,
    // and a higher index means a new write.
    let term = status(&nodes[0])["term"].as_u64();
    let acknowledged = status(&nodes[2])["lastIndex"].as_u64();

    // Start the follower from that older copy.
    nodes[2].kill();
    roll_back(&nodes[2], &earlier);
    nodes[2].spawn();
    wait_for("the rollback is detected", TIMEOUT, || {
        let log = nodes[2].read_log().join("\n");
        // A newly elected leader does not know what the member had acknowledged, so it cannot
        // detect the rollback. It just sends the missing entries.
        let has_new_leader = status(&nodes[0])["term"].as_u64() > term;
        if has_new_leader || log.contains("was rolled back") {
            Ok(())
        } else {
            Err(log)
        }
    });

    // Waits until a command prints `expected`, or until the rollback can no longer be reported.
    let wait_output = |node: &Swarmd, command: &[&str], expected: &str| {
        wait_for(expected, TIMEOUT, || {
            let text = crate::harness::output_text(&node.ctl_output(command));
            let has_new_leader = status(&nodes[0])["term"].as_u64() > term;
            if text.contains(expected) || has_new_leader {
                return Ok(());
            }
            // If the leader writes meanwhile, as when it marks the node down, it probes the
            // member's log and sends the lost entries again. Nothing is then left to report.
            if status(&nodes[2])["lastIndex"].as_u64() > acknowledged {
                return Ok(());
            }
            Err(text)
        });
    };

    // The follower refuses requests, and every manager names the remedy.
    let (addr, dir) = (nodes[2].remote(), nodes[2].state_dir());
    let remedy = format!(
        "at {addr}, with swarmd stopped, run `swarm-db rejoin {}`",
        dir.display()
    );
    wait_output(
        &nodes[2],
        &["node", "ls"],
        "Error: This manager cannot serve",
    );
    wait_output(&nodes[2], &["node", "ls"], &remedy);
    for node in &nodes {
        wait_output(node, &["doctor"], &remedy);
        wait_output(node, &["cluster", "status"], &remedy);
    }

    // The follower has stayed up. Apply the remedy: `rejoin` runs `swarm-db rejoin`, and `None`
    // omits its `--join-addr`. That brings back `later`, the only config.
    assert!(nodes[2].is_running());
    nodes[2].kill();
    rejoin(&nodes[2], None);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    assert_eq!(config_count(&nodes[2]).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_rolled_back_to_a_group_of_one_stops_leading() {
    let mut nodes = start_managers(1);
    nodes[0].stop();
    let state_as_sole_manager = clone_node(&nodes[0]);
    nodes[0].start_and_wait_ready();
    let (address, token) = (nodes[0].remote(), nodes[0].token("manager"));
    let flags = ["--join-addr", &address, "--join-token", &token];
    nodes.extend([Swarmd::start(&flags), Swarmd::start(&flags)]);
    wait_converged(&nodes);
    create_config(&nodes[0], "kept").await;
    nodes[0].kill();
    roll_back(&nodes[0], &state_as_sole_manager);
    nodes[0].spawn();
    wait_status(&nodes[0], "disk was rolled back");
    wait_status(&nodes[1], "disk was rolled back");

    nodes[0].kill();
    rejoin(&nodes[0], Some(&nodes[1]));
    nodes[0].start_and_wait_for_socket();
    wait_config(&nodes[0], "kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_raft_data_joins_again() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    // First a manager that joined, then the one that created the cluster.
    for index in [2, 0] {
        let id = id_of(&nodes[index]);
        let before = raft_ids(&nodes[1])[&id].clone();
        nodes[index].kill();
        std::fs::remove_dir_all(nodes[index].state_dir().join("raft"))
            .expect("remove the raft data");
        nodes[index].start_and_wait_for_socket();
        wait_converged(&nodes);
        assert_ne!(raft_ids(&nodes[1])[&id], before);
        assert_eq!(config_count(&nodes[index]).await, 1);
    }
}

/// Commits a write on two of three managers while the third is down, then rolls back the disk of
/// one of the two. Returns the two running managers that lack the write, the stopped manager that
/// holds its last copy, and the name of the config that the write created.
async fn lose_write_to_a_rollback() -> (Vec<Swarmd>, Swarmd, String) {
    let mut nodes = start_managers(3);
    nodes[2].kill();
    // Copy a member's state just before a write. Repeat if an election intervenes, because
    // restoring that copy would also erase the member's vote.
    let mut attempt = 0;
    let earlier = loop {
        attempt += 1;
        create_config(&nodes[0], &format!("shared-{attempt}")).await;
        let term = status(&nodes[1])["term"].clone();
        nodes[1].freeze();
        let copy = clone_node(&nodes[1]);
        nodes[1].thaw();
        create_config(&nodes[0], &format!("last-copy-{attempt}")).await;
        if status(&nodes[0])["term"] == term {
            break copy;
        }
    };
    wait_applied(&nodes[..2]);
    kill_together(&mut nodes);

    // The other two continue without that write.
    let holder = nodes.remove(0);
    roll_back(&nodes[0], &earlier);
    nodes.iter_mut().for_each(Swarmd::start_and_wait_for_socket);
    for number in 0..5 {
        create_config(&nodes[0], &format!("c{number}")).await;
    }
    (nodes, holder, format!("last-copy-{attempt}"))
}

/// Waits until `node` quarantines its state, and asserts that this state contains `config`.
fn assert_quarantined(node: &mut Swarmd, config: &str) {
    node.wait_line("state quarantined");
    let inspection = output_text(&swarm_db(
        "inspect",
        &[&quarantined_copies(node).into_iter().min().unwrap()],
    ));
    assert!(inspection.contains(config), "{inspection}");
}

#[tokio::test(flavor = "multi_thread")]
async fn last_copy_of_a_write_survives_a_demotion() {
    let (nodes, mut holder, config) = lose_write_to_a_rollback().await;
    holder.start_and_wait_for_socket();
    wait_status(&holder, "holds committed entries that the leader lacks");
    nodes[0].ctl(&["node", "demote", "--wait", &id_of(&holder)]);
    assert_quarantined(&mut holder, &config);
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn rejoin_survives_kills() {
            let mut nodes = start_managers(3);
            create_config(&nodes[0], "kept").await;
            let rounds = scaled(20).max(2) as u64;
            for round in 0..rounds {
                nodes[2].kill();
                if round % 2 == 0 {
                    corrupt_log(&nodes[2]);
                }
                rejoin(&nodes[2], None);
                // A rejoin takes a second at most; the kills are spread over it.
                for attempt in 0..3 {
                    nodes[2].spawn();
                    let delay = (round * 3 + attempt) * 1000 / (rounds * 3);
                    tokio::time::sleep(Duration::from_millis(delay)).await;
                    nodes[2].kill();
                }
                nodes[2].start_and_wait_for_socket();
                wait_converged(&nodes);
                assert_eq!(config_count(&nodes[2]).await, 1);
                // The limit is `quarantine::COPIES_MAX`.
                assert!(quarantined_copies(&nodes[2]).len() <= 3);
                // A later start keeps the raft ID.
                let before = raft_ids(&nodes[0]);
                nodes[2].kill();
                nodes[2].start_and_wait_for_socket();
                wait_converged(&nodes);
                assert_eq!(raft_ids(&nodes[0]), before);
            }
        }
    }
}
