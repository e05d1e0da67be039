//! The records of local volumes, as `swarmctl` shows and changes them.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use crate::harness::members::{start_joiner, start_managers, wait_converged};
use crate::harness::process::Process;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, failure_stderr, output_text, wait_for};

fn ctl(node: &Swarmd, command: &str) -> String {
    node.ctl(&Vec::from_iter(command.split(' ')))
}

/// Waits until a command's output, with its whitespace collapsed, ends with `expected`.
fn wait_output(node: &Swarmd, command: &str, expected: &str) {
    wait_for(&format!("{command} prints {expected}"), TIMEOUT, || {
        let output = Vec::from_iter(ctl(node, command).split_whitespace()).join(" ");
        output.ends_with(expected).then_some(()).ok_or(output)
    });
}

#[test]
fn drain_does_not_wait_for_tasks_that_need_the_drained_node() {
    let manager = Swarmd::start(&["--executor", "sim"]);
    for flags in [
        "shop_db --mount source=data,target=/d",
        "shop_api --label swarmmanager.after=db",
        "shop_web --label swarmmanager.after=api",
        "shop_proxy --constraint node.role==manager",
        "shop_cache",
    ] {
        let create = "service create --update-monitor 0s --label com.docker.stack.namespace=shop";
        ctl(&manager, &format!("{create} --name {flags} app:1"));
    }
    let _worker = start_joiner(&manager, "worker", &["--executor=sim", "--hostname=other"]);
    wait_output(&manager, "node ls --format {{.Status}}", "Ready Ready");
    let drain =
        |node, timeout| manager.ctl_output(&["node", "drain", "-wy", "--timeout", timeout, node]);
    // A replacement gives up on its dependency only after two minutes.
    let output = drain("self", "60s");
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    assert_contains(&text, "shop_proxy.1: no suitable node");
    assert_contains(&text, "shop_db.1 is not running: waits for volume data");

    // The cache is tied to no node, so the drain of the last active one must not begin.
    let error = failure_stderr(&drain("other", "60s"));
    assert_contains(&error, "which is still drained");
    assert_contains(&ctl(&manager, "node ls --filter name=other"), "Active");
    let remedy = error.split('`').nth(1).unwrap();
    ctl(&manager, remedy.strip_prefix("swarmctl ").unwrap());
    let output = drain("other", "60s");
    assert!(output.status.success(), "{}", output_text(&output));
}

/// Runs a command that may fail, and returns its standard output and standard error.
fn report(node: &Swarmd, command: &str) -> String {
    output_text(&node.ctl_output(&Vec::from_iter(command.split(' '))))
}

/// Waits until the node with this hostname has `status` in `node ls`.
fn wait_status(manager: &Swarmd, hostname: &str, status: &str) {
    let command = format!("node ls --filter name={hostname} --format {{{{.Status}}}}");
    wait_output(manager, &command, status);
}

/// Waits until the error of the current task of the service `db` contains `expected`.
fn wait_task_error(manager: &Swarmd, expected: &str) {
    let errors = "service ps db --no-trunc --filter desired-state=running --format {{.Error}}";
    wait_for(&format!("the task reports {expected}"), TIMEOUT, || {
        let output = ctl(manager, errors);
        output.contains(expected).then_some(()).ok_or(output)
    });
}

/// The managers record which node has the data of a service's local volume, and the service waits
/// for that node. `node replace` moves that record, and `volume release` deletes it.
///
/// A row of `volume ls` has the volume, service, slot, node and state. The header ends in "DATA",
/// so an expected text that begins with that word is the whole table.
#[test]
fn records_follow_a_replaced_node_and_outlive_a_removed_one() {
    let manager = Swarmd::start(&[]);
    let (addr, token) = (manager.remote(), manager.token("worker"));
    let join = |name: &str| {
        let flags =
            format!("--executor sim --hostname {name} --join-addr {addr} --join-token {token}");
        Swarmd::start(&Vec::from_iter(flags.split(' ')))
    };
    let fails =
        |command: &str| failure_stderr(&manager.ctl_output(&Vec::from_iter(command.split(' '))));

    // A database starts on the node `old`, which is recorded as having its volume.
    ctl(&manager, "cluster update --dispatcher-heartbeat 1s");
    let mut old = join("old");
    let create = "service create -d --name db --restart-delay 0s \
                  --mount source=data,target=/d db:1";
    ctl(&manager, create);
    wait_output(&manager, "volume ls", "data db 1 old current");
    let json = manager.ctl_json(&["volume", "ls"]);
    assert_eq!(json["volumes"][0]["copies"][0]["service"], "db", "{json}");

    // A service that reads the volume runs on the same node.
    let create = "service create --name backup --update-monitor 0s \
                  --mount source=data,target=/d,readonly backup:1";
    ctl(&manager, create);

    // A node that is up cannot be replaced, and draining it does not move the database.
    let _new = join("new");
    wait_status(&manager, "new", "Ready");
    assert_contains(&fails("node replace old new"), "is not down");
    check_drain_leaves_database_waiting(&manager);

    // Once `old` is down, `new` can replace it and has the current copy of the volume.
    old.stop();
    wait_status(&manager, "old", "Down");
    ctl(&manager, "node replace old new");
    wait_output(&manager, "volume ls", "db 1 old (removed) left behind");

    // Releasing the copy that was left behind removes only its row.
    ctl(&manager, "volume release data --node old");
    wait_output(&manager, "volume ls", "DATA data db 1 new current");
    assert_contains(&fails("volume release other"), "volume other not found");

    // The record also outlives `new`. A second node of that name takes over, and is removed too.
    let _second_new = check_record_outlives_its_node(&manager, join);

    // With no record left, the database can start on other nodes.
    check_return_to_older_copy(&manager, join);
}

