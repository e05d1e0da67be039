//! The cost of the history in a real `swarmd` process.
//!
//! Goals: writes at most 20% slower than in the build that `SWARM_BENCH_BASELINE` names. With a
//! million records, at most 50 MB more memory, as fast a start, and one object's history in 50 ms.

#![allow(clippy::unwrap_used)]

#[path = "../tests/harness/mod.rs"]
mod harness;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::future::join_all;
use prost::Message as _;
use swarm_manager::api::admin::history_client::HistoryClient;
use swarm_manager::api::admin::{HistoryRecord, ListHistoryRequest};
use swarm_manager::api::labels::HISTORY_BYTES_LABEL;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::node::{self, NodeConfig};
use swarm_manager::storage::{By, StoreError};
use tonic::transport::Channel;

use harness::TIMEOUT;
use harness::process::{cpu_time, memory_mb};
use harness::swarmd::{self, Swarmd};

const RECORDS: usize = 1_000_000;
const CALLERS: usize = 100;
/// The write rates are the medians of this many runs, which alternate between the programs.
const ROUNDS: usize = 3;
/// Long enough for the first sweep of the history, which reads all of it.
const SETTLING_TIME: Duration = Duration::from_secs(20);

/// One run of a `swarmd`, which is stopped gracefully on drop.
struct Manager<'a> {
    process: &'a mut Swarmd,
    channel: Channel,
    start_time: Duration,
}

impl<'a> Manager<'a> {
    /// Starts a manager and waits for its first write, which lifts the history's size limit.
    async fn start(process: &'a mut Swarmd) -> Self {
        let (started, socket) = (Instant::now(), process.socket());
        process.spawn();
        let channel = loop {
            assert!(started.elapsed() < TIMEOUT, "the manager accepts no write");
            if let Ok(channel) = lift_limit(&socket).await {
                break channel;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        };
        Manager {
            process,
            channel,
            start_time: started.elapsed(),
        }
    }

    /// Has each caller create a service and change it `count` times. Returns the writes per second.
    async fn write(
        &self,
        prefix: &str,
        callers: usize,
        count: usize,
        change: fn(&mut ServiceSpec),
    ) -> f64 {
        let started = Instant::now();
        let caller = |number| async move {
            let mut control = ControlClient::new(self.channel.clone());
            let spec = Some(service_spec(format!("{prefix}{number}")));
            let response = control.create_service(CreateServiceRequest { spec }).await;
            let mut service = response.unwrap().into_inner().service.unwrap();
            for _ in 0..count {
                change(service.spec.as_mut().unwrap());
                let request = UpdateServiceRequest {
                    service_version: service.meta().version,
                    service_id: service.id,
                    spec: service.spec,
                    ..Default::default()
                };
                let response = control.update_service(request).await;
                service = response.unwrap().into_inner().service.unwrap();
            }
        };
        join_all((0..callers).map(caller)).await;
        (callers * (count + 1)) as f64 / started.elapsed().as_secs_f64()
    }

    /// Returns the user and system time so far, in microseconds.
    fn cpu_us(&self) -> f64 {
        cpu_time(self.process.pid()).as_secs_f64() * 1e6
    }
}

impl Drop for Manager<'_> {
    fn drop(&mut self) {
        self.process.stop();
    }
}

async fn lift_limit(socket: &Path) -> anyhow::Result<Channel> {
    let channel = control_socket(socket).await?;
    let mut control = ControlClient::new(channel.clone());
    let response = control
        .list_clusters(ListClustersRequest::default())
        .await?;
    let mut cluster = response.into_inner().clusters.pop().unwrap_or_default();
    let annotations = cluster
        .spec
        .get_or_insert_default()
        .annotations
        .get_or_insert_default();
    annotations
        .labels
        .insert(HISTORY_BYTES_LABEL.into(), u64::MAX.to_string());
    let request = UpdateClusterRequest {
        cluster_version: cluster.meta().version,
        cluster_id: cluster.id,
        spec: cluster.spec,
        rotation: None,
    };
    control.update_cluster(request).await?;
    Ok(channel)
}

fn service_spec(name: String) -> ServiceSpec {
    let container = ContainerSpec {
        image: "registry.example/web:1".into(),
        env: Vec::from_iter((0..10).map(|number| format!("SETTING_{number}=a typical value"))),
        ..Default::default()
    };
    ServiceSpec {
        annotations: Some(Annotations {
            name,
            ..Default::default()
        }),
        task: Some(Shared::new(TaskSpec {
            runtime: Some(task_spec::Runtime::Container(container)),
            ..Default::default()
        })),
        mode: Some(service_spec::Mode::Replicated(ReplicatedService {
            replicas: 0,
        })),
        ..Default::default()
    }
}

