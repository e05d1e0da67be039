//! Joining, promotion, demotion, request forwarding and worker failover with real processes.

use crate::harness::authority::Authority;
use crate::harness::members::{
    PROCESS_EXECUTOR, config_spec, id_of, leader_of, raft_ids, start_joiner, wait_compacted,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for, wait_for_file};
use serde_json::Value;
use std::os::unix::net::UnixStream;
use std::path::Path;
use swarm_manager::api::roles::Role;
use swarm_manager::api::types::CreateConfigRequest;
use swarm_manager::api::types::control_client::ControlClient;

fn three_managers() -> [Swarmd; 3] {
    let first = Swarmd::start(&[]);
    let second = start_joiner(&first, "manager", &[]);
    let third = start_joiner(&first, "manager", &[]);
    for node in [&first, &second, &third] {
        wait_managers(node, 3);
    }
    [first, second, third]
}

fn nodes(node: &Swarmd) -> Result<Vec<Value>, String> {
    let output = node.ctl_output(&["--format", "json", "node", "ls"]);
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())
}

/// Waits until a manager sees this many reachable managers, one of which leads.
fn wait_managers(node: &Swarmd, count: usize) {
    wait_for("managers are reachable", TIMEOUT, || {
        let nodes = nodes(node)?;
        let reachable_count = nodes
            .iter()
            .filter(|node| node["manager_status"] == "REACHABLE")
            .count();
        let leaders = nodes.iter().filter(|node| node["leader"] == true).count();
        if reachable_count == count && leaders == 1 {
            Ok(())
        } else {
            Err(format!("{nodes:?}"))
        }
    });
}

