//! A manager's host is lost, and a new one takes its place by restoring a backup.
//!
//! `scripts/compat/lost-server` does so with the package and PostgreSQL.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available, pair};
use crate::restore::{BACK_UP, restore};

const NODE_ID: &str = "docker info -f {{.Swarm.NodeID}}";
const DATA_ROOT: &str = "docker info -f {{.DockerRootDir}}";
const CONTAINERS: &str = "docker ps -q | wc -l";

/// A swarm's only server is replaced from a backup and a copy of its volumes. The new server has
/// another hostname and address but is the same node, so no service needs to be changed. It starts
/// no service until the old server is off, and then admits workers at its own address.
#[test]
fn new_server_at_another_address_runs_every_service() {
    if !engine_available() {
        return;
    }

    // The old server is host1 at 192.0.2.1. Its five services are three databases with different
    // constraints, one that is pinned to the node's ID, and one on an overlay network.
    let lan = Lan::new();
    let mut old = Machine::start(&lan, Setup::Pair);
    old.sh("docker swarm init --advertise-addr 192.0.2.1 --listen-addr 192.0.2.1");
    let id = old.sh(NODE_ID);
    old.sh("docker node update --label-add disk=ssd host1; docker network create -d overlay net");
    old.create_service("db1", "--mount src=db1,dst=/data");
    old.create_service(
        "db2",
        "--mount src=db2,dst=/data --constraint node.labels.disk==ssd",
    );
    old.create_service(
        "db3",
        "--mount src=db3,dst=/data --constraint node.role==manager",
    );
    old.create_service("pinned", &format!("--constraint node.id=={id}"));
    old.create_service("web", "--network net --endpoint-mode dnsrr");
    old.wait_output("docker service ls | grep -c 1/1", "5");

    // Each database writes a file. `BACK_UP` takes a backup and prints its path.
    old.sh(
        "for db in db1 db2 db3; do docker exec $(docker ps -qf volume=$db) touch /data/$db; done",
    );
    let backup = old.sh(BACK_UP);

    // The new server is host2 at 192.0.2.2. Copy the volumes there and restore the backup.
    // `recover` recovers the manager, but fails to resume the paused cluster while the old server
    // runs, so no container starts.
    let mut new = Machine::start(&lan, Setup::Pair);
    let old_root = old.sh(DATA_ROOT);
    new.sh(&format!(
        "cp -a {old_root}/volumes/db? $({DATA_ROOT})/volumes"
    ));
    restore(&mut new, &backup);
    new.assert_fails(
        "swarmctl cluster recover --yes",
        "cannot resume: the old host still runs at 192.0.2.1",
    );
    assert_eq!(new.sh(CONTAINERS), "0");

    // Turn the old server off, and wait until the new one has noticed. It then resumes, with a
    // reminder that the old host must stay off, and reports that each of the three databases will
    // start on its data on host2.
    old.power_off();
    let report = "swarmctl cluster resume --dry-run";
    new.wait_output(&format!("{report} | grep 'still runs' | wc -l"), "0");
    let output = new.sh("swarmctl cluster resume --yes");
    assert_contains(&output, "The old host must be off");
    assert_eq!(output.matches("data on node host2").count(), 3, "{output}");

    // All five services run, and each database has its file, or else `ls` would fail the script.
    new.wait_output(CONTAINERS, "5");
    new.sh("for db in db1 db2 db3; do docker exec $(docker ps -qf volume=$db) ls /data/$db; done");

    // It is the same node under a new hostname, and no volume is recorded on the old host.
    let volumes = new.sh("swarmctl volume ls --format json");
    assert!(!volumes.contains("host1"), "{volumes}");
    let nodes = new.sh("docker node ls --format '{{.ID}} {{.Hostname}} {{.Availability}}'");
    assert_eq!(nodes, format!("{id} host2 Active"));

    // A worker joins at the new address, and reaches a restored service through the overlay.
    // `wait_output` repeats the silenced ping until it succeeds.
    let worker = Machine::start(&lan, Setup::Engine);
    assert_contains(&new.sh("docker swarm join-token worker"), "192.0.2.2:2377");
    worker.join(&new, "worker");
    new.create_service(
        "client",
        "--network net --endpoint-mode dnsrr --constraint node.role==worker",
    );
    worker.wait_output(
        "docker exec $(docker ps -q) ping -c 1 -W 1 web >/dev/null",
        "",
    );
}

#[test]
fn restore_without_the_root_ca_passphrase_names_a_remedy_that_works() {
    if !engine_available() {
        return;
    }
    let set_passphrase = |machine: &mut Machine| {
        let swarmd = machine.swarmd();
        swarmd.stop();
        swarmd
            .env
            .push(("SWARM_ROOT_CA_PASSPHRASE".into(), "secret".into()));
        pair::spawn(swarmd);
    };
    let lan = Lan::new();
    let mut old = Machine::start(&lan, Setup::Pair);
    set_passphrase(&mut old);
    old.sh("docker swarm init");
    let id = old.sh(NODE_ID);
    old.create_service("web", "");
    old.wait_output("docker service ls --format {{.Replicas}}", "1/1");
    let backup = old.sh(BACK_UP);
    old.power_off();

    let mut new = Machine::start(&lan, Setup::Pair);
    restore(&mut new, &backup);
    new.assert_fails(
        "swarmctl cluster recover --yes",
        "lacks the passphrase (KEK)",
    );

    set_passphrase(&mut new);
    new.wait_output("docker -H $ENGINE info -f {{.Swarm.NodeID}}", &id);
    new.sh("swarmctl cluster resume --yes");
    new.wait_output(CONTAINERS, "1");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn engine_of_the_old_host_is_refused_and_reported() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [mut old, mut peer] = [1, 2].map(|_| Machine::start(&lan, Setup::Pair));
        old.sh("docker swarm init");
        peer.join(&old, "manager");
        let id = old.sh(NODE_ID);
        old.create_service("web", &format!("--constraint node.id=={id}"));
        old.wait_output("docker service ls --format {{.Replicas}}", "1/1");
        old.wait_output("docker -H $ENGINE info | grep -c 192.0.2.2:2377", "1");
        let container = old.sh("docker ps -q");
        let backup = old.sh(BACK_UP);
        old.swarmd().kill();
        peer.power_off();

        // The old Engine knows this address, and keeps calling it.
        let mut new = Machine::start(&lan, Setup::Pair);
        new.reboot_at(peer.host.ip);
        restore(&mut new, &backup);
        new.sh("docker swarm init --force-new-cluster; swarmctl node rm --force host2");
        assert_eq!(new.sh(NODE_ID), id);
        let finding = "swarmctl doctor | grep -c 'CRITICAL old_host_running.*192.0.2.1'";
        new.wait_output(finding, "1");
        new.assert_fails("swarmctl cluster resume --yes", "cannot resume");

        assert_contains(&new.sh("echo y | swarmctl cluster resume"), "WARNING");
        new.create_service("later", "");
        new.wait_output(CONTAINERS, "2");
        assert_eq!(old.sh("docker ps -q"), container);
        new.wait_output(finding, "1");
    }
}
