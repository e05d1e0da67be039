//! Protection against split brain: two raft groups of one cluster that both accept writes.
//!
//! `--force-new-cluster` starts a new raft history, called an *epoch*. If the old group survives,
//! the two epochs are the *sides* of a split brain, and a manager must change sides only at the
//! operator's request.

use std::io::Write as _;
use std::os::unix::net::UnixStream;

use crate::harness::members::{
    clone_node, create_config, id_of, kill_together, rejoin, start_managers, status, wait_converged,
};
use crate::harness::pair::{api_socket, configure_wait_for_init};
use crate::harness::swarmd::Swarmd;
use crate::harness::{DAY_SECS, TIMEOUT, assert_contains, wait_for};
use crate::membership::leave::leave;
use crate::recovery::mistakes::{
    join, quarantined_copies, set_flags, set_join_flags, wait_config, wait_status,
};

const FORCE: &str = "--force-new-cluster";

/// Returns two stopped managers that hold the config "acknowledged", and a running manager that
/// forced a new cluster without that config.
async fn split_cluster() -> (Vec<Swarmd>, Swarmd) {
    let mut majority = start_managers(3);
    let mut forced_manager = majority.remove(2);
    forced_manager.kill();
    create_config(&majority[0], "acknowledged").await;
    kill_together(&mut majority);
    set_flags(&mut forced_manager, &[FORCE]);
    forced_manager.start_and_wait_for_socket();
    (majority, forced_manager)
}

