//! Cluster volumes on real Engines, with a driver that refuses every call that is out of order.

use std::time::Duration;

use crate::harness::csi::{Call, Driver, FAILURE, Fault};
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::plugin::Plugin;
use crate::harness::{
    TIMEOUT, assert_contains, loop_device_available, newest_engine_available, pair, recipe,
    wait_for,
};

const CREATE_VOLUME: &str = "docker volume create -d disk:latest --type mount";
/// Creates the service `db`. Each of its tasks adds its hostname to the volume's file `starts`.
const CREATE_DB: &str = "docker service create -d --no-resolve-image --name db --network host \
    --stop-grace-period 0s --restart-delay 0s --mount type=cluster,src=data,dst=/data \
    --env NODE={{.Node.Hostname}} $IMAGE sh -c 'echo $NODE >>/data/starts; exec sleep 1d'";
const CONTAINER: &str = "docker ps -q -f name=^db";

/// Machines that have the driver. The fields are dropped in this order, so that the Engines
/// stop before their plugins.
struct Site {
    machines: Vec<Machine>,
    _plugins: Vec<Plugin>,
    driver: Driver,
}

impl Site {
    fn start(setups: &[Setup]) -> Site {
        Site::with_driver(setups, Driver::new(Duration::ZERO))
    }

    fn with_driver(setups: &[Setup], driver: Driver) -> Site {
        let lan = Lan::new();
        let machines = Vec::from_iter(setups.iter().map(|&setup| Machine::start(&lan, setup)));
        Site {
            _plugins: machines.iter().map(|each| driver.install(each)).collect(),
            machines,
            driver,
        }
    }

    /// Creates a cluster on `host1`, which the others join with this role.
    fn form_cluster(&self, role: &str) {
        let first = self.host(1);
        first.sh("docker swarm init --advertise-addr 192.0.2.1");
        for machine in &self.machines[1..] {
            machine.join(first, role);
        }
        first.wait_output(
            "docker node ls --format {{.Status}} | grep -c Ready",
            &self.machines.len().to_string(),
        );
    }

    fn host(&self, number: usize) -> &Machine {
        &self.machines[number - 1]
    }

    /// Makes one node the only one that accepts new tasks.
    fn accept_tasks_on(&self, number: usize) {
        let script = format!(
            "for node in $(docker node ls -q); do docker node update --availability pause $node; done
             docker node update --availability active host{number}"
        );
        self.host(1).sh(&script);
    }

    /// Waits until the volume `data` records starts of `db` on exactly these hosts.
    #[track_caller]
    fn wait_starts(&self, hosts: &str) {
        // An Engine that is promoted or has lost its manager can take long to report.
        wait_for(&format!("db has started on {hosts}"), 2 * TIMEOUT, || {
            let starts = self.driver.read("data", "starts");
            (starts == hosts).then_some(()).ok_or(starts)
        });
    }

    #[track_caller]
    fn wait_task_error(&self, service: &str, text: &str) {
        let errors = format!("docker service ps --no-trunc --format {{{{.Error}}}} {service}");
        wait_for(&format!("{service} shows {text:?}"), TIMEOUT, || {
            let errors = self.host(1).try_sh(&errors)?;
            errors.contains(text).then_some(()).ok_or(errors)
        });
    }

    /// Removes the service `db` and its volume, and checks that no disk is left.
    fn remove_db(&self) {
        let manager = self.host(1);
        manager.sh("docker service rm db");
        manager.wait_output("docker volume rm data", "data");
        manager.wait_output("docker volume ls -q", "");
        assert_eq!(self.driver.disk_ids(), [""; 0]);
    }
}

fn mount(node: &str) -> String {
    format!("Attach {node}, Stage {node}, Publish {node}")
}

fn unmount(node: &str) -> String {
    format!("Unpublish {node}, Unstage {node}, Detach {node}")
}

