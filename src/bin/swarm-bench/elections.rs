//! `swarm-bench elections`: counts spurious elections under load.
//!
//! Runs a temporary cluster while busy threads saturate the CPUs and clients write through every
//! manager. No faults are injected, so every election is spurious.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use crate::cluster::{Cluster, ClusterArgs};
use crate::disk::DiskSpeed;
use crate::requests::{Control, create_config};
use swarm_manager::api::types::RemoveConfigRequest;
use swarm_manager::cli::output::Format;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of configs per client, which keeps the store small.
const CONFIGS_MAX: usize = 100;

#[derive(clap::Args)]
pub struct ElectionsArgs {
    /// Number of managers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    managers: u8,
    /// Duration of the run
    #[arg(long, default_value = "30m", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Number of CPU-bound threads [default: one per CPU]
    #[arg(long)]
    busy: Option<u8>,
    /// Number of clients writing through each manager
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(..=4096))]
    callers: u16,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The outcomes of all clients' writes.
#[derive(Default)]
struct WriteStats {
    acknowledged: u64,
    failed: u64,
    last_ack: Option<Instant>,
    /// The longest time between two acknowledgements.
    longest_gap: Duration,
}

impl WriteStats {
    fn record_ack(&mut self) {
        self.acknowledged += 1;
        if let Some(previous) = self.last_ack.replace(Instant::now()) {
            self.longest_gap = self.longest_gap.max(previous.elapsed());
        }
    }
}

pub async fn run(format: Format, args: ElectionsArgs) -> anyhow::Result<()> {
    let ElectionsArgs {
        managers,
        duration,
        callers,
        ..
    } = args;
    args.cluster.require_swarmd()?;
    let disk = DiskSpeed::measure_briefly(&args.cluster.dir)?;
    let cluster = Cluster::start(&args.cluster, managers).await?;
    let initial_term = max_raft_term(&cluster).await?;
    let count_elections = async || anyhow::Ok(max_raft_term(&cluster).await? - initial_term);

    let start = Instant::now();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let busy_threads = args.busy.map_or(cpus, usize::from);
    for _ in 0..busy_threads {
        std::thread::spawn(move || while start.elapsed() < duration {});
    }
    let stats = RefCell::default();
    let mut clients = Vec::new();
    for manager in &cluster.managers {
        for _ in 0..callers {
            clients.push(write_forever(manager.control().await?, &stats));
        }
    }
    let progress = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if let Ok(elections) = count_elections().await {
                eprintln!("after {:.0?}: {elections} elections", start.elapsed());
            }
        }
    };
    // Only the timeout ends the load.
    let load = futures::future::join(futures::future::join_all(clients), progress);
    let _ = timeout(duration, load).await;

    let elections = count_elections().await?;
    let WriteStats {
        acknowledged,
        failed,
        longest_gap,
        ..
    } = stats.take();
    let rate = acknowledged as f64 / duration.as_secs_f64();
    let text = format!(
        "{managers} managers, {busy_threads} busy threads, {callers} callers per manager: \
         {elections} elections in {duration:.0?}; {rate:.0} acknowledged writes/s, {failed} \
         failed, longest gap {longest_gap:.2?}"
    );
    let json = serde_json::json!({
        "managers": managers,
        "busy_threads": busy_threads,
        "callers_per_manager": callers,
        "seconds": duration.as_secs(),
        "elections": elections,
        "writes": acknowledged,
        "writes_per_second": rate,
        "failed_writes": failed,
        "longest_gap_ms": longest_gap.as_millis() as u64,
    });
    disk.print_with_result(format, &text, json)
}

async fn max_raft_term(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut highest = 0;
    for manager in &cluster.managers {
        highest = highest.max(manager.status().await?.term);
    }
    Ok(highest)
}

/// Creates and removes configs, one request at a time.
async fn write_forever(mut control: Control, stats: &RefCell<WriteStats>) {
    let mut config_ids = VecDeque::new();
    loop {
        let write = async {
            if config_ids.len() < CONFIGS_MAX {
                config_ids.push_back(create_config(&mut control, vec![b'x'; 1024]).await?);
            } else if let Some(config_id) = config_ids.pop_front() {
                control
                    .remove_config(RemoveConfigRequest { config_id })
                    .await?;
            }
            anyhow::Ok(())
        };
        if let Ok(Ok(())) = timeout(WRITE_TIMEOUT, write).await {
            stats.borrow_mut().record_ack();
        } else {
            stats.borrow_mut().failed += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
