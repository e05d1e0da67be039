//! Volume affinity with real volumes, on the pair `host1` and the workers that join it.

use std::time::Duration;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available};

/// A stack in which `db` and `exporter` share a volume. At each start, `db` adds a line to a file
/// and logs the number of lines. The host's network makes containers start faster.
const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: $IMAGE
    command: [sh, -c, "echo >>/data/starts; wc -l </data/starts; exec sleep 9999"]
    volumes: ["data:/data"]
    networks: [host]
    stop_grace_period: 1ms
    deploy:
      labels: {swarmmanager.volume-affinity: "$AFFINITY"}
      restart_policy: {delay: 0s}
      update_config: {monitor: 1ms}
  exporter:
    image: $IMAGE
    command: [sleep, "9999"]
    volumes: ["data:/data"]
    networks: [host]
    stop_grace_period: 1ms
    deploy:
      restart_policy: {delay: 0s}
networks:
  host: {external: true}
volumes:
  data:
"#;

/// Prints the number of starts that the local container of `db` has found in the volume.
const STARTS: &str = "docker logs $(docker ps -q -f name=^shop_db)";
const NODE_STATES: &str = "docker node ls --format '{{.Status}}' | xargs";

fn deploy(manager: &Machine, affinity: &str) {
    manager.sh(&format!(
        "AFFINITY={affinity} docker stack deploy --resolve-image never -c - shop <<'END'{STACK}END"
    ));
}

fn wait_for_both_services(home: &Machine) {
    home.wait_output("docker ps -q -f name=^shop_ | wc -l", "2");
}

/// Starts three nodes and deploys the stack. Returns the manager, the worker on which both services
/// have landed, and the other worker.
fn start(lan: &Lan, affinity: &str) -> [Machine; 3] {
    let [manager, mut home, mut other] =
        [Setup::Pair, Setup::Engine, Setup::Engine].map(|setup| Machine::start(lan, setup));
    manager.sh("docker swarm init --advertise-addr 192.0.2.1");
    home.join(&manager, "worker");
    other.join(&manager, "worker");
    manager.wait_output(NODE_STATES, "Ready Ready Ready");
    manager.sh("docker node update --availability pause host1");
    deploy(&manager, affinity);
    manager.wait_output("swarmctl volume ls | grep -c current", "2");
    manager.sh("docker node update --availability active host1");
    if manager.sh("docker service ps --format '{{.Node}}' shop_db") != home.host.name {
        std::mem::swap(&mut home, &mut other);
    }
    wait_for_both_services(&home);
    home.wait_output(STARTS, "1");
    [manager, home, other]
}

#[test]
fn homes_follow_the_volumes_of_a_paired_engine() {
    const SORTED_STATES: &str = "docker node ls --format {{.Status}} | sort | xargs";
    const HOMES: &str = "swarmctl volume ls | grep current | cut -d' ' -f1 | sort -u | xargs";
    if !engine_available() {
        return;
    }
    let mut host = Machine::start(&Lan::new(), Setup::Pair);
    // No node misses a heartbeat during this test.
    host.sh("docker swarm init --dispatcher-heartbeat 10m");
    deploy(&host, "require");
    host.create_service("lost", "--network host --mount src=lost,dst=/data");
    host.wait_output("docker ps -q | wc -l", "3");
    host.wait_output(STARTS, "1");

    // The manager learns of a home only when the Engine reports its task.
    host.wait_output(HOMES, "lost shop_data");

    // The Engine loses its node ID and one of the volumes.
    host.sh("docker service scale -d lost=0");
    host.wait_output("docker volume rm lost", "lost");
    host.power_off();
    std::fs::remove_dir_all(host.engine.swarm_dir()).unwrap();
    host.boot_at(host.host.ip);
    host.wait_output(STARTS, "2");
    wait_for_both_services(&host);
    host.wait_output(SORTED_STATES, "Down Ready");
    host.sh("docker service scale -d lost=1");
    host.wait_output(
        "docker service ps --no-trunc lost | grep -c 'waits for volume lost, which is absent'",
        "1",
    );

    // A home is forgotten once both its service and its volume are gone.
    host.sh("docker stack rm shop");
    assert_eq!(host.sh(HOMES), "lost shop_data");
    host.wait_output(
        "docker container prune -f >/dev/null; docker volume rm shop_data",
        "shop_data",
    );
    host.wait_output(HOMES, "lost");
}

