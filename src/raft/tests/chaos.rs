//! Members on real threads under random faults: no acknowledged write is lost, no write is applied
//! twice, and no read is stale.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::faulty_group::{FaultyGroup, write_once};
use super::network::{Faults, Network};
use super::*;

/// How long one fault lasts, in ticks: long enough for several elections.
const FAULT_TICKS: u32 = 40;

/// Two writers and a reader, each on its own thread.
struct Load {
    stop: Arc<AtomicBool>,
    /// Each returns its acknowledged writes.
    writers: Vec<std::thread::JoinHandle<Vec<Vec<u8>>>>,
    /// Returns the number of successful reads.
    reader: std::thread::JoinHandle<u64>,
}

impl Load {
    fn start(net: &Network) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let acked_index = Arc::new(AtomicU64::new(0));
        let writers = (0..2).map(|writer| {
            let (net, stop, acked_index) = (net.clone(), stop.clone(), acked_index.clone());
            std::thread::spawn(move || write_until_stopped(&net, &stop, &acked_index, writer))
        });
        let writers = writers.collect();
        let (net, reader_stop) = (net.clone(), stop.clone());
        let reader =
            std::thread::spawn(move || read_until_stopped(&net, &reader_stop, &acked_index));
        Load {
            stop,
            writers,
            reader,
        }
    }

    /// Returns the acknowledged writes and the number of linearizable reads.
    fn finish(self) -> (Vec<Vec<u8>>, u64) {
        self.stop.store(true, Ordering::SeqCst);
        let acknowledged = self.writers.into_iter().map(|w| w.join().unwrap());
        let acknowledged = acknowledged.flatten().collect();
        (acknowledged, self.reader.join().unwrap())
    }
}

/// Returns the acknowledged writes. Keeps `acked_index` at the highest acknowledged log index.
fn write_until_stopped(
    net: &Network,
    stop: &AtomicBool,
    acked_index: &AtomicU64,
    writer: u32,
) -> Vec<Vec<u8>> {
    let mut acknowledged = Vec::new();
    let mut number = 0;
    while !stop.load(Ordering::SeqCst) {
        number += 1;
        let data = format!("{writer}:{number}").into_bytes();
        if let Some(index) = write_once(net, &data) {
            acked_index.fetch_max(index, Ordering::SeqCst);
            acknowledged.push(data);
        }
    }
    acknowledged
}

/// Keeps requesting a read index from each member, and asserts that the index covers every write
/// acknowledged before the request. Returns the number of successful reads.
fn read_until_stopped(net: &Network, stop: &AtomicBool, acked_index: &AtomicU64) -> u64 {
    let mut read_count = 0;
    while !stop.load(Ordering::SeqCst) {
        let members: Vec<Handle> = net
            .members
            .lock()
            .values()
            .map(|(member, _)| member.clone())
            .collect();
        for member in members {
            let min_index = acked_index.load(Ordering::SeqCst);
            let read_index =
                async { tokio::time::timeout(20 * TICK, member.confirm_leader()).await };
            if let Ok(Ok(index)) = block_on(read_index) {
                assert!(index >= min_index, "a stale read: {index} < {min_index}");
                read_count += 1;
            }
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    read_count
}

/// Injects one fault and heals it.
fn inject_fault(group: &mut FaultyGroup, rng: &mut StdRng) {
    let ids: Vec<u64> = group.nodes.keys().copied().collect();
    let leader = group.net.leader().map(|(member, _, _)| member.raft_id());
    let random_id = ids[rng.random_range(0..ids.len())];
    let victim = if rng.random_bool(0.6) {
        leader.unwrap_or(random_id)
    } else {
        random_id
    };

    let edit_faults = |change: &dyn Fn(&mut Faults)| change(&mut group.net.faults.lock());
    let wait_out_fault = || std::thread::sleep(FAULT_TICKS * TICK);
    match rng.random_range(0..9) {
        // An isolated member.
        0 => {
            edit_faults(&|faults| {
                faults.isolated.insert(victim);
            });
            wait_out_fault();
        }
        // A member that receives nothing.
        1 => {
            edit_faults(&|faults| faults.cut_links.extend(ids.iter().map(|id| (*id, victim))));
            wait_out_fault();
        }
        // A member whose messages are all lost.
        2 => {
            edit_faults(&|faults| faults.cut_links.extend(ids.iter().map(|id| (victim, *id))));
            wait_out_fault();
        }
        // Message loss on all links.
        3 => {
            edit_faults(&|faults| faults.loss_percent = 25);
            wait_out_fault();
        }
        // Delayed and reordered messages.
        4 => {
            edit_faults(&|faults| faults.delay_max = 4 * TICK);
            wait_out_fault();
        }
        // A member that is repeatedly isolated.
        5 => {
            for _ in 0..FAULT_TICKS / 4 {
                edit_faults(&|faults| {
                    faults.isolated.insert(victim);
                });
                std::thread::sleep(rng.random_range(1..6) * TICK);
                edit_faults(&|faults| faults.isolated.clear());
                std::thread::sleep(rng.random_range(1..4) * TICK);
            }
        }
        // A slow disk: the member must not acknowledge unwritten entries.
        6 => {
            if let Some(node) = group.nodes.get(&victim) {
                for _ in 0..FAULT_TICKS / 8 {
                    node.log.0.with(|log| log.blocked = true);
                    std::thread::sleep(rng.random_range(1..12) * TICK);
                    node.log.0.with(|log| log.blocked = false);
                    std::thread::sleep(rng.random_range(0..3) * TICK);
                }
            }
        }
        // A crash, which in half of the cases loses the state machine.
        7 => {
            let saved_data = group.crash(victim);
            wait_out_fault();
            if rng.random_bool(0.5) {
                group.restart(victim, saved_data);
            } else {
                group.restart_without_state(victim, saved_data);
            }
        }
        // A leadership transfer.
        _ => {
            if let Some(node) = group.nodes.get(&victim) {
                let transfer = node.member.transfer_leadership();
                let _ = block_on(async { tokio::time::timeout(50 * TICK, transfer).await });
            }
        }
    }

    group.net.heal();
    std::thread::sleep(rng.random_range(5..30) * TICK);
}

fn run_chaos(members: u64, unscaled_fault_count: usize, seed: u64) {
    let mut group = FaultyGroup::new(members, seed);
    let mut rng = StdRng::seed_from_u64(seed);
    group.write("first");
    let load = Load::start(&group.net);
    for _ in 0..scaled(unscaled_fault_count) {
        inject_fault(&mut group, &mut rng);
    }
    let (acknowledged, read_count) = load.finish();
    assert!(!acknowledged.is_empty() && read_count > 0);
    let applied_count = group.check_history(&acknowledged);
    println!(
        "seed {seed}: {} acknowledged, {applied_count} applied, {read_count} reads",
        acknowledged.len()
    );
    group.stop();
}

mod counted {
    use super::*;

    #[test]
    fn three_members_under_random_faults() {
        let (fault_count, seed) = (160, 1);
        run_chaos(3, fault_count, seed);
    }

    #[test]
    fn five_members_under_random_faults() {
        let (fault_count, seed) = (120, 2);
        run_chaos(5, fault_count, seed);
    }
}
