//! On-disk compatibility with the state directory and backup in `tests/data/v0.1`, which an earlier
//! version of this project wrote.

use crate::harness::members::{NO_EXECUTOR, config_count, create_config};
use crate::harness::swarmd::Swarmd;
use assert_cmd::Command;
use std::path::Path;
use swarm_manager::api::types::ListConfigsRequest;
use swarm_manager::identity::Clock;

/// Unix time at which the fixtures were written. The managers' clocks start at this time, so the
/// certificates never expire.
const WRITTEN_AT_UNIX_SECS: i64 = 1_798_157_586;

/// Returns a stopped node whose directory contains the unpacked archive `name`.
pub fn unpack(name: &str) -> Swarmd {
    let mut node = Swarmd::prepare(NO_EXECUTOR);
    node.enable_test_clock();
    node.set_clock(WRITTEN_AT_UNIX_SECS - Clock::system().unix_secs());
    let archive = format!("tests/data/v0.1/{name}.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["-xzf", &archive, "-C"]).arg(node.dir.path());
    tar.assert().success();
    node
}

fn swarm_db(command: &str, paths: &[&Path]) {
    let mut swarm_db = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    swarm_db.arg(command).args(paths).assert().success();
}

/// Starts the manager and checks that it serves the old objects and accepts a write.
async fn assert_serves_fixture(node: &mut Swarmd) {
    node.start_and_wait_ready();
    let service = &node.ctl_json(&["service", "ls"])[0];
    assert_eq!(service["id"], "j4aplob2tvylexlntodt8w83v");
    assert_eq!(service["image"], "nginx:1.27");
    let tasks = node.ctl_json(&["task", "ls"]);
    let tasks = tasks.as_array().unwrap();
    let mut ids: Vec<_> = tasks
        .iter()
        .filter_map(|task| task["id"].as_str())
        .collect();
    ids.sort();
    assert_eq!(
        ids,
        ["5vfpls3zdr3xcqeyi51daxsqr", "t1dm9ni72rmvbdf27b87x2iiu"]
    );
    let secret = node.ctl_json(&["secret", "inspect", "--raw", "password"]);
    assert_eq!(secret["id"], "hme4egucocdlr6h0r99nahp2v");

    let mut control = node.control().await;
    let configs = control.list_configs(ListConfigsRequest::default()).await;
    let config = configs.unwrap().into_inner().configs.remove(0);
    assert_eq!(config.spec.unwrap().data, b"port = 80");

    create_config(node, "after-upgrade").await;
    assert_eq!(config_count(node).await, 2);
    assert!(node.stop().0.success());
    swarm_db("check", &[&node.state_dir()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_starts_from_v0_1_state_directory() {
    let mut node = unpack("state");
    for command in ["inspect", "verify", "check"] {
        swarm_db(command, &[&node.state_dir()]);
    }
    assert_serves_fixture(&mut node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_starts_from_v0_1_backup() {
    let mut node = unpack("backup");
    let backup = node.dir.path().join("backup");
    swarm_db("verify", &[&backup]);
    swarm_db("restore", &[&backup, &node.state_dir()]);
    node.flags.push("--force-new-cluster".into());
    assert_serves_fixture(&mut node).await;
}
