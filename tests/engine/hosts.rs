//! Ordinary days of a manager host: restarts, reboots and new addresses.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available, pair, recipe};

const NODE_ID: &str = "docker info -f {{.Swarm.NodeID}}";
const NODE_STATE: &str = "docker info -f {{.Swarm.LocalNodeState}}";
const REPLICAS: &str = "docker service ls --format {{.Replicas}}";
const CONTAINERS: &str = "docker ps -q | wc -l";

#[test]
fn engine_routes_do_not_depend_on_the_manager() {
    if !engine_available() {
        return;
    }
    let mut machine = Machine::start(&Lan::new(), Setup::Pair);
    machine.sh("docker swarm init; docker run -d --name plain $IMAGE sleep 100000");
    let follow = |machine: &Machine, script: &str| {
        let mut child = machine
            .command(script)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        (child, lines.map(Result::unwrap))
    };
    let (mut exec, mut dump) = follow(
        &machine,
        "docker exec plain sh -c 'echo first; until [ -e /end ]; do sleep 0.2; done; echo last; exit 7'",
    );
    assert_eq!(dump.next().unwrap(), "first");

    machine.swarmd().freeze();
    std::thread::scope(|scope| {
        let (ps, write, doctor) = (
            machine.command(CONTAINERS),
            machine.command("echo x | docker config create late -"),
            machine.command("swarmctl doctor"),
        );
        let run = |mut command: std::process::Command| {
            scope.spawn(move || crate::harness::stdout(command.output().unwrap()))
        };
        let [ps, write, doctor] = [ps, write, doctor].map(run).map(|run| run.join().unwrap());
        assert_eq!(ps.unwrap(), "1");
        assert_contains(&write.unwrap_err(), "does not respond");
        assert_contains(&doctor.unwrap_err(), "did not respond");
    });
    machine.swarmd().thaw();
    machine.wait_output("docker config ls -q", "");

    machine.swarmd().kill();
    machine.assert_fails("docker service ls", "cannot reach swarmd");
    assert_contains(
        &machine.sh("docker info 2>&1"),
        "WARNING: cannot reach swarmd",
    );
    machine.sh("docker network create local; docker network rm local; docker version");
    let (mut events, mut lines) = follow(&machine, "docker events --since 1");
    lines.next().unwrap();

    pair::spawn(machine.swarmd());
    // This stream had no swarm events, so it ends with an error, and the client reconnects.
    assert!(!events.wait().unwrap().success());
    machine.wait_output("docker node ls --format {{.Hostname}}", "host1");
    machine.sh("docker exec plain touch /end");
    assert_eq!(dump.collect::<Vec<_>>(), ["last"]);
    assert_eq!(exec.wait().unwrap().code(), Some(7));
}

