//! Manager failover with a Docker Engine worker. The node is never marked down, its containers keep
//! running, and the Engine can join through any manager.

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::members::{leader_of, start_managers, wait_converged};
use crate::harness::swarmd::{Swarmd, swarmctl};
use crate::harness::{TIMEOUT, assert_within, engine_available, wait_for};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Time allowed from leader loss until the Engine's node is ready again.
const READY_AGAIN_WITHIN: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the ID and state of each node.
fn node_states(socket: &Path) -> Result<Vec<(String, String)>, String> {
    let output = swarmctl(socket, &["--format", "json", "node", "ls"]);
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let nodes: Vec<serde_json::Value> =
        serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();

    Ok(nodes
        .iter()
        .map(|node| (text(&node["id"]), text(&node["status"])))
        .collect())
}

/// A background poller of node states through all managers.
pub struct NodeMonitor {
    stop: Arc<AtomicBool>,
    /// The observed state transitions as (node ID, new state), in order.
    transitions: Arc<Mutex<Vec<(String, String)>>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl NodeMonitor {
    /// Starts polling at the given interval, or at `POLL_INTERVAL` if that is longer.
    pub fn start(managers: &[Swarmd], ids: &[String], interval: Duration) -> NodeMonitor {
        let sockets: Vec<PathBuf> = managers.iter().map(Swarmd::socket).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let transitions = Arc::new(Mutex::new(Vec::<(String, String)>::new()));
        let (should_stop, history, ids) = (stop.clone(), transitions.clone(), ids.to_vec());

        let thread = std::thread::spawn(move || {
            while !should_stop.load(Ordering::Relaxed) {
                for socket in &sockets {
                    // The manager may be down or have no leader.
                    let Ok(states) = node_states(socket) else {
                        continue;
                    };

                    let mut history = history.lock().expect("not poisoned");
                    for id in &ids {
                        let state = states.iter().find(|(node_id, _)| node_id == id);
                        let state = state.map_or("GONE", |(_, state)| state);
                        let last_state = history.iter().rev().find(|(node_id, _)| node_id == id);
                        if last_state.is_none_or(|(_, last_state)| last_state != state) {
                            history.push((id.clone(), state.to_owned()));
                        }
                    }
                }
                std::thread::sleep(interval.max(POLL_INTERVAL));
            }
        });

        NodeMonitor {
            stop,
            transitions,
            thread: Some(thread),
        }
    }

    /// Returns every state that a monitored node has entered, in order.
    pub fn states(&self) -> Vec<String> {
        let transitions = self.transitions.lock().expect("not poisoned");
        transitions.iter().map(|(_, state)| state.clone()).collect()
    }
}

impl Drop for NodeMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Returns the ID, status, start time and restart count of every container, including stopped ones.
pub fn container_states(engine: &Engine) -> Vec<String> {
    let ids = engine.docker(&["ps", "-aq", "--no-trunc"]);
    let mut descriptions: Vec<String> = ids
        .lines()
        .map(|id| {
            let format = "{{.Id}} {{.State.Status}} {{.State.StartedAt}} {{.RestartCount}}";
            engine.docker(&["inspect", "--format", format, id])
        })
        .collect();
    descriptions.sort();
    descriptions
}

/// Joins the Engine through `manager`, waits until it is ready and returns its node ID.
pub fn join(engine: &Engine, token: &str, manager: &Swarmd) -> String {
    engine.docker(&["swarm", "join", "--token", token, &manager.remote()]);
    let format = "{{.Swarm.NodeID}}";
    let id = engine.docker(&["info", "--format", format]);
    wait_ready(manager, &id);
    id
}

pub fn wait_ready(manager: &Swarmd, id: &str) {
    wait_for("the Engine's node is ready", TIMEOUT, || {
        let states = node_states(&manager.socket())?;
        if states
            .iter()
            .any(|(node_id, state)| node_id == id && state == "READY")
        {
            Ok(())
        } else {
            Err(format!("{states:?}"))
        }
    });
}

/// Returns the version of a node object, which grows with every write, such as a state change.
pub fn node_version(manager: &Swarmd, id: &str) -> Result<u64, String> {
    let output = manager.ctl_output(&["--format", "json", "node", "inspect", "--raw", id]);
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    let node: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|_| error)?;
    let index = &node["meta"]["version"]["index"];
    let text = index
        .as_str()
        .map_or_else(|| index.to_string(), str::to_owned);
    text.parse().map_err(|_| node.to_string())
}

