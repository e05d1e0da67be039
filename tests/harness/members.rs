//! Helpers for multi-manager clusters.

use super::swarmd::Swarmd;
use super::{TIMEOUT, eventually, output_text, wait_for};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use swarm_manager::api::types::{Annotations, ConfigSpec, CreateConfigRequest, ListConfigsRequest};

/// Flags of a node that runs tasks with the image `host` as its child processes.
pub const PROCESS_EXECUTOR: &[&str] = &["--executor=process"];

/// Starts a cluster of `count` managers. A later restart of one of them omits its join flags.
pub fn start_managers(count: usize) -> Vec<Swarmd> {
    let first = Swarmd::start(&[]);
    let token = first.token("manager");
    let address = first.remote();
    let mut nodes = vec![first];
    for _ in 1..count {
        let flags = ["--join-addr", &address, "--join-token", &token];
        let mut node = Swarmd::start(&flags);
        node.remove_join_flags();
        nodes.push(node);
    }
    wait_converged(&nodes);
    nodes
}

/// Starts a node that joins through `manager` as a `worker` or `manager`, with extra `flags`.
pub fn start_joiner(manager: &Swarmd, role: &str, flags: &[&str]) -> Swarmd {
    let (address, token) = (manager.remote(), manager.token(role));
    let mut node =
        Swarmd::start(&[&["--join-addr", &address, "--join-token", &token], flags].concat());
    // A manager can be ready before its join has ended. Its vote and data count only from then on.
    if role == "manager" {
        node.wait_logged("join completed");
    }
    node
}

/// Prepares a node with a copy of the state directory of `node`.
pub fn clone_node(node: &Swarmd) -> Swarmd {
    let copy = Swarmd::prepare(&[]);
    let copied = Command::new("cp")
        .arg("-a")
        .arg(node.state_dir())
        .arg(copy.state_dir())
        .status();
    assert!(copied.expect("cp runs").success());
    copy
}

/// Runs `swarm-db rejoin` on a stopped manager, with the address of `via` if one is given.
pub fn rejoin(node: &Swarmd, via: Option<&Swarmd>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.arg("rejoin").arg(node.state_dir());
    command.args(via.map(|via| format!("--join-addr={}", via.remote())));
    super::stdout(command.output().expect("swarm-db runs")).expect("rejoin");
}

/// Runs `swarm-db salvage` on a stopped node, and returns its report.
pub fn salvage(node: &Swarmd) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.arg("salvage").arg(node.state_dir());
    super::stdout(command.output().expect("swarm-db runs")).expect("salvage")
}

