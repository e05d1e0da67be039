//! The maintenance guide's steps, on a host with a web server that needs its database.

use std::time::{Duration, SystemTime};

use crate::harness::engine::IMAGE;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::registry::Registry;
use crate::harness::{assert_contains, engine_available};

const REPLICAS: &str = "docker service ls --format {{.Replicas}} | xargs";

/// A manager that runs both services, and an empty worker that lacks the web server's image.
struct Site {
    manager: Machine,
    worker: Machine,
    _registry: Registry,
}

impl Site {
    fn start(lan: &Lan, setup: Setup) -> Site {
        let registry = Registry::start(lan, /* pull_seconds */ 3);
        let manager = registry.start_client(lan, setup);
        let worker = registry.start_client(lan, Setup::Engine);
        let image = registry.publish(&manager, IMAGE, "1");
        let create = "docker service create -d --no-resolve-image --network host \
                      --stop-grace-period 0s";
        let ip = manager.host.ip;
        // Docker needs the constraint to keep the database with its data.
        manager.sh(&format!(
            "docker swarm init --advertise-addr eth0
             {create} --name db --mount src=data,dst=/data --constraint node.role==manager \
                 {IMAGE} sh -c 'echo up >/data/index.html; exec httpd -f -p 5432 -h /data'
             {create} --name web --health-cmd 'wget -qO- http://{ip}:5432' --health-interval 1s \
                 --health-retries 300 {image} sleep 100000"
        ));
        manager.wait_output(REPLICAS, "1/1 1/1");
        worker.join(&manager, "worker");
        manager.wait_output("docker node ls | grep -c Ready", "2");
        Site {
            manager,
            worker,
            _registry: registry,
        }
    }

    /// Activates the manager, and waits until both services are healthy.
    fn activate(&self) {
        let name = &self.manager.host.name;
        // After a reboot, the update can race with the node's registration.
        let activate = format!("docker node update --availability active {name}");
        self.manager.wait_output(&activate, name);
        self.manager.wait_output(REPLICAS, "1/1 1/1");
    }
}

/// Returns a time in the life of a service's only container on a machine.
fn time_of(machine: &Machine, service: &str, field: &str) -> SystemTime {
    let text = machine.sh(&format!(
        "docker inspect -f '{{{{{field}}}}}' $(docker ps -aq -f name=^{service})"
    ));
    humantime::parse_rfc3339(text.trim()).unwrap()
}

#[test]
fn database_stops_last_and_the_drain_awaits_no_health_check() {
    if !engine_available() || !Registry::available() {
        return;
    }
    let lan = Lan::new();
    let mut site = Site::start(&lan, Setup::Pair);
    let output = site
        .manager
        .sh("swarmctl node drain --wait --yes self 2>&1");
    assert_contains(&output, "db.1 is not running: waits for volume data");
    assert!(!output.contains("Warning"), "{output}");
    assert_eq!(site.manager.sh("docker ps -q"), "");
    let prepared = time_of(&site.worker, "web", ".Created");
    assert!(prepared < time_of(&site.manager, "db", ".State.FinishedAt"));

    site.manager
        .wait_output("swarmctl doctor | grep -q 'node activate'", "");
    let advice = site.manager.sh("swarmctl doctor || true");
    assert!(!advice.contains("volume release"), "{advice}");
    site.manager.swarmd().assert_no_warning();

    site.manager.reboot_at(site.manager.host.ip);
    site.manager
        .wait_output("docker node ls | grep -c Ready", "2");
    site.activate();
    site.manager.swarmd().assert_no_warning();
}

mod bench {
    use super::*;

    /// Returns the time for which the site is down if the patch takes ten seconds.
    fn outage(lan: &Lan, setup: Setup, drain: &str) -> Duration {
        let site = Site::start(lan, setup);
        site.manager
            .sh(&format!("{drain} {}", site.manager.host.name));
        site.manager.wait_output("docker ps -q", "");
        site.manager.sh("sleep 10");
        let [db, web] = ["db", "web"].map(|name| time_of(&site.manager, name, ".State.FinishedAt"));
        site.activate();
        db.min(web).elapsed().unwrap()
    }

    #[test]
    #[ignore = "a benchmark: make bench-compare"]
    fn outage_of_a_patched_host() {
        if !engine_available() || !Registry::available() {
            return;
        }
        let lan = Lan::new();
        let docker = outage(
            &lan,
            Setup::Engine,
            "docker node update --availability drain",
        );
        let ours = outage(&lan, Setup::Pair, "swarmctl node drain --wait --yes");
        println!("down for {docker:.1?} with Docker, and for {ours:.1?} with swarmd");
        assert!(ours <= docker + Duration::from_secs(3));
    }
}