/// Waits until the node is ready at a version above `old_version`, its version under the old
/// leader. A new leader marks the node unknown, and then ready once it has registered again.
pub fn wait_reregistered(manager: &Swarmd, id: &str, old_version: u64) {
    wait_for(
        "the Engine has registered again",
        TIMEOUT,
        || match node_version(manager, id)? {
            current if current > old_version => Ok(()),
            current => Err(format!("version {current}")),
        },
    );
    wait_ready(manager, id);
}

/// Scales the service `web`.
pub fn scale(manager: &Swarmd, replicas: usize) {
    manager.ctl(&["service", "scale", &format!("web={replicas}")]);
}

mod slow {
    use super::*;

    /// A Docker Engine that is a worker finds each new leader in time. It is never marked down, and
    /// its containers keep running. Afterwards it still gets new tasks, and can leave and join
    /// again through any manager.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn engine_survives_manager_failover() {
        if !engine_available() {
            return;
        }

        // An Engine joins three managers, through one follower and with the other follower's token.
        let mut managers = start_managers(3);
        let engine = Engine::start();
        let leader = leader_of(&managers);
        let (token_source, join_target) = ((leader + 1) % 3, (leader + 2) % 3);
        let token = managers[token_source].token("worker");
        let id = join(&engine, &token, &managers[join_target]);

        // The Engine runs three containers.
        let create = ["service", "create", "--name", "web", "--update-monitor=1ms"];
        let command = ["--stop-grace-period=1ms", IMAGE, "sleep", "100000"];
        managers[token_source].ctl(&[&create[..], &["--replicas", "3"], &command].concat());
        engine.wait_running(3, TIMEOUT);
        let before = container_states(&engine);

        // Kill the leader, and then stop the next one gracefully. Each time, the Engine registers
        // again, which shows as a ready node at a version above `version`. No container changes,
        // either then or when the manager returns. The monitor records the node's states
        // throughout.
        let monitor = NodeMonitor::start(&managers, std::slice::from_ref(&id), POLL_INTERVAL);
        let mut recovery_times = Vec::new();
        for (round, is_kill) in [true, false].into_iter().enumerate() {
            let leader = leader_of(&managers);
            let other = (leader + 1) % 3;
            let version = node_version(&managers[other], &id).expect("the node can be inspected");
            let lost_at = Instant::now();
            if is_kill {
                managers[leader].kill()
            } else {
                managers[leader].stop();
            }
            wait_reregistered(&managers[other], &id, version);
            recovery_times.push(lost_at.elapsed());
            assert_eq!(container_states(&engine), before, "round {round}");
            managers[leader].start_and_wait_ready();
            wait_converged(&managers);
            assert_eq!(container_states(&engine), before, "round {round}");
        }

        // The Engine has found each new leader in time.
        println!(
            "READY again after {recovery_times:?}; states seen: {:?}",
            monitor.states()
        );
        for time in &recovery_times {
            assert_within(*time, READY_AGAIN_WITHIN);
        }

        // Scale `web` to four. The new leader assigns the task to the Engine, which keeps the first
        // three.
        let old_containers = engine.running_containers();
        scale(&managers[0], 4);
        let current = engine.wait_running(4, TIMEOUT);
        assert!(
            old_containers.iter().all(|id| current.contains(id)),
            "{old_containers:?} {current:?}"
        );

        // The Engine was never marked down. A new leader shows it as UNKNOWN until it registers.
        let states = monitor.states();
        let is_up = |state: &String| state == "READY" || state == "UNKNOWN";
        assert!(states.iter().all(is_up), "{states:?}");
        drop(monitor);

        // Every manager reports the same worker token and accepts it.
        for manager in &managers {
            assert_eq!(manager.token("worker"), token);
        }
        for manager in &managers {
            engine.docker(&["swarm", "leave"]);
            let new_id = join(&engine, &token, manager);
            assert_ne!(new_id, id, "a node that left gets a new ID");
        }
    }
}