#[test]
fn doctors_replacement_of_a_dead_manager_works_as_printed() {
    let managers = start_managers(2);
    let manager = &managers[0];
    ctl(manager, "cluster update --dispatcher-heartbeat 1s");
    let mut old = start_joiner(manager, "manager", &["--executor=sim", "--hostname=old"]);
    let create = "service create -d --name db --mount source=data,target=/d db:1";
    ctl(manager, create);
    wait_output(manager, "volume ls", "data db 1 old current");
    let _new = start_joiner(manager, "worker", &["--executor=sim", "--hostname=new"]);
    assert_contains(&report(manager, "node replace old new"), "is not down");

    old.kill();
    let remedy = wait_for("doctor offers a replacement", TIMEOUT, || {
        let output = report(manager, "doctor");
        let mut commands = output.split('`');
        let remedy = commands.find_map(|it| it.strip_prefix("swarmctl node replace "));
        remedy.map(str::to_owned).ok_or(output.clone())
    });
    let command = format!("node replace {}", remedy.replace("NODE", "new"));
    assert_contains(&report(manager, &command), "promote another node");

    wait_converged(&managers);
    let running = "service ps db --filter desired-state=running --format {{.Node}}";
    wait_output(manager, running, "new");
    assert_eq!(ctl(manager, "node ls --quiet --filter name=old"), "");
}

#[test]
fn node_that_returns_during_the_question_keeps_its_homes() {
    let manager = &start_managers(1)[0];
    ctl(manager, "cluster update --dispatcher-heartbeat 1s");
    let mut old = start_joiner(manager, "worker", &["--executor=sim", "--hostname=old"]);
    let create = "service create -d --name db --mount source=data,target=/d db:1";
    ctl(manager, create);
    wait_output(manager, "volume ls", "data db 1 old current");
    let _new = start_joiner(manager, "worker", &["--executor=sim", "--hostname=new"]);
    let status = "node ls --filter name=old --format {{.Status}}";
    old.kill();
    wait_output(manager, status, "Down");

    // `script` gives the command a terminal, at which it asks.
    let command = format!("{} node replace old new", env!("CARGO_BIN_EXE_swarmctl"));
    let mut replace = Process::spawn(
        Command::new("script")
            .args(["-qec", &command, "/dev/null"])
            .env("SWARM_SOCKET", manager.socket())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped()),
    );
    let mut screen = BufReader::new(replace.0.stdout.take().unwrap());
    let mut question = Vec::new();
    screen.read_until(b'?', &mut question).unwrap();
    assert_contains(&String::from_utf8(question).unwrap(), "have that data?");

    old.remove_join_flags();
    old.start_and_wait_ready();
    wait_output(manager, status, "Ready");
    writeln!(replace.0.stdin.as_ref().unwrap(), "y").unwrap();
    let mut answer = String::new();
    screen.read_to_string(&mut answer).unwrap();

    assert_contains(&answer, "it is not down");
    wait_output(manager, "volume ls", "data db 1 old current");
}

