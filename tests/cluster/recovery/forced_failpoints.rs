//! Forced recovery (`--force-new-cluster`) with a crash at each durable write.

use crate::harness::members::{
    assert_store_consistent, clone_node, config_count, create_config, id_of, start_managers,
    wait_applied, wait_converged,
};
use crate::harness::scaled;
use crate::recovery::failpoints::kill_at_failpoint;
use std::os::unix::process::ExitStatusExt as _;

const FORCE: &str = "--force-new-cluster";
/// Every write passes these failpoints.
const FAILPOINTS: [&str; 4] = [
    "log::before_append",
    "log::after_append",
    "db::before_write",
    "db::after_write",
];
/// The test crashes the manager the first time that it reaches (hits) a failpoint, then the second
/// time, and so on. `make soak` continues up to this hit.
const HITS_MAX: usize = 20;

mod counted {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn recovery_is_atomic() {
        let mut nodes = start_managers(3);
        for index in 0..10 {
            create_config(&nodes[0], &format!("kept-{index}")).await;
        }
        wait_applied(&nodes);
        for node in &mut nodes {
            node.stop();
        }
        let id = id_of(&nodes[2]);
        for point in FAILPOINTS {
            for hit in 1..=scaled(HITS_MAX).max(3) {
                let context = format!("{point} at hit {hit}");
                let mut copy = clone_node(&nodes[2]);
                // Short ticks shorten the wait for the other managers.
                copy.flags
                    .extend([FORCE, "--raft-tick=20ms"].map(str::to_owned));
                kill_at_failpoint(&mut copy, point, hit);
                copy.spawn();
                let was_ready = copy.wait_ready_or_exit();
                if was_ready {
                    copy.kill();
                } else {
                    let status = copy.wait_exit();
                    assert_eq!(
                        status.signal(),
                        Some(libc::SIGKILL),
                        "{context}: {:#?}",
                        copy.read_log()
                    );
                }
                assert_store_consistent(&copy, &context);
                copy.env.clear();
                copy.start_and_wait_ready();
                wait_converged(std::slice::from_ref(&copy));
                assert_eq!(
                    (id_of(&copy), config_count(&copy).await),
                    (id.clone(), 10),
                    "{context}"
                );
                create_config(&copy, "after").await;
                // The recovery finished before this hit, so later hits cannot interrupt it either.
                if was_ready {
                    break;
                }
            }
        }
    }
}
