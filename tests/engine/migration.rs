//! A running swarm that moves to `swarmd`. `make test-compat` adds failures along the way.

use crate::everyday::serve_constant;
use crate::harness::alarms::{Alarms, Work};
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::plugin::Plugin;
use crate::harness::{TIMEOUT, assert_contains, engine_available, pair};

const NODES: &str = "docker node ls --format {{.Hostname}}:{{.Status}} | xargs";
const REPLICAS: &str = "docker service ls --format {{.Replicas}}";
pub(crate) const BACKUPS: &str = "--backup-dir $STATE-backups";

/// Returns the arguments of `docker` that join the swarm of the Engine on `host1`.
fn join_arguments(first: &Machine, role: &str) -> String {
    let token = first.sh(&format!("docker -H $ENGINE swarm join-token -q {role}"));
    format!("swarm join --token {token} 192.0.2.1")
}

/// Creates a swarm whose managers are the Engines of these pairs.
pub(crate) fn create_docker_swarm(managers: &[Machine], worker: &Machine) {
    managers[0].sh("docker -H $ENGINE swarm init --advertise-addr 192.0.2.1");
    let join = |role| format!("docker -H $ENGINE {}", join_arguments(&managers[0], role));
    for manager in &managers[1..] {
        manager.sh(&join("manager"));
    }
    worker.sh(&join("worker"));
}

/// Runs a subcommand of `swarmctl migrate`, and returns all of its output.
pub(crate) fn swarmctl_migrate(manager: &Machine, command: &str) -> Result<String, String> {
    let socket = manager.engine.control_socket();
    manager.try_sh(&format!(
        "swarmctl migrate {command} --engine-control-socket {} 2>&1",
        socket.display()
    ))
}

pub(crate) fn migrate_managers(managers: &mut [Machine]) {
    let join = join_arguments(&managers[0], "manager");
    for manager in managers.iter_mut() {
        let swarmd = manager.swarmd();
        swarmd.kill();
        swarmd.flags.push("--allow-engine-managers".into());
        pair::spawn(swarmd);
        manager.sh(&format!("docker {join} --listen-addr 0.0.0.0:2378"));
    }
    let output = managers[0].sh(&format!("swarmctl migrate run {BACKUPS} 2>&1"));
    assert!(!output.contains("Warning"), "{output}");
}

/// Creates a Docker swarm with a task on each host, and migrates its managers.
fn migrate(managers: &mut [Machine], worker: &Machine) {
    create_docker_swarm(managers, worker);
    managers[0].sh(
        "docker -H $ENGINE service create -d --no-resolve-image --name agent --mode global \
         --stop-grace-period 0s $IMAGE sleep 100000",
    );
    let containers = |managers: &[Machine]| {
        let machines = managers.iter().chain([worker]);
        Vec::from_iter(machines.map(|machine| machine.engine.wait_running(1, TIMEOUT)))
    };
    let before = containers(managers);
    let alarms = Alarms::default();
    alarms.begin(Work::Migration);
    for manager in managers.iter_mut() {
        alarms.watch(manager.swarmd());
    }
    migrate_managers(managers);
    assert_eq!(containers(managers), before);
    alarms.assert_all_true();
}

#[test]
fn migration_and_revert_restart_no_container() {
    migrate_and_revert("true");
}

#[test]
fn plan_of_a_revert_passes_without_the_setting_that_the_revert_adds() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let manager = Machine::start(&lan, Setup::Pair);
    manager.sh("docker swarm init --listen-addr 0.0.0.0:2378");

    let plan = swarmctl_migrate(&manager, "plan --revert").unwrap();
    assert_contains(&plan, "Note: swarmd does not allow Engine managers");
    let refusal = swarmctl_migrate(&manager, "revert").unwrap_err();
    assert_contains(&refusal, "Blocker: swarmd does not allow Engine managers");
}

