//! `docker swarm init`, `join`, `leave` and `unlock` against `swarmd --wait-for-init`.

use crate::harness::pair::{api_socket, configure_wait_for_init, shell, spawn, wait_output};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, engine_available, free_port, wait_for};

const PRINT_STATE: &str = "docker info -f {{.Swarm.LocalNodeState}}";
const COUNT_MANAGERS: &str = "docker node ls --format {{.ManagerStatus}} | grep -c .";

/// Starts a node that is not part of a swarm and waits for `init` or `join`.
fn inactive_node() -> Swarmd {
    let mut node = Swarmd::prepare(&[]);
    configure_wait_for_init(&mut node);
    spawn(&mut node);
    node
}

#[track_caller]
fn sh(node: &Swarmd, script: &str) -> String {
    shell(&api_socket(node), script).expect(script)
}

#[track_caller]
fn assert_fails(node: &Swarmd, script: &str, expected: &str) {
    let error = shell(&api_socket(node), script).expect_err(script);
    assert!(error.contains(expected), "{script}: {error}");
}

fn join(node: &Swarmd, manager: &Swarmd, role: &str) {
    let join = format!(
        "docker swarm join --token {} {}",
        manager.token(role),
        manager.remote()
    );
    assert_eq!(
        sh(node, &join),
        format!("This node joined a swarm as a {role}.")
    );
}

#[test]
fn init_and_leave_repeat_in_one_process() {
    if !engine_available() {
        return;
    }
    let node = inactive_node();
    let occupied_listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port_in_use = format!(
        "init --listen-addr {}",
        occupied_listener.local_addr().unwrap()
    );
    for (command, error) in [
        ("leave", "This node is not part of a swarm"),
        ("join-token worker", "This node is not a swarm manager"),
        ("init --force-new-cluster", "no swarm state to recover"),
        (
            "init --advertise-addr 0.0.0.0",
            "must be a non-zero IP address",
        ),
        ("init --data-path-addr 127.0.0.1:1", "without a port number"),
        ("init --cert-expiry 1s", "minimum certificate expiry"),
        ("init --data-path-port 80", "invalid data path port"),
        (&port_in_use, "in use"),
        ("join --token x 127.0.0.1:1", "invalid join token"),
    ] {
        assert_fails(&node, &format!("docker swarm {command}"), error);
        assert_eq!(sh(&node, PRINT_STATE), "inactive");
        assert!(!node.state_dir().join("certificates").exists(), "{command}");
    }
    for limit in ["1", "2", "3"] {
        let output = sh(
            &node,
            &format!("docker swarm init --task-history-limit {limit}"),
        );
        assert!(
            output.contains(&format!("{} {}", node.token("worker"), node.remote())),
            "{output}"
        );
        let print_limit =
            "docker info -f {{.Swarm.Cluster.Spec.Orchestration.TaskHistoryRetentionLimit}}";
        assert_eq!(sh(&node, print_limit), limit);
        // Reusing the name fails if the previous cluster's state has survived the `leave`.
        sh(&node, "echo x | docker secret create same-name -");
        assert_fails(&node, "docker swarm init", "already part of a swarm");
        assert_fails(&node, "docker swarm leave", "Removing the last manager");
        sh(&node, "docker swarm leave --force");
    }
}

#[test]
fn locked_manager_unlocks_with_its_saved_address() {
    if !engine_available() {
        return;
    }
    let mut node = inactive_node();
    let addr = format!("127.0.0.2:{}", free_port());
    sh(
        &node,
        &format!("docker swarm init --autolock --listen-addr {addr}"),
    );
    let key = sh(&node, "docker swarm unlock-key -q");
    wait_for("the node key is encrypted", TIMEOUT, || {
        let pem = std::fs::read_to_string(node.state_dir().join("certificates/swarm-node.key"));
        pem.unwrap().find("ENCRYPTED").ok_or_else(String::new)
    });
    sh(&node, "docker swarm init --force-new-cluster");
    node.kill();
    spawn(&mut node);
    wait_output(&node, PRINT_STATE, "locked");
    assert_fails(&node, "docker node ls", "needs to be unlocked");
    assert_fails(&node, "docker swarm leave", "encrypted and locked");
    assert_fails(&node, "echo x | docker swarm unlock", "invalid key string");
    // A well-formed key: 32 bytes are 43 base64 characters.
    let unlock_with_wrong_key = format!("echo SWMKEY-1-{} | docker swarm unlock", "A".repeat(43));
    assert_fails(&node, &unlock_with_wrong_key, "invalid key provided");
    sh(&node, &format!("echo {key} | docker swarm unlock"));
    wait_output(
        &node,
        "docker node inspect self -f {{.ManagerStatus.Addr}}",
        &addr,
    );
}

#[test]
fn force_new_cluster_is_checked_and_repeatable() {
    if !engine_available() {
        return;
    }
    const FORCE: &str = "docker swarm init --force-new-cluster";
    let [first, mut second, third] = [(); 3].map(|()| inactive_node());
    sh(
        &first,
        "docker swarm init; echo x | docker secret create kept -",
    );
    join(&second, &first, "worker");
    assert_fails(&second, FORCE, "Worker nodes can't be used");
    sh(&second, "docker swarm leave");

    join(&second, &first, "manager");
    join(&third, &first, "manager");
    wait_output(&first, COUNT_MANAGERS, "3");
    // Forced recovery is refused while the group still has a leader.
    assert_fails(
        &third,
        FORCE,
        "daemon: cannot force a new cluster: the manager at",
    );
    wait_output(&third, COUNT_MANAGERS, "3");
    sh(&third, "docker swarm leave --force");
    for _ in 0..2 {
        // Without `second`, `first` has no quorum and may force a new cluster.
        second.kill();
        std::fs::remove_dir_all(second.state_dir()).unwrap();
        spawn(&mut second);
        sh(&first, FORCE);
        wait_output(&first, COUNT_MANAGERS, "1");
        join(&second, &first, "manager");
        wait_output(&second, "docker secret ls --format {{.Name}}", "kept");
    }
}

#[test]
fn failed_join_leaves_no_node_behind() {
    if !engine_available() {
        return;
    }
    let (manager, node) = (Swarmd::start(&[]), inactive_node());
    let occupied = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let join = format!(
        "docker swarm join --token {} --listen-addr {} {}",
        manager.token("manager"),
        occupied.local_addr().unwrap(),
        manager.remote()
    );
    assert_fails(&node, &join, "in use");
    assert_eq!(sh(&node, PRINT_STATE), "inactive");
    assert_eq!(manager.ctl(&["node", "ls", "--quiet"]).lines().count(), 1);
}

#[test]
fn join_that_the_leader_refuses_leaves_no_node_behind() {
    if !engine_available() {
        return;
    }
    let (manager, mut node) = (Swarmd::start(&[]), inactive_node());
    node.kill();
    node.flags.push("--raft-tick=50ms".to_owned());
    crate::harness::pair::spawn(&mut node);
    let join = format!(
        "docker swarm join --token {} {}",
        manager.token("manager"),
        manager.remote()
    );
    assert_fails(&node, &join, "--raft-tick 1000ms");
    assert_eq!(sh(&node, PRINT_STATE), "inactive");
    assert_eq!(manager.ctl(&["node", "ls", "--quiet"]).lines().count(), 1);
}
