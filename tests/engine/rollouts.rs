//! Slow, failing and blocked rollouts on a real Docker Engine. Monitor and grace periods are set
//! to an hour where they must not expire during the test.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::registry::Registry;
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

#[test]
fn stack_deploys_work_as_scripts_expect() {
    if !engine_available() || !Registry::available() {
        return;
    }
    let lan = Lan::new();
    let registry = Registry::start(&lan, /* pull_seconds */ 10);
    let machine = registry.start_client(&lan, Setup::Pair);
    machine.sh("docker swarm init");
    migration_runs_in_the_new_release(&machine, &registry);
    start_first_services_take_turns(&machine);
    ineffective_settings_are_reported(&machine);
}

/// Deploys the stack `shop` with these services, in YAML's flow style. Returns all output.
fn deploy(machine: &Machine, services: &str) -> String {
    machine.sh(&format!(
        "echo '{{version: \"3.8\", services: {{{services}}}}}' |
         docker stack deploy --prune --resolve-image never -c - shop 2>&1"
    ))
}

fn migration_runs_in_the_new_release(machine: &Machine, registry: &Registry) {
    // As process 1, `sleep` ignores SIGTERM, so the old task also runs for a while after the pull.
    let app = |image: &str| {
        format!(r#"app: {{image: "{image}", command: sleep 100000, stop_grace_period: 2s}}"#)
    };
    deploy(machine, &app(IMAGE));
    machine.wait_output(REPLICAS, "1/1");
    deploy(machine, &app(&registry.publish(machine, IMAGE, "2")));
    // This is the operator's script. Only the new image has the file.
    machine.sh(&format!(
        "sleep 5
         until test $({REPLICAS}) = 1/1; do sleep 0.2; done
         docker exec $(docker ps -q -f name=shop_app) test -e /layer"
    ));

    // A successor that cannot be prepared shows the two counts, and the effect of the label.
    machine.sh("docker service update -d --constraint-add node.id==none shop_app");
    machine.wait_output(REPLICAS, "0/1");
    assert_contains(&machine.sh("swarmctl service ls"), "1/1");
    machine.sh("docker service update -d --label-add swarmmanager.pull-first=false shop_app");
    machine.wait_output("docker ps -q", "");
}

fn start_first_services_take_turns(machine: &Machine) {
    const STATUSES: &str =
        "docker service inspect -f {{.UpdateStatus.Message}} $(docker service ls -q)";
    let memory: u64 = machine.sh("docker info -f {{.MemTotal}}").parse().unwrap();
    let reservation = memory / 4;
    // A task of revision 2 becomes healthy once the file `go` appears in it.
    let stack = |release: u32| {
        let settings = format!(
            r#"image: "{IMAGE}", command: sleep 100000, stop_signal: KILL,
               healthcheck: {{test: test {release} = 1 -o -e /go, interval: 1s, start_period: 1h}},
               deploy: {{update_config: {{order: start-first, monitor: 4s}},
                         resources: {{reservations: {{memory: "{reservation}"}}}}}}"#
        );
        format!("a: {{{settings}}}, b: {{{settings}}}, c: {{{settings}}}")
    };
    deploy(machine, &stack(1));
    machine.wait_output(REPLICAS, "1/1\n1/1\n1/1");
    deploy(machine, &stack(2));
    machine.wait_output(&format!("{STATUSES} | grep -c 'taking turns.* shop_'"), "2");
    assert_eq!(machine.sh(REPLICAS), "1/1\n1/1\n1/1");

    // The status of an update that had stopped a task first would say so.
    let release = "docker ps -q -f health=starting | xargs -I ID docker exec ID touch /go";
    for count in 1..=3 {
        let completed = format!("$({STATUSES} | grep -cx 'update completed')");
        machine.wait_output(&format!("{release}; test {completed} -ge {count}"), "");
    }
}

fn ineffective_settings_are_reported(machine: &Machine) {
    let member = format!(
        r#"etcd1: {{image: "{IMAGE}", deploy: {{labels: [swarmmanager.max-unavailable=1],
                                               placement: {{constraints: [node.label.a==b]}}}}}}"#
    );
    // The CLI prints the warnings of a stack's service only when it updates that service.
    deploy(machine, &member);
    machine.wait_output(
        "swarmctl doctor | grep -c 'budget_ineffective.*shop_etcd1'",
        "1",
    );
    let output = deploy(machine, &member);
    assert_contains(
        &output,
        "max-unavailable of service shop_etcd1 has no effect",
    );
    assert_contains(&output, "did you mean node.labels.a?");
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
