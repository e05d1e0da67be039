//! `swarm-db` on the swarm directories of Docker Engines.
//!
//! Some directories were recorded from real Engines. [`Writer`] builds the others, in the Engine's
//! WAL and snapshot format. The two numbers that its methods take are a raft index and a raft term.

#[path = "../../src/bin/swarm-db/docker/testutil.rs"]
mod testutil;

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use prost::Message as _;
use rustix::fs::{FlockOperation, fcntl_lock};
use serde_json::Value;
use tempfile::TempDir;

use swarm_manager::api::roles::Role;
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{RaftMember, StoreActionKind, Volume};
use swarm_manager::identity::pki::issue::{NodeNames, signing_request};
use swarm_manager::identity::{Dek, Kek, KeyFile, RootCa};
use swarm_manager::storage::store::proposal;
use swarm_manager::storage::{Action, Table};
use testutil::{Cipher, Writer, config, request, unpack};

use crate::tools::EXIT_CORRUPT;

/// The exit code of `swarm-db` for any error other than corrupt data.
const EXIT_ERROR: i32 = 1;

/// Commands that import the Engine's directory `swarm` into the state directory `new`.
const TAKEOVER: &str = "import-docker swarm new --takeover";
const IN_PLACE: &str = "import-docker swarm new --in-place";

/// Runs `swarm-db` in `dir`, with the unlock key if there is one. Checks that it leaves no
/// temporary files.
fn swarm_db(dir: &TempDir, args: &str) -> std::process::Output {
    let scratch = TempDir::new().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command
        .current_dir(dir)
        .env("TMPDIR", scratch.path())
        .args(args.split(' '));
    if dir.path().join("unlock.key").exists() {
        command.arg("--unlock-key-file=unlock.key");
    }
    let output = command.output().unwrap();
    assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0, "{args}");
    output
}