#[test]
fn file_follows_its_task_through_a_drain_a_leader_kill_and_a_dead_node() {
    if !newest_engine_available() {
        return;
    }
    let mut site = Site::start(&[Setup::Pair; 3]);
    site.form_cluster("manager");
    let voters = "swarmctl cluster status | grep -o '. of . reachable'";
    site.host(1).wait_output(voters, "3 of 3 reachable");
    site.accept_tasks_on(1);
    site.host(1).sh(&format!(
        "echo hunter2 | docker secret create api-key -
         {CREATE_VOLUME} --secret key=api-key data
         {CREATE_DB}"
    ));
    site.wait_starts("host1");
    let calls = site.driver.take_calls();
    assert_eq!(calls, format!("Create, {}", mount("host1")));

    site.accept_tasks_on(2);
    site.host(1).sh("swarmctl node drain host1");
    site.wait_starts("host1 host2");
    let calls = site.driver.take_calls();
    assert_eq!(calls, [unmount("host1"), mount("host2")].join(", "));

    // The attach takes effect, but the leader that asked for it never learns that.
    site.driver.inject(Call::Attach, Fault::Hang);
    site.accept_tasks_on(3);
    site.host(1).sh("swarmctl node drain host2");
    site.driver.wait_for_call(Call::Attach);
    let leader = site
        .host(1)
        .sh("docker node ls --format '{{.Hostname}} {{.ManagerStatus}}' | sed -n 's/ Leader//p'");
    let mut machines = site.machines.iter_mut();
    let leader = machines.find(|each| each.host.name == leader).unwrap();
    leader.swarmd().kill();
    site.driver.heal();
    pair::spawn(leader.swarmd());
    site.wait_starts("host1 host2 host3");
    let calls = site.driver.take_calls();
    assert_eq!(calls, [unmount("host2"), mount("host3")].join(", "));

    site.host(1).wait_output(voters, "3 of 3 reachable");
    site.accept_tasks_on(1);
    site.machines[2].power_off();
    let manager = site.host(1);
    manager.wait_output("docker node ls | grep -c Down", "1");
    let finding = "swarmctl doctor | grep -A2 volume_unavailable";
    manager.wait_output(&format!("{finding} | grep -c 'node rm'"), "1");
    assert_eq!(site.driver.take_calls(), "");
    site.driver.abandon("host3");
    manager.sh("swarmctl node demote --wait host3; docker node rm host3");
    site.wait_starts("host1 host2 host3 host1");
    let calls = site.driver.take_calls();
    assert_eq!(calls, format!("Detach host3, {}", mount("host1")));

    site.remove_db();
    let calls = site.driver.take_calls();
    assert_eq!(calls, format!("{}, Delete", unmount("host1")));
}

#[test]
fn synced_writes_survive_a_move_and_a_return_with_a_driver_that_does_not_attach() {
    if !newest_engine_available() || !loop_device_available() {
        return;
    }
    let site = Site::with_driver(&[Setup::Pair, Setup::Engine], Driver::staging_only());
    site.form_cluster("worker");
    site.accept_tasks_on(1);
    site.host(1)
        .sh(&format!("{CREATE_VOLUME} data; {CREATE_DB}"));
    let sync_and_read =
        format!("docker exec $({CONTAINER}) sh -ec 'cat /data/starts; busybox sync -f /data'");
    site.host(1).wait_output(&sync_and_read, "host1");
    site.host(1).assert_fails(
        &format!("docker restart $({CONTAINER})"),
        "update --force db",
    );
    site.driver.take_calls();

    for (from, to, starts) in [(1, 2, "host1\nhost2"), (2, 1, "host1\nhost2\nhost1")] {
        site.accept_tasks_on(to);
        site.host(1).sh(&format!(
            "docker node update --availability drain host{from}"
        ));
        site.host(to).wait_output(&sync_and_read, starts);
    }
    assert_eq!(
        site.driver.take_calls(),
        "Unpublish host1, Unstage host1, Stage host2, Publish host2, \
         Unpublish host2, Unstage host2, Stage host1, Publish host1"
    );
    site.remove_db();
}

mod slow {
    use super::*;
    use crate::migration::{BACKUPS, create_docker_swarm, migrate_managers, swarmctl_migrate};