#[test]
fn bare_init_chooses_the_address_that_docker_would() {
    if !engine_available() {
        return;
    }
    let mut machine = Machine::start(&Lan::new(), Setup::Pair);
    machine.sh(
        "docker network create -o com.docker.network.bridge.name=custom net
        docker run -d --network net --stop-timeout 0 $IMAGE sleep 1000",
    );
    machine
        .sh("ip route add 10.0.0.0/16 via 192.0.2.9; ip route add 10.1.0.0/16 dev eth0 table 52");
    assert_contains(&machine.sh("docker swarm init"), "192.0.2.1:2377");
    machine.wait_output(
        "docker network inspect ingress -f '{{(index .IPAM.Config 0).Subnet}}'",
        "10.2.0.0/24",
    );
    machine.sh("docker swarm leave --force");

    // No interface has this address, as behind NAT.
    machine
        .engine
        .reconfigure(r#"{"swarm-default-advertise-addr": "192.0.2.200"}"#);
    assert_contains(&machine.sh("docker swarm init"), "192.0.2.200:2377");
    machine.wait_output(
        "docker node inspect self -f {{.Status.Addr}}",
        "192.0.2.200",
    );
    machine.sh("docker swarm leave --force");
    assert_contains(
        &machine.sh("docker swarm init --listen-addr ::1"),
        "[::1]:2377",
    );
}

/// Creates a swarm of one machine with `docker swarm init {flags}`, and reboots it elsewhere.
fn reboot_at_a_new_address(setup: Setup, flags: &str) -> Machine {
    let mut machine = Machine::start(&Lan::new(), setup);
    machine.sh(&format!("docker swarm init {flags}"));
    machine.create_service("web", "");
    machine.wait_output(REPLICAS, "1/1");
    let id = machine.sh(NODE_ID);
    machine.reboot_at([192, 0, 2, 99].into());
    machine.wait_output(CONTAINERS, "1");
    machine.wait_output(REPLICAS, "1/1");
    assert_eq!(machine.sh("docker node ls -q"), id);
    machine
}

#[test]
fn swarm_of_one_survives_a_new_address() {
    if !engine_available() {
        return;
    }
    let machine = reboot_at_a_new_address(Setup::Pair, "");
    machine.wait_output("docker node inspect self -f {{.Status.Addr}}", "192.0.2.99");
}

#[test]
fn server_that_began_on_loopback_is_told_to_move_its_engine() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut server = Machine::start(&lan, Setup::Pair);
    server.sh("docker swarm init --advertise-addr 127.0.0.1");
    server.sh("docker swarm init --force-new-cluster --advertise-addr 192.0.2.1");
    let mut worker = Machine::start(&lan, Setup::Engine);
    worker.join(&server, "worker");

    server.wait_output(
        "swarmctl doctor | grep -c 'WARNING address_stale.*loopback'",
        "1",
    );
    server.sh(&server.sh("swarmctl doctor | grep -o 'sed -i [^&]*'"));
    server.engine.restart();
    server.wait_output("swarmctl doctor | grep address_stale | wc -l", "0");

    // A running worker looks for the manager's Engine only once a minute.
    worker.engine.restart();
    server.sh("docker network create -d overlay net");
    for role in ["manager", "worker"] {
        let flags = format!("--network net --endpoint-mode dnsrr --constraint node.role=={role}");
        server.create_service(role, &flags);
    }
    worker.wait_output(
        "docker exec $(docker ps -q) ping -c 1 -W 1 manager >/dev/null",
        "",
    );
}

