//! The kinds of data, hosts and services that can move.

use serde_json::{Value, json};

use super::{Site, available, commands_in};
use crate::harness::{assert_contains, newest_engine_available};

/// A path that would run a command if it reached a shell unquoted.
const PATH: &str = "/srv/it's $(touch pwned) a;b";

/// Creates all kinds of files in the working directory.
const CREATE: &str = "
mkdir -p 'a dir/empty'; echo x >'a dir/fïle'; ln 'a dir/fïle' hard; ln -s ../../../../etc/passwd outside
mkfifo fifo; chown 3000000:4321 'a dir'; chmod 4750 hard; chmod 1777 'a dir/empty'
touch -d 2020-02-03 hard; chown 999 .; chmod 710 .";
const LIST: &str = "find . ! -name blob -printf '%p %y %m %U %G %n %l\\n' | sort; stat -c %Y hard";

#[test]
fn directories_and_files_move_through_the_managers_host_to_a_newer_engine() {
    if !available() {
        return;
    }
    let mut site = Site::start_with(1, || _ = newest_engine_available());
    let path = PATH.replace('\'', r"'\''");
    let in_dir = |script: &str| format!("cd '{path}'\n{script}");
    site.on("host1").sh(&format!(
        "mkdir '{path}' /srv/settings; echo old >/srv/settings/own; echo secret >/srv/acme.db\n{}",
        in_dir(CREATE)
    ));
    site.manager()
        .sh("mkdir /srv/settings; echo new >/srv/settings/own");
    site.start_app(&format!(
        "--mount 'type=bind,src={path},dst=/files' --mount type=bind,src=/srv/acme.db,dst=/acme.db \
         --mount 'type=bind,src={path}/a dir,dst=/nested' --mount type=bind,src=/srv/settings,dst=/settings,ro"
    ));
    let listing = site.on("host1").sh(&in_dir(LIST));

    // The manager's own host needs no ssh.
    site.servers.remove(2);
    let report = site.sh("swarmctl service move --yes --format json app host3");
    let mut report: Value = serde_json::from_str(&report).unwrap();
    let data = report["data"].take();
    assert_eq!(
        report,
        json!({ "outcome": "moved", "replicas": ["app.1"], "node": "host3", "data": null })
    );
    let actions = data.as_array().unwrap().iter().map(|it| &it["action"]);
    assert_eq!(
        Vec::from_iter(actions),
        ["copy", "copy", "nested", "keep", "copy"],
        "{data}"
    );
    assert!(data[4]["bytes"].as_u64() > Some(4_000_000), "{data}");

    site.assert_app_is_whole_on("host3");
    assert_eq!(site.sh(&in_dir(LIST)), listing);
    assert_eq!(site.sh("cat /srv/acme.db /srv/settings/own"), "secret\nnew");
    assert_contains(
        &site.sh("swarmctl service move app host3"),
        "on host3 already",
    );

    // From there to a worker, which gets the directory that it lacks.
    site.sh(
        "docker context create two --docker host=ssh://root@192.0.2.2:22
             echo y | swarmctl service move app.1 host2 --target-engine two",
    );
    site.assert_app_is_whole_on("host2");
    assert_eq!(site.on("host2").sh(&in_dir(LIST)), listing);
    assert_eq!(site.on("host2").sh("cat /srv/settings/own"), "new");
    assert_eq!(
        site.sh(&format!(
            "find /pwned {} -name pwned 2>/dev/null || true",
            site.home.path().display()
        )),
        ""
    );
    site.assert_nothing_is_left();
}

#[test]
fn ssh_asks_once_per_host_and_nothing_overwrites_its_question() {
    if !available() {
        return;
    }
    let site = Site::start(1);
    site.start_app("");

    // This ssh asks whenever it may, and the answer takes a moment. With PASSWORD, it needs that answer.
    let ssh = r#"#!/bin/sh
        case $* in
        *BatchMode=yes*) [ -z "$PASSWORD" ] || { echo 'Permission denied (password).' >&2; exit 255; } ;;
        *) printf 'Continue? ' >/dev/tty; sleep 0.5; echo typed >/dev/tty ;;
        esac
        exec /usr/bin/ssh "$@""#;
    std::fs::write(site.shared("ssh"), ssh).unwrap();
    let shared = site.shared.path().display();
    site.sh(&format!("chmod +x {shared}/ssh"));
    let move_at_terminal = |password: &str| {
        site.sh(&format!(
            "PASSWORD={password} PATH={shared}:$PATH TERM=xterm \
             script -qc 'stty cols 80; swarmctl service move -y app host2' /dev/null"
        ))
    };

    // A login that asks each time is refused before the replica stops.
    let tasks = site.sh("docker service ps -q app");
    let screen = move_at_terminal("needed");
    for part in ["denied", "ssh-copy-id"] {
        assert_contains(&screen, part);
    }
    assert_eq!(site.sh("docker service ps -q app"), tasks);
    site.assert_app_is_whole_on("host1");

    let screen = move_at_terminal("");
    assert_contains(&screen, "Checking both nodes");
    for text in ["Continue?", "Continue? typed"] {
        assert_eq!(screen.matches(text).count(), 2, "{screen:?}");
    }
    site.assert_app_is_whole_on("host2");
}