/// A stack whose database keeps its rows in a host directory. Its target shows a PostgreSQL.
const BOUND_STACK: &str = r#"
version: "3.8"
services:
  $NAME:
    image: $IMAGE
    command:
      - sh
      - -c
      - while echo $$ID >>/var/lib/postgresql/rows; do sleep 0.1; done
    environment: {ID: "{{.Task.ID}}", RELEASE: "$RELEASE"}
    volumes: ["$DIR:/var/lib/postgresql"]
    networks: [host]
    stop_grace_period: 500ms
    deploy:
      update_config: {order: start-first, monitor: 1ms}
networks:
  host: {external: true}
"#;

#[test]
fn database_in_a_host_directory_keeps_its_node_and_has_one_writer() {
    const NODE: &str = "docker service ps -f desired-state=running --format {{.Node}} shop_db";
    const STATUS: &str = "docker service inspect -f {{.UpdateStatus.Message}} shop_db";
    const ERRORS: &str = "docker service ps --no-trunc --format {{.Error}} shop_db";
    if !engine_available() {
        return;
    }

    // The usual directory for temporary files is a system path, which holds no data.
    let temp = tempfile::tempdir_in("/var/tmp").unwrap();
    let dir = temp.path().display();
    let deploy = |name: &str, release: u32| {
        let stack = BOUND_STACK.replace("$NAME", name);
        format!(
            "DIR={dir} RELEASE={release} docker stack deploy --resolve-image never -c - shop \
             <<'END'{stack}END"
        )
    };
    let turns = format!("uniq {dir}/rows | wc -l");

    let lan = Lan::new();
    let [manager, worker] = [Setup::Pair, Setup::Engine].map(|setup| Machine::start(&lan, setup));
    manager.sh("docker swarm init --advertise-addr 192.0.2.1");
    worker.join(&manager, "worker");
    manager.wait_output(NODE_STATES, "Ready Ready");
    manager.sh("docker node update --availability pause host1");
    manager.sh(&deploy("db", 1));
    manager.wait_output(&turns, "1");
    manager.sh("docker node update --availability active host1");

    // An update stays on the worker although the manager is empty, and stops first.
    manager.sh(&deploy("db", 2));
    manager.wait_contains(STATUS, "update completed; a database server stops first");
    manager.wait_output(&turns, "2");
    assert_eq!(manager.sh(NODE), worker.host.name);

    // A rename without --prune is refused.
    manager.assert_fails(
        &deploy("postgres", 2),
        "service shop_db runs a database on directory",
    );

    // A constraint on the role is no pin: the old task runs on.
    manager.sh("docker service update -d --constraint-add node.role==manager shop_db");
    manager.wait_contains(ERRORS, &format!("waiting for directory {dir}"));
    assert_eq!(worker.sh("docker ps -q | wc -l"), "1");
    manager.sh("docker service update -d --constraint-rm node.role==manager shop_db");

    // It waits during a drain.
    manager.sh("docker node update --availability drain host2");
    manager.wait_contains(ERRORS, "the node is drained");
    worker.wait_output("docker ps -q | wc -l", "0");
    assert_eq!(manager.sh("docker ps -aq"), "");
    assert_eq!(manager.sh(&turns), "2");
}

