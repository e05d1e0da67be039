//! A backup that is restored onto running hosts, and a return to the previous version.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use tempfile::TempDir;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::postgres::{self, Client, Writer};
use crate::harness::{assert_contains, cleanup, engine_available, pair};

const STACK: &str = r#"
version: "3.8"
services:
  db:
    image: postgres-test:1
    user: postgres
    command: [sh, -e, /shared/server, "$VERSION"]
    volumes: ["data:/data", "$PWD:/shared"]
    networks: [host]
    deploy:
      restart_policy: {delay: 0s}
      update_config: {monitor: 1ms, failure_action: rollback}
networks:
  host: {external: true}
volumes:
  data:
"#;

/// Notes each start with its version, and a second server on the directory.
const SERVER: &str = "
echo $1 >>/shared/starts
exec 9>/data/lock
flock -n 9 || echo overlap >>/shared/starts
if [ ! -e /data/pg ]; then
    initdb --no-sync --auth trust /data/pg
    echo 'host all all all trust' >>/data/pg/pg_hba.conf
fi
exec postgres -D /data/pg -k /data -h 0.0.0.0";

pub const BACK_UP: &str =
    "swarmctl backup create --dir $STATE-saved >/dev/null; ls -d $STATE-saved/*";
pub const DOCTOR: &str = "swarmctl doctor || true";

/// Replaces the state of the machine's manager with a backup, which then awaits its recovery.
pub fn restore(machine: &mut Machine, backup: &str) {
    machine.swarmd().kill();
    machine.sh(&format!("rm -r $STATE; swarm-db restore {backup} $STATE"));
    // A restored manager waits for its recovery only under systemd.
    let env = &mut machine.swarmd().env;
    env.push(("NOTIFY_SOCKET".into(), "@unused".into()));
    pair::spawn(machine.swarmd());
    machine.swarmd().wait_line("swarmctl cluster recover");
}

/// A single server whose database was upgraded from version 1 to 2 after its backup.
struct Shop {
    writer: Writer,
    server: Machine,
    backup: String,
    shared: TempDir,
}

impl Shop {
    fn upgraded() -> Shop {
        let shared = cleanup::directory_on_disk();
        std::fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
        for (name, text) in [("stack.yml", STACK), ("server", SERVER)] {
            std::fs::write(shared.path().join(name), text).unwrap();
        }
        let tar = postgres::write_tar(shared.path());

        let lan = Lan::new();
        let server = Machine::start(&lan, Setup::Pair);
        server.sh(&format!(
            "docker swarm init; docker import {} postgres-test:1",
            tar.display()
        ));

        let writer = Writer::start(Client {
            host: lan.add_host(),
            servers: server.host.ip.to_string(),
        });
        let mut shop = Shop {
            writer,
            server,
            backup: String::new(),
            shared,
        };

        // The backup has only the first of two deploys.
        shop.deploy(1);
        shop.check("1");
        shop.backup = shop.server.sh(BACK_UP);
        shop.deploy(2);
        shop.check("1 2");
        shop
    }

    fn deploy(&self, version: u32) -> String {
        self.server.sh(&format!(
            "cd {}; VERSION={version} docker stack deploy --resolve-image never -c stack.yml shop 2>&1",
            self.shared.path().display()
        ))
    }

    /// Waits until exactly these versions have started, and checks the rows.
    #[track_caller]
    fn check(&self, starts: &str) {
        let script = format!("xargs <{}/starts", self.shared.path().display());
        self.server.wait_output(&script, starts);
        self.writer.assert_no_row_is_lost();
    }
}

