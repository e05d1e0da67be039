//! Neither a bundle for a bug report nor a crash reveals a secret.

use crate::harness::members::{start_joiner, status, wait_converged};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, bounded_command, output_text, stdout, wait_for};
use std::path::Path;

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

#[test]
fn bundle_needs_no_quorum_and_contains_no_secret() {
    // Every confidential value of this test contains "needle", except for the generated keys.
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

    // The errors of these tasks quote their command, in doctor's findings and in the log.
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
    wait_for("doctor quotes both errors", TIMEOUT, || {
        let text = output_text(&nodes[0].ctl_output(&["doctor"]));
        let has_both = text.contains("needle-argument") && text.contains("needle-release");
        has_both.then_some(()).ok_or(text)
    });

    // A bundle has the expected diagnostics, and none of those values.
    let check_bundle = |node: &mut Swarmd, expected: &[&str]| {
        let log = node.read_log().join("\n") + "\n";
        std::fs::write(node.dir.path().join("journal"), log).unwrap();
        let bundle = sh(node, "swarmctl doctor --bundle out; cat out; rm out");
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

    // Take one from a healthy follower.
    let [first, second] = &mut nodes;
    sh(
        first,
        &format!("cp journalctl swarmd.toml {}", second.dir.path().display()),
    );
    check_bundle(second, &["--join-token (omitted)", "heartbeatPeriod"]);

    // Take one from a manager that has lost its quorum, and one where no manager runs.
    second.kill();
    wait_for("the leader steps down", TIMEOUT, || match status(first) {
        status if status["isLeader"] == true => Err(status.to_string()),
        _ => Ok(()),
    });
    wait_for("the quorum is lost", TIMEOUT, || {
        let text = output_text(&first.ctl_output(&["doctor"]));
        text.contains("quorum_lost").then_some(()).ok_or(text)
    });
    check_bundle(
        first,
        &[
            "--executor process",
            "appliedIndex",
            "quorum_lost",
            "swarm_manager_leader 0",
        ],
    );
    check_bundle(second, &["cannot reach the manager"]);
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
