//! Node status across leader changes, network faults and node failures.

use crate::harness::members::{
    PROCESS_EXECUTOR, id_of, leader_of, start_joiner, start_managers, status, wait_converged,
};
use crate::harness::network::{Link, Network};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, cleanup, scaled, short_or_full, wait_for};
use serde_json::Value;
use std::time::{Duration, Instant};
use swarm_manager::node::{Node, NodeConfig};

/// The deadline for a worker to register with a new leader.
const READY_AGAIN_WITHIN: Duration = Duration::from_secs(10);

fn nodes(manager: &Swarmd) -> Result<Vec<Value>, String> {
    let output = manager.ctl_output(&["--format", "json", "node", "ls"]);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    serde_json::from_slice(&output.stdout).map_err(|_| error)
}

fn state_of(manager: &Swarmd, id: &str) -> Result<String, String> {
    let nodes = nodes(manager)?;
    let node = nodes.iter().find(|node| node["id"] == id);
    let state = node.and_then(|node| node["status"].as_str());
    state.map(str::to_owned).ok_or_else(|| format!("{nodes:?}"))
}

pub fn wait_state(manager: &Swarmd, id: &str, expected: &str) {
    wait_for(
        &format!("{id} is {expected}"),
        TIMEOUT,
        || match state_of(manager, id)? {
            state if state == expected => Ok(()),
            state => Err(state),
        },
    );
}

/// Waits until there are `count` nodes, all ready.
pub fn wait_all_ready(manager: &Swarmd, count: usize) {
    wait_for("all nodes are ready", TIMEOUT, || {
        let all = nodes(manager)?;
        if all.len() == count && all.iter().all(|node| node["status"] == "READY") {
            Ok(())
        } else {
            Err(format!("{all:?}"))
        }
    });
}

pub fn join_worker(manager: &Swarmd, flags: &[&str]) -> Swarmd {
    start_joiner(manager, "worker", flags)
}

/// Creates the service `web`, whose tasks are sleeping processes.
pub fn create_sleep_service(manager: &Swarmd, replicas: &str) {
    let create = ["service", "create", "--name", "web", "--update-monitor=1ms"];
    let command = ["host", "sleep", "100000"];
    manager.ctl(&[&create[..], &["--replicas", replicas], &command].concat());
}

/// Lists the tasks of the service `web` through the CLI.
fn tasks(manager: &Swarmd) -> Vec<Value> {
    let tasks = manager.ctl_json(&["service", "ps", "web"]);
    tasks
        .as_array()
        .expect("the output is a JSON array")
        .clone()
}

/// Starts in-process workers.
async fn start_workers(manager: &Swarmd, count: usize, dir: &std::path::Path) -> Vec<Node> {
    let (address, token) = (manager.remote(), manager.token("worker"));
    let startups = (0..count).map(|number| {
        let socket = dir.join(format!("{number}.sock"));
        let listen = "127.0.0.1:0".parse().expect("the address is valid");
        Node::start(NodeConfig {
            join_addr: Some(address.clone()),
            join_token: Some(token.clone()),
            hostname: Some(format!("worker-{number}")),
            raft_tick: Duration::from_millis(100),
            ..NodeConfig::new(dir.join(number.to_string()), socket, listen)
        })
    });
    let mut workers = Vec::new();
    for node in startups {
        let node = node.await.expect("the worker starts");
        node.ready().await.expect("the worker becomes ready");
        workers.push(node);
    }
    workers
}

/// Join flags in a unit file often outlive the manager that they name.
#[test]
fn a_worker_outlives_the_manager_it_joined_through() {
    let mut managers = start_managers(3);
    let mut worker = join_worker(&managers[2], &[]);
    let state_file = worker.state_dir().join("state.json");
    wait_for("all managers are remembered", TIMEOUT, || {
        let manager_list =
            std::fs::read_to_string(&state_file).map_err(|error| error.to_string())?;
        match manager_list.matches("node_id").count() {
            3 => Ok(()),
            _ => Err(manager_list),
        }
    });
    worker.kill();
    managers[2].kill();
    worker.start_and_wait_ready();
}