#[test]
fn older_backup_destroys_nothing() {
    const VOLUMES: &str = "docker volume ls -q | wc -l";
    if !engine_available() || !postgres::available() {
        return;
    }
    let mut shop = Shop::upgraded();
    shop.server
        .create_service("uploads", "--mount dst=/anonymous");
    shop.server.wait_output("docker ps -q | wc -l", "2");
    let containers = shop.server.sh("docker ps -q");

    restore(&mut shop.server, &shop.backup);
    let server = &shop.server;
    let report = server.sh("swarmctl cluster recover");
    for expected in containers
        .lines()
        .chain(["uploads", "busybox-test:1", "data on node host1"])
    {
        assert_contains(&report, expected);
    }
    server.wait_contains(DOCTOR, "cluster_paused");
    server.assert_fails("swarmctl cluster resume", "no answer");
    for command in ["stack stop shop", "node drain --yes --wait host1"] {
        server.assert_fails(&format!("swarmctl {command}"), "the containers run on");
    }
    server.sh("swarmctl node activate host1");
    assert_contains(&shop.deploy(2), "the cluster is paused");
    shop.check("1 2");
    assert_eq!(server.sh("docker ps -q"), containers);

    server.sh("echo y | swarmctl cluster resume");
    shop.check("1 2 2");
    server.wait_contains("docker ps -a -f name=^uploads", "Exited");
    assert_eq!(server.sh(VOLUMES), "2");
    server.wait_output("swarmctl doctor | grep -c 'NOTE placeholders'", "1");

    // Docker's manager would delete the placeholders, so they block a revert.
    let plan = "swarmctl migrate plan --revert || true";
    let blocker = "Blocker: Engines would delete the containers that the backup lacked on nodes";
    assert_contains(&server.sh(plan), &format!("{blocker}: host1\n"));

    server.sh("echo y | swarmctl cluster remove-placeholders");
    server.wait_output(VOLUMES, "1");
    assert!(!server.sh(plan).contains(blocker));
}