#[track_caller]
fn run(dir: &TempDir, args: &str) -> String {
    let output = swarm_db(dir, args);
    assert!(output.status.success(), "{args}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a command's JSON output. Ignores the exit status, which for `inspect` depends on the
/// expiry of the recorded certificates.
fn json(dir: &TempDir, args: &str) -> Value {
    let output = swarm_db(dir, &format!("{args} --format=json"));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{args}: {output:?}"))
}

/// Returns the concatenated IDs of the configs in a subdirectory of `dir`.
fn config_ids(dir: &TempDir, name: &str) -> String {
    let list = json(dir, &format!("ls {name} config"));
    list.as_array()
        .unwrap()
        .iter()
        .filter_map(|config| config["id"].as_str())
        .collect()
}

/// Lists the entries below `dir` with their size and the time of their last change.
fn listing(dir: &Path) -> String {
    let find = Command::new("find")
        .arg(dir)
        .args(["-mindepth", "1", "-printf", "%p %s %C@\n"])
        .output();
    let text = String::from_utf8(find.unwrap().stdout).unwrap();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join("\n")
}

/// Checks that a command exits with `code`, prints all `texts` and changes nothing.
#[track_caller]
fn assert_rejected(dir: &TempDir, args: &str, code: i32, texts: &[&str]) {
    let before = listing(dir.path());
    let output = swarm_db(dir, args);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{error}");
    assert!(texts.iter().all(|text| error.contains(text)), "{error}");
    assert_eq!(listing(dir.path()), before);
}

/// Writes a swarm directory with config `a` in a snapshot at index 5, and `b` and `c` in the log.
fn sample(cipher: Cipher) -> Writer {
    let mut writer = Writer::new(cipher);
    writer.snapshot(5, 2, &["a"]);
    for (index, id) in [(6, "b"), (7, "c")] {
        writer.create_config(index, 2, id);
        writer.commit(index, 2);
    }
    writer.flush();
    writer
}

#[test]
fn locked_directory_needs_its_key_before_and_after_the_import() {
    let dir = &unpack("engine-26-locked");
    run(dir, "import-docker swarm done --takeover");
    let key = dir.path().join("unlock.key");
    fs::write(&key, format!("SWMKEY-1-{}", "A".repeat(43))).unwrap();
    assert_rejected(
        dir,
        TAKEOVER,
        EXIT_ERROR,
        &["swarm-node.key", "unlock key is wrong"],
    );
    fs::remove_file(key).unwrap();
    for args in [TAKEOVER, "ls done secret"] {
        assert_rejected(
            dir,
            args,
            EXIT_ERROR,
            &["swarm-node.key", "--unlock-key-file"],
        );
    }
}

#[test]
fn every_cipher_and_a_pending_key_yield_the_same_objects() {
    let mut with_pending_key = sample(Cipher::Secretbox);
    with_pending_key.key = Dek::generate().unwrap();
    let key_file = KeyFile::new(
        &with_pending_key.source().join("certificates"),
        Kek::default(),
    );
    key_file.read().unwrap();
    key_file
        .update_deks(|deks| Ok(deks.pending.replace(with_pending_key.key.clone())))
        .unwrap();
    for mut writer in [
        with_pending_key,
        sample(Cipher::Fernet),
        sample(Cipher::Plain),
    ] {
        writer.create_config(8, 2, "d");
        writer.flush();
        run(&writer.dir, TAKEOVER);
        assert_eq!(config_ids(&writer.dir, "new"), "abcd");
    }
}

#[test]
fn fips_cluster_is_read_but_not_imported() {
    let writer = sample(Cipher::Fernet);
    let certificates = writer.source().join("certificates");
    let key = KeyFile::new(&certificates, Kek::default())
        .read()
        .unwrap()
        .key;
    let names = NodeNames {
        node_id: &writer.members[0].node_id,
        role: Role::Manager,
        organization: "FIPS.cluster",
    };
    let now = std::time::SystemTime::now();
    let certificate =
        RootCa::generate(now)
            .unwrap()
            .issue(&signing_request(&key).unwrap(), names, now);
    fs::write(certificates.join("swarm-node.crt"), certificate.unwrap()).unwrap();
    assert_eq!(config_ids(&writer.dir, "swarm"), "abc");
    assert_rejected(&writer.dir, TAKEOVER, EXIT_ERROR, &["requires FIPS mode"]);
}

#[test]
fn cluster_volumes_are_imported() {
    let mut writer = sample(Cipher::Secretbox);
    let mut volume = Volume {
        id: "v".into(),
        ..Default::default()
    };
    let spec = volume.spec.get_or_insert_default();
    spec.driver.get_or_insert_default().name = "csi".into();
    spec.annotations.get_or_insert_default().name = "data".into();
    writer.entry(
        8,
        2,
        &request(StoreActionKind::StoreActionCreate, [Target::Volume(volume)]),
    );
    writer.flush();
    run(&writer.dir, TAKEOVER);
    let listed = json(&writer.dir, "ls new volume");
    assert_eq!(listed[0]["id"], "v");
    assert_eq!(listed[0]["detail"], "csi ACTIVE, not created");
}

#[test]
fn in_place_import_keeps_the_vote_and_applies_only_committed_entries() {
    let mut writer = sample(Cipher::Secretbox);
    writer.create_config(8, 2, "d");
    writer.commit(7, 4);
    writer.flush();
    run(&writer.dir, IN_PLACE);
    let log = &json(&writer.dir, "inspect new")["summary"]["log"]["read"];
    assert_eq!(
        ["term", "vote", "commit", "last"].map(|key| log[key].clone()),
        [4, 1, 7, 8]
    );
    assert_eq!(log["member"]["raft_id"], 1);
    assert_eq!(config_ids(&writer.dir, "new"), "abc");
}

#[test]
fn snapshot_supersedes_an_older_hard_state_and_tail() {
    let mut writer = sample(Cipher::Secretbox);
    writer.create_config(8, 2, "d");
    writer.create_config(9, 2, "e");
    writer.snapshot(8, 3, &["z"]);
    writer.flush();
    run(&writer.dir, IN_PLACE);
    let log = &json(&writer.dir, "inspect new")["summary"]["log"]["read"];
    assert_eq!(
        ["term", "vote", "commit", "last"].map(|key| log[key].clone()),
        [3, 0, 8, 8]
    );
    assert_eq!(config_ids(&writer.dir, "new"), "z");
}

#[test]
fn torn_write_corrupt_snapshot_and_unknown_field_are_reported() {
    let mut writer = sample(Cipher::Secretbox);
    fs::write(writer.snapshot(7, 2, &["a", "b", "c"]), "garbage").unwrap();
    let mut with_unknown_field = config("d").encode_to_vec();
    prost::encoding::uint32::encode(99, &1, &mut with_unknown_field);
    writer.entry(
        8,
        2,
        &proposal::encode(
            1,
            0,
            [(Action::Create, Table::Config, &with_unknown_field.into())].into_iter(),
        ),
    );
    // The import must discard this duplicate create, as a manager would.
    writer.create_config(9, 2, "d");
    // Tear the write of entry 10 at the first sector boundary within it.
    let sector_boundary = (writer.segment.len() + 1).next_multiple_of(512);
    writer.create_config(10, 2, "e");
    writer.segment.truncate(sector_boundary);
    writer.flush();
    let report = run(&writer.dir, TAKEOVER);
    for text in [
        "incomplete write",
        "skipped the corrupt snapshot",
        "field 99 of Config",
    ] {
        assert!(report.contains(text), "{report}");
    }
    assert_eq!(config_ids(&writer.dir, "new"), "abcd");
}

#[test]
fn corrupt_source_is_rejected_unless_the_loss_is_accepted() {
    let mut writer = sample(Cipher::Secretbox);
    let in_last_entry = writer.segment.len() - 100;
    fs::write(writer.flush(), &writer.segment[..in_last_entry]).unwrap();
    assert_rejected(
        &writer.dir,
        TAKEOVER,
        EXIT_CORRUPT,
        &["0.wal", "truncated", "another manager", "--accept-log-loss"],
    );
    writer.segment[in_last_entry] ^= 1;
    writer.flush();
    assert_rejected(
        &writer.dir,
        TAKEOVER,
        EXIT_CORRUPT,
        &["0.wal", "offset", "checksum"],
    );
    assert_eq!(json(&writer.dir, "verify swarm")["clean"], false);
    let report = run(&writer.dir, &format!("{TAKEOVER} --accept-log-loss"));
    assert!(report.contains("after index 6 are lost"), "{report}");
    assert_eq!(config_ids(&writer.dir, "new"), "ab");

    let mut writer = sample(Cipher::Secretbox);
    writer.start_segment(8);
    let middle_segment = writer.start_segment(8);
    // Encrypt entry 8 with a key that is not in the key file.
    writer.key = Dek::generate().unwrap();
    writer.create_config(8, 2, "d");
    writer.flush();
    assert_rejected(
        &writer.dir,
        TAKEOVER,
        EXIT_CORRUPT,
        &["8.wal", "cannot decrypt"],
    );
    fs::remove_file(middle_segment).unwrap();
    assert_rejected(
        &writer.dir,
        TAKEOVER,
        EXIT_CORRUPT,
        &["8.wal", "segment is missing"],
    );
    fs::write(writer.snapshot(5, 2, &[]), "").unwrap();
    assert_rejected(&writer.dir, TAKEOVER, EXIT_CORRUPT, &["5.snap"]);
    assert_eq!(
        json(&writer.dir, "verify swarm")["faults"][0]["part"],
        "snapshots"
    );
}

#[test]
fn missing_snapshot_is_named_if_the_log_cannot_replace_it() {
    let mut writer = Writer::new(Cipher::Secretbox);
    // The log cannot replace the snapshot, because its entry is encrypted with an unknown key.
    writer.key = Dek::generate().unwrap();
    writer.create_config(1, 2, "a");
    writer.commit(1, 2);
    fs::remove_file(writer.snapshot(1, 2, &["a"])).unwrap();
    writer.flush();
    assert_rejected(
        &writer.dir,
        TAKEOVER,
        EXIT_CORRUPT,
        &["1.snap", "is missing"],
    );
    assert_rejected(
        &writer.dir,
        "inspect .",
        EXIT_ERROR,
        &["not a state or swarm directory"],
    );
}

#[test]
fn diff_ignores_the_order_of_encoded_labels() {
    let [first, second] = [["x", "y"], ["y", "x"]].map(|keys| {
        // Concatenated messages are merged when they are decoded.
        let parts = keys.map(|key| {
            let mut config = config("d");
            let spec = config.spec.get_or_insert_default();
            spec.annotations.get_or_insert_default().labels = [(key.into(), "1".into())].into();
            config.encode_to_vec()
        });
        let action = (Action::Create, Table::Config, &parts.concat().into());
        let mut writer = sample(Cipher::Plain);
        writer.entry(8, 2, &proposal::encode(1, 0, [action].into_iter()));
        writer.commit(8, 2);
        writer.flush();
        writer
    });
    assert_eq!(config_ids(&first.dir, "swarm"), "abcd");
    run(
        &first.dir,
        &format!("diff swarm {}", second.source().display()),
    );
}

#[test]
fn live_or_unfinished_source_is_rejected() {
    let writer = sample(Cipher::Secretbox);
    for args in ["renew-certs swarm", "backup swarm new", "stats swarm"] {
        assert_rejected(&writer.dir, args, EXIT_ERROR, &["import-docker"]);
    }
    let segment = File::options().write(true).open(writer.flush()).unwrap();
    fcntl_lock(&segment, FlockOperation::LockExclusive).unwrap();
    assert_rejected(
        &writer.dir,
        TAKEOVER,
        EXIT_ERROR,
        &["0.wal", "stop the Engine"],
    );
    fs::write(
        writer.source().join("docker-state.json"),
        r#"{"JoinInProgress":true}"#,
    )
    .unwrap();
    assert_rejected(
        &writer.dir,
        TAKEOVER,
        EXIT_ERROR,
        &["docker-state.json", "unfinished join"],
    );
}

#[test]
fn import_neither_splits_a_cluster_nor_duplicates_a_member() {
    // A member with this listener's address appears to be running.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let mut writer = sample(Cipher::Secretbox);
    writer.members.extend([2, 3].map(|raft_id| RaftMember {
        raft_id,
        node_id: format!("node{raft_id}"),
        addr: addr.clone(),
        status: None,
    }));
    writer.snapshot(7, 2, &[]);
    assert_rejected(&writer.dir, TAKEOVER, EXIT_ERROR, &[&addr, "quorum"]);

    let unreachable_addr = std::mem::replace(&mut writer.members[0].addr, addr);
    writer.snapshot(7, 2, &[]);
    assert_rejected(&writer.dir, IN_PLACE, EXIT_ERROR, &["still runs"]);

    writer.members[0].addr = unreachable_addr;
    // Nothing listens here, so the other members no longer have a quorum.
    writer.members[1].addr = "127.0.0.1:9378".into();
    writer.snapshot(7, 2, &[]);
    assert!(run(&writer.dir, TAKEOVER).contains("node rm --force node3"));
    let database = &json(&writer.dir, "inspect new")["summary"]["database"]["read"];
    assert_eq!(database["removed"], serde_json::json!([1, 2, 3]));
}

#[test]
fn only_an_interrupted_import_is_overwritten() {
    let dir = &sample(Cipher::Secretbox).dir;
    assert_rejected(
        dir,
        "import-docker swarm swarm/a/b --takeover",
        EXIT_ERROR,
        &["inside the source"],
    );
    fs::create_dir_all(dir.path().join("new/raft/log")).unwrap();
    assert_rejected(dir, TAKEOVER, EXIT_ERROR, &["new is not empty", "raft"]);
    // An interrupted import leaves this directory behind.
    fs::create_dir_all(dir.path().join("new/.importing/certificates")).unwrap();
    run(dir, TAKEOVER);
    assert_rejected(dir, TAKEOVER, EXIT_ERROR, &["new is not empty"]);
    assert_eq!(config_ids(dir, "new"), "abc");
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn recorded_directories_are_read_and_imported() {
        for name in ["engine-20.10", "engine-26-locked"] {
            let dir = &unpack(name);
            let before = listing(&dir.path().join("swarm"));
            let report = json(dir, "inspect swarm");
            let mut objects = String::new();
            for table in ["config", "secret", "service", "task"] {
                for object in report["tables"][table]["objects"].as_array().unwrap() {
                    objects += &format!(
                        "{table} {} {}\n",
                        object["id"].as_str().unwrap(),
                        object["version"]
                    );
                }
            }
            assert_eq!(
                objects,
                fs::read_to_string(dir.path().join("objects.txt")).unwrap()
            );
            assert!(run(dir, "ls swarm network --name app").contains("overlay"));
            assert!(run(dir, "log swarm").contains("remove config"));
            assert!(run(dir, "verify swarm").contains("no corruption found"));
            let secret = json(dir, "get swarm secret password --show-secrets");
            assert_eq!(
                secret["spec"]["data"],
                data_encoding::BASE64.encode(b"hunter2")
            );

            let dry_run = json(dir, &format!("{TAKEOVER} --dry-run"));
            assert!(!dir.path().join("new").exists());
            assert_eq!(dry_run["unknown_fields"], serde_json::json!([]));
            assert_eq!(json(dir, TAKEOVER)["objects"], dry_run["objects"]);
            run(dir, "diff swarm new");
            assert_eq!(listing(&dir.path().join("swarm")), before);
        }
    }
}
