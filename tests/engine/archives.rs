//! Recovery as Docker's manual has it: from an archive of Docker's swarm directory, or from a copy
//! of the state directory.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::mounts::{Fault, FaultyMount};
use crate::harness::{assert_contains, engine_available, pair};

const FORCE: &str = "docker swarm init --force-new-cluster";

/// Starts a pair with scheduled backups, as on a packaged host.
fn start_pair(lan: &Lan) -> Machine {
    let mut machine = Machine::prepare(lan, Setup::Pair);
    let swarmd = machine.swarmd();
    let flag = format!("--backup-dir={}-backups", swarmd.state_dir().display());
    swarmd.flags.push(flag);
    // A restored manager waits for its recovery only under systemd.
    swarmd.env.push(("NOTIFY_SOCKET".into(), "@unused".into()));
    machine.start_pair();
    machine
}

fn swarm_dir(machine: &Machine) -> String {
    machine.engine.swarm_dir().display().to_string()
}

/// Returns a script that counts the complete backups in the machine's swarm directory.
fn count_mirrors(machine: &Machine) -> String {
    format!("find {} -name 'backup-*[0-9]' | wc -l", swarm_dir(machine))
}

fn lose_state(machine: &mut Machine) {
    machine.swarmd().kill();
    machine.sh("rm -r $STATE");
    pair::spawn(machine.swarmd());
}

#[track_caller]
fn assert_refused(machine: &Machine, command: &str, expected: &str) {
    machine.assert_fails(command, expected);
    assert_eq!(machine.sh("ls -A $STATE | xargs"), "LOCK node.sock");
    assert_eq!(machine.sh(&count_mirrors(machine)), "1");
}

#[test]
fn faulty_copy_in_dockers_directory_fails_alone() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut machine = start_pair(&lan);
    machine.sh("docker swarm init");
    machine.wait_output(&count_mirrors(&machine), "1");
    let mirror = machine.engine.swarm_dir().join("swarmd-backup");
    let count_findings = "swarmctl doctor | grep 'backup_failed.*swarm directory' | wc -l";

    for (fault, findings) in [
        (Fault::Absent, "0"),
        (Fault::ReadOnly, "1"),
        (Fault::Full, "1"),
        (Fault::Hung, "1"),
    ] {
        let Some(mount) = FaultyMount::cover(&mirror, fault) else {
            return;
        };
        machine.sh("swarmctl backup create");
        machine.wait_output(count_findings, findings);

        // A forced recovery, a stop, a start and a write do not need the copy.
        machine.sh(FORCE);
        assert!(machine.swarmd().stop().0.success(), "{fault:?}");
        machine.swarmd().start_and_wait_ready();
        machine.wait_contains("docker node ls", "Leader");
        machine.sh(&format!("echo x | docker config create {fault:?} -"));

        drop(mount);
        machine.sh("swarmctl backup create");
        machine.wait_output(count_findings, "0");
    }
}

