//! `swarm-db import-docker` on 100,000 running tasks, stored in a snapshot or in the raft log.
//!
//! Goal: at most 30 s and 500 MB of memory. `SWARM_BENCH_TASKS` changes the number of tasks.

#[path = "../src/bin/swarmd/jemalloc.rs"]
mod jemalloc;
#[allow(clippy::unwrap_used)]
#[path = "../src/bin/swarm-db/docker/testutil.rs"]
mod testutil;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use prost::Message as _;

use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{Snapshot, StoreActionKind, StoreSnapshot, Task, TaskState};
use testutil::{Cipher, Writer, request, unpack};

const SWARM_DB: &str = env!("CARGO_BIN_EXE_swarm-db");
/// The most changes that an Engine puts in one raft entry.
const TASKS_PER_ENTRY: usize = 200;
/// The size at which an Engine starts a new segment of its raft log (etcd's WAL).
const SEGMENT_BYTES: usize = 64_000_000;

/// Returns copies of a real Engine's task, which has two networks, a published port and a secret.
fn tasks(count: usize) -> anyhow::Result<Vec<Task>> {
    let dir = unpack("engine-20.10");
    Command::new(SWARM_DB)
        .args(["export", "swarm", "state.pb"])
        .current_dir(&dir)
        .output()?;
    let snapshot = Snapshot::decode(&*std::fs::read(dir.path().join("state.pb"))?)?;
    let mut template = snapshot.store.unwrap_or_default().tasks.remove(0);
    template
        .status
        .get_or_insert_default()
        .set_state(TaskState::Running);
    // Each service has 100 tasks, and there are 1,000 nodes.
    let task = |number: usize| Task {
        id: new_id(),
        service_id: format!("{:025}", number / 100),
        node_id: format!("{:025}", number % 1000),
        slot: number as u64 % 100 + 1,
        ..template.clone()
    };
    Ok((0..count).map(task).collect())
}

/// Builds an Engine's swarm directory with the tasks in a snapshot at index 10,000 and term 2.
fn write_snapshot(mut tasks: Vec<Task>) -> Writer {
    tasks.sort_by(|a, b| a.id.cmp(&b.id));
    let mut writer = Writer::new(Cipher::Secretbox);
    let store = Some(StoreSnapshot {
        tasks,
        ..Default::default()
    });
    writer.raw_snapshot(
        10_000,
        2,
        Snapshot {
            store,
            ..Default::default()
        }
        .encode_to_vec(),
    );
    writer
}

/// Builds an Engine's swarm directory with an empty snapshot and the tasks in entries of term 2.
fn write_log(tasks: &[Task]) -> Writer {
    let mut writer = Writer::new(Cipher::Secretbox);
    // The snapshot is at index 1, so the entries start at index 2.
    writer.snapshot(1, 2, &[]);
    for (batch, index) in tasks.chunks(TASKS_PER_ENTRY).zip(2..) {
        let batch = batch.iter().cloned().map(Target::Task);
        writer.entry(
            index,
            2,
            &request(StoreActionKind::StoreActionCreate, batch),
        );
        writer.commit(index, 2);
        if writer.segment.len() > SEGMENT_BYTES {
            writer.start_segment(index + 1);
        }
    }
    writer
}

/// Returns the peak resident size of a running process.
fn peak_kib(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status
        .split_once("VmHWM:")?
        .1
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

fn measure(name: &str, writer: &Writer) -> anyhow::Result<()> {
    writer.flush();
    let (start, mut peak) = (Instant::now(), 0);
    let mut child = Command::new(SWARM_DB)
        .args([
            "import-docker",
            "swarm",
            "new",
            "--takeover",
            "--format=json",
        ])
        .current_dir(&writer.dir)
        .stdout(Stdio::piped())
        .spawn()?;
    while child.try_wait()?.is_none() {
        peak = peak_kib(child.id()).unwrap_or(peak);
        std::thread::sleep(Duration::from_millis(10));
    }
    let summary: serde_json::Value = serde_json::from_slice(&child.wait_with_output()?.stdout)?;
    println!(
        "{} tasks ({} bytes) in the {name}: {:.1?}, {} MB",
        summary["objects"]["task"],
        summary["object_bytes"],
        start.elapsed(),
        peak * 1024 / 1_000_000
    );
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let count = std::env::var("SWARM_BENCH_TASKS").map_or(Ok(100_000), |text| text.parse())?;
    measure("snapshot", &write_snapshot(tasks(count)?))?;
    measure("log", &write_log(&tasks(count)?))
}