fn relabel(spec: &mut ServiceSpec) {
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert("build".into(), swarm_manager::api::ids::new_id());
}

/// Makes a change whose record stores no spec, and is therefore not limited per object.
fn force(spec: &mut ServiceSpec) {
    spec.task.get_or_insert_default().force_update += 1;
}

/// Adds [`RECORDS`] copies of the records of `force` to a stopped manager's history. It writes
/// hundreds per transaction, because a million requests would take many minutes.
async fn add_records(dir: &Path) {
    let listen = "127.0.0.1:0".parse().unwrap();
    let config = NodeConfig::new(dir.join("state"), dir.join("control.sock"), listen);
    let node = node::Node::start(config).await.unwrap();
    node.ready().await.unwrap();
    let store = node.manager().unwrap().store().clone();
    let rows = store.view(|view| view.find::<Resource>(By::IdPrefix("history/o/".into())));
    let decode = |row: &Resource| HistoryRecord::decode(&*row.payload.as_ref().unwrap().value);
    let mut rows = rows.unwrap();
    rows.retain(|row| decode(row).unwrap().verb == "force");
    let (first_index, mut batch) = (store.applied(), store.batch());
    for index in (first_index..).take(RECORDS / rows.len()) {
        let copied = batch.update::<_, StoreError>(|tx| {
            for row in &rows {
                let (mut row, mut record) = (Resource::clone(row), decode(row).unwrap());
                record.index = index;
                row.id = format!("{}/{:016x}", row.id.rsplit_once('/').unwrap().0, !index);
                row.payload.as_mut().unwrap().value = record.encode_to_vec();
                tx.create(row)?;
            }
            Ok(())
        });
        copied.await.unwrap();
    }
    batch.commit().await.unwrap();
    drop(store);
    node.stop().await.unwrap();
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

async fn compare_writes() {
    const UPDATES_PER_CALLER: usize = 150;
    let baseline = std::env::var_os("SWARM_BENCH_BASELINE").map(PathBuf::from);
    let programs = baseline.into_iter().chain([swarmd::program()]);
    let mut results = Vec::from_iter(programs.map(|program| (program, Vec::new())));
    for _ in 0..ROUNDS {
        for (program, runs) in &mut results {
            let mut node = Swarmd::prepare_for_bench();
            node.program.clone_from(program);
            let manager = Manager::start(&mut node).await;
            let serial = manager.write("serial", 1, 500, relabel).await;
            let cpu_before = manager.cpu_us();
            let parallel = manager.write("parallel", CALLERS, UPDATES_PER_CALLER, relabel);
            let parallel = parallel.await;
            let cpu = (manager.cpu_us() - cpu_before) / (CALLERS * UPDATES_PER_CALLER) as f64;
            runs.push([serial, parallel, cpu]);
        }
    }
    for (program, runs) in results {
        let [serial, parallel, cpu] = [0, 1, 2].map(|i| median(runs.iter().map(|run| run[i])));
        println!(
            "{program:?}: {serial:.0} updates/s; with {CALLERS} callers {parallel:.0}/s and \
             {cpu:.0} µs of CPU each"
        );
    }
}

async fn measure_size(is_large: bool) {
    let mut node = Swarmd::prepare_for_bench();
    Manager::start(&mut node)
        .await
        .write("web", CALLERS, 1, force)
        .await;
    if is_large {
        add_records(node.dir.path()).await;
    }
    // Enough to compact the raft log, so that a start reads the same entries in both cases.
    Manager::start(&mut node)
        .await
        .write("other", CALLERS, 210, force)
        .await;
    let mut start_times = Vec::new();
    for _ in 0..3 {
        start_times.push(Manager::start(&mut node).await.start_time.as_secs_f64());
    }
    let manager = Manager::start(&mut node).await;
    let request = ListHistoryRequest {
        object: "web7".into(),
        limit: 100,
        ..Default::default()
    };
    let (started, mut client) = (Instant::now(), HistoryClient::new(manager.channel.clone()));
    let listed = client.list_history(request).await.unwrap().into_inner();
    let list_time = started.elapsed();
    tokio::time::sleep(SETTLING_TIME).await;
    println!(
        "with {} more records: start {:.0} ms, {} records of one object {list_time:.1?}, {} MB \
         resident",
        if is_large { RECORDS } else { 0 },
        median(start_times.into_iter()) * 1e3,
        listed.records.len(),
        memory_mb(manager.process.pid(), "VmRSS").round()
    );
}

// While `Manager::drop` blocks, the worker closes the connection that a stopping manager waits for.
#[tokio::main(worker_threads = 1)]
async fn main() {
    compare_writes().await;
    for is_large in [false, true] {
        measure_size(is_large).await;
    }
}
