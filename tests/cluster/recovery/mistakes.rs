//! Recovery from operator mistakes, which must lose no acknowledged write. Also covers diagnostics
//! for keys, tokens and certificates, and disk usage.
//!
//! Raft data that a node gives up is moved to its `quarantine` directory instead of being deleted.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::harness::members::{
    config_count, create_config, id_of, kill_together, raft_ids, rejoin, start_joiner,
    start_managers, status, wait_applied, wait_converged,
};
use crate::harness::mounts::SmallDisk;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, free_port, output_text, scaled, wait_for};
use crate::security::autolock::{enable_autolock, write_unlock_key};
use swarm_manager::storage::dir::files::disk_usage;

pub const FORCE: &str = "--force-new-cluster";

/// Replaces the node's flags with `flags`.
pub fn set_flags(node: &mut Swarmd, flags: &[&str]) {
    node.flags = flags.iter().map(|flag| flag.to_string()).collect();
}

/// Replaces the node's flags with those for joining through `manager` as a `worker` or `manager`.
pub fn set_join_flags(node: &mut Swarmd, manager: &Swarmd, role: &str) {
    set_flags(
        node,
        &[
            "--join-addr",
            &manager.remote(),
            "--join-token",
            &manager.token(role),
        ],
    );
}

/// Starts a node that joins through `manager` as a `worker` or `manager`.
pub fn join(manager: &Swarmd, role: &str) -> Swarmd {
    start_joiner(manager, role, &[])
}

/// Waits until `swarmctl` succeeds and prints `expected`, and returns its output.
fn wait_output(node: &Swarmd, args: &[&str], expected: &str) -> String {
    wait_for(expected, TIMEOUT, || {
        let output = node.ctl_output(args);
        let text = output_text(&output);
        if output.status.success() && text.contains(expected) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

/// Waits until `swarmctl cluster status` prints `expected`, and returns its output.
pub fn wait_status(node: &Swarmd, expected: &str) -> String {
    wait_output(node, &["cluster", "status"], expected)
}

pub fn wait_config(node: &Swarmd, name: &str) {
    wait_output(node, &["config", "ls"], name);
}

pub fn swarm_db(subcommand: &str, paths: &[&Path]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg(subcommand)
        .args(paths)
        .output()
        .unwrap()
}

/// Returns the paths in the node's `quarantine` directory.
pub fn quarantined_copies(node: &Swarmd) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.state_dir().join("quarantine"));
    entries
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path())
        .collect()
}

