//! Slow, failing and blocked rollouts on a real Docker Engine. Monitor and grace periods are set
//! to an hour where they must not expire during the test.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, engine_available, stdout, wait_for};

const REPLICAS: &str = "docker service ls --format {{.Replicas}}";
const SLEEP: &str = "exec sleep 100000";

/// A manager and one Engine worker.
struct Cluster {
    engine: Engine,
    manager: Swarmd,
    /// A file that containers see as `/host/ok`. Deleting it makes them exit or become unhealthy.
    ok_file: PathBuf,
}

impl Cluster {
    /// Runs `swarmctl` with the arguments in `line`.
    fn try_ctl(&self, line: &str) -> Result<String, String> {
        let words = shlex::split(line).unwrap();
        stdout(
            self.manager
                .ctl_output(&words.iter().map(String::as_str).collect::<Vec<_>>()),
        )
    }

    #[track_caller]
    fn ctl(&self, line: &str) {
        self.try_ctl(line).unwrap();
    }

    /// Repeats a command until it prints `expected`.
    fn wait_output(&self, line: &str, expected: &str) {
        wait_for(expected, TIMEOUT, || {
            let output = self.try_ctl(line)?;
            output.contains(expected).then_some(()).ok_or(output)
        });
    }

    fn create_and_wait(&self, name: &str, flags: &str, script: &str) {
        self.ctl(&format!(
            "service create -d --name {name} --update-monitor 1h --rollback-monitor 1h \
             --mount type=bind,src={},dst=/host {flags} {IMAGE} sh -c '{script}'",
            self.manager.dir.path().display()
        ));
        self.wait_output(
            &format!("service explain {name}"),
            "all 1 tasks are running",
        );
    }
}

#[test]
fn rollouts_are_safe_and_report_their_state() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let manager = Swarmd::start_on(&lan.add_host(), &[]);
    let cluster = Cluster {
        engine: Engine::start_on(&lan.add_host()),
        ok_file: manager.dir.path().join("ok"),
        manager,
    };
    cluster.engine.join(&cluster.manager);
    failed_rollback_pauses_and_shows_the_crash_loop(&cluster);
    start_first_stops_the_predecessor_that_holds_its_port(&cluster);
    unhealthy_container_that_exits_cleanly_is_explained(&cluster);
}

fn failed_rollback_pauses_and_shows_the_crash_loop(cluster: &Cluster) {
    fs::write(&cluster.ok_file, "x").unwrap();
    cluster.ctl(&format!("secret create old {}", cluster.ok_file.display()));
    let flags = "--secret old --stop-grace-period 0s --restart-delay 1s";
    cluster.create_and_wait(
        "api",
        flags,
        "while test -e /host/ok; do sleep 0.1; done; exit 3",
    );
    cluster.ctl("service update -d --secret-rm old --update-failure-action rollback api");
    cluster.wait_output("service explain api", "update in progress");

    fs::remove_file(&cluster.ok_file).unwrap();
    cluster.wait_output("service updates api", "rollback paused");
    for line in ["service ps api", "service explain api"] {
        cluster.wait_output(line, "times, last: task: non-zero exit (3)");
    }
    cluster.ctl("service rm api");
}

fn start_first_stops_the_predecessor_that_holds_its_port(cluster: &Cluster) {
    let flags = "--stop-grace-period 0s -p mode=host,target=80,published=8080";
    cluster.create_and_wait("port", flags, SLEEP);
    cluster.ctl("service update --force --update-order start-first --update-monitor 1ms port");
    cluster.wait_output("service explain port", "old tasks stopped first");
    cluster.ctl("service rm port");
}

fn unhealthy_container_that_exits_cleanly_is_explained(cluster: &Cluster) {
    fs::write(&cluster.ok_file, "x").unwrap();
    let flags =
        "--health-cmd 'ls /host/ok /ready' --health-interval 200ms --health-start-period 1h";
    cluster.create_and_wait(
        "sick",
        flags,
        r#"trap "exit 0" TERM; touch /ready; sleep 100000 & wait"#,
    );
    fs::remove_file(&cluster.ok_file).unwrap();
    // Either the Engine reports "unhealthy container", or the manager mentions the health check.
    cluster.wait_output("service explain sick", "health");
    cluster.ctl("service rm sick");
}

/// Updates a service whose container takes `stop_time` to stop.
fn check_stop_first(stop_time: Duration) {
    let machine = Machine::start(&Lan::new(), Setup::Pair);
    machine.sh("docker swarm init");
    // As process 1, `sleep` ignores SIGTERM.
    machine.create_service("db", "--stop-grace-period 1h");
    machine.wait_output(REPLICAS, "1/1");
    let old = machine.sh("docker ps -q");
    machine.sh("docker service update -d --no-resolve-image --stop-grace-period 0s db");
    machine.wait_output(
        "swarmctl service explain db | grep -q 'waiting for its predecessor'",
        "",
    );
    let deadline = Instant::now() + stop_time;
    while Instant::now() < deadline {
        assert_eq!(machine.sh("docker ps -q"), old);
        std::thread::sleep(Duration::from_millis(200));
    }
    machine.sh(&format!("docker kill {old}"));
    machine.wait_output(&format!("docker ps -q | grep -vc {old}"), "1");
}

#[test]
fn stop_first_waits_for_a_slow_container() {
    if engine_available() {
        check_stop_first(Duration::from_secs(1));
    }
}

#[test]
fn pending_task_is_explained_and_starts_after_the_fix() {
    if !engine_available() {
        return;
    }
    let machine = Machine::start(&Lan::new(), Setup::Pair);
    machine.sh("docker swarm init");
    machine.create_service("db", "--reserve-memory 1000T");
    machine.wait_output(
        "docker service ps --no-trunc db | grep -c 'insufficient resources'",
        "1",
    );
    let explanation = machine.sh("swarmctl task explain db.1");
    assert_contains(&explanation, "host1");
    assert_contains(&explanation, "lower the reservations");
    machine.sh("docker service update -d --no-resolve-image --reserve-memory 8M db");
    machine.wait_output(REPLICAS, "1/1");
}

mod slow {
    use super::*;

    /// SwarmKit would start the replacement after a minute.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn stop_first_waits_longer_than_a_minute() {
        if engine_available() {
            check_stop_first(Duration::from_secs(70));
        }
    }
}
