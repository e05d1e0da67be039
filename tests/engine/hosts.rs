//! Ordinary days of a manager host: restarts, reboots and new addresses.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available, pair};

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
    // This stream had no swarm events, so it ends for the client to reconnect.
    assert!(events.wait().unwrap().success());
    machine.wait_output("docker node ls --format {{.Hostname}}", "host1");
    machine.sh("docker exec plain touch /end");
    assert_eq!(dump.collect::<Vec<_>>(), ["last"]);
    assert_eq!(exec.wait().unwrap().code(), Some(7));
}