/// The request to join of a run that was killed can arrive just after the next run has seen an idle
/// `swarmd`.
#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn join_of_a_killed_run_is_not_taken_for_another_program_on_the_port() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut manager = Machine::prepare(&lan, Setup::Pair);
    let flag = "--allow-engine-managers".to_owned();
    manager.swarmd().flags.push(flag);
    manager.start_pair();

    // Make the host look like one that the package has paired. The test has its own `/run`.
    let api_socket = pair::api_socket(manager.swarmd());
    manager.sh(&format!(
        "docker -H $ENGINE swarm init --advertise-addr 192.0.2.1
         mkdir -p /run/systemd/system /run/bin; touch /run/hold
         echo '#!/bin/sh' >/run/bin/swarmd-pair; chmod +x /run/bin/swarmd-pair
         ln -s {} /run/docker-engine.sock; ln -s {} /run/swarmd-docker.sock",
        manager.engine.socket().display(),
        api_socket.display()
    ));

    let output = manager.sh(&format!(
        "PATH=/run/bin:$PATH SWARM_TEST_HOLD_AT=migrate::before_port_check:/run/hold \
             swarmctl migrate --engine-control-socket {} >/run/output 2>&1 &
         until [ -e /run/hold.reached ]; do kill -0 $! || {{ cat /run/output; exit 1; }}; sleep 0.1; done
         docker {} --listen-addr 0.0.0.0:2378 || true
         ss -ltn | grep -q :2378; rm /run/hold
         wait; cat /run/output",
        manager.engine.control_socket().display(),
        join_arguments(&manager, "manager")
    ));
    assert!(!output.contains("cannot listen"), "{output}");
    assert_contains(&output, "Continue?");
}

/// Java's keytool saves a key without its public part. Each change of a role needs a certificate.
#[test]
fn root_key_from_keytool_signs_and_a_revert_keeps_the_scheduled_backups() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut managers = [Machine::start(&lan, Setup::Pair)];
    let worker = Machine::start(&lan, Setup::Engine);
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().display();

    managers[0].sh(&format!(
        "cd {dir}; export DOCKER_HOST=$ENGINE
         openssl ecparam -name prime256v1 -genkey | openssl ec -no_public -out key
         openssl req -x509 -subj /CN=root -days 3650 -key key -out cert
         docker swarm init --advertise-addr 192.0.2.1
         docker swarm ca --rotate --quiet --ca-cert cert --ca-key key"
    ));
    managers[0].swarmd().flags.extend([
        format!("--backup-dir={dir}/backups"),
        "--backup-interval=24h".to_owned(),
    ]);
    migrate_managers(&mut managers);
    let [manager] = &managers;
    worker.join(manager, "worker");

    let has_scheduled = format!("ls {dir}/backups/*/SCHEDULED >/dev/null && echo yes");
    manager.wait_output(&has_scheduled, "yes");
    swarmctl_migrate(manager, &format!("revert {BACKUPS}")).unwrap();
    manager.wait_output("test -d $STATE/raft/db || echo erased", "erased");
    assert_eq!(manager.sh(&has_scheduled).trim(), "yes");
}

