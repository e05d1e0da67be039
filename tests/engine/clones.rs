//! A host whose disk was copied from a paired manager, as when a VM is cloned.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{TIMEOUT, assert_contains, engine_available, pair, wait_for};

const CONTAINERS: &str = "docker -H $ENGINE ps -q";
const DOCTOR: &str = "swarmctl doctor || true";

/// Copies the swarm state of a machine that is powered off to a new machine, whose Engine is
/// stopped.
fn clone_of(original: &mut Machine, lan: &Lan) -> Machine {
    let mut clone = Machine::prepare(lan, Setup::Pair);
    clone.engine.stop();
    clone.sh(&format!("busybox hostname {}", original.host.name));

    let directories = [
        (original.engine.swarm_dir(), clone.engine.swarm_dir()),
        (original.swarmd().state_dir(), clone.swarmd().state_dir()),
    ];
    for (from, to) in directories {
        clone.sh(&format!("cp -aT {} {}", from.display(), to.display()));
    }
    clone
}

#[test]
fn clone_of_a_manager_is_reported_and_never_gets_its_tasks() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let other = Machine::start(&lan, Setup::Pair);
    let mut original = Machine::start(&lan, Setup::Pair);
    other.sh("docker swarm init");
    original.join(&other, "manager");
    other.wait_output("docker node ls | grep -c 'Ready.*Reachable'", "1");

    original.power_off();
    let mut clone = clone_of(&mut original, &lan);
    original.boot_at(original.host.ip);
    other.wait_output("date | docker config create $(date +%s%N) - | wc -l", "1");
    other.create_service(
        "db",
        "--constraint node.hostname==host2 --mount src=data,dst=/data",
    );
    original.wait_output(&format!("{CONTAINERS} | wc -l"), "1");
    let container = original.sh(CONTAINERS);

    // The clone's manager refuses to start, and its Engine calls the other manager.
    clone.engine.restart();
    clone.start_pair();
    clone.swarmd().wait_line("already runs at 192.0.2.2");
    let findings = other.wait_contains(DOCTOR, "node_copied");
    assert_contains(&findings, "only 192.0.2.2 gets tasks");
    assert_contains(&findings, "turn off the host at 192.0.2.3");

    // The original's manager is away for longer than a failed start waits for its retry.
    original.swarmd().stop();
    clone.sh("sleep 15");
    pair::spawn(original.swarmd());
    wait_for("the cluster takes writes again", TIMEOUT, || {
        original.try_sh("docker node update --label-add back=yes host2")
    });

    assert_eq!(original.sh(CONTAINERS), container);
    assert_eq!(clone.sh("docker -H $ENGINE volume ls -q"), "");
}
