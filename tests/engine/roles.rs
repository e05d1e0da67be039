//! Raft groups that mix Engine and `swarmd` managers: the checks that prevent accidental mixing,
//! and faults during a join.

use crate::harness::engine::Engine;
use crate::harness::lan::Lan;
use crate::harness::members::{clone_node, id_of, rejoin};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, engine_available, stdout, wait_for};

/// Creates a swarm on a new host. Returns its Engine, its IP address and the manager token.
fn start_engine_manager(lan: &Lan) -> (Engine, String, String) {
    let host = lan.add_host();
    let (engine, ip) = (Engine::start_on(&host), host.ip.to_string());
    engine.docker(&["swarm", "init", "--advertise-addr", &ip]);
    let token = engine.docker(&["swarm", "join-token", "-q", "manager"]);
    (engine, ip, token)
}

#[test]
fn engine_cannot_become_a_manager() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    // A migration leaves this flag behind.
    let manager = Swarmd::start_on(&lan.add_host(), &["--allow-engine-managers"]);
    let engine = Engine::start_on(&lan.add_host());
    let nodes = manager.ctl(&["node", "ls", "--quiet"]);
    let token = manager.token("manager");
    let join = engine.docker_output(&["swarm", "join", "--token", &token, &manager.remote()]);
    assert_contains(
        &stdout(join).unwrap_err(),
        "a Docker Engine cannot be a manager",
    );
    assert_eq!(manager.ctl(&["node", "ls", "--quiet"]), nodes);

    let id = engine.join(&manager);
    let error = stdout(manager.ctl_output(&["node", "promote", &id])).unwrap_err();
    assert!(
        error.contains("a Docker Engine cannot be a manager"),
        "{error}"
    );
}

/// Waits until a node can be updated through `engine`. The timeout allows for a few elections.
fn wait_writable(engine: &Engine, node_id: &str) {
    wait_for("a write commits", 3 * TIMEOUT, || {
        stdout(engine.docker_output(&["node", "update", "--label-add", "written=yes", node_id]))
    });
}

mod slow {
    use super::*;
    use crate::harness::machine::{Machine, Setup};
    use crate::migration::{BACKUPS, swarmctl_migrate};

    #[test]
    #[ignore = "slow: make test-slow"]
    fn swarmd_joins_engine_managers_only_if_allowed() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let (engine, ip, token) = start_engine_manager(&lan);
        let manager_count = || engine.docker(&["info", "--format", "{{.Swarm.Managers}}"]);
        let mut node = Swarmd::prepare_on(
            &lan.add_host(),
            &["--join-addr", &ip, "--join-token", &token],
        );
        node.spawn();
        node.wait_line("--allow-engine-managers");
        assert!(!node.wait_exit().success());
        assert_eq!(manager_count(), "1");

