//! Threaded members under random faults: no write is lost or applied twice, and no read is stale.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::lab::{Faults, Lab, Net, write_once};
use super::*;

/// How long one fault lasts, in ticks: several elections.
const FAULT_TICKS: u32 = 40;

fn rounds(full: u32) -> u32 {
    let scale = std::env::var("SWARM_TEST_SCALE").ok();
    let scale = scale.and_then(|text| text.parse().ok()).unwrap_or(0.1_f64);
    ((f64::from(full) * scale) as u32).max(1)
}

/// Concurrent writers and readers.
struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<std::thread::JoinHandle<Vec<Vec<u8>>>>,
    reader: std::thread::JoinHandle<u64>,
}

impl Load {
    fn start(net: &Net) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let floor = Arc::new(AtomicU64::new(0));
        let writers = (0..2).map(|writer| {
            let (net, stop, floor) = (net.clone(), stop.clone(), floor.clone());
            std::thread::spawn(move || write_on(&net, &stop, &floor, writer))
        });
        let writers = writers.collect();
        let (net, ending) = (net.clone(), stop.clone());
        let reader = std::thread::spawn(move || read_on(&net, &ending, &floor));
        Load {
            stop,
            writers,
            reader,
        }
    }

    /// Returns the acknowledged writes and the number of linearizable reads.
    fn end(self) -> (Vec<Vec<u8>>, u64) {
        self.stop.store(true, Ordering::SeqCst);
        let done = self.writers.into_iter().map(|w| w.join().unwrap());
        let done = done.flatten().collect();
        (done, self.reader.join().unwrap())
    }
}

fn write_on(net: &Net, stop: &AtomicBool, floor: &AtomicU64, writer: u32) -> Vec<Vec<u8>> {
    let mut done = Vec::new();
    let mut number = 0;
    while !stop.load(Ordering::SeqCst) {
        number += 1;
        let data = format!("{writer}:{number}").into_bytes();
        if let Some(index) = write_once(net, &data) {
            floor.fetch_max(index, Ordering::SeqCst);
            done.push(data);
        }
    }
    done
}

/// Requests a read index from each member. It must cover every previously acknowledged write.
fn read_on(net: &Net, stop: &AtomicBool, floor: &AtomicU64) -> u64 {
    let mut confirmed = 0;
    while !stop.load(Ordering::SeqCst) {
        let members: Vec<Handle> = net
            .members
            .lock()
            .values()
            .map(|(member, _)| member.clone())
            .collect();
        for member in members {
            let known = floor.load(Ordering::SeqCst);
            let read_index =
                async { tokio::time::timeout(20 * TICK, member.confirm_leader()).await };
            if let Ok(Ok(index)) = block_on(read_index) {
                assert!(index >= known, "a stale read: {index} < {known}");
                confirmed += 1;
            }
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    confirmed
}

/// Injects one fault and heals it.
fn inject_fault(lab: &mut Lab, rng: &mut StdRng) {
    let ids: Vec<u64> = lab.subjects.keys().copied().collect();
    let leader = lab.net.leader().map(|(member, _, _)| member.raft_id());
    let any = ids[rng.random_range(0..ids.len())];
    let victim = if rng.random_bool(0.6) {
        leader.unwrap_or(any)
    } else {
        any
    };
    let faults = |change: &dyn Fn(&mut Faults)| change(&mut lab.net.faults.lock());
    let hold = || std::thread::sleep(FAULT_TICKS * TICK);
    match rng.random_range(0..9) {
        0 => {
            faults(&|f| {
                f.cut.insert(victim);
            });
            hold();
        }
        // A one-way partition.
        1 => {
            faults(&|f| f.one_way.extend(ids.iter().map(|id| (*id, victim))));
            hold();
        }
        2 => {
            faults(&|f| f.one_way.extend(ids.iter().map(|id| (victim, *id))));
            hold();
        }
        3 => {
            faults(&|f| f.loss_percent = 25);
            hold();
        }
        4 => {
            faults(&|f| f.delay_max = 4 * TICK);
            hold();
        }
        5 => {
            for _ in 0..FAULT_TICKS / 4 {
                faults(&|f| {
                    f.cut.insert(victim);
                });
                std::thread::sleep(rng.random_range(1..6) * TICK);
                faults(&|f| f.cut.clear());
                std::thread::sleep(rng.random_range(1..4) * TICK);
            }
        }
        // A slow disk: the member must not acknowledge unwritten entries.
        7 => {
            if let Some(subject) = lab.subjects.get(&victim) {
                for _ in 0..FAULT_TICKS / 8 {
                    subject.log.0.with(|log| log.held = true);
                    std::thread::sleep(rng.random_range(1..12) * TICK);
                    subject.log.0.with(|log| log.held = false);
                    std::thread::sleep(rng.random_range(0..3) * TICK);
                }
            }
        }
        6 => {
            let left = lab.crash(victim);
            hold();
            lab.restart(victim, left, rng.random_bool(0.5));
        }
        _ => {
            if let Some(subject) = lab.subjects.get(&victim) {
                let transfer = subject.member.transfer_leadership();
                let _ = block_on(async { tokio::time::timeout(50 * TICK, transfer).await });
            }
        }
    }
    lab.net.heal();
    std::thread::sleep(rng.random_range(5..30) * TICK);
}

fn run_chaos(count: u64, full: u32, seed: u64) {
    let mut lab = Lab::of(count, seed);
    let mut rng = StdRng::seed_from_u64(seed);
    lab.write("first");
    let load = Load::start(&lab.net);
    for _ in 0..rounds(full) {
        inject_fault(&mut lab, &mut rng);
    }
    let (acknowledged, confirmed) = load.end();
    assert!(!acknowledged.is_empty() && confirmed > 0);
    let applied = lab.check_history(&acknowledged);
    println!(
        "seed {seed}: {} acknowledged, {applied} applied, {confirmed} reads",
        acknowledged.len()
    );
    lab.stop();
}

// Crashes lose neither acknowledged writes nor votes.
#[test]
fn three_members_under_random_faults() {
    run_chaos(3, 160, 1);
}

#[test]
fn five_members_under_random_faults() {
    run_chaos(5, 120, 2);
}
