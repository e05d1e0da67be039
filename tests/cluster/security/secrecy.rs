//! Neither a bundle for a bug report nor a crash reveals a secret, and a demoted manager says where
//! it still has some.

use super::autolock::enable_autolock;
use crate::harness::members::{id_of, start_joiner, status, wait_converged};
use crate::harness::swarmd::Swarmd;
use crate::harness::{
    TIMEOUT, assert_contains, bounded_command, eventually, output_text, stdout, wait_for,
};
use crate::recovery::mistakes::back_up;
use std::path::Path;
use swarm_manager::docker_api::Upstream;

/// Runs a script in the directory of `node`, which comes first in its `PATH`.
fn sh(node: &Swarmd, script: &str) -> String {
    let programs = Path::new(env!("CARGO_BIN_EXE_swarmctl")).parent().unwrap();
    let output = bounded_command("sh")
        .args(["-ec", script])
        .current_dir(node.dir.path())
        .env("PATH", format!(".:{}:/usr/bin", programs.display()))
        .env("SWARM_SOCKET", node.socket())
        .env("SWARMD_CONFIG", "swarmd.toml")
        .output();
    stdout(output.unwrap()).expect(script)
}

/// Returns a bundle of `node`, whose `journalctl` must print the file `journal`.
fn write_bundle(node: &mut Swarmd) -> String {
    let log = node.read_log().join("\n") + "\n";
    std::fs::write(node.dir.path().join("journal"), log).unwrap();
    sh(node, "swarmctl doctor --bundle out; cat out; rm out")
}

/// `swarmctl doctor --bundle` collects diagnostics for a bug report. It must work on a broken
/// cluster, and its output must hold no secret.
#[test]
fn bundle_needs_no_quorum_and_contains_no_secret() {
    // Every confidential value of this test contains "needle", except for the generated keys. The
    // first manager logs text and runs the tasks as processes. The second logs JSON and is drained.
    let first = Swarmd::start(&[
        "--executor=process",
        "--log-level=debug",
        "--autolock",
        "--notify-url=http://127.0.0.1:1/needle-webhook",
        "--notify-command",
        "true needle-command",
    ]);
    let second = start_joiner(&first, "manager", &["--log-json", "--availability=drain"]);
    let mut nodes = [first, second];
    wait_converged(&nodes);

    // Put a needle into every place that can hold a secret. That includes a comment and a misspelt
    // setting (`notify-ulr`) in the configuration file, and a stray line from `journalctl`, which
    // is a fake that prints the file `journal`.
    //
    // The script's only output, through descriptor 3, is the secret last part of each generated
    // key. There are at least four: the two join tokens, a further token and the unlock key.
    let keys = sh(
        &nodes[0],
        r#"exec 3>&1 >/dev/null
        echo needle-secret | swarmctl secret create password
        echo needle-config | swarmctl config create settings
        echo needle-login | swarmctl registry login 127.0.0.1:1 -u ada --password-stdin
        swarmctl service create -d --name web --env KEY=needle-env \
            --restart-condition none host /needle-argument
        swarmctl service create -d --name app --label swarmmanager.release-command=/needle-release \
            host sleep 1000
        printf '%s\n' '# needle-comment' 'join-token = "needle-token"' 'backup-keep = 3' \
            'notify-ulr = "needle-typo"' 'backup-command = "cp needle-backup"' >swarmd.toml
        printf '#!/bin/sh\ncat journal; echo needle-output' >journalctl; chmod +x journalctl
        { swarmctl cluster tokens; swarmctl token create; swarmctl unlock-key; } |
            grep -o 'SWM[^ ]*' | sed 's/.*-//' >&3"#,
    );
    assert!(keys.lines().count() >= 4, "{keys}");

    // The task of `web` and the release command of `app` fail, because their programs do not exist.
    // Their errors quote the command, in doctor's findings and in the log.
    wait_for("doctor quotes both errors", TIMEOUT, || {
        let text = output_text(&nodes[0].ctl_output(&["doctor"]));
        let has_both = text.contains("needle-argument") && text.contains("needle-release");
        has_both.then_some(()).ok_or(text)
    });

    // Takes a bundle, for which `write_bundle` first copies the node's log to `journal`. It must
    // have no confidential value, but the `expected` texts, the version, the harmless setting from
    // the configuration file and a line of the log.
    let check_bundle = |node: &mut Swarmd, expected: &[&str]| {
        let bundle = write_bundle(node);
        for secret in keys.lines().chain(["needle", "PRIVATE KEY"]) {
            assert_eq!(bundle.lines().find(|line| line.contains(secret)), None);
        }
        let always = [
            env!("CARGO_PKG_VERSION"),
            "backup-keep = 3",
            "node is ready",
        ];
        for text in expected.iter().chain(&always) {
            assert_contains(&bundle, text);
        }
    };

    // Give the follower the same two files. Its bundle has its flags, without the value of the join
    // token, and the cluster's settings, such as the heartbeat period.
    let [first, second] = &mut nodes;
    sh(
        first,
        &format!("cp journalctl swarmd.toml {}", second.dir.path().display()),
    );
    check_bundle(second, &["--join-token (omitted)", "heartbeatPeriod"]);

    // Kill the follower, so that the first manager loses its quorum.
    second.kill();
    wait_for("the leader steps down", TIMEOUT, || match status(first) {
        status if status["isLeader"] == true => Err(status.to_string()),
        _ => Ok(()),
    });
    wait_for("the quorum is lost", TIMEOUT, || {
        let text = output_text(&first.ctl_output(&["doctor"]));
        text.contains("quorum_lost").then_some(()).ok_or(text)
    });

    // Its bundle still has its flags, its raft status, doctor's findings and the metrics.
    check_bundle(
        first,
        &[
            "--executor process",
            "appliedIndex",
            "quorum_lost",
            "swarm_manager_leader 0",
        ],
    );

    // A bundle can even be taken on the follower, which is still dead.
    check_bundle(second, &["cannot reach the manager"]);
}