#[test]
fn init_that_cannot_pair_leaves_the_host_inactive() {
    if !engine_available() {
        return;
    }
    let mut machine = Machine::start(&Lan::new(), Setup::Pair);
    machine.engine.reconfigure(r#"{"live-restore": true}"#);
    machine.assert_fails("docker swarm init", "incompatible with swarm mode");
    assert_eq!(machine.sh(NODE_STATE), "inactive");
    machine.engine.reconfigure("{}");
    machine.sh("docker swarm init");

    // A pair that breaks later is a critical finding.
    machine.engine.stop();
    machine.wait_output(
        "swarmctl doctor | grep -o '^CRITICAL pairing_failed'",
        "CRITICAL pairing_failed",
    );
}

#[test]
fn swarmctl_treats_a_host_as_one_node() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let [first, second, mut third] = [1, 2, 3].map(|_| Machine::start(&lan, Setup::Pair));
    first.sh("docker swarm init");
    first.create_service("agent", "--mode global");
    second.join(&first, "manager");
    third.join(&first, "manager");
    first.wait_output(REPLICAS, "3/3");
    assert_eq!(first.sh("docker service ps -q agent | wc -l"), "3");
    let voters = "swarmctl cluster status | grep -o '. of . reachable'";
    first.wait_output(voters, "3 of 3 reachable");
    for list in [
        "node ls --format {{.ID}}:{{.Hostname}}:{{.Self}}",
        "node inspect self -f {{.ID}}",
    ] {
        assert_eq!(
            second.sh(&format!("swarmctl {list}")),
            second.sh(&format!("docker {list}"))
        );
    }

    let lost = third.sh(NODE_ID);
    third.power_off();
    let recipes = recipe::recipes(include_str!("../../docs/recovery.md"));
    let (_, commands) = recipes
        .iter()
        .find(|(name, _)| name == "lost-disk")
        .unwrap();
    first.sh(&format!("NODE={lost}\n{commands}"));
    assert_eq!(first.sh(voters), "2 of 2 reachable");
    first.sh("swarmctl node demote --wait host2");
    assert_eq!(first.sh(voters), "1 of 1 reachable");
    assert_eq!(
        first.sh("swarmctl node ls --format {{.Hostname}} | xargs"),
        "host1 host2"
    );
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn swarm_of_one_survives_a_stale_advertised_address() {
        if !engine_available() {
            return;
        }
        for setup in [Setup::Engine, Setup::Pair] {
            let machine = reboot_at_a_new_address(setup, "--advertise-addr 192.0.2.1");
            machine.sh("docker swarm init --force-new-cluster --advertise-addr 192.0.2.99");
            machine.wait_output(REPLICAS, "1/1");
        }
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn init_and_join_accept_the_addresses_that_docker_accepts() {
        if !engine_available() {
            return;
        }
        for setup in [Setup::Engine, Setup::Pair] {
            let lan = Lan::new();
            let machines = [1, 2].map(|_| Machine::start(&lan, setup));
            for (machine, n) in machines.iter().zip(1..) {
                machine.sh(&format!("ip addr add fd00:12::{n}/64 dev eth0 nodad"));
            }
            let [first, second] = &machines;
            // Docker rejects the name of an interface that has a link-local and a global IPv6
            // address.
            first.sh("ip link add other type bridge; ip addr add 10.9.0.1/24 dev other");
            for flags in [
                "--advertise-addr other:2400 --listen-addr 0.0.0.0:2400",
                // The address of a NAT gateway, which this host cannot reach.
                "--advertise-addr 198.51.100.7",
                "--advertise-addr 198.51.100.7:12377 --listen-addr 192.0.2.1",
                "--advertise-addr fd00:12::1 --listen-addr [fd00:12::1]:2377",
            ] {
                let _ = first.try_sh("docker swarm leave --force");
                first.sh(&format!("set -f; docker swarm init {flags}"));
                first.create_service("web", "--mode global");
                first.wait_output(REPLICAS, "1/1");
            }
            let token = first.sh("docker swarm join-token -q manager");
            second.sh(&format!(
                "docker swarm join --token {token} --listen-addr '[fd00:12::2]:2377' '[fd00:12::1]:2377'"
            ));
            second.wait_output(REPLICAS, "2/2");
        }
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn join_keeps_trying_while_the_manager_is_silent() {
        if !engine_available() {
            return;
        }
        for setup in [Setup::Engine, Setup::Pair] {
            let lan = Lan::new();
            let [first, second] = [1, 2].map(|_| Machine::start(&lan, setup));
            let rule = "INPUT -s 192.0.2.2 -j DROP";
            first.sh(&format!("docker swarm init; iptables -A {rule}"));
            let join = first.sh("docker swarm join-token worker | grep -e --token");
            second.assert_fails(&join, "Timeout was reached before node joined");
            assert_eq!(second.sh(NODE_STATE), "pending");
            first.sh(&format!("iptables -D {rule}"));
            second.wait_output(NODE_STATE, "active");
            first.wait_output("docker node ls --format {{.Status}} | xargs", "Ready Ready");
        }
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn autolock_covers_the_engine() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [first, second, mut third] = [1, 2, 3].map(|_| Machine::start(&lan, Setup::Pair));
        first.sh("docker swarm init --autolock; echo hunter2 | docker secret create password -");
        second.join(&first, "manager");
        third.join(&first, "manager");
        let key = first.sh("docker swarm unlock-key -q");
        let unlock = format!("echo {key} | docker swarm unlock");
        let status = "docker node inspect host3 -f {{.Status.State}}";
        first.create_service(
            "agent",
            "--mode global --secret password --constraint node.role==manager",
        );
        first.wait_output(REPLICAS, "3/3");

        // An upgrade moves nothing, even if the unlock comes after the heartbeat deadline.
        let container = third.sh("docker ps -q");
        third.swarmd().stop();
        pair::spawn(third.swarmd());
        first.wait_output(status, "disconnected");
        std::thread::sleep(std::time::Duration::from_secs(40));
        third.sh(&unlock);
        first.wait_output(status, "ready");
        assert_eq!(third.sh("docker ps -q"), container);

        third.reboot_at(third.host.ip);
        crate::harness::wait_for("host3 is down", 4 * crate::harness::TIMEOUT, || {
            assert_eq!(third.sh(CONTAINERS), "0");
            let state = first.try_sh(status)?;
            (state == "down").then_some(()).ok_or(state)
        });
        third.sh(&unlock);
        third.wait_output(
            "docker exec $(docker ps -q) cat /run/secrets/password",
            "hunter2",
        );
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn writer_on_a_locked_host_is_replaced_only_after_a_reboot() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [first, second, mut third] = [1, 2, 3].map(|_| Machine::start(&lan, Setup::Pair));
        first.sh("docker swarm init --autolock");
        second.join(&first, "manager");
        third.join(&first, "manager");
        let set_others = |availability: &str| {
            for host in ["host1", "host2"] {
                first.sh(&format!(
                    "docker node update --availability {availability} {host}"
                ));
            }
        };
        set_others("pause");
        let writer = "--mount src=files,dst=/files --label swarmmanager.volume-affinity=none";
        first.create_service("writer", writer);
        first.create_service("web", "");
        third.wait_output(CONTAINERS, "2");
        set_others("active");

        let await_replacement = |service: &str| {
            let hosts = format!(
                "docker service ps {service} --format '{{{{.Node}}}} {{{{.CurrentState}}}}'"
            );
            crate::harness::wait_for("a replacement runs", 4 * crate::harness::TIMEOUT, || {
                let tasks = first.try_sh(&hosts)?;
                let is_new = |task: &str| task.contains("Running") && !task.contains("host3");
                tasks.lines().any(is_new).then_some(()).ok_or(tasks)
            });
        };
        third.swarmd().stop();
        pair::spawn(third.swarmd());
        await_replacement("web");
        let tasks = first.sh("docker service ps writer --format '{{.Node}} {{.DesiredState}}'");
        assert_eq!(tasks, "host3 Running");
        assert_contains(
            &first.sh("docker service ps --no-trunc writer"),
            "manager is locked",
        );

        third.reboot_at(third.host.ip);
        await_replacement("writer");
        assert_eq!(third.sh(CONTAINERS), "0");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn join_that_cannot_pair_leaves_no_node_behind() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [first, mut second] = [1, 2].map(|_| Machine::start(&lan, Setup::Pair));
        first.sh("docker swarm init");
        second.engine.reconfigure(r#"{"live-restore": true}"#);
        for role in ["worker", "manager"] {
            let join = first.sh(&format!("docker swarm join-token {role} | grep -e --token"));
            assert!(second.try_sh(&join).is_err());
            second.wait_output(NODE_STATE, "inactive");
            assert_eq!(first.sh("docker node ls -q | wc -l"), "1", "{role}");
        }
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn doctor_names_a_removal_that_works_for_a_fenced_pair() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [first, mut second] = [1, 2].map(|_| Machine::start(&lan, Setup::Pair));
        first.sh("docker swarm init");
        second.join(&first, "manager");
        second.swarmd().kill();
        first.sh("swarmctl cluster recover");
        second.reboot_at([192, 0, 2, 2].into());
        second.wait_output("swarmctl doctor | grep -o -m1 'is fenced'", "is fenced");
        assert!(second.try_sh("swarmctl doctor | grep 'node rm'").is_err());
        // Doctor advises a removal only for a host that is down.
        second.power_off();
        let advice = "swarmctl doctor | grep -o 'swarmctl node rm [^`]*'";
        first.wait_output(&format!("{advice} | wc -l"), "1");
        first.sh(&first.sh(advice));
        assert_eq!(first.sh("docker node ls -q | wc -l"), "1");
    }
}
