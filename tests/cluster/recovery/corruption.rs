//! Corrupt database files. An intact copy of the cluster's state is never given up for one.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::harness::members::{
    id_of, kill_together, leader_of, raft_ids, rejoin, start_managers, status, wait_applied,
    wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, output_text, stdout, wait_for};
use crate::recovery::mistakes::{
    FORCE, create_large_config, set_flags, set_join_flags, wait_status,
};

/// Starts managers that hold three large configs in an SST file that nothing reads unasked.
fn start_managers_with_sst_files(count: usize) -> Vec<Swarmd> {
    let mut nodes = start_managers(count);
    for name in ["c1", "c2", "c3"] {
        create_large_config(&nodes[0], name);
    }
    wait_applied(&nodes);
    // A restart moves the configs into an SST file, and leaves them uncached.
    for node in &mut nodes {
        node.kill();
        node.start_and_wait_for_socket();
    }
    wait_converged(&nodes);

    // RocksDB rewrites a file that it made from the WAL after the next write. If it met the
    // corruption then, the manager would abort.
    wait_for("a write succeeds", TIMEOUT, || {
        stdout(nodes[0].ctl_output(&["cluster", "update", "--task-history-limit", "4"]))
    });
    nodes.iter().for_each(wait_sst_file_rewritten);
    nodes
}

/// Waits until the configs are only in a file that is newer than the WAL of the last start.
fn wait_sst_file_rewritten(node: &Swarmd) {
    let wal = database_files(node, "log").max().unwrap();
    wait_for("the SST file is rewritten", TIMEOUT, || {
        let tables = database_files(node, "sst").filter(|table| size_of_file(table) > 1_000_000);
        // RocksDB numbers all its files in one sequence.
        match tables.min() {
            Some(oldest) if oldest > wal => Ok(()),
            oldest => Err(format!("{oldest:?} is not newer than {wal:?}")),
        }
    });
}

fn database_files(node: &Swarmd, extension: &str) -> impl Iterator<Item = PathBuf> {
    let files = std::fs::read_dir(node.state_dir().join("raft/db/1")).unwrap();
    files
        .map(|entry| entry.unwrap().path())
        .filter(move |path| path.extension() == Some(extension.as_ref()))
}

/// A file that a compaction has just removed counts as empty.
fn size_of_file(path: &Path) -> u64 {
    path.metadata().map_or(0, |file| file.len())
}

pub fn overwrite(file: &Path, offset: u64) {
    let file = std::fs::File::options().write(true).open(file).unwrap();
    file.write_all_at(b"corrupt", offset).unwrap();
}

pub fn corrupt_sst_file(node: &Swarmd) {
    let table = database_files(node, "sst").max_by_key(|table| size_of_file(table));
    // This offset is in the middle of the three configs.
    overwrite(&table.unwrap(), 600_000);
}

#[test]
fn intact_data_is_not_given_up_for_a_corrupt_copy() {
    let mut nodes = start_managers_with_sst_files(2);
    let intact_id = id_of(&nodes[0]);
    kill_together(&mut nodes);
    corrupt_sst_file(&nodes[1]);

    set_flags(&mut nodes[1], &[FORCE]);
    let dry_run = nodes[1].command().arg("--dry-run").output().unwrap();
    assert_contains(&output_text(&dry_run), "block checksum mismatch");
    assert_contains(
        &nodes[1].start_expecting_failure(),
        "block checksum mismatch",
    );

    set_flags(&mut nodes[1], &[]);
    for node in &mut nodes {
        node.start_and_wait_for_socket();
    }
    // The demotion is rejected if the corruption is already known, and deferred otherwise.
    wait_for("the corrupt manager does not count", 2 * TIMEOUT, || {
        let demotion = output_text(&nodes[0].ctl_output(&["node", "demote", &intact_id]));
        let text = demotion + &output_text(&nodes[0].ctl_output(&["cluster", "status"]));
        text.contains("not counting 1 with a full disk or corrupt data")
            .then_some(())
            .ok_or(text)
    });
    assert_eq!(raft_ids(&nodes[0]).len(), 2);
}

#[test]
fn restarted_follower_reports_a_corrupt_table_and_aborts_only_once() {
    let mut nodes = start_managers_with_sst_files(3);
    let leader = leader_of(&nodes);
    nodes.rotate_left(leader);
    nodes[2].kill();
    corrupt_sst_file(&nodes[2]);

    // No client reads the corrupt row, but every start finds it.
    for _ in 0..2 {
        nodes[2].kill();
        nodes[2].start_and_wait_for_socket();
        wait_status(&nodes[2], "database is corrupt");
    }

    // To apply one of these removals, the follower must read the corrupt row.
    wait_for("an intact manager leads", 2 * TIMEOUT, || {
        stdout(nodes[0].ctl_output(&["config", "ls"]))
    });
    nodes[0].ctl(&["config", "rm", "c1", "c2", "c3"]);
    assert!(!nodes[2].wait_exit().success());
    assert_contains(&nodes[2].read_log().join("\n"), "swarm-db rejoin");

    let refusal = nodes[2].start_expecting_failure();
    assert_contains(
        &refusal,
        &format!("`swarm-db rejoin {}`", nodes[2].state_dir().display()),
    );
    assert!(!refusal.contains("aborting"), "{refusal}");

    rejoin(&nodes[2], None);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
}