    #[test]
    #[ignore = "slow: make test-slow"]
    fn volume_stays_through_an_update_and_a_reboot_and_leaves_a_released_node() {
        if !newest_engine_available() {
            return;
        }
        let mut site = Site::start(&[Setup::Pair, Setup::Engine]);
        site.form_cluster("worker");
        site.accept_tasks_on(2);
        // The driver is named without its tag.
        site.host(1).sh(&format!(
            "docker volume create -d disk --type mount data; {CREATE_DB}"
        ));
        site.wait_starts("host2");
        site.driver.take_calls();

        site.host(1)
            .sh("docker service update -d --no-resolve-image --force db");
        site.wait_starts("host2 host2");
        assert!(!site.driver.take_calls().contains("Detach"));
        let ip = site.host(2).host.ip;
        site.machines[1].reboot_at(ip);
        site.wait_starts("host2 host2 host2");
        site.driver.take_calls();

        site.accept_tasks_on(1);
        site.host(2).host.unplug();
        let manager = site.host(1);
        manager.wait_output("docker node ls | grep -c Down", "1");
        site.wait_task_error("db", "data");
        assert_eq!(site.driver.take_calls(), "");
        site.driver.abandon("host2");
        manager.sh("swarmctl volume release --node host2 data");
        site.wait_starts("host2 host2 host2 host1");
        let calls = site.driver.take_calls();
        assert_eq!(calls, format!("Detach host2, {}", mount("host1")));

        site.host(2).host.plug_in();
        site.host(2).wait_output(CONTAINER, "");
        site.remove_db();
        site.driver.take_calls();
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn failing_drivers_affect_only_their_volumes_and_show_in_service_ps() {
        if !newest_engine_available() {
            return;
        }
        let site = Site::start(&[Setup::Pair]);
        site.form_cluster("worker");
        let manager = site.host(1);
        manager.sh("docker volume create -d mistyped --type mount other");
        manager.create_service("other", "--mount type=cluster,src=other,dst=/data");
        site.wait_task_error("other", "mistyped");

        site.driver.inject(Call::Attach, Fault::Fail);
        manager.sh(&format!("{CREATE_VOLUME} data; {CREATE_DB}"));
        site.wait_task_error("db", FAILURE);
        assert_contains(&manager.sh("swarmctl service explain db || true"), FAILURE);
        site.driver.heal();
        site.wait_starts("host1");
        manager.assert_fails("docker volume rm data", "in use");

        manager.sh("docker service rm other");
        manager.wait_output("docker volume rm other", "other");
        site.remove_db();
        site.driver.take_calls();
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn commands_of_the_guide_work() {
        if !newest_engine_available() {
            return;
        }
        let site = Site::start(&[Setup::Pair]);
        site.form_cluster("worker");
        for (_, commands) in recipe::recipes(include_str!("../../docs/volumes.md")) {
            let commands = commands.replace("postgres:17", "$IMAGE sleep 1d");
            site.host(1).sh(&commands);
        }
        assert_eq!(site.driver.attachment_count(), 1);
        site.driver.take_calls();
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn migration_and_revert_carry_a_volume_that_is_in_use() {
        if !newest_engine_available() {
            return;
        }
        let mut site = Site::start(&[Setup::Pair, Setup::Engine]);
        create_docker_swarm(&site.machines[..1], site.host(2));
        site.host(1).sh(&format!(
            "export DOCKER_HOST=$ENGINE
             docker node update --availability pause host1
             {CREATE_VOLUME} data
             {CREATE_DB}"
        ));
        site.wait_starts("host2");
        site.driver.take_calls();

        migrate_managers(&mut site.machines[..1]);
        let manager = site.host(1);
        assert_contains(&manager.sh("swarmctl volume ls"), "host2");
        site.accept_tasks_on(1);
        manager.sh("swarmctl node drain host2");
        site.wait_starts("host2 host1");
        let calls = site.driver.take_calls();
        // Docker's manager may have left the disk staged on the new node.
        let moved = [unmount("host2"), unmount("host1"), mount("host1")].join(", ");
        assert!(calls.ends_with(&moved), "{calls}");

        let container = manager.sh(CONTAINER);
        let output = swarmctl_migrate(manager, &format!("revert {BACKUPS}")).unwrap();
        assert_contains(&output, "skip attaching volumes: data");
        let on_engine = |script: &str| format!("export DOCKER_HOST=$ENGINE; {script}");
        manager.wait_output(
            &on_engine("docker volume ls --cluster | grep -o 'in use.*'"),
            "in use (1 node)",
        );
        assert_eq!(manager.sh(CONTAINER), container);
        assert_eq!(site.driver.attachment_count(), 1);

        // Docker's manager can release the volume. A new task is not tested, because that manager
        // loses a volume that is claimed during its release, and may skip attaching it afterwards.
        manager.sh(&on_engine("docker service scale -d db=0"));
        manager.wait_output(
            &on_engine("docker volume ls --cluster | grep -o created"),
            "created",
        );
        let calls = site.driver.take_calls();
        assert!(calls.contains("Unpublish host1"), "{calls}");
    }
}
