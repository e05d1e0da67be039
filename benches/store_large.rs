//! Load time, open time, memory and operation latency of a large store.
//!
//! Each size runs in separate processes to isolate memory use. `SWARM_BENCH_TASKS` overrides the
//! default of 1,000,000 tasks. Goals at that size, on two cores:
//!
//! * batch load in 150 s, and first read within 1.5 s of opening;
//! * at most 700 MB RSS (150 MB with 100,000 tasks, 25 MB empty);
//! * a cached get in 3 µs, and one node's 100 tasks in 0.5 ms;
//! * `swarm-db inspect` in 5 s and 300 MB;
//! * write p99 up by under 10% during raft log compaction and under 25% during a backup.

#[path = "../src/bin/swarmd/jemalloc.rs"]
mod jemalloc;

use criterion::Criterion;
use std::hint::black_box;
use std::ops::ControlFlow;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::{
    Annotations, Cluster, ContainerSpec, RaftConfig, Service, ServiceSpec, Shared, Task, TaskSpec,
    TaskState, TaskStatus,
};
use swarm_manager::cli::calibrate::sync_rate;
use swarm_manager::identity::pki::private_key::PrivateKey;
use swarm_manager::identity::{Kek, KeyFile};
use swarm_manager::raft::{self, Handle, NoPeers};
use swarm_manager::storage::backup;
use swarm_manager::storage::backup::throttle::IoThrottle;
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::db::{ColumnFamily, Db};
use swarm_manager::storage::dir::space::Allowance;
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::{By, RaftStoreOptions, RaftStores, Store, StoreError};

const TASKS_PER_NODE: u64 = 100;
const TASKS_PER_SERVICE: u64 = 1000;
/// Selects the phase that a child process runs: `load|open|write TASKS DIR`.
const PHASE_VARIABLE: &str = "SWARM_BENCH_PHASE";

/// Loads the data encryption keys from the node key file, creating the file if needed.
fn load_data_keys(certificates: &Path) -> DekRing {
    let file = KeyFile::new(certificates, Kek::default());
    if !file.key_path().exists() {
        let key = PrivateKey::generate().expect("generate a key");
        file.write(b"", &key, None).expect("write the key file");
    }
    // This fails for lack of a certificate, but still loads the data keys.
    let _ = file.read();
    file.data_keys().expect("load the data keys")
}

fn task_id(number: u64) -> String {
    format!("{number:025}")
}

fn node_id(number: u64) -> String {
    format!("node{number:021}")
}

fn service_id(number: u64) -> String {
    format!("service{number:018}")
}

/// Builds a typical task of about 600 bytes.
fn task(number: u64) -> Task {
    let container = ContainerSpec {
        image: "registry.example.com/team/application:1.2.3@sha256:0123456789abcdef".into(),
        env: (0..6)
            .map(|n| format!("SETTING_{n}=value-{number}-{n}"))
            .collect(),
        command: vec!["/usr/bin/application".into(), "--serve".into()],
        ..Default::default()
    };
    Task {
        id: task_id(number),
        service_id: service_id(number / TASKS_PER_SERVICE),
        node_id: node_id(number / TASKS_PER_NODE),
        slot: number % TASKS_PER_SERVICE + 1,
        desired_state: TaskState::Running as i32,
        status: Some(TaskStatus {
            state: TaskState::Running as i32,
            message: "started".into(),
            ..Default::default()
        }),
        spec: Some(Shared::new(TaskSpec {
            runtime: Some(Runtime::Container(container)),
            ..Default::default()
        })),
        service_annotations: Some(Shared::new(Annotations {
            name: format!("service-{}", number / TASKS_PER_SERVICE),
            ..Default::default()
        })),
        ..Default::default()
    }
}

