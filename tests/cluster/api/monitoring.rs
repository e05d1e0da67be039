//! `swarmctl doctor`, the metrics and the status page, under injected faults.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};

use serde_json::Value;
use swarm_manager::api::types::ListServiceStatusesRequest;

use super::remedies::{commands, follow, run};
use crate::harness::members::{
    PROCESS_EXECUTOR, id_of, kill_together, start_managers, status, wait_converged,
};
use crate::harness::mounts::SmallDisk;
use crate::harness::swarmd::Swarmd;
use crate::harness::{
    DAY_SECS, TIMEOUT, assert_contains, failure_stderr, free_port, output_text, wait_for,
};
use crate::security::autolock::{enable_autolock, write_unlock_key};

/// The exit codes of `swarmctl doctor`.
pub const EXIT_WARNING: i32 = 4;
pub const EXIT_CRITICAL: i32 = 5;

/// Prepares a manager with a test clock, a metrics port and a status page (`ui`) port.
fn prepare(flags: &[&str]) -> Swarmd {
    let mut node = Swarmd::prepare(flags);
    // Avoid /dev/shm: if it is small, doctor reports `low_disk`.
    node.dir = crate::harness::cleanup::directory_on_disk();
    node.enable_test_clock();
    for port in ["metrics", "ui"] {
        node.flags
            .push(format!("--listen-{port}=127.0.0.1:{}", free_port()));
    }
    node
}

pub fn prepare_joiner(first: &Swarmd) -> Swarmd {
    prepare(&[
        "--join-addr",
        &first.remote(),
        "--join-token",
        &first.token("manager"),
    ])
}

pub fn start(flags: &[&str]) -> Swarmd {
    let mut node = prepare(flags);
    node.start_and_wait_ready();
    node
}

pub fn ctl(node: &Swarmd, command: &str) -> String {
    node.ctl(&command.split_whitespace().collect::<Vec<_>>())
}

