//! `swarm-bench churn`: checks that a manager's resource use levels off under constant change.
//!
//! The number of live objects stays constant, so any lasting growth is a leak. The run starts with
//! a fixed set of [`Stack`]s. Each cycle deploys one more stack, updates some of the fixed services
//! and removes the new stack again. Meanwhile one service crashes in a loop and one watch client
//! never reads.
//!
//! `make churn` keeps 2,000 services with 5,000 tasks on 50 nodes for 12 minutes. The run fails if
//! the mean of memory, disk use, sockets or stored objects is more than 5% higher in its last third
//! than in the second. Disk use may differ by one raft log file, because that log is freed in whole
//! files. Memory excludes RocksDB's block cache, which has a fixed capacity but may still be
//! filling. The history is limited to 8 MiB, so that it fills in the first minutes.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tonic::Streaming;

use crate::cluster::{ClusterArgs, Manager, usage};
use crate::services::{self, STACK_REPLICAS, Stack, bare_container, service_spec};
use crate::testbed::Testbed;
use swarm_manager::api::ids::new_id;
use swarm_manager::api::labels::HISTORY_BYTES_LABEL;
use swarm_manager::api::types::watch_client::WatchClient;
use swarm_manager::api::types::watch_request::WatchEntry;
use swarm_manager::api::types::{
    ListClustersRequest, RestartPolicy, ServiceSpec, UpdateClusterRequest, WatchActionKind,
    WatchMessage, WatchRequest,
};
use swarm_manager::api::{defaults, time};
use swarm_manager::cells;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::cli::output::{Format, Row, print_rows};
use swarm_manager::storage::log::LogOptions;

const LABEL_UPDATES_PER_CYCLE: usize = 50;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct ChurnArgs {
    /// Duration of the run. A short run fails, because caches and the raft log are still filling
    #[arg(long, default_value = "30m", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Minimum time per cycle; each has about 75 write requests and 30 new tasks
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    interval: Duration,
    /// Number of fixed stacks, each with 10 services and 25 tasks
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=2000))]
    stacks: u64,
    /// Number of simulated nodes
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    nodes: u64,
    /// Percentage by which mean use in the last third of the run may exceed the middle third's
    #[arg(long, default_value_t = 5)]
    max_growth: u32,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The manager's resource use after one cycle.
struct Sample {
    /// Resident memory without RocksDB's block cache, which is bounded but can take the whole run
    /// to fill.
    memory_mb: u64,
    block_cache_mb: u64,
    disk_mb: u64,
    sockets: u64,
    objects: u64,
}

impl Sample {
    async fn take(manager: &Manager) -> Result<Sample> {
        let status = manager.status().await?;
        let block_cache_bytes = manager
            .metric(r#"swarm_store_cache_bytes{cache="block"}"#)
            .await?;
        let block_cache_mb =
            block_cache_bytes.context("the manager reports no block cache size")? >> 20;
        Ok(Sample {
            memory_mb: manager.usage()?.rss_mb.saturating_sub(block_cache_mb),
            block_cache_mb,
            disk_mb: status.data_dir_bytes >> 20,
            sockets: usage::count_sockets(manager.pid()?)?,
            objects: status.object_counts.values().sum(),
        })
    }
}

/// The use of one resource over the run.
#[derive(serde::Serialize)]
struct Trend {
    resource: &'static str,
    /// The mean in each third of the run. The first third is the warm-up. Peaks would depend on
    /// whether a compaction happens to meet a full raft log.
    means: [u64; 3],
    levels_off: bool,
}

impl Trend {
    /// `step` is the unit in which the resource is freed. Growth by up to one step is no trend.
    fn new(resource: &'static str, values: &[u64], step: u64, max_growth_percent: u32) -> Trend {
        let means = [0, 1, 2].map(|third| {
            let values = &values[values.len() * third / 3..values.len() * (third + 1) / 3];
            values.iter().sum::<u64>() / values.len().max(1) as u64
        });
        let [_, middle, last] = means;
        let allowed_growth = (middle * u64::from(max_growth_percent)).div_ceil(100);
        Trend {
            resource,
            means,
            levels_off: last <= middle + allowed_growth.max(step),
        }
    }
}

impl Row for Trend {
    const COLUMNS: &'static [&'static str] = &[
        "MEAN OF",
        "FIRST THIRD",
        "SECOND THIRD",
        "LAST THIRD",
        "TREND",
    ];

    fn cells(&self) -> Vec<String> {
        let [first, middle, last] = self.means.map(|mean| mean.to_string());
        let trend = if self.levels_off { "level" } else { "growing" };
        cells![self.resource, first, middle, last, trend]
    }
}

pub async fn run(format: Format, args: ChurnArgs) -> Result<()> {
    args.cluster.require_swarmd()?;
    let mut testbed = Testbed::start(&args.cluster, 1, CONVERGENCE_TIMEOUT).await?;
    services::enlarge_ingress(&testbed.control).await?;
    limit_history(&testbed).await?;
    testbed.add_nodes(args.nodes).await?;

    // Set up the lasting load, including two likely sources of leaks: a crash loop, and a watch
    // that nobody reads.
    let mut fixed_services = Vec::new();
    for _ in 0..args.stacks {
        fixed_services.extend(Stack::deploy(&testbed.control).await?.service_ids);
    }
    services::create_service(&testbed.control, crash_loop_spec()).await?;
    let _unread_watch = watch_updates(testbed.leader()).await?;

    // Sample after each cycle, and require every resource to level off. Disk use grows a whole log
    // file at a time.
    let samples = run_cycles(&testbed, &fixed_services, &args).await?;
    let trend = |resource, step, value: fn(&Sample) -> u64| {
        let values: Vec<_> = samples.iter().map(value).collect();
        Trend::new(resource, &values, step, args.max_growth)
    };
    let log_file_mb = LogOptions::default().file_bytes >> 20;
    let trends = [
        trend("memory (MB)", 1, |sample| sample.memory_mb),
        trend("disk (MB)", log_file_mb, |sample| sample.disk_mb),
        trend("sockets", 1, |sample| sample.sockets),
        trend("objects", 1, |sample| sample.objects),
    ];

    print_rows(format, &trends)?;
    for trend in trends {
        ensure!(
            trend.levels_off,
            "{} grew by more than {}%",
            trend.resource,
            args.max_growth
        );
    }
    Ok(())
}

