//! Whether a group of managers on a loaded machine keeps its leader.
//!
//! A throw-away group is watched for a while, during which threads of this program keep the processors busy
//! and callers write through all managers as fast as they are answered. Nothing fails, so that every election
//! is a false one.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::group::{Group, Plan};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use swarm_manager::cli::connect::control_socket;

/// Pause between two looks at the group: terms only grow, so no election is missed.
const PAUSE: Duration = Duration::from_millis(500);
/// A write that is not answered by then counts as failed.
const WRITE_WITHIN: Duration = Duration::from_secs(10);
/// Objects that a caller keeps; it removes the oldest one for each further one, so that the group stays small.
const KEPT_MAX: usize = 100;

/// What loads the machine.
pub struct Load {
    pub length: Duration,
    /// Threads that compute without pause.
    pub busy: usize,
    /// Callers at each manager, one write at a time each.
    pub callers: usize,
}

/// What was seen.
pub struct Seen {
    /// Terms that began during the run.
    pub elections: u64,
    pub writes: u64,
    pub failed: u64,
    /// Longest time in which no write was acknowledged to anybody.
    pub silence_max: Duration,
    pub length: Duration,
}

/// What the callers tell.
#[derive(Default)]
struct Counts {
    stop: AtomicBool,
    writes: AtomicU64,
    failed: AtomicU64,
    /// Milliseconds from the beginning to the last acknowledgement, and the longest pause before one.
    last_ms: AtomicU64,
    silence_max_ms: AtomicU64,
}

impl Counts {
    fn acknowledged(&self, begin: Instant) {
        let now = begin.elapsed().as_millis() as u64;
        let last = self.last_ms.fetch_max(now, Ordering::Relaxed);
        let silence = now.saturating_sub(last);
        self.silence_max_ms.fetch_max(silence, Ordering::Relaxed);
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    fn ended(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Watches a group under load. `progress` is told the elections so far, about once in ten seconds.
pub async fn measure(
    plan: &Plan,
    load: &Load,
    mut progress: impl FnMut(Duration, u64),
) -> anyhow::Result<Seen> {
    let group = Group::start(plan).await?;
    let begin_term = term(&group).await;
    let (counts, begin) = (Arc::new(Counts::default()), Instant::now());
    let mut callers = Vec::new();
    for member in &group.members {
        for _ in 0..load.callers {
            let caller = call(member.socket.clone(), counts.clone(), begin);
            callers.push(tokio::spawn(caller));
        }
    }
    let busy: Vec<_> = (0..load.busy)
        .map(|_| {
            let counts = counts.clone();
            std::thread::spawn(move || compute(&counts))
        })
        .collect();
    let (mut last_term, mut told) = (begin_term, begin);
    while begin.elapsed() < load.length {
        tokio::time::sleep(PAUSE.min(load.length.saturating_sub(begin.elapsed()))).await;
        last_term = last_term.max(term(&group).await);
        if told.elapsed() > Duration::from_secs(10) {
            told = Instant::now();
            progress(begin.elapsed(), last_term.saturating_sub(begin_term));
        }
    }
    counts.stop.store(true, Ordering::Relaxed);
    let length = begin.elapsed();
    for thread in busy {
        // It only computes.
        let _ = thread.join();
    }
    for caller in callers {
        caller.await?;
    }
    last_term = last_term.max(term(&group).await);
    let silence = counts.silence_max_ms.load(Ordering::Relaxed);
    Ok(Seen {
        elections: last_term.saturating_sub(begin_term),
        writes: counts.writes.load(Ordering::Relaxed),
        failed: counts.failed.load(Ordering::Relaxed),
        silence_max: Duration::from_millis(silence),
        length,
    })
}

/// The highest term that any member knows.
async fn term(group: &Group) -> u64 {
    let mut highest = 0;
    for member in &group.members {
        if let Ok(status) = member.status().await {
            highest = highest.max(status.term);
        }
    }
    highest
}

fn compute(counts: &Counts) {
    let mut number = 1_u64;
    while !counts.ended() {
        for _ in 0..100_000 {
            number = std::hint::black_box(number.wrapping_mul(6_364_136_223_846_793_005) ^ 1);
        }
    }
}

async fn call(socket: impl AsRef<Path>, counts: Arc<Counts>, begin: Instant) {
    let mut kept = std::collections::VecDeque::new();
    while !counts.ended() {
        let Ok(channel) = control_socket(socket.as_ref()).await else {
            counts.failed.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let mut control = ControlClient::new(channel);
        while !counts.ended() {
            let created = match kept.len() < KEPT_MAX {
                true => create(&mut control).await.map(|id| kept.push_back(id)),
                false => {
                    let id = kept.pop_front().unwrap_or_default();
                    remove(&mut control, id).await
                }
            };
            match created {
                Ok(()) => counts.acknowledged(begin),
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
    let spec = ConfigSpec {
        annotations: Some(Annotations {
            name: format!("bench-{}", new_id()),
            ..Default::default()
        }),
        data: vec![b'x'; 1024],
        ..Default::default()
    };
    let mut request = tonic::Request::new(CreateConfigRequest { spec: Some(spec) });
    request.set_timeout(WRITE_WITHIN);
    let answer = control.create_config(request).await?.into_inner();
    Ok(answer.config.unwrap_or_default().id)
}

async fn remove(
    control: &mut ControlClient<tonic::transport::Channel>,
    config_id: String,
) -> Result<(), tonic::Status> {
    let mut request = tonic::Request::new(RemoveConfigRequest { config_id });
    request.set_timeout(WRITE_WITHIN);
    control.remove_config(request).await.map(drop)
}
