//! The time for which a service with one replica has no container during an update or a drain.

use std::time::SystemTime;

use crate::harness::engine::IMAGE;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::registry::Registry;
use crate::harness::{TIMEOUT, assert_contains, engine_available, wait_for};

const VOLUME: &str = "--mount src=data,dst=/data";
const PINNED_WITH_PORT: &str =
    "--constraint node.role==manager -p mode=host,target=80,published=8080";
const CONTAINERS: &str = "docker ps -aq -f name=^app | xargs -r docker inspect \
    -f '{{.Created}} {{.State.StartedAt}} {{.State.FinishedAt}}'";
const DOCKER_DRAIN: &str = "docker node update --availability drain";
const SWARMCTL_DRAIN: &str = "swarmctl node drain";
const STATUS: &str = "docker service inspect -f {{.UpdateStatus.Message}} app";

#[derive(Debug, Clone, Copy, PartialEq)]
struct Container {
    created: SystemTime,
    started: SystemTime,
    finished: Option<SystemTime>,
}

/// A manager and a worker, which run the service `app`.
struct Site {
    manager: Machine,
    worker: Machine,
    registry: Registry,
}

impl Site {
    fn start(setup: Setup, pull_seconds: u64) -> Site {
        let lan = Lan::new();
        let registry = Registry::start(&lan, pull_seconds);
        let manager = registry.start_client(&lan, setup);
        let worker = registry.start_client(&lan, Setup::Engine);
        manager.sh("docker swarm init --advertise-addr eth0 --task-history-limit 50");
        worker.join(&manager, "worker");
        manager.wait_output("docker node ls | grep -c Ready", "2");
        Site {
            manager,
            worker,
            registry,
        }
    }

    fn publish(&self, tag: &str) -> String {
        self.registry.publish(&self.manager, IMAGE, tag)
    }

    /// Returns the containers that have been started, oldest first.
    fn containers(&self) -> Result<Vec<Container>, String> {
        let texts = [
            self.manager.try_sh(CONTAINERS)?,
            self.worker.try_sh(CONTAINERS)?,
        ];
        let lines = texts.iter().flat_map(|text| text.lines());
        let mut containers = Vec::from_iter(lines.filter_map(|line| {
            // An event that has not happened has the year 1, which does not parse.
            let mut times = line.split(' ').map(|it| humantime::parse_rfc3339(it).ok());
            Some(Container {
                created: times.next()??,
                started: times.next()??,
                finished: times.next()?,
            })
        }));
        containers.sort_by_key(|container| container.started);
        Ok(containers)
    }