/// Lowers the history's size limit, so that the run reaches it while it warms up.
async fn limit_history(testbed: &Testbed) -> Result<()> {
    let mut control = testbed.control.clone();
    let response = control
        .list_clusters(ListClustersRequest::default())
        .await?;
    let mut cluster = response.into_inner().clusters.pop().context("no cluster")?;

    let spec = cluster.spec.get_or_insert_default();
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert(HISTORY_BYTES_LABEL.to_owned(), (8 << 20).to_string());
    let request = UpdateClusterRequest {
        cluster_version: cluster.meta().version,
        cluster_id: cluster.id,
        spec: cluster.spec,
        rotation: None,
    };
    control.update_cluster(request).await?;
    Ok(())
}

/// Runs cycles for the requested duration. Runs at least three, since [`Trend`] compares thirds.
async fn run_cycles(
    testbed: &Testbed,
    fixed_services: &[String],
    args: &ChurnArgs,
) -> Result<Vec<Sample>> {
    let start = Instant::now();
    let mut last_progress = start;
    let mut samples = Vec::new();
    while start.elapsed() < args.duration || samples.len() < 3 {
        let next_cycle = tokio::time::sleep(args.interval);
        run_cycle(testbed, fixed_services, samples.len()).await?;
        let sample = Sample::take(testbed.leader()).await?;

        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            eprintln!(
                "after {:.0?}: {} cycles, memory {} MB plus {} MB of block cache, disk {} MB, \
                 {} sockets, {} objects, {:.0?} of CPU",
                start.elapsed(),
                samples.len() + 1,
                sample.memory_mb,
                sample.block_cache_mb,
                sample.disk_mb,
                sample.sockets,
                sample.objects,
                testbed.leader().usage()?.cpu,
            );
        }

        samples.push(sample);
        next_cycle.await;
    }
    Ok(samples)
}

/// Deploys and removes one stack, and meanwhile updates some of the fixed services.
async fn run_cycle(testbed: &Testbed, fixed_services: &[String], cycle: usize) -> Result<()> {
    let control = &testbed.control;
    let stack = Stack::deploy(control).await?;

    // Relabel the fixed services in rotation.
    let next_services = fixed_services
        .iter()
        .cycle()
        .skip(cycle * LABEL_UPDATES_PER_CYCLE % fixed_services.len());
    let label_updates = next_services
        .take(LABEL_UPDATES_PER_CYCLE.min(fixed_services.len()))
        .map(|id| {
            services::update_service(control, id, |spec| {
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert("revision".to_owned(), new_id());
            })
        });
    futures::future::try_join_all(label_updates).await?;

    // Only the services of the first fixed stack get new tasks, so that their task history reaches
    // its limit during the warm-up and does not look like a leak.
    let replace_tasks =
        |spec: &mut ServiceSpec| spec.task.get_or_insert_default().force_update += 1;
    let service_id = &fixed_services[cycle % STACK_REPLICAS.len()];
    services::update_service(control, service_id, replace_tasks).await?;

    testbed
        .wait_running(&stack.service_ids, STACK_REPLICAS.iter().sum())
        .await?;
    stack.remove(control).await
}

/// Returns a service whose task fails soon after it starts and is restarted without delay.
fn crash_loop_spec() -> ServiceSpec {
    let mut container = bare_container();
    for (key, value) in [("sim.run", "200ms"), ("sim.exit", "1")] {
        container.labels.insert(key.to_owned(), value.to_owned());
    }
    let mut spec = service_spec(1, container, None);
    spec.task.get_or_insert_default().restart = Some(RestartPolicy {
        delay: Some(time::from_std(Duration::ZERO)),
        ..defaults::restart_policy()
    });
    spec
}

/// Watches service and task updates on a separate connection.
async fn watch_updates(manager: &Manager) -> Result<Streaming<WatchMessage>> {
    let entries = ["service", "task"].map(|kind| WatchEntry {
        kind: kind.to_owned(),
        action: WatchActionKind::WatchActionUpdate as i32,
        filters: Vec::new(),
    });
    let request = WatchRequest {
        entries: entries.into(),
        ..Default::default()
    };
    let mut client = WatchClient::new(control_socket(&manager.control_socket).await?);
    Ok(client.watch(request).await?.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn levels_off(value_at_cycle: fn(u64) -> u64) -> bool {
        let values: Vec<_> = (0..300).map(value_at_cycle).collect();
        Trend::new("memory", &values, 1, 5).levels_off
    }

    #[test]
    fn warm_up_and_compactions_do_not_count_as_growth() {
        // Growth that ends in the middle third, a sawtooth, and one brief peak.
        assert!(levels_off(|cycle| cycle.min(120)));
        assert!(levels_off(|cycle| 100 + cycle % 40));
        assert!(levels_off(|cycle| if cycle == 250 { 150 } else { 100 }));
    }

    #[test]
    fn slow_leak_is_detected_under_compaction_cycles() {
        // A sawtooth that also rises by one every eight cycles.
        assert!(!levels_off(|cycle| 100 + cycle % 20 + cycle / 8));
    }
}