/// Returns a running manager that has used `--force-new-cluster` and still has the flag set.
fn recovered_manager() -> Swarmd {
    let mut node = Swarmd::start(&[]);
    node.kill();
    set_flags(&mut node, &[FORCE]);
    configure_wait_for_init(&mut node);
    node.start_and_wait_ready();
    node
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn other_epoch_cannot_demote_through_a_certificate_renewal() {
    let (mut majority, forced_manager) = split_cluster().await;
    let node = &mut majority[0];
    forced_manager.ctl(&["node", "demote", "--wait", &id_of(node)]);
    // Make the node renew its 90-day certificate through the forced manager, which would issue a
    // worker's certificate. Emptying `state.json` makes the node forget all other managers.
    std::fs::write(node.state_dir().join("state.json"), "[]").unwrap();
    set_flags(node, &["--join-addr", &forced_manager.remote()]);
    node.enable_test_clock();
    node.set_clock(80 * DAY_SECS);
    node.spawn();
    node.wait_line("the manager is on another side of a forced recovery");
    node.set_clock(0);

    drop(forced_manager);
    wait_status(node, "fenced");
    node.ctl(&["cluster", "recover"]);
    wait_config(&majority[0], "acknowledged");
    assert!(quarantined_copies(&majority[0]).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_outlasts_restarts_and_damage_until_a_recovery() {
    let (mut majority, mut successor) = split_cluster().await;
    for node in &mut majority {
        node.start_and_wait_for_socket();
        wait_status(node, "is fenced");
    }
    let term = status(&majority[0])["term"].clone();
    successor.kill();
    kill_together(&mut majority);
    std::fs::write(majority[1].state_dir().join("safety/fence"), [0xff]).unwrap();
    majority
        .iter_mut()
        .for_each(Swarmd::start_and_wait_for_socket);

    let advice = wait_status(&majority[0], &format!("--join-addr {}", successor.remote()));
    for part in [
        "does not respond",
        "last write here: 2",
        "there: 2",
        "cluster recover`",
    ] {
        assert_contains(&advice, part);
    }
    wait_status(&majority[1], "safety/fence is damaged");
    // This waits for a leader for several election timeouts.
    assert!(!majority[0].ctl_output(&["config", "ls"]).status.success());
    assert_eq!(status(&majority[0])["term"], term);
    let preview = majority[0].ctl(&["cluster", "recover", "--dry-run"]);
    assert_contains(&preview, "already recovered at");

    majority[0].kill();
    majority[1].ctl(&["cluster", "recover"]);
    majority[1].kill();
    majority[1].start_and_wait_for_socket();
    wait_config(&majority[1], "acknowledged");
    majority[0].start_and_wait_for_socket();
    wait_status(
        &majority[0],
        &format!("--join-addr {}", majority[1].remote()),
    );
}

#[test]
fn used_force_flag_is_still_ignored_after_leaving() {
    let mut nodes = [recovered_manager(), Swarmd::start(&[])];
    let [node, other] = &mut nodes;
    assert!(leave(node, &["--force"]).status.success());
    node.kill();
    set_join_flags(node, other, "manager");
    node.flags.push(FORCE.to_owned());
    node.start_and_wait_ready();
    wait_converged(&nodes);
    let epoch = status(&nodes[0])["epoch"].clone();

    kill_together(&mut nodes);
    nodes[0].start_and_wait_for_socket();
    assert_eq!(status(&nodes[0])["epoch"], epoch);
}

#[test]
fn crash_during_a_forced_init_leaves_the_flag_ignored() {
    let first = recovered_manager();
    let mut nodes = [join(&first, "manager"), first];
    wait_converged(&nodes);
    let [peer, node] = &mut nodes;
    // The forced init below waits for the frozen peer to respond, which leaves time for the kill.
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
    node.wait_line("was already used");
}

#[test]
fn manager_that_missed_a_root_rotation_cannot_force_while_its_cluster_runs() {
    let mut nodes = start_managers(3);
    let mut outdated_manager = nodes.remove(2);
    outdated_manager.kill();
    let id = id_of(&outdated_manager);
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    nodes[0].ctl(&["node", "rm", "--force", &id]);
    let root = |node: &Swarmd| {
        std::fs::read(node.state_dir().join("certificates/swarm-root-ca.crt")).unwrap()
    };
    nodes[0].ctl(&["ca", "rotate"]);
    wait_for("the managers drop the old root", TIMEOUT, || {
        let has_rotated = nodes
            .iter()
            .all(|node| root(node) != root(&outdated_manager));
        has_rotated.then_some(()).ok_or_else(String::new)
    });

    outdated_manager.start_and_wait_for_socket();
    assert!(!wait_status(&outdated_manager, "TLS fails").contains("cluster recover"));
    outdated_manager.kill();
    set_flags(&mut outdated_manager, &[FORCE]);
    assert_contains(&outdated_manager.start_expecting_failure(), "TLS fails");

    // Another cluster that has taken over a member's address is no obstacle.
    kill_together(&mut nodes);
    std::fs::remove_dir_all(nodes[0].state_dir()).unwrap();
    nodes[0].start_and_wait_ready();
    outdated_manager.start_and_wait_for_socket();
    wait_converged(&[outdated_manager]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn forced_start_is_refused_if_tls_with_a_peer_fails() {
    let mut nodes = start_managers(3);
    nodes[1].kill();
    create_config(&nodes[0], "later").await;
    kill_together(&mut nodes);
    nodes[1].start_and_wait_for_socket();
    set_flags(&mut nodes[0], &[FORCE]);
    // After 100 days, the 90-day certificates have expired.
    nodes[0].enable_test_clock();
    nodes[0].set_clock(100 * DAY_SECS);
    assert_contains(&nodes[0].start_expecting_failure(), "TLS fails");
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_copied_before_other_managers_joined_is_refused() {
    let mut first = Swarmd::start(&[]);
    first.kill();
    let earlier = clone_node(&first);
    first.start_and_wait_ready();
    let mut nodes = [join(&first, "manager"), join(&first, "manager"), first];
    wait_converged(&nodes);
    nodes[2].kill();
    create_config(&nodes[0], "acknowledged").await;

    // The copy refuses to start only if it finds a leader, so retry if an election intervenes.
    let mut copy = wait_for("the start is refused", TIMEOUT, || {
        let mut copy = clone_node(&earlier);
        set_flags(&mut copy, &["--join-addr", &nodes[0].remote()]);
        copy.spawn();
        copy.wait_any_line(&["swarm-db rejoin", "starting raft member"]);
        copy.kill();
        let log = copy.log_lines.join("\n");
        log.contains("swarm-db rejoin").then_some(copy).ok_or(log)
    });
    rejoin(&copy, Some(&nodes[0]));
    copy.start_and_wait_for_socket();
    wait_config(&copy, "acknowledged");
}