/// Docker's manual restores a swarm from an archive of its swarm directory. That also works for a
/// pair (`swarmd` in front of an Engine), which mirrors its newest backup into that directory.
///
/// The test also checks that doctor reports a failed mirror, that an unsafe restore is refused, and
/// that a service waits for its volume, which the archive lacks.
#[test]
fn archive_restores_on_a_new_host() {
    if !engine_available() {
        return;
    }

    // The old host takes scheduled backups; wait until the first is mirrored. It then runs two
    // services: `web` has a secret and is pinned to the node, and `db` has "42" in a volume.
    let lan = Lan::new();
    let mut old = start_pair(&lan);
    old.sh("docker swarm init; echo hunter2 | docker secret create password -");
    old.wait_output(&count_mirrors(&old), "1");
    let id = old.sh("docker info -f {{.Swarm.NodeID}}");
    old.create_service(
        "web",
        &format!("--secret password --constraint node.id=={id}"),
    );
    old.create_service("db", "--mount src=orders,dst=/data");
    old.wait_output("docker service ls | grep -c 1/1", "2");
    old.sh("docker exec $(docker ps -q -f name=^db) sh -c 'echo 42 >/data/rows'");

    // Doctor reports if the mirror cannot be written, here because a file has taken its place. The
    // finding stays until a backup succeeds again.
    let mirror = format!("{}/swarmd-backup", swarm_dir(&old));
    old.wait_output(&format!("rm -r {mirror}; echo >{mirror}"), "");
    old.sh("swarmctl backup create");
    old.wait_output(
        "swarmctl doctor | grep -c 'backup_failed.*swarm directory'",
        "1",
    );
    old.sh(&format!("rm {mirror}; swarmctl backup create"));
    old.wait_output("swarmctl doctor | grep backup_failed | wc -l", "0");

    // Archive Docker's swarm directory, as an operator's job would. A scheduled backup may replace
    // the mirror meanwhile, so repeat until the archive has exactly one backup. Each backup has one
    // file named BACKUP.
    let archive = old.sh("echo $STATE.tar");
    let save = format!(
        "tar -cf {archive} -C {} .; tar -tf {archive} | grep -c BACKUP",
        swarm_dir(&old)
    );
    old.wait_output(&save, "1");

    // The new host refuses the archive while the old host runs. `FORCE` is `docker swarm init
    // --force-new-cluster`. `assert_refused` also checks that the failed command has written no
    // state and has kept the unpacked backup.
    let mut new = start_pair(&lan);
    let unpack = format!("tar -xf {archive} -C {}", swarm_dir(&new));
    new.sh(&unpack);
    assert_refused(&new, FORCE, "still has the cluster's state");

    // Turn the old host off, and restart Docker on the unpacked directory. The new host still
    // refuses a backup with a truncated or missing file.
    old.power_off();
    new.engine.restart();
    for damage in ["truncate -s 9 raft/db/1/*.sst", "rm BACKUP"] {
        new.sh(&format!(
            "cd {}/swarmd-backup/*[0-9]; {damage}",
            swarm_dir(&new)
        ));
        assert_refused(&new, FORCE, "damaged or incomplete");
    }

    // Unpack the intact backup again. A plain `init` is refused with a pointer to the recovery
    // command, and so is a forced one with an invalid address.
    new.sh(&format!("{unpack} ./swarmd-backup"));
    assert_refused(&new, "docker swarm init", "swarmctl cluster recover");
    assert_refused(
        &new,
        &format!("{FORCE} --advertise-addr nowhere"),
        "advertise address",
    );

    // A dry run gives the age of the backup, which is seconds or minutes.
    let preview = new.sh("swarmctl cluster recover --dry-run");
    assert!(
        preview.contains("s ago") || preview.contains("m ago"),
        "{preview}"
    );

    // The new host becomes the same node. A restored cluster is paused, and `resume` says that the
    // state comes from the backup in the swarm directory. Then the pinned service runs with its
    // secret.
    assert_contains(&new.sh(FORCE), &id);
    assert_contains(
        &new.sh("swarmctl cluster resume --yes"),
        "swarm directory, made",
    );
    new.wait_output(
        "docker exec $(docker ps -q -f name=^web) cat /run/secrets/password",
        "hunter2",
    );

    // The archive has no volumes, and the database must not start without its own.
    new.wait_output(
        "docker service ps --no-trunc db | grep -c 'waits for volume orders'",
        "1",
    );
    assert_eq!(new.sh("docker ps -aq -f name=^db"), "");

    // Once the operator has copied and accepted the volume, the database has its rows.
    new.sh(&format!(
        "cp -a {}/../volumes/orders {}/../volumes; swarmctl volume accept orders",
        swarm_dir(&old),
        swarm_dir(&new)
    ));
    new.wait_output(
        "docker exec $(docker ps -q -f name=^db) cat /data/rows",
        "42",
    );

    // Like the old host, the new one keeps exactly one backup in its swarm directory.
    new.wait_output(&count_mirrors(&new), "1");
}

