//! Start order, release commands, and stopping a stack: an application with PostgreSQL on pairs.
//!
//! Every container notes its start in a common journal, which shows the order across hosts.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::members::status;
use crate::harness::{
    TIMEOUT, assert_contains, cleanup, newest_engine_available, pair, postgres, wait_for,
};

/// The services use `dnsrr`, because virtual IPs need IPVS.
const STACK: &str = r#"
services:
  db:
    image: postgres-test:1
    user: postgres
    command: [sh, -e, /shared/db]
    volumes: ["data:/data", "$PWD:/shared"]
    healthcheck: {test: [CMD, psql, -h, /data, -c, ""], interval: 1s, retries: 1000}
    deploy:
      endpoint_mode: dnsrr
      update_config: {monitor: 1ms}
  web:
    image: postgres-test:1
    user: postgres
    command: [sh, -e, /shared/web]
    environment: [PGHOST=db, PGCONNECT_TIMEOUT=2, RELEASE]
    volumes: ["$PWD:/shared"]
    deploy:
      replicas: 3
      endpoint_mode: dnsrr
      update_config: {parallelism: 0, monitor: 1s, failure_action: rollback}
      rollback_config: {parallelism: 0, monitor: 1s}
      labels:
        swarmmanager.after: db
        swarmmanager.release-command: sh -e /shared/migrate
  agent:
    image: $IMAGE
    command: [sleep, "100000"]
    stop_grace_period: 0s
    deploy:
      mode: global
      endpoint_mode: dnsrr
      update_config: {monitor: 1ms}
  report:
    image: $IMAGE
    command: [sh, -c, "echo run >>/shared/reports"]
    volumes: ["$PWD:/shared"]
    deploy:
      mode: replicated-job
      endpoint_mode: dnsrr
      labels:
        swarmmanager.after: db
        swarmmanager.schedule: "*/10 * * * * *"
volumes:
  data:
"#;

/// Starts slowly, so that a dependent which does not wait comes first in the journal.
const DB: &str = "
if [ ! -e /data/pg ]; then
    initdb --no-sync --auth trust /data/pg
    echo 'host all all all trust' >>/data/pg/pg_hba.conf
fi
sleep 3
echo db >>/shared/journal
exec postgres -D /data/pg -k /data -h 0.0.0.0";

/// Needs the database as it stops, as a server does that finishes its requests.
const WEB: &str = r#"
trap 'sleep 1; psql -c "" || echo web outlived db >>/shared/journal; exit' TERM
echo web $RELEASE >>/shared/journal
sleep 100000 & wait"#;

/// Fails unless the release is a number. A new name needs a moment to reach the other hosts.
const MIGRATE: &str = r#"
echo migrating $RELEASE >>/shared/journal
until psql -c '' && [ ! -e /shared/busy ]; do sleep 0.2; done
psql -c "create table if not exists migrations (id int); insert into migrations values ($RELEASE)"
echo migrated $RELEASE >>/shared/journal"#;

const DEPLOY: &str = "docker stack deploy --resolve-image never -c stack.yml shop";
const COUNTS: &str =
    "docker stack services --format '{{.Name}} {{.Replicas}}' shop | grep -v report";
const WEB_CONTAINERS: &str = "docker ps -q -f label=com.docker.swarm.service.name=shop_web";

struct Shop {
    machines: Vec<Machine>,
    /// A directory that the containers mount.
    shared: TempDir,
    /// The lines that the journal must have so far.
    journal: Vec<&'static str>,
}

impl Shop {
    fn start(pairs: usize) -> Shop {
        let shared = cleanup::directory_on_disk();
        let files = [
            ("stack.yml", STACK),
            ("db", DB),
            ("web", WEB),
            ("migrate", MIGRATE),
        ];
        std::fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
        for (name, text) in files {
            std::fs::write(shared.path().join(name), text).unwrap();
        }
        let tar = postgres::write_tar(shared.path());
        let receiver = format!("--notify-command=cat >>{}/alarms", shared.path().display());

        let lan = Lan::new();
        let mut machines: Vec<Machine> = Vec::new();
        for _ in 0..pairs {
            let mut machine = Machine::prepare(&lan, Setup::Pair);
            machine.swarmd().flags.push(receiver.clone());
            machine.start_pair();
            machine.sh(&format!("docker import {} postgres-test:1", tar.display()));
            match machines.first() {
                Some(first) => machine.join(first, "manager"),
                None => drop(machine.sh("docker swarm init")),
            }
            machines.push(machine);
        }
        let healthy = "docker node ls | grep -cE 'Ready +Active +(Leader|Reachable)'";
        machines[0].wait_output(healthy, &pairs.to_string());
        Shop {
            machines,
            shared,
            journal: Vec::new(),
        }
    }

