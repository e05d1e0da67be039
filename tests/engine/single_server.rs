//! The troubles of a swarm that is one rented machine.

use crate::harness::engine_available;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::mounts::SmallDisk;

const ROOT: u32 = 0;
const NOBODY: u32 = 65534;

#[track_caller]
fn wait_containers(machine: &Machine, services: &str) {
    let list = "docker ps --format {{.Names}} | cut -d . -f 1 | sort | xargs";
    machine.wait_output(list, services);
}

fn wait_doctor(machine: &Machine, text: &str) {
    machine.wait_output(&format!("swarmctl doctor | grep -c '{text}'"), "1");
}

#[test]
fn containers_are_restarted_and_stopped_on_a_nearly_full_disk() {
    const CRASH: &str = "docker kill $(docker ps -qf name=^db)";
    const ALL: &str = "agent db old web web";
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut machine = Machine::prepare(&lan, Setup::Pair);
    let Some(disk) = SmallDisk::mount_ext4(&machine.swarmd().state_dir(), "4G") else {
        return;
    };
    machine.start_pair();
    machine.sh("docker swarm init");

    // A database fills the disk, which leaves the 200 MB that are reserved for root.
    disk.fill_as(NOBODY);
    wait_doctor(&machine, "low_disk");
    machine.create_service("db", "--mount src=data,dst=/data");
    machine.create_service("web", "--replicas 2");
    machine.create_service("old", "");
    machine.create_service("agent", "--mode global -l com.docker.stack.namespace=tools");
    wait_containers(&machine, ALL);

    // Below the reserve, only new objects are refused.
    disk.fill_as(ROOT);
    disk.free(60 << 20);
    wait_doctor(&machine, "new objects need");
    machine.assert_fails("echo x | docker secret create new -", "free some space");
    machine.sh(CRASH);
    wait_containers(&machine, ALL);
    machine.reboot_at(machine.host.ip);
    wait_containers(&machine, ALL);
    machine.sh("docker service update -d --env-add RELEASE=2 old");
    machine.wait_output(
        "docker exec $(docker ps -qf name=^old) sh -c 'echo $RELEASE'",
        "2",
    );

    // Below the floor, a task that waits for its restart does not keep others from stopping.
    disk.fill_as(ROOT);
    disk.free(6 << 20);
    wait_doctor(&machine, "no task is created");
    machine.sh(CRASH);
    machine.wait_output("docker service ls -f name=db --format {{.Replicas}}", "0/1");
    machine.assert_fails("docker service scale -d web=3", "free some space");
    machine.sh("docker service scale -d web=1; docker service rm old; swarmctl stack stop tools");
    wait_containers(&machine, "web");

    disk.remove_filler();
    wait_containers(&machine, "db web");
}