        node.flags.push("--allow-engine-managers".into());
        node.start_and_wait_ready();
        assert_eq!(manager_count(), "2");
    }

    /// In a raft group that a Docker Engine leads, a `swarmd` that is killed during its join
    /// completes the join when restarted, even if the group has lost its leader meanwhile. But it
    /// cannot discard its log and rejoin, which needs a new raft ID.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn interrupted_join_under_an_engine_leader_resumes_but_rejoin_is_refused() {
        if !engine_available() {
            return;
        }

        // An Engine is the only manager.
        let lan = Lan::new();
        let (engine, ip, token) = start_engine_manager(&lan);
        let flags = [
            "--allow-engine-managers",
            "--join-addr",
            &ip,
            "--join-token",
            &token,
        ];

        // `spawn_held_at` starts a joining `swarmd` that blocks at a failpoint. `restart` kills it,
        // and starts it again with the failpoint released.
        let spawn_held_at = |failpoint| {
            let mut node = Swarmd::prepare_on(&lan.add_host(), &flags);
            node.hold_at(failpoint);
            node.spawn();
            node
        };
        let restart = |node: &mut Swarmd| {
            node.kill();
            node.release();
            node.start_and_wait_ready();
        };
        let list_nodes = || stdout(engine.docker_output(&["node", "ls"]));

        // Two `swarmd` managers join. Each is killed after the Engine leader has assigned it a raft
        // ID, but before it has stored that ID, and must complete the join when restarted.
        let [mut second, mut third] = [1, 2].map(|follower_count| {
            let mut node = spawn_held_at("join::responded");
            wait_for("the Engine adds a voter", TIMEOUT, || {
                let text = list_nodes()?.to_lowercase();
                // Count the followers: each is "reachable" or "unreachable", and the leader is
                // neither.
                (text.matches("reachable").count() == follower_count)
                    .then_some(())
                    .ok_or(text)
            });
            restart(&mut node);
            node
        });

        // Stop `third`. Set aside a copy of its state and its join flags, which name the Engine,
        // to bring it back after the failed rejoins.
        third.kill();
        let saved = clone_node(&third);
        let join_flags = std::mem::take(&mut third.flags);

        // `swarm-db rejoin` discards the node's raft log, so that its next start joins the group
        // again. An Engine leader gives a returning node its old raft ID, which is unsafe without
        // the log, so that start must fail.
        //
        // The first attempt starts with the join flags. The second continues from the state that
        // the first has left, which still has no log, and asks the `swarmd` manager `second`. It
        // passes that address to `swarm-db rejoin` (`via`) and starts without flags, because only
        // that command excludes the other managers that the node has saved.
        for (via, flags) in [(None, join_flags.clone()), (Some(&second), Vec::new())] {
            rejoin(&third, via);
            third.flags = flags;
            third.spawn();
            third.wait_line("old raft ID");
            assert!(!third.wait_exit().success());
        }

        // With its state from before the rejoin, the node is a member again.
        std::fs::remove_dir_all(third.state_dir()).unwrap();
        std::fs::rename(saved.state_dir(), third.state_dir()).unwrap();
        third.flags = join_flags;
        third.start_and_wait_ready();

        // A fourth voter is admitted, but blocks before it receives the state. Then `second` dies.
        // The quorum of three now depends on the joiner, so the Engine steps down and `node ls`
        // fails. The joiner must finish its join without a leader, after which writes commit again.
        let mut fourth = spawn_held_at("join::Snapshot");
        fourth.wait_line("joined the raft group");
        second.kill();
        wait_for("the Engine steps down", TIMEOUT, || {
            list_nodes().err().ok_or_else(String::new)
        });
        restart(&mut fourth);
        wait_writable(&engine, &id_of(&fourth));
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn joiner_resumes_after_a_sole_engine_has_stepped_down() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let (engine, ip, token) = start_engine_manager(&lan);
        let flags = [
            "--allow-engine-managers",
            "--join-addr",
            &ip,
            "--join-token",
            &token,
        ];
        let mut node = Swarmd::prepare_on(&lan.add_host(), &flags);
        node.hold_at("join::responded");
        node.spawn();
        // The Engine has added the blocked joiner as a voter, and so loses its quorum.
        wait_for("the Engine steps down", 3 * TIMEOUT, || {
            stdout(engine.docker_output(&["node", "ls"]))
                .err()
                .ok_or_else(String::new)
        });
        node.kill();
        node.release();
        node.spawn();
        wait_writable(&engine, &id_of(&node));
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn engine_resumes_after_a_sole_swarmd_died_admitting_it() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let mut machine = Machine::prepare(&lan, Setup::Pair);
        machine
            .swarmd()
            .flags
            .push("--allow-engine-managers".into());
        machine.swarmd().hold_at("join::engine_admitted");
        machine.start_pair();
        machine.sh("docker swarm init --listen-addr 0.0.0.0:2378");
        let id = machine.sh("docker info -f {{.Swarm.NodeID}}");

        // The command times out if the Engine is admitted before it has seen its step succeed.
        let _ = swarmctl_migrate(
            &machine,
            &format!("revert --force --step --timeout 20s {BACKUPS}"),
        );
        let manager = machine.swarmd();
        manager.wait_line("admitted Docker Engine manager");
        manager.kill();
        manager.release();
        manager.spawn();
        wait_writable(&machine.engine, &id);
    }
}
