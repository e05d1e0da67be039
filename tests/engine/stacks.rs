//! Typical stacks on two hosts: the pair `host1` and the worker `host2`.
//!
//! The header of each `tests/data/stacks/field-*.yml` lists what its test checks. Load balancing
//! needs IPVS, and is checked only if the kernel has it.

use std::path::Path;

use tempfile::TempDir;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{engine_available, repository_path};

/// Shell functions that the checks use. Most take a service, and act on its local container.
const FUNCTIONS: &str = r#"
container() { docker ps -ql -f status=running -f "label=com.docker.swarm.service.name=$1"; }
inside() { service=$1; shift; docker exec "$(container "$service")" "$@"; }
resolve() { inside "$1" nslookup -type=a "$2." | awk '/^Address.* 10\./ { print $2 }'; }
get_from() { inside "$1" timeout 3 wget -qO- "http://$2"; }
get() { timeout 3 busybox wget -qO- "http://$1"; }
# Runs docker against the socket that is mounted in the container.
via() {
    pid=$(docker inspect -f '{{.State.Pid}}' "$(container "$1")")
    shift
    docker -H "unix:///proc/$pid/root/var/run/docker.sock" "$@"
}
sorted() { "$@" | sort | xargs; }
replicas() { sorted docker stack services --format '{{.Name}} {{.Replicas}}' "$1"; }
nodes_of() { sorted docker service ps --format '{{.Node}}' "$1"; }
"#;

#[track_caller]
fn sh(machine: &Machine, script: &str) -> String {
    machine.sh(&format!("{FUNCTIONS}{script}"))
}

#[track_caller]
fn wait(machine: &Machine, script: &str, expected: &str) {
    machine.wait_output(&format!("{FUNCTIONS}{script}"), expected);
}

fn node_id(machine: &Machine) -> String {
    machine.sh("docker info -f '{{.Swarm.NodeID}}'")
}

fn has_ipvs() -> bool {
    let exists = Path::new("/proc/net/ip_vs").exists();
    if !exists {
        crate::harness::mounts::report_skipped("load balancing needs IPVS");
    }
    exists
}

struct Cluster {
    manager: Machine,
    worker: Machine,
    /// Links to the hosts' Docker sockets, by hostname.
    sockets: TempDir,
}

impl Cluster {
    /// Returns `None` if Engine tests cannot run.
    fn start() -> Option<Cluster> {
        if !engine_available() {
            return None;
        }
        let lan = Lan::new();
        let manager = Machine::start(&lan, Setup::Pair);
        let worker = Machine::start(&lan, Setup::Engine);
        manager.sh("docker swarm init --advertise-addr 192.0.2.1");
        worker.join(&manager, "worker");
        let sockets = TempDir::new().unwrap();
        for machine in [&manager, &worker] {
            machine.sh("docker tag $IMAGE tiny:1; docker tag $IMAGE busybox");
            let link = sockets.path().join(&machine.host.name);
            std::os::unix::fs::symlink(machine.socket(), link).unwrap();
        }
        Some(Cluster {
            manager,
            worker,
            sockets,
        })
    }

    /// Deploys `field-{file}.yml`. The hosts share one file system, so a template makes each task
    /// mount the Docker socket of its own host.
    fn deploy(&self, file: &str, stack: &str) {
        let socket = self.sockets.path().join("{{.Node.Hostname}}");
        let stacks = repository_path("tests/data/stacks");
        self.manager.sh(&format!(
            "cd '{stacks}'
             sed 's|\"/var/run/docker.sock:|\"{}:|' field-{file}.yml |
                 docker stack deploy --resolve-image never -c - {stack}",
            socket.display()
        ));
    }
}

