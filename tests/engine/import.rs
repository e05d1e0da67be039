//! `swarm-db import-docker` on the directories of real Engine managers.

use crate::harness::engine::IMAGE;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::members::status;
use crate::harness::{TIMEOUT, assert_contains, engine_available, stdout, wait_for};

fn init(lan: &Lan) -> Machine {
    let machine = Machine::start(lan, Setup::Engine);
    machine.sh("docker swarm init --advertise-addr eth0");
    machine
}

fn join(lan: &Lan, manager: &Machine, role: &str) -> Machine {
    let machine = Machine::start(lan, Setup::Engine);
    machine.join(manager, role);
    machine
}

/// Repeats a script against an Engine until it prints `expected`. An election among Engines takes
/// up to 20 s per round.
#[track_caller]
fn wait_output(machine: &Machine, script: &str, expected: &str) {
    wait_for(script, 3 * TIMEOUT, || {
        let output = machine.try_sh(script)?;
        (output == expected).then_some(()).ok_or(output)
    });
}

/// Replaces an Engine manager with a pair (`swarmd` in front of that Engine), as the migration
/// guide does. Also checks that the import fails while the Engine runs. `mode` is a flag of
/// `import-docker`, and `flags` are for `swarmd`.
fn import(mut machine: Machine, mode: &str, flags: &[&str]) -> Machine {
    let state_dir = machine.install_swarmd(flags).state_dir();
    let source = machine.engine.swarm_dir();
    let mut command = machine.host.command(env!("CARGO_BIN_EXE_swarm-db"));
    command
        .args(["import-docker", mode])
        .arg(&source)
        .arg(state_dir);
    let error = stdout(command.output().unwrap()).unwrap_err();
    assert!(
        error.contains("in use by a running Docker Engine"),
        "{error}"
    );

    machine.engine.stop();
    stdout(command.output().unwrap()).unwrap();
    std::fs::rename(&source, source.with_extension("old")).unwrap();
    machine.engine.restart();
    machine.start_pair();
    machine.swarmd().wait_ready();
    machine
}

/// Imports the first manager of a two-node swarm with `--takeover`. The second node has the given
/// `role`: a worker keeps its container, whereas a manager must leave and join again as a worker.
fn take_over(role: &str) {
    let lan = Lan::new();
    let manager = init(&lan);
    let second_node = join(&lan, &manager, role);
    wait_output(&manager, "docker node ls | grep -c 'host.*Ready'", "2");
    manager.sh(&format!(
        "create() {{
             docker service create -d --no-resolve-image --stop-grace-period 1ms --network app \
                 --secret password \"$@\" {IMAGE} sleep 3600
         }}
         printf hunter2 | docker secret create password -
         docker network create -d overlay app
         docker node update --label-add disk=ssd host1
         create --name web --publish 8080:80 --constraint node.hostname==host2
         create --name db --constraint node.labels.disk==ssd --constraint node.role==manager"
    ));
    wait_output(&manager, "docker service ls | grep -c 1/1", "2");
    let containers = second_node.engine.wait_running(1, TIMEOUT);

    let print_preserved_state = "docker info -f '{{.Swarm.Cluster.ID}}'
        docker swarm ca
        docker swarm join-token -q worker
        docker service inspect -f '{{.ID}} {{.Endpoint.Ports}} {{.Endpoint.VirtualIPs}}' web
        docker inspect -f '{{.ID}} {{range .NetworksAttachments}}{{.Addresses}}{{end}}' \
            $(docker service ps -q -f desired-state=running web)";
    let before = manager.sh(print_preserved_state);
    // Lengthen the heartbeat period, so that a slow test machine causes no rescheduling.
    manager.sh("docker swarm update --dispatcher-heartbeat 20s");

    let mut pair = import(manager, "--takeover", &[]);
    if role == "worker" {
        pair.wait_output(print_preserved_state, &before);
    } else {
        second_node.engine.docker(&["swarm", "leave", "--force"]);
        pair.swarmd().ctl(&["node", "demote", "--wait", "host2"]);
        pair.swarmd().ctl(&["node", "rm", "--force", "host2"]);
        second_node.engine.docker(&[
            "swarm",
            "join",
            "--token",
            &pair.swarmd().token("worker"),
            &pair.host.ip.to_string(),
        ]);
    }
    let report = pair.sh("swarmctl cluster resume --yes");
    assert_contains(&report, "The cluster is paused");
    assert!(!report.contains("Before you resume it"), "{report}");
    let node_query = "docker node ls --format '{{.Hostname}} {{.Status}} {{.ManagerStatus}}'";
    pair.wait_output(node_query, "host1 Ready Leader\nhost2 Ready");
    pair.sh("docker service scale -d web=2");
    assert_eq!(
        second_node
            .engine
            .wait_running(2, TIMEOUT)
            .contains(&containers[0]),
        role == "worker"
    );
    pair.wait_output(
        "docker exec $(docker ps -q -f name=^db) cat /run/secrets/password",
        "hunter2",
    );
}