#[test]
fn older_copy_of_the_state_directory_destroys_nothing() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut server = Machine::start(&lan, Setup::Pair);
    server.sh("docker swarm init");
    server.swarmd().stop();
    server.sh("cp -a $STATE $STATE-copy");
    server.swarmd().start_and_wait_ready();
    server.create_service("uploads", "--mount dst=/anonymous");
    server.wait_output("docker service ls | grep -c 1/1", "1");
    let container = server.sh("docker ps -q");

    server.swarmd().flags.push("--force-new-cluster".to_owned());
    for put_back in ["cp -a", "swarm-db restore"] {
        server.swarmd().kill();
        server.sh(&format!("rm -r $STATE; {put_back} $STATE-copy $STATE"));
        server.swarmd().start_and_wait_ready();
        let report = server.wait_contains("swarmctl cluster resume --dry-run", &container);
        assert_contains(&report, "The cluster is paused");
        assert_eq!(server.sh("docker ps -q"), container);
    }
    server.sh("swarmctl cluster resume --yes");
    assert_eq!(server.sh("docker volume ls -q | wc -l"), "1");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn wrong_backup_on_a_new_host_is_not_saved_and_can_be_replaced() {
        const BACK_UP: &str = "swarmctl backup create";
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let mut old = start_pair(&lan);
        old.sh("docker swarm init");
        let empty = old.sh(BACK_UP);
        old.create_service("web", "");
        old.create_service("db", "--mount src=orders,dst=/data");
        old.wait_output("docker service ls | grep -c 1/1", "2");
        let current = old.sh(BACK_UP);
        old.power_off();

        let mut new = start_pair(&lan);
        for backup in [empty, current] {
            new.swarmd().kill();
            new.sh(&format!("rm -r $STATE; swarm-db restore {backup} $STATE"));
            pair::spawn(new.swarmd());
            new.swarmd().wait_line("swarmctl cluster recover");
            assert_contains(&new.sh("swarmctl cluster recover"), "The cluster is paused");
            new.sh("test ! -e $STATE-backups");
        }
        assert_contains(
            &new.sh("swarmctl cluster resume --yes"),
            "volume accept orders",
        );
        new.wait_output("docker ps -q -f name=^web | wc -l", "1");
        assert_eq!(new.sh("docker ps -aq -f name=^db"), "");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn mirror_replaces_a_lost_state_directory() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let mut server = start_pair(&lan);
        server.sh("docker swarm init");
        server.create_service("web", "");
        server.wait_output("docker service ls | grep -c 1/1", "1");
        server.sh("swarmctl backup create");
        let container = server.sh("docker ps -q");

        // An earlier attempt was interrupted. Nothing differs, and the cluster still waits.
        server.swarmd().kill();
        server.sh("rm -r $STATE/raft; mkdir $STATE/.restoring");
        server.swarmd().flags.push("--force-new-cluster".to_owned());
        server.swarmd().start_and_wait_ready();
        server.swarmd().flags.pop();
        assert_contains(
            &server.sh("swarmctl cluster resume --yes"),
            "The cluster is paused",
        );

        server.sh("docker swarm update --autolock; docker swarm unlock-key -q >$STATE.key");
        server.wait_output("swarmctl backup create 2>&1 | grep -c 'unlock key'", "1");
        lose_state(&mut server);
        let error = server.try_sh("swarmctl cluster recover").unwrap_err();
        let remedy = error.split('`').nth(1).expect(&error);
        let restore = remedy
            .strip_prefix("systemctl stop swarmd && ")
            .expect(remedy);
        server.swarmd().stop();
        server.sh(&restore.replace("FILE", "$STATE.key"));
        let file = server.sh("echo correct horse battery >$STATE.phrase; echo $STATE.phrase");
        server
            .swarmd()
            .flags
            .push(format!("--backup-passphrase-file={file}"));
        server.swarmd().start_and_wait_for_socket();
        server.sh("swarmctl cluster recover --yes --unlock-key-file $STATE.key");
        assert_eq!(server.sh("docker ps -q"), container);

        server.sh("swarmctl backup create");
        lose_state(&mut server);
        server.assert_fails(FORCE, "swarm-db restore --passphrase-file");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn former_manager_keeps_no_mirror() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let mut first = start_pair(&lan);
        let second = start_pair(&lan);
        first.sh("docker swarm init");
        second.join(&first, "manager");
        second.wait_output(&count_mirrors(&second), "1");
        first.sh("docker node demote host2");
        second.wait_output(&count_mirrors(&second), "0");

        first.wait_output(&count_mirrors(&first), "1");
        first.swarmd().stop();
        first.sh("swarmd leave --force --state-dir $STATE");
        assert_eq!(first.sh(&count_mirrors(&first)), "0");
    }
}
