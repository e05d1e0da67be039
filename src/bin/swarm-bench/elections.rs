//! `swarm-bench elections`: counts spurious elections under load.
//!
//! Runs a temporary cluster while busy threads saturate the CPUs and clients write through every
//! manager. No faults are injected, so every election is spurious.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::group::{Group, Plan, config_request};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use swarm_manager::cli::connect::control_socket;

/// Terms only increase, so polling misses no election.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of live objects per client, which keeps the store small.
const LIVE_OBJECTS_MAX: usize = 100;

/// The load to apply.
pub struct Load {
    pub duration: Duration,
    /// Number of CPU-bound threads.
    pub busy: usize,
    /// Number of clients per manager, each with one write in flight.
    pub callers: usize,
}

/// The result of a run.
pub struct ElectionStats {
    /// Terms that began during the run.
    pub elections: u64,
    pub writes: u64,
    pub failed: u64,
    /// Longest gap between acknowledged writes.
    pub silence_max: Duration,
    pub duration: Duration,
}

/// Counters shared by all clients.
#[derive(Default)]
struct Counts {
    stop: AtomicBool,
    writes: AtomicU64,
    failed: AtomicU64,
    /// Time of the last acknowledgement since the start, and the longest gap so far.
    last_ms: AtomicU64,
    silence_max_ms: AtomicU64,
}

impl Counts {
    fn acknowledged(&self, start: Instant) {
        let now = start.elapsed().as_millis() as u64;
        let last = self.last_ms.fetch_max(now, Ordering::Relaxed);
        let silence = now.saturating_sub(last);
        self.silence_max_ms.fetch_max(silence, Ordering::Relaxed);
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Runs the benchmark, calling `progress` with the election count about every ten seconds.
pub async fn measure(
    plan: &Plan,
    load: &Load,
    mut progress: impl FnMut(Duration, u64),
) -> anyhow::Result<ElectionStats> {
    let group = Group::start(plan).await?;
    let start_term = term(&group).await;
    let (counts, start) = (Arc::new(Counts::default()), Instant::now());
    let mut callers = Vec::new();
    for member in &group.members {
        for _ in 0..load.callers {
            let caller = write_loop(member.socket.clone(), counts.clone(), start);
            callers.push(tokio::spawn(caller));
        }
    }
    let busy: Vec<_> = (0..load.busy)
        .map(|_| {
            let counts = counts.clone();
            std::thread::spawn(move || spin(&counts))
        })
        .collect();
    let (mut last_term, mut last_report) = (start_term, start);
    while start.elapsed() < load.duration {
        tokio::time::sleep(POLL_INTERVAL.min(load.duration.saturating_sub(start.elapsed()))).await;
        last_term = last_term.max(term(&group).await);
        if last_report.elapsed() > Duration::from_secs(10) {
            last_report = Instant::now();
            progress(start.elapsed(), last_term.saturating_sub(start_term));
        }
    }
    counts.stop.store(true, Ordering::Relaxed);
    let duration = start.elapsed();
    for thread in busy {
        // These threads cannot panic.
        let _ = thread.join();
    }
    for caller in callers {
        caller.await?;
    }
    last_term = last_term.max(term(&group).await);
    let silence = counts.silence_max_ms.load(Ordering::Relaxed);
    Ok(ElectionStats {
        elections: last_term.saturating_sub(start_term),
        writes: counts.writes.load(Ordering::Relaxed),
        failed: counts.failed.load(Ordering::Relaxed),
        silence_max: Duration::from_millis(silence),
        duration,
    })
}

/// Returns the highest term of any member.
async fn term(group: &Group) -> u64 {
    let mut highest = 0;
    for member in &group.members {
        if let Ok(status) = member.status().await {
            highest = highest.max(status.term);
        }
    }
    highest
}

fn spin(counts: &Counts) {
    let mut number = 1_u64;
    while !counts.is_stopped() {
        for _ in 0..100_000 {
            number = std::hint::black_box(number.wrapping_mul(6_364_136_223_846_793_005) ^ 1);
        }
    }
}

async fn write_loop(socket: impl AsRef<Path>, counts: Arc<Counts>, start: Instant) {
    let mut live = std::collections::VecDeque::new();
    while !counts.is_stopped() {
        let Ok(channel) = control_socket(socket.as_ref()).await else {
            counts.failed.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        let mut control = ControlClient::new(channel);
        while !counts.is_stopped() {
            let created = if live.len() < LIVE_OBJECTS_MAX {
                create(&mut control).await.map(|id| live.push_back(id))
            } else {
                let id = live.pop_front().unwrap_or_default();
                remove(&mut control, id).await
            };
            match created {
                Ok(()) => counts.acknowledged(start),
                Err(_) => {
                    counts.failed.fetch_add(1, Ordering::Relaxed);
                    break;
                }
            }
        }
    }
}

async fn create(
    control: &mut ControlClient<tonic::transport::Channel>,
) -> Result<String, tonic::Status> {
    let mut request = tonic::Request::new(config_request(vec![b'x'; 1024]));
    request.set_timeout(WRITE_TIMEOUT);
    let response = control.create_config(request).await?.into_inner();
    Ok(response.config.unwrap_or_default().id)
}

async fn remove(
    control: &mut ControlClient<tonic::transport::Channel>,
    config_id: String,
) -> Result<(), tonic::Status> {
    let mut request = tonic::Request::new(RemoveConfigRequest { config_id });
    request.set_timeout(WRITE_TIMEOUT);
    control.remove_config(request).await.map(drop)
}