/// Runs the script `in_between` on the manager before the revert. It prints flags for `swarm-db`.
fn migrate_and_revert(in_between: &str) {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut managers = [Machine::start(&lan, Setup::Pair)];
    let worker = Machine::start(&lan, Setup::Engine);
    migrate(&mut managers, &worker);
    let alarms = Alarms::default();
    alarms.begin(Work::Migration);
    alarms.watch(managers[0].swarmd());
    let [manager] = &managers;
    let containers = || [manager, &worker].map(|machine| machine.sh("docker ps -q"));
    let before = containers();
    manager.wait_output(
        "docker -H $ENGINE info -f {{.Swarm.ControlAvailable}}",
        "false",
    );
    manager.wait_output(NODES, "host1:Ready host2:Ready");
    manager.assert_fails("docker node promote host2", "swarmd-pair enable");
    manager.sh("echo kept | docker config create migrated -");
    let flags = manager.sh(in_between);

    let output = swarmctl_migrate(manager, &format!("revert {BACKUPS}")).unwrap();
    assert_contains(&output, "Docker keeps no history of changes");
    assert!(!output.contains("Warning"), "{output}");
    let history = manager.sh(&format!(
        "swarm-db history {flags} $(ls -d $STATE-backups/backup-* | tail -n 1)"
    ));
    assert_contains(&history, "config/migrated");
    let on_engine = |script: &str| format!("export DOCKER_HOST=$ENGINE; {script}");
    manager.wait_output(
        &on_engine("docker config ls --format {{.Name}}"),
        "migrated",
    );
    manager.wait_output(&on_engine(REPLICAS), "2/2");
    assert_eq!(containers(), before);
    alarms.assert_all_true();
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn revert_with_autolock_restarts_no_container() {
        migrate_and_revert(
            "docker swarm update --autolock >/dev/null
             echo --unlock-key $(docker swarm unlock-key -q)",
        );
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn service_with_a_managed_secret_plugin_gets_new_tasks_after_a_migration() {
        const SECRETS: &str =
            "for id in $(docker ps -q); do docker exec $id cat /run/secrets/key; done";
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let mut managers = [Machine::start(&lan, Setup::Pair)];
        let worker = Machine::start(&lan, Setup::Engine);
        let socket = managers[0].swarmd().dir.path().join("vault.sock");
        // The value is "x" in base64.
        let _server = serve_constant(&socket, r#"{"Value":"eA=="}"#);
        let types = ["docker.secretprovider/1.0"];
        let create = |name| Plugin::create(&managers[0], name, &types, &socket);
        let _plugins = ["vault", "absent"].map(create);
        managers[0].sh("docker plugin enable vault; docker plugin enable absent");
        create_docker_swarm(&managers, &worker);
        managers[0].sh("export DOCKER_HOST=$ENGINE
             docker secret create --driver vault key
             docker secret create --driver absent unusable
             docker plugin disable --force absent
             docker service create -d --no-resolve-image --name app --secret key \
                 --constraint node.role==worker --stop-grace-period 0s $IMAGE sleep 100000");
        worker.wait_output(SECRETS, "x");
        // An Engine reports a change of its plugins up to 20 s later.
        managers[0].wait_output(
            "docker -H $ENGINE node inspect self -f '{{json .Description.Engine.Plugins}}' |
                 grep -oE 'absent|vault'",
            "vault",
        );

        let plan = swarmctl_migrate(&managers[0], "plan").unwrap_err();
        assert_contains(&plan, "secret unusable (absent on host1)\n");
        managers[0].sh("docker -H $ENGINE secret rm unusable");
        migrate_managers(&mut managers);
        managers[0].sh("docker service scale -d app=2");
        worker.wait_output(SECRETS, "xx");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn backup_brings_back_a_migrated_cluster_that_lost_all_managers() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let mut managers = [1, 2, 3].map(|_| Machine::start(&lan, Setup::Pair));
        let worker = Machine::start(&lan, Setup::Engine);
        migrate(&mut managers, &worker);
        let container = worker.sh("docker ps -q");
        let key =
            managers[0].sh("docker swarm update --autolock >/dev/null; docker swarm unlock-key -q");
        managers[0].wait_output(
            "grep -c ENCRYPTED $STATE/certificates/swarm-node.key | sed 's/[1-9]/y/'",
            "y",
        );
        let backup = managers[0]
            .sh("swarmctl backup create --dir $STATE-last >/dev/null; ls -d $STATE-last/*");
        managers.iter_mut().for_each(Machine::power_off);

        // The new host has the address of another manager than the one that took the backup.
        let mut spare = Machine::start(&lan, Setup::Pair);
        spare.reboot_at(managers[1].host.ip);
        spare.swarmd().kill();
        spare.sh(&format!(
            "rm -r $STATE; swarm-db restore --unlock-key {key} {backup} $STATE"
        ));
        // A restored manager waits for its recovery only under systemd.
        let env = &mut spare.swarmd().env;
        env.push(("NOTIFY_SOCKET".into(), "@unused".into()));
        pair::spawn(spare.swarmd());
        spare.sh(&format!(
            "echo {key} | docker swarm unlock; docker swarm init --force-new-cluster"
        ));
        spare.wait_output(
            "docker node inspect host4 host5 -f {{.Status.State}} | xargs",
            "ready ready",
        );
        spare.sh("swarmctl cluster resume --yes");
        spare.wait_output("docker ps -q | wc -l", "1");
        assert_eq!(worker.sh("docker ps -q"), container);
    }
}
