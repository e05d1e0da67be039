//! Starts and calls that could create a split brain, or abandon one of its sides unasked.

use std::io::Write as _;
use std::os::unix::net::UnixStream;

use crate::forced::start_error;
use crate::harness::members::{
    NO_EXECUTOR, clone_node, create_config, id_of, kill_together, rearm, start_managers, status,
    wait_converged,
};
use crate::harness::pair::{api_socket, configure_wait_for_init};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};
use crate::leave::leave;
use crate::recovery::{
    assert_contains, join, quarantined, set_flags, set_join_flags, wait_config, wait_status,
};

const FORCE: &str = "--force-new-cluster";
const DAY: i64 = 24 * 3600;

/// Returns two stopped managers that hold the config "acked", and a running, forced one without it.
async fn split_cluster() -> (Vec<Swarmd>, Swarmd) {
    let mut majority = start_managers(3);
    let mut forced = majority.remove(2);
    forced.kill();
    create_config(&majority[0], "acked").await;
    kill_together(&mut majority);
    set_flags(&mut forced, &[FORCE]);
    forced.restart_manager();
    (majority, forced)
}

/// Returns a running manager whose `--force-new-cluster` has acted.
fn recovered_manager() -> Swarmd {
    let mut node = Swarmd::start(NO_EXECUTOR);
    node.kill();
    set_flags(&mut node, &[FORCE]);
    configure_wait_for_init(&mut node);
    node.restart();
    node
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs the test clock")]
async fn other_epoch_cannot_demote_through_a_renewal() {
    let (mut majority, forced) = split_cluster().await;
    let node = &mut majority[0];
    forced.ctl(&["node", "demote", "--wait", &id_of(node)]);
    // The renewal is due, and the forced manager is the only other one that the node knows.
    std::fs::write(node.state_dir().join("state.json"), "[]").unwrap();
    set_flags(node, &["--join-addr", &forced.remote()]);
    node.enable_test_clock();
    node.set_clock(80 * DAY);
    node.spawn();
    node.wait_line("the manager is on another side of a forced recovery");
    node.set_clock(0);

    majority[1].restart_manager();
    wait_config(&majority[0], "acked");
    assert!(quarantined(&majority[0]).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn rejoin_changes_sides_only_when_asked_in_that_start() {
    let (mut majority, mut forced) = split_cluster().await;
    let mut node = majority.remove(0);
    set_flags(&mut node, &["--rejoin"]);
    assert_contains(&start_error(&mut node), "another side");

    // The flags stay in the unit after a failure, and the other side boots first.
    forced.kill();
    set_flags(&mut node, &["--rejoin", "--join-addr", &forced.remote()]);
    assert_contains(&start_error(&mut node), "cannot connect");
    forced.restart();
    assert_contains(&start_error(&mut node), "already used or refused");
    assert!(quarantined(&node).is_empty());

    rearm(&node, "rejoin");
    node.restart_manager();
    wait_converged(&[forced, node]);
}

#[test]
fn force_flag_stays_used_after_leaving() {
    let mut nodes = [recovered_manager(), Swarmd::start(NO_EXECUTOR)];
    let [node, other] = &mut nodes;
    assert!(leave(node, &["--force"]).status.success());
    node.kill();
    set_join_flags(node, other, "manager");
    node.flags.push(FORCE.to_owned());
    node.restart();
    wait_converged(&nodes);
    let epoch = status(&nodes[0])["epoch"].clone();

    kill_together(&mut nodes);
    nodes[0].restart_manager();
    assert_eq!(status(&nodes[0])["epoch"], epoch);
}

#[test]
fn crash_during_a_forced_init_does_not_rearm_the_flag() {
    let first = recovered_manager();
    let mut nodes = [join(&first, "manager"), first];
    wait_converged(&nodes);
    let [peer, node] = &mut nodes;
    // A silent peer delays the forced start.
    peer.freeze();
    let body = r#"{"ListenAddr":"0.0.0.0:2377","ForceNewCluster":true}"#;
    let head = "POST /swarm/init HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json";
    let mut api = UnixStream::connect(api_socket(node)).unwrap();
    write!(
        api,
        "{head}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    node.wait_line("stopping this manager loses the quorum");
    node.kill();
    node.spawn();
    node.wait_line("flag was already used");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs failpoints")]
fn crash_during_a_forced_start_disarms_the_flag() {
    let mut node = Swarmd::start(NO_EXECUTOR);
    node.kill();
    set_flags(&mut node, &[FORCE]);
    node.hold_at("manager::force");
    node.spawn();
    node.wait_line("starting raft member");
    node.kill();
    node.release();
    assert_contains(&start_error(&mut node), "already used or refused");
    rearm(&node, "force-new-cluster");
    node.restart_manager();
}

#[test]
fn manager_that_missed_a_root_rotation_cannot_force_beside_its_cluster() {
    let mut nodes = start_managers(3);
    let mut outdated = nodes.remove(2);
    outdated.kill();
    let id = id_of(&outdated);
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    nodes[0].ctl(&["node", "rm", "--force", &id]);
    let root = |node: &Swarmd| {
        std::fs::read(node.state_dir().join("certificates/swarm-root-ca.crt")).unwrap()
    };
    nodes[0].ctl(&["ca", "rotate"]);
    wait_for("the managers drop the old root", TIMEOUT, || {
        let has_rotated = nodes.iter().all(|node| root(node) != root(&outdated));
        has_rotated.then_some(()).ok_or_else(String::new)
    });

    outdated.restart_manager();
    assert!(!wait_status(&outdated, "TLS fails").contains(FORCE));
    outdated.kill();
    set_flags(&mut outdated, &[FORCE]);
    assert_contains(&start_error(&mut outdated), "TLS fails");

    // Another cluster that has taken over a member's address is no obstacle.
    kill_together(&mut nodes);
    std::fs::remove_dir_all(nodes[0].state_dir()).unwrap();
    nodes[0].restart();
    rearm(&outdated, "force-new-cluster");
    outdated.restart_manager();
    wait_converged(&[outdated]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs the test hooks")]
async fn forced_start_is_refused_beside_an_old_version_or_an_expired_certificate() {
    let mut nodes = start_managers(3);
    nodes[1].kill();
    create_config(&nodes[0], "later").await;
    kill_together(&mut nodes);
    nodes[1]
        .env
        .push(("SWARM_TEST_RELEASE".into(), "0.1.0:1".into()));
    nodes[1].restart_manager();
    set_flags(&mut nodes[0], &[FORCE]);
    assert_contains(&start_error(&mut nodes[0]), "runs version 0.1");

    rearm(&nodes[0], "force-new-cluster");
    nodes[0].enable_test_clock();
    nodes[0].set_clock(100 * DAY);
    assert_contains(&start_error(&mut nodes[0]), "TLS fails");
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_from_the_time_as_sole_manager_is_refused() {
    let mut first = Swarmd::start(NO_EXECUTOR);
    first.kill();
    let earlier = clone_node(&first);
    first.restart();
    let mut nodes = [join(&first, "manager"), join(&first, "manager"), first];
    wait_converged(&nodes);
    nodes[2].kill();
    create_config(&nodes[0], "acked").await;

    // The check needs a leader, so repeat it if an election intervenes.
    let mut copy = wait_for("the start is refused", TIMEOUT, || {
        let mut copy = clone_node(&earlier);
        set_flags(&mut copy, &["--join-addr", &nodes[0].remote()]);
        copy.spawn();
        copy.wait_any_line(&["it lists no other manager", "starting raft member"]);
        copy.kill();
        let log = copy.log_lines.join("\n");
        log.contains("--rejoin --join-addr")
            .then_some(copy)
            .ok_or(log)
    });
    copy.flags.push("--rejoin".to_owned());
    copy.restart_manager();
    wait_config(&copy, "acked");
}
