//! Forced recovery with a crash at each durable write.

use crate::failpoints::{arm, check};
use crate::harness::members::{
    clone_node, config_count, create, group, id_of, wait_applied, wait_converged,
};
use crate::harness::scaled;
use std::os::unix::process::ExitStatusExt as _;

const FORCE: &str = "--force-new-cluster";
/// Every write passes these failpoints.
const POINTS: [&str; 4] = [
    "log::before_append",
    "log::after_append",
    "db::before_write",
    "db::after_write",
];
/// The number of writes to crash at in a full run.
const PASSES: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_is_atomic() {
    let mut nodes = group(3);
    for at in 0..10 {
        create(&nodes[0], &format!("kept-{at}")).await;
    }
    wait_applied(&nodes);
    for node in &mut nodes {
        node.stop();
    }
    let id = id_of(&nodes[2]);
    for point in POINTS {
        for pass in 1..=scaled(PASSES).max(3) {
            let when = format!("{point} at pass {pass}");
            let mut copy = clone_node(&nodes[2]);
            copy.extra.push(FORCE.to_owned());
            arm(&mut copy, point, pass);
            copy.spawn();
            let was_ready = copy.wait_ready_or_exit();
            if was_ready {
                copy.kill();
            } else {
                let status = copy.wait_exit();
                assert_eq!(status.signal(), Some(9), "{when}: {:#?}", copy.drain());
            }
            check(&copy, &when);
            copy.variables.clear();
            copy.restart();
            wait_converged(std::slice::from_ref(&copy));
            assert_eq!(
                (id_of(&copy), config_count(&copy).await),
                (id.clone(), 10),
                "{when}"
            );
            create(&copy, "after").await;
            // Later writes are not part of the recovery.
            if was_ready {
                break;
            }
        }
    }
}