    /// Runs a script in the shared directory.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        let dir = self.shared.path().display();
        self.machines[0].sh(&format!("cd {dir}; export PWD; {script}"))
    }

    /// Runs a script on every machine, and returns all lines of output.
    fn on_all(&self, script: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for machine in &self.machines {
            lines.extend(machine.sh(script).lines().map(str::to_owned));
        }
        lines
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.shared.path().join(name)).unwrap_or_default()
    }

    /// Waits until the journal has grown by exactly these lines.
    #[track_caller]
    fn expect_journal(&mut self, lines: &[&'static str]) {
        self.journal.extend(lines);
        wait_for(&format!("the journal has {lines:?}"), 2 * TIMEOUT, || {
            if self.read("journal").lines().count() >= self.journal.len() {
                return Ok(());
            }
            Err(self.machines[0].try_sh("docker stack ps --no-trunc shop")?)
        });
        assert_eq!(Vec::from_iter(self.read("journal").lines()), self.journal);
    }

    /// Returns the revisions whose migrations the database has stored.
    fn migrations(&self) -> Vec<String> {
        self.on_all(
            "for id in $(docker ps -q -f name=shop_db); do
                 docker exec $id psql -h /data -Atc 'select id from migrations order by id'
             done",
        )
    }

    fn full_counts(&self) -> String {
        let hosts = self.machines.len();
        format!("shop_agent {hosts}/{hosts}\nshop_db 1/1\nshop_web 3/3")
    }

    fn first_deploy_starts_in_order(&mut self) {
        self.sh(&format!("RELEASE=1 {DEPLOY} --detach=false"));
        assert_eq!(self.sh(COUNTS), self.full_counts());
        self.expect_journal(&["db", "migrating 1", "migrated 1", "web 1", "web 1", "web 1"]);
        let tasks = self.sh("docker stack ps --no-trunc shop");
        assert!(
            !tasks.contains("Failed") && !tasks.contains("Rejected"),
            "{tasks}"
        );
    }

    /// Deploys revision 2, and calls `meanwhile` while its migration runs.
    fn release_migrates_once(&mut self, meanwhile: fn(&mut Shop)) {
        let old = self.on_all(WEB_CONTAINERS);
        self.sh(&format!("touch busy; RELEASE=2 {DEPLOY} --detach"));
        self.expect_journal(&["migrating 2"]);
        meanwhile(self);
        assert_eq!(self.on_all(WEB_CONTAINERS), old);

        // A repeated deploy neither prunes the migration nor runs it again.
        self.sh(&format!("RELEASE=2 {DEPLOY} --detach --prune; rm busy"));
        self.expect_journal(&["migrated 2", "web 2", "web 2", "web 2"]);
        let state = "docker service inspect -f {{.UpdateStatus.State}} shop_web";
        self.machines[0].wait_output(state, "completed");
        assert_eq!(self.migrations(), ["1", "2"]);
    }

    fn stop_and_start_keep_everything(&mut self, downtime: Duration) {
        self.sh("swarmctl stack stop shop");
        let (stopped_at, reports) = (Instant::now(), self.read("reports"));
        while stopped_at.elapsed() < downtime {
            assert_eq!(self.on_all("docker ps --format {{.Names}}").concat(), "");
            self.assert_no_alarm();
            std::thread::sleep(Duration::from_secs(1));
        }
        assert_eq!(self.read("reports"), reports);

        self.sh("swarmctl stack start shop");
        assert_eq!(self.sh(COUNTS), self.full_counts());
        self.expect_journal(&["db", "web 2", "web 2", "web 2"]);
        assert_eq!(self.migrations(), ["1", "2"]);

        self.sh("docker service rollback -q shop_web");
        self.expect_journal(&["web 1"; 3]);
        wait_for("the schedule resumes", TIMEOUT, || {
            let current = self.read("reports");
            (current != reports).then_some(()).ok_or(current)
        });
        self.assert_no_alarm();
    }

    /// Asserts that neither doctor nor a notification has warned about a service.
    #[track_caller]
    fn assert_no_alarm(&self) {
        let warnings = self.sh("swarmctl doctor | grep -iE '^(warning|critical)' || true");
        let alarms = warnings + &self.read("alarms");
        assert!(!alarms.contains("shop_"), "{alarms}");
    }

    fn failing_migration_keeps_the_old_release(&mut self) {
        let old = self.on_all(WEB_CONTAINERS);
        let output = self.sh(&format!(
            "RELEASE=typo {DEPLOY} --detach=false 2>&1 >/dev/null || echo status $?"
        ));
        assert!(output.ends_with("status 1"), "{output}");
        self.expect_journal(&["migrating typo"; 3]);
        assert_eq!(self.on_all(WEB_CONTAINERS), old);

        let command = regex::Regex::new(r"docker service logs [\w.-]*\w").unwrap();
        let command = command.find(&output).expect(&output).as_str();
        let log = self.sh(&format!("{command} 2>&1"));
        assert_contains(&log, r#"column "typo" does not exist"#);
    }

    /// Kills the leader, and starts it again once another manager leads.
    fn kill_leader(&mut self) {
        let leader = wait_for("a manager leads", TIMEOUT, || {
            let mut machines = self.machines.iter_mut();
            let leader = machines.position(|machine| status(machine.swarmd())["isLeader"] == true);
            leader.ok_or_else(|| "no leader".to_owned())
        });
        self.machines[leader].swarmd().kill();
        let other = &self.machines[(leader + 1) % self.machines.len()];
        other.wait_output("docker node ls | grep -c Unreachable", "1");
        pair::spawn(self.machines[leader].swarmd());
        self.machines[0].wait_output("docker node ls | grep -c 'Ready.*Reachable'", "2");
    }

    /// Cuts the power of all hosts. The host of the database boots only when the others are ready.
    fn power_cut_keeps_the_order(&mut self) {
        self.machines
            .sort_by_cached_key(|machine| machine.sh("docker ps -q -f name=shop_db"));
        self.machines.iter_mut().for_each(Machine::power_off);
        let (home, others) = self.machines.split_last_mut().unwrap();
        for machine in others.iter_mut() {
            machine.boot_at(machine.host.ip);
        }
        for machine in others {
            machine.wait_output("docker ps -q -f name=shop_agent | wc -l", "1");
        }
        home.boot_at(home.host.ip);
        self.expect_journal(&["db", "web 1", "web 1", "web 1"]);
        // Docker's count omits the old tasks while a failed release command holds their update.
        let serving = "swarmctl service ls | awk '$2 ~ /^shop_(agent|db|web)$/ {print $2, $4}'";
        self.machines[0].wait_output(serving, &self.full_counts());
        assert_eq!(self.migrations(), ["1", "2"]);
    }
}

#[test]
fn stack_starts_in_order_migrates_once_stops_and_survives_a_failed_migration() {
    if !newest_engine_available() || !postgres::available() {
        return;
    }
    let mut shop = Shop::start(1);
    shop.first_deploy_starts_in_order();
    shop.release_migrates_once(|_| {});
    shop.stop_and_start_keep_everything(Duration::from_secs(1));
    shop.failing_migration_keeps_the_old_release();
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn order_holds_through_a_leader_kill_a_long_stop_and_a_power_cut() {
        if !newest_engine_available() || !postgres::available() {
            return;
        }
        let mut shop = Shop::start(3);
        shop.first_deploy_starts_in_order();
        shop.release_migrates_once(Shop::kill_leader);
        // This is long enough to miss two scheduled times, and to announce that.
        shop.stop_and_start_keep_everything(Duration::from_secs(45));
        shop.failing_migration_keeps_the_old_release();
        // The tasks of the old revision must return, since the new one is still held.
        shop.power_cut_keeps_the_order();
    }
}