#[test]
fn pause_after_a_reboot_shows_through_docker() {
    const REPLICAS: &str = "docker service ls --format {{.Replicas}}";
    const PAUSED: &str = "the cluster is paused after a restore";
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut server = Machine::start(&lan, Setup::Pair);
    server.sh("docker swarm init");
    server.create_service("web", "--mount src=empty,dst=/data --update-monitor 1ms");
    server.wait_output(REPLICAS, "1/1");
    // The client would also take a completed update in the backup for its own.
    server.sh("docker service update -d --force web");
    server.wait_output(
        "docker service inspect -f {{.UpdateStatus.State}} web",
        "completed",
    );
    let backup = server.sh(BACK_UP);
    server.swarmd().kill();
    server.engine.restart();
    restore(&mut server, &backup);

    server.sh("docker swarm init --force-new-cluster");
    assert_contains(&server.sh("docker info 2>&1"), PAUSED);
    assert_contains(&server.sh("swarmctl cluster status"), "paused");
    server.wait_output(REPLICAS, "0/1");
    let task = "$(docker service ps -q -f desired-state=running web)";
    let state = format!("docker inspect --type task -f {{{{.Status.State}}}} {task}");
    assert_eq!(server.sh(&state), "pending");
    assert_contains(&server.sh("docker service ps --no-trunc web"), PAUSED);
    // `docker stack deploy --detach=false` waits in the same way, but older clients lack it.
    server.assert_fails(
        "timeout 8 docker service update web",
        &format!("1/1: {PAUSED}"),
    );

    // This host has made the backup, so its empty volume holds nothing up.
    server.sh("swarmctl cluster resume --yes");
    server.wait_output("docker ps -q | wc -l", "1");
    server.wait_output(REPLICAS, "1/1");
    assert!(!server.sh("docker info 2>&1").contains(PAUSED));
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn rebooted_host_starts_nothing_until_the_cluster_resumes() {
        if !engine_available() || !postgres::available() {
            return;
        }
        let mut shop = Shop::upgraded();
        shop.server.swarmd().kill();
        shop.server.engine.restart();
        restore(&mut shop.server, &shop.backup);
        shop.server.sh("docker swarm init --force-new-cluster");
        let report = shop.server.sh("swarmctl cluster resume --dry-run");
        assert_contains(&report, "Service shop_db would run");
        assert_eq!(shop.server.sh("docker ps -q"), "");
        shop.deploy(2);
        shop.server.sh("swarmctl cluster resume --yes");
        shop.check("1 2 2");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn current_backup_needs_an_answer_only_if_a_host_is_lost() {
        if !engine_available() || !postgres::available() {
            return;
        }
        let lan = Lan::new();
        let mut manager = Machine::start(&lan, Setup::Pair);
        let worker = Machine::start(&lan, Setup::Engine);
        manager.sh("docker swarm init");
        worker.join(&manager, "worker");
        manager.create_service("web", "--constraint node.role==worker");
        manager.create_service("proxy", "--constraint node.role==manager");
        manager.wait_output("docker service ls | grep -c 1/1", "2");
        let backup = manager.sh(BACK_UP);
        let before = [&manager, &worker].map(|it| it.sh("docker ps -q"));

        restore(&mut manager, &backup);
        let output = manager.sh("swarmctl cluster recover");
        assert!(output.ends_with("The cluster is running."), "{output}");
        // A node that has run this job has acted on its assignments.
        manager.sh(
            "docker service create --no-resolve-image --mode global-job --name probe $IMAGE true",
        );
        assert_eq!([&manager, &worker].map(|it| it.sh("docker ps -q")), before);

        manager.power_off();
        let mut rebuilt = Machine::start(&lan, Setup::Pair);
        rebuilt.reboot_at(manager.host.ip);
        restore(&mut rebuilt, &backup);
        let output = rebuilt.sh("swarmctl cluster recover --yes");
        assert_contains(&output, "takes the place of node host1");
        let names = rebuilt.sh("docker node ls --format {{.Hostname}} | xargs");
        assert_eq!(names, "host2 host3");
        rebuilt.wait_output("docker ps -q -f name=^proxy | wc -l", "1");
        assert_eq!(worker.sh("docker ps -q"), before[1]);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn autolocked_managers_rejoin_before_the_cluster_resumes() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [mut first, mut second, mut third] =
            [(); 3].map(|()| Machine::start(&lan, Setup::Pair));
        first.sh("docker swarm init --autolock; docker network create -d overlay app");
        second.join(&first, "manager");
        third.join(&first, "manager");
        first.wait_output("docker node ls | grep -c 'Ready *Active'", "3");
        first.create_service("web", "--replicas 3 --network app --endpoint-mode dnsrr");
        first.wait_output("docker service ls --format {{.Replicas}}", "3/3");
        let key = first.sh("docker swarm unlock-key -q | tee $STATE-key");
        let backup = first.sh(BACK_UP);
        first.create_service("later", "--constraint node.hostname==host1");
        first.wait_output("docker ps -q | wc -l", "2");
        let web = |machine: &Machine| machine.sh("docker ps -q -f name=^web");
        let before = [&first, &second, &third].map(web);

        for machine in [&mut first, &mut second, &mut third] {
            machine.swarmd().kill();
        }
        first.sh(&format!(
            "rm -r $STATE; swarm-db restore --unlock-key-file $STATE-key {backup} $STATE"
        ));
        let env = &mut first.swarmd().env;
        env.push(("NOTIFY_SOCKET".into(), "@unused".into()));
        pair::spawn(first.swarmd());
        let unlock = format!("echo {key} | docker swarm unlock");
        first.sh(&format!("{unlock}; docker swarm init --force-new-cluster"));
        let flag = format!("--join-addr {}:2377", first.host.ip);
        let advice = format!("swarmctl cluster resume --dry-run | grep -c -e '{flag}'");
        first.wait_output(&advice, "2");
        first.assert_fails("swarmctl cluster resume --yes", "has not rejoined");

        for machine in [&mut second, &mut third] {
            machine.sh(&format!("swarm-db rejoin $STATE {flag}"));
            pair::spawn(machine.swarmd());
            machine.sh(&unlock);
        }
        first.wait_output("docker node ls | grep -c Ready", "3");
        first.sh("swarmctl cluster resume --yes");
        // A name that is new since the resume resolves only if the Engines share their keys.
        let flags = "--network app --endpoint-mode dnsrr --constraint node.hostname==host1";
        first.create_service("probe", flags);
        let lookup = "docker exec $(docker ps -q) nslookup -type=a probe. | grep -c ^Name";
        second.wait_output(lookup, "1");
        third.wait_output(lookup, "1");
        assert_eq!([&first, &second, &third].map(web), before);
    }

    /// The earlier version is the program in `SWARM_TEST_PREVIOUS_SWARMD`, or else this build too.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn previous_release_leads_with_this_state() {
        if !engine_available() || !postgres::available() {
            return;
        }
        let mut shop = Shop::upgraded();
        restore(&mut shop.server, &shop.backup);
        shop.server.sh("swarmctl cluster recover");
        shop.deploy(2);
        shop.server
            .sh("swarmctl cluster resume -y; swarmctl cluster remove-placeholders -y");
        shop.check("1 2 2");
        let server = &mut shop.server;
        server.wait_output("swarmctl cluster check-downgrade | grep -c 'can run'", "1");
        let database = server.sh("docker ps -q -f name=^shop_db");

        server.swarmd().stop();
        if let Some(program) = std::env::var_os("SWARM_TEST_PREVIOUS_SWARMD") {
            server.swarmd().program = program.into();
        }
        server.swarmd().start_and_wait_ready();
        server.create_service("later", "");
        server.wait_output("docker ps -q | wc -l", "2");
        assert_eq!(server.sh("docker ps -q -f name=^shop_db"), database);
        shop.deploy(3);
        shop.check("1 2 2 3");
    }
}
