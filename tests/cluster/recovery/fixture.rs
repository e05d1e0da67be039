//! On-disk compatibility with the frozen state directories and backups in `tests/data`.

use crate::harness::members::{config_count, create_config, status};
use crate::harness::swarmd::Swarmd;
use crate::harness::{assert_contains, failure_stderr, output_text, stdout};
use crate::recovery::mistakes::{FORCE, quarantined_copies, swarm_db};
use swarm_manager::identity::Clock;

/// A directory in `tests/data`, and the Unix time at which its files were written. The clock starts
/// there, so that neither the certificates nor the history ever expire.
struct Fixture(&'static str, i64);

const RECOVERED: Fixture = Fixture("recovered", 1_798_266_963);
const RELEASE_0_2_0: Fixture = Fixture("release-0.2.0", 1_798_288_811);
const RELEASE_0_3_0: Fixture = Fixture("release-0.3.0", 1_798_502_099);
const RELEASE_0_4_0: Fixture = Fixture("release-0.4.0", 1_798_611_794);
const RELEASE_0_5_0: Fixture = Fixture("release-0.5.0", 1_798_711_661);
const RELEASE_0_6_0: Fixture = Fixture("release-0.6.0", 1_798_793_354);
const RELEASE_0_7_0: Fixture = Fixture("release-0.7.0", 1_798_872_766);
const RELEASE_0_8_0: Fixture = Fixture("release-0.8.0", 1_798_971_411);
const RELEASE_0_9_0: Fixture = Fixture("release-0.9.0", 1_799_077_177);
const RELEASE_0_10_0: Fixture = Fixture("release-0.10.0", 1_799_153_903);
const RELEASE_0_11_0: Fixture = Fixture("release-0.11.0", 1_799_485_716);
const UNTIDY_0_9_0: Fixture = Fixture("untidy-0.9.0", 1_799_129_891);
/// The recovery epoch of [`RECOVERED`].
const EPOCH: &str = "10189293447242451809";

fn unpack(Fixture(name, written_at): Fixture, flags: &[&str]) -> Swarmd {
    let mut node = Swarmd::prepare(flags);
    node.enable_test_clock();
    node.set_clock(written_at - Clock::system().unix_secs());
    let mut tar = assert_cmd::Command::new("tar");
    tar.args(["--no-same-owner", "-xzf"]);
    tar.arg(format!("tests/data/{name}/manager.tar.gz"));
    tar.arg("-C").arg(node.dir.path()).assert().success();
    node
}

/// Runs `swarm-db` in the node's directory and with its clock.
fn run_offline(node: &Swarmd, args: &str) -> std::process::Output {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.current_dir(node.dir.path()).args(args.split(' '));
    if args.contains(" encrypted-backup") {
        command.env("SWARM_BACKUP_PASSPHRASE", "correct horse");
    }
    command.envs(node.env.clone()).output().unwrap()
}

/// Returns the output of [`run_offline`], which must succeed.
fn offline(node: &Swarmd, args: &str) -> String {
    stdout(run_offline(node, args)).unwrap()
}

async fn assert_serves_fixture(node: &mut Swarmd) {
    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["service", "ls"]), "nginx:1.27");
    assert_contains(&node.ctl(&["secret", "ls"]), "password");
    create_config(node, "new").await;
    assert_eq!(config_count(node).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_opens_and_its_used_flag_stays_ignored() {
    let mut node = unpack(RECOVERED, &[FORCE]);
    let copy = quarantined_copies(&node).remove(0);
    let configs = stdout(swarm_db("ls", &[&copy, "config".as_ref()]));
    assert_contains(&configs.unwrap(), "settings");
    assert_serves_fixture(&mut node).await;
    assert_contains(&status(&node)["epoch"].to_string(), EPOCH);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backup_is_restored() {
    let mut node = unpack(RECOVERED, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    let backup = node.dir.path().join("backup");
    stdout(swarm_db("restore", &[&backup, &node.state_dir()])).unwrap();
    assert_serves_fixture(&mut node).await;
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn earlier_backups_verify_although_their_certificates_have_expired() {
    const THIRTY_YEARS_SECS: i64 = 30 * 365 * 24 * 3600;
    for fixture in [
        RELEASE_0_2_0,
        RELEASE_0_3_0,
        RELEASE_0_4_0,
        RELEASE_0_5_0,
        RELEASE_0_6_0,
        RELEASE_0_7_0,
        RELEASE_0_8_0,
        RELEASE_0_9_0,
        RELEASE_0_10_0,
        RELEASE_0_11_0,
    ] {
        let node = unpack(fixture, &[]);
        node.set_clock(THIRTY_YEARS_SECS);
        offline(&node, "verify backup");
        offline(&node, "verify encrypted-backup");
    }
}

/// Earlier versions backed up an empty WAL, and RocksDB's diagnostic log, lock and options.
#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn earlier_backups_are_restored_despite_damage_to_files_without_data() {
    for fixture in [
        RELEASE_0_2_0,
        RELEASE_0_3_0,
        RELEASE_0_4_0,
        RELEASE_0_5_0,
        RELEASE_0_6_0,
    ] {
        let node = unpack(fixture, &[]);
        for backup in ["backup", "encrypted-backup"] {
            let database = node.dir.path().join(backup).join("raft/db/1");
            for entry in std::fs::read_dir(database).unwrap() {
                let path = entry.unwrap().path();
                let name = path.file_name().unwrap().to_str().unwrap();
                if name.ends_with(".log") || name == "LOCK" {
                    std::fs::remove_file(&path).unwrap();
                } else if name.starts_with("LOG") || name.starts_with("OPTIONS") {
                    let mut content = std::fs::read(&path).unwrap();
                    content[100] ^= 1;
                    std::fs::write(&path, content).unwrap();
                }
            }

            offline(&node, &format!("restore {backup} from-{backup}"));
            let secrets = offline(&node, &format!("ls from-{backup} secret"));
            assert_contains(&secrets, "password");
        }
    }
}

/// Asserts that `state` is intact and has the objects of [`RELEASE_0_2_0`], and that a manager
/// serves and changes them.
async fn assert_serves_release(node: &mut Swarmd, configs: usize) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");
    let secret = offline(node, "get state secret password --show-secrets");
    assert_contains(&secret, &data_encoding::BASE64.encode(b"s3cret"));
    assert_contains(&offline(node, "get state network backend"), "10.50.0.0/24");
    assert_contains(&offline(node, "get state service cache"), "LOG=");
    // The header, 42 running tasks and two that an update has replaced.
    assert_eq!(offline(node, "ls state task").lines().count(), 1 + 44);

    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["service", "ls"]), "nginx:1.26");
    assert_eq!(config_count(node).await, configs);
    node.ctl(&["history", "restore", "service/old"]);
    assert_contains(&node.ctl(&["service", "ls"]), "busybox:1");
    node.stop();
    assert_contains(&offline(node, "verify state --index"), "no corruption");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_of_the_first_release_starts() {
    let mut node = unpack(RELEASE_0_2_0, &[]);
    assert_contains(&offline(&node, "ls state config"), "unflushed");
    assert_contains(&offline(&node, "log state --from 47"), "create config");
    assert_serves_release(&mut node, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backups_of_the_first_release_are_restored() {
    let mut node = unpack(RELEASE_0_2_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    offline(&node, "restore encrypted-backup state");
    offline(&node, "restore backup other");
    assert_contains(&offline(&node, "verify other --index"), "63 objects");
    assert_serves_release(&mut node, 1).await;
}

/// Asserts that `state` is intact, and that a manager serves the records of [`RELEASE_0_3_0`].
fn assert_serves_records(node: &mut Swarmd) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");
    assert_contains(&offline(node, "ls state local-volume"), "db on ");
    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["volume", "ls"]), "csi.example.com");
    assert_contains(&node.ctl(&["registry", "ls"]), "registry.example.com");
    assert_contains(&node.ctl(&["token", "ls"]), "0 of 1");
    assert_contains(&node.ctl(&["service", "updates", "web"]), "completed");
    node.ctl(&["service", "rollback", "-d", "web"]);
    node.ctl(&["history", "restore", "service/old"]);
    let services = node.ctl(&["service", "ls"]);
    assert_contains(&services, "nginx:1.26");
    assert_contains(&services, " old ");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_of_0_3_0_starts() {
    let mut node = unpack(RELEASE_0_3_0, &[]);
    assert_contains(&offline(&node, "ls state config"), "unflushed");
    assert_serves_records(&mut node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backups_of_0_3_0_are_restored() {
    let mut node = unpack(RELEASE_0_3_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");
    assert_serves_records(&mut node);
}

/// Asserts that `state` is intact, and that a manager continues the rollouts of [`RELEASE_0_4_0`].
fn assert_serves_rollouts(node: &mut Swarmd) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");
    assert_contains(&offline(node, "ls state drain"), "since 20");
    assert_contains(
        &offline(node, "get state open-findings open-findings"),
        "pending",
    );
    assert_contains(&offline(node, "ls state resource"), "swarmmanager.drain");
    for command in ["inspect state --limit 0", "stats state"] {
        let report = offline(node, command).to_lowercase();
        assert_contains(&report, "\ndrain ");
        assert!(
            !report.contains("\nresource") && !report.contains("\nextension"),
            "{report}"
        );
    }
    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["service", "ls"]), "0/0 (stopped)");
    let explanation = node.ctl(&["service", "explain", "shop_app"]);
    assert_contains(&explanation, "waiting for the release command");
    node.ctl(&["service", "rollback", "-d", "shop_app"]);
    node.ctl(&["service", "rollback", "-d", "web"]);
    let services = node.ctl(&["service", "ls"]);
    assert_contains(&services, "app:1");
    assert_contains(&services, "nginx:1.26");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_of_0_4_0_starts() {
    let mut node = unpack(RELEASE_0_4_0, &[]);
    assert_contains(&offline(&node, "ls state config"), "unflushed");
    assert_serves_rollouts(&mut node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backups_of_0_4_0_are_restored() {
    let mut node = unpack(RELEASE_0_4_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");
    assert_serves_rollouts(&mut node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_of_0_5_0_stays_paused() {
    let mut node = unpack(RELEASE_0_5_0, &[]);
    assert_contains(&offline(&node, "verify state --index"), "no corruption");
    assert_contains(&offline(&node, "ls state config"), "unflushed");
    node.start_and_wait_ready();
    let report = node.ctl(&["cluster", "resume", "--dry-run"]);
    assert_contains(&report, "l5zdqzulw1dz536kdrc3mi0rl  running");
    assert_contains(&report, "\ngone ");
    assert_contains(&report, "The cluster is paused");
    assert_contains(&report, "Before you resume it");
    let refusal = crate::api::plans::refusal(&node).await;
    assert_contains(refusal.message(), "the cluster is paused");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backups_of_0_5_0_are_restored() {
    let mut node = unpack(RELEASE_0_5_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");
    assert_contains(&offline(&node, "verify state --index"), "no corruption");
    node.start_and_wait_ready();
    let service = node.ctl(&["service", "inspect", "quorum"]);
    assert_contains(&service, "swarmmanager.max-unavailable");
}

/// Asserts that `state` is intact and has the records of [`RELEASE_0_6_0`], and that a manager
/// awaits the missing volume until it is accepted.
fn assert_serves_replaced_host(node: &mut Swarmd) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");
    for (table, detail) in [
        ("awaited-volume", "missing on manager"),
        ("cluster-versions", "79 to 96"),
        ("drain-status", " done "),
        ("replaced-keys", " manager "),
    ] {
        assert_contains(&offline(node, &format!("ls state {table}")), detail);
    }

    node.start_and_wait_ready();
    let app = node.ctl(&["service", "inspect", "app"]);
    assert_contains(&app, "PASSWORD={{secret ");
    let cache = node.ctl(&["service", "inspect", "cache"]);
    assert_contains(&cache, "swarmmanager.pull-first");
    let explanation = node.ctl(&["service", "explain", "db"]);
    assert_contains(&explanation, "waits for volume data, which is absent");
    node.ctl(&["volume", "accept", "--allow-empty", "data"]);
    node.stop();
    let awaited = offline(node, "ls state awaited-volume");
    assert!(!awaited.contains("data"), "{awaited}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_of_0_6_0_starts() {
    let mut node = unpack(RELEASE_0_6_0, &[]);
    assert_contains(&offline(&node, "ls state config"), "unflushed");
    assert_serves_replaced_host(&mut node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backups_of_0_6_0_are_restored() {
    let mut node = unpack(RELEASE_0_6_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");
    assert_serves_replaced_host(&mut node);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn backup_and_ca_key_of_0_9_0_open_with_their_untidy_files() {
    let mut node = unpack(UNTIDY_0_9_0, &[FORCE]);
    let kek = node.dir.path().join("kek");
    let variable = "SWARM_ROOT_CA_PASSPHRASE_FILE".to_owned();
    node.env.push((variable, kek.display().to_string()));
    offline(
        &node,
        "verify ./encrypted-backup --passphrase-file passphrase",
    );
    offline(
        &node,
        "restore ./encrypted-backup state --passphrase-file passphrase",
    );

    // A new leader encrypts the key with the file's text, so the file can then be saved tidily.
    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["config", "ls"]), "settings");
    std::fs::write(&kek, "battery staple\n").unwrap();
    assert_contains(&node.ctl(&["cluster", "status"]), "under the passphrase");
}

/// Asserts that `state` is intact, and that a manager with the KEK of [`RELEASE_0_7_0`] serves its
/// template and can use its root CA key.
fn assert_serves_with_kek(node: &mut Swarmd) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");

    node.env
        .push(("SWARM_ROOT_CA_PASSPHRASE".into(), "battery staple".into()));
    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["service", "inspect", "app"]), "| trim}}");
    assert_contains(&node.ctl(&["cluster", "status"]), "under the passphrase");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_of_0_7_0_starts() {
    let mut node = unpack(RELEASE_0_7_0, &[]);
    assert_contains(&offline(&node, "ls state config"), "unflushed");
    assert_serves_with_kek(&mut node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backups_of_0_7_0_are_restored() {
    let mut node = unpack(RELEASE_0_7_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");
    assert_serves_with_kek(&mut node);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn diverged_manager_of_0_7_0_keeps_its_mark() {
    let node = unpack(RELEASE_0_7_0, &[]);

    let output = run_offline(&node, "inspect diverged");

    let report = output_text(&output);
    assert_contains(&report, "differs from the other managers' data");
    assert_eq!(output.status.code(), Some(2), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn state_directory_of_0_8_0_starts() {
    let mut node = unpack(RELEASE_0_8_0, &[]);
    assert_contains(&offline(&node, "verify state --index"), "no corruption");

    node.start_and_wait_ready();

    assert_contains(&node.ctl(&["service", "ls"]), "nginx:1.27");
    assert_contains(&node.ctl(&["config", "ls"]), "unflushed");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn backups_of_0_8_0_are_restored() {
    let mut node = unpack(RELEASE_0_8_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();

    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");
    node.start_and_wait_ready();

    assert_contains(&node.ctl(&["service", "ls"]), "nginx:1.27");
    assert_contains(&node.ctl(&["secret", "ls"]), "password");
}

/// Asserts that a manager serves the objects of [`RELEASE_0_9_0`], and still expects the mount that
/// held its backups.
fn assert_serves_without_backup_mount(node: &mut Swarmd) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");

    node.flags
        .push("--backup-dir=/srv/fixture/share/swarm".into());
    node.start_and_wait_ready();

    assert_contains(&node.ctl(&["service", "ls"]), "nginx:1.27");
    assert_contains(&node.ctl(&["secret", "ls"]), "password");
    let refusal = failure_stderr(&node.ctl_output(&["backup", "create"]));
    assert_contains(&refusal, "/srv/fixture/share is not mounted");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn state_directory_of_0_9_0_starts() {
    let mut node = unpack(RELEASE_0_9_0, &[]);
    assert_serves_without_backup_mount(&mut node);
    assert_contains(&node.ctl(&["config", "ls"]), "unflushed");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn backups_of_0_9_0_are_restored() {
    let mut node = unpack(RELEASE_0_9_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();

    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");

    assert_serves_without_backup_mount(&mut node);
}

/// Asserts that `state` has the records of [`RELEASE_0_10_0`], and that a manager serves them.
fn assert_serves_directories(node: &mut Swarmd) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");
    let shared = offline(node, "ls state shared-directories");
    assert_contains(&shared, "/srv/fixture/share/media");
    // The header, and a line for each node.
    assert_eq!(
        offline(node, "ls state removed-node").lines().count(),
        1 + 101
    );

    assert_serves_without_backup_mount(node);
    let volumes = node.ctl(&["volume", "ls"]);
    assert_contains(&volumes, "/srv/db");
    assert_contains(&volumes, "scratch");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn state_directory_of_0_10_0_starts() {
    let mut node = unpack(RELEASE_0_10_0, &[]);
    assert_serves_directories(&mut node);
    assert_contains(&node.ctl(&["config", "ls"]), "unflushed");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn backups_of_0_10_0_are_restored() {
    let mut node = unpack(RELEASE_0_10_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();

    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");

    assert_serves_directories(&mut node);
}

/// Asserts that `state` has the records of [`RELEASE_0_11_0`], and that a manager honours them.
fn assert_serves_claims_and_moves(node: &mut Swarmd) {
    assert_contains(&offline(node, "verify state --index"), "no corruption");
    assert_contains(&offline(node, "ls state database-claim"), "rows");
    assert_contains(&offline(node, "ls state volume-device"), "share");

    node.start_and_wait_ready();
    assert_contains(&node.ctl(&["service", "ls"]), "nginx:1.27");
    assert_contains(&node.ctl(&["secret", "ls"]), "password");
    let refusal = failure_stderr(&node.ctl_output(&["volume", "release", "pages"]));
    assert_contains(&refusal, "it is being moved to node second");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn state_directory_of_0_11_0_starts() {
    let mut node = unpack(RELEASE_0_11_0, &[]);
    assert_serves_claims_and_moves(&mut node);
    assert_contains(&node.ctl(&["config", "ls"]), "unflushed");
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn backups_of_0_11_0_are_restored() {
    let mut node = unpack(RELEASE_0_11_0, &[FORCE]);
    std::fs::remove_dir_all(node.state_dir()).unwrap();

    offline(&node, "restore backup other");
    offline(&node, "restore encrypted-backup state");

    assert_serves_claims_and_moves(&mut node);
}
