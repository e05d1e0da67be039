//! Advertised addresses, address changes and port forwarding.

use crate::harness::group::Group;
use crate::harness::members::{create_config, id_of, start_managers, status};
use crate::harness::network::{Link, Network};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, failure_stderr, free_port, wait_for};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use swarm_manager::services::server::bind_remote;

fn member_addresses(node: &Swarmd) -> Vec<String> {
    let status = status(node);
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let mut addresses: Vec<String> = members
        .iter()
        .map(|member| member["addr"].as_str().unwrap_or_default().to_owned())
        .collect();
    addresses.sort();
    addresses
}

/// Behind the proxies, each manager's connections come from an address that it does not advertise.
#[tokio::test(flavor = "multi_thread")]
async fn observed_address_never_replaces_advertised_address() {
    let mut group = Group::start_with_proxies(3).await;
    let before = member_addresses(&group.nodes[0]);
    for index in 0..3 {
        group.kill_and_restart(index).await;
        group.wait_converged().await;
        for node in &group.nodes {
            assert_eq!(member_addresses(node), before);
        }
    }
}

/// The manager ignores the address in the backup: it picks a new one, or asks for
/// `--advertise-addr`.
#[tokio::test(flavor = "multi_thread")]
async fn restored_manager_drops_stale_address() {
    let mut old = Swarmd::start(&[]);
    create_config(&old, "kept").await;
    let backups = old.dir.path().join("backups");
    old.ctl(&["backup", "create", "--dir", &backups.display().to_string()]);
    old.kill();
    let entries = std::fs::read_dir(&backups).expect("a directory").flatten();
    let mut paths = entries.map(|entry| entry.path());
    let backup = paths.find(|path| path.join("BACKUP").exists());
    let new = Swarmd::prepare(&[]);
    let restored = Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg("restore")
        .arg(backup.expect("a backup"))
        .arg(new.state_dir())
        .output()
        .expect("swarm-db runs");
    assert!(restored.status.success(), "{restored:?}");
    // A wildcard listen address forces the manager to pick an address.
    let mut command = new.command();
    let arguments: Vec<String> = command
        .get_args()
        .map(|argument| argument.to_string_lossy().replace("127.0.0.1", "0.0.0.0"))
        .collect();
    let program = command.get_program().to_owned();
    command = Command::new(program);
    let mut child = command
        .args(arguments)
        .arg("--force-new-cluster")
        .stderr(std::fs::File::create(new.dir.path().join("log")).expect("a log file"))
        .spawn()
        .expect("swarmd starts");
    let log = || std::fs::read_to_string(new.dir.path().join("log")).unwrap_or_default();
    wait_for("the manager picks an address or exits", TIMEOUT, || {
        let exit = child.try_wait().map_err(|error| error.to_string())?;
        match (exit, member_addresses(&new).pop()) {
            (Some(status), _) => {
                let log = log();
                assert!(!status.success());
                assert!(log.contains("--advertise-addr"), "{log}");
                Ok(())
            }
            (None, Some(address)) => {
                assert!(!address.starts_with("127.0.0.1"), "{address}");
                assert!(address.ends_with(&format!(":{}", new.port)), "{address}");
                Ok(())
            }
            (None, None) => Err(log()),
        }
    });
    let _ = child.kill();
    let _ = child.wait();
}

/// A worker that joined through a forwarded port learns the manager's advertised address. It
/// reconnects to that address when the forwarded port no longer works.
#[tokio::test(flavor = "multi_thread")]
async fn worker_behind_forwarded_port_reconnects() {
    let manager = Swarmd::start(&[]);
    let network = Network::new();
    let worker_index = 1;
    let target = manager.remote().parse().expect("an address");
    let proxy_addr = network.add(&manager.state_dir(), target).to_string();
    let token = manager.token("worker");
    let flags = ["--join-addr", &proxy_addr, "--join-token", &token];
    let mut worker = Swarmd::prepare(&flags);
    let worker_addr = worker.remote().parse().expect("an address");
    network.add(&worker.state_dir(), worker_addr);
    worker.spawn();
    tokio::task::block_in_place(|| worker.wait_ready());
    let id = id_of(&worker);
    // The worker persists the addresses shortly after its first session starts.
    tokio::task::block_in_place(|| {
        let state_file = worker.state_dir().join("state.json");
        wait_for("the worker keeps the manager's address", TIMEOUT, || {
            let saved_addresses = std::fs::read_to_string(&state_file).unwrap_or_default();
            if saved_addresses.contains(&manager.remote()) {
                Ok(())
            } else {
                Err(saved_addresses)
            }
        });
    });
    // The proxy stands for a forwarded port. Block it; the manager has network index 0.
    network.set(worker_index, 0, Link::Lost);
    worker.kill();
    // Without its join flags, the worker has to use the persisted address.
    worker.remove_join_flags();
    let mut manager = manager;
    manager.kill();
    worker.spawn();
    tokio::task::block_in_place(|| {
        manager.start_and_wait_ready();
        wait_for("the worker is back", TIMEOUT, || {
            let record = manager.ctl_json(&["node", "inspect", "--raw", &id]);
            if record["status"]["state"] == "READY" {
                Ok(())
            } else {
                Err(record["status"].to_string())
            }
        });
    });
}

/// The warning appears only if the advertised address belongs to no local interface.
#[test]
fn non_local_address_is_reported_at_startup() {
    let non_local_addr = format!("192.0.2.1:{}", free_port());
    let mut node = Swarmd::prepare(&["--advertise-addr", &non_local_addr]);
    node.spawn();
    node.wait_line("no interface of this machine has the advertised address 192.0.2.1;");
    node.wait_ready();
    let mut nodes = start_managers(1);
    let log = nodes[0].read_log();
    assert!(!log.iter().any(|line| line.contains("no interface of")));
}

/// Of four managers, `nodes[3]` is down, and `nodes[0]` and `nodes[1]` have new ports. Both can
/// reach `nodes[2]`, but it missed a write and cannot be elected. The quorum is three, so each of
/// the two needs the other's vote, and `nodes[2]` has to give them each other's new address.
#[tokio::test(flavor = "multi_thread")]
async fn moved_managers_find_each_other_through_a_third() {
    let mut nodes = start_managers(4);
    nodes[2].kill();
    create_config(&nodes[0], "missed").await;
    for index in [0, 1, 3] {
        nodes[index].kill();
        nodes[index].port = free_port();
    }
    for node in &mut nodes[..3] {
        node.spawn();
    }
    wait_for("a leader", TIMEOUT, || {
        let leader = nodes[..2]
            .iter()
            .find(|node| status(node)["isLeader"] == true);
        leader
            .map(drop)
            .ok_or_else(|| status(&nodes[2]).to_string())
    });
}

#[test]
fn advertised_address_outside_the_listener_is_rejected() {
    let node = Swarmd::prepare(&["--advertise-addr", "fd42::1"]);
    let error = failure_stderr(&node.command().output().unwrap());
    assert!(error.contains("does not cover it"), "{error}");
}

#[tokio::test]
async fn wildcard_listener_accepts_both_address_families() {
    let listener = bind_remote("[::]:0".parse().unwrap()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    TcpStream::connect(("127.0.0.1", port)).unwrap();
    if TcpListener::bind("[::1]:0").is_ok() {
        TcpStream::connect(("::1", port)).unwrap();
    }
}
