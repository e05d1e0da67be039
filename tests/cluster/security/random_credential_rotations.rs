//! No node is locked out when tokens, keys, certificates and the root CA rotate in random order
//! while nodes are killed.

use crate::harness::members::{start_managers, wait_converged};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, scaled, wait_for};
use crate::membership::nodes::{join_worker, wait_all_ready};
use rand::RngExt as _;
use std::time::Duration;

const MANAGERS: usize = 3;
const ROTATIONS: [&[&str]; 7] = [
    &["ca", "rotate", "--detach"],
    &["node", "renew", "self"],
    &["unlock-key", "--rotate"],
    &["cluster", "update", "--autolock=true"],
    &["cluster", "update", "--autolock=false"],
    &["cluster", "update", "--rotate-join-token", "worker"],
    &["cluster", "rotate-data-key"],
];
/// The number of recent unlock keys to offer at a restart. A manager that was killed during a
/// rotation may still be locked with an older key.
const RECENT_KEYS: usize = 4;

fn wait_ready(nodes: &[Swarmd]) {
    wait_converged(&nodes[..MANAGERS]);
    wait_all_ready(&nodes[0], nodes.len());
}

/// Returns the current unlock key, or other text if autolock is off. Retries while there is no
/// leader.
fn unlock_key(manager: &Swarmd) -> String {
    wait_for("a manager returns the unlock key", TIMEOUT, || {
        let output = manager.ctl_output(&["unlock-key", "--quiet"]);
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if output.status.success() {
            Ok(text)
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    })
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[test]
        #[ignore = "slow: make soak"]
        fn rotations_and_kills_in_any_order() {
            let mut nodes = start_managers(MANAGERS);
            nodes.push(join_worker(&nodes[0], &[]));
            for manager in &mut nodes[..MANAGERS] {
                let file = manager.dir.path().join("unlock.keys");
                std::fs::write(&file, "").expect("write the unlock keys");
                manager
                    .flags
                    .push(format!("--unlock-key-file={}", file.display()));
            }
            let mut keys: Vec<String> = Vec::new();
            let mut rng = rand::rng();
            for round in 0..scaled(40) {
                let rotation = ROTATIONS[rng.random_range(0..ROTATIONS.len())];
                let (client_index, victim) = (
                    rng.random_range(0..MANAGERS),
                    rng.random_range(0..nodes.len()),
                );
                let delay = Duration::from_millis(rng.random_range(0..500));
                println!(
                    "round {round}: {rotation:?} at {client_index}, {victim} dies after {delay:?}"
                );
                // May be a no-op: without autolock there is no unlock key to rotate.
                nodes[client_index].ctl_output(rotation);
                std::thread::sleep(delay);
                nodes[victim].kill();
                let key = unlock_key(&nodes[(victim + 1) % MANAGERS]);
                if key.starts_with("SWMKEY") && !keys.contains(&key) {
                    keys.push(key);
                }
                let recent_keys = keys[keys.len().saturating_sub(RECENT_KEYS)..].join("\n");
                for manager in &nodes[..MANAGERS] {
                    let file = manager.dir.path().join("unlock.keys");
                    std::fs::write(&file, &recent_keys).expect("write the unlock keys");
                }
                nodes[victim].spawn();
                wait_ready(&nodes);
            }
            nodes[0].ctl(&["ca", "wait", "--timeout", "60s"]);
            let joiner = join_worker(&nodes[1], &[]);
            nodes.push(joiner);
            wait_ready(&nodes);
        }
    }
}
