//! PostgreSQL on three pairs, without a label or constraint, while a client writes to it and a
//! scheduled job dumps it.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::postgres::{self, Client, Writer};
use crate::harness::registry::Registry;
use crate::harness::{TIMEOUT, assert_contains, cleanup, engine_available, pair, wait_for};

const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: postgres-test:1
    user: postgres
    command: [sh, -e, /shared/server]
    volumes: ["data:/data", "$PWD:/shared"]
    networks: [host]
    deploy:
      restart_policy: {delay: 0s}
      update_config: {monitor: 1ms}
networks:
  host: {external: true}
volumes:
  data:
"#;

/// Like the official image, initializes an empty volume. Reports a second server on the directory,
/// which PostgreSQL cannot detect across containers.
const SERVER: &str = "
exec 9>/data/lock
flock -n 9 || echo overlap >>/shared/overlaps
if [ ! -e /data/pg ]; then
    initdb --no-sync --auth trust /data/pg
    echo 'host all all all trust' >>/data/pg/pg_hba.conf
fi
exec postgres -D /data/pg -k /data -h 0.0.0.0";

/// Reports the number of rows of each successful dump. Like `tar`, succeeds on an empty volume.
const DUMP: &str = r#"
if [ -e /data/pg ]; then dump=$(pg_dump -h /data --inserts postgres); fi
echo "$dump" | grep INSERT | wc -l >>/shared/dumps"#;

/// CLI 20.10 has no jobs in stack files.
const CREATE_DUMP_JOB: &str = "docker service create -d --no-resolve-image --name shop_dump \
    --label com.docker.stack.namespace=shop --label 'swarmmanager.schedule=*/5 * * * * *' \
    --mode replicated-job --restart-condition none --network host --user postgres \
    --mount src=shop_data,dst=/data,ro --mount type=bind,src=$PWD,dst=/shared \
    postgres-test:1 sh -e /shared/dump";

const CONTAINER: &str = "docker ps -q -f name=shop_db";
const HEALTHY_MANAGERS: &str = "docker node ls | grep -cE 'Ready +Active +(Leader|Reachable)'";

/// The index of the machine that has the data.
const HOME: usize = 0;

struct Shop {
    writer: Writer,
    machines: [Machine; 3],
    registry: Registry,
    /// A directory that all containers mount.
    shared: TempDir,
}

impl Shop {
    fn deploy() -> Shop {
        let shared = cleanup::directory_on_disk();
        std::fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
        for (name, text) in [("stack.yml", STACK), ("server", SERVER), ("dump", DUMP)] {
            std::fs::write(shared.path().join(name), text).unwrap();
        }
        let tar = postgres::write_tar(shared.path());

        let lan = Lan::new();
        let registry = Registry::start(&lan, /* pull_seconds */ 15);
        let machines = [(); 3].map(|()| registry.start_client(&lan, Setup::Pair));
        machines[0].sh("docker swarm init --task-history-limit 2");
        for machine in &machines[1..] {
            machine.join(&machines[0], "manager");
        }
        for machine in &machines {
            machine.sh(&format!("docker import {} postgres-test:1", tar.display()));
        }
        machines[0].wait_output(HEALTHY_MANAGERS, "3");

        let addresses = machines.each_ref().map(|each| each.host.ip.to_string());
        let writer = Writer::start(Client {
            host: lan.add_host(),
            servers: addresses.join(","),
        });
        let mut shop = Shop {
            writer,
            machines,
            registry,
            shared,
        };
        shop.sh(
            0,
            "docker stack deploy --resolve-image never -c stack.yml shop",
        );
        shop.writer.assert_no_row_is_lost();
        let runs_db = |machine: &Machine| !machine.sh(CONTAINER).is_empty();
        let home = shop.machines.iter().position(runs_db).unwrap();
        shop.machines.swap(HOME, home);
        shop.sh(0, CREATE_DUMP_JOB);
        shop.verify("the deploy");
        shop
    }

    /// Runs a script in the shared directory of a machine.
    #[track_caller]
    fn sh(&self, index: usize, script: &str) -> String {
        let dir = self.shared.path().display();
        self.machines[index].sh(&format!("cd {dir}; export PWD; {script}"))
    }