#[test]
fn bundle_explains_stuck_updates_without_their_secrets() {
    let mut node = Swarmd::start(&["--executor=process", "--log-level=debug"]);

    // Each update is stuck for another reason. Two of them have errors that quote a command.
    sh(
        &node,
        r#"for name in misplaced dependent crashing migrating; do
            swarmctl service create --name $name --update-monitor 1s --env KEY=needle-env \
                --label com.docker.stack.namespace=shop host sleep 1000
        done
        swarmctl service update -d misplaced --constraint-add node.labels.disk==ssd
        swarmctl service update -d dependent --force --label-add swarmmanager.after=database
        swarmctl service update -d crashing --args /needle-argument
        swarmctl service update -d migrating --force \
            --label-add swarmmanager.release-command=/needle-release
        printf '#!/bin/sh\ncat journal' >journalctl; chmod +x journalctl"#,
    );

    let explanations = [
        "node.labels.disk",
        "database",
        "paused; last exit: crashing.1",
        "paused; the release command has not succeeded",
    ];
    let decisions = [
        r#"changing a slot slot="crashing.1""#,
        r#"placing a task slot="crashing.1""#,
        r#"task stays pending slot="misplaced.1""#,
        r#"reason="dependency: "#,
    ];
    let bundle = wait_for("the bundle has all four causes", TIMEOUT, || {
        let bundle = write_bundle(&mut node);
        let (_, rest) = bundle.split_once("== Unfinished updates").unwrap();
        let (updates, _) = rest.split_once("== Findings").unwrap();
        let (_, log) = rest.split_once("== Log").unwrap();
        let is_complete = explanations.iter().all(|text| updates.contains(text))
            && decisions.iter().all(|text| log.contains(text));
        is_complete.then(|| bundle.clone()).ok_or(rest.to_owned())
    });

    assert_eq!(bundle.lines().find(|line| line.contains("needle")), None);
    assert_eq!(bundle.matches(r#"reason="dependency: "#).count(), 1);
}

#[test]
fn abort_dumps_no_core() {
    use rustix::process::{Resource, Signal, getrlimit, setrlimit};
    use std::os::unix::process::ExitStatusExt as _;

    let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap_or_default();
    if pattern.starts_with(['|', '@']) && !rustix::process::geteuid().is_root() {
        return crate::harness::mounts::skip("needs root to keep a core from a crash reporter");
    }
    let mut limit = getrlimit(Resource::Core);
    limit.current = limit.maximum;
    setrlimit(Resource::Core, limit).unwrap();
    let mut node = Swarmd::prepare(&[]);
    node.env
        .push((crate::harness::swarmd::DUMPABLE_VARIABLE.into(), "0".into()));
    node.start_and_wait_ready();
    node.signal(Signal::ABORT);
    let status = node.wait_exit();
    assert_eq!(status.signal(), Some(libc::SIGABRT));
    assert!(!status.core_dumped());
}

/// Waits until the warnings of `docker info` name `directory`, or no longer do.
async fn wait_warning(socket: &Path, directory: &str, is_expected: bool) {
    let api = &Upstream::manager(socket.to_owned());
    eventually("docker info has the expected warnings", || async move {
        let info = api.get("/info").await.map_err(|error| error.message)?;
        let warnings = info["Warnings"].to_string();
        if warnings.contains(directory) == is_expected {
            return Ok(());
        }
        Err(warnings)
    })
    .await;
}

#[tokio::test]
async fn demoted_manager_keeps_its_manual_backups_and_names_them() {
    let leader = Swarmd::start(&[]);
    let socket = leader.dir.path().join("second.sock");
    let listen = format!("--listen-docker-api={}", socket.display());
    let mut node = start_joiner(&leader, "manager", &[&listen]);
    let backup = back_up(&node);
    let directory = backup.parent().unwrap().to_str().unwrap();
    wait_warning(&socket, directory, false).await;

    leader.ctl(&["node", "demote", &id_of(&node)]);
    node.wait_line("still has backups");
    wait_warning(&socket, directory, true).await;

    // The warning outlasts a restart, and ends with the backup.
    node.kill();
    node.spawn();
    wait_warning(&socket, directory, true).await;
    std::fs::remove_dir_all(&backup).expect("the backup is still there");
    wait_warning(&socket, directory, false).await;
}

#[tokio::test]
async fn demoted_manager_names_the_locked_backup_that_it_has_kept() {
    let leader = Swarmd::start(&[]);
    enable_autolock(std::slice::from_ref(&leader));
    let socket = leader.dir.path().join("second.sock");
    let directory = leader.dir.path().join("second").display().to_string();
    let listen = format!("--listen-docker-api={}", socket.display());
    let flags = [&listen, "--backup-dir", &directory];
    let mut node = start_joiner(&leader, "manager", &flags);
    node.wait_logged("backup written and verified");

    leader.ctl(&["node", "demote", &id_of(&node)]);
    wait_warning(&socket, &directory, true).await;
    std::fs::remove_dir_all(&directory).expect("the backup is still there");
    wait_warning(&socket, &directory, false).await;
}