/// Sends `method_and_path` to the `metrics` or `ui` port, with `host` as the `Host` header. Returns
/// the complete HTTP response.
fn request(node: &Swarmd, port: &str, method_and_path: &str, host: &str) -> String {
    let prefix = format!("--listen-{port}=");
    let address = node
        .flags
        .iter()
        .find_map(|flag| flag.strip_prefix(&prefix))
        .unwrap();
    let mut stream = wait_for("the port opens", TIMEOUT, || {
        TcpStream::connect(address).map_err(|error| error.to_string())
    });
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let head = format!("{method_and_path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Waits until a line of the metrics starts with `sample`, and returns the metrics.
pub fn wait_metric(node: &Swarmd, sample: &str) -> String {
    wait_for(sample, TIMEOUT, || {
        let text = request(node, "metrics", "GET /metrics", "localhost");
        if text.contains(&format!("\n{sample}")) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

/// Waits until doctor reports exactly `checks`, apart from notes, and exits with `code`. Returns
/// the findings.
pub fn wait_findings(node: &Swarmd, code: i32, checks: &[&str]) -> Vec<Value> {
    wait_for(&format!("doctor reports {checks:?}"), TIMEOUT, || {
        let output = node.ctl_output(&["doctor", "--format", "json"]);
        let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let reported_checks: BTreeSet<_> = findings
            .iter()
            .filter(|finding| finding["severity"] != "note")
            .filter_map(|finding| finding["check"].as_str())
            .collect();
        if output.status.code() == Some(code)
            && reported_checks == BTreeSet::from_iter(checks.iter().copied())
        {
            Ok(findings)
        } else {
            Err(format!("{output:?}"))
        }
    })
}

pub fn wait_no_findings(node: &Swarmd) {
    wait_for("doctor is silent", TIMEOUT, || {
        let output = node.ctl_output(&["doctor", "--quiet"]);
        let is_silent =
            output.status.success() && output.stdout.is_empty() && output.stderr.is_empty();
        is_silent.then_some(()).ok_or(format!("{output:?}"))
    });
}

/// In a cluster of two managers, losing either costs the quorum. Doctor must still answer and name
/// the cause: a manager that is down, or one that is locked. Doctor also reports a certificate that
/// nears its expiry meanwhile. The commands that it suggests must clear its findings.
#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn doctor_reports_lost_quorum_locked_manager_and_expiring_certificate() {
    // Two healthy managers have no findings.
    let mut nodes = vec![start(&[])];
    nodes.push(prepare_joiner(&nodes[0]));
    nodes[1].start_and_wait_ready();
    wait_converged(&nodes);
    nodes.iter().for_each(wait_no_findings);
    // The three default networks are `ingress`, `bridge` and `host`.
    wait_metric(&nodes[1], "swarm_manager_networks_total 3\n");

    // Kill both managers, and start only the first. Its second finding, `manager_unreachable`, has
    // the address of the manager that it waits for.
    kill_together(&mut nodes);
    nodes[0].spawn();
    let no_quorum = ["quorum_lost", "manager_unreachable"];
    let findings = wait_findings(&nodes[0], EXIT_CRITICAL, &no_quorum);
    let unreachable = findings[1]["message"].to_string();
    assert!(unreachable.contains(&nodes[1].remote()), "{findings:?}");
    nodes[1].spawn();
    nodes.iter().for_each(wait_no_findings);

    // With autolock, the second manager is locked after a restart. It says so, and its metrics
    // count no objects.
    let key = enable_autolock(&nodes);
    nodes[1].kill();
    nodes[1].spawn();
    let locked = wait_findings(&nodes[1], EXIT_CRITICAL, &["manager_locked"]);
    wait_metric(&nodes[1], "swarm_node_locked 1\n");
    let metrics = wait_metric(&nodes[1], "swarm_manager_networks_total 0\n");
    let mut gauges = metrics
        .lines()
        .filter(|line| line.starts_with("swarm_manager_"));
    assert!(gauges.all(|line| line.ends_with(" 0")), "{metrics}");

    // `commands` extracts the shell commands from a finding's suggested fix.
    let unlock = commands(&locked, "manager_locked").remove(0);

    // The first manager suggests the same unlock command once it has probed the second. Until then
    // it knows only that the second is unreachable.
    wait_for("doctor knows that the peer is locked", TIMEOUT, || {
        let findings = wait_findings(&nodes[0], EXIT_CRITICAL, &no_quorum);
        let remedies = commands(&findings, "manager_unreachable");
        (remedies == [&*unlock])
            .then_some(())
            .ok_or(format!("{remedies:?}"))
    });

    // One manager is reachable and two are needed, so the margin is -1.
    wait_metric(&nodes[0], "swarm_raft_quorum_margin -1\n");

    // Doctor's command, given the key on its standard input, unlocks the second manager. That
    // clears the findings.
    let [_, key_file] = write_unlock_key(&nodes[1], &key);
    let unlock = format!("{unlock} <{key_file}");
    run(&nodes[1], &unlock);
    nodes.iter().for_each(wait_no_findings);

    // Without a quorum, the 90-day certificate cannot be renewed.
    nodes[1].kill();
    wait_findings(&nodes[0], EXIT_CRITICAL, &no_quorum);

    // Move the clocks 85 days ahead. Doctor reports that the first manager's certificate is about
    // to expire.
    nodes.iter().for_each(|node| node.set_clock(85 * DAY_SECS));
    let findings = wait_findings(
        &nodes[0],
        EXIT_CRITICAL,
        &["quorum_lost", "manager_unreachable", "certificate_expiring"],
    );

    // Restore the quorum: the second manager starts locked, and needs unlocking again. Doctor's
    // command, `swarmctl node renew`, then renews the certificate.
    nodes[1].start_and_wait_for_socket();
    run(&nodes[1], &unlock);
    wait_converged(&nodes);
    run(&nodes[0], &commands(&findings, "certificate_expiring")[0]);
    nodes.iter().for_each(wait_no_findings);
}

#[test]
fn doctor_reports_low_disk_of_another_manager() {
    let first = start(&[]);
    let mut second = prepare_joiner(&first);
    let Some(disk) = SmallDisk::mount(&second.state_dir(), "2g") else {
        return;
    };
    second.flags.push("--hostname=small".to_owned());
    second.start_and_wait_ready();
    let nodes = [first, second];
    wait_converged(&nodes);
    // Less than 1 GiB of free space is a warning, and less than 256 MiB is critical.
    disk.resize_leaving_free(600 << 20);
    let subject = wait_findings(&nodes[0], EXIT_WARNING, &["low_disk"]).remove(0)["subject"].take();
    assert!(
        subject == "small" || subject == id_of(&nodes[1]),
        "{subject}"
    );
    disk.resize_leaving_free(220 << 20);
    wait_findings(&nodes[0], EXIT_CRITICAL, &["low_disk"]);
    disk.resize_leaving_free(2 << 30);
    wait_no_findings(&nodes[0]);
    drop(disk);
}

#[test]
fn doctor_names_a_backup_from_before_autolock() {
    let mut node = start(&[]);
    let old = crate::recovery::mistakes::back_up(&node);
    node.kill();
    node.start_and_wait_ready();
    wait_no_findings(&node);
    assert_contains(&ctl(&node, "doctor"), "NOTE backup_off");
    let output = node.ctl_output(&["cluster", "update", "--autolock=true"]);
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(warning.contains(old.to_str().unwrap()), "{warning}");
    enable_autolock(std::slice::from_ref(&node));

    let findings = wait_findings(&node, EXIT_WARNING, &["backup_unprotected"]);
    follow(&node, &findings, "backup_unprotected");
    wait_no_findings(&node);
}

#[test]
fn doctor_names_a_backup_that_keeps_its_key() {
    let node = start(&["--autolock"]);
    let old = crate::recovery::mistakes::back_up(&node);
    ctl(&node, "unlock-key --rotate");

    let wait_until_named = |is_expected: bool| {
        wait_for("doctor has looked at the backups", TIMEOUT, || {
            let findings = wait_findings(&node, 0, &[]);
            let is_named = findings.iter().any(|it| it["check"] == "backup_old_key");
            let text = format!("{findings:?}");
            (is_named == is_expected).then_some(findings).ok_or(text)
        })
    };
    let findings = wait_until_named(true);
    follow(&node, &findings, "backup_old_key");
    assert!(!old.exists());
    wait_until_named(false);
}

#[test]
fn doctor_reports_backups_that_are_damaged_later() {
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().to_str().unwrap();
    let node = start(&["--backup-dir", backups, "--backup-interval", "0s"]);
    for _ in 0..4 {
        ctl(&node, "backup create");
    }
    let listed = swarm_manager::storage::backup::list(dir.path()).unwrap();
    let [intact, moved, truncated, no_manifest] = &listed[..] else {
        panic!("{listed:?}");
    };

    // A backup command that moves the files away leaves an empty directory, which is no damage.
    std::fs::remove_dir_all(&moved.path).unwrap();
    std::fs::create_dir(&moved.path).unwrap();
    std::fs::write(truncated.path.join("raft/db/1/CURRENT"), "").unwrap();
    std::fs::remove_file(no_manifest.path.join("BACKUP")).unwrap();
    wait_for("doctor reports both backups", TIMEOUT, || {
        let report = output_text(&node.ctl_output(&["doctor"]));
        if report.contains("2 backups on") {
            Ok(())
        } else {
            Err(report)
        }
    });

    let findings = wait_findings(&node, EXIT_WARNING, &["backup_failed"]);
    follow(&node, &findings, "backup_failed");
    wait_no_findings(&node);
    assert!(intact.path.exists() && moved.path.exists());
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn doctor_reports_stale_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (backups, moved) = (dir.path().join("backups"), dir.path().join("moved"));
    let node = start(&["--backup-dir", backups.to_str().unwrap()]);
    ctl(&node, "backup create");
    wait_no_findings(&node);
    let report = ctl(&node, "doctor");
    assert_contains(&report, "NOTE backup_local");
    assert_contains(&report, "backup-passphrase-file");

    // Make further backups fail.
    wait_for("a file replaces the directory", TIMEOUT, || {
        let _ = std::fs::remove_dir_all(&moved);
        std::fs::rename(&backups, &moved)
            .and_then(|()| std::fs::write(&backups, ""))
            .map_err(|error| error.to_string())
    });
    node.set_clock(3 * DAY_SECS);
    assert!(!node.ctl_output(&["backup", "create"]).status.success());
    let findings = wait_findings(&node, EXIT_WARNING, &["backup_failed", "backup_stale"]);

    // Reset the clock: backups are stamped with the real time, so a new one would look stale.
    node.set_clock(0);
    std::fs::remove_file(&backups).unwrap();
    let command = commands(&findings, "backup_failed").remove(0);
    assert_eq!(commands(&findings, "backup_stale"), [&*command]);
    run(&node, &command);
    wait_no_findings(&node);
}

#[test]
fn doctor_reports_exhausted_subnet() {
    let node = start(&["--executor=sim"]);
    ctl(&node, "network create --subnet 10.9.0.0/29 tiny");
    ctl(
        &node,
        "service create -d --name web --network tiny --replicas 8 web:1",
    );
    wait_findings(&node, EXIT_CRITICAL, &["subnet_exhausted", "addresses_low"]);
    wait_metric(
        &node,
        "swarm_network_addresses{network=\"tiny\",state=\"free\"} 0\n",
    );
    ctl(&node, "service rm web");
    wait_no_findings(&node);
}

#[test]
fn doctor_reports_crash_loop_and_page_hides_credentials() {
    let node = start(PROCESS_EXECUTOR);
    ctl(
        &node,
        "service create -d --name loop --restart-delay 100ms --env KEY=hunter2 \
         --label key=hunter2 host false hunter2",
    );
    let findings = wait_findings(&node, EXIT_WARNING, &["crash_loop"]);
    assert_ne!(findings[0]["task_error"], "");
    wait_metric(
        &node,
        "swarm_doctor_finding{check=\"crash_loop\",severity=\"warning\",subject=\"loop\"} 1",
    );
    let page = request(&node, "ui", "GET /status.json", "localhost:8000");
    assert!(page.contains("\"loop\""), "{page}");
    assert!(
        !page.contains("hunter2") && !page.contains("SWMTKN"),
        "{page}"
    );
    let id = node.ctl_json(&["service", "ls"])[0]["id"].take();
    let line = format!("GET /services/{}", id.as_str().unwrap());
    let detail = request(&node, "ui", &line, "localhost");
    assert!(
        detail.contains("exit (1)") && detail.contains("create") && !detail.contains("hunter2"),
        "{detail}"
    );
    for (line, host, status) in [
        ("GET /services/id", "attacker.example", 403),
        ("GET /", "127.0.0.1", 200),
        ("GET /", "attacker.example", 403),
        ("GET /status.json", "attacker.example", 403),
        ("POST /status.json", "localhost", 405),
    ] {
        let response = request(&node, "ui", line, host);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{response}"
        );
    }
    follow(&node, &findings, "crash_loop");
    ctl(
        &node,
        "service update -d --args=1000 --entrypoint=sleep loop",
    );
    wait_no_findings(&node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn global_service_that_failed_for_good_has_the_same_counts_everywhere() {
    let node = start(PROCESS_EXECUTOR);
    let policies = [
        ("limited", "--restart-max-attempts=1"),
        ("once", "--restart-condition=none"),
    ];
    for (name, policy) in policies {
        let create = format!(
            "service create --name {name} --mode global --restart-delay 0s --update-monitor 1h \
             {policy} host sh -c"
        );
        let args = Vec::from_iter(create.split(' ').chain(["exit 3"]));
        let report = crate::harness::stdout(node.ctl_output(&args)).unwrap_err();
        assert!(
            report.contains("0 of 1 tasks are running and no more will start"),
            "{report}"
        );
        let explanation = ctl(&node, &format!("service explain {name}"));
        assert!(explanation.contains("Running:  0 of 1\n"), "{explanation}");
    }
    // Doctor reports only a service that has not changed for a while.
    node.set_clock(60);
    for (name, _) in policies {
        let labels =
            format!("check=\"restarts_exhausted\",severity=\"warning\",subject=\"{name}\"");
        wait_metric(&node, &format!("swarm_doctor_finding{{{labels}}} 1"));
    }
    let findings = wait_findings(&node, EXIT_WARNING, &["restarts_exhausted"]);
    let warnings = findings.iter().filter(|it| it["severity"] != "note");
    assert_eq!(warnings.count(), 2, "{findings:?}");
    assert!(
        findings[0]["task_error"].to_string().contains("exit (3)"),
        "{findings:?}"
    );

    let page = request(&node, "ui", "GET /status.json", "localhost");
    let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").unwrap().1).unwrap();
    let list = node.ctl_json(&["service", "ls"]);
    for rows in [&page["services"], &list] {
        let counts = [0, 1].map(|row| format!("{}/{}", rows[row]["running"], rows[row]["desired"]));
        assert_eq!(counts, ["0/1"; 2], "{rows}");
    }
    // Docker's clients get SwarmKit's numbers.
    let services = vec![list[0]["id"].as_str().unwrap().to_owned()];
    let mut control = node.control().await;
    let response = control.list_service_statuses(ListServiceStatusesRequest { services });
    let status = response.await.unwrap().into_inner().statuses.remove(0);
    assert_eq!((status.running_tasks, status.desired_tasks), (0, 0));
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn doctor_reports_blocked_update() {
    let node = start(&["--executor=sim"]);
    ctl(&node, "service create -d --name web web:1");
    wait_metric(&node, "swarm_manager_tasks_total{state=\"running\"} 1\n");
    ctl(&node, "service update -d --reserve-memory 100t web");
    wait_metric(
        &node,
        "swarm_manager_pending_tasks{reason=\"resources\"} 1\n",
    );
    // Doctor reports pending tasks only after they have waited for a while.
    node.set_clock(60);
    let findings = wait_findings(&node, EXIT_WARNING, &["update_blocked", "tasks_pending"]);
    follow(&node, &findings, "tasks_pending");
    follow(&node, &findings, "update_blocked");
    wait_no_findings(&node);
}

/// Accepts a request, answers it with status 200, and returns it.
fn receive_webhook(listener: &TcpListener) -> String {
    let (mut stream, _) = wait_for("a notification", TIMEOUT, || {
        listener.accept().map_err(|error| error.to_string())
    });
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let mut request = String::new();
    for line in lines {
        request += &format!("{line}\n");
        if line.starts_with('{') {
            break;
        }
    }
    // The manager may have given up on this connection.
    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
    request
}

#[test]
fn webhook_that_was_down_hears_of_a_rollback_and_no_credential_leaks() {
    let malformed = Swarmd::prepare(&["--notify-url=htps://chat.example/TOKEN"]);
    let output = malformed.command().output().unwrap();
    assert_eq!(output.status.code(), Some(2));
    let error = failure_stderr(&output);
    assert!(
        error.contains("https://") && !error.contains("TOKEN"),
        "{error}"
    );

    let address = format!("127.0.0.1:{}", free_port());
    let url = format!("--notify-url=http://{address}/hooks/TOKEN");
    let mut node = start(&[PROCESS_EXECUTOR[0], &url, "--log-level=debug"]);
    ctl(
        &node,
        "service create --name web --env KEY=hunter2 --update-monitor 1ms \
         --update-failure-action rollback host sleep 1000",
    );
    // The task's error quotes the program, and thus a value of its environment.
    ctl(&node, "service update -d --entrypoint=/hunter2 web");
    let findings = wait_findings(&node, EXIT_WARNING, &["notify_failed"]);
    let refusal = failure_stderr(&node.ctl_output(&["doctor", "--notify-test"]));
    assert_contains(&refusal, "Connection refused");

    let listener = TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    let rollback = receive_webhook(&listener);
    assert_contains(&rollback, "POST /hooks/TOKEN HTTP/1.1\n");
    assert_contains(&rollback, "content-type: application/json\n");
    let body = rollback.lines().last().unwrap();
    let message: Value = serde_json::from_str(body).unwrap();
    assert_contains(
        message["text"].as_str().unwrap(),
        "ROLLBACK: the update of service web",
    );
    std::thread::scope(|scope| {
        scope.spawn(|| while !receive_webhook(&listener).contains("TEST:") {});
        ctl(&node, "doctor --notify-test");
    });

    node.stop();
    assert!(!body.contains("hunter2"), "{body}");
    let texts = format!("{body} {findings:?} {refusal} {:?}", node.read_log());
    assert!(!texts.contains("TOKEN"), "{texts}");
}

#[test]
fn page_names_the_data_for_which_a_task_waits() {
    let node = start(&["--executor=sim", "--hostname=home"]);
    ctl(
        &node,
        "service create -d --name db --mount source=data,target=/d db:1",
    );
    wait_metric(&node, "swarm_manager_tasks_total{state=\"running\"} 1\n");
    wait_for("the page shows the home", TIMEOUT, || {
        let page = request(&node, "ui", "GET /status.json", "localhost");
        let homes = r#""homes":[{"service":"db","waits":true}]"#;
        page.contains(homes).then_some(()).ok_or(page)
    });
    ctl(&node, "node drain home");
    wait_for("the page shows the wait", TIMEOUT, || {
        let page = request(&node, "ui", "GET /status.json", "localhost");
        let row = r#""waits for volume data on node home, which is drained""#;
        page.contains(row).then_some(()).ok_or(page)
    });
}

#[test]
fn status_page_requires_loopback() {
    let output = Swarmd::prepare(&["--listen-ui=0.0.0.0:0"])
        .command()
        .output()
        .unwrap();
    assert!(
        crate::harness::stdout(output)
            .unwrap_err()
            .contains("loopback")
    );
}

#[test]
fn exported_metrics_match_the_documentation() {
    let node = start(&[]);
    ctl(&node, "secret ls");
    let labels = "grpc_method=\"ListSecrets\",grpc_service=\"docker.swarmkit.v1.Control\",\
                  grpc_type=\"unary\"";
    wait_metric(
        &node,
        &format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}} 1\n"),
    );
    for name in [
        "started_total",
        "msg_received_total",
        "msg_sent_total",
        "handling_seconds_count",
    ] {
        wait_metric(&node, &format!("grpc_server_{name}{{{labels}}} 1\n"));
    }
    // In the documentation, † marks the metrics that are exported only once they have a value.
    let docs = include_str!("../../../docs/reference/metrics.md");
    let rows = docs
        .lines()
        .filter(|line| line.starts_with("| `swarm_") && !line.contains('†'));
    for name in rows.filter_map(|row| row.split('`').nth(1)) {
        wait_metric(&node, &format!("# TYPE {name} "));
    }
    let metrics = wait_metric(&node, "raft_engine_");
    for name in metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE swarm_")?.split(' ').next())
    {
        assert!(
            docs.contains(&format!("`swarm_{name}`")),
            "swarm_{name} is undocumented"
        );
    }
}

#[test]
fn restart_is_quiet_and_keeps_the_heartbeat_period() {
    let mut node = start(&[]);
    ctl(&node, "cluster update --dispatcher-heartbeat 30s");
    ctl(&node, "cluster update --task-history-limit 3");
    node.stop();
    node.start_and_wait_ready();
    // A restart may log at most seven INFO lines. Ignore the agent's lines: on a loaded machine, it
    // may register several times.
    let info = node
        .log_lines
        .iter()
        .filter(|line| line.contains(" INFO ") && !line.contains("::agent::"));
    assert!(info.count() <= 7, "{:#?}", node.log_lines);
    // Setting the default period again logs the previous one, which shows that 30 s survived.
    ctl(&node, "cluster update --dispatcher-heartbeat 5s");
    node.wait_line("resets the heartbeat period previous=30s");
}

/// Frozen peers are silent, like hosts without power, so their manager waits for them at first.
#[test]
fn lost_quorum_is_reported_within_20_s_of_a_start() {
    let mut nodes = start_managers(3);
    nodes.iter().for_each(Swarmd::freeze);
    nodes[0].kill();
    nodes[0].start_and_wait_for_socket();
    let node = &nodes[0];

    // The first call already has the answer. The time is the manager's own, because a loaded
    // machine may be slow to start the programs.
    let doctor = node.ctl_output(&["doctor", "--quiet"]);
    let uptime = status(node)["uptimeSeconds"].as_u64().unwrap();
    assert_eq!(doctor.status.code(), Some(EXIT_CRITICAL), "{doctor:?}");
    assert!(uptime < 20, "reported after {uptime} s");

    let error = failure_stderr(&node.ctl_output(&["node", "ls"]));
    for text in [output_text(&doctor), ctl(node, "cluster status"), error] {
        assert_contains(&text, "1 of 3 reachable, 2 needed");
        assert_contains(&text, "swarmctl cluster recover");
    }
}
