//! Mixed-version clusters during a rolling upgrade.

use crate::api::monitoring::wait_no_findings;
use crate::harness::alarms::{Alarms, Work};
use crate::harness::group::Group;
use crate::harness::members::{leader_of, wait_converged};
use crate::harness::swarmd::{self, Swarmd};
use crate::harness::{TIMEOUT, assert_within, scaled};
use crate::membership::failover::{Writer, config_names};
use std::time::{Duration, Instant};
use swarm_manager::api::types::ListNodesRequest;
use swarm_manager::api::types::node_status::State;

const OLD_VERSION: &str = "0.1.0";
const NEW_VERSION: &str = "0.2.0";
/// The environment variable that makes a `swarmd` built with failpoints report another version.
const RELEASE_VARIABLE: &str = "SWARM_TEST_RELEASE";
/// The limit on the median convergence time. Single rounds may take longer on a loaded machine.
const AGREE_WITHIN: Duration = Duration::from_secs(2);

/// Restarts a manager as `release`.
fn restart_as(group: &mut Group, index: usize, release: &str) {
    let node = &mut group.nodes[index];
    node.stop();
    node.env.retain(|(name, _)| name != RELEASE_VARIABLE);
    node.env.push((RELEASE_VARIABLE.into(), release.into()));
    node.start_and_wait_for_socket();
}

/// One manager's view of the group.
#[derive(Debug, PartialEq)]
struct View {
    leader_raft_id: u64,
    /// Each member's raft ID and version.
    releases: Vec<(u64, String)>,
}

async fn view(group: &Group, index: usize) -> Option<View> {
    let status = group.status(index).await?;
    let releases = status.members.into_iter();
    let releases = releases.map(|member| (member.raft_id, member.version));
    Some(View {
        leader_raft_id: status.leader_raft_id,
        releases: releases.collect(),
    })
}

