//! A joining manager votes only after it has caught up, whatever happens to it or to the leader's
//! raft log in the meantime.

use std::os::unix::fs::FileExt as _;

use crate::harness::group::Group;
use crate::harness::members::{
    config_count, create_config, status, wait_applied, wait_compacted, wait_converged,
};
use crate::harness::mounts::SmallDisk;
use crate::harness::network::Link;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, stdout, wait_for};

fn prepare_joiner(leader: &Swarmd) -> Swarmd {
    let (addr, token) = (leader.remote(), leader.token("manager"));
    Swarmd::prepare(&["--join-addr", &addr, "--join-token", &token])
}

/// Creates `count` incompressible configs of 200 kB.
fn create_large_configs(node: &Swarmd, count: usize) {
    let path = node.dir.path().join("data");
    std::fs::write(
        &path,
        rand::random_iter().take(200_000).collect::<Vec<u8>>(),
    )
    .unwrap();
    for number in 0..count {
        node.ctl(&[
            "config",
            "create",
            &format!("c{number}"),
            path.to_str().unwrap(),
        ]);
    }
}

fn wait_for_status(node: &Swarmd, text: &str) {
    wait_for(text, TIMEOUT, || {
        let output = node.ctl_output(&["cluster", "status"]).stdout;
        let output = String::from_utf8_lossy(&output).into_owned();
        if output.contains(text) {
            Ok(())
        } else {
            Err(output)
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_without_disk_space_is_promoted_once_it_has_space() {
    let leader = Swarmd::start(&[]);
    let mut joiner = prepare_joiner(&leader);
    let Some(disk) = SmallDisk::mount(joiner.dir.path(), "256m") else {
        return;
    };
    // Less than the 96 MiB that a manager keeps in reserve.
    disk.fill_leaving(60 << 20);
    create_large_configs(&leader, 5);
    joiner.spawn();
    wait_for_status(&leader, "does not vote yet: out of disk space");
    joiner.freeze();
    create_config(&leader, "while-frozen").await;
    joiner.thaw();
    disk.remove_filler();
    let nodes = [leader, joiner];
    wait_converged(&nodes);
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn stalled_learner_is_removed_and_joins_again() {
    let mut leader = Swarmd::prepare(&[]);
    leader
        .env
        .push(("SWARM_TEST_LEARNER_TIMEOUT_MS".into(), "4000".into()));
    leader.spawn();
    leader.wait_ready();
    let mut joiner = prepare_joiner(&leader);
    joiner.hold_at("join::Snapshot");
    joiner.spawn();
    leader.wait_line("admitted manager");
    create_config(&leader, "while-stalled").await;
    leader.wait_line("removing stalled learner");
    joiner.release();
    wait_converged(&[leader, joiner]);
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_applied_entry_is_replaced_by_a_snapshot() {
    let mut leader = Swarmd::start(&[]);
    create_large_configs(&leader, 10);
    leader.kill();
    let files = std::fs::read_dir(leader.state_dir().join("raft/log")).unwrap();
    let mut paths = files.map(|entry| entry.unwrap().path());
    let path = paths.find(|path| path.extension().is_some_and(|ext| ext == "raftlog"));
    let log = std::fs::File::options().write(true).open(path.unwrap());
    let log = log.unwrap();
    // Each config takes 200 kB, so these offsets lie inside the sixth and the last one.
    for offset in [1_100_000, 1_900_000] {
        log.write_all_at(b"corrupt", offset).unwrap();
    }

    leader.start_and_wait_ready();
    let mut joiner = prepare_joiner(&leader);
    joiner.spawn();
    let mut nodes = [leader, joiner];
    wait_converged(&nodes);
    wait_applied(&nodes);
    assert_eq!(status(&nodes[1])["objectCounts"]["config"], 10);

    nodes[0].kill();
    nodes[0].start_and_wait_for_socket();
    wait_converged(&nodes);
    assert_eq!(config_count(&nodes[0]).await, 10);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn snapshot_transfer_resumes_after_a_broken_connection() {
    let mut group = Group::start_with_proxies(1).await;
    let leader = &group.nodes[0];
    leader.compact_often().await;
    create_large_configs(leader, 25);
    wait_compacted(leader);
    let (addr, token) = (group.address(leader), leader.token("manager"));
    let mut joiner = group.prepare();
    joiner
        .flags
        .extend(["--join-addr", &addr, "--join-token", &token].map(str::to_owned));
    joiner.hold_at("snapshot::later_chunk");
    joiner.spawn();
    wait_for_status(leader, "received 1 MiB of a snapshot");

    group.network().set_both_ways(0, 1, Link::Cut);
    group.nodes[0].wait_line("snapshot transfer interrupted");
    create_config(&group.nodes[0], "during-transfer").await;
    // The joiner stores the second chunk, but its acknowledgement is lost.
    joiner.release();
    group.network().heal();
    group.nodes[0].wait_line("resumed snapshot transfer");
    group.nodes.push(joiner);
    group.wait_converged().await;
    wait_applied(&group.nodes);
    // The 25 large configs and "during-transfer".
    assert_eq!(status(&group.nodes[1])["objectCounts"]["config"], 26);
    group.nodes[0].wait_logged("sent snapshot");
    let log = group.nodes[0].read_log();
    assert_eq!(
        log.iter()
            .filter(|line| line.contains("sent snapshot"))
            .count(),
        1,
        "{log:#?}"
    );
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn stalled_snapshot_transfers_do_not_delay_another() {
        let mut leader = Swarmd::prepare(&[]);
        // Keep the leader from removing the stalled learners during the test.
        leader
            .env
            .push(("SWARM_TEST_LEARNER_TIMEOUT_MS".into(), "600000".into()));
        leader.spawn();
        leader.wait_ready();
        leader.compact_often().await;
        create_large_configs(&leader, 25);
        wait_compacted(&leader);
        let mut joiners = [(); 3].map(|()| prepare_joiner(&leader));
        for joiner in &mut joiners {
            joiner.hold_at("snapshot::later_chunk");
            joiner.spawn();
        }
        wait_for("three transfers are in flight", TIMEOUT, || {
            let status = stdout(leader.ctl_output(&["cluster", "status"]))?;
            let transfers = status.matches("received 1 MiB of a snapshot").count();
            (transfers == 3).then_some(()).ok_or(status)
        });
        joiners[2].release();
        joiners[2].wait_line("join completed");
    }
}