fn service(number: u64) -> Service {
    Service {
        id: service_id(number),
        spec: Some(ServiceSpec {
            annotations: Some(Annotations {
                name: format!("service-{number}"),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Starts a single-member raft group in `dir` and waits for leadership.
async fn start_member(dir: &Path) -> (Handle, Store, Arc<Db>) {
    let state_dir = StateDir::open(dir).expect("open the state directory");
    let ring = load_data_keys(&state_dir.certificates());
    let RaftStores { db, mut log, .. } =
        RaftStores::open(&state_dir, &ring, &RaftStoreOptions::default())
            .expect("open the raft data");
    let raft_id = match log.identity() {
        Some(identity) => identity.raft_id,
        None => raft::bootstrap(&mut log, "node", "cluster", "127.0.0.1:2377")
            .expect("bootstrap the log"),
    };
    let store = Store::open(db.clone()).expect("open the store");
    let config = raft::Config::new(raft_id, dir.to_owned());
    let member = swarm_manager::raft::start(config, log, store.clone(), Box::new(NoPeers))
        .expect("start the raft member");
    let mut leadership = member.leadership();
    leadership
        .wait_for(|state| state.term().is_some())
        .await
        .expect("become the leader");
    // Keep the state directory locked until the process exits.
    std::mem::forget(state_dir);
    (member, store, db)
}

fn resident_mb() -> f64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kb = line.and_then(|line| line.trim().strip_suffix("kB"));
    kb.and_then(|kb| kb.trim().parse::<f64>().ok())
        .unwrap_or(0.0)
        / 1024.0
}

/// Formats the store's memory use by component.
fn memory_breakdown(store: &Store, db: &Db) -> String {
    let buffers = ColumnFamily::ALL.into_iter().map(|family| {
        let bytes = db.property(family, "rocksdb.size-all-mem-tables");
        bytes.ok().flatten().unwrap_or(0)
    });
    let (objects, object_bytes) = store.cached_objects();
    format!(
        "{objects} objects {} MB, blocks {} MB, write buffers {} MB",
        object_bytes >> 20,
        db.block_cache_bytes() >> 20,
        buffers.sum::<u64>() >> 20
    )
}

async fn measure_load(dir: &Path, tasks: u64) {
    let (member, store, db) = start_member(dir).await;
    let start = Instant::now();
    let mut batch = store.batch();
    for number in 0..tasks.div_ceil(TASKS_PER_SERVICE) {
        let created = batch
            .update::<_, StoreError>(|tx| tx.create(service(number)))
            .await;
        created.expect("create a service");
    }
    for number in 0..tasks {
        let created = batch.update::<_, StoreError>(|tx| tx.create(task(number)));
        created.await.expect("create a task");
    }
    batch.commit().await.expect("the batch commits");
    let seconds = start.elapsed().as_secs_f64();
    println!(
        "load {tasks} tasks: {seconds:.1} s, {:.0}/s; resident {:.0} MB ({})",
        tasks as f64 / seconds.max(1e-9),
        resident_mb(),
        memory_breakdown(&store, &db)
    );
    drop(db);
    member.stop().await.expect("stop the raft member");
}

async fn measure_open(dir: &Path, tasks: u64) {
    let start = Instant::now();
    let state_dir = StateDir::open(dir).expect("open the state directory");
    let ring = load_data_keys(&state_dir.certificates());
    let stores = RaftStores::open(&state_dir, &ring, &RaftStoreOptions::default())
        .expect("open the raft data");
    let open_ms = start.elapsed().as_secs_f64() * 1e3;
    let store = Store::open(stores.db.clone()).expect("open the store");
    if tasks > 0 {
        let result = store.view(|tx| tx.get::<Task>(&task_id(tasks / 2)));
        assert!(result.expect("read succeeds").is_some());
    }
    let first_ms = start.elapsed().as_secs_f64() * 1e3;
    println!(
        "open with {tasks} tasks: first read after {first_ms:.0} ms (log and database open after {open_ms:.0}); \
         resident {:.0} MB",
        resident_mb()
    );
    if tasks > 0 {
        measure_reads(&store, tasks);
    }
}

/// Returns the mean time per call in microseconds.
fn mean_us(calls: u64, mut call: impl FnMut(u64)) -> f64 {
    let start = Instant::now();
    (0..calls).for_each(&mut call);
    start.elapsed().as_secs_f64() * 1e6 / calls as f64
}

fn measure_reads(store: &Store, tasks: u64) {
    let get = |number: u64| {
        let result = store.view(|tx| tx.get::<Task>(&task_id(number)));
        black_box(result.expect("read succeeds"));
    };
    // A prime stride visits no task twice and has no locality.
    let uncached_us = mean_us(20_000.min(tasks), |n| get(n * 7919 % tasks));
    let cached_us = mean_us(200_000, |n| get(n % 100));
    let nodes = tasks.div_ceil(TASKS_PER_NODE);
    let by_node = |node: u64, expected: usize| {
        let result = store.view(|tx| tx.find::<Task>(By::NodeId(node_id(node))));
        assert_eq!(result.expect("read succeeds").len(), expected);
    };
    let tasks_per_node = TASKS_PER_NODE.min(tasks) as usize;
    // The cold reads visit a different node each time; the warm ones repeat one node.
    let by_node_cold_us = mean_us(200.min(nodes), |n| {
        by_node(n * 7 % (tasks / TASKS_PER_NODE).max(1), tasks_per_node)
    });
    let by_node_warm_us = mean_us(2000, |_| by_node(3 % nodes, tasks_per_node));
    // Check the task counts by service, slot and state.
    let count = |by: By| store.view(|tx| tx.count::<Task>(by)).expect("count tasks") as u64;
    let service_id = service_id(0);
    assert_eq!(
        count(By::ServiceId(service_id.clone())),
        TASKS_PER_SERVICE.min(tasks)
    );
    assert_eq!(
        count(By::Slot {
            service_id,
            slot: 7
        }),
        1
    );
    let count_start = Instant::now();
    assert_eq!(count(By::TaskState(TaskState::Running)), tasks);
    assert_eq!(count(By::TaskState(TaskState::Failed)), 0);
    let by_state_seconds = count_start.elapsed().as_secs_f64();
    let before = resident_mb();
    let scan_start = Instant::now();
    let mut task_count = 0;
    let scan_result = store.view(|tx| tx.each::<Task>(By::All, |_| task_count += 1));
    scan_result.expect("scan succeeds");
    assert_eq!(task_count, tasks);
    println!(
        "  get {cached_us:.2} us cached, {uncached_us:.1} us uncached; 100 tasks of a node {:.3} ms warm, \
         {:.3} ms cold; by state {by_state_seconds:.2} s; scan {:.2} s, {:+.0} MB; resident {:.0} MB",
        by_node_warm_us / 1e3,
        by_node_cold_us / 1e3,
        scan_start.elapsed().as_secs_f64(),
        resident_mb() - before,
        resident_mb()
    );
}

/// Measures the time and peak memory of `swarm-db inspect`.
fn measure_inspect(dir: &Path) {
    let start = Instant::now();
    let mut child = Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg("inspect")
        .arg(dir)
        .stdout(Stdio::null())
        .spawn()
        .expect("swarm-db runs");
    let status = format!("/proc/{}/status", child.id());
    let mut peak_kb = 0;
    let exit_status = loop {
        if let Some(exit_status) = child.try_wait().expect("poll swarm-db") {
            break exit_status;
        }
        let text = std::fs::read_to_string(&status).unwrap_or_default();
        let line = text.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let kb = line.and_then(|line| line.trim().strip_suffix("kB"));
        peak_kb = kb.and_then(|kb| kb.trim().parse().ok()).unwrap_or(peak_kb);
        std::thread::sleep(Duration::from_millis(5));
    };
    assert!(exit_status.success(), "{exit_status}");
    println!(
        "  swarm-db inspect: {:.2} s, {} MB",
        start.elapsed().as_secs_f64(),
        peak_kb / 1024
    );
}

/// Number of concurrent writers.
const WRITERS: u64 = 16;
const WRITE_DURATION: Duration = Duration::from_secs(8);

/// Returns the median and p99 write latency in milliseconds.
async fn write_latency(store: &Store, next_task_number: &Arc<AtomicU64>) -> (f64, f64) {
    let end = Instant::now() + WRITE_DURATION;
    let writers = (0..WRITERS).map(|_| {
        let (store, next_task_number) = (store.clone(), next_task_number.clone());
        tokio::spawn(async move {
            let mut times = Vec::new();
            while Instant::now() < end {
                let object = task(next_task_number.fetch_add(1, Ordering::Relaxed));
                let start = Instant::now();
                let created = store.update::<_, StoreError>(|tx| tx.create(object)).await;
                created.expect("create a task");
                times.push(start.elapsed());
            }
            times
        })
    });
    let writers: Vec<_> = writers.collect();
    let mut times = Vec::new();
    for writer in writers {
        times.extend(writer.await.expect("join a writer"));
    }
    times.sort_unstable();
    let at = |quantile: f64| times[(times.len() as f64 * quantile) as usize].as_secs_f64() * 1e3;
    (at(0.5), at(0.99))
}

async fn set_snapshot_interval(store: &Store, snapshot_interval: u64) {
    let raft = RaftConfig {
        snapshot_interval,
        log_entries_for_slow_followers: 500,
        ..Default::default()
    };
    let update = store.update::<_, StoreError>(|tx| {
        let mut cluster = match tx.get::<Cluster>("cluster")? {
            Some(cluster) => (*cluster).clone(),
            None => tx
                .create(Cluster {
                    id: "cluster".into(),
                    ..Default::default()
                })?
                .as_ref()
                .clone(),
        };
        let spec = cluster.spec.get_or_insert_default();
        spec.annotations.get_or_insert_default().name = "default".into();
        spec.raft = Some(raft);
        tx.update(cluster).map(drop)
    });
    update.await.expect("update the cluster");
}

/// Writes a backup of the running store, as the manager does, and returns its size in bytes.
fn back_up(store: &Store, dir: &Path, ring: &DekRing) -> u64 {
    // A manager runs its backups at low priority too.
    let _ = rustix::process::nice(10);
    let staging = dir.join("raft/backup");
    store.checkpoint(&staging).expect("take a checkpoint");
    let directory = dir.with_extension("backups");
    backup::prepare_directory(&directory).expect("create a directory");
    let source = backup::SourceInfo {
        cluster_id: "cluster".into(),
        node_id: "node".into(),
        raft_id: 1,
        epoch: 1,
        state_dir: dir.to_owned(),
        unlock_key_fingerprint: None,
        digests: Default::default(),
        created_at: jiff::Timestamp::now(),
        address: "127.0.0.1:2377".into(),
        applied: 0,
        term: 1,
        locked: false,
    };
    let destination = backup::Destination {
        directory: &directory,
        passphrase: None,
        manager: Some(backup::Reserve {
            state_dir: dir,
            bytes: 256 << 20,
        }),
        allowance: Allowance::Privileged,
    };
    let mut throttle = IoThrottle::new(store.clone());
    let on_progress = &mut |_| {
        throttle.pause();
        ControlFlow::Continue(())
    };
    let written = backup::write(
        &destination,
        &source,
        &[],
        &staging,
        ring,
        on_progress,
        |_, _| Ok(()),
    )
    .expect("write a backup");
    std::fs::remove_dir_all(&staging).expect("remove the checkpoint");
    std::fs::remove_dir_all(&directory).expect("remove the backup");
    written.header.bytes
}

/// Measures write latency without background work, during log compactions and during backups.
async fn measure_writes(dir: &Path, tasks: u64) {
    let (member, store, _) = start_member(dir).await;
    // Start well above the numbers of the tasks that are already stored.
    let next_task_number = Arc::new(AtomicU64::new(tasks + 1_000_000));
    // For the baseline, 0 disables compaction by entry count.
    set_snapshot_interval(&store, 0).await;
    let (median, baseline_p99) = write_latency(&store, &next_task_number).await;
    println!("  writes of {WRITERS} callers: median {median:.2} ms, p99 {baseline_p99:.2} ms");
    set_snapshot_interval(&store, 1000).await;
    let (_, compaction_p99) = write_latency(&store, &next_task_number).await;
    let increase = |p99: f64| (p99 / baseline_p99 - 1.0) * 100.0;
    println!(
        "  with a compaction every 1000 entries: p99 {compaction_p99:.2} ms, {:+.0} %",
        increase(compaction_p99)
    );
    let done = Arc::new(AtomicBool::new(false));
    let backups = {
        let (store, dir, done) = (store.clone(), dir.to_owned(), done.clone());
        let ring = load_data_keys(&dir.join("certificates"));
        std::thread::spawn(move || {
            let (mut count, mut bytes) = (0, 0);
            while !done.load(Ordering::Relaxed) {
                bytes = back_up(&store, &dir, &ring);
                count += 1;
            }
            (count, bytes)
        })
    };
    let (_, backup_p99) = write_latency(&store, &next_task_number).await;
    done.store(true, Ordering::Relaxed);
    let (count, bytes) = backups.join().expect("join the backup thread");
    println!(
        "  during {count} backups of {} MB: p99 {backup_p99:.2} ms, {:+.0} %",
        bytes >> 20,
        increase(backup_p99)
    );
    member.stop().await.expect("stop the raft member");
}

/// Runs one phase in a child process.
fn run_phase(name: &str, dir: &Path, tasks: u64) {
    let program = std::env::current_exe().expect("find this executable");
    let status = Command::new(program)
        .env(PHASE_VARIABLE, format!("{name} {tasks} {}", dir.display()))
        .stdin(Stdio::null())
        .status()
        .expect("run the child process");
    assert!(status.success(), "{name} {tasks}");
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("build the runtime")
}

/// Runs Criterion benchmarks of single operations on a medium-sized store.
fn run_criterion(dir: &Path, tasks: u64) {
    let runtime = runtime();
    let (member, store, _) = runtime.block_on(start_member(dir));
    let mut criterion = Criterion::default()
        .sample_size(20)
        .measurement_time(Duration::from_secs(2))
        .warm_up_time(Duration::from_secs(1));
    criterion.bench_function("store/get cached", |b| {
        let id = task_id(1);
        b.iter(|| store.view(|tx| tx.get::<Task>(black_box(&id))));
    });
    criterion.bench_function("store/find 100 tasks by node", |b| {
        b.iter(|| store.view(|tx| tx.find::<Task>(By::NodeId(node_id(2)))));
    });
    criterion.bench_function("store/update one task", |b| {
        let mut current: Arc<Task> = store
            .view(|tx| tx.get::<Task>(&task_id(5)))
            .expect("read succeeds")
            .expect("the task exists");
        b.iter(|| {
            let update = store.update::<_, StoreError>(|tx| tx.update((*current).clone()));
            current = runtime.block_on(update).expect("update a task");
        });
    });
    let mut next_task_number = tasks + 1;
    criterion.bench_function("store/create one task", |b| {
        b.iter(|| {
            next_task_number += 1;
            let object = task(next_task_number);
            let create = store.update::<_, StoreError>(|tx| tx.create(object));
            runtime.block_on(create).expect("create a task")
        });
    });
    runtime
        .block_on(member.stop())
        .expect("stop the raft member");
}

fn main() {
    if let Ok(phase) = std::env::var(PHASE_VARIABLE) {
        let mut words = phase.splitn(3, ' ');
        let name = words.next().unwrap_or_default().to_owned();
        let tasks = words.next().and_then(|n| n.parse().ok()).unwrap_or(0);
        let dir = words.next().unwrap_or_default().to_owned();
        let runtime = runtime();
        return match name.as_str() {
            "load" => runtime.block_on(measure_load(Path::new(&dir), tasks)),
            "write" => runtime.block_on(measure_writes(Path::new(&dir), tasks)),
            _ => runtime.block_on(measure_open(Path::new(&dir), tasks)),
        };
    }
    let max_tasks = std::env::var("SWARM_BENCH_TASKS").ok();
    let max_tasks: u64 = max_tasks.and_then(|n| n.parse().ok()).unwrap_or(1_000_000);
    let temp = tempfile::tempdir().expect("create a directory");
    let rate = sync_rate(temp.path(), Duration::from_secs(2)).expect("measure the disk");
    println!(
        "disk, 4 KiB append + fdatasync: {:.0}/s",
        rate.syncs_per_second
    );
    let mut sizes = vec![0, (max_tasks / 10).max(1), max_tasks];
    sizes.dedup();
    for tasks in sizes {
        let dir = temp.path().join(tasks.to_string());
        std::fs::create_dir(&dir).expect("create a directory");
        run_phase("load", &dir, tasks);
        run_phase("open", &dir, tasks);
        if tasks == max_tasks / 10 {
            run_criterion(&dir, tasks);
        }
        if tasks == max_tasks {
            measure_inspect(&dir);
            run_phase("write", &dir, tasks);
        }
    }
}