/// Returns `swarmctl cluster status` as JSON, or `null` if the manager does not respond.
pub fn status(node: &Swarmd) -> Value {
    let output = node.ctl_output(&["--format", "json", "cluster", "status"]);
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// Waits for a leader and returns its position in `nodes`. If several claim to lead, picks the one
/// with the highest raft term.
pub fn leader_of(nodes: &[Swarmd]) -> usize {
    wait_for("a leader is elected", TIMEOUT, || {
        let statuses = nodes.iter().map(status).enumerate();
        let leaders = statuses.filter(|(_, status)| status["isLeader"] == true);
        let newest = leaders.max_by_key(|(_, status)| status["term"].as_u64());
        newest.map(|(index, _)| index).ok_or("no leader".to_owned())
    })
}

/// Kills nodes as a power failure would. It freezes all of them first, or the last ones could elect
/// a leader and append entries between the kills.
pub fn kill_together(nodes: &mut [Swarmd]) {
    for node in nodes.iter_mut() {
        if node.is_running() {
            node.freeze();
        }
    }
    nodes.iter_mut().for_each(Swarmd::kill);
}

/// Counts the reachable voters in the output of [`status`].
pub fn reachable_voters(status: &Value) -> usize {
    let members = status["members"].as_array().into_iter().flatten();
    members
        .filter(|member| member["reachable"] == true && member["learner"] != true)
        .count()
}

/// Returns the raft IDs of the members by node ID.
pub fn raft_ids(node: &Swarmd) -> BTreeMap<String, String> {
    let status = status(node);
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let ids = members.into_iter().map(|member| {
        let node_id = member["nodeId"].as_str().unwrap_or_default().to_owned();
        (node_id, member["raftId"].to_string())
    });
    ids.collect()
}

/// Waits until every node lists `nodes.len()` members, all of them reachable voters, and all nodes
/// name the same leader.
pub fn wait_converged(nodes: &[Swarmd]) {
    wait_for("the group has converged", TIMEOUT, || {
        let statuses: Vec<Value> = nodes.iter().map(status).collect();
        for status in &statuses {
            let members = status["members"].as_array().cloned().unwrap_or_default();
            if members.len() != nodes.len()
                || reachable_voters(status) != nodes.len()
                || status["leaderRaftId"] != statuses[0]["leaderRaftId"]
            {
                return Err(status.to_string());
            }
        }
        if statuses.iter().any(|status| status["isLeader"] == true) {
            Ok(())
        } else {
            Err("no leader".to_owned())
        }
    });
}

/// Waits until all nodes have the same applied index.
pub fn wait_applied(nodes: &[Swarmd]) {
    wait_for("all nodes have applied the log", TIMEOUT, || {
        let applied = nodes
            .iter()
            .map(|node| status(node)["appliedIndex"].as_u64());
        let applied: Vec<_> = applied.collect();
        if applied[0].is_some() && applied.iter().all(|index| *index == applied[0]) {
            Ok(())
        } else {
            Err(format!("{applied:?}"))
        }
    });
}

/// Waits until all members have acknowledged the leader's last entry.
pub fn wait_acknowledged(nodes: &[Swarmd]) {
    wait_for("all members have acknowledged the log", TIMEOUT, || {
        let leader = nodes.iter().map(status).find(|s| s["isLeader"] == true);
        let leader = leader.ok_or("no leader")?;
        let members = leader["members"].as_array().cloned().unwrap_or_default();
        let is_caught_up = |member: &Value| member["matchIndex"] == leader["lastIndex"];
        if members.len() == nodes.len() && members.iter().all(is_caught_up) {
            Ok(())
        } else {
            Err(leader.to_string())
        }
    });
}

/// Waits until a manager has compacted its raft log, which it does in the background.
#[track_caller]
pub fn wait_compacted(node: &Swarmd) {
    wait_for(
        "the log is compacted",
        TIMEOUT,
        || match status(node)["firstIndex"].as_u64() {
            Some(2..) => Ok(()),
            index => Err(format!("its first index is {index:?}")),
        },
    );
}

/// Reads the node ID from the node's certificate.
pub fn id_of(node: &Swarmd) -> String {
    let certificate = std::fs::read(node.state_dir().join("certificates/swarm-node.crt"));
    let block =
        swarm_manager::identity::pki::pem::first(&certificate.expect("read the certificate"));
    let certificate = swarm_manager::identity::pki::cert::Certificate::from_der(
        &block.expect("parse the PEM").der,
    );
    let subject = certificate
        .expect("parse the DER")
        .node_subject()
        .expect("parse the subject");
    subject.node_id
}

pub fn config_spec(name: &str, data: Vec<u8>) -> ConfigSpec {
    ConfigSpec {
        annotations: Some(Annotations {
            name: name.to_owned(),
            ..Default::default()
        }),
        data,
        ..Default::default()
    }
}

/// Creates a config, retrying across leader changes.
pub async fn create_config(node: &Swarmd, name: &str) {
    let spec = config_spec(name, vec![1; 64]);
    let mut attempts = 0;
    eventually("create a config", || {
        attempts += 1;
        let (spec, is_retry) = (Some(spec.clone()), attempts > 1);
        async move {
            match node
                .control()
                .await
                .create_config(CreateConfigRequest { spec })
                .await
            {
                Err(status) if is_retry && status.code() == tonic::Code::AlreadyExists => Ok(()),
                Err(status) if status.code() == tonic::Code::AlreadyExists => panic!("{status}"),
                result => result.map(drop).map_err(|status| status.to_string()),
            }
        }
    })
    .await;
}

pub async fn config_count(node: &Swarmd) -> usize {
    let response = eventually("list configs", || async {
        let mut control = node.control().await;
        let response = control.list_configs(ListConfigsRequest::default()).await;
        response.map_err(|status| status.to_string())
    });
    response.await.into_inner().configs.len()
}

/// Asserts that `swarm-db verify --index` accepts the state of a stopped node.
pub fn assert_store_consistent(node: &Swarmd, context: &str) {
    let output = Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .args(["verify", "--index"])
        .arg(node.state_dir())
        .output()
        .expect("swarm-db runs");
    assert!(
        output.status.success(),
        "{context}: {}",
        output_text(&output)
    );
}

/// Reads every file under a directory.
pub fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut stack = vec![dir.to_owned()];
    while let Some(dir) = stack.pop() {
        for entry in std::fs::read_dir(dir)
            .expect("list the directory")
            .flatten()
        {
            match entry.path() {
                path if path.is_dir() => stack.push(path),
                // A killed node leaves sockets behind.
                path if !path.is_file() => {}
                path => {
                    let bytes = std::fs::read(&path).expect("read the file");
                    files.insert(path, bytes);
                }
            }
        }
    }
    files
}