/// A down node's tasks are replaced, shown as stale and not counted as running. `node ls` warns
/// that a new node has the same hostname. That hostname is then ambiguous, but an ID prefix, a name
/// or a label still selects one node. Finally, `node prune` removes the down node.
#[test]
fn down_node_is_flagged_and_pruned() {
    // A worker runs the three tasks of the service `web`; the manager has no executor, and runs
    // none. A short heartbeat makes the worker's loss show quickly.
    let manager = Swarmd::start(&[]);
    manager.ctl(&["cluster", "update", "--dispatcher-heartbeat", "1s"]);
    let flags = ["--hostname=duplicate", "--executor=process"];
    let mut dead_worker = join_worker(&manager, &flags);
    let dead_id = id_of(&dead_worker);
    create_sleep_service(&manager, "3");

    // Kill the worker with the tasks. Another one with the same hostname takes them over. A task's
    // `stale_since` is empty unless its node is down.
    dead_worker.kill();
    let live_worker = join_worker(&manager, &flags);
    let live_id = id_of(&live_worker);
    wait_state(&manager, &dead_id, "DOWN");
    wait_for("the tasks are replaced", TIMEOUT, || {
        let tasks = tasks(&manager);
        let running = tasks.iter().filter(|task| {
            task["state"] == "RUNNING"
                && task["desired_state"] == "RUNNING"
                && task["stale_since"] == ""
        });
        match running.count() {
            3 => Ok(()),
            _ => Err(format!("{tasks:?}")),
        }
    });

    // The old tasks keep their last reported state, but are marked and not counted.
    let stale_tasks: Vec<Value> = tasks(&manager)
        .into_iter()
        .filter(|task| task["stale_since"] != "")
        .collect();
    assert_eq!(stale_tasks.len(), 3, "{stale_tasks:?}");
    for task in &stale_tasks {
        assert_eq!(task["desired_state"], "SHUTDOWN", "{task}");
        assert_eq!(task["state"], "RUNNING", "{task}");
    }
    let text = manager.ctl(&["service", "ps", "web"]);
    assert_eq!(text.matches("(node down)").count(), 3, "{text}");
    let service = manager.ctl_json(&["service", "ls"]);
    assert_eq!(service[0]["running"], 3);
    assert_eq!(service[0]["desired"], 3);

    // `service scale` waits for the service to converge, but not for the tasks on the down node.
    // The check is that it returns with success: `ctl` panics otherwise.
    manager.ctl(&["service", "scale", "web=4"]);

    // `node ls` warns that "1 down nodes share a hostname with another node". An ID prefix still
    // finds the down node.
    let listing = manager.ctl_output(&["node", "ls"]);
    let hint = String::from_utf8_lossy(&listing.stderr).into_owned();
    assert!(hint.contains("1 down nodes share"), "{hint}");
    let inspection = manager.ctl_json(&["node", "inspect", "--raw", &dead_id[..8]]);
    assert_eq!(inspection["id"], dead_id.as_str());

    // The errors for a misspelled and for an ambiguous name both list the two candidates.
    for name in ["duplicatee", "duplicate"] {
        let output = manager.ctl_output(&["node", "rm", name]);
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        for id in [&dead_id, &live_id] {
            assert!(text.contains(id.as_str()), "{text}");
        }
        assert!(text.contains("DOWN") && text.contains("READY"), "{text}");
    }

    // Despite the shared hostname, a node can be selected by a name or label of its own.
    let label = ["--label-add", "alias=alpha"];
    manager.ctl(&[&["node", "update", &live_id, "--name", "alpha"], &label[..]].concat());
    assert_eq!(
        manager.ctl_json(&["node", "inspect", "--raw", "alpha"])["id"],
        live_id.as_str()
    );
    assert!(manager.ctl(&["node", "ls"]).contains("alpha"));

    // `service create` returns only once the task runs, here on the node with that label. The image
    // `host` runs its command as a plain process.
    let create = "service create --name there --update-monitor=1ms \
                  --constraint node.labels.alias==alpha host sleep 100000";
    manager.ctl(&Vec::from_iter(create.split(' ')));

    // By default, a node is pruned only after it has been down for 24 hours.
    let pruned = manager.ctl_json(&["node", "prune"]);
    assert_eq!(pruned.as_array().map(Vec::len), Some(0), "{pruned}");

    // Without that minimum, a dry run lists the down node, and a real run removes it.
    for dry_run in [true, false] {
        let mut prune = vec!["node", "prune", "--down-for", "0s"];
        prune.extend(dry_run.then_some("--dry-run"));
        let pruned = manager.ctl_json(&prune);
        assert_eq!(pruned[0]["id"], dead_id.as_str(), "{pruned}");
        assert_eq!(pruned[0]["removed"], !dry_run, "{pruned}");
        assert_eq!(pruned.as_array().map(Vec::len), Some(1), "{pruned}");
    }

    // Only the manager and the live worker are left. `state_of` fails for an unknown node.
    assert!(state_of(&manager, &dead_id).is_err());
    assert_eq!(state_of(&manager, &live_id).as_deref(), Ok("READY"));
    assert_eq!(nodes(&manager).map(|nodes| nodes.len()), Ok(2));
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        /// No worker is marked DOWN. Each is UNKNOWN, with the leadership change as the reason,
        /// until it registers again. All are READY within ten seconds of the election.
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn all_nodes_are_ready_soon_after_a_failover() {
            let mut managers = start_managers(3);
            let dir = cleanup::directory();
            let count = scaled(100).max(10);
            let workers = start_workers(&managers[0], count, dir.path()).await;
            let ids: Vec<String> = workers
                .iter()
                .map(|worker| worker.security().current().node_id().to_owned())
                .collect();
            let leader = leader_of(&managers);
            let other = (leader + 1) % 3;
            tokio::task::block_in_place(|| {
                managers[leader].kill();
                let mut elected_at = None;
                let mut saw_unknown = false;
                wait_for("all are ready", TIMEOUT, || {
                    let nodes = nodes(&managers[other])?;
                    elected_at.get_or_insert_with(Instant::now);
                    let mut not_ready_count = 0;
                    for node in nodes
                        .iter()
                        .filter(|node| ids.iter().any(|id| node["id"] == *id.as_str()))
                    {
                        assert_ne!(node["status"], "DOWN", "{node}");
                        if node["status"] != "READY" {
                            not_ready_count += 1;
                            let message = node["message"].as_str().unwrap_or_default();
                            assert!(message.contains("leadership change"), "{node}");
                            saw_unknown = true;
                        }
                    }
                    match not_ready_count {
                        0 if saw_unknown => Ok(()),
                        0 => {
                            // No node was seen as unknown: either all re-registered quickly or the
                            // new leader has not started its dispatcher yet. Wait 5 s to rule out
                            // the latter.
                            let term = status(&managers[other])["term"].clone();
                            let has_settled = elected_at.is_some_and(|elected_at| {
                                elected_at.elapsed() > Duration::from_secs(5)
                            });
                            if has_settled {
                                Ok(())
                            } else {
                                Err(format!("nothing seen in term {term}"))
                            }
                        }
                        count => Err(format!("{count} are not ready")),
                    }
                });
                let elapsed = elected_at.expect("a new leader has responded").elapsed();
                println!("{count} workers ready {elapsed:?} after the new leader answered");
                assert_within(elapsed, READY_AGAIN_WITHIN);
            });
            for worker in workers {
                worker.stop().await.expect("the worker stops cleanly");
            }
        }

        /// A leader is frozen past the heartbeat timeout and later re-elected. It must not act on
        /// the heartbeats it missed, so no worker is marked down and no task is replaced.
        #[test]
        #[ignore = "slow: make soak"]
        fn frozen_leader_marks_no_node_down() {
            // Start three managers and two workers, with a heartbeat every second. Only the first
            // worker has an executor, so it runs all five tasks of the service `web`.
            let mut managers = start_managers(3);
            let set_heartbeat = ["cluster", "update", "--dispatcher-heartbeat", "1s"];
            managers[0].ctl(&set_heartbeat);
            let workers = [
                join_worker(&managers[1], PROCESS_EXECUTOR),
                join_worker(&managers[2], &[]),
            ];
            create_sleep_service(&managers[0], "5");
            let list_tasks = ["service", "ps", "web", "--quiet"];
            let tasks_before = managers[0].ctl(&list_tasks);
            let worker_ids: Vec<String> = workers.iter().map(id_of).collect();

            // Checks that a manager knows of no down worker. During an election it may not answer.
            let assert_up = |manager: &Swarmd| {
                for id in &worker_ids {
                    if let Ok(state) = state_of(manager, id) {
                        assert_ne!(state, "DOWN");
                    }
                }
            };

            for _ in 0..scaled(10) {
                // Suspend the leader's process. The workers stay up under its successor.
                let old_leader = leader_of(&managers);
                managers[old_leader].freeze();
                let frozen_at = Instant::now();
                let other = (old_leader + 1) % 3;
                // Outlast the heartbeat timeout: three periods of 1 s, plus jitter.
                while frozen_at.elapsed() < Duration::from_secs(6) {
                    assert_up(&managers[other]);
                    std::thread::sleep(Duration::from_millis(100));
                }
                managers[old_leader].thaw();
                wait_converged(&managers);

                // Give the leadership back to the old leader. An attempt can fail, because the old
                // leader steps down if it lacks a quorum for too long, and any manager may win the
                // next election. So retry, up to a generous limit.
                for _ in 0..50 {
                    let leader = leader_of(&managers);
                    if leader == old_leader {
                        break;
                    }
                    // `stop` is a graceful shutdown, in which a leader hands over to a reachable
                    // voter. Stopping the third manager first leaves only the old leader to take
                    // over. Then start both again, to restore the quorum.
                    let third = 3 - old_leader - leader; // The three indexes add up to 3.
                    managers[third].stop();
                    managers[leader].stop();
                    managers[third].start_and_wait_for_socket();
                    managers[leader].start_and_wait_for_socket();
                    wait_converged(&managers);
                }
                assert_eq!(leader_of(&managers), old_leader);

                // The workers stay up for longer than a heartbeat timeout, and keep their tasks.
                let reelected_at = Instant::now();
                while reelected_at.elapsed() < Duration::from_secs(4) {
                    assert_up(&managers[old_leader]);
                    std::thread::sleep(Duration::from_millis(100));
                }
                for id in &worker_ids {
                    wait_state(&managers[old_leader], id, "READY");
                }
                assert_eq!(
                    managers[old_leader].ctl(&list_tasks),
                    tasks_before,
                    "a task was replaced"
                );
            }
        }

        /// A node is marked down after three heartbeat periods of silence, here 3 x 2 s. The test
        /// cuts the link for 2.2 s, which corresponds to 5.5 s at the default period of 5 s. Even
        /// if the last heartbeat came a full period before the outage, the silence lasts only 4.2
        /// s.
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn short_outage_replaces_no_task() {
            let network = Network::new();
            let mut manager = Swarmd::prepare(PROCESS_EXECUTOR);
            let target = manager.remote().parse().expect("the address is valid");
            let proxy_addr = network.add(&manager.state_dir(), target).to_string();
            manager
                .flags
                .extend(["--advertise-remote-api".to_owned(), proxy_addr.clone()]);
            tokio::task::block_in_place(|| manager.start_and_wait_ready());
            manager.ctl(&["cluster", "update", "--dispatcher-heartbeat", "2s"]);
            let token = manager.token("worker");
            let join = ["--join-addr", &proxy_addr, "--join-token", &token];
            let mut worker = Swarmd::prepare(&[&join[..], PROCESS_EXECUTOR].concat());
            let worker_addr = worker.remote().parse().expect("the address is valid");
            network.add(&worker.state_dir(), worker_addr);
            tokio::task::block_in_place(|| worker.start_and_wait_ready());
            create_sleep_service(&manager, "3");
            let tasks_before = manager.ctl(&["service", "ps", "web", "--quiet"]);
            let id = id_of(&worker);
            for _ in 0..short_or_full(1, 20) {
                // Network index 0 is the manager and 1 the worker.
                network.set_both_ways(0, 1, Link::Lost);
                tokio::time::sleep(Duration::from_millis(2_200)).await;
                network.heal();
                // With these 4 s, three periods have passed since the outage began. The node must
                // stay up.
                let healed_at = Instant::now();
                while healed_at.elapsed() < Duration::from_secs(4) {
                    assert_ne!(state_of(&manager, &id).as_deref(), Ok("DOWN"));
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                let tasks_after = manager.ctl(&["service", "ps", "web", "--quiet"]);
                assert_eq!(tasks_after, tasks_before, "a task was replaced");
            }
        }
    }
}
