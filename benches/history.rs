//! The cost of the history in a real `swarmd` process.
//!
//! Goals: writes at most 20% slower than in the build that `SWARM_BENCH_BASELINE` names. With a
//! million records, at most 50 MB more memory, as fast a start, and one object's history in 50 ms.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures::future::join_all;
use swarm_manager::api::admin::ListHistoryRequest;
use swarm_manager::api::admin::history_client::HistoryClient;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::services::history::BYTES_LABEL;
use tonic::transport::Channel;

const SWARMD: &str = env!("CARGO_BIN_EXE_swarmd");
const RECORDS: usize = 1_000_000;
const CALLERS: usize = 100;
/// Long enough for the first sweep of the history, which reads all of it.
const SETTLING_TIME: Duration = Duration::from_secs(30);

struct Manager {
    process: Child,
    channel: Channel,
    start_time: Duration,
}

impl Manager {
    /// Starts a manager and waits for its first write, which lifts the history's size limit.
    async fn start(program: &OsStr, dir: &Path) -> Manager {
        let (started, socket) = (Instant::now(), dir.join("control.sock"));
        let mut command = Command::new(program);
        command.arg("--state-dir").arg(dir.join("state"));
        command.args(["--listen-addr", "127.0.0.1:0", "--listen-control-api"]);
        let process = command.arg(&socket).stderr(Stdio::null()).spawn().unwrap();
        let channel = loop {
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

    fn resident_mb(&self) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let mut words = status
            .split_whitespace()
            .skip_while(|word| *word != "VmRSS:");
        words.nth(1).unwrap().parse::<u64>().unwrap() >> 10
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.process);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.process.wait();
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
        .insert(BYTES_LABEL.into(), u64::MAX.to_string());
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
        task: Some(TaskSpec {
            runtime: Some(task_spec::Runtime::Container(container)),
            ..Default::default()
        }),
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

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let parent = std::env::var_os("SWARM_BENCH_DIR").unwrap_or_else(|| ".".into());
    let new_dir = || tempfile::tempdir_in(&parent).unwrap();
    let baseline = std::env::var_os("SWARM_BENCH_BASELINE");
    for _ in 0..3 {
        for program in baseline.as_deref().into_iter().chain([SWARMD.as_ref()]) {
            let dir = new_dir();
            let manager = Manager::start(program, dir.path()).await;
            let serial = manager.write("serial", 1, 2000, relabel).await;
            let parallel = manager.write("parallel", CALLERS, 300, relabel).await;
            println!("{program:?}: {serial:.0} updates/s, {parallel:.0} with {CALLERS} callers");
        }
    }
    let dir = new_dir();
    for (prefix, count) in [("few", 0), ("many", RECORDS / CALLERS)] {
        let manager = Manager::start(SWARMD.as_ref(), dir.path()).await;
        manager.write(prefix, CALLERS, count, force).await;
        drop(manager);
        let manager = Manager::start(SWARMD.as_ref(), dir.path()).await;
        let request = ListHistoryRequest {
            object: format!("{prefix}7"),
            limit: 100,
            ..Default::default()
        };
        let (started, mut client) = (Instant::now(), HistoryClient::new(manager.channel.clone()));
        client.list_history(request).await.unwrap();
        let list_time = started.elapsed();
        tokio::time::sleep(SETTLING_TIME).await;
        println!(
            "{} records: start {:.0?}, one object's history {list_time:.1?}, {} MB resident",
            CALLERS * (count + 1),
            manager.start_time,
            manager.resident_mb()
        );
    }
}
