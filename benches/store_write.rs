//! Write throughput of one manager, in-process and over gRPC, and of three managers on one disk. A
//! write creates one indexed, encrypted 1 KiB object, except that a bulk write fills a transaction
//! with 64-byte objects.
//!
//! Rates are reported relative to F, the disk's rate of synced 4 KiB appends, along with CPU time
//! per object. [`WritePath::goal`] lists the goals for an otherwise idle machine; gRPC with 256
//! callers should also keep p99 below 60 ms.
//!
//! To run one case: `cargo bench -F jemalloc --bench store_write -- in-process/256`.

#[path = "../src/bin/swarmd/jemalloc.rs"]
mod jemalloc;

use criterion::{BenchmarkId, Criterion, Throughput};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{Annotations, Cluster, Config, ConfigSpec, CreateConfigRequest};
use swarm_manager::cli::calibrate::sync_rate;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::node::{Node, NodeConfig};
use swarm_manager::storage::{BATCH_CHANGES_MAX, By, Store, StoreError};
use tonic::transport::Channel;

const CALLERS: [u64; 4] = [1, 16, 64, 256];
const PAYLOAD_BYTES: usize = 1024;
/// Payload size in bulk transactions.
const BULK_PAYLOAD_BYTES: usize = 64;
const CALIBRATION_TIME: Duration = Duration::from_secs(3);

/// Accumulated results of one benchmark.
struct Stats {
    objects: u64,
    elapsed: Duration,
    /// CPU time of the process, including the callers.
    cpu: Duration,
    latencies_us: Histogram<u64>,
}

impl Default for Stats {
    fn default() -> Stats {
        Stats {
            objects: 0,
            elapsed: Duration::ZERO,
            cpu: Duration::ZERO,
            // Three significant digits.
            latencies_us: Histogram::new(3).expect("valid precision"),
        }
    }
}

/// The results by write path and number of callers.
type Summary = Arc<Mutex<BTreeMap<(WritePath, u64), Stats>>>;

/// The write path under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WritePath {
    InProcess,
    Bulk,
    Grpc,
    ThreeManagers,
}

/// A throughput goal.
enum Goal {
    /// Objects per second, as a multiple of the disk's sync rate.
    TimesSyncRate(f64),
    /// Objects per second.
    PerSecond(f64),
}

impl WritePath {
    fn name(self) -> &'static str {
        match self {
            WritePath::InProcess => "in-process",
            WritePath::Bulk => "bulk",
            WritePath::Grpc => "grpc-unix",
            WritePath::ThreeManagers => "three-members",
        }
    }

    fn callers(self) -> &'static [u64] {
        match self {
            WritePath::Bulk => &[1, 4],
            _ => &CALLERS,
        }
    }

    fn objects_per_write(self) -> u64 {
        match self {
            WritePath::Bulk => BATCH_CHANGES_MAX as u64,
            _ => 1,
        }
    }

    fn goal(self, callers: u64) -> Option<Goal> {
        Some(match (self, callers) {
            (WritePath::InProcess, 1) => Goal::TimesSyncRate(0.6),
            (WritePath::InProcess, 16) => Goal::TimesSyncRate(5.0),
            (WritePath::InProcess, 64) => Goal::TimesSyncRate(9.0),
            (WritePath::InProcess, 256) => Goal::TimesSyncRate(15.0),
            (WritePath::Bulk, 4) => Goal::TimesSyncRate(20.0),
            (WritePath::Grpc, 256) => Goal::TimesSyncRate(3.0),
            (WritePath::ThreeManagers, 1) => Goal::PerSecond(800.0),
            (WritePath::ThreeManagers, 16) => Goal::TimesSyncRate(1.5),
            (WritePath::ThreeManagers, 64) => Goal::PerSecond(5000.0),
            _ => return None,
        })
    }
}

/// Keeps object names unique across benchmarks.
static NEXT_CONFIG_NUMBER: AtomicU64 = AtomicU64::new(0);

fn spec(payload_bytes: usize) -> ConfigSpec {
    ConfigSpec {
        annotations: Some(Annotations {
            name: format!(
                "bench-{}",
                NEXT_CONFIG_NUMBER.fetch_add(1, Ordering::Relaxed)
            ),
            ..Default::default()
        }),
        data: vec![b'x'; payload_bytes],
        ..Default::default()
    }
}

fn config(payload_bytes: usize) -> Config {
    Config {
        id: new_id(),
        spec: Some(spec(payload_bytes)),
        ..Default::default()
    }
}

