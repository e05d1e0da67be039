//! What a disk yields after a purge, however that purge or its erasure was interrupted.

use std::path::{Path, PathBuf};

use crate::harness::members::{
    PROCESS_EXECUTOR, create_config, start_managers, status, wait_applied,
};
use crate::harness::process::Process;
use crate::harness::remains::files_yielding;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, failure_stderr, output_text, wait_for};
use crate::recovery::failpoints::kill_at_failpoint;

pub const VALUE: &str = "qZ7#vK2@xW9!jB4%";

/// Creates and removes a secret, so that only its history and remains have `value`.
pub fn leak_secret(node: &Swarmd, name: &str, value: &str) {
    let file = node.dir.path().join("value");
    std::fs::write(&file, value).unwrap();
    node.ctl(&["secret", "create", name, file.to_str().unwrap()]);
    node.ctl(&["secret", "rm", name]);
}

pub fn spawn_purge(node: &Swarmd, object: &str) -> Process {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_swarmctl"));
    command.arg("--socket").arg(node.socket());
    Process::spawn(command.args(["history", "purge", object]))
}

/// Runs the purge of `object` until it is stored, and then kills the command.
pub fn interrupt_purge(node: &Swarmd, object: &str) {
    let requested = || status(node)["erasure"]["version"].as_u64();
    let before = requested();

    let mut purge = spawn_purge(node, object);
    wait_for("the purge is stored", TIMEOUT, || {
        // The command fails if the leader changes, as it may on a busy machine.
        if purge.0.try_wait().unwrap().is_some_and(|it| !it.success()) {
            purge = spawn_purge(node, object);
        }
        (requested() > before).then_some(()).ok_or_else(String::new)
    });
}

pub fn wait_erased(node: &Swarmd) {
    wait_for("the manager has erased", TIMEOUT, || {
        let erasure = &status(node)["erasure"];
        let is_done = erasure["isDone"] == true && erasure["awaitedServices"].is_null();
        let is_requested = erasure["version"].is_u64();
        (is_requested && is_done)
            .then_some(())
            .ok_or(erasure.to_string())
    });
}

pub fn back_up(node: &Swarmd) -> PathBuf {
    let dir = node.dir.path().join("backups");
    let info = node.ctl_json(&["backup", "create", "--dir", dir.to_str().unwrap()]);
    info["path"].as_str().unwrap().into()
}

#[track_caller]
pub fn assert_erased(dir: &Path) {
    assert_eq!(files_yielding(dir, VALUE, &[]), [] as [PathBuf; 0]);
}

/// Kills `node`, and asserts that its disk does not yield the value.
#[track_caller]
fn assert_erased_on(node: &mut Swarmd) {
    node.kill();
    assert_erased(&node.state_dir());
}

#[test]
fn search_finds_a_deleted_value_in_the_log_and_in_the_database() {
    let mut node = Swarmd::start(&[]);
    node.ctl(&["cluster", "update", "--history-secret-retention=0s"]);
    leak_secret(&node, "key", VALUE);
    node.kill();

    let files = files_yielding(&node.state_dir(), VALUE, &[]);
    for place in ["raft/log/", "raft/db/"] {
        assert_contains(&format!("{files:?}"), place);
    }
}

#[test]
fn purge_returns_once_the_managers_have_erased_and_names_the_others() {
    let mut nodes = start_managers(3);
    leak_secret(&nodes[0], "key", VALUE);
    wait_applied(&nodes);
    nodes[2].kill();

    let purge = nodes[1].ctl_json(&["history", "purge", "secret/key"]);
    assert_erased_on(&mut nodes[1]);
    let pending = purge["pendingManagers"].as_array().unwrap();
    assert!(matches!(pending.len(), 1 | 2), "{purge}");
    wait_erased(&nodes[0]);
    assert_erased_on(&mut nodes[0]);
}