/// Waits until all managers agree on the leader and each member's version. Returns the elapsed time.
async fn wait_for_agreement(group: &Group) -> Duration {
    let started = Instant::now();
    loop {
        let mut views = Vec::new();
        for index in 0..group.nodes.len() {
            views.extend(view(group, index).await);
        }
        let is_converged = |view: &View| {
            view.leader_raft_id != 0 && view.releases.iter().all(|(_, version)| !version.is_empty())
        };
        if views.len() == group.nodes.len()
            && is_converged(&views[0])
            && views.iter().all(|view| *view == views[0])
        {
            return started.elapsed();
        }
        assert!(started.elapsed() < TIMEOUT, "{views:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The steps of the upgrade guide. The previous version is `SWARM_TEST_PREVIOUS_SWARMD`, or else
/// this build under another number.
#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn rolling_upgrade_raises_no_false_alarm() {
    let mut nodes: Vec<Swarmd> = Vec::new();
    for name in ["host1", "host2", "host3"] {
        let mut node = Swarmd::prepare(&["--hostname", name]);
        // With a short tick, a loaded machine would cause elections.
        node.has_short_tick = false;
        match std::env::var_os("SWARM_TEST_PREVIOUS_SWARMD") {
            Some(program) => node.program = program.into(),
            None => node.env.push((RELEASE_VARIABLE.into(), OLD_VERSION.into())),
        }
        if let Some(first) = nodes.first() {
            node.flags.push(format!("--join-addr={}", first.remote()));
            node.flags
                .push(format!("--join-token={}", first.token("manager")));
        }
        node.start_and_wait_ready();
        nodes.push(node);
    }
    wait_converged(&nodes);

    // The leader comes last. Only upgraded managers are watched: the others keep their alarms.
    let leader = leader_of(&nodes);
    let alarms = Alarms::default();
    for index in [1, 2, 3].map(|offset| (leader + offset) % 3) {
        alarms.during(Work::Restart(format!("host{}", index + 1)), || {
            let node = &mut nodes[index];
            node.stop();
            node.program = swarmd::program();
            node.env.clear();
            node.alarms = Default::default();
            alarms.watch(node);
            node.spawn();
            alarms.read_output(&node.ctl(&["cluster", "status"]));
            wait_converged(&nodes);
            nodes.iter().for_each(wait_no_findings);
        });
    }
    alarms.assert_all_true();
}

mod counted {
    use super::*;

    /// Two managers run the new version and one the old, under load and with changing leaders.
    #[tokio::test(flavor = "multi_thread")]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn managers_agree_on_their_versions() {
        let mut group = Group::start(3).await;
        for (index, release) in [OLD_VERSION, NEW_VERSION, NEW_VERSION]
            .into_iter()
            .enumerate()
        {
            restart_as(&mut group, index, release);
            group.wait_converged().await;
        }
        let started = Instant::now();
        let writer = Writer::start(&group.nodes[0], "w", started);
        let term = group.wait_status(0).await.term;
        let (rounds, mut agreement_times) = (scaled(100), Vec::new());
        for _ in 0..rounds {
            let leader = group.wait_leader().await;
            let release = if leader == 0 {
                OLD_VERSION
            } else {
                NEW_VERSION
            };
            restart_as(&mut group, leader, release);
            agreement_times.push(wait_for_agreement(&group).await);
            let mut control = group.nodes[leader].control().await;
            let nodes = control.list_nodes(ListNodesRequest::default()).await;
            for node in nodes.expect("list nodes").into_inner().nodes {
                let state = node.status.as_ref().map(|status| status.state());
                assert_ne!(state, Some(State::Down), "{node:?}");
            }
        }
        let terms = group.wait_status(0).await.term - term;
        println!("{rounds} changes of leader took {terms} terms; agreed after {agreement_times:?}");
        agreement_times.sort();
        assert_within(agreement_times[rounds / 2], AGREE_WITHIN);
        let text = group.nodes[1].ctl(&["cluster", "status"]);
        let line = text.lines().find(|line| line.starts_with("Upgrade:"));
        let line = line.unwrap_or_else(|| panic!("{text}"));
        for part in ["in progress: 0.1.0 on ", "0.2.0 on "] {
            assert!(line.contains(part), "{part}: {text}");
        }

        restart_as(&mut group, 0, NEW_VERSION);
        wait_for_agreement(&group).await;
        let text = group.nodes[1].ctl(&["cluster", "status"]);
        assert!(!text.contains("Upgrade:"), "{text}");
        let (written, _) = writer.finish().await;
        group.wait_converged().await;
        let stored_names = config_names(&group.nodes[1]).await;
        assert!(!written.is_empty() && written.iter().all(|name| stored_names.contains(name)));
    }
}

mod slow {
    use crate::harness::members::{PROCESS_EXECUTOR, leader_of, start_joiner, wait_converged};
    use crate::harness::swarmd::Swarmd;
    use crate::harness::{TIMEOUT, stdout, wait_for};

    /// Runs `swarmctl` until it succeeds with an output that contains `expected`.
    fn wait_ctl(node: &Swarmd, command: &str, expected: &str) -> String {
        let args = Vec::from_iter(command.split(' '));
        wait_for(command, TIMEOUT, || {
            let output = stdout(node.ctl_output(&args))?;
            if output.contains(expected) {
                Ok(output)
            } else {
                Err(output)
            }
        })
    }

    fn make_leader(nodes: &mut [Swarmd], index: usize) {
        wait_for("the leader changes", TIMEOUT, || {
            let leader = leader_of(nodes);
            if leader == index {
                return Ok(());
            }
            nodes[leader].stop();
            nodes[leader].start_and_wait_for_socket();
            Err(format!("manager {leader} leads"))
        });
    }

    /// The previous version is `SWARM_TEST_PREVIOUS_SWARMD` with the `swarm-db` beside it, or else
    /// this build too.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn previous_release_restores_a_backup_of_this_one() {
        let mut new = Swarmd::start(&[]);
        new.ctl(&["config", "create", "saved", "/proc/version"]);
        let file = new.dir.path().join("passphrase");
        std::fs::write(&file, "correct horse").unwrap();
        let passphrase = format!("--passphrase-file={}", file.display());
        let directory = format!("--dir={}", new.dir.path().join("backups").display());
        let plain = new.ctl(&["backup", "create", &directory]);
        let sealed = new.ctl(&["backup", "create", &directory, &passphrase]);
        new.stop();

        for (backup, flag) in [(plain, None), (sealed, Some(passphrase))] {
            let mut old = Swarmd::prepare(&["--force-new-cluster"]);
            if let Some(program) = std::env::var_os("SWARM_TEST_PREVIOUS_SWARMD") {
                old.program = program.into();
            }
            let mut restore = std::process::Command::new(old.program.with_file_name("swarm-db"));
            restore
                .args(["restore", backup.trim_end()])
                .arg(old.state_dir())
                .args(flag);
            stdout(restore.output().unwrap()).unwrap();

            old.start_and_wait_ready();
            wait_ctl(&old, "config ls", "saved");
        }
    }

    /// One manager runs the program in `SWARM_TEST_PREVIOUS_SWARMD`, or else this build too.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn drains_pass_between_leaders_of_two_releases() {
        let mut old = Swarmd::prepare(&[]);
        let previous = std::env::var_os("SWARM_TEST_PREVIOUS_SWARMD");
        if let Some(program) = &previous {
            old.program = program.into();
        }
        old.start_and_wait_ready();
        let mut new = start_joiner(&old, "manager", &[]);
        new.remove_join_flags();
        let _worker = start_joiner(&old, "worker", &["--executor=sim", "--hostname=worker"]);
        let mut nodes = [old, new];
        wait_converged(&nodes);
        wait_ctl(&nodes[0], "service create -d --name web web:1", "");
        for (leader, client) in [(1, 1), (0, 1), (1, 0), (0, 0)] {
            make_leader(&mut nodes, leader);
            // The previous drain ran under the other leader.
            wait_ctl(&nodes[client], "node activate worker", "");
            wait_ctl(&nodes[client], "service ls", "1/1");
            if previous.is_some() && leader == 0 {
                let output = nodes[client].ctl_output(&["cluster", "check-downgrade"]);
                let error = stdout(output).expect_err("the previous version can check nothing");
                assert!(error.contains("nothing was checked"), "{error}");
            } else {
                wait_ctl(&nodes[client], "cluster check-downgrade", "can run");
            }
            nodes[client].ctl(&["node", "drain", "--wait", "worker"]);
            let services = nodes[client].ctl(&["service", "ls"]);
            assert!(services.contains("0/1"), "{services}");
        }
    }

    /// A service update that one release has begun keeps its state under a leader of the other
    /// release, which can also roll it back. The previous release is the program in
    /// `SWARM_TEST_PREVIOUS_SWARMD`, or else this build too.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn rollouts_pass_between_leaders_of_two_releases() {
        // Start a manager of each release, and a worker for the tasks. `make_leader` restarts
        // managers, and `new` must then rely on its stored state instead of joining again.
        let mut old = Swarmd::prepare(&[]);
        if let Some(program) = std::env::var_os("SWARM_TEST_PREVIOUS_SWARMD") {
            old.program = program.into();
        }
        old.start_and_wait_ready();
        let mut new = start_joiner(&old, "manager", &[]);
        new.remove_join_flags();
        let _worker = start_joiner(&old, "worker", PROCESS_EXECUTOR);
        let mut nodes = [old, new];
        wait_converged(&nodes);

        // Each release takes a turn at beginning the updates. `first` and `second` index `nodes`.
        // `make_leader` restarts the current leader until the given manager leads.
        for first in [0, 1] {
            let second = 1 - first;
            make_leader(&mut nodes, first);

            // Begin two updates, each with its service, flags and expected state. The first stays
            // in its monitor period of an hour. The second fails and is paused, because "never" is
            // not a time for `sleep`.
            let updates = [
                (format!("slow{first}"), "--env-add RELEASE=2", "UPDATING"),
                (
                    format!("bad{first}"),
                    "--env-add RELEASE=2 --args never",
                    "PAUSED",
                ),
            ];
            for (name, flags, _) in &updates {
                // The tasks are never restarted, so that they can be counted below. `wait_ctl`
                // repeats a command until it succeeds and its output contains the last argument.
                let create = format!(
                    "service create --name {name} --constraint node.role==worker -e RELEASE=1 \
                     --restart-condition none --update-monitor 1ms host sleep 100000"
                );
                wait_ctl(&nodes[first], &create, "");
                let update = format!("service update -d --update-monitor 1h {flags} {name}");
                wait_ctl(&nodes[first], &update, "");
            }

            // Both updates keep their state as the leadership passes back and forth.
            for leader in [first, second, first] {
                make_leader(&mut nodes, leader);
                for (name, _, state) in &updates {
                    let explain = format!("service explain --format json {name}");
                    wait_ctl(&nodes[leader], &explain, state);
                }
            }

            // The other release takes over. It trusts the state of a task only once the worker has
            // reconnected. `service create` proves that, since it waits for its task to run there.
            make_leader(&mut nodes, second);
            let probe = format!(
                "service create --name probe{first} --constraint node.role==worker \
                 host sleep 100000"
            );
            wait_ctl(&nodes[second], &probe, "");

            for (name, ..) in &updates {
                let ctl = |command: &str, expected: &str| {
                    wait_ctl(
                        &nodes[second],
                        &format!("service {command} {name}"),
                        expected,
                    )
                };

                // The service still has just its old and its new task.
                assert_eq!(ctl("ps -q", "").lines().count(), 2, "{name}");

                // Deploy a third revision, and roll it back. That returns to the second revision if
                // its task has run (`slow`), and skips to the first if its task has failed (`bad`).
                ctl("update -d --env-add RELEASE=3", "");
                ctl("rollback -d", "");
                let is_skipped = name.starts_with("bad");
                ctl(
                    "inspect --format {{.Spec.TaskTemplate.ContainerSpec.Env}}",
                    if is_skipped { "RELEASE=1" } else { "RELEASE=2" },
                );
            }
        }
    }
}