/// A client of one [`WritePath`].
#[derive(Clone)]
enum Writer {
    Store(Store),
    /// Writes the maximum number of objects per transaction.
    Bulk(Store),
    Grpc(ControlClient<Channel>),
}

impl Writer {
    async fn write(&mut self) {
        match self {
            Writer::Store(store) => {
                let config = config(PAYLOAD_BYTES);
                let created = store.update::<_, StoreError>(|tx| tx.create(config)).await;
                black_box(created.expect("create config"));
            }
            Writer::Bulk(store) => {
                let created = store.update::<_, StoreError>(|tx| {
                    (0..BATCH_CHANGES_MAX)
                        .try_for_each(|_| tx.create(config(BULK_PAYLOAD_BYTES)).map(drop))
                });
                created.await.expect("create configs");
            }
            Writer::Grpc(client) => {
                let request = CreateConfigRequest {
                    spec: Some(spec(PAYLOAD_BYTES)),
                };
                black_box(client.create_config(request).await.expect("create config"));
            }
        }
    }
}

/// Performs `writes` writes from `callers` tokio tasks and returns the elapsed time. Adds the
/// latency of each write to `latencies_us`.
async fn run_writes(
    writer: &Writer,
    callers: u64,
    writes: u64,
    latencies_us: &Mutex<Histogram<u64>>,
) -> Duration {
    let remaining = Arc::new(AtomicU64::new(writes));
    let start = Instant::now();
    let tasks: Vec<_> = (0..callers.min(writes))
        .map(|_| {
            let (mut writer, remaining) = (writer.clone(), remaining.clone());
            tokio::spawn(async move {
                let mut latencies = Vec::new();
                while remaining
                    .try_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| {
                        remaining.checked_sub(1)
                    })
                    .is_ok()
                {
                    let write_start = Instant::now();
                    writer.write().await;
                    latencies.push(write_start.elapsed().as_micros() as u64);
                }
                latencies
            })
        })
        .collect();
    let mut all = Vec::new();
    for task in tasks {
        all.extend(task.await.expect("join caller task"));
    }
    let elapsed = start.elapsed();
    let mut histogram = latencies_us.lock();
    for time in all {
        histogram.record(time).expect("record latency");
    }
    elapsed
}

fn bench(
    criterion: &mut Criterion,
    runtime: &tokio::runtime::Runtime,
    path: WritePath,
    writer: &Writer,
    summary: &Summary,
) {
    let mut group = criterion.benchmark_group(format!("store_write/{}", path.name()));
    group
        .sample_size(10)
        .measurement_time(Duration::from_secs(6))
        .throughput(Throughput::Elements(path.objects_per_write()));
    for &callers in path.callers() {
        group.bench_with_input(
            BenchmarkId::from_parameter(callers),
            &callers,
            |bencher, &callers| {
                bencher.iter_custom(|writes| {
                    let times = Mutex::new(Histogram::new(3).expect("valid precision"));
                    let before = cpu_time();
                    let elapsed = runtime.block_on(run_writes(writer, callers, writes, &times));
                    // Ignore runs too short to keep all callers busy.
                    if writes >= callers * 4 {
                        let mut summary = summary.lock();
                        let stats = summary.entry((path, callers)).or_default();
                        stats.objects += writes * path.objects_per_write();
                        stats.elapsed += elapsed;
                        stats.cpu += cpu_time().saturating_sub(before);
                        stats
                            .latencies_us
                            .add(times.into_inner())
                            .expect("equal precision");
                    }
                    elapsed
                });
            },
        );
    }
    group.finish();
}

/// Returns this process's CPU time.
fn cpu_time() -> Duration {
    const TICKS_PER_SECOND: u64 = 100;
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default();
    // User and system time are fields 14 and 15, and `fields` starts at field 3.
    let times = fields.split_whitespace().skip(11).take(2);
    let ticks: u64 = times.filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND)
}

/// Starts a manager under `dir` that bootstraps a cluster, or joins one by address and token.
fn start_manager(
    runtime: &tokio::runtime::Runtime,
    dir: &std::path::Path,
    name: &str,
    join: Option<(String, String)>,
) -> Node {
    let (join_addr, join_token) = join.unzip();
    let listen = "127.0.0.1:0".parse().expect("valid address");
    let config = NodeConfig {
        join_addr,
        join_token,
        ..NodeConfig::new(dir.join(name), dir.join(format!("{name}.sock")), listen)
    };
    let node = runtime.block_on(Node::start(config)).expect("start node");
    runtime.block_on(node.ready()).expect("node becomes ready");
    node
}

