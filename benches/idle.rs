//! Startup time and idle footprint of a real `swarmd` process.
//!
//! Goals: first write within 500 ms of process start; when idle, under 35 MB of memory beside the
//! mapped program files, 20 MB of disk beside the 32 MB of `raft/BALLAST`, and 1% of a core. 5,000
//! scheduled jobs that wait for their time also take under 1% of a core.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{
    Annotations, ConfigSpec, ContainerSpec, CreateConfigRequest, CreateServiceRequest,
    ReplicatedJob, ServiceSpec, TaskSpec, service_spec, task_spec,
};
use swarm_manager::cli::calibrate::sync_rate;
use swarm_manager::cli::connect::control_socket;

/// Number of starts. The median is reported.
const STARTS: usize = 10;
/// Duration of the idle measurement.
const IDLE_TIME: Duration = Duration::from_secs(20);
/// Number of scheduled jobs in the second idle measurement.
const SCHEDULES: usize = 5000;
/// Clock ticks per second of `/proc/<pid>/stat` on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

fn spawn_manager(dir: &Path) -> Child {
    Command::new(env!("CARGO_BIN_EXE_swarmd"))
        .arg("--state-dir")
        .arg(dir.join("state"))
        .args(["--listen-addr", "127.0.0.1:0", "--listen-control-api"])
        .arg(dir.join("control.sock"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("swarmd starts")
}

/// Starts a manager and returns it with the time to its first acknowledged write.
async fn time_to_first_write(dir: &Path) -> (Child, Duration) {
    let start = Instant::now();
    let child = spawn_manager(dir);
    while !try_write(dir).await {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    (child, start.elapsed())
}

/// Attempts a write and returns true if it was acknowledged.
async fn try_write(dir: &Path) -> bool {
    let Ok(channel) = control_socket(&dir.join("control.sock")).await else {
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
async fn create_scheduled_jobs(dir: &Path) {
    let channel = control_socket(&dir.join("control.sock")).await;
    let mut client = ControlClient::new(channel.expect("connect"));
    for number in 0..SCHEDULES {
        let schedule = format!("CRON_TZ=Europe/Berlin {} 3 29 2 *", number % 60);
        let spec = ServiceSpec {
            annotations: Some(Annotations {
                name: format!("job{number}"),
                labels: [("swarmmanager.schedule".to_owned(), schedule)].into(),
                ..Default::default()
            }),
            task: Some(TaskSpec {
                runtime: Some(task_spec::Runtime::Container(ContainerSpec {
                    image: "busybox".to_owned(),
                    ..Default::default()
                })),
                ..Default::default()
            }),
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
async fn measure_idle(title: &str, child: &Child, dir: &Path) {
    // Let the preceding work finish before measuring.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let before = cpu_seconds(child.id());
    tokio::time::sleep(IDLE_TIME).await;
    let cpu = (cpu_seconds(child.id()) - before) / IDLE_TIME.as_secs_f64() * 100.0;
    println!(
        "{title}: {:.1} MB resident ({:.1} MB mapped files), {:.1} MB of disk, {cpu:.2} % of a core",
        status_kb(child.id(), "VmRSS:") as f64 / 1024.0,
        status_kb(child.id(), "RssFile:") as f64 / 1024.0,
        disk_bytes(&dir.join("state")) as f64 / (1 << 20) as f64,
    );
}

fn stop(mut child: Child) {
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("send SIGTERM");
    child.wait().expect("swarmd exits");
}

fn status_kb(pid: u32, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("read status");
    let line = status
        .lines()
        .find(|line| line.starts_with(field))
        .expect("find the field");
    line.split_whitespace()
        .nth(1)
        .and_then(|text| text.parse().ok())
        .expect("parse the field")
}

fn cpu_seconds(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("read stat");
    let after_name = stat
        .rsplit_once(") ")
        .expect("find the end of the command name")
        .1;
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks = |at: usize| fields[at].parse::<f64>().expect("parse clock ticks");
    // User and system time are fields 14 and 15, and `fields` starts at field 3.
    (ticks(11) + ticks(12)) / TICKS_PER_SECOND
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
    let root =
        tempfile::tempdir_in(std::env::var_os("SWARM_BENCH_DIR").unwrap_or_else(|| ".".into()))
            .expect("create directory");
    let disk = sync_rate(root.path(), Duration::from_secs(2)).expect("measure the disk");
    println!(
        "disk: {:.0} appends of 4 KiB with fdatasync per second",
        disk.syncs_per_second
    );
    let mut times = Vec::new();
    for number in 0..STARTS {
        let dir = root.path().join(number.to_string());
        std::fs::create_dir(&dir).expect("create directory");
        let (child, time) = time_to_first_write(&dir).await;
        times.push(time);
        stop(child);
    }
    times.sort();
    println!(
        "start of an empty manager to its first acknowledged write: median {:?}, max {:?} ({STARTS} starts)",
        times[STARTS / 2],
        times[STARTS - 1]
    );
    let dir = root.path().join("idle");
    std::fs::create_dir(&dir).expect("create directory");
    let (child, _) = time_to_first_write(&dir).await;
    measure_idle("idle", &child, &dir).await;
    create_scheduled_jobs(&dir).await;
    measure_idle(&format!("idle with {SCHEDULES} schedules"), &child, &dir).await;
    stop(child);
}