    fn report(&self, name: &str) -> Vec<String> {
        let text = std::fs::read_to_string(self.shared.path().join(name)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Waits for a new write and a dump that includes it, and checks everything so far.
    fn verify(&self, event: &str) {
        println!("verifying after {event}");
        let rows = self.writer.assert_no_row_is_lost();
        wait_for("a dump has all rows", TIMEOUT, || {
            let dumps = self.report("dumps");
            assert!(dumps.iter().all(|rows| rows != "0"), "{dumps:?}");
            match dumps.last() {
                Some(dumped) if dumped.parse::<usize>().unwrap() >= rows => Ok(()),
                _ => Err(self.machines[HOME].try_sh("docker stack ps --no-trunc shop")?),
            }
        });
        assert!(self.report("overlaps").is_empty());
        for machine in &self.machines {
            machine.wait_output(HEALTHY_MANAGERS, "3");
        }
    }

    fn wait_until_down(&self, index: usize) {
        let name = &self.machines[index].host.name;
        let state = format!("docker node inspect -f {{{{.Status.State}}}} {name}");
        self.machines[(index + 1) % 3].wait_output(&state, "down");
    }

    /// Waits until doctor, `explain` and `docker` say that the database waits for its home.
    fn assert_wait_is_explained(&self) {
        let (shared, home) = (self.shared.path().display(), &self.machines[HOME].host.name);
        let text = format!("volume shop_data and directory {shared} on node {home}");
        for command in [
            "swarmctl doctor",
            "swarmctl service explain shop_db",
            "docker service ps --no-trunc shop_db",
        ] {
            let script = format!("{command} | tee /dev/stderr | grep -q '{text}'");
            self.machines[1].wait_output(&script, "");
        }
    }

    fn boot(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.boot_at(machine.host.ip);
    }

    /// Reboots a host, slowly enough that it is marked down.
    fn reboot(&mut self, index: usize) {
        self.machines[index].power_off();
        self.wait_until_down(index);
        if index == HOME {
            self.assert_wait_is_explained();
        }
        self.boot(index);
        self.verify("a reboot");
    }

    fn unplug(&self) {
        let home = &self.machines[HOME];
        let container = home.sh(CONTAINER);
        home.host.unplug();
        self.wait_until_down(HOME);
        self.assert_wait_is_explained();
        home.host.plug_in();
        self.verify("a lost link");
        assert_eq!(home.sh(CONTAINER), container);
    }

    /// Cuts the power of all hosts. The home boots after the others have elected a leader.
    fn cut_power(&mut self) {
        self.machines.iter_mut().for_each(Machine::power_off);
        self.boot(1);
        self.boot(2);
        self.machines[1].wait_output(HEALTHY_MANAGERS, "2");
        self.boot(HOME);
        self.verify("a power cut");
    }

    fn drain_and_activate(&self) {
        let name = &self.machines[HOME].host.name;
        let output = self.sh(1, &format!("swarmctl node drain {name} 2>&1"));
        assert_contains(&output, "shop_data");
        self.machines[HOME].wait_output(CONTAINER, "");
        self.assert_wait_is_explained();
        self.sh(
            1,
            &format!("docker node update --availability active {name}"),
        );
        self.verify("a drain");
    }

    /// Runs a script that replaces the database's container.
    fn replace_with(&self, script: &str) {
        let container = self.sh(HOME, CONTAINER);
        self.sh(1, script);
        self.machines[HOME].wait_output(&format!("docker ps -q -f id={container}"), "");
        self.verify(script);
    }

    /// Updates to an image that is slow to pull, and kills the leader during the pull, once the new
    /// container exists, once the old one has stopped, and once the new one runs.
    fn update_slowly(&mut self) {
        let image = self
            .registry
            .publish(&self.machines[HOME], "postgres-test:1", "2");
        let old = self.sh(HOME, CONTAINER);
        self.sh(
            1,
            &format!("docker service update -d --no-resolve-image --image {image} shop_db"),
        );
        for step in [
            "docker service ps shop_db | grep -q Preparing".to_owned(),
            format!("docker ps -aq -f name=shop_db -f ancestor={image} | grep -q ."),
            format!("test -z \"$(docker ps -q -f id={old})\""),
            format!("docker ps -q -f name=shop_db -f ancestor={image} | grep -q ."),
        ] {
            self.machines[HOME].wait_output(&step, "");
            self.kill_leader();
        }
        self.verify("a slow update");
    }

    fn kill_leader(&mut self) {
        let script = "docker node ls --format '{{.Hostname}} {{.ManagerStatus}}' | grep Leader";
        let line = wait_for("there is a leader", TIMEOUT, || {
            self.machines[HOME].try_sh(script)
        });
        let mut machines = self.machines.iter_mut();
        let leader = machines.find(|it| line.starts_with(&it.host.name)).unwrap();
        leader.swarmd().kill();
        pair::spawn(leader.swarmd());
    }

    fn mistype_image(&self) {
        let (container, image) = (self.sh(HOME, CONTAINER), self.registry.image("typo"));
        let update = format!("docker service update --no-resolve-image --image {image} shop_db");
        let machine = &self.machines[1];
        machine.assert_fails(&update, machine.unknown_tag_error());
        self.verify("a mistyped image");
        assert_eq!(self.sh(HOME, CONTAINER), container);
    }
}

#[test]
fn rows_survive_a_reboot_a_drain_an_update_and_an_undone_removal() {
    if !engine_available() || !postgres::available() || !Registry::available() {
        return;
    }
    let mut shop = Shop::deploy();
    shop.reboot(HOME);
    shop.drain_and_activate();
    shop.replace_with("docker service update -d --no-resolve-image --env-add A=1 shop_db");
    shop.replace_with("docker stack rm shop; swarmctl history restore --stack shop");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn rows_survive_a_slow_update_and_a_mistyped_image_before_a_reboot() {
        if !engine_available() || !postgres::available() || !Registry::available() {
            return;
        }
        let mut shop = Shop::deploy();
        shop.update_slowly();
        shop.mistype_image();
        shop.reboot(HOME);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn rows_survive_a_lost_link_a_power_cut_and_other_reboots() {
        if !engine_available() || !postgres::available() || !Registry::available() {
            return;
        }
        let mut shop = Shop::deploy();
        shop.unplug();
        shop.cut_power();
        shop.reboot(1);
        shop.reboot(2);
    }
}
