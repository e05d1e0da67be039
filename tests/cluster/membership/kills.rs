//! Random kills, cold starts, overload and rolling restarts.

use crate::harness::group::Group;
use crate::harness::history::Load;
use crate::harness::members::{kill_together, wait_applied};
use crate::harness::{assert_within, scaled, short_or_full};
use crate::membership::failover::{Writer, config_names, try_create_config, wait_next_write};
use crate::membership::linearizability::assert_linearizable;
use rand::RngExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use swarm_manager::api::ids::new_id;
use tonic::Code;

const CALLERS_PER_MANAGER: usize = 2;
/// The delay between a caller's requests.
const CALL_INTERVAL: Duration = Duration::from_millis(20);

/// While each manager restarts in turn, clients of the other two see no errors.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_write() {
    let mut group = Group::start(3).await;
    for index in 0..group.nodes.len() {
        let started = Instant::now();
        let other_writers: Vec<Writer> = (0..group.nodes.len())
            .filter(|other| *other != index)
            .map(|other| Writer::start(&group.nodes[other], &format!("r{index}-{other}"), started))
            .collect();
        for writer in &other_writers {
            wait_next_write(writer, started, started).await;
        }
        let node = &mut group.nodes[index];
        let (status, elapsed) = tokio::task::block_in_place(|| node.stop());
        assert!(status.success(), "{status}");
        assert_within(elapsed, Duration::from_secs(10));
        tokio::task::block_in_place(|| node.start_and_wait_for_socket());
        group.wait_converged().await;
        for writer in other_writers {
            let (written, failures) = writer.finish().await;
            assert!(!written.is_empty());
            assert!(failures.is_empty(), "manager {index} stopped: {failures:?}");
        }
    }
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        /// No acknowledged write is lost, and the history is linearizable.
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn random_kills_under_load() {
            let mut group = Group::start(3).await;
            let load = Load::start(&group.nodes, CALLERS_PER_MANAGER, CALL_INTERVAL);
            let mut slowest = Duration::ZERO;
            for _ in 0..short_or_full(10, 100) {
                let (victim, delay) = {
                    let mut rng = rand::rng();
                    let delay = Duration::from_millis(rng.random_range(0..300));
                    (rng.random_range(0..group.nodes.len()), delay)
                };
                tokio::time::sleep(delay).await;
                let killed_at = Instant::now();
                group.kill_and_restart(victim).await;
                group.wait_converged().await;
                slowest = slowest.max(killed_at.elapsed());
            }
            load.stop();
            println!("slowest recovery: {slowest:?}");
            assert_linearizable(load.finish().await);
        }

        /// All managers crash at once. Any two elect a leader, and every acknowledged write
        /// survives.
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn cold_start_in_any_order() {
            const ORDERS: [[usize; 3]; 6] = [
                [2, 0, 1],
                [0, 1, 2],
                [1, 2, 0],
                [0, 2, 1],
                [1, 0, 2],
                [2, 1, 0],
            ];
            let mut group = Group::start(3).await;
            let order_count = scaled(ORDERS.len()).max(2);
            for (round, [first, second, third]) in ORDERS[..order_count].iter().copied().enumerate()
            {
                let mut control = group.nodes[first].control().await;
                let name = format!("before-{round}");
                try_create_config(&mut control, &name)
                    .await
                    .expect("create a config");
                kill_together(&mut group.nodes);
                group.nodes[first].spawn();
                // Let the first manager run without a quorum for a while.
                tokio::time::sleep(Duration::from_secs(3)).await;
                group.nodes[second].spawn();
                let started = Instant::now();
                group.wait_leader_among(&[first, second]).await;
                println!("a leader after {:?}", started.elapsed());
                assert_within(started.elapsed(), Duration::from_secs(10));
                group.nodes[third].spawn();
                group.wait_converged().await;
                let names = config_names(&group.nodes[third]).await;
                assert_eq!(names.len(), round + 1, "{names:?}");
            }
        }

        mod exclusive {
            use super::*;

            /// Excess requests get an explicit error, and the cluster recovers immediately. A
            /// follower that was down (for 100,000 entries at full scale) catches up.
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "slow: make soak"]
            async fn write_overload_causes_no_election() {
                const WRITERS: usize = 400;
                let mut group = Group::start(3).await;
                let leader = group.wait_leader().await;
                let term = group.wait_status(leader).await.term;
                let stopped_follower = (leader + 1) % 3;
                group.nodes[stopped_follower].kill();
                let control = group.nodes[leader].control().await;
                let (write_count, rejections) =
                    (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
                // Not `scaled`, because even a tenth of the full count takes 30 seconds.
                let target_write_count = short_or_full(3_000, 100_000);
                let started = Instant::now();
                let callers = (0..WRITERS).map(|_| {
                    let (mut control, write_count, rejections) =
                        (control.clone(), write_count.clone(), rejections.clone());
                    tokio::spawn(async move {
                        while write_count.load(Ordering::Relaxed) < target_write_count {
                            match try_create_config(&mut control, &new_id()).await {
                                Ok(()) => write_count.fetch_add(1, Ordering::Relaxed),
                                Err(status) => {
                                    let code = status.code();
                                    let is_expected =
                                        matches!(code, Code::ResourceExhausted | Code::Unavailable);
                                    assert!(is_expected, "{status}");
                                    rejections.fetch_add(1, Ordering::Relaxed)
                                }
                            };
                        }
                    })
                });
                for caller in callers.collect::<Vec<_>>() {
                    caller.await.expect("a writer panicked");
                }
                println!(
                    "{write_count:?} done, {rejections:?} refused in {:?}",
                    started.elapsed()
                );
                let started = Instant::now();
                try_create_config(&mut control.clone(), "after")
                    .await
                    .expect("create a config");
                assert_within(started.elapsed(), Duration::from_secs(5));
                let status = group.wait_status(leader).await;
                assert_eq!((status.is_leader, status.term), (true, term));

                let started = Instant::now();
                group.kill_and_restart(stopped_follower).await;
                group.wait_converged().await;
                println!("the follower has caught up after {:?}", started.elapsed());
                wait_applied(&group.nodes);
                let status = group.wait_status(stopped_follower).await;
                // One more for the config "after".
                let created = write_count.load(Ordering::Relaxed) + 1;
                assert_eq!(status.object_counts["config"], created as u64);
                let status = group.wait_status(leader).await;
                assert_eq!((status.is_leader, status.term), (true, term));
            }
        }
    }
}