/// Adds two managers to the cluster of `first`.
fn add_two_managers(
    runtime: &tokio::runtime::Runtime,
    dir: &std::path::Path,
    first: &Node,
) -> [Node; 2] {
    let manager = first.manager().expect("node is a manager");
    let clusters = manager.store().view(|tx| tx.find::<Cluster>(By::All));
    let cluster = clusters.expect("clusters").remove(0);
    let tokens = cluster.root_ca.clone().and_then(|root| root.join_tokens);
    let token = tokens.expect("join tokens").manager;
    let join = (manager.advertise().to_string(), token);
    ["two", "three"].map(|name| start_manager(runtime, dir, name, Some(join.clone())))
}

/// Finds the leader's store by trial writes, since leadership may move while managers join.
fn leader_store(runtime: &tokio::runtime::Runtime, nodes: [&Node; 3]) -> Store {
    loop {
        for node in nodes {
            let manager = node.manager().expect("node is a manager");
            let created = manager
                .store()
                .update::<_, StoreError>(|tx| tx.create(config(0)));
            if runtime.block_on(created).is_ok() {
                return manager.store().clone();
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn main() {
    let dir =
        tempfile::tempdir_in(std::env::var_os("SWARM_BENCH_DIR").unwrap_or_else(|| ".".into()))
            .expect("create temp dir");
    let disk = sync_rate(dir.path(), CALIBRATION_TIME).expect("measure sync rate");
    println!(
        "F = {:.0} appends of 4 KiB with fdatasync per second (median {:?}, p99 {:?})",
        disk.syncs_per_second, disk.median, disk.p99
    );
    let runtime = tokio::runtime::Runtime::new().expect("start runtime");
    let node = start_manager(&runtime, dir.path(), "one", None);
    let store = node.manager().expect("node is a manager").store().clone();
    let client = ControlClient::new(
        runtime
            .block_on(control_socket(&dir.path().join("one.sock")))
            .expect("connect to control socket"),
    );

    let summary = Summary::default();
    let mut criterion = Criterion::default().configure_from_args();
    let mut run = |path, writer| bench(&mut criterion, &runtime, path, &writer, &summary);
    run(WritePath::InProcess, Writer::Store(store.clone()));
    run(WritePath::Bulk, Writer::Bulk(store));
    run(WritePath::Grpc, Writer::Grpc(client));
    let others = add_two_managers(&runtime, dir.path(), &node);
    let store = leader_store(&runtime, [&node, &others[0], &others[1]]);
    run(WritePath::ThreeManagers, Writer::Store(store));
    criterion.final_summary();
    let after = sync_rate(dir.path(), CALIBRATION_TIME).expect("measure sync rate");
    let mean_sync_rate = (disk.syncs_per_second + after.syncs_per_second) / 2.0;
    println!(
        "\nF = {:.0} before, {:.0} after: ratios to {mean_sync_rate:.0}",
        disk.syncs_per_second, after.syncs_per_second
    );
    println!("path          callers   writes/s       F    p50 ms    p99 ms    cpu us  goal");
    for ((path, callers), stats) in summary.lock().iter() {
        let rate = stats.objects as f64 / stats.elapsed.as_secs_f64();
        let goal = path.goal(*callers).map(|goal| match goal {
            Goal::TimesSyncRate(ratio) => (format!("{ratio} F"), rate >= ratio * mean_sync_rate),
            Goal::PerSecond(minimum) => (format!("{minimum}/s"), rate >= minimum),
        });
        let goal = goal.map(|(text, met)| format!("{text} {}", if met { "met" } else { "missed" }));
        println!(
            "{:<14}{callers:>6}{rate:>11.0}{:>8.2}{:>10.2}{:>10.2}{:>10.1}  {}",
            path.name(),
            rate / mean_sync_rate,
            stats.latencies_us.value_at_quantile(0.5) as f64 / 1e3,
            stats.latencies_us.value_at_quantile(0.99) as f64 / 1e3,
            stats.cpu.as_secs_f64() * 1e6 / stats.objects as f64,
            goal.unwrap_or_default(),
        );
    }
    for node in others.into_iter().chain([node]) {
        runtime.block_on(node.stop()).expect("stop node");
    }
}
