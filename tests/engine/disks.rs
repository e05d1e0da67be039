//! A pair that lacks Docker's directory or its own.
//!
//! `scripts/compat/missing-disk` has the same faults with real mounts, systemd and PostgreSQL.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available, pair};

const DOCTOR: &str = "swarmctl doctor || true";
const NODES: &str = "docker node ls -q";
const FILES: &str = "docker exec $(docker ps -q) ls /data";

/// Starts a server whose database has the file `rows`. Also returns the Engine's data root.
fn start_server(lan: &Lan, affinity: &str) -> (Machine, String) {
    let server = Machine::start(lan, Setup::Pair);
    server.sh("docker swarm init; docker node update --label-add disk=ssd host1");
    server.create_service(
        "db",
        &format!(
            "--network host --mount src=data,dst=/data --constraint node.labels.disk==ssd \
             --label swarmmanager.volume-affinity={affinity}"
        ),
    );
    server.wait_output("docker service ls --format {{.Replicas}}", "1/1");
    server.sh("docker exec $(docker ps -q) touch /data/rows");

    let root = server.sh("docker info -f {{.DockerRootDir}}");
    (server, root)
}

/// Restarts the Engine on a data root that has only the image, as if that could be pulled. The
/// former data root is then at `{root}.disk`.
fn lose_data_root(server: &mut Machine, root: &str) {
    server.sh(&format!("docker save -o {root}.tar $IMAGE"));
    server.engine.stop();
    server.sh(&format!("mv {root} {root}.disk"));
    server.engine.restart();
    server.sh(&format!("docker load -i {root}.tar"));
}

#[test]
fn engine_without_its_data_root_stays_down_until_that_is_back() {
    if !engine_available() {
        return;
    }
    let (mut server, root) = start_server(&Lan::new(), "prefer");
    let id = server.sh(NODES);

    // The manager serves, but the Engine does not join.
    lose_data_root(&mut server, &root);
    let remedy = format!("mount the disk of {root}");
    server.wait_contains("docker info 2>&1", &remedy);
    server.wait_output("docker node ls --format {{.Status}}", "Down");
    let findings = server.wait_contains(DOCTOR, &remedy);
    assert!(
        findings.starts_with("CRITICAL pairing_failed"),
        "{findings}"
    );
    assert!(!findings.contains("engine_down"), "{findings}");
    server.sh("echo x | docker config create meanwhile -");
    assert_eq!(server.sh("docker ps -aq; docker volume ls -q"), "");

    // With its data, the Engine is the same node.
    server.engine.stop();
    server.sh(&format!("rm -r {root}; mv {root}.disk {root}"));
    server.engine.restart();
    server.wait_output(FILES, "rows");
    assert_eq!(server.sh(NODES), id);
}

#[test]
fn wiped_data_root_starts_empty_once_that_is_accepted() {
    if !engine_available() {
        return;
    }
    let (mut server, root) = start_server(&Lan::new(), "require");
    lose_data_root(&mut server, &root);

    let findings = server.wait_contains(DOCTOR, "start empty");
    assert_contains(&findings, "pairing_failed");
    assert!(!findings.contains("SWMTKN"), "{findings}");
    let remedy = findings.lines().find(|line| line.contains("start empty"));
    let commands = Vec::from_iter(remedy.unwrap().split('`').skip(1).step_by(2));
    assert_eq!(commands.len(), 2, "{findings}");

    server.assert_fails(
        &commands.join("\n"),
        "replaced the old node, but lacks some of its data",
    );
    let accept = "swarmctl volume accept --allow-empty data";
    server.wait_contains(DOCTOR, accept);
    assert_eq!(server.sh("docker ps -aq"), "");

    server.sh(accept);
    server.wait_output(FILES, "");
    assert_eq!(
        server.sh("docker node ls --format {{.Status}}:{{.ManagerStatus}}"),
        "Ready:Leader"
    );
}

#[test]
fn engine_with_a_new_daemon_id_waits_and_then_keeps_its_volumes() {
    if !engine_available() {
        return;
    }
    let (mut server, root) = start_server(&Lan::new(), "require");

    // Engine 20.10 derives its daemon ID from the key in `/etc/docker`.
    server.engine.stop();
    server.sh(&format!(
        "rm -rf {root}/swarm {root}/engine-id /etc/docker/key.json"
    ));
    server.engine.restart();

    server.wait_contains("docker info 2>&1", "new daemon ID");
    server.wait_output("docker node ls --format {{.Status}}", "Down");
    let findings = server.wait_contains(DOCTOR, "new daemon ID");
    for untrue in ["mount the disk", "start empty", "engine_down", "SWMTKN"] {
        assert!(!findings.contains(untrue), "{findings}");
    }
    assert_eq!(server.sh("docker ps -q"), "");

    let command = findings.split('`').find(|it| it.contains("swarm join"));
    server.sh(command.expect(&findings));
    server.wait_output(FILES, "rows");
}

#[test]
fn empty_state_directory_is_named_before_any_other_remedy() {
    if !engine_available() {
        return;
    }
    let mut server = Machine::start(&Lan::new(), Setup::Pair);
    server.sh("docker swarm init");
    let id = server.sh(NODES);

    server.swarmd().kill();
    server.sh("mv $STATE $STATE.disk");
    pair::spawn(server.swarmd());
    let warning = server.sh("echo swarmd has no state in $STATE");
    assert_contains(&server.sh("docker info 2>&1"), &warning);
    server.assert_fails("docker service ls", &warning);
    server.assert_fails("docker swarm init", &warning);

    server.swarmd().kill();
    server.sh("rm -r $STATE; mv $STATE.disk $STATE");
    pair::spawn(server.swarmd());
    server.wait_output(NODES, &id);

    // After a leave, the empty directory is no surprise.
    let info = server.sh("docker swarm leave --force; docker info 2>&1");
    assert!(!info.contains(&warning), "{info}");
}

#[test]
fn manager_that_lost_its_state_joins_the_others_again() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let [first, second, mut third] = [(); 3].map(|()| Machine::start(&lan, Setup::Pair));
    first.sh("docker swarm init");
    second.join(&first, "manager");
    third.join(&first, "manager");
    first.wait_contains("swarmctl cluster status", "3 of 3 reachable");
    let id = third.sh("docker info -f {{.Swarm.NodeID}}");

    // A backup is the remedy only if no other manager is left.
    third.swarmd().kill();
    third.sh("rm -r $STATE");
    pair::spawn(third.swarmd());
    assert_contains(
        &third.sh("docker info 2>&1"),
        "If other managers still run, join them again with `docker swarm join`, and then demote",
    );

    // The lost manager still counts after the join, until doctor's remedy has run.
    third.join(&first, "manager");
    let demote = "swarmctl node demote host3-swarmd";
    first.wait_contains("swarmctl cluster status", "3 of 4 reachable");
    first.wait_contains(DOCTOR, demote);
    first.sh(demote);

    first.wait_contains("swarmctl cluster status", "3 of 3 reachable");
    assert_eq!(third.sh("docker info -f {{.Swarm.NodeID}}"), id);
}
