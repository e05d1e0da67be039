//! Startup time and idle footprint of a real `swarmd` process.
//!
//! Goals: first write within 500 ms of process start; when idle, under 35 MB of memory beside the
//! mapped program files, 20 MB of disk beside the 32 MB of `raft/BALLAST`, and 1% of a core. 5,000
//! scheduled jobs that wait for their time also take under 1% of a core.

#[path = "../tests/harness/mod.rs"]
mod harness;

use std::path::Path;
use std::time::{Duration, Instant};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{
    Annotations, ConfigSpec, ContainerSpec, CreateConfigRequest, CreateServiceRequest,
    ReplicatedJob, ServiceSpec, Shared, TaskSpec, service_spec, task_spec,
};
use swarm_manager::cli::calibrate::sync_rate;

use harness::process::{cpu_time, memory_mb};
use harness::swarmd::Swarmd;
use harness::{TIMEOUT, cleanup};

/// Number of starts. The median is reported.
const STARTS: usize = 10;
/// Duration of the idle measurement.
const IDLE_TIME: Duration = Duration::from_secs(20);
/// Number of scheduled jobs in the second idle measurement.
const SCHEDULES: usize = 5000;

/// Starts a manager and returns it with the time to its first acknowledged write.
async fn time_to_first_write() -> (Swarmd, Duration) {
    let mut manager = Swarmd::prepare_for_bench();
    let start = Instant::now();
    manager.spawn();
    while !try_write(&manager).await {
        assert!(start.elapsed() < TIMEOUT, "the manager accepts no write");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    (manager, start.elapsed())
}

/// Attempts a write and returns true if it was acknowledged.
async fn try_write(manager: &Swarmd) -> bool {
    let Ok(channel) = manager.try_channel().await else {
        return false;
    };
    let spec = ConfigSpec {
        annotations: Some(Annotations {
            name: "first".to_owned(),
            ..Default::default()
        }),
        data: b"write".to_vec(),
        ..Default::default()
    };
    let request = CreateConfigRequest { spec: Some(spec) };
    ControlClient::new(channel)
        .create_config(request)
        .await
        .is_ok()
}

/// Creates [`SCHEDULES`] jobs that run on February 29.
async fn create_scheduled_jobs(manager: &Swarmd) {
    let mut client = manager.control().await;
    for number in 0..SCHEDULES {
        let schedule = format!("CRON_TZ=Europe/Berlin {} 3 29 2 *", number % 60);
        let spec = ServiceSpec {
            annotations: Some(Annotations {
                name: format!("job{number}"),
                labels: [("swarmmanager.schedule".to_owned(), schedule)].into(),
                ..Default::default()
            }),
            task: Some(Shared::new(TaskSpec {
                runtime: Some(task_spec::Runtime::Container(ContainerSpec {
                    image: "busybox".to_owned(),
                    ..Default::default()
                })),
                ..Default::default()
            })),
            mode: Some(service_spec::Mode::ReplicatedJob(ReplicatedJob {
                max_concurrent: 1,
                total_completions: 1,
            })),
            ..Default::default()
        };
        let request = CreateServiceRequest { spec: Some(spec) };
        client.create_service(request).await.expect("create a job");
    }
}

/// Prints the footprint of a manager over [`IDLE_TIME`].
async fn measure_idle(title: &str, manager: &Swarmd) {
    // Let the preceding work finish before measuring.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = cpu_time(manager.pid());
    tokio::time::sleep(IDLE_TIME).await;
    let cpu = (cpu_time(manager.pid()) - before).div_duration_f64(IDLE_TIME) * 100.0;
    println!(
        "{title}: {:.1} MB resident ({:.1} MB mapped files), {:.1} MB of disk, {cpu:.2} % of a core",
        memory_mb(manager.pid(), "VmRSS"),
        memory_mb(manager.pid(), "RssFile"),
        disk_bytes(&manager.state_dir()) as f64 / (1 << 20) as f64,
    );
}

/// Returns the disk space allocated to a directory tree.
fn disk_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let entries = std::fs::read_dir(dir).expect("list directory").flatten();
    entries
        .map(|entry| {
            let metadata = entry.metadata().expect("read metadata");
            if metadata.is_dir() {
                disk_bytes(&entry.path())
            } else {
                metadata.blocks() * 512
            }
        })
        .sum()
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let root = cleanup::bench_directory();
    let disk = sync_rate(root.path(), Duration::from_secs(2)).expect("measure the disk");
    println!(
        "disk: {:.0} appends of 4 KiB with fdatasync per second",
        disk.syncs_per_second
    );
    let mut times = Vec::new();
    for _ in 0..STARTS {
        let (_, time) = time_to_first_write().await;
        times.push(time);
    }
    times.sort();
    println!(
        "start of an empty manager to its first acknowledged write: median {:?}, max {:?} ({STARTS} starts)",
        times[STARTS / 2],
        times[STARTS - 1]
    );
    let (manager, _) = time_to_first_write().await;
    measure_idle("idle", &manager).await;
    create_scheduled_jobs(&manager).await;
    measure_idle(&format!("idle with {SCHEDULES} schedules"), &manager).await;
}