#[test]
fn options_for_a_volume_with_a_home_are_refused_until_it_is_released() {
    const WITH_OPTIONS: &str = "src=data,dst=/data,volume-opt=type=tmpfs,volume-opt=device=tmpfs";
    if !engine_available() {
        return;
    }
    let machine = Machine::start(&Lan::new(), Setup::Pair);
    machine.sh("docker swarm init");
    machine.create_service("db", "--mount src=data,dst=/data");
    machine.wait_output("docker ps -q | wc -l", "1");

    let update =
        format!("docker service update -d --no-resolve-image db --mount-add {WITH_OPTIONS}");
    let error = machine.try_sh(&update).unwrap_err();
    assert_contains(&error, "cannot give volume data another driver");

    // The remedy works as printed.
    machine.sh("docker service scale -d db=0");
    machine.wait_output("docker ps -aq", "");
    for command in error.split('`').skip(1).step_by(2) {
        machine.sh(command);
    }
    machine.sh(&update);
}

#[test]
fn prune_spares_the_home_of_a_service() {
    if !engine_available() {
        return;
    }
    let machine = Machine::start(&Lan::new(), Setup::Pair);
    machine.sh("docker swarm init");
    machine.create_service("db", "--mount src=data,dst=/data");
    machine.create_service(
        "cache",
        "--mount src=cache,dst=/data --label swarmmanager.volume-affinity=prefer",
    );
    machine.create_service("agent", "--mode global --mount src=agent,dst=/data");
    machine.wait_output("docker ps -q | wc -l", "3");
    machine.sh("docker node update --availability drain host1");
    machine.wait_output("docker container prune -f >/dev/null; docker ps -aq", "");

    // Before version 1.42 of the API, every prune takes the named volumes.
    let refusal = "would delete volumes agent, data with the data of service agent and service db";
    let prune = "DOCKER_API_VERSION=1.41 docker volume prune -f";
    machine.assert_fails(prune, refusal);

    // A prune that would not take that volume works, and so does one after the service has gone.
    machine.sh("docker volume create --label scratch other");
    machine.sh(&format!("{prune} --filter label=scratch"));
    assert_eq!(
        machine.sh("docker volume ls -q | xargs"),
        "agent cache data"
    );
    machine.sh(&format!("docker service rm db agent; {prune}"));
    assert_eq!(machine.sh("docker volume ls -q"), "");
}

#[test]
fn host_that_stands_in_for_another_is_looked_at_first() {
    const RUNNING: &str = "docker ps --format {{.Names}} | cut -d. -f1 | sort | xargs";
    if !engine_available() {
        return;
    }
    let temp = tempfile::tempdir_in("/var/tmp").unwrap();
    let dir = temp.path().display();
    let lan = Lan::new();
    let [first, mut second] = [(); 2].map(|()| Machine::start(&lan, Setup::Pair));
    first.sh("docker swarm init --advertise-addr 192.0.2.1");
    second.join(&first, "manager");
    first.wait_output("swarmctl cluster status | grep -c '2 of 2 reachable'", "1");

    // Both services are pinned to the second manager, which leaves and joins again with its disks.
    let pin = "--network host --constraint node.hostname==host2";
    first.sh(&format!("echo rows >{dir}/table"));
    first.create_service("db", &format!("{pin} --mount src=data,dst=/data"));
    first.create_service(
        "files",
        &format!("{pin} --mount type=bind,src={dir},dst=/data"),
    );
    second.wait_output(RUNNING, "db files");
    second.sh("docker exec $(docker ps -qf name=^db) touch /data/table");
    second.sh("docker swarm leave --force");
    second.wait_output(RUNNING, "");
    second.join(&first, "manager");
    second.wait_output(RUNNING, "db files");
    second.sh("docker exec $(docker ps -qf name=^db) test -e /data/table");

    // The first manager replaces it. Its directory is empty, and it lacks the volume.
    first.sh("for it in db files; do docker service update -d --no-resolve-image --constraint-rm node.hostname==host2 $it; done");
    let id = second.sh("docker info -f {{.Swarm.NodeID}}");
    first.sh(&format!("swarmctl node demote --wait {id}"));
    second.power_off();
    first.sh(&format!("docker node rm --force {id}; rm {dir}/table"));
    let error = first
        .try_sh(&format!("swarmctl node replace {id} host1"))
        .unwrap_err();
    assert_contains(&error, "Volume data of service db is absent or empty");
    assert_contains(
        &error,
        &format!("Directory {dir} of service files is absent or empty"),
    );
    assert_eq!(first.sh("docker ps -aq"), "");

    first.sh(&format!(
        "echo rows >{dir}/table; swarmctl volume accept {dir}/"
    ));
    first.wait_output(RUNNING, "files");
}