#[test]
fn takeover_keeps_the_cluster_and_the_containers_of_workers() {
    if engine_available() {
        take_over("worker");
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn takeover_recovers_from_quorum_loss() {
        if engine_available() {
            take_over("manager");
        }
    }

    /// `swarm-db import-docker --in-place` turns one Engine manager into a pair (`swarmd` in front
    /// of that Engine). The imported member votes, stores writes and can lead the other two
    /// Engines. While an Engine leads, tasks must go to the pair's Engine and not to `swarmd`, even
    /// after that Engine has joined again.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn in_place_import_replaces_one_of_three_managers() {
        if !engine_available() {
            return;
        }

        // Three Engines, on host1 to host3, are the managers.
        let lan = Lan::new();
        let mut first = init(&lan);
        let mut second = join(&lan, &first, "manager");
        let third = join(&lan, &first, "manager");
        let count_reachable = "docker node ls | grep -c -e Leader -e Reachable";
        wait_output(&third, count_reachable, "3");

        // Make them take raft snapshots often, and give the third node a label to find it by.
        first
            .engine
            .docker(&["swarm", "update", "--snapshot-interval=5"]);
        first
            .engine
            .docker(&["node", "update", "--label-add=disk=ssd", "host3"]);

        // `swarmd` takes over the third one's membership, and that host's Engine becomes its
        // worker. The group still has three managers.
        let mut pair = import(third, "--in-place", &["--allow-engine-managers"]);
        wait_output(&first, count_reachable, "3");

        // An Engine leader sees the pair as two nodes, and must assign the host's tasks to the
        // Engine's node. The query prints 2 if both have the label and are in the expected state:
        // the Engine's node `host3` is active and has no manager status, and the node of `swarmd`
        // is drained unless it leads.
        let node_query = "docker node ls -f node.label=disk=ssd \
            --format '{{.Hostname}} {{.Availability}} {{.ManagerStatus}}' |
            grep -cE 'host3 Active $|swarmd (Drain|Active Leader)'";
        wait_output(&first, node_query, "2");

        // Remove the Engine's node while `swarmd` is stopped, retrying until it is no longer
        // listed. Once started, `swarmd` joins its Engine again. The new node must be active, and
        // not copy the drain from the node of `swarmd`.
        let id = pair.engine.docker(&["info", "-f", "{{.Swarm.NodeID}}"]);
        pair.swarmd().stop();
        pair.engine.docker(&["swarm", "leave"]);
        let remove = format!("docker node rm -f {id} >&2 || true; docker node ls -q -f id={id}");
        wait_output(&first, &remove, "");
        pair.swarmd().start_and_wait_ready();
        wait_output(&first, node_query, "2");
        wait_output(&first, count_reachable, "3");

        // With `second` down, this write needs the imported member's acknowledgment. An attempt may
        // commit although it reports an error, so only the list decides.
        second.engine.stop();
        let list = "docker config ls --format '{{.Name}}'";
        wait_output(
            &first,
            &format!("echo | docker config create after - >&2 || true; {list}"),
            "after",
        );

        // With `first` down instead, only the imported member has the write and can be elected.
        first.engine.stop();
        second.engine.restart();
        wait_output(&second, list, "after");
        wait_for("the imported member leads", TIMEOUT, || {
            let status = status(pair.swarmd());
            (status["isLeader"] == true)
                .then_some(())
                .ok_or(status.to_string())
        });

        // With `swarmd` as the leader, the two nodes of the pair appear as one active manager.
        first.engine.restart();
        wait_output(&first, count_reachable, "3");
        pair.wait_output(
            "docker node inspect -f '{{.Spec.Role}} {{.Spec.Availability}}' host3",
            "manager active",
        );
    }
}
