//! Pairs through promotion, a long manager outage, a restart of the Engine, removal and a change of
//! address.

use std::time::Duration;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available, pair};

/// Several times the heartbeat deadline, after which the tasks of an ordinary node are moved.
const OUTAGE: Duration = Duration::from_secs(60);

fn wait_three_managers(machine: &Machine) {
    machine.wait_output(
        "docker node ls -f role=manager --format '{{.Hostname}}:{{.Status}}' | xargs",
        "host1:Ready host2:Ready host3:Ready",
    );
}

/// Repeats a script until it succeeds.
#[track_caller]
fn retry(machine: &Machine, script: &str) {
    machine.wait_output(&format!("{script} >/dev/null"), "");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn promoted_pair_survives_an_outage_and_leaves_as_one_node() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [first, second, mut third] = [(); 3].map(|()| Machine::start(&lan, Setup::Pair));
        first.sh("docker swarm init --autolock");
        second.join(&first, "manager");

        // A host that joined as a worker is one node, and can be promoted.
        third.join(&first, "worker");
        assert_eq!(first.sh("docker node ls -q | wc -l"), "3");
        retry(&first, "docker node promote host3");
        wait_three_managers(&first);
        first.sh("docker network create -d overlay --attachable net
             docker service create -d --no-resolve-image --name web --mode global --network net \
                 --constraint node.role==manager --stop-grace-period 0s \
                 $IMAGE sh -c 'echo up >/index.html; exec httpd -f -h /'");
        first.wait_output("docker service ls --format '{{.Replicas}}'", "3/3");

        // Stopping `swarmd` moves nothing, and containers are served while it is locked.
        let tasks = || first.sh("docker service ps -q web | sort");
        let (tasks_before, container) = (tasks(), third.sh("docker ps -q"));
        third.swarmd().stop();
        std::thread::sleep(OUTAGE);
        pair::spawn(third.swarmd());
        third.wait_output("docker info -f '{{.Swarm.LocalNodeState}}'", "locked");
        assert_eq!(third.sh("docker ps -q"), container);
        assert_eq!(tasks(), tasks_before);

        // Overlays work if the Engine starts after `swarmd`.
        third.engine.stop();
        let key = first.sh("docker swarm unlock-key -q");
        third.sh(&format!("echo {key} | docker swarm unlock"));
        retry(&third, "docker service ls");
        third.engine.restart();
        let remote = first.sh("docker ps --format '{{.Names}}'");
        let fetch =
            format!("docker run --rm --network net $IMAGE timeout 5 wget -qO- http://{remote}");
        third.wait_output(&fetch, "up");
        wait_three_managers(&first);

        // Leaving and removal apply to both nodes of the pair.
        first.sh("docker node demote host3");
        retry(&third, "docker swarm leave");
        retry(&first, "docker node rm host3");
        first.wait_output(
            "swarmctl cluster status --format json | jq .objectCounts.node",
            "4",
        );

        // The host can then create a swarm of its own.
        third.sh("docker swarm init");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn engine_follows_its_manager_to_a_new_address() {
        if !engine_available() {
            return;
        }
        let machine = Machine::start(&Lan::new(), Setup::Pair);
        machine.sh("docker swarm init
             docker node update --label-add zone=a host1
             ip addr add 192.0.2.4/24 dev eth0
             docker swarm init --force-new-cluster --advertise-addr 192.0.2.4");
        let describe = "docker node inspect -f '{{.Status.State}} {{.Spec.Labels}} {{.ManagerStatus.Addr}}' \
             $(docker -H $ENGINE info -f '{{.Swarm.NodeID}}')";
        machine.wait_output(describe, "ready map[zone:a] 192.0.2.4:2377");
        // The session has replaced the address through which the Engine joined.
        machine.wait_output(
            "docker -H $ENGINE info -f '{{range .Swarm.RemoteManagers}}{{.Addr}}{{end}}'",
            "127.0.0.1:2377",
        );

        // An Engine that has lost its manager is reported, and joins again with its labels.
        let change_port = "docker swarm init --force-new-cluster --listen-addr 192.0.2.4:2400";
        machine.try_sh(change_port).unwrap_err();
        let warnings = machine.sh("docker info -f '{{.Swarm.Warnings}}'");
        assert_contains(&warnings, "former manager address");
        machine.sh("docker -H $ENGINE swarm leave");
        machine.wait_output(describe, "ready map[zone:a] 192.0.2.4:2400");
    }
}
