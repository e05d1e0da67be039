//! `swarmctl` input checks, waiting for services and nodes, and secret and config rotation.
//! `tests/engine` compares the flags with Docker's.

use serde_json::Value;

use crate::harness::members::{PROCESS_EXECUTOR, id_of, start_joiner, start_managers};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};

/// Runs a command line that must exit with `code`. Returns standard output and standard error.
#[track_caller]
fn run(node: &Swarmd, line: &str, code: i32) -> (String, String) {
    let words = shlex::split(line).unwrap();
    let output = node.ctl_output(&words.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    (text(&output.stdout), text(&output.stderr))
}

#[track_caller]
fn run_ok(node: &Swarmd, line: &str) -> String {
    run(node, line, 0).0
}

#[track_caller]
fn assert_stderr(node: &Swarmd, line: &str, code: i32, expected: &str) {
    let (_, stderr) = run(node, line, code);
    assert!(stderr.contains(expected), "{line}: {stderr}");
}

#[test]
fn misleading_input_is_rejected_or_warned_about() {
    let node = Swarmd::start(&[]);
    let typo = "service create -d --name web --constraint node.label.zone==a app";
    assert_stderr(&node, typo, 0, "did you mean node.labels.zone?");
    let typo = "service update -d --constraint-add node.hostnme==a web";
    assert_stderr(&node, typo, 0, "did you mean node.hostname?");
    // Exit code 2 is a usage error, and 1 is any other failure.
    for (line, code, expected) in [
        ("service update --env A=1 web", 2, "use --env-add"),
        ("service update -p 80 web", 2, "use --publish-add"),
        ("node update --label a=1 self", 2, "use --label-add"),
        ("service create --ports 8080:80 app", 2, "unexpected"),
        ("service create --volume data:/data app", 2, "use --mount"),
        ("service create --isolation process app", 2, "docker CLI"),
        ("service create --mount /a:/b app", 2, "type=bind"),
        ("service create --mount src=a app", 2, "missing target"),
        ("service create --mount dst=/a,ro=no app", 2, "ro=no"),
        (
            "service create --mount dst=/a,tmpfs-size=1 app",
            2,
            "type=tmpfs",
        ),
        ("service create --secret a:b app", 2, "expected source"),
        ("service create --mode global --replicas 2 app", 1, "global"),
        ("service update --rollback --force web", 1, "combined"),
        ("service ls -f colour=red", 1, "id, name, label, mode"),
        ("service ls --format {{.Nme}}", 1, "Name"),
        ("service ps -f desired-state=up web", 1, "desired-state"),
        ("cluster status --format {{.ID}}", 2, "invalid --format"),
    ] {
        assert_stderr(&node, line, code, expected);
    }
    assert_eq!(run_ok(&node, "service ls --format {{.Name}}"), "web");
}

#[test]
fn start_first_update_of_full_nodes_completes_without_a_warning() {
    let node = Swarmd::start(PROCESS_EXECUTOR);
    run_ok(
        &node,
        "service create --name web --replicas-max-per-node 1 --update-order start-first \
         --update-monitor 1ms host sleep 1000",
    );
    let (_, stderr) = run(&node, "service update --force web", 0);
    assert!(!stderr.contains("Warning"), "{stderr}");
}

#[test]
fn repeated_updates_succeed_and_keep_the_previous_spec() {
    let node = Swarmd::start(&[]);
    run_ok(
        &node,
        "service create --name web --replicas 0 -e A=1 -e B=2 app",
    );
    for _ in 0..2 {
        run_ok(
            &node,
            "service update --env-add A=2 --env-rm C --mount-add dst=/a --limit-cpu 0 web",
        );
        run_ok(&node, "service scale web=0");
        run_ok(&node, "node pause self");
        run_ok(&node, "cluster update --task-history-limit 2");
    }
    let short_id = run_ok(&node, "service ls --format {{.ID}}");
    let inspection: Value =
        serde_json::from_str(&run_ok(&node, &format!("service inspect {short_id}"))).unwrap();
    let env = |spec: &str| inspection[0][spec]["TaskTemplate"]["ContainerSpec"]["Env"].to_string();
    assert_eq!(env("Spec"), r#"["A=2","B=2"]"#);
    assert_eq!(env("PreviousSpec"), r#"["A=1","B=2"]"#);
    assert_eq!(
        inspection[0]["ID"],
        run_ok(&node, "service ls --no-trunc --format {{.ID}}")
    );
    assert!(run_ok(&node, "service inspect --pretty web").contains("Name: web"));
    serde_json::from_str::<Value>(&run_ok(&node, "node inspect self")).unwrap();
}

#[test]
fn concurrent_updates_are_all_applied() {
    let node = Swarmd::start(&[]);
    run_ok(&node, "service create --name web --replicas 0 app");
    let socket = &node.socket();
    std::thread::scope(|scope| {
        for number in 0..20 {
            scope.spawn(move || {
                let label = format!("--label-add=l{number}");
                let expiry = format!("{}h", 100 + number);
                for args in [
                    ["service", "update", &label, "web"],
                    ["node", "update", &label, "self"],
                    ["ca", "set", "--cert-expiry", &expiry],
                ] {
                    let output = crate::harness::swarmd::swarmctl(socket, &args);
                    assert!(output.status.success(), "{output:?}");
                }
            });
        }
    });
    for inspect in ["service inspect web", "node inspect self"] {
        assert_eq!(
            run_ok(&node, &format!("{inspect} -f '{{{{len .Spec.Labels}}}}'")),
            "20"
        );
    }
}

#[test]
fn waiting_reports_crash_loops_blocked_tasks_and_skipped_nodes() {
    let node = Swarmd::start(PROCESS_EXECUTOR);
    let create = "service create --name loop --restart-delay 0s --update-monitor 1h";
    let (_, report) = run(
        &node,
        &format!("{create} host sh -c 'sleep 0.3; exit 7'"),
        1,
    );
    assert!(
        report.contains("keeps exiting") && report.contains("exit (7)"),
        "{report}"
    );
    assert!(run_ok(&node, "service ps loop").contains("exit (7)"));
    assert!(run_ok(&node, "node ps -f desired-state=shutdown").contains("loop.1"));
    run_ok(&node, "service rm loop");

    run_ok(
        &node,
        "service create -d --name big --reserve-cpu 9999 host true",
    );
    wait_for("the scheduler's reason", TIMEOUT, || {
        let (_, report) = run(&node, "service scale --wait-timeout 0s big=1", 1);
        report
            .contains("less than 9999 CPUs free")
            .then_some(())
            .ok_or(report)
    });

    run_ok(
        &node,
        "service create --name all --mode global --update-monitor 1ms host sleep 1000",
    );
    run_ok(&node, "node update --availability pause self");
    assert_stderr(&node, "service update --force all", 0, "(paused)");
}

#[test]
fn job_is_awaited_after_update_scale_and_rollback() {
    let node = Swarmd::start(PROCESS_EXECUTOR);
    // Each task appends one byte to this file.
    let run_counter = node.dir.path().join("runs");
    let create = format!(
        "create --name job --mode replicated-job host sh -c 'echo >>{}'",
        run_counter.display()
    );
    // Each command runs the whole job again: three tasks after the scaling, and one otherwise.
    for (command, total_runs) in [
        (&*create, 1),
        ("update --force job", 2),
        ("scale job=3", 5),
        ("rollback job", 6),
    ] {
        run_ok(&node, &format!("service {command}"));
        assert_eq!(
            std::fs::read(&run_counter).unwrap().len(),
            total_runs,
            "{command}"
        );
    }
}

#[test]
fn forced_removal_demotes_a_dead_manager() {
    let mut managers = start_managers(3);
    for manager in &managers {
        let table = run_ok(manager, "node ls");
        assert!(table.contains(&format!("{} *", id_of(manager))), "{table}");
        assert_eq!(table.matches('*').count(), 1, "{table}");
    }
    let id = id_of(&managers[2]);
    managers[2].kill();
    // An election can interrupt the command.
    wait_for("the node is removed", TIMEOUT, || {
        let removal = managers[0].ctl_output(&["node", "rm", "--force", &id]);
        let nodes = crate::harness::stdout(managers[0].ctl_output(&["node", "ls", "-q"]))?;
        (!nodes.contains(&id))
            .then_some(())
            .ok_or(format!("{removal:?}"))
    });
}

/// `secret rotate` and `config rotate` create a new version, and update the services that use an
/// older one in order of name. If one of them does not converge, the later ones stay as they are.
/// The rotation can then be resumed or rolled back. Versions that nothing refers to are deleted.
#[test]
fn rotation_switches_services_in_turn_and_stops_at_a_failure() {
    for (kind, capitalized_kind) in [("secret", "Secret"), ("config", "Config")] {
        let node = Swarmd::start(&["--executor", "sim"]);
        let data = node.dir.path().join("data");
        std::fs::write(&data, "1").unwrap();

        // `rotate` writes a value to the data file, and returns the command that rotates to it.
        // `current` returns the ID of the version that the name `pw` refers to.
        let rotate = |value: &str| {
            std::fs::write(&data, value).unwrap();
            format!("{kind} rotate pw {}", data.display())
        };
        let current = || run_ok(&node, &format!("{kind} inspect -f {{{{.ID}}}} pw"));

        // Three services and a job use the first version. Its label serves to list all versions at
        // the end. A short monitor period keeps the updates quick, and b covers a service without
        // tasks.
        run_ok(
            &node,
            &format!("{kind} create -l team=db pw {}", data.display()),
        );
        for flags in [
            "a --update-monitor 1ms",
            "b --replicas 0",
            "c --update-monitor 1ms",
            "job --mode replicated-job -d",
        ] {
            run_ok(
                &node,
                &format!("service create --name {flags} --{kind} pw app"),
            );
        }

        // `inspect` prints the ID, name and target file of each service's reference. `X` stands for
        // `Secret` or `Config`.
        let template = "{{range .Spec.TaskTemplate.ContainerSpec.Xs}}\
                        {{.XID}}:{{.XName}}:{{.File.Name}}{{end}}";
        let inspect = format!(
            "service inspect -f '{}' a b c job",
            template.replace('X', capitalized_kind)
        );
        // Checks which version each of the services a, b, c and job mounts as the file `pw`.
        let assert_in_use = |versions: [&String; 4]| {
            assert_eq!(
                run_ok(&node, &inspect),
                versions.map(|id| format!("{id}:pw:pw")).join("\n")
            )
        };

        // There is nothing to roll back to yet, so the exit code is 1.
        let rollback = format!("{kind} rotate --rollback pw");
        assert_stderr(&node, &rollback, 1, "no previous version");

        // A rotation switches every service. It skips the job named `job`, which an update would
        // run again.
        let v1 = &current();
        assert_stderr(&node, &rotate("2"), 0, "skipping job job");
        let v2 = &current();
        assert_ne!(v1, v2);
        assert_in_use([v2, v2, v2, v1]);

        // With the only node paused, service a gets the new spec but cannot converge. The command
        // gives up waiting at once, so b and c are not updated.
        run_ok(&node, "node pause self");
        let hasty = format!("{} --wait-timeout 0s", rotate("3"));
        assert_stderr(&node, &hasty, 1, "stopped at service a");
        let v3 = &current();
        assert_in_use([v3, v2, v2, v1]);

        // The interrupted rotation can be resumed, and then rolled back. The rollback prints the ID
        // of the version that it returns to.
        run_ok(&node, "node activate self");
        run_ok(&node, &format!("{kind} rotate --resume pw"));
        assert_in_use([v3, v3, v3, v1]);
        assert_eq!(run_ok(&node, &rollback), *v2);
        assert_in_use([v2, v2, v2, v1]);

        // After a rotation to a fourth version, only the third is unused, and is deleted. The
        // services still have the second in their previous specs, and the job has the first.
        let v4 = &run_ok(&node, &rotate("4"));
        let mut expected = [v1, v2, v4];
        expected.sort();
        wait_for("the unused version is deleted", TIMEOUT, || {
            let text = run_ok(&node, &format!("{kind} ls -q -f label=team=db"));
            let mut ids = Vec::from_iter(text.lines().map(str::to_owned));
            ids.sort();
            ids.iter().eq(expected).then_some(()).ok_or(text)
        });
    }
}

#[test]
fn start_first_drain_needs_a_node_that_can_take_the_tasks() {
    let node = Swarmd::start(PROCESS_EXECUTOR);
    run_ok(
        &node,
        "service create --name web --update-monitor 1ms host sleep 1000",
    );
    let (_, report) = run(&node, "node drain --start-first --yes self", 1);
    assert!(report.contains("web.1 cannot start elsewhere"), "{report}");
    assert!(run_ok(&node, "service ls").contains("1/1"));

    let worker = start_joiner(&node, "worker", PROCESS_EXECUTOR);
    wait_for("the worker is ready", TIMEOUT, || {
        let nodes = run_ok(&node, "node ls");
        (nodes.matches("Ready").count() == 2)
            .then_some(())
            .ok_or(nodes)
    });
    run_ok(&node, "node drain --start-first self");
    let tasks = node.ctl_json(&["service", "ps", "web"]);
    assert_eq!(tasks[0]["node_id"], id_of(&worker), "{tasks}");
    assert_eq!(tasks[0]["state"], "RUNNING", "{tasks}");
    assert!(run_ok(&node, "node ls").contains("Drain"));
}

#[test]
fn demotion_overrides_a_promotion_in_progress() {
    let node = Swarmd::start(&[]);
    let mut worker = Swarmd::start(&[
        "--join-addr",
        &node.remote(),
        "--join-token",
        &node.token("worker"),
    ]);
    let id = id_of(&worker);
    // The frozen worker cannot complete its promotion.
    worker.freeze();
    run_ok(&node, &format!("node promote {id}"));
    run_ok(&node, &format!("node demote {id}"));
    worker.thaw();
    run_ok(&node, &format!("node demote --wait {id}"));
    assert!(worker.is_running());
}

#[test]
fn task_prune_removes_only_replaced_tasks() {
    let node = Swarmd::start(&["--executor", "sim"]);
    let task_ids = |service| run_ok(&node, &format!("service ps -q --no-trunc {service}"));
    let [replaced_web, replaced_db, _] = [
        ("web", ""),
        ("db", ""),
        // Pruning skips a service that limits its restart attempts.
        ("limited", "--restart-max-attempts 3"),
    ]
    .map(|(name, flags)| {
        run_ok(
            &node,
            &format!("service create --name {name} --update-monitor 1ms {flags} app"),
        );
        let replaced_task_id = task_ids(name);
        run_ok(&node, &format!("service update --force {name}"));
        replaced_task_id
    });
    // Pruning must keep this service's failed task, or the orchestrator would start a new one.
    run_ok(
        &node,
        "service create -d --name once --restart-condition none \
         --container-label sim.run=1ms --container-label sim.exit=1 app",
    );
    wait_for("the task has failed", TIMEOUT, || {
        let tasks = run_ok(&node, "service ps -f desired-state=shutdown once");
        tasks.contains("Failed").then_some(()).ok_or(tasks)
    });
    assert_eq!(run_ok(&node, "task prune --service web"), replaced_web);
    assert_eq!(run_ok(&node, "task prune --node self"), replaced_db);
    assert_eq!(run_ok(&node, "task prune"), "");
}

#[test]
fn rollback_skips_a_version_that_never_worked() {
    let node = Swarmd::start(&["--executor", "sim"]);
    let data = node.dir.path().join("data");
    std::fs::write(&data, "x").unwrap();
    let good = run_ok(&node, &format!("secret create pw {}", data.display()));
    run_ok(
        &node,
        "service create --name a --secret pw --update-monitor 1ms app",
    );
    // With the only node paused, no version can work.
    run_ok(&node, "node pause self");
    let rotate = format!("secret rotate pw {} --wait-timeout 0s", data.display());
    std::fs::write(&data, "bad").unwrap();
    assert_stderr(&node, &rotate, 1, "stopped at service a");
    let bad = run_ok(&node, "secret inspect -f {{.ID}} pw");
    run_ok(&node, "service update -d --label-add unrelated=1 a");
    std::fs::write(&data, "worse").unwrap();
    assert_stderr(&node, &rotate, 1, "stopped at service a");
    run_ok(&node, "service update -d --label-add unrelated=2 a");
    // No spec has the good version now. It is kept although unused ones are deleted.
    wait_for("the bad version is deleted", TIMEOUT, || {
        let ids = run_ok(&node, "secret ls -q");
        (!ids.contains(&bad)).then_some(()).ok_or(ids)
    });
    run_ok(&node, "node activate self");
    assert_eq!(run_ok(&node, "secret rotate --rollback pw"), good);
}