#[test]
fn undetected_corruption_on_all_other_voters_defers_a_demotion() {
    let mut nodes = start_managers_with_sst_files(3);
    let intact_id = id_of(&nodes[0]);
    // A restart would detect the corruption.
    nodes[0].kill();
    nodes[1..].iter().for_each(corrupt_sst_file);
    wait_for("the demotion finds corruption", 2 * TIMEOUT, || {
        nodes[1].ctl_output(&["node", "demote", &intact_id]);
        let text = output_text(&nodes[1].ctl_output(&["cluster", "status"]));
        text.contains("database is corrupt")
            .then_some(())
            .ok_or(text)
    });

    // Only the intact manager can serve this read, so it must become leader.
    nodes[0].start_and_wait_for_socket();
    wait_for("reads succeed", 2 * TIMEOUT, || {
        stdout(nodes[0].ctl_output(&["config", "ls"]))
    });
    assert_eq!(raft_ids(&nodes[0]).len(), 3);
}

#[test]
fn demoted_leader_stays_if_its_successor_is_corrupt() {
    let nodes = start_managers_with_sst_files(2);
    let leader_index = leader_of(&nodes);
    let (intact, corrupt) = (&nodes[leader_index], &nodes[1 - leader_index]);
    corrupt_sst_file(corrupt);
    intact.ctl(&["node", "demote", &id_of(intact)]);

    // The successor finds the corruption, and returns leadership without waiting for a backoff.
    wait_status(intact, "not counting 1 with a full disk or corrupt data");
    wait_for("reads succeed", 2 * TIMEOUT, || {
        stdout(intact.ctl_output(&["config", "ls"]))
    });
    assert_eq!(raft_ids(intact).len(), 2);
}

/// Only a restart would read these files.
#[test]
fn leader_that_could_not_restart_removes_no_member() {
    let faults: [fn(&Path); 3] = [
        |dir| std::fs::remove_file(dir.join("raft/log/0000000000000001.raftlog")).unwrap(),
        |dir| overwrite(&dir.join("raft/log/0000000000000001.raftlog"), 0),
        |dir| {
            let name = std::fs::read_to_string(dir.join("raft/db/1/CURRENT")).unwrap();
            overwrite(&dir.join("raft/db/1").join(name.trim_end()), 100);
        },
    ];
    for fault in faults {
        let mut nodes = start_managers(2);
        let leader = leader_of(&nodes);
        nodes.rotate_left(leader);
        fault(&nodes[0].state_dir());
        nodes[0].ctl(&["node", "demote", &id_of(&nodes[1])]);
        wait_status(&nodes[0], "not counting 1 with a full disk or corrupt data");
        assert_eq!(raft_ids(&nodes[0]).len(), 2);
    }
}

#[test]
fn manager_with_a_lost_key_file_demotes_a_former_member_only_by_force() {
    let mut nodes = start_managers_with_sst_files(2);
    let former_id = id_of(&nodes[0]);
    kill_together(&mut nodes);
    set_flags(&mut nodes[1], &[FORCE]);
    nodes[1].start_and_wait_ready();
    std::fs::remove_file(nodes[1].state_dir().join("certificates/swarm-node.key")).unwrap();

    nodes[1].ctl(&["node", "demote", &former_id]);
    nodes[1].wait_line("demotion deferred");
    wait_status(&nodes[1], "swarm-node.key");
    let node = nodes[1].ctl_json(&["node", "inspect", "--raw", &former_id]);
    assert_eq!(node["role"], "MANAGER", "{node}");
    nodes[1].ctl(&["node", "demote", "--force", "--wait", &former_id]);
}

#[test]
fn corrupt_log_is_kept_while_the_database_is_corrupt_too() {
    let mut nodes = start_managers_with_sst_files(1);
    nodes[0].kill();
    corrupt_sst_file(&nodes[0]);
    let log = nodes[0]
        .state_dir()
        .join("raft/log/0000000000000001.raftlog");
    // This offset is in the entry of the first config.
    overwrite(&log, 200_000);
    nodes[0].start_and_wait_ready();

    // The joiner makes the leader read its log.
    let mut joiner = Swarmd::prepare(&[]);
    set_join_flags(&mut joiner, &nodes[0], "manager");
    joiner.spawn();
    nodes[0].wait_line("raft log repair deferred");
    assert_eq!(status(&nodes[0])["firstIndex"], 1);
    wait_status(&nodes[0], "cannot repair the raft log");
}

#[test]
fn leader_with_a_corrupt_sst_file_reports_it_and_transfers_leadership() {
    let nodes = start_managers_with_sst_files(2);
    // Read the term first, so that any later change of leader raises it.
    let term = status(&nodes[0])["term"].as_u64().unwrap();
    let leader = &nodes[leader_of(&nodes)];
    corrupt_sst_file(leader);

    // If leadership has moved in the meantime, the new leader serves this read and the corruption
    // goes unnoticed.
    if output_text(&leader.ctl_output(&["config", "ls"])).contains("corrupt") {
        for node in &nodes {
            wait_status(node, "database is corrupt");
        }
    }
    wait_for("another election is held", 2 * TIMEOUT, || {
        let status = status(leader);
        (status["term"].as_u64() > Some(term))
            .then_some(())
            .ok_or(status.to_string())
    });
    // A leadership transfer that times out is repeated only after a minute.
    wait_for("reads succeed", 2 * TIMEOUT, || {
        stdout(leader.ctl_output(&["config", "ls"]))
    });
}