fn wait_manager_status(manager: &Swarmd, id: &str, status: &str) {
    wait_for(&format!("{id} is {status:?}"), TIMEOUT, || {
        let nodes = nodes(manager)?;
        match nodes.iter().find(|node| node["id"] == id) {
            Some(node) if node["manager_status"] == status => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn status(node: &Swarmd) -> Value {
    node.ctl_json(&["cluster", "status"])
}

fn wait_node_ready(manager: &Swarmd, id: &str) {
    wait_for(&format!("{id} is ready"), TIMEOUT, || {
        let nodes = nodes(manager)?;
        match nodes.iter().find(|node| node["id"] == id) {
            Some(node) if node["status"] == "READY" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn key_file(node: &Swarmd) -> String {
    let path = node.state_dir().join("certificates/swarm-node.key");
    std::fs::read_to_string(path).expect("read the key file")
}

/// Waits until a demoted manager no longer has a `raft` directory or a data key.
fn wait_raft_data_gone(node: &Swarmd) {
    wait_for("raft data and data key are gone", TIMEOUT, || {
        let key_file = key_file(node);
        if node.state_dir().join("raft").exists() || key_file.contains("raft-dek") {
            Err(key_file)
        } else {
            Ok(())
        }
    });
}

fn is_alive(pid_file: &Path) -> bool {
    let pid = std::fs::read_to_string(pid_file).unwrap_or_default();
    !pid.trim().is_empty() && Path::new("/proc").join(pid.trim()).exists()
}

#[tokio::test(flavor = "multi_thread")]
async fn managers_join_and_forward_calls() {
    let authority = Authority::new();
    let mut first = Swarmd::prepare(&[]);
    authority.install(&first.state_dir());
    first.spawn();
    first.wait_ready();
    let mut second = start_joiner(&first, "manager", &[]);
    let third = start_joiner(&second, "manager", &[]);
    for node in [&first, &second, &third] {
        wait_managers(node, 3);
    }
    // A follower's control socket serves join tokens and accepts writes.
    assert_eq!(third.token("worker"), first.token("worker"));
    let create = ["service", "create", "--name", "web"];
    second.ctl(&[&create[..], &["--replicas", "0", "host", "true"]].concat());
    assert!(third.ctl(&["service", "ls"]).contains("web"));
    let stale = second.ctl_output(&["node", "ls", "--stale"]);
    assert!(stale.status.success());
    assert!(String::from_utf8_lossy(&stale.stderr).contains("may be stale"));

    // A write on a follower's remote port is not forwarded.
    let manager = authority.issue(Role::Manager);
    let mut remote = ControlClient::new(authority.dial(&third.remote(), Some(&manager)).await);
    let spec = config_spec("remote", b"x".to_vec());
    let request = CreateConfigRequest { spec: Some(spec) };
    let rejection = remote.create_config(request).await.unwrap_err();
    assert!(
        rejection.message().contains("node lost leader status"),
        "{rejection}"
    );

    // Every node persists the manager list shortly after receiving it.
    wait_for("all managers are remembered", TIMEOUT, || {
        let saved = std::fs::read_to_string(third.state_dir().join("state.json"));
        let saved = saved.map_err(|error| error.to_string())?;
        if [&first, &second, &third]
            .iter()
            .all(|node| saved.contains(&node.remote()))
        {
            Ok(())
        } else {
            Err(saved)
        }
    });

    // A stopped manager is unreachable until it restarts.
    let id = id_of(&second);
    second.kill();
    wait_manager_status(&first, &id, "UNREACHABLE");
    wait_manager_status(&third, &id, "UNREACHABLE");
    second.start_and_wait_ready();
    wait_manager_status(&first, &id, "REACHABLE");
    assert_eq!(id_of(&second), id);
}

#[test]
fn promotion_and_demotion_do_not_restart_tasks() {
    let first = Swarmd::start(&[]);
    let second = start_joiner(&first, "manager", &[]);
    let worker = start_joiner(&first, "worker", PROCESS_EXECUTOR);
    let id = id_of(&worker);
    let pid_file = worker.dir.path().join("pid");
    let script = format!("echo $$ > {}; exec sleep 100000", pid_file.display());
    let create = [
        "service",
        "create",
        "--name",
        "task",
        "--update-monitor=1ms",
    ];
    let command = ["host", "sh", "-c", &script];
    first.ctl(&[&create[..], &["--replicas", "1"], &command].concat());
    let task = first.ctl(&["service", "ps", "task", "--quiet"]);
    let pid = wait_for_file(&pid_file);
    assert!(is_alive(&pid_file));
    for _ in 0..2 {
        second.ctl(&["node", "promote", "--wait", &id]);
        wait_managers(&worker, 3);
        assert!(worker.state_dir().join("raft").exists());
        // The new manager accepts writes.
        worker.ctl(&["node", "update", &id, "--label-add", "a=1"]);
        worker.ctl(&["node", "update", &id, "--label-add", "a=2"]);

        first.ctl(&["node", "demote", "--wait", &id]);
        wait_for("the manager is gone", TIMEOUT, || {
            if worker.socket().exists() {
                Err("still there".into())
            } else {
                Ok(())
            }
        });
        wait_raft_data_gone(&worker);
        wait_managers(&first, 2);
        wait_node_ready(&first, &id);
    }
    assert_eq!(first.ctl(&["service", "ps", "task", "--quiet"]), task);
    assert_eq!(
        std::fs::read_to_string(&pid_file).expect("read the PID file"),
        pid
    );
    assert!(is_alive(&pid_file));
}

#[test]
fn the_leader_and_a_stopped_manager_are_demoted() {
    let mut managers = three_managers();
    let leader = leader_of(&managers);
    managers.swap(0, leader);
    let [first, second, mut third] = managers;
    let [first_id, third_id] = [&first, &third].map(id_of);
    second.ctl(&["node", "demote", "--wait", &first_id]);
    wait_managers(&second, 2);
    wait_raft_data_gone(&first);
    wait_node_ready(&second, &first_id);

    // Promote the first manager again, so that a stopped one can be demoted without losing quorum.
    promote_to_third_manager(&second, &first, &first_id);
    third.kill();
    wait_manager_status(&second, &third_id, "UNREACHABLE");
    // Demoting the other live manager is rejected with a reason.
    let rejection = second.ctl_output(&["node", "demote", &first_id]);
    let text = String::from_utf8_lossy(&rejection.stderr).into_owned();
    assert!(!rejection.status.success());
    assert!(text.contains("loss of quorum"), "{text}");
    assert!(
        text.contains("1 managers are reachable, 2 are needed"),
        "{text}"
    );
    second.ctl(&["node", "demote", "--wait", &third_id]);
    third.start_and_wait_ready();
    wait_node_ready(&second, &third_id);
    wait_raft_data_gone(&third);
    wait_managers(&second, 2);
}

/// When `swarmctl` demotes several managers, the one that it is connected to goes last.
#[test]
fn connected_manager_is_demoted_last() {
    let mut managers = three_managers();
    let leader = leader_of(&managers);
    managers.swap(0, leader);
    let [survivor, connected, other] = &managers;
    let ids = [other, connected].map(id_of);
    let output = connected.ctl(&["node", "demote", "--wait", "self", &ids[0]]);
    assert_eq!(output.lines().collect::<Vec<_>>(), ids);
    assert!(UnixStream::connect(connected.socket()).is_err());
    wait_managers(survivor, 1);
}

/// Promotes `node`, whose ID is `id`, and waits until it sees three managers.
fn promote_to_third_manager(manager: &Swarmd, node: &Swarmd, id: &str) {
    manager.ctl(&["node", "promote", "--wait", id]);
    wait_managers(node, 3);
}

/// Waits until `node` knows the address of a manager.
fn wait_address(node: &Swarmd, manager: &Swarmd) {
    wait_for("the address is known", TIMEOUT, || {
        let members = status(node)["members"].to_string();
        if members.contains(&manager.remote()) {
            Ok(())
        } else {
            Err(members)
        }
    });
}

/// The manager keeps its Raft ID, and its peers remember the new address across restarts.
#[test]
fn manager_is_found_at_new_address() {
    let [first, mut second, mut third] = three_managers();
    let term_and_ids = || (status(&first)["term"].clone(), raft_ids(&first));
    let (term, before) = term_and_ids();
    second.kill();
    second.port = crate::harness::free_port();
    second.start_and_wait_for_socket();
    for node in [&first, &third, &second] {
        wait_managers(node, 3);
        wait_address(node, &second);
    }
    // The raft IDs are unchanged unless there was an election: a new leader does not know which
    // entries the moved manager acknowledged, and may admit it as a new member.
    let (term_now, after) = term_and_ids();
    assert!(term_now != term || after == before, "{after:?}");
    third.kill();
    third.start_and_wait_for_socket();
    wait_address(&third, &second);
    // A single manager updates its own address.
    let mut sole_manager = Swarmd::start(&[]);
    sole_manager.kill();
    sole_manager.port = crate::harness::free_port();
    sole_manager.start_and_wait_for_socket();
    wait_address(&sole_manager, &sole_manager);
}

#[test]
fn worker_fails_over_to_another_manager() {
    let [mut first, second, third] = three_managers();
    let worker = start_joiner(&first, "worker", &[]);
    let id = id_of(&worker);
    wait_node_ready(&third, &id);
    first.kill();
    wait_managers(&second, 2);
    wait_node_ready(&second, &id);
    // A new worker can join through a surviving manager.
    let new_worker = start_joiner(&third, "worker", &[]);
    wait_node_ready(&second, &id_of(&new_worker));
    first.start_and_wait_for_socket();
    wait_managers(&third, 3);
}

/// Waits for configs in the manager's local store, tolerating restarts.
fn wait_configs(node: &Swarmd, count: u64) {
    wait_for("the configs have arrived", TIMEOUT, || {
        let output = node.ctl_output(&["--format", "json", "cluster", "status"]);
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        let status: Value =
            serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
        match status["objectCounts"]["config"].as_u64() {
            Some(actual) if actual == count => Ok(()),
            actual => Err(format!("{actual:?} of {count}")),
        }
    });
}

/// Creates the configs numbered `from..to`, one at a time. Reconnects and retries after an error.
async fn create_configs(node: &Swarmd, from: u64, to: u64) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    let mut control = None;
    for index in from..to {
        let spec = config_spec(&format!("config-{index}"), vec![1; 20_000]);
        loop {
            let failure = match &mut control {
                None => match swarm_manager::cli::connect::control_socket(&node.socket()).await {
                    Ok(channel) => {
                        control = Some(ControlClient::new(channel));
                        continue;
                    }
                    Err(error) => format!("{error:#}"),
                },
                Some(connected) => {
                    let spec = Some(spec.clone());
                    match connected.create_config(CreateConfigRequest { spec }).await {
                        Ok(_) => break,
                        // An earlier attempt succeeded, but its response was lost.
                        Err(status) if status.code() == tonic::Code::AlreadyExists => break,
                        Err(status) => {
                            control = None;
                            status.to_string()
                        }
                    }
                }
            };

            let now = std::time::Instant::now();
            assert!(now < deadline, "config-{index}: {failure}");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }
}

/// A new member and a returning one both need entries that have been compacted.
#[tokio::test(flavor = "multi_thread")]
async fn lagging_members_receive_a_snapshot() {
    let first = Swarmd::start(&[]);
    first.compact_often().await;
    create_configs(&first, 0, 60).await;
    wait_compacted(&first);
    let mut second = start_joiner(&first, "manager", &[]);
    let third = start_joiner(&first, "manager", &[]);
    for node in [&second, &third] {
        wait_managers(node, 3);
        wait_configs(node, 60);
    }
    // The second manager is down while the raft log is compacted past its last entry.
    second.kill();
    create_configs(&third, 60, 140).await;
    second.start_and_wait_ready();
    wait_configs(&second, 140);
    wait_managers(&second, 3);
    // The restarted member is a voter, so the cluster tolerates one failure.
    drop(first);
    wait_managers(&second, 2);
    create_configs(&second, 140, 150).await;
    wait_configs(&third, 150);
}
