//! Mistakes with the passphrase of the root CA key, its key encryption key (KEK).

use std::fs;
use std::process::Command;

use crate::harness::members::{start_joiner, wait_applied};
use crate::harness::swarmd::Swarmd;
use crate::harness::{assert_contains, failure_stderr, output_text, stdout};
use crate::recovery::mistakes::{back_up, set_join_flags};

const ROTATE: [&str; 2] = ["cluster", "rotate-kek"];

fn write_files(node: &Swarmd, current: &str, previous: &str) {
    fs::write(node.dir.path().join("current"), current).unwrap();
    fs::write(node.dir.path().join("previous"), previous).unwrap();
}

/// Prepares a node whose passphrase files hold only `current`.
fn prepare(current: &str) -> Swarmd {
    let mut node = Swarmd::prepare(&[]);
    write_files(&node, current, "");
    for (suffix, file) in [("FILE", "current"), ("PREV_FILE", "previous")] {
        let path = node.dir.path().join(file).display().to_string();
        node.env
            .push((format!("SWARM_ROOT_CA_PASSPHRASE_{suffix}"), path));
    }
    node
}

fn protection(node: &Swarmd) -> serde_json::Value {
    node.ctl_json(&["cluster", "status"])["rootKey"]["protection"].clone()
}

#[test]
fn status_follows_the_files_and_a_late_rotation_saves_the_key() {
    let mut node = prepare("old");
    node.start_and_wait_ready();
    assert_eq!(protection(&node), "current");

    write_files(&node, "new", "old");
    assert_eq!(protection(&node), "previous");

    // With no passphrase in the files, the key must not be stored in plaintext.
    write_files(&node, "", "");
    let error = failure_stderr(&node.ctl_output(&ROTATE));
    assert_contains(&error, "do not open the root CA key");

    // The operator has discarded the old passphrase too early. The leader still has it in memory.
    write_files(&node, "new", "");
    assert_eq!(protection(&node), "unknown");
    let findings = output_text(&node.ctl_output(&["doctor"]));
    assert_contains(&findings, "lacks the passphrase");
    assert_contains(&node.ctl(&ROTATE), "was re-encrypted");

    node.stop();
    node.start_and_wait_ready();
    assert_eq!(protection(&node), "current");
    start_joiner(&node, "worker", &[]);
}

#[test]
fn rotation_fails_if_only_a_follower_has_the_new_passphrase() {
    let mut nodes = [prepare("old"), prepare("old")];
    let [leader, follower] = &mut nodes;
    leader.start_and_wait_ready();
    set_join_flags(follower, leader, "manager");
    follower.start_and_wait_ready();
    follower.wait_logged("join completed");
    let [leader, follower] = &nodes;

    write_files(follower, "new", "old");
    let error = failure_stderr(&follower.ctl_output(&ROTATE));
    assert_contains(&error, "has other passphrases than the leader");

    write_files(leader, "new", "old");
    assert_contains(&follower.ctl(&ROTATE), "was re-encrypted");
    wait_applied(&nodes);
    assert_eq!(protection(follower), "current");
    assert_contains(&follower.ctl(&ROTATE), "is unchanged");
}

#[test]
fn offline_commands_try_the_kek() {
    const MISFIT: &str = "the given KEK does not open the root CA key";
    let mut node = prepare("right");
    node.start_and_wait_ready();
    let backup = back_up(&node);

    for (kek, fits) in [("right", true), ("earlier", false)] {
        let run = |command: &mut Command| {
            let output = command.env("SWARM_ROOT_CA_PASSPHRASE", kek).output();
            let output = output.unwrap();
            let text = output_text(&output);
            assert_eq!(text.contains(MISFIT), !fits, "{text}");
            output.status.code()
        };
        let swarm_db = || Command::new(env!("CARGO_BIN_EXE_swarm-db"));
        let mut swarmctl = Command::new(env!("CARGO_BIN_EXE_swarmctl"));

        let code = Some(i32::from(!fits));
        assert_eq!(run(swarm_db().arg("verify").arg(&backup)), code);
        assert_eq!(run(swarmctl.args(["backup", "verify"]).arg(&backup)), code);
        let target = node.dir.path().join(kek);
        let restored = run(swarm_db().arg("restore").args([&backup, &target]));
        assert_eq!(restored, Some(0));
    }
}

#[test]
fn untidy_files_mean_their_text() {
    let mut node = prepare("\u{feff}secret \r\n");
    let file = node.dir.path().join("passphrase");
    fs::write(&file, "correct horse\n\n").unwrap();
    node.flags.extend([
        format!("--backup-passphrase-file={}", file.display()),
        format!("--backup-dir={}/backups", node.dir.path().display()),
        "--backup-interval=0s".to_owned(),
    ]);
    node.start_and_wait_ready();

    let mut verify = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    verify.arg("verify").arg(back_up(&node));
    verify.env("SWARM_BACKUP_PASSPHRASE", "correct horse");
    verify.env("SWARM_ROOT_CA_PASSPHRASE", "secret");
    stdout(verify.output().unwrap()).unwrap();
}
