//! `swarm-db rejoin` and `swarm-db salvage`, killed after each change to a directory, and the data
//! that a salvage chooses afterwards.

use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Output};

use crate::harness::members::{
    clone_node, create_config, kill_together, raft_ids, rejoin, salvage, start_managers,
    wait_acknowledged, wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{assert_contains, failure_stderr, output_text, short_or_full, stdout};
use crate::recovery::mistakes::{
    FORCE, back_up, quarantined_copies, set_flags, swarm_db, wait_config,
};
use crate::security::autolock::{enable_autolock, write_unlock_key};

/// Runs `command` on the node, and kills it before its `step`-th sync of a directory.
fn run_killed(command: &str, node: &Swarmd, step: usize) -> Output {
    let mut swarm_db = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    swarm_db.env("SWARM_TEST_KILL_AT", format!("dir::sync:{step}"));
    swarm_db
        .arg(command)
        .arg(node.state_dir())
        .output()
        .unwrap()
}

/// Like [`run_killed`], but returns false if the command succeeded first.
fn is_killed(command: &str, node: &Swarmd, step: usize) -> bool {
    let output = run_killed(command, node, step);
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

/// Asserts that the report of a salvage is that of an intact quarantined copy.
#[track_caller]
pub(super) fn assert_only_later_writes_are_lost(report: &str) {
    assert_contains(
        report,
        "Lost: any writes after those in the quarantined copy, last written about",
    );
    assert_eq!(report.matches("Lost: ").count(), 1, "{report}");
    assert!(
        !report.contains("Check: ") && !report.contains("Nothing is known"),
        "{report}"
    );
}

/// Returns a manager that has given up its data, has lost the other two, and was then refused a
/// forced recovery. That start has left empty stores.
async fn refused_after_rejoin() -> Swarmd {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "acknowledged").await;
    wait_acknowledged(&nodes);
    wait_config(&nodes[2], "acknowledged");
    kill_together(&mut nodes);

    let mut node = nodes.remove(2);
    rejoin(&node, None);
    set_flags(&mut node, &[FORCE]);
    assert_contains(&node.start_expecting_failure(), "swarm-db salvage");
    assert!(node.state_dir().join("raft/FORMAT").exists());
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_of_a_refused_start_neither_hide_nor_displace_the_quarantined_copy() {
    let mut node = refused_after_rejoin().await;
    for _ in 0..3 {
        rejoin(&node, None);
        assert_contains(&node.start_expecting_failure(), "swarm-db salvage");
    }
    assert_eq!(quarantined_copies(&node).len(), 1);

    assert_only_later_writes_are_lost(&salvage(&node));
    node.start_and_wait_for_socket();
    wait_config(&node, "acknowledged");
}

/// `rejoin` has no unlock key, so it cannot tell that the stores are empty, and keeps each set.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_rejoins_of_a_locked_manager_keep_its_complete_copy() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "acknowledged").await;
    let key = enable_autolock(&nodes);
    wait_acknowledged(&nodes);
    wait_config(&nodes[2], "acknowledged");
    kill_together(&mut nodes);

    // The quarantine normally keeps three copies, and each round makes one.
    let mut node = nodes.remove(2);
    let [key_flag, key_file] = write_unlock_key(&node, &key);
    set_flags(&mut node, &[FORCE, &key_flag, &key_file]);
    for _ in 0..4 {
        rejoin(&node, None);
        assert_contains(&node.start_expecting_failure(), "swarm-db salvage");
    }

    let mut swarm_db = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    swarm_db.arg("salvage").arg(node.state_dir());
    let report = stdout(swarm_db.args([key_flag, key_file]).output().unwrap());
    assert_only_later_writes_are_lost(&report.unwrap());
    node.start_and_wait_for_socket();
    wait_config(&node, "acknowledged");
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_data_in_place_comes_before_a_quarantined_copy() {
    let mut node = refused_after_rejoin().await;
    let copy = quarantined_copies(&node).remove(0);
    salvage(&node);
    node.start_and_wait_for_socket();
    wait_config(&node, "acknowledged");
    create_config(&node, "later").await;
    let backup = back_up(&node);
    node.stop();

    // The log and the database are used even without the files that mark raft data.
    let mut damaged = clone_node(&node);
    for name in ["raft/FORMAT", "raft/MARK"] {
        std::fs::remove_file(damaged.state_dir().join(name)).unwrap();
    }
    salvage(&damaged);
    set_flags(&mut damaged, &[FORCE]);
    damaged.start_and_wait_for_socket();
    wait_config(&damaged, "later");
    drop(damaged);

    // Nothing is left but the watermark. Only the operator may give up the later writes.
    let raft = node.state_dir().join("raft");
    for name in ["log", "db"] {
        std::fs::remove_dir_all(raft.join(name)).unwrap();
    }
    let refusal = failure_stderr(&swarm_db("salvage", &[&node.state_dir()]));
    assert_contains(&refusal, "the cluster's keys are lost");
    assert_contains(&refusal, &backup.parent().unwrap().display().to_string());
    assert_contains(&refusal, &format!("{}, last written about", copy.display()));
    assert_contains(&refusal, &format!("move {} out of", raft.display()));
    let aside = node.dir.path().join("aside");
    std::fs::rename(&raft, aside).unwrap();

    // Nor is a copy passed over because its certificate cannot be read.
    let certificate = copy.join("certificates/swarm-node.crt");
    let content = std::fs::read(&certificate).unwrap();
    std::fs::write(&certificate, "damaged").unwrap();
    let refusal = failure_stderr(&swarm_db("salvage", &[&node.state_dir()]));
    assert_contains(&refusal, "cannot read the quarantined copy");
    std::fs::write(&certificate, content).unwrap();

    // The backup is of a later epoch than the copy.
    let refusal = failure_stderr(&swarm_db("salvage", &[&node.state_dir()]));
    assert_contains(&refusal, &format!("{} is newer", backup.display()));
    std::fs::remove_dir_all(backup).unwrap();
    assert_contains(&salvage(&node), &format!("kept in {}", copy.display()));
}

/// This is what a power cut can leave on btrfs, while a salvage moves its original.
#[tokio::test(flavor = "multi_thread")]
async fn salvage_completes_after_a_move_has_left_a_file_with_both_names() {
    let mut nodes = start_managers(1);
    create_config(&nodes[0], "acknowledged").await;
    let mut node = nodes.remove(0);
    node.stop();

    let dir = node.state_dir();
    let partial = dir.join("quarantine/raft-2001-01-01T000000.0Z.partial");
    std::fs::create_dir_all(partial.join("raft")).unwrap();
    std::fs::create_dir_all(dir.join("safety")).unwrap();
    std::fs::write(dir.join("safety/join-pending"), "").unwrap();
    std::fs::remove_dir_all(dir.join("raft/log")).unwrap();
    std::fs::rename(dir.join("raft/db"), partial.join("raft/db")).unwrap();
    std::fs::hard_link(dir.join("raft/MARK"), partial.join("raft/MARK")).unwrap();

    salvage(&node);
    set_flags(&mut node, &[FORCE]);
    node.start_and_wait_ready();
    wait_config(&node, "acknowledged");
}

mod counted {
    use super::*;

    /// Each attempt moves the empty stores, or the remains of the previous one, into a newer copy.
    #[tokio::test(flavor = "multi_thread")]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn killed_salvage_of_a_quarantined_copy_can_be_repeated() {
        let original = refused_after_rejoin().await;
        for step in (1..).step_by(short_or_full(4, 1)) {
            let mut node = clone_node(&original);
            if !is_killed("salvage", &node, step) {
                assert!(step > 20, "{step} steps");
                break;
            }

            // The first repetition is killed too, unless nothing was left to do.
            run_killed("salvage", &node, step);
            repeat("salvage", &node, "nothing to salvage");
            set_flags(&mut node, &[FORCE]);
            node.start_and_wait_for_socket();
            wait_config(&node, "acknowledged");
        }
    }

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
