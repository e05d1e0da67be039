//! `swarm-db rejoin` and `swarm-db salvage`, killed after each change to a directory.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use crate::harness::members::{
    clone_node, create_config, kill_together, raft_ids, start_managers, wait_acknowledged,
    wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{assert_contains, output_text, short_or_full, stdout};
use crate::recovery::mistakes::{FORCE, quarantined_copies, set_flags, swarm_db, wait_config};

/// Runs `command` on the node, and kills it before its `step`-th sync of a directory. Returns false
/// if the command finished first.
fn is_killed(command: &str, node: &Swarmd, step: usize) -> bool {
    let mut swarm_db = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    swarm_db.env("SWARM_TEST_KILL_AT", format!("dir::sync:{step}"));
    let output = swarm_db
        .arg(command)
        .arg(node.state_dir())
        .output()
        .unwrap();
    let is_killed = output.status.signal().is_some();
    assert!(
        is_killed || output.status.success(),
        "{}",
        output_text(&output)
    );
    is_killed
}

/// Repeats an interrupted command, which must finish the work or say `done`.
fn repeat(command: &str, node: &Swarmd, done: &str) {
    if let Err(refusal) = stdout(swarm_db(command, &[&node.state_dir()])) {
        assert_contains(&refusal, done);
    }
}

/// Counts the quarantined copies from which the config `acknowledged` can be read.
fn copies_with_the_write(node: &Swarmd) -> usize {
    let copies = quarantined_copies(node).into_iter();
    let reports = copies.map(|copy| output_text(&swarm_db("inspect", &[&copy])));
    reports
        .filter(|text| text.contains(" acknowledged "))
        .count()
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn killed_rejoin_keeps_one_whole_copy() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "acknowledged").await;
    wait_acknowledged(&nodes);
    wait_config(&nodes[2], "acknowledged");
    let before = raft_ids(&nodes[0]);
    nodes[2].stop();
    let mut steps = 0;
    loop {
        let node = clone_node(&nodes[2]);
        if !is_killed("rejoin", &node, steps + 1) {
            break;
        }
        steps += 1;
        repeat("rejoin", &node, "already joins");
        let dir = node.state_dir();
        assert!(dir.join("safety/join-pending").exists(), "step {steps}");
        assert!(!dir.join("raft").exists(), "step {steps}");
        assert_eq!(copies_with_the_write(&node), 1, "step {steps}");
    }
    assert!(steps > 10, "{steps} steps");

    // A start finishes a move that has only taken a part of the data.
    assert!(is_killed("rejoin", &nodes[2], steps - 5));
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    assert_ne!(raft_ids(&nodes[0]), before);
    assert_eq!(copies_with_the_write(&nodes[2]), 1);
}

mod counted {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn killed_salvage_keeps_the_original_and_can_be_repeated() {
        let mut nodes = start_managers(1);
        create_config(&nodes[0], "acknowledged").await;
        wait_config(&nodes[0], "acknowledged");
        kill_together(&mut nodes);
        std::fs::remove_dir_all(nodes[0].state_dir().join("raft/log")).unwrap();
        for step in (1..).step_by(short_or_full(8, 1)) {
            let mut node = clone_node(&nodes[0]);
            if !is_killed("salvage", &node, step) {
                assert!(step > 20, "{step} steps");
                break;
            }
            repeat("salvage", &node, "nothing to salvage");
            assert!(copies_with_the_write(&node) > 0, "step {step}");
            set_flags(&mut node, &[FORCE]);
            node.start_and_wait_ready();
            wait_config(&node, "acknowledged");
        }
    }
}