mod slow {
    use super::*;

    /// With `prefer`, a drain takes `db` from its data, and doctor's first command returns it.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn first_remedy_returns_a_task_to_its_data() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [manager, home, _other] = start(&lan, "prefer");
        manager.sh("docker stack rm shop");
        deploy(&manager, "prefer");
        home.wait_output(STARTS, "2");
        wait_for_both_services(&home);
        let output = manager.sh("swarmctl service rebalance 2>&1");
        assert_contains(&output, "skipping shop_db: the data in its local volumes");

        let name = &home.host.name;
        manager.sh(&format!(
            "swarmctl node drain --wait {name}; swarmctl node activate {name}"
        ));
        let finding = "swarmctl doctor | grep -A1 'NOTE volume_left_behind'";
        manager.wait_output(&format!("{finding} | grep -c constraint-add"), "1");
        manager.sh(&manager.sh(&format!("{finding} | cut -sd'`' -f2")));
        home.wait_output(STARTS, "3");
        manager.wait_output(
            "swarmctl doctor | sed -n '/volume_left\\|^WARNING\\|^CRITICAL/p'",
            "",
        );
    }

    /// The task ignores SIGTERM, and appends its ID to a file until it is killed.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn pinned_task_with_a_bind_mount_is_replaced_without_overlap() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [manager, home, _other] = start(&lan, "require");
        let (name, dir) = (&home.host.name, manager.sh("dirname $STATE"));
        manager.sh(&format!(
            "docker service create -d --no-resolve-image --name log --network host \
         --constraint node.hostname=={name} --mount type=bind,src={dir},dst=/d \
         --stop-grace-period 8s --restart-delay 0s --env 'ID={{{{.Task.ID}}}}' \
         $IMAGE sh -c 'while echo $ID >>/d/writers; do sleep 0.2; done'"
        ));
        let turns = format!("uniq {dir}/writers | wc -l");
        manager.wait_output(&turns, "1");

        home.host.unplug();
        manager.wait_output("docker node ls | grep -c Down", "1");
        home.host.plug_in();
        manager.wait_output(&format!("sort -u {dir}/writers | wc -l"), "2");
        home.wait_output("docker ps -q -f name=^log | wc -l", "1");
        assert_eq!(manager.sh(&turns), "2");
        assert_eq!(home.sh(STARTS), "1");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn replicas_stay_spread_when_a_manager_boots_late_after_a_power_cut() {
        /// Longer than every deadline of a node outside a cold start.
        const BOOT_DELAY: Duration = Duration::from_secs(60);
        const WEB: &str = "docker ps -q -f name=^web | wc -l";
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let mut machines = [(); 3].map(|()| Machine::start(&lan, Setup::Pair));
        machines[0].sh("docker swarm init");
        deploy(&machines[0], "require");
        machines[0].wait_output(STARTS, "1");
        for machine in &machines[1..] {
            machine.join(&machines[0], "manager");
        }
        machines[0].wait_output(NODE_STATES, "Ready Ready Ready");
        machines[0].wait_output("swarmctl cluster status | grep -c '3 of 3 reachable'", "1");
        machines[0].create_service("web", "--replicas 6 --network host");
        machines.iter().for_each(|each| each.wait_output(WEB, "2"));

        machines.iter_mut().for_each(Machine::power_off);
        let boot = |machine: &mut Machine| machine.boot_at(machine.host.ip);
        machines[1..].iter_mut().for_each(boot);
        std::thread::sleep(BOOT_DELAY);
        boot(&mut machines[0]);
        machines[0].wait_output(STARTS, "2");
        machines.iter().for_each(|each| each.wait_output(WEB, "2"));
    }
}