/// Creates a backup and returns its path.
pub fn back_up(node: &Swarmd) -> PathBuf {
    let dir = node.dir.path().join("backups");
    let info = node.ctl_json(&["backup", "create", "--dir", dir.to_str().unwrap()]);
    info["path"].as_str().unwrap().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn majority_keeps_its_writes_when_a_minority_is_forced() {
    let mut nodes = start_managers(3);
    // Force a new cluster on a manager that has missed a write, while the majority cannot respond.
    nodes[2].kill();
    create_config(&nodes[0], "acknowledged").await;
    nodes[..2].iter().for_each(Swarmd::freeze);
    set_flags(&mut nodes[2], &[FORCE]);
    nodes[2].start_and_wait_for_socket();
    create_config(&nodes[2], "minority").await;
    // Removing a node in the forced group must not affect the original group.
    nodes[2].ctl(&["node", "rm", "--force", &id_of(&nodes[1])]);
    nodes[..2].iter().for_each(Swarmd::thaw);
    wait_config(&nodes[0], "acknowledged");
    // Both sides name the same one. The removed node is told too little to compare them.
    let reason = "because it was recovered from the other";
    wait_status(&nodes[2], &format!("keep this side, {reason}"));
    let advice = format!("keep the side at {}, {reason}", nodes[2].remote());
    assert_contains(&wait_status(&nodes[0], &advice), "swarm-db rejoin");
    wait_status(&nodes[1], "has removed this node");

    // The majority has served beside the other side, which does not fence it after a restart.
    for node in &nodes[..2] {
        wait_for("the meeting is stored", TIMEOUT, || {
            let record = std::fs::read_to_string(node.state_dir().join("safety/fence"));
            let record = record.unwrap_or_default();
            record.find("Lifted").ok_or(record)
        });
    }
    kill_together(&mut nodes[..2]);
    nodes[..2]
        .iter_mut()
        .for_each(Swarmd::start_and_wait_for_socket);
    wait_config(&nodes[1], "acknowledged");

    nodes[2].kill();
    rejoin(&nodes[2], Some(&nodes[0]));
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    wait_config(&nodes[2], "acknowledged");
    for node in &nodes {
        wait_for("the alarm is cleared", TIMEOUT, || {
            let text = wait_status(node, "3 of 3");
            if text.contains("split brain") {
                Err(text)
            } else {
                Ok(())
            }
        });
    }
    assert_contains(
        &output_text(&swarm_db("inspect", &[&quarantined_copies(&nodes[2])[0]])),
        "minority",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn used_force_flag_is_still_ignored_after_demotion() {
    let mut first = Swarmd::start(&[]);
    first.kill();
    set_flags(&mut first, &[FORCE]);
    first.start_and_wait_ready();
    let id = id_of(&first);
    let mut nodes = [join(&first, "manager"), join(&first, "manager"), first];
    wait_converged(&nodes);
    // The epoch identifies the raft group. Another forced recovery would change it.
    let epoch = status(&nodes[0])["epoch"].clone();
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    nodes[2].wait_line("raft data erased");
    nodes[0].ctl(&["node", "promote", "--wait", &id]);
    wait_converged(&nodes);
    nodes[2].kill();
    create_config(&nodes[0], "acknowledged").await;
    kill_together(&mut nodes);

    nodes
        .iter_mut()
        .rev()
        .for_each(Swarmd::start_and_wait_for_socket);
    wait_converged(&nodes);
    wait_config(&nodes[2], "acknowledged");
    assert_eq!(status(&nodes[2])["epoch"], epoch);

    // A manual start without the flag lets it act again.
    kill_together(&mut nodes);
    set_flags(&mut nodes[2], &[]);
    nodes[2].start_and_wait_for_socket();
    nodes[2].kill();
    set_flags(&mut nodes[2], &[FORCE]);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes[2..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn running_member_is_fenced_by_a_recovery_at_a_new_address() {
    let mut nodes = start_managers(3);
    nodes[2].kill();
    create_config(&nodes[0], "acknowledged").await;
    kill_together(&mut nodes);
    // The second manager is lost for good. The third, which missed the write, becomes `nodes[1]`.
    nodes.remove(1);
    nodes[1].start_and_wait_for_socket();
    set_flags(&mut nodes[0], &[FORCE]);
    nodes[0].port = free_port();
    nodes[0].start_and_wait_for_socket();
    let advice = format!("--join-addr {}", nodes[0].remote());
    assert_contains(&wait_status(&nodes[1], &advice), "fenced");
}

/// `nodes[1]` is down while `nodes[3]` joins and `nodes[0]` is demoted. It must then form a quorum
/// with `nodes[3]`, which its own member list lacks.
#[tokio::test(flavor = "multi_thread")]
async fn majority_with_an_outdated_member_list_elects_a_leader() {
    let mut nodes = start_managers(3);
    nodes[1].kill();
    nodes.push(join(&nodes[0], "manager"));
    wait_status(&nodes[2], "3 of 4 reachable");
    nodes[2].ctl(&["node", "demote", "--wait", &id_of(&nodes[0])]);
    create_config(&nodes[3], "acknowledged").await;
    wait_applied(&nodes[2..]);
    nodes[0].kill();
    nodes[2].kill();
    wait_status(&nodes[3], "no quorum");
    nodes[1].start_and_wait_for_socket();
    wait_config(&nodes[1], "acknowledged");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_known_address_is_enough_after_all_managers_move() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "acknowledged").await;
    kill_together(&mut nodes);
    for node in &mut nodes {
        node.port = free_port();
    }
    let first = nodes[0].remote();
    for node in &mut nodes[1..] {
        set_flags(node, &["--join-addr", &first]);
    }
    nodes.iter_mut().for_each(Swarmd::start_and_wait_for_socket);
    for node in &nodes {
        wait_status(&nodes[1], &node.remote());
    }
    wait_config(&nodes[1], "acknowledged");
}

#[test]
fn removed_node_with_an_outdated_token_creates_no_cluster() {
    let manager = Swarmd::start(&[]);
    let mut removed_node = join(&manager, "worker");
    removed_node.kill();
    let manager_id = id_of(&manager);
    let ids = manager.ctl(&["node", "ls", "-q"]);
    let id = ids.lines().find(|id| *id != manager_id).unwrap();
    manager.ctl(&["node", "rm", "--force", id]);
    manager.ctl(&["cluster", "update", "--rotate-join-token", "worker"]);
    // At startup, the node asks the manager whether it was removed. That request has a short
    // timeout, so a loaded machine may need several starts.
    wait_for("the removal is detected", TIMEOUT, || {
        removed_node.spawn();
        removed_node.wait_any_line(&["join token not used", "joining failed"]);
        removed_node.kill();
        quarantined_copies(&removed_node)
            .pop()
            .ok_or_else(String::new)
    });

    set_flags(&mut removed_node, &[]);
    assert_contains(
        &removed_node.start_expecting_failure(),
        "has not joined again",
    );
    assert!(
        crate::membership::leave::leave(&removed_node, &["--force"])
            .status
            .success()
    );
    removed_node.start_and_wait_ready();
}

#[test]
fn removed_manager_reports_its_removal_and_joins_with_a_token() {
    let mut nodes = start_managers(3);
    let mut removed_node = nodes.remove(2);
    let id = id_of(&removed_node);
    removed_node.kill();
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    nodes[0].ctl(&["node", "rm", "--force", &id]);
    wait_applied(&nodes);
    for flags in [&[][..], &[FORCE]] {
        set_flags(&mut removed_node, flags);
        assert_contains(
            &removed_node.start_expecting_failure(),
            "was removed from the cluster",
        );
        assert!(quarantined_copies(&removed_node).is_empty());
    }

    set_join_flags(&mut removed_node, &nodes[0], "worker");
    removed_node.start_and_wait_ready();
    assert_ne!(id_of(&removed_node), id);
    assert_eq!(raft_ids(&nodes[0]).len(), 2);
    assert!(
        swarm_db("verify", &[&quarantined_copies(&removed_node)[0]])
            .status
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn forcing_a_restored_backup_is_refused_while_the_majority_runs() {
    let mut nodes = start_managers(3);
    let backup = back_up(&nodes[2]);
    nodes[2].kill();
    create_config(&nodes[0], "acknowledged").await;
    std::fs::remove_dir_all(nodes[2].state_dir()).unwrap();
    assert!(
        swarm_db("restore", &[&backup, &nodes[2].state_dir()])
            .status
            .success()
    );
    set_flags(&mut nodes[2], &[FORCE]);
    let log = nodes[2].start_expecting_failure();
    assert_contains(&log, "swarm-db rejoin");

    rejoin(&nodes[2], None);
    set_flags(&mut nodes[2], &[]);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    wait_config(&nodes[2], "acknowledged");
}

#[test]
fn manager_added_after_the_backup_rejoins_with_a_token() {
    let mut first = Swarmd::start(&[]);
    let backup = back_up(&first);
    let mut late_manager = join(&first, "manager");
    let id = id_of(&late_manager);
    late_manager.kill();
    first.kill();
    std::fs::remove_dir_all(first.state_dir()).unwrap();
    assert!(
        swarm_db("restore", &[&backup, &first.state_dir()])
            .status
            .success()
    );
    set_flags(&mut first, &[FORCE]);
    first.start_and_wait_ready();

    rejoin(&late_manager, Some(&first));
    assert_contains(
        &late_manager.start_expecting_failure(),
        "swarmd leave --force",
    );
    let left = crate::membership::leave::leave(&late_manager, &["--force"]);
    assert!(left.status.success());
    late_manager.start_and_wait_ready();
    assert_ne!(id_of(&late_manager), id);
    assert_eq!(quarantined_copies(&late_manager).len(), 2);
    wait_converged(&[first, late_manager]);
}

#[tokio::test(flavor = "multi_thread")]
async fn contradictory_identities_never_erase_data() {
    let (other, mut node) = (Swarmd::start(&[]), Swarmd::start(&[]));
    create_config(&node, "acknowledged").await;
    node.kill();
    set_join_flags(&mut node, &other, "manager");
    assert_contains(
        &node.start_expecting_failure(),
        "belongs to another cluster",
    );

    let certificate = node.state_dir().join("certificates/swarm-node.crt");
    let pem = std::fs::read(&certificate).unwrap();
    std::fs::remove_file(&certificate).unwrap();
    assert_contains(&node.start_expecting_failure(), "renew-certs");
    std::fs::write(&certificate, pem).unwrap();
    // An Engine's leftover raft log directory is reported, but does not prevent the start.
    std::fs::create_dir(node.state_dir().join("raft/wal-v3-encrypted")).unwrap();
    set_flags(&mut node, &[]);
    node.start_and_wait_ready();
    assert_contains(&node.log_lines.join("\n"), "wal-v3-encrypted");
    assert_eq!(config_count(&node).await, 1);
    node.kill();

    let mut worker = join(&other, "worker");
    worker.kill();
    std::fs::rename(
        node.state_dir().join("raft"),
        worker.state_dir().join("raft"),
    )
    .unwrap();
    set_flags(&mut worker, &[FORCE]);
    assert_contains(&worker.start_expecting_failure(), "is a worker");
    set_join_flags(&mut worker, &other, "worker");
    worker.start_and_wait_ready();
    assert!(
        quarantined_copies(&worker)[0]
            .join("raft/db/ACTIVE")
            .exists()
    );
}

#[test]
fn raft_directory_may_be_a_mount_point() {
    let first = Swarmd::start(&[]);
    let mut node = Swarmd::prepare(&[]);
    let raft = node.state_dir().join("raft");
    let Some(_disk) = SmallDisk::mount(&raft, "256m") else {
        return;
    };
    set_join_flags(&mut node, &first, "manager");
    node.start_and_wait_ready();
    let mut nodes = [first, node];
    wait_converged(&nodes);
    let id = id_of(&nodes[1]);
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    nodes[1].wait_line("raft data erased");
    assert_eq!(std::fs::read_dir(&raft).unwrap().count(), 0);
    nodes[0].ctl(&["node", "promote", "--wait", &id]);
    wait_converged(&nodes);
}

#[test]
fn locked_peers_are_not_mistaken_for_lost_ones() {
    let mut nodes = start_managers(3);
    let key = enable_autolock(&nodes);
    let [key_flag, key_file] = write_unlock_key(&nodes[0], &key);
    let unlock = ["unlock", &key_flag, &key_file];
    kill_together(&mut nodes);
    for node in &mut nodes {
        node.spawn();
        node.wait_line("node is locked");
    }
    nodes[0].ctl(&unlock);
    for peer in &nodes[1..] {
        let text = wait_status(&nodes[0], &format!("{} is locked", peer.remote()));
        assert!(!text.contains("cluster recover"), "{text}");
    }
    for command in [&["node", "ls"][..], &["doctor"]] {
        wait_for("advice to unlock instead of forcing", TIMEOUT, || {
            let text = output_text(&nodes[0].ctl_output(command));
            (text.contains("swarmctl unlock") && !text.contains("cluster recover"))
                .then_some(())
                .ok_or(text)
        });
    }
    nodes[2].kill();
    wait_status(&nodes[0], &format!("{} is unreachable", nodes[2].remote()));

    nodes[0].kill();
    set_flags(&mut nodes[0], &[FORCE, &key_flag, &key_file]);
    assert_contains(&nodes[0].start_expecting_failure(), "is locked, not lost");
    set_flags(&mut nodes[0], &[&key_flag, &key_file]);
    nodes[0].start_and_wait_for_socket();
    nodes[1].ctl(&unlock);
    wait_status(&nodes[0], "2 of 3 reachable");
}

#[test]
fn backup_without_a_quorum_warns_before_the_election_timeout() {
    let mut nodes = start_managers(2);
    nodes[1].kill();
    wait_status(&nodes[0], "1 of 2 reachable");
    let dir = nodes[0].dir.path().join("backups");
    let backup = nodes[0].ctl_output(&["backup", "create", "--dir", dir.to_str().unwrap()]);
    // The "2" is the first digit of a timestamp.
    assert_contains(&output_text(&backup), "no leader since 2");
}

#[test]
fn verify_rejects_what_a_start_rejects() {
    let (mut node, other) = (Swarmd::start(&[]), Swarmd::start(&[]));
    node.kill();
    let dir = node.state_dir();
    let (root, certificate) = (
        "certificates/swarm-root-ca.crt",
        "certificates/swarm-node.crt",
    );
    let garbage_files = [root, certificate, "state.json"].map(|file| (file, b"rubbish".to_vec()));
    let foreign_files = [root, certificate]
        .map(|file| (file, std::fs::read(other.state_dir().join(file)).unwrap()));
    // Change the first character of the second base64 line. The first line follows a blank one,
    // starts with "M" and takes 65 bytes. The character lies inside the private scalar, so the key
    // is wrong but still parses.
    let key = "certificates/swarm-node.key";
    let mut pem = std::fs::read_to_string(dir.join(key)).unwrap();
    let position = pem.find("\n\nM").unwrap() + 2 + 65;
    pem.replace_range(
        position..=position,
        if &pem[position..=position] == "A" {
            "B"
        } else {
            "A"
        },
    );
    for (file, content) in garbage_files
        .into_iter()
        .chain(foreign_files)
        .chain([(key, pem.into_bytes())])
    {
        let (path, saved) = (dir.join(file), node.dir.path().join("saved"));
        let existed = std::fs::rename(&path, &saved).is_ok();
        std::fs::write(&path, content).unwrap();
        for subcommand in ["verify", "inspect"] {
            assert_eq!(
                swarm_db(subcommand, &[&dir]).status.code(),
                Some(2),
                "{subcommand} {file}"
            );
        }
        let error = node.start_expecting_failure();
        if file == root {
            assert_contains(&error, "swarm-db renew-certs");
        }
        std::fs::remove_file(&path).unwrap();
        if existed {
            std::fs::rename(&saved, &path).unwrap();
        }
    }
    assert!(swarm_db("verify", &[&dir]).status.success());

    let dry_run = output_text(&node.command().args([FORCE, "--dry-run"]).output().unwrap());
    // The object counts include one cluster.
    assert_contains(&dry_run, "cluster 1");
    assert_contains(&dry_run, "Last entry");
    assert!(!dry_run.contains("WARN"), "{dry_run}");
}

#[test]
fn server_that_returns_after_its_restore_is_to_be_turned_off() {
    let mut old = Swarmd::start(&[]);
    let backup = back_up(&old);
    old.kill();

    let mut new = Swarmd::prepare(&[FORCE]);
    let restored = swarm_db("restore", &[&backup, &new.state_dir()]);
    assert!(restored.status.success(), "{}", output_text(&restored));
    new.start_and_wait_for_socket();
    wait_status(&new, "1 of 1");
    old.start_and_wait_for_socket();

    wait_status(&new, &format!("turn off the host at {}", old.remote()));
    let status = wait_status(&old, "turn off this host");
    assert!(!status.contains("swarm-db rejoin"), "{status}");
}

#[test]
fn backup_commands_name_the_missing_keys() {
    let mut node = Swarmd::prepare(&[]);
    node.env
        .push(("SWARM_ROOT_CA_PASSPHRASE".into(), "secret".into()));
    node.start_and_wait_ready();
    let backup = back_up(&node);
    let verified = node.ctl_output(&["backup", "verify", backup.to_str().unwrap()]);
    let restored = swarm_db("restore", &[&backup, &node.dir.path().join("first")]);
    for output in [verified, restored] {
        assert_contains(&output_text(&output), "SWARM_ROOT_CA_PASSPHRASE");
    }

    node.ctl(&["cluster", "update", "--autolock"]);
    wait_for("the key file is locked", TIMEOUT, || {
        let key = std::fs::read_to_string(node.state_dir().join("certificates/swarm-node.key"));
        key.unwrap().find("ENCRYPTED").ok_or_else(String::new)
    });
    let restored = swarm_db(
        "restore",
        &[&back_up(&node), &node.dir.path().join("second")],
    );
    assert_contains(
        &output_text(&restored),
        "when the backup was made (fingerprint ",
    );
}

#[test]
fn rotated_token_is_reported_as_replaced() {
    let manager = Swarmd::start(&[]);
    let mut worker = Swarmd::prepare(&[]);
    set_join_flags(&mut worker, &manager, "worker");
    manager.ctl(&["cluster", "update", "--rotate-join-token", "worker"]);
    // The "2" is the first digit of a timestamp.
    assert_contains(&worker.start_expecting_failure(), "was replaced at 2");
}

#[test]
fn deny_list_entry_outlives_replaced_certificates() {
    let manager = Swarmd::start(&[]);
    let worker = join(&manager, "worker");
    let id = id_of(&worker);
    let expiry = || {
        let text = manager.ctl(&["node", "inspect", "--pretty", &id]);
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("Certificate expires: "))?;
        humantime::parse_rfc3339(line).ok()
    };
    let original_expiry = expiry().unwrap();
    manager.ctl(&["cluster", "update", "--cert-expiry", "24h"]);
    wait_for("a shorter certificate", TIMEOUT, || {
        let shorter = expiry().filter(|expiry| *expiry < original_expiry);
        shorter.ok_or_else(|| manager.ctl(&["node", "renew", &id]))
    });
    manager.ctl(&["node", "rm", "--force", &id]);
    let cluster = manager.ctl_json(&["cluster", "inspect"]);
    let denied_until = cluster["blacklistedCertificates"][&id]["expiry"]
        .as_str()
        .unwrap();
    assert!(humantime::parse_rfc3339(denied_until).unwrap() >= original_expiry);
}

#[test]
fn certificate_expiry_of_a_down_node_is_reported() {
    let manager = Swarmd::start(&[]);
    manager.ctl(&["cluster", "update", "--dispatcher-heartbeat", "1s"]);
    join(&manager, "worker").kill();
    // The "2" is the first digit of a timestamp.
    assert_contains(&manager.ctl(&["ca", "show"]), "Next expiry:  2");
    wait_output(&manager, &["node", "ls"], "the first expires at 2");
}

/// Creates a config of 400 kB that does not compress.
pub fn create_large_config(node: &Swarmd, name: &str) {
    let mut data = vec![0; 400_000];
    std::fs::File::open("/dev/urandom")
        .unwrap()
        .read_exact(&mut data)
        .unwrap();
    let file = node.dir.path().join("data");
    std::fs::write(&file, data).unwrap();
    node.ctl(&["config", "create", name, file.to_str().unwrap()]);
}

#[test]
fn follower_with_a_full_disk_is_reported_and_resumes() {
    let mut nodes = start_managers(2);
    let mut node = Swarmd::prepare(&[]);
    let Some(disk) = SmallDisk::mount(&node.state_dir(), "200m") else {
        return;
    };
    set_join_flags(&mut node, &nodes[0], "manager");
    node.start_and_wait_ready();
    nodes.push(node);
    wait_converged(&nodes);
    // Shrinking the disk first makes it quick to fill.
    disk.resize_leaving_free(12 << 20);
    disk.fill_leaving(0);
    wait_status(&nodes[0], &format!("at {}: ", nodes[2].remote()));
    disk.remove_filler();
    disk.resize_leaving_free(200 << 20);
    // The raft log and RocksDB preallocate space at different times. Repeat, so that each of them
    // runs into the full disk at least once.
    for round in 0..30 {
        disk.resize_leaving_free(12 << 20);
        disk.fill_leaving(0);
        create_large_config(&nodes[0], &format!("c{round}"));
        disk.remove_filler();
        disk.resize_leaving_free(200 << 20);
        wait_applied(&nodes);
    }
    wait_converged(&nodes);
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[test]
        #[ignore = "slow: make soak"]
        fn deleted_objects_free_their_space() {
            let mut node = Swarmd::prepare(&[]);
            let Some(disk) = SmallDisk::mount(&node.state_dir(), "2g") else {
                return;
            };
            node.start_and_wait_ready();
            let names: Vec<_> = (0..scaled(600).max(80)).map(|n| format!("c{n}")).collect();
            for name in &names {
                create_large_config(&node, name);
            }
            // The history keeps the data of these configs.
            for name in &names[1..] {
                node.ctl(&["config", "rm", name]);
            }
            disk.resize_leaving_free(70 << 20);
            let remedy = wait_for("writes are refused", TIMEOUT, || {
                let text = output_text(&node.ctl_output(&["token", "create"]));
                let remedy = text.split('`').nth(1).filter(|_| text.contains("refused"));
                remedy.map(str::to_owned).ok_or_else(|| text.clone())
            });
            // Below the reserve, a removal makes no copy, and a purge is accepted.
            node.ctl(&["config", "rm", "c0"]);
            let restore = node.ctl_output(&["history", "restore", "c0"]);
            assert_contains(&output_text(&restore), "its value is not kept");
            // Its erasure waits for space, so the command does not return yet.
            crate::security::purge::interrupt_purge(&node, names.last().unwrap());
            node.ctl(&Vec::from_iter(remedy.split(' ').skip(1)));
            wait_for("space is freed", 3 * TIMEOUT, || {
                let dir = node.state_dir();
                let (db, total) = (disk_usage(&dir.join("raft/db")), disk_usage(&dir));
                // The configs took at least 32 MB in the database. The total includes the raft log.
                if db < 28_000_000 && total < 100_000_000 {
                    Ok(())
                } else {
                    Err(format!("{db} of {total} bytes"))
                }
            });
            drop(node);
        }
    }
}
