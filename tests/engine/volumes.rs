//! Volume affinity with real volumes, on the pair `host1` and the workers that join it.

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
const STARTS: &str = "docker logs $(docker ps -q -f name=shop_db)";
const UPDATE_STATE: &str = "docker service inspect -f {{.UpdateStatus.State}} shop_db";
const NODE_STATES: &str = "docker node ls --format '{{.Status}}' | xargs";

fn deploy(manager: &Machine, affinity: &str) {
    manager.sh(&format!(
        "AFFINITY={affinity} docker stack deploy --resolve-image never -c - shop <<'END'{STACK}END"
    ));
}

fn wait_for_both_services(home: &Machine) {
    home.wait_output("docker ps -q -f name=shop_ | wc -l", "2");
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
    if home.sh("docker ps -q").is_empty() {
        std::mem::swap(&mut home, &mut other);
    }
    wait_for_both_services(&home);
    home.wait_output(STARTS, "1");
    [manager, home, other]
}

#[test]
#[ignore = "slow; run by make test-compat"]
fn file_survives_updates_a_new_deploy_and_a_rebalance() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let [manager, home, _other] = start(&lan, "prefer");
    for starts in 2..=21 {
        manager.sh("docker service update -d --force --no-resolve-image shop_db");
        home.wait_output(STARTS, &starts.to_string());
        // Storing this state would conflict with the next update.
        manager.wait_output(UPDATE_STATE, "completed");
    }

    manager.sh("docker stack rm shop");
    home.wait_output("docker ps -q", "");
    deploy(&manager, "prefer");
    home.wait_output(STARTS, "22");
    wait_for_both_services(&home);

    let new_node = Machine::start(&lan, Setup::Engine);
    new_node.join(&manager, "worker");
    manager.wait_output(NODE_STATES, "Ready Ready Ready Ready");
    let output = manager.sh("swarmctl service rebalance 2>&1");
    assert_contains(&output, "skipping shop_db: the data in its local volumes");
    assert_eq!(home.sh(STARTS), "22");
}

/// While the node is down, `db` waits for it, and `exporter` moves and says so.
#[test]
#[ignore = "slow; run by make test-compat"]
fn required_volume_survives_a_long_reboot() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let [manager, mut home, _other] = start(&lan, "require");
    let (name, ip) = (home.host.name.clone(), home.host.ip);
    home.power_off();
    let waiting = format!("waiting for volume shop_data on node {name}");
    let left = format!("left the data of volume shop_data on node {name}");
    for (command, text) in [
        ("docker service ps --no-trunc shop_db", &waiting),
        ("docker service ps --no-trunc shop_exporter", &left),
        ("swarmctl doctor", &left),
    ] {
        manager.wait_output(&format!("{command} | grep -o '{text}' | uniq"), text);
    }
    let explanation = manager.sh("swarmctl task explain shop_db.1");
    assert_contains(&explanation, "2 without the data of volume shop_data");

    home.boot_at(ip);
    home.wait_output(STARTS, "2");
    manager.sh("swarmctl volume release shop_data");
    let count_copies = "swarmctl volume ls | grep -o 'current\\|left behind' | xargs";
    manager.wait_output(count_copies, "current current");
}
