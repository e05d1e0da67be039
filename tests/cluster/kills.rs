//! Random kills, cold starts, overload and rolling restarts.

use super::failover::{Writer, create, names, next_write};
use super::linearizability::check;
use crate::harness::group::Group;
use crate::harness::history::Load;
use crate::harness::members::{kill_together, wait_applied};
use crate::harness::{assert_within, scaled, short_or_full};
use rand::Rng as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use swarm_manager::api::ids::new_id;
use tonic::Code;

/// Callers per manager, and the delay between a caller's requests.
const CALLERS: usize = 2;
const CALL_INTERVAL: Duration = Duration::from_millis(20);

// No acknowledged write is lost, and the history is linearizable.
#[tokio::test(flavor = "multi_thread")]
async fn random_kills_under_load() {
    let mut group = Group::start(3).await;
    let load = Load::start(&group.nodes, CALLERS, usize::MAX, CALL_INTERVAL);
    let mut slowest = Duration::ZERO;
    for _ in 0..short_or_full(10, 200) {
        let (victim, moment) = {
            let mut rng = rand::rng();
            let moment = Duration::from_millis(rng.random_range(0..300));
            (rng.random_range(0..group.nodes.len()), moment)
        };
        tokio::time::sleep(moment).await;
        let killed = Instant::now();
        group.kill_and_restart(victim).await;
        group.wait_converged().await;
        slowest = slowest.max(killed.elapsed());
    }
    load.stop();
    println!("slowest until the group was whole again: {slowest:?}");
    check(load.finish().await);
}

// All managers crash at once. Any two elect a leader, and every acknowledged write survives.
#[tokio::test(flavor = "multi_thread")]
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
    let orders = scaled(ORDERS.len()).max(2);
    for (round, [first, second, third]) in ORDERS[..orders].iter().copied().enumerate() {
        let mut control = group.nodes[first].control().await;
        let name = format!("before-{round}");
        create(&mut control, &name).await.expect("a write");
        kill_together(&mut group.nodes);
        group.nodes[first].spawn();
        tokio::time::sleep(Duration::from_secs(scaled(10) as u64)).await;
        group.nodes[second].spawn();
        let started = Instant::now();
        group.wait_leader_among(&[first, second]).await;
        println!("a leader after {:?}", started.elapsed());
        // The target is 25 s with ticks that are ten times longer.
        assert_within(started.elapsed(), Duration::from_secs(10));
        group.nodes[third].spawn();
        group.wait_converged().await;
        let found = names(&group.nodes[third]).await;
        assert_eq!(found.len(), round + 1, "{found:?}");
    }
}

// Excess requests get an explicit error, and the cluster recovers immediately. A follower that was
// down (for 100,000 entries at full scale) catches up.
#[tokio::test(flavor = "multi_thread")]
async fn write_overload_causes_no_election() {
    const FLOOD: usize = 400;
    let mut group = Group::start(3).await;
    let leader = group.wait_leader().await;
    let term = group.wait_status(leader).await.term;
    let away = (leader + 1) % 3;
    group.nodes[away].kill();
    let control = group.nodes[leader].control().await;
    let (done, refused) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    // Even a tenth of the full count would take 30 seconds.
    let entries = short_or_full(3_000, 100_000);
    let begin = Instant::now();
    let callers = (0..FLOOD).map(|_| {
        let (mut control, done, refused) = (control.clone(), done.clone(), refused.clone());
        tokio::spawn(async move {
            while done.load(Ordering::Relaxed) < entries {
                match create(&mut control, &new_id()).await {
                    Ok(()) => done.fetch_add(1, Ordering::Relaxed),
                    Err(status) => {
                        let code = status.code();
                        let is_expected =
                            matches!(code, Code::ResourceExhausted | Code::Unavailable);
                        assert!(is_expected, "{status}");
                        refused.fetch_add(1, Ordering::Relaxed)
                    }
                };
            }
        })
    });
    for caller in callers.collect::<Vec<_>>() {
        caller.await.expect("a caller");
    }
    println!(
        "{done:?} done, {refused:?} refused in {:?}",
        begin.elapsed()
    );
    let begin = Instant::now();
    create(&mut control.clone(), "after")
        .await
        .expect("a write");
    assert_within(begin.elapsed(), Duration::from_secs(5));
    let status = group.wait_status(leader).await;
    assert_eq!((status.is_leader, status.term), (true, term));

    let begin = Instant::now();
    group.kill_and_restart(away).await;
    group.wait_converged().await;
    println!("the follower has caught up after {:?}", begin.elapsed());
    wait_applied(&group.nodes);
    let status = group.wait_status(away).await;
    let created = done.load(Ordering::Relaxed) + 1;
    assert_eq!(status.object_counts["config"], created as u64);
    let status = group.wait_status(leader).await;
    assert_eq!((status.is_leader, status.term), (true, term));
}

// Clients of the other managers see no errors.
#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_write() {
    let mut group = Group::start(3).await;
    for at in 0..group.nodes.len() {
        let begin = Instant::now();
        let others: Vec<Writer> = (0..group.nodes.len())
            .filter(|other| *other != at)
            .map(|other| Writer::start(&group.nodes[other], &format!("r{at}-{other}"), begin))
            .collect();
        for writer in &others {
            next_write(writer, begin, begin).await;
        }
        let node = &mut group.nodes[at];
        let (status, took) = tokio::task::block_in_place(|| node.stop());
        assert!(status.success(), "{status}");
        assert_within(took, Duration::from_secs(10));
        tokio::task::block_in_place(|| node.restart_manager());
        group.wait_converged().await;
        for writer in others {
            let (done, failures) = writer.end().await;
            assert!(!done.is_empty());
            assert!(failures.is_empty(), "manager {at} stopped: {failures:?}");
        }
    }
}
