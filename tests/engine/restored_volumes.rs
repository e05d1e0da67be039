//! The volumes of a server that is restored on a new host.

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::{assert_contains, engine_available};
use crate::migration::{BACKUPS, swarmctl_migrate};
use crate::restore::{BACK_UP, DOCTOR, restore};

const VOLUMES_DIR: &str = "echo $(docker info -f {{.DockerRootDir}})/volumes";
/// Prints the services that have a container, whether or not it has started.
const PREPARED: &str = "docker ps -a --format {{.Names}} | cut -d. -f1 | sort | xargs";

/// A backup has no volumes. After a restore on a new host, a service whose volume is missing or
/// empty must not start without its data. It waits until the operator accepts the volume.
///
/// A revert, which hands the swarm back to Docker's own manager, would end that wait. So it is
/// refused while a service waits, and succeeds afterwards.
#[test]
fn service_waits_for_a_volume_that_was_not_copied() {
    if !engine_available() {
        return;
    }

    // Start the old host. It leaves port 2377 free for Docker's manager, which the revert starts.
    let lan = Lan::new();
    let mut old = Machine::start(&lan, Setup::Pair);
    old.sh("docker swarm init --listen-addr 0.0.0.0:2378");

    // Four services and their volumes are named after their fate: the volume is copied in time,
    // copied late or left empty, or the service is removed. Of two more, `reader` also mounts the
    // volume `late`, and `plain` has none.
    //
    // The wait must not depend on how a service is placed. So `late` has the affinity `prefer`,
    // which normally lets a task start without its data, `empty` is pinned to the node, and
    // `reader` is global.
    for (name, flags) in [
        ("copied", ""),
        ("removed", ""),
        ("late", "--label swarmmanager.volume-affinity=prefer"),
        ("empty", "--constraint node.id==$(docker node ls -q)"),
    ] {
        let flags = format!("--user 70 --mount src={name},dst=/data {flags}");
        old.create_service(name, &flags);
    }
    old.create_service("reader", "--mode global --mount src=late,dst=/data,ro");
    old.create_service("plain", "");
    old.wait_output("docker service ls | grep -c 1/1", "6");

    // Give each volume a file, and an owner (the services' user 70) and a mode that must survive
    // the move. Then back up the host and turn it off.
    let from = old.sh(VOLUMES_DIR);
    old.sh(&format!(
        "for dir in {from}/*/_data; do \
         echo rows >$dir/table; chown 70:70 $dir; chmod 700 $dir; done"
    ));
    let backup = old.sh(BACK_UP);
    old.power_off();

    // Prepare three volumes on a new host: `copied` with its data, a second copy of that data under
    // the name `newer`, which the backup does not know, and `empty` without any. An Engine finds
    // volume directories only when it starts. This one is already running, so it does not list the
    // two copies as volumes, and their data must be used all the same.
    let mut new = Machine::start(&lan, Setup::Pair);
    let to = new.sh(VOLUMES_DIR);
    new.sh(&format!(
        "cp -a {from}/copied {to}; cp -a {from}/copied {to}/newer; docker volume create empty"
    ));

    // Restore the backup, with a flag that the revert will need. The report has no advice on how
    // former managers rejoin, since this was the only one. It gives a remedy for each missing
    // volume.
    new.swarmd().flags.push("--allow-engine-managers".into());
    restore(&mut new, &backup);
    let report = new.sh("swarmctl cluster recover --yes");
    assert!(!report.contains("former manager"), "{report}");
    let remedy = format!("{to}/late/_data, and then run `swarmctl volume accept late`");
    assert_contains(&report, &remedy);
    assert_contains(&report, "`swarmctl volume accept --allow-empty empty`");
    new.sh("docker service rm removed");

    // Only the services that have their data, or need none, get a container: `PREPARED` lists the
    // services with one, started or not. Nothing has created an empty `late` either.
    let assert_has_data = |service: &str| {
        let read = "sh -c 'stat -c %u:%a /data; cat /data/table'";
        let script = format!("docker exec $(docker ps -q -f name=^{service}) {read}");
        new.wait_output(&script, "70:700\nrows");
    };
    assert_has_data("copied");
    new.wait_output(PREPARED, "copied plain");
    new.sh(&format!("test ! -e {to}/late"));

    // The others say what they wait for. Doctor reports all three: `late`, `reader` and `empty`.
    let wait = "waits for volume late, which is absent or empty";
    for command in ["docker service ps --no-trunc", "swarmctl service explain"] {
        new.wait_contains(&format!("{command} late || true"), wait);
    }
    new.wait_output(
        &format!("({DOCTOR}) | grep -c 'CRITICAL volume_unavailable'"),
        "3",
    );

    // Neither a revert nor a mistaken `volume accept` ends that wait. Accepting fails for a volume
    // without data, and fails as a whole if one of the names is unknown.
    let refusal = swarmctl_migrate(&new, &format!("revert --force {BACKUPS}")).unwrap_err();
    assert_contains(&refusal, "volumes of a restored host: empty, late\n");
    new.assert_fails("swarmctl volume accept late", "without data");
    new.assert_fails(
        "swarmctl volume accept --allow-empty late typo",
        "volume typo",
    );

    // Copy `late`, but accept only `empty`, which becomes the third running service. `late` keeps
    // waiting although its files are there, because the copy may be incomplete.
    new.sh(&format!("cp -a {from}/late {to}"));
    new.sh("swarmctl volume accept --allow-empty empty");
    new.wait_output("docker service ls | grep -c 1/1", "3");
    assert_eq!(new.sh(PREPARED), "copied empty plain");

    // Once accepted, `late` starts with its data, and `reader` starts too. A new service finds its
    // data in the volume `newer`, which makes six running services.
    new.sh("swarmctl volume accept late");
    assert_has_data("late");
    new.create_service("newer", "--user 70 --mount src=newer,dst=/data");
    assert_has_data("newer");
    new.wait_output("docker service ls | grep -c 1/1", "6");

    // Only the volume of the removed service is still awaited, and that does not hold up a revert.
    assert_contains(
        &new.sh("swarmctl cluster resume --dry-run"),
        "which no service mounts: removed",
    );
    let output = swarmctl_migrate(&new, &format!("revert --force {BACKUPS}")).unwrap();
    assert_contains(&output, "all managers are Docker Engines");
}

