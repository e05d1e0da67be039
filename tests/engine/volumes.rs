//! Volume affinity with real volumes, on the pair `host1` and the workers that join it.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available};

/// A stack in which `db` and `exporter` share a volume. `db` logs the content of a file at each
/// start, and creates the file with its task's ID if it is missing.
const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: $IMAGE
    command: [sh, -c, "[ -f /data/id ] || echo $$TASK > /data/id; cat /data/id; exec sleep 9999"]
    environment: {TASK: "{{.Task.ID}}"}
    volumes: ["data:/data"]
    stop_grace_period: 1ms
    deploy:
      labels: {swarmmanager.volume-affinity: "$AFFINITY"}
      restart_policy: {delay: 0s}
      update_config: {monitor: 1ms}
  exporter:
    image: $IMAGE
    command: [sleep, "9999"]
    volumes: ["data:/data"]
    stop_grace_period: 1ms
    deploy:
      restart_policy: {delay: 0s}
volumes:
  data:
"#;

/// Shell functions: `task` prints a field of a service's running task, and `content` the file as
/// the running task of `db` found it.
const FUNCTIONS: &str = r#"
task() {
    docker service ps --no-trunc -f desired-state=running --format "{{.CurrentState}}|{{.$2}}" \
        "shop_$1" | sed -n 's/^Running[^|]*|//p' | grep .
}
content() { id=$(task db ID); timeout 10 docker service logs --raw "$id"; }
"#;

#[track_caller]
fn wait(manager: &Machine, script: &str, expected: &str) {
    manager.wait_output(&format!("{FUNCTIONS}{script}"), expected);
}

fn deploy(manager: &Machine, affinity: &str) {
    manager.sh(&format!(
        "AFFINITY={affinity} docker stack deploy --resolve-image never -c - shop <<'END'{STACK}END"
    ));
}

/// Waits until a task of `db` other than `old` runs, and returns its ID.
fn wait_for_new_task(manager: &Machine, old: &str) -> String {
    let script = format!("id=$(task db ID); [ $id != '{old}' ]; echo new");
    wait(manager, &script, "new");
    manager.sh(&format!("{FUNCTIONS}task db ID"))
}

#[test]
#[ignore = "slow; run by make test-compat"]
fn file_in_a_volume_survives_updates_redeploys_rebalancing_and_reboots() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let manager = Machine::start(&lan, Setup::Pair);
    manager.sh("docker swarm init --advertise-addr 192.0.2.1 --dispatcher-heartbeat 2s");
    let mut workers = [(); 2].map(|()| Machine::start(&lan, Setup::Engine));
    workers[0].join(&manager, "worker");
    workers[1].join(&manager, "worker");
    let states = "docker node ls --format '{{.Status}}' | xargs";
    manager.wait_output(states, "Ready Ready Ready");

    // Both services land on one worker, although the other is empty.
    manager.sh("docker node update --availability pause host1");
    deploy(&manager, "prefer");
    let first = wait_for_new_task(&manager, "");
    manager.sh("docker node update --availability active host1");
    let home = manager.sh(&format!("{FUNCTIONS}task db Node"));
    wait(&manager, "task exporter Node", &home);

    let mut current = first.clone();
    for _ in 0..20 {
        manager.sh("docker service update -d --force --no-resolve-image shop_db");
        current = wait_for_new_task(&manager, &current);
        wait(&manager, "content", &first);
    }

    manager.sh("docker stack rm shop");
    manager.wait_output("docker network ls -q -f name=shop", "");
    deploy(&manager, "prefer");
    current = wait_for_new_task(&manager, &current);
    wait(&manager, "content", &first);
    wait(&manager, "task exporter Node", &home);

    let new_node = Machine::start(&lan, Setup::Engine);
    new_node.join(&manager, "worker");
    manager.wait_output(states, "Ready Ready Ready Ready");
    let output = manager.sh("swarmctl service rebalance 2>&1");
    assert_contains(&output, "skipping shop_db: the data in its local volumes");
    wait(&manager, "task db ID", &current);

    // While the node is down, `db` waits for it, and `exporter` moves and says so.
    manager.sh("docker service update -d --no-resolve-image \
         --label-add swarmmanager.volume-affinity=require shop_db");
    let mut workers = workers.iter_mut();
    let worker = workers.find(|worker| worker.host.name == home).unwrap();
    worker.power_off();
    let left = format!("left the data of volume shop_data on node {home}");
    wait(&manager, "task exporter Error", &format!("\"{left}\""));
    let script = "docker service ps --no-trunc shop_db | grep -o 'waiting for volume [^(]*'";
    let waiting = format!("waiting for volume shop_data on node {home}");
    manager.wait_output(script, &waiting);
    let explanation = manager.sh("swarmctl task explain shop_db.1");
    assert_contains(&explanation, "3 without the data of volume shop_data");
    let script = "swarmctl doctor | grep -o 'task shop_exporter.1 left.*'";
    manager.wait_output(script, &format!("task shop_exporter.1 {left}"));
    let ip = worker.host.ip;
    worker.reboot_at(ip);
    wait_for_new_task(&manager, &current);
    wait(&manager, "content", &first);

    let count_left = "swarmctl volume ls | grep -c 'left behind' || true";
    assert_eq!(manager.sh(count_left), "1");
    manager.sh("swarmctl volume release shop_data");
    assert_eq!(manager.sh(count_left), "0");
    let output = manager.sh(&format!("swarmctl node drain {home} 2>&1"));
    assert_contains(&output, "shop_db.1 uses volume shop_data");
}