    /// Creates the service anew, and waits until it runs.
    fn create(&self, flags: &str, image: &str) {
        self.manager
            .sh("docker service ls -q | xargs -r docker service rm
             docker node ls -q | xargs -n1 docker node update --availability active");
        for machine in [&self.manager, &self.worker] {
            machine.wait_output(CONTAINERS, "");
        }
        self.manager.sh(&format!(
            "docker service create -d --no-resolve-image --name app --stop-grace-period 0s \
             {flags} {image} sleep 100000"
        ));
        self.manager
            .wait_output("docker service ls --format {{.Replicas}}", "1/1");
    }

    fn update(&self, flags: &str) {
        self.manager.sh(&format!(
            "docker service update -d --no-resolve-image {flags} app"
        ));
    }

    fn drain(&self, command: &str) {
        let node = "$(docker service ps -f desired-state=running --format {{.Node}} app)";
        self.manager.sh(&format!("{command} {node}"));
    }

    /// Waits until the service has had `count` containers and only the last one runs. Returns the
    /// end of the one before it, and the last one.
    fn wait_replaced(&self, count: usize) -> (SystemTime, Container) {
        wait_for("the container is replaced", TIMEOUT, || {
            let containers = self.containers()?;
            match containers[..] {
                [
                    ..,
                    Container {
                        finished: Some(end),
                        ..
                    },
                    new,
                ] if containers.len() == count => Ok((end, new)),
                _ => Err(self.manager.try_sh("docker service ps --no-trunc app")?),
            }
        })
    }

    /// Checks that the new container existed before the old one ended, and started only after that.
    #[track_caller]
    fn assert_prepared_first(&self, count: usize) {
        let (end, new) = self.wait_replaced(count);
        assert!(new.created < end && end < new.started, "{end:?} {new:?}");
        self.manager.wait_output(
            "docker service ps -f desired-state=running --format {{.CurrentState}} app | cut -d' ' -f1",
            "Running",
        );
    }
}

#[test]
fn old_container_runs_until_the_new_one_exists() {
    if !engine_available() || !Registry::available() {
        return;
    }
    let mut site = Site::start(Setup::Pair, /* pull_seconds */ 0);
    site.create("", IMAGE);
    site.update(&format!("--image {}", site.publish("1")));
    site.assert_prepared_first(2);
    site.drain(SWARMCTL_DRAIN);
    site.assert_prepared_first(3);
    docker_drain_waits_for_no_successor(&site);

    site.create(
        &format!("{VOLUME} {PINNED_WITH_PORT} --restart-delay 1h"),
        IMAGE,
    );
    site.update(&format!("--image {}", site.publish("2")));
    site.assert_prepared_first(2);

    let before = site.containers();
    let typo = site.registry.image("typo");
    let update = format!("docker service update --no-resolve-image --image {typo} app");
    let error = site.manager.unknown_tag_error();
    site.manager.assert_fails(&update, error);
    assert_contains(&site.manager.sh(STATUS), error);
    for command in ["docker service ps --no-trunc app", "swarmctl doctor"] {
        site.manager
            .wait_output(&format!("{command} | grep -q '{error}'"), "");
    }
    assert_eq!(site.containers(), before);

    let earlier = format!(
        "on an earlier revision: app.1 ({})",
        site.registry.image("2")
    );
    for command in [
        STATUS,
        "swarmctl service ls 2>&1",
        "swarmctl service explain app",
    ] {
        assert_contains(&site.manager.sh(command), &earlier);
    }
    site.manager
        .swarmd()
        .wait_logged(r#"name="app" state="paused""#);

    pruned_successor_is_replaced_at_once(&site);
    release_command_warns_of_its_tag_and_is_not_listed(&site);
    removed_secret_reaches_no_new_container(&site);
    forced_updates_spread_services(&site);
    node_that_is_drained_and_removed_is_empty(&site);
}

fn release_command_warns_of_its_tag_and_is_not_listed(site: &Site) {
    let update = "docker service update -d --label-add swarmmanager.release-command=true app 2>&1";
    assert_contains(&site.manager.sh(update), "cannot hold back image");
    site.manager.wait_output(
        "docker service ps --format {{.Node}} app.release | grep -c .",
        "1",
    );
    let tasks = site.manager.sh("docker node ps $(docker node ls -q)");
    assert!(
        tasks.contains("app.1") && !tasks.contains("app.release"),
        "{tasks}"
    );
}

fn removed_secret_reaches_no_new_container(site: &Site) {
    site.manager.sh("echo value | docker secret create leak -");
    site.create(
        "--secret leak --constraint node.role==manager --restart-delay 0s",
        IMAGE,
    );
    site.update("--secret-rm leak --constraint-add node.id==typo");
    site.manager
        .sh("docker secret rm leak; docker kill $(docker ps -q)");
    // A restart would be created in the transaction that gives up the killed task.
    site.manager.wait_output(
        "docker service ps -q -f desired-state=shutdown app | wc -l",
        "1",
    );
    let specs = site
        .manager
        .sh("docker inspect -f '{{json .Spec}}' $(docker service ps -q app)");
    assert_eq!(
        specs.lines().filter(|it| it.contains("leak")).count(),
        1,
        "{specs}"
    );
}

fn forced_updates_spread_services(site: &Site) {
    let set_worker = "docker node update $(docker node ls -q -f role=worker) --availability";
    site.manager.sh(&format!(
        "docker service rm app; {set_worker} pause
         for name in a b c d e f; do
             docker service create -d --no-resolve-image --name $name --stop-grace-period 0s \
                 {IMAGE} sleep 100000
         done"
    ));
    site.manager
        .wait_output("docker service ls | grep -c 1/1", "6");
    site.manager.sh(&format!(
        "{set_worker} active
         docker service ls -q | xargs -n1 docker service update -d --force"
    ));
    for machine in [&site.manager, &site.worker] {
        machine.wait_output("docker ps -q | wc -l", "3");
    }
}

fn node_that_is_drained_and_removed_is_empty(site: &Site) {
    site.create(
        "--mode global --update-order start-first --constraint node.role==worker",
        IMAGE,
    );
    site.manager.sh(&format!(
        "node=$(docker node ls -q -f role=worker); {DOCKER_DRAIN} $node; docker node rm -f $node"
    ));
    site.worker.wait_output("docker ps -q", "");
}

#[test]
fn successor_starts_although_the_drained_manager_is_turned_off() {
    if !engine_available() || !Registry::available() {
        return;
    }
    let mut site = Site::start(Setup::Pair, /* pull_seconds */ 12);
    let image = site.publish("1");
    site.manager.sh("docker network create -d overlay front");
    site.create("--network front --constraint node.role==manager", &image);
    site.update("--constraint-rm node.role==manager");
    site.drain(DOCKER_DRAIN);
    // The old task has stopped, and its successor is meant to run.
    site.manager.wait_output(
        "docker service ps --format {{.DesiredState}} app | sort | xargs",
        "Running Shutdown",
    );
    // This is the sleep of a maintenance script, which ends during the worker's pull.
    site.manager.sh("sleep 3");
    site.manager.power_off();
    site.worker.wait_output("docker ps -q | wc -l", "1");
}

fn docker_drain_waits_for_no_successor(site: &Site) {
    // Only the manager has this image, so no successor ever becomes ready.
    let image = site.registry.image("unpublished");
    site.manager.sh(&format!(
        "docker tag {IMAGE} {image}; swarmctl cluster update --drain-deadline 1h"
    ));
    site.create("--constraint node.role==manager", &image);
    site.update("--constraint-rm node.role==manager");
    site.drain(DOCKER_DRAIN);
    site.manager.wait_output("docker ps -q", "");
}

fn pruned_successor_is_replaced_at_once(site: &Site) {
    // As process 1, `sleep` ignores SIGTERM, so the successor stays prepared.
    let flags = "--constraint node.role==manager --restart-delay 1h --stop-grace-period 1h";
    site.create(flags, IMAGE);
    site.update("--stop-grace-period 0s");
    site.manager.wait_output(
        "docker service ps -q -f desired-state=shutdown app | wc -l",
        "1",
    );
    site.manager
        .sh("docker container prune -f; docker kill $(docker ps -q)");
    site.wait_replaced(2);
    site.manager.wait_output(STATUS, "update completed");
}

mod bench {
    use std::time::Duration;

    use super::*;

    /// The time for which a revision that cannot run is watched.
    const WATCH_TIME: Duration = Duration::from_secs(20);

    /// Returns the seconds between the end of the first container and the start of the second.
    fn outage(site: &Site) -> f64 {
        let containers = site.containers().unwrap();
        match (containers[0].finished, containers.get(1)) {
            (None, _) => 0.0,
            (Some(end), Some(new)) => {
                let gap = new.started.duration_since(end);
                gap.unwrap_or_default().as_secs_f64()
            }
            (Some(_), None) => f64::INFINITY,
        }
    }

    /// Prints a line for each case, from which `scripts/chart` draws the chart of outages.
    fn measure(manager: &str, setup: Setup, drain: &str) {
        if !engine_available() || !Registry::available() {
            return;
        }

        let site = Site::start(setup, /* pull_seconds */ 15);
        // The test runner has left its line open.
        println!();
        let report = |case: &str| println!("downtime\t{manager}\t{case}\t{:.3}", outage(&site));
        let base = site.publish("base");
        let image = |tag: &str| format!("--image {}", site.publish(tag));
        for machine in [&site.manager, &site.worker] {
            machine.sh(&format!("docker pull {base}"));
        }

        // Updates that succeed.
        for (case, flags, change) in [
            ("new variable", "", "--env-add A=1".to_owned()),
            ("new image", "", image("plain")),
            ("new image, local volume", VOLUME, image("volume")),
            (
                "new image, pinned, host-mode port",
                PINNED_WITH_PORT,
                image("port"),
            ),
        ] {
            site.create(flags, &base);
            site.update(&change);
            site.wait_replaced(2);
            report(case);
        }

        // Updates that cannot succeed.
        let typo = format!("--image {}", site.registry.image("typo"));
        for (case, flags, change) in [
            ("mistyped tag", "", typo.as_str()),
            (
                "mistyped tag, automatic rollback",
                "--update-failure-action rollback",
                typo.as_str(),
            ),
            (
                "constraint that no node meets",
                "",
                "--constraint-add node.hostname==typo",
            ),
        ] {
            site.create(flags, &base);
            site.update(change);
            std::thread::sleep(WATCH_TIME);
            report(case);
        }

        // Drains.
        for order in ["stop-first", "start-first"] {
            site.create(&format!("--update-order {order}"), &site.publish(order));
            site.drain(drain);
            site.wait_replaced(2);
            report(&format!("drain, {order}"));
        }
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn downtime_with_swarmd() {
        measure("swarmd", Setup::Pair, SWARMCTL_DRAIN);
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn downtime_with_engine_manager() {
        measure("Docker", Setup::Engine, DOCKER_DRAIN);
    }
}
