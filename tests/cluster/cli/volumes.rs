//! The records of local volumes, as `swarmctl` shows and changes them.

use std::time::SystemTime;

use crate::harness::members::start_joiner;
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

    // A database gets its home on `old`. A row of `volume ls` has the volume, service, slot, node
    // and state. An expected text that begins with "DATA", the last word of the header, is the
    // first row.
    ctl(&manager, "cluster update --dispatcher-heartbeat 1s");
    let mut old = join("old");
    ctl(
        &manager,
        "service create -d --name db --restart-delay 0s --mount source=data,target=/d db:1",
    );
    wait_output(&manager, "volume ls", "data db 1 old current");

    let json = manager.ctl_json(&["volume", "ls"]);
    assert_eq!(json["volumes"][0]["copies"][0]["service"], "db", "{json}");

    // A reader of its volume follows it, and so is one of the services that cannot move below.
    ctl(
        &manager,
        "service create --name backup --update-monitor 0s --mount source=data,target=/d,readonly backup:1",
    );

    // A node that is up cannot be replaced.
    let _new = join("new");
    wait_output(
        &manager,
        "node ls --filter name=new --format {{.Status}}",
        "Ready",
    );
    assert_contains(&fails("node replace old new"), "is not down");

    // At a terminal, a drain lists the three services that cannot move, and asks. A "no" changes
    // nothing.
    ctl(
        &manager,
        "service create --name tied --update-monitor 0s --constraint node.hostname==old tied:1",
    );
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
    wait_output(
        &manager,
        "node ls --filter name=old --format {{.Availability}}",
        "Active",
    );

    // Without a terminal the drain goes ahead, and the database waits for its data.
    ctl(&manager, "service rm tied");
    let drain = manager.ctl_output(&["node", "drain", "--wait", "old"]);
    assert!(drain.status.success(), "{}", output_text(&drain));
    ctl(&manager, "service rm backup");
    let text = output_text(&drain);
    assert_contains(&text, "db.1 is not running: waits for volume data");
    assert!(!text.contains("Warning"), "{text}");
    let errors = "service ps db --no-trunc --filter desired-state=running --format {{.Error}}";
    wait_for("the task waits for its volume", TIMEOUT, || {
        let output = ctl(&manager, errors);
        let is_waiting = output.contains("waiting for volume data on node old");
        is_waiting.then_some(()).ok_or(output)
    });

    // Once `old` is down, `new` can replace it and becomes the home.
    old.stop();
    wait_output(
        &manager,
        "node ls --filter name=old --format {{.Status}}",
        "Down",
    );
    ctl(&manager, "node replace old new");
    wait_output(&manager, "volume ls", "db 1 old (removed) left behind");

    // Releasing the copy that was left behind removes only its row.
    ctl(&manager, "volume release data --node old");
    wait_output(&manager, "volume ls", "DATA data db 1 new current");
    assert_contains(&fails("volume release other"), "volume other not found");

    // The record outlives the removal of that node, which warns of the data.
    let new_id = ctl(&manager, "node ls --quiet --filter name=new");
    let removal = output_text(&manager.ctl_output(&["node", "rm", "--force", "new"]));
    for part in ["has the data of data", "node replace", "volume release"] {
        assert_contains(&removal, part);
    }
    wait_output(&manager, "volume ls", "data db 1 new (removed) current");

    // A node that joins under the same hostname is offered as the replacement.
    let _again = join("new");
    wait_for("the task offers the new node", TIMEOUT, || {
        let output = ctl(&manager, errors);
        output
            .contains("swarmctl node replace")
            .then_some(())
            .ok_or(output)
    });

    // The first `new` is the removed node, and the second the one that has just joined. The
    // removed node's copy is then released by its ID.
    ctl(&manager, "node replace new new");
    manager.ctl(&["volume", "release", "data", "--node", new_id.trim()]);
    wait_output(&manager, "volume ls", "DATA data db 1 new current");

    // Start-first warns that two tasks will write to the volume.
    let update = manager.ctl_output(&[
        "service",
        "update",
        "-d",
        "--update-order",
        "start-first",
        "db",
    ]);
    assert_contains(&output_text(&update), "two tasks will share volume data");

    // Releasing the last copy deletes the record, so that only the header is left.
    ctl(&manager, "node rm --force new");
    let release = manager.ctl_output(&["volume", "release", "data", "--node", "new"]);
    assert_contains(
        &output_text(&release),
        "volume data on node new (removed): db.1 may now start without it",
    );
    wait_output(&manager, "volume ls", "NODE DATA");

    // Pin the database to `a` and then move it to `b`, so that `a` keeps an older copy.
    let unpinned = humantime::format_rfc3339_nanos(SystemTime::now());
    let pin_to_a =
        "service update -d --update-order stop-first --constraint-add node.hostname==a db";
    ctl(&manager, pin_to_a);
    let _nodes = ["a", "b"].map(join);
    wait_output(&manager, "volume ls", "DATA data db 1 a current");
    let state_of_b = "node ls --filter name=b --format {{.Status}}";
    wait_output(&manager, state_of_b, "Ready");
    let before_move = humantime::format_rfc3339_nanos(SystemTime::now());
    ctl(
        &manager,
        "service update -d --update-monitor 0s --constraint-rm node.hostname==a \
         --constraint-add node.hostname==b db",
    );
    wait_output(&manager, "volume ls", "b current data db 1 a left behind");

    // A restore of the pin to `a` says that it leaves the newer data behind.
    let restore = format!("history restore service/db --dry-run --at {before_move}");
    assert_contains(
        &ctl(&manager, &restore),
        "leaves volume data on node b behind",
    );

    // A restore to before any pin stays on `b`, and says how to return to `a`.
    let restore = format!("history restore service/db --dry-run --at {unpinned}");
    wait_for("the restore names the way back", TIMEOUT, || {
        let output = ctl(&manager, &restore);
        let is_named = output.contains("will use volume data on node b; to use the data on node a");
        is_named.then_some(()).ok_or(output)
    });

    // A release of the newer copy says that it leads back to the older one.
    ctl(&manager, "node rm --force b");
    let release = manager.ctl_output(&["volume", "release", "data", "--node", "b"]);
    assert_contains(
        &output_text(&release),
        "db.1 returns to its older data on node a",
    );
}
