//! `--force-new-cluster`, killed at each of its durable steps and done again.

use crate::failpoints::{arm, check};
use crate::harness::members::{config_count, create, group, id_of, twin_of, wait_whole};
use crate::harness::scaled;
use std::os::unix::process::ExitStatusExt as _;

const FORCE: &str = "--force-new-cluster";
/// Every write of a start comes to these.
const POINTS: [&str; 4] = [
    "log::before_append",
    "log::after_append",
    "db::before_write",
    "db::after_write",
];
/// Writes until the manager is ready, of the full count.
const PASSES: usize = 20;

// It is not done or it is; a second start with the flag always succeeds with the same objects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_that_is_killed_at_any_step_is_done_again() {
    let mut nodes = group(3);
    for at in 0..10 {
        create(&nodes[0], &format!("kept-{at}")).await;
    }
    for node in &mut nodes {
        node.stop();
    }
    let id = id_of(&nodes[2]);
    for point in POINTS {
        for pass in 1..=scaled(PASSES).max(3) {
            let when = format!("{point} at pass {pass}");
            let mut twin = twin_of(&nodes[2]);
            twin.extra.push(FORCE.to_owned());
            arm(&mut twin, point, pass);
            twin.spawn();
            let was_ready = twin.ready_or_ended();
            if was_ready {
                twin.kill();
            } else {
                let status = twin.wait_end();
                assert_eq!(status.signal(), Some(9), "{when}: {:#?}", twin.drain());
            }
            check(&twin, &when);
            twin.variables.clear();
            twin.restart();
            wait_whole(std::slice::from_ref(&twin));
            assert_eq!(
                (id_of(&twin), config_count(&twin).await),
                (id.clone(), 10),
                "{when}"
            );
            create(&twin, "after").await;
            // Later writes are those of an ordinary manager.
            if was_ready {
                break;
            }
        }
    }
}