#[test]
fn example_stack_keeps_serving_while_its_manager_is_killed_and_recovered() {
    let Some(mut cluster) = Cluster::start() else {
        return;
    };
    let (manager, worker) = (&mut cluster.manager, &cluster.worker);
    let example = repository_path("examples/stack.yml");
    manager.sh(&format!(
        "docker stack deploy --resolve-image never -c '{example}' hello"
    ));
    wait(manager, "replicas hello", "hello_proxy 1/1 hello_web 1/1");
    wait(manager, "get 192.0.2.1:8080", "Hello from host2");
    wait(
        manager,
        "docker service logs hello_web 2>&1 | grep -om1 response:200",
        "response:200",
    );
    let containers = |manager: &Machine| [manager, worker].map(|host| host.sh("docker ps -q"));
    let before = containers(manager);

    manager.swarmd().kill();
    assert_eq!(sh(manager, "get 192.0.2.1:8080"), "Hello from host2");
    manager.swarmd().start_and_wait_ready();
    let list_nodes = "docker node ls --format '{{.Status}}'";
    manager.wait_output(list_nodes, "Ready\nReady");
    assert_eq!(containers(manager), before);

    manager.sh("docker swarm init --force-new-cluster");
    manager.wait_output(list_nodes, "Ready\nReady");
    wait(manager, "replicas hello", "hello_proxy 1/1 hello_web 1/1");
    assert_eq!(sh(manager, "get 192.0.2.1:8080"), "Hello from host2");
    assert_eq!(containers(manager), before);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn application_reaches_its_database() {
        let Some(cluster) = Cluster::start() else {
            return;
        };
        let manager = &cluster.manager;
        cluster.deploy("web-db", "app");
        wait(manager, "replicas app", "app_db 1/1 app_web 2/2");
        let tasks = manager.sh("docker stack ps -q app");
        cluster.deploy("web-db", "app");
        assert_eq!(sh(manager, "nodes_of app_web"), "host2 host2");
        assert_eq!(sh(manager, "nodes_of app_db"), "host1");
        let virtual_ip = manager.sh(
            "docker service inspect app_web -f '{{range .Endpoint.VirtualIPs}}{{println .}}{{end}}' |
             grep $(docker network inspect -f '{{.Id}}' app_back) | grep -oE '10(\\.[0-9]+){3}'",
        );
        wait(manager, "resolve app_db web", &virtual_ip);
        let password = include_str!("../data/stacks/token.txt").trim();
        assert_eq!(sh(&cluster.worker, "inside app_web cat /www/db"), password);
        if has_ipvs() {
            wait(manager, "get_from app_db web/slot >/dev/null", "");
            for host in 1..=2 {
                for slot in ["1", "2"] {
                    wait(manager, &format!("get 192.0.2.{host}:8080/slot"), slot);
                }
            }
        }
        assert_eq!(manager.sh("docker stack ps -q app"), tasks);
        manager.sh("docker stack rm app");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn proxy_finds_labelled_services() {
        let Some(cluster) = Cluster::start() else {
            return;
        };
        let manager = &cluster.manager;
        manager.sh("docker network create -d overlay --attachable public");
        cluster.deploy("proxy", "edge");
        wait(
            manager,
            "replicas edge",
            "edge_proxy 1/1 edge_site 2/2 (max 1 per node)",
        );
        wait(manager, "get 192.0.2.1:8081", "site");
        manager.host.get("http://192.0.2.2:8081").unwrap_err();
        let list = "via edge_proxy service ls -f label=traefik.enable=true --format '{{.Name}}'";
        assert_eq!(sh(manager, list), "edge_site");
        let addresses = sh(
            manager,
            "via edge_proxy inspect -f '{{index (index .NetworksAttachments 0).Addresses 0}}' \
             $(via edge_proxy service ps -q -f desired-state=running edge_site) | cut -d/ -f1",
        );
        assert_eq!(addresses.lines().count(), 2, "{addresses}");
        for address in addresses.lines() {
            wait(manager, &format!("get_from edge_proxy {address}"), "site");
        }
        for machine in [manager, &cluster.worker] {
            let fetch = "docker run --rm --network public tiny:1 wget -qO- tasks.edge_site";
            machine.wait_output(fetch, "site");
        }
        manager.sh("docker stack rm edge; docker network inspect public");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn agents_see_their_own_node() {
        let Some(cluster) = Cluster::start() else {
            return;
        };
        let manager = &cluster.manager;
        cluster.deploy("agents", "ops");
        wait(manager, "replicas ops", "ops_agent 2/2 ops_console 1/1");
        let query_agents = "for ip in $(resolve ops_console tasks.agent); do
                                get_from ops_console $ip:9001
                            done | sort | xargs";
        wait(
            manager,
            query_agents,
            &sh(manager, "sorted docker node ls -q"),
        );
        for (machine, is_manager) in [(manager, true), (&cluster.worker, false)] {
            let id = node_id(machine);
            assert_eq!(sh(machine, "inside ops_agent cat /index.html"), id);
            let label =
                r#"docker ps -f name=ops_agent --format '{{.Label "com.docker.swarm.node.id"}}'"#;
            assert_eq!(machine.sh(label), id);
            let info = "via ops_agent info -f '{{.Swarm.NodeID}} {{.Swarm.ControlAvailable}}'";
            assert_eq!(sh(machine, info), format!("{id} {is_manager}"));
        }
        let is_leader = "via ops_agent node inspect -f '{{.ManagerStatus.Leader}}' self";
        assert_eq!(sh(manager, is_leader), "true");
        if has_ipvs() {
            for host in 1..=2 {
                wait(manager, &format!("get 192.0.2.{host}:9000"), "console");
            }
        }
        manager.sh("docker stack rm ops");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn controller_starts_a_dormant_service() {
        let Some(cluster) = Cluster::start() else {
            return;
        };
        let manager = &cluster.manager;
        cluster.deploy("cron", "cron");
        let list =
            "via cron_controller service ls -f label=schedule --format '{{.Name}} {{.Replicas}}'";
        wait(manager, list, "cron_backup 0/0");
        for runs in ["host2 Complete", "host2 Complete host2 Complete"] {
            sh(
                manager,
                "via cron_controller service update -d --force --replicas 1 cron_backup",
            );
            let tasks = "sorted via cron_controller service ps cron_backup \
                         --format '{{.Node}} {{truncate .CurrentState 8}}'";
            wait(manager, tasks, runs);
        }
        assert_eq!(
            sh(
                manager,
                "sorted via cron_controller service logs --raw cron_backup"
            ),
            sh(
                manager,
                "sorted docker service ps --no-trunc --format 'saved {{.ID}}' cron_backup"
            )
        );
        sh(
            manager,
            "via cron_controller events --since 1h --until 0s -f type=service |
             grep 'name=cron_backup, replicas.new=1'",
        );
        manager.sh("docker stack rm cron");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn collector_scrapes_every_node() {
        let Some(cluster) = Cluster::start() else {
            return;
        };
        let manager = &cluster.manager;
        cluster.deploy("monitoring", "mon");
        wait(
            manager,
            "replicas mon",
            "mon_collector 0/1 mon_exporter 2/2 mon_probe 2/2",
        );
        manager.sh(&format!(
            "docker node update --label-add metrics=true {}",
            node_id(manager)
        ));
        wait(manager, "nodes_of mon_collector", "host1");
        let settings = include_str!("../data/stacks/settings.conf").trim();
        for text in [settings, "up mon host1", "up mon host2"] {
            let search = format!("docker service logs --raw mon_collector | grep -om1 '{text}'");
            manager.wait_output(&search, text);
        }
        let virtual_ips = "docker service inspect -f '{{.Endpoint.VirtualIPs}}' mon_exporter";
        assert_eq!(manager.sh(virtual_ips), "[]");
        for machine in [manager, &cluster.worker] {
            wait(
                manager,
                &format!("get {}:9101", machine.host.ip),
                &node_id(machine),
            );
        }
        manager.sh("docker stack rm mon");
    }
}