#[test]
fn purge_of_a_name_without_a_history_erases() {
    let mut node = Swarmd::start(&[]);
    node.ctl(&["cluster", "update", "--history-secret-retention=0s"]);
    leak_secret(&node, "key", VALUE);

    let output = node.ctl_output(&["history", "purge", "unknown"]);
    assert!(output.status.success(), "{output:?}");
    assert_contains(&output_text(&output), "unknown has no history");
    assert_erased_on(&mut node);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_at_any_step_of_a_purge_is_followed_by_the_erasure() {
    let mut node = Swarmd::start(&[]);
    for point in [
        "erasure::before_compact",
        "log::after_compact",
        "rotation::switched",
        "rotation::done",
    ] {
        node.stop();
        kill_at_failpoint(&mut node, point, 1);
        node.start_and_wait_ready();
        leak_secret(&node, "key", VALUE);
        failure_stderr(&node.ctl_output(&["history", "purge", "secret/key"]));
        assert!(!node.wait_exit().success());

        node.env.clear();
        node.start_and_wait_ready();
        wait_erased(&node);
        assert_erased_on(&mut node);
        node.start_and_wait_ready();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn ordinary_compaction_does_not_hide_a_purge_from_a_new_manager() {
    let mut node = Swarmd::prepare(&[]);
    node.hold_at("rotation::switched");
    node.start_and_wait_ready();
    node.compact_often().await;

    // The thread that erases is busy with a rotation, whose new key seals the value.
    let request = swarm_manager::api::admin::RotateDataKeyRequest {};
    node.admin().await.rotate_data_key(request).await.unwrap();
    wait_for("the new key is in use", TIMEOUT, || {
        let phase = &status(&node)["dataKeyRotation"];
        phase["keyId"]
            .as_str()
            .filter(|id| !id.is_empty())
            .map(drop)
            .ok_or(phase.to_string())
    });
    leak_secret(&node, "key", VALUE);
    interrupt_purge(&node, "secret/key");

    let version = status(&node)["erasure"]["version"].as_u64();
    for round in 0.. {
        if status(&node)["firstIndex"].as_u64() > version {
            break;
        }
        for number in 0..10 {
            create_config(&node, &format!("c{round}-{number}")).await;
        }
    }

    node.release();
    wait_erased(&node);
    assert_erased_on(&mut node);
}

/// A peer that is catching up would otherwise need one snapshot after another.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn failed_erasure_is_repeated_and_drops_no_later_entries() {
    const FAILURE: &str = "data key rotation failed";
    let mut node = Swarmd::prepare(&[]);
    node.hold_at("erasure::before_compact");
    node.start_and_wait_ready();
    leak_secret(&node, "key", VALUE);
    interrupt_purge(&node, "secret/key");
    node.wait_held();

    // Without the key file, each attempt fails after it has compacted the log.
    let key_file = node.state_dir().join("certificates/swarm-node.key");
    let aside = node.dir.path().join("aside.key");
    std::fs::rename(&key_file, &aside).unwrap();
    node.release();
    node.wait_line(FAILURE);
    let first_index = status(&node)["firstIndex"].as_u64().unwrap();

    create_config(&node, "later").await;
    node.read_log();
    node.wait_line(FAILURE);
    std::fs::rename(&aside, &key_file).unwrap();
    wait_erased(&node);
    assert_eq!(status(&node)["firstIndex"], first_index);
    assert_erased_on(&mut node);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn kill_after_the_snapshot_with_a_purge_is_followed_by_the_erasure() {
    let mut nodes = start_managers(3);
    leak_secret(&nodes[0], "key", VALUE);
    wait_applied(&nodes);
    nodes[2].stop();
    nodes[0].ctl(&["history", "purge", "secret/key"]);
    wait_erased(&nodes[1]);

    let late = &mut nodes[2];
    kill_at_failpoint(late, "snapshot::after_active", 1);
    late.spawn();
    assert!(!late.wait_exit().success());
    assert!(!files_yielding(&late.state_dir(), VALUE, &[]).is_empty());

    late.env.clear();
    late.start_and_wait_ready();
    wait_erased(late);
    assert_erased_on(late);
}

/// Starts a manager with a service whose variable has the value, and whose tasks stop slowly.
fn start_with_service() -> Swarmd {
    let node = Swarmd::start(&["--executor=sim"]);
    let create = format!(
        "service create --name=web --env=PASSWORD={VALUE} --container-label=sim.stop=2s \
         --update-monitor=100ms web:1"
    );
    node.ctl(&Vec::from_iter(create.split(' ')));
    node
}

#[test]
fn purge_of_a_removed_service_waits_for_its_tasks() {
    let mut node = start_with_service();
    node.ctl(&["service", "rm", "web"]);
    node.ctl(&["history", "purge", "web"]);
    assert_erased_on(&mut node);
}

#[test]
fn backup_waits_for_the_tasks_of_a_purged_service() {
    let mut node = start_with_service();
    assert!(!files_yielding(&back_up(&node), VALUE, &[]).is_empty());

    node.ctl(&["service", "rm", "web"]);
    interrupt_purge(&node, "web");
    assert_erased(&back_up(&node));
    assert_erased_on(&mut node);
}

#[test]
fn purge_of_an_updated_service_erases_its_previous_spec_and_old_tasks() {
    let mut node = start_with_service();
    let update = "service update --env-rm=PASSWORD --container-label-add=sim.start=1h -d web";
    node.ctl(&Vec::from_iter(update.split(' ')));
    let error = failure_stderr(&node.ctl_output(&["history", "purge", "web"]));
    assert_contains(&error, "still need an earlier spec");

    node.ctl(&["service", "update", "--container-label-rm=sim.start", "web"]);
    node.ctl(&["history", "purge", "web"]);
    assert_erased(&back_up(&node));
    node.ctl(&["service", "scale", "web=2"]);
    assert_erased_on(&mut node);
}

#[test]
fn purge_of_a_label_fails_until_the_tasks_with_it_are_replaced() {
    let mut node = Swarmd::start(&["--executor=sim"]);
    let ctl = |line: &str| node.ctl(&Vec::from_iter(line.split(' ')));
    ctl(&format!(
        "service create --name=web --label=token={VALUE} --update-monitor=100ms web:1"
    ));

    ctl("service update --label-rm=token web");
    assert_contains(&ctl("service inspect web"), VALUE);
    let error = failure_stderr(&node.ctl_output(&["history", "purge", "web"]));
    assert_contains(&error, "service update --force");
    // The previous spec goes all the same.
    assert!(!ctl("service inspect web").contains(VALUE));

    // An added label is in no task, and so holds up nothing.
    ctl("service update --force web");
    ctl("service update --label-add=team=shop web");
    ctl("history purge web");
    assert_erased_on(&mut node);
}

#[test]
fn purge_erases_the_job_of_a_release_command_that_was_dropped() {
    let mut node = Swarmd::start(PROCESS_EXECUTOR);
    let ctl = |line: &str| node.ctl(&Vec::from_iter(line.split(' ')));
    ctl(&format!(
        "service create --name=web --env=PASSWORD={VALUE} --update-monitor=100ms \
         --label=swarmmanager.release-command=true host sleep 1000"
    ));

    ctl("service update --env-rm=PASSWORD --label-rm=swarmmanager.release-command web");
    assert_contains(&ctl("service ps web.release"), "Complete");
    ctl("history purge web");
    failure_stderr(&node.ctl_output(&["service", "inspect", "web.release"]));
    assert_erased_on(&mut node);
}

#[test]
fn purge_of_a_rotated_secret_erases_the_version_that_a_rollback_would_need() {
    let mut node = Swarmd::start(&["--executor=sim"]);
    let path = node.dir.path().join("value");
    let file = path.to_str().unwrap();
    std::fs::write(file, VALUE).unwrap();
    node.ctl(&["secret", "create", "key", file]);
    let create = "service create --name=web --secret=key --update-monitor=100ms web:1";
    node.ctl(&Vec::from_iter(create.split(' ')));

    std::fs::write(file, "new").unwrap();
    node.ctl(&["secret", "rotate", "key", file]);
    node.ctl(&["history", "purge", "key"]);
    assert_erased_on(&mut node);
}
