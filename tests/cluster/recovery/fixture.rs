//! On-disk compatibility with the state directory and backup in `tests/data/recovered`.

use crate::harness::members::{config_count, create_config, status};
use crate::harness::swarmd::Swarmd;
use crate::harness::{assert_contains, stdout};
use crate::recovery::mistakes::{FORCE, quarantined_copies, swarm_db};
use swarm_manager::identity::Clock;

/// The Unix time at which the files were written. The clock starts there, so that the certificates
/// never expire.
const WRITTEN_AT_UNIX_SECS: i64 = 1_798_266_963;
const EPOCH: &str = "10189293447242451809";

fn unpack() -> Swarmd {
    let mut node = Swarmd::prepare(&[]);
    node.enable_test_clock();
    node.set_clock(WRITTEN_AT_UNIX_SECS - Clock::system().unix_secs());
    node.flags.push(FORCE.to_owned());
    let mut tar = assert_cmd::Command::new("tar");
    tar.args(["-xzf", "tests/data/recovered/manager.tar.gz", "-C"]);
    tar.arg(node.dir.path()).assert().success();
    node
}

async fn assert_serves_fixture(node: &mut Swarmd) {
    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["service", "ls"]), "nginx:1.27");
    assert_contains(&node.ctl(&["secret", "ls"]), "password");
    create_config(node, "new").await;
    assert_eq!(config_count(node).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn state_directory_opens_and_its_used_flag_stays_ignored() {
    let mut node = unpack();
    let copy = quarantined_copies(&node).remove(0);
    let configs = stdout(swarm_db("ls", &[&copy, "config".as_ref()]));
    assert_contains(&configs.unwrap(), "settings");
    assert_serves_fixture(&mut node).await;
    assert_contains(&status(&node)["epoch"].to_string(), EPOCH);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_restored() {
    let mut node = unpack();
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    let backup = node.dir.path().join("backup");
    stdout(swarm_db("restore", &[&backup, &node.state_dir()])).unwrap();
    assert_serves_fixture(&mut node).await;
}