#[test]
fn reader_and_dumps_come_along_from_a_drained_node() {
    if !available() {
        return;
    }
    let site = Site::start(1);
    let (source, target) = (site.on("host1"), site.on("host2"));
    source.sh("mkdir /srv/files /srv/reports /srv/nightly; echo monday >/srv/nightly/dump");
    site.start_app("--mount src=files,dst=/files,volume-opt=o=bind,volume-opt=type=none,volume-opt=device=/srv/files");
    site.with_only_host1(
        "docker service create -q --no-resolve-image --name reader --stop-grace-period 0s --update-monitor 1ms \
             --mount type=bind,src=/srv/files,dst=/files,ro --mount type=bind,src=/srv/reports,dst=/out \
             $IMAGE sleep 1000
         docker service create -d --no-resolve-image --name dump --mode replicated-job --restart-condition none \
             --label 'swarmmanager.schedule=0 0 29 2 *' --mount src=data,dst=/data,ro \
             --mount type=bind,src=/srv/nightly,dst=/out $IMAGE cp /data/blob /out",
    );
    // An agent on each node that only reads is no obstacle.
    site.sh("docker service create -q --no-resolve-image --name agent --mode global --stop-grace-period 0s \
             --update-monitor 1ms --mount src=data,dst=/data,ro $IMAGE sleep 1000");

    let plan = site.sh("swarmctl plan node drain host1 || true");
    assert_contains(&plan, "`swarmctl service move app.1 NODE`");
    site.sh("docker node update --availability drain host1");
    site.manager().wait_contains(
        "swarmctl service explain app",
        "`swarmctl service move app.1 NODE`",
    );

    // The task would get this volume instead of the copied directory.
    target.sh("docker volume create files");
    let refusal = site
        .manager()
        .try_sh("swarmctl service move -y app host2")
        .unwrap_err();
    assert_contains(&refusal, "node host2 has another volume files");
    target.sh(commands_in(&refusal)[0]);

    site.sh("swarmctl service move -y app host2; swarmctl service run --quiet dump");
    site.assert_app_is_whole_on("host2");
    site.wait_until_on("reader", "host2");
    assert_eq!(target.sh("ls /srv/nightly | xargs"), "blob dump");
}

#[test]
fn one_member_of_three_moves_within_its_budget() {
    if !available() {
        return;
    }
    let site = Site::start(1);
    site.sh(
        "docker service create -q --no-resolve-image --name ring --replicas 3 --restart-delay 0s \
             --stop-grace-period 0s --update-monitor 1ms --label swarmmanager.max-unavailable=1 \
             --mount 'src=ring{{.Task.Slot}},dst=/data' --env 'SLOT={{.Task.Slot}}' $IMAGE \
             sh -c 'echo $SLOT >>/data/starts; exec sleep 100000'",
    );
    let on = |hostname| {
        site.on(hostname)
            .sh("docker ps --format {{.Names}} | cut -d. -f1,2")
    };
    let (member, others) = (on("host1"), [site.on("host2"), site.on("host3")]);
    let containers = others.map(|it| it.sh("docker ps -q"));

    site.manager().assert_fails(
        "swarmctl service move -y ring host2",
        "name one, as in ring.1",
    );

    // While another member is down, this one must not stop.
    site.sh("docker node update --availability drain host3");
    site.wait_until_on("ring", "host1 host2");
    let command = format!("swarmctl service move -y {member} host2");
    let refusal = site.manager().try_sh(&command).unwrap_err();
    assert_contains(&refusal, "(swarmmanager.max-unavailable)");
    assert!(
        commands_in(&refusal).is_empty() && on("host1") == member,
        "{refusal}"
    );
    site.sh("docker node update --availability active host3");
    site.manager()
        .wait_output("docker service ls --format {{.Replicas}}", "3/3");
    let third = others[1].sh("docker ps -q");

    // The budget counts that member once it has run for the monitor period.
    site.manager().wait_contains(&command, "Moved");
    site.wait_until_on("ring", "host2 host3");
    assert_contains(&others[0].sh("docker ps -q"), &containers[0]);
    assert_eq!(others[1].sh("docker ps -q"), third);
    let slot = member.trim_start_matches("ring.");
    let starts = format!("docker exec $(docker ps -qf name={member}) cat /data/starts");
    others[0].wait_output(&starts, &format!("{slot}\n{slot}"));
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn target_without_a_shell_gets_time_to_write() {
        if !available() {
            return;
        }
        let site = Site::start(1);
        site.start_app("");
        let keys = site.home.path().join(".ssh/authorized_keys");
        site.sh(&format!(
            "sed -i 's/^/restrict,command=\"docker system dial-stdio\" /' {}",
            keys.display()
        ));

        let output = site.sh("swarmctl service move -y app host2 2>&1");
        assert_contains(&output, "volume data  3.8");
        assert_contains(&output, "Waiting a minute for node host2");
        site.assert_app_is_whole_on("host2");
    }
}
