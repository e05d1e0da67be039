//! Doctor's remedies, run as printed. `src/services/monitor/kinds.rs` lists the test of each.

use prost::Message as _;
use serde_json::Value;
use swarm_manager::api::labels::AFFINITY_LABEL;
use swarm_manager::api::time;
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{Cluster, InternalRaftRequest, StoreAction, StoreActionKind, Task};
use swarm_manager::identity::{NodeKey, RootCa};
use swarm_manager::storage::db::ColumnFamily;
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::store::ReadTx;
use swarm_manager::storage::{By, CommittedEntry, Payload, RaftStores, Store};

use super::monitoring::{
    EXIT_CRITICAL, EXIT_WARNING, ctl, prepare_joiner, start, wait_findings, wait_metric,
    wait_no_findings,
};
use crate::harness::members::{
    PROCESS_EXECUTOR, leader_of, start_joiner, wait_applied, wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{DAY_SECS, TIMEOUT, assert_contains, output_text, recipe, wait_for};
use crate::recovery::mistakes::set_join_flags;

const HOUR_SECS: i64 = 3600;

/// Returns the commands in the remedies of the first finding of `check`.
pub fn commands(findings: &[Value], check: &str) -> Vec<String> {
    let finding = findings.iter().find(|finding| finding["check"] == check);
    let fix = finding.expect(check)["fix"].as_str().unwrap();
    Vec::from_iter(fix.split('`').skip(1).step_by(2).map(str::to_owned))
}

/// Runs a command on the host of `node`, and returns its output.
pub fn run(node: &Swarmd, command: &str) -> String {
    let socket = [("SWARM_SOCKET", node.socket().display().to_string())];
    recipe::run(command, node.dir.path(), &socket)
        .output
        .clone()
}

/// Runs all commands of the first finding of `check`.
pub fn follow(node: &Swarmd, findings: &[Value], check: &str) {
    let commands = commands(findings, check);
    assert!(!commands.is_empty(), "{findings:?}");
    for command in commands {
        run(node, &command);
    }
}

/// Restarts a manager with one object changed in its database, but not in the raft log.
fn tamper(node: &mut Swarmd, change: impl FnOnce(&ReadTx) -> Target) {
    const APPLIED_KEY: &[u8] = b"applied";
    node.stop();
    {
        let dir = StateDir::open(node.state_dir()).unwrap();
        let ring = NodeKey::read(&dir, &[]).unwrap().ring().unwrap();
        let stores = RaftStores::open(&dir, &ring, &Default::default()).unwrap();
        let db = &stores.db;
        let store = Store::open(db.clone()).unwrap();
        let action = vec![StoreAction {
            action: StoreActionKind::StoreActionUpdate as i32,
            target: Some(store.view(change)),
        }];
        let request = InternalRaftRequest { id: 1, action }.encode_to_vec();
        let applied = db.applied().unwrap();
        let record = db.get(ColumnFamily::Meta, APPLIED_KEY).unwrap().unwrap();
        let entry = CommittedEntry {
            index: applied.index + 1,
            term: applied.term,
            payload: Payload::Request(request.into()),
        };
        store.apply(vec![entry]).unwrap();
        store.close();
        let mut changes = db.changes();
        changes.put(ColumnFamily::Meta, APPLIED_KEY, &record);
        changes.commit_synced().unwrap();
    }
    node.start_and_wait_ready();
}

/// Returns the cluster object without a default volume affinity, as 0.2.0 has left it.
fn cluster_without_affinity(view: &ReadTx) -> Target {
    let mut cluster = Cluster::clone(&view.find::<Cluster>(By::All).unwrap()[0]);
    let annotations = cluster.spec.as_mut().unwrap().annotations.as_mut().unwrap();
    annotations.labels.remove(AFFINITY_LABEL).unwrap();
    Target::Cluster(cluster)
}

fn wait_running(node: &Swarmd, count: usize) {
    let sample = format!("swarm_manager_tasks_total{{state=\"running\"}} {count}\n");
    wait_metric(node, &sample);
}

#[test]
fn manager_without_the_root_passphrase_is_reported_until_it_has_it() {
    let mut leader = Swarmd::prepare(&[]);
    leader
        .env
        .push(("SWARM_ROOT_CA_PASSPHRASE".into(), "secret".into()));
    leader.start_and_wait_ready();

    let mut follower = Swarmd::prepare(&[]);
    let file = follower.dir.path().join("passphrase");
    std::fs::write(&file, "").unwrap();
    follower.env.push((
        "SWARM_ROOT_CA_PASSPHRASE_FILE".into(),
        file.display().to_string(),
    ));
    set_join_flags(&mut follower, &leader, "manager");
    follower.start_and_wait_ready();

    let findings = wait_findings(&leader, EXIT_WARNING, &["manager_unhealthy"]);
    assert_contains(&findings[0].to_string(), "lacks the passphrase");

    std::fs::write(&file, "secret").unwrap();
    wait_no_findings(&leader);
}

#[test]
fn root_key_that_cannot_sign_is_critical() {
    let mut node = start(&[]);
    tamper(&mut node, |view| {
        let mut cluster = Cluster::clone(&view.find::<Cluster>(By::All).unwrap()[0]);
        let other = RootCa::generate(time::system_now()).unwrap();
        cluster.root_ca.as_mut().unwrap().ca_key = other.signing_pem().unwrap().1.to_vec();
        Target::Cluster(cluster)
    });

    let findings = wait_findings(&node, EXIT_CRITICAL, &["manager_unhealthy"]);
    assert_contains(&findings[0].to_string(), "certificate key mismatch");
}

#[test]
fn tasks_that_share_an_address_are_replaced() {
    let mut node = start(&["--executor=sim"]);
    ctl(&node, "network create app");
    ctl(
        &node,
        "service create -d --name web --network app --replicas 2 --update-monitor 0s web:1",
    );
    wait_running(&node, 2);
    tamper(&mut node, |view| {
        let tasks = view.find::<Task>(By::All).unwrap();
        Target::Task(Task {
            networks: tasks[1].networks.clone(),
            ..Task::clone(&tasks[0])
        })
    });
    let findings = wait_findings(&node, EXIT_WARNING, &["address_conflict"]);
    follow(&node, &findings, "address_conflict");
    wait_no_findings(&node);
    wait_running(&node, 2);
}

#[test]
fn vanished_workers_give_up_their_addresses() {
    // The network has 13 addresses. The manager, the service and each worker take one.
    let node = start(&["--executor=sim", "--ingress-subnet=10.9.0.0/28"]);
    ctl(&node, "cluster update --dispatcher-heartbeat 1s");
    ctl(&node, "service create -d --name web --publish 80:80 web:1");
    wait_running(&node, 1);
    let wait_nodes = |status: &str, count: usize| {
        wait_for(&format!("{count} nodes are {status}"), TIMEOUT, || {
            let nodes = ctl(&node, "node ls");
            (nodes.matches(status).count() == count)
                .then_some(())
                .ok_or(nodes)
        })
    };
    let workers = [(); 6].map(|()| start_joiner(&node, "worker", &["--executor=sim"]));
    wait_nodes("Ready", 7);
    drop(workers);
    wait_nodes("Down", 6);
    ctl(&node, "service scale -d web=8");
    wait_running(&node, 5);

    let checks = ["addresses_low", "subnet_exhausted", "node_down"];
    let findings = wait_findings(&node, EXIT_CRITICAL, &checks);
    let prune = "swarmctl node prune --down-for 0s";
    for check in &checks[..2] {
        assert_eq!(commands(&findings, check)[0], prune, "{findings:?}");
    }
    assert_contains(
        &format!("{findings:?}"),
        "down workers hold 6 of the addresses",
    );
    run(&node, prune);
    wait_running(&node, 8);
    wait_no_findings(&node);
}

#[test]
fn volumes_at_risk_are_protected() {
    let mut node = start(&[]);
    let _worker = start_joiner(&node, "worker", &["--executor=sim"]);
    tamper(&mut node, cluster_without_affinity);
    ctl(
        &node,
        "service create -d --name db --update-order start-first --mount source=data,target=/d db:1",
    );
    wait_running(&node, 1);
    let tasks = ctl(&node, "service ps -q db");

    // A cluster without a setting waits for the data. Start-first is an order, so it is only a note.
    let findings = wait_findings(&node, 0, &[]);
    assert_contains(&commands(&findings, "volume_unlabelled")[0], "=prefer");
    follow(&node, &findings, "volume_shared");
    let findings = format!("{:?}", wait_findings(&node, 0, &[]));
    assert!(!findings.contains("volume_shared"), "{findings}");
    assert_eq!(ctl(&node, "service ps -q db"), tasks);
}

/// Returns a manager whose database is on the worker `old`, which has the label that it asks for.
/// The worker `new` lacks that label.
fn start_labelled_database() -> [Swarmd; 3] {
    let node = start(&[]);
    let [old, new] = ["--hostname=old", "--hostname=new"]
        .map(|name| start_joiner(&node, "worker", &["--executor=sim", name]));
    wait_for("both workers are ready", TIMEOUT, || {
        let nodes = ctl(&node, "node ls");
        let is_ready = nodes.matches("Ready").count() == 3;
        is_ready.then_some(()).ok_or(nodes)
    });

    // The data directory is one that only the server's settings name.
    ctl(&node, "node update --label-add db=yes old");
    ctl(
        &node,
        "service create -d --name db --update-monitor 0s --constraint node.labels.db==yes \
         --mount source=data,target=/srv/tables postgres:17",
    );
    wait_database_on(&node, "old");
    [node, old, new]
}

fn wait_database_on(node: &Swarmd, hostname: &str) {
    wait_for(&format!("the database runs on {hostname}"), TIMEOUT, || {
        let format = "--format={{.Node}}={{.CurrentState}}";
        let tasks = node.ctl(&[
            "service",
            "ps",
            "--filter=desired-state=running",
            format,
            "db",
        ]);
        let is_there = tasks.starts_with(&format!("{hostname}=Running"));
        is_there.then_some(()).ok_or(tasks)
    });
}

#[test]
fn drain_of_a_database_is_a_warning_until_its_node_is_activated() {
    let [node, _old, _new] = start_labelled_database();
    ctl(&node, "node drain old");
    let findings = wait_findings(&node, EXIT_WARNING, &["volume_unavailable"]);
    run(&node, &commands(&findings, "volume_unavailable")[0]);
    wait_database_on(&node, "old");
    wait_no_findings(&node);
}

#[test]
fn database_returns_to_its_data_or_follows_its_label_to_a_copy() {
    for (remedy, hostname) in [("run `", "old"), ("if you have copied", "new")] {
        let [node, _old, _new] = start_labelled_database();
        ctl(&node, "node update --label-add db=yes new");
        ctl(&node, "node update --label-rm db old");

        // The first remedy needs no copy, and none lets the database start empty later.
        let fix = wait_for("the copy is offered", TIMEOUT, || {
            let findings = wait_findings(&node, EXIT_CRITICAL, &["volume_unavailable"]);
            let fix = findings[0]["fix"].as_str().unwrap().to_owned();
            if fix.contains("to node new,") {
                Ok(fix)
            } else {
                Err(fix)
            }
        });
        assert!(fix.starts_with("run `") && !fix.contains("prefer"), "{fix}");

        let line = fix.lines().find(|line| line.starts_with(remedy)).unwrap();
        run(&node, line.split('`').nth(1).unwrap());
        wait_database_on(&node, hostname);
        wait_no_findings(&node);
    }
}

#[test]
fn forgotten_backup_settings_are_copied() {
    let directory = crate::harness::cleanup::directory_on_disk();
    let path = directory.path().display();
    std::fs::write(format!("{path}/passphrase"), "correct horse").unwrap();
    let passphrase = format!("--backup-passphrase-file={path}/passphrase");
    let settings = [passphrase.as_str(), "--backup-command=true"];

    let first_dir = format!("--backup-dir={path}/first");
    let first = start(&[&first_dir, settings[0], settings[1]]);
    let mut second = prepare_joiner(&first);
    second.start_and_wait_ready();
    wait_for("the missing schedule is noted", TIMEOUT, || {
        let notes = ctl(&first, "doctor");
        let is_noted = notes.contains("NOTE backup_off") && notes.contains("copy the backup");
        is_noted.then_some(()).ok_or(notes)
    });

    // A schedule alone is not enough.
    second.stop();
    second.flags.push(format!("--backup-dir={path}/second"));
    second.start_and_wait_ready();
    let findings = wait_findings(&first, EXIT_WARNING, &["backup_uneven"]);
    assert_contains(&findings[0].to_string(), "copy the backup settings");

    second.stop();
    second.flags.extend(settings.map(str::to_owned));
    second.start_and_wait_ready();
    wait_no_findings(&first);
    let notes = ctl(&first, "doctor");
    assert!(!notes.contains("backup_off"), "{notes}");
}

#[test]
fn job_is_moved_to_its_data() {
    let node = start(&["--executor=sim", "--hostname=home"]);
    let mount = "--mount source=data,target=/d";
    let label = format!("--label {AFFINITY_LABEL}=require");
    ctl(
        &node,
        &format!("service create -d --name db {label} {mount} db:1"),
    );
    wait_running(&node, 1);
    let _other = start_joiner(&node, "worker", &["--executor=sim", "--hostname=other"]);
    ctl(
        &node,
        &format!(
            "service create -d --name dump --mode replicated-job {mount} \
             --label swarmmanager.schedule=@yearly --constraint node.hostname==other db:1"
        ),
    );
    let findings = wait_findings(&node, EXIT_WARNING, &["volume_missed"]);
    run(&node, &commands(&findings, "volume_missed")[0]);
    wait_no_findings(&node);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn failed_tasks_run_again() {
    let node = start(PROCESS_EXECUTOR);
    let repaired = node.dir.path().join("repaired");
    let check = format!("test -e {}", repaired.display());
    let create = |flags: &str, script: &str| {
        let common = "--restart-condition none";
        run(
            &node,
            &format!("swarmctl service create -d {common} {flags} host sh -c '{script}'"),
        );
    };
    create(
        "--name web --update-monitor 0s",
        &format!("{check} && exec sleep 1000"),
    );
    for (name, hours_ahead) in [("failed", 12), ("missed", 2)] {
        let hour = (time::now().seconds / HOUR_SECS + hours_ahead) % 24;
        let label = format!("'swarmmanager.schedule=0 {hour} * * *'");
        create(
            &format!("--name {name} --mode replicated-job --label {label}"),
            &check,
        );
    }
    let first_run = node.ctl_output(&["service", "run", "failed"]);
    assert!(!first_run.status.success());
    node.set_clock(5 * HOUR_SECS);

    let checks = ["restarts_exhausted", "job_failed", "job_missed"];
    let findings = wait_findings(&node, EXIT_WARNING, &checks);
    std::fs::write(repaired, "").unwrap();
    for check in checks {
        follow(&node, &findings, check);
    }
    wait_no_findings(&node);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn schedule_resumes_after_the_clock_was_set_back() {
    let node = start(PROCESS_EXECUTOR);
    node.set_clock(5 * HOUR_SECS);
    let hour = (time::now().seconds / HOUR_SECS + 2) % 24;
    let label = format!("'swarmmanager.schedule=0 {hour} * * *'");
    run(
        &node,
        &format!(
            "swarmctl service create -d --name dump --mode replicated-job --label {label} host true"
        ),
    );
    ctl(&node, "service run dump");
    // The loop that ends the run has also recorded the schedule.
    wait_for("the run has ended", TIMEOUT, || {
        let text = ctl(&node, "service inspect dump");
        let is_idle = text.contains("waiting for the next scheduled run");
        is_idle.then_some(()).ok_or(text)
    });
    node.set_clock(0);

    let findings = wait_findings(&node, EXIT_WARNING, &["job_waiting"]);
    follow(&node, &findings, "job_waiting");
    wait_no_findings(&node);
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn expiring_root_is_replaced() {
    let mut node = start(&[]);
    // The root lasts 20 years of 365 days.
    node.stop();
    node.set_clock((20 * 365 - 60) * DAY_SECS);
    let clock = format!("{}={}", node.env[0].0, node.env[0].1);
    let state = node.state_dir().display().to_string();
    run(&node, &format!("{clock} swarm-db renew-certs {state}"));
    node.start_and_wait_ready();

    let findings = wait_findings(&node, EXIT_WARNING, &["certificate_expiring"]);
    assert_contains(&findings[0]["message"].to_string(), "root CA");
    follow(&node, &findings, "certificate_expiring");
    wait_no_findings(&node);
}

mod slow {
    use super::*;
    use crate::security::purge::{VALUE, assert_erased, back_up, interrupt_purge, leak_secret};

    #[test]
    #[ignore = "slow: make test-slow"]
    fn pending_erasure_ends_with_its_causes() {
        let node = start(&[]);
        ctl(&node, "cluster update --dispatcher-heartbeat 1s");
        let worker = start_joiner(&node, "worker", &["--executor=sim", "--hostname=lost"]);
        ctl(
            &node,
            &format!(
                "service create --name web --env PASSWORD={VALUE} --update-monitor 0s \
                 --mount source=data,target=/d web:1"
            ),
        );
        leak_secret(&node, "key", VALUE);

        // A task with a volume is kept until its node stops it, and no erasure works without the key file.
        drop(worker);
        ctl(&node, "service rm web");
        let key_file = node.state_dir().join("certificates/swarm-node.key");
        let aside = node.dir.path().join("aside.key");
        std::fs::rename(&key_file, &aside).unwrap();
        interrupt_purge(&node, "web");
        interrupt_purge(&node, "secret/key");

        wait_for("both causes are reported", 3 * TIMEOUT, || {
            let text = output_text(&node.ctl_output(&["doctor"]));
            let expected = ["manager_unhealthy", "has not erased", "have not stopped"];
            let has_all = expected.iter().all(|words| text.contains(words));
            has_all.then_some(()).ok_or(text)
        });

        std::fs::rename(&aside, &key_file).unwrap();
        ctl(&node, "node rm lost");
        wait_no_findings(&node);
        assert_erased(&back_up(&node));
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn diverged_manager_rejoins() {
        let mut nodes = vec![start(&[])];
        for _ in 0..2 {
            let mut joiner = prepare_joiner(&nodes[0]);
            joiner.start_and_wait_ready();
            nodes.push(joiner);
        }
        wait_converged(&nodes);
        wait_applied(&nodes);
        tamper(&mut nodes[2], cluster_without_affinity);
        // A leader compares the states a minute after its election.
        nodes[0].stop();
        nodes[0].start_and_wait_ready();
        wait_for("the states are compared", 3 * TIMEOUT, || {
            let output = nodes[2].ctl_output(&["doctor"]);
            let is_critical = output.status.code() == Some(EXIT_CRITICAL);
            let has_diverged = String::from_utf8_lossy(&output.stdout).contains("state_diverged");
            (is_critical && has_diverged)
                .then_some(())
                .ok_or(format!("{output:?}"))
        });

        // The mark outlasts a restart of every manager, including the one that ran the check.
        for index in [2, 0, 1] {
            nodes[index].stop();
            nodes[index].start_and_wait_ready();
            wait_converged(&nodes);
            assert_ne!(leader_of(&nodes), 2);
        }
        wait_findings(&nodes[0], EXIT_CRITICAL, &["state_diverged"]);
        let preview = nodes[2].ctl(&["cluster", "recover", "--dry-run"]);
        assert_contains(&preview, "Warning: this manager's data differed");

        let diverged = &mut nodes[2];
        let findings = wait_findings(diverged, EXIT_CRITICAL, &["state_diverged"]);
        diverged.stop();
        follow(diverged, &findings, "state_diverged");
        diverged.start_and_wait_ready();
        wait_converged(&nodes);
        nodes.iter().for_each(wait_no_findings);
        nodes[2].stop();
        let state = nodes[2].state_dir().display().to_string();
        let cluster = run(&nodes[2], &format!("swarm-db get {state} cluster default"));
        assert_contains(&cluster, AFFINITY_LABEL);
    }
}