/// Drains the node `old`, which runs `db` and `backup`, the reader of its volume.
fn check_drain_leaves_database_waiting(manager: &Swarmd) {
    // A third service is tied to the node by a constraint.
    let create = "service create --name tied --update-monitor 0s \
                  --constraint node.hostname==old tied:1";
    ctl(manager, create);

    // At a terminal, a drain lists the three services that cannot move, and asks. A "no" changes
    // nothing.
    let at_terminal = "echo n | script -qec 'swarmctl node drain old' /dev/null || true";
    let socket = [("SWARM_SOCKET", manager.socket().display().to_string())];
    let question = crate::harness::recipe::run(at_terminal, manager.dir.path(), &socket);
    for part in [
        "waits for volume data on node old",
        "node.hostname==old",
        "0 to move, 3 without a place",
        "cancelled",
    ] {
        assert_contains(&question.output, part);
    }
    let availability = "node ls --filter name=old --format {{.Availability}}";
    wait_output(manager, availability, "Active");

    // Without a terminal the drain goes ahead, and the database waits for its data.
    ctl(manager, "service rm tied");
    let drain = manager.ctl_output(&["node", "drain", "--wait", "old"]);
    assert!(drain.status.success(), "{}", output_text(&drain));
    ctl(manager, "service rm backup");
    let text = output_text(&drain);
    assert_contains(&text, "db.1 is not running: waits for volume data");
    assert!(!text.contains("Warning"), "{text}");
    wait_task_error(manager, "waiting for volume data on node old");
}

/// Removes the node `new`, which has the only copy of the volume, and in the end releases all
/// copies. `join` starts a worker with the given hostname. Returns the second worker named `new`,
/// whose process runs until it is dropped.
fn check_record_outlives_its_node(manager: &Swarmd, join: impl Fn(&str) -> Swarmd) -> Swarmd {
    // The removal warns of the data, and the record stays.
    let removed_id = ctl(manager, "node ls --quiet --filter name=new");
    let removal = report(manager, "node rm --force new");
    for part in ["has the data of data", "node replace", "volume release"] {
        assert_contains(&removal, part);
    }
    wait_output(manager, "volume ls", "data db 1 new (removed) current");

    // A node that joins under the same hostname is offered as the replacement.
    let replacement = join("new");
    wait_task_error(manager, "swarmctl node replace");

    // The first `new` is the removed node, and the second the one that has just joined. The
    // removed node's copy is then released by its ID.
    ctl(manager, "node replace new new");
    manager.ctl(&["volume", "release", "data", "--node", removed_id.trim()]);
    wait_output(manager, "volume ls", "DATA data db 1 new current");

    // Start-first warns that two tasks will write to the volume.
    let update = report(manager, "service update -d --update-order start-first db");
    assert_contains(&update, "two tasks will share volume data");

    // Releasing the last copy deletes the record, so that only the header is left.
    ctl(manager, "node rm --force new");
    assert_contains(
        &report(manager, "volume release data --node new"),
        "volume data on node new (removed): db.1 may now start without it",
    );
    wait_output(manager, "volume ls", "NODE DATA");
    replacement
}

/// Gives the volume an older and a newer copy. A command that would switch the database between
/// them must say so. `join` starts a worker with the given hostname.
fn check_return_to_older_copy(manager: &Swarmd, join: impl Fn(&str) -> Swarmd) {
    // Pin the database to the new node `a`.
    let unpinned = humantime::format_rfc3339_nanos(SystemTime::now());
    let pin_to_a =
        "service update -d --update-order stop-first --constraint-add node.hostname==a db";
    ctl(manager, pin_to_a);
    let _nodes = [join("a"), join("b")];
    wait_output(manager, "volume ls", "DATA data db 1 a current");

    // Move it to `b`, so that `a` keeps an older copy.
    wait_status(manager, "b", "Ready");
    let before_move = humantime::format_rfc3339_nanos(SystemTime::now());
    let move_to_b = "service update -d --update-monitor 0s --constraint-rm node.hostname==a \
                     --constraint-add node.hostname==b db";
    ctl(manager, move_to_b);
    wait_output(manager, "volume ls", "b current data db 1 a left behind");

    // A restore of the pin to `a` says that it leaves the newer data behind.
    let restore = format!("history restore service/db --dry-run --at {before_move}");
    let plan = ctl(manager, &restore);
    assert_contains(&plan, "leaves volume data on node b behind");

    // A restore to before any pin stays on `b`, and says how to return to `a`.
    let restore = format!("history restore service/db --dry-run --at {unpinned}");
    wait_for("the restore names the way back", TIMEOUT, || {
        let output = ctl(manager, &restore);
        let is_named = output.contains("will use volume data on node b; to use the data on node a");
        is_named.then_some(()).ok_or(output)
    });

    // A release of the newer copy says that it leads back to the older one.
    ctl(manager, "node rm --force b");
    let release = report(manager, "volume release data --node b");
    assert_contains(&release, "db.1 returns to its older data on node a");
}