#[test]
fn copied_volume_with_a_device_needs_no_files_of_its_own() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut old = Machine::start(&lan, Setup::Pair);
    old.sh("docker swarm init");
    let device = old.sh("mkdir $STATE-device; echo rows >$STATE-device/table; echo $STATE-device");
    for name in ["early", "late"] {
        old.sh(&format!(
            "docker volume create -o type=none -o o=bind -o device={device} {name}"
        ));
        old.create_service(name, &format!("--mount src={name},dst=/data"));
    }
    let bare = old.sh("mkdir $STATE-bare; echo $STATE-bare");
    old.sh(&format!(
        "docker volume create -o type=none -o o=bind -o device={bare} bare"
    ));
    old.create_service("bare", "--mount src=bare,dst=/data");
    old.wait_output("docker service ls | grep -c 1/1", "3");
    let from = old.sh(VOLUMES_DIR);
    let backup = old.sh(BACK_UP);
    old.power_off();

    // Docker finds the first copy when it restarts, and does not know of the second.
    let mut new = Machine::start(&lan, Setup::Pair);
    let to = new.sh(VOLUMES_DIR);
    let copy =
        |name: &str| format!("mkdir -p {to}/{name}/_data; cp {from}/{name}/opts.json {to}/{name}");
    new.sh(&copy("early"));
    new.reboot_at(new.host.ip);
    new.sh(&copy("late"));
    new.sh(&copy("bare"));
    restore(&mut new, &backup);

    let report = new.sh("swarmctl cluster recover --yes 2>&1");
    for needless in ["Volume early", "Volume late", "Warning", "silent nodes"] {
        assert!(!report.contains(needless), "{report}");
    }
    assert_contains(&report, &format!("Node {},", new.sh("docker node ls -q")));
    let advice = new.sh(&format!("swarm-db restore {backup} $STATE-again"));
    assert!(!advice.contains("other nodes"), "{advice}");

    // A bound directory without files is awaited like any empty volume.
    assert_contains(&report, &format!("copy its files to {bare},"));
    new.sh(&format!(
        "echo rows >{bare}/table; swarmctl volume accept bare"
    ));
    new.wait_output(
        "for id in $(docker ps -q); do docker exec $id cat /data/table; done",
        "rows\nrows\nrows",
    );
    new.swarmd().assert_no_warning();
}

/// Provisioning often creates a database's directory, so its existence proves nothing.
#[test]
fn service_waits_for_a_directory_that_is_empty() {
    if !engine_available() {
        return;
    }
    let temp = tempfile::tempdir_in("/var/tmp").unwrap();
    let dir = temp.path().display();
    let lan = Lan::new();
    let mut old = Machine::start(&lan, Setup::Pair);
    old.sh(&format!(
        "docker swarm init; cd {dir}; mkdir copied empty; echo rows >copied/table"
    ));
    for name in ["copied", "empty"] {
        old.create_service(
            name,
            &format!("--mount type=bind,src={dir}/{name},dst=/data"),
        );
    }
    old.wait_output("docker service ls | grep -c 1/1", "2");
    let backup = old.sh(BACK_UP);
    old.power_off();

    let mut new = Machine::start(&lan, Setup::Pair);
    restore(&mut new, &backup);
    let report = new.sh("swarmctl cluster recover --yes");
    let accept = format!("swarmctl volume accept {dir}/empty");
    assert_contains(&report, &format!("`{accept}`"));
    new.wait_output(PREPARED, "copied");

    new.assert_fails(&accept, "without data");
    new.sh(&format!("echo rows >{dir}/empty/table; {accept}"));
    new.wait_output(PREPARED, "copied empty");
}
