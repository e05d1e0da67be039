//! Creating and attaching cluster volumes, on a real `swarmd` process with 100 simulated nodes.
//!
//! The driver takes 100 ms per call. Each volume is unshared, and one service mounts their group.
//!
//! Goal: 1,000 volumes are created and attached within 30 s, and add at most 30 MB to the manager.
//! A numeric argument sets the number of volumes. Needs root, for the driver's socket.

#[path = "../tests/harness/mod.rs"]
mod harness;

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};

use swarm_manager::api::types::*;
use swarm_manager::node::simulated::CSI_DRIVER;

use harness::csi;
use harness::plugin::SOCKETS_DIR;
use harness::process::{Process, memory_mb};
use harness::swarmd::Swarmd;

const CALL_TIME: Duration = Duration::from_millis(100);
const CLIENTS: usize = 16;
const GROUP: &str = "data";
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn named(name: String) -> Option<Annotations> {
    Some(Annotations {
        name,
        ..Default::default()
    })
}

fn volume(number: u64) -> VolumeSpec {
    let mount = volume_access_mode::AccessType::Mount(Default::default());
    VolumeSpec {
        annotations: named(format!("data{number}")),
        group: GROUP.into(),
        driver: Some(Driver {
            name: CSI_DRIVER.into(),
            ..Default::default()
        }),
        access_mode: Some(VolumeAccessMode {
            access_type: Some(mount),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn service(replicas: u64) -> ServiceSpec {
    let container = ContainerSpec {
        image: "sim".into(),
        mounts: vec![Mount {
            r#type: mount::Type::Cluster.into(),
            source: format!("group:{GROUP}"),
            target: "/data".into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let mode = service_spec::Mode::Replicated(ReplicatedService { replicas });
    ServiceSpec {
        annotations: named("db".into()),
        task: Some(Shared::new(TaskSpec {
            runtime: Some(task_spec::Runtime::Container(container)),
            ..Default::default()
        })),
        mode: Some(mode),
        ..Default::default()
    }
}

/// Returns the seconds until `count` tasks run on their volumes, and the manager's growth in MB.
async fn measure(manager: &Swarmd, count: u64) -> Result<(f64, f64)> {
    let mut control = manager.control().await;
    let (start, before) = (Instant::now(), memory_mb(manager.pid(), "VmRSS"));
    let creations = futures::stream::iter(0..count).map(|number| {
        let (mut control, spec) = (control.clone(), Some(volume(number)));
        async move { control.create_volume(CreateVolumeRequest { spec }).await }
    });
    let creations = creations.buffer_unordered(CLIENTS);
    creations.try_for_each(async |_| Ok(())).await?;
    let spec = Some(service(count));
    let response = control.create_service(CreateServiceRequest { spec });
    let service = response.await?.into_inner().service.context("no service")?;

    let services = vec![service.id];
    let request = ListServiceStatusesRequest { services };
    let mut peak = before;
    loop {
        peak = peak.max(memory_mb(manager.pid(), "VmRSS"));
        let response = control.list_service_statuses(request.clone()).await?;
        let statuses = response.into_inner().statuses;
        if statuses.iter().any(|status| status.running_tasks == count) {
            return Ok((start.elapsed().as_secs_f64(), peak - before));
        }
        ensure!(start.elapsed() < TIMEOUT, "the tasks do not run");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn main() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        println!("skipped: needs root");
        return Ok(());
    }
    let count = std::env::args().find_map(|arg| arg.parse().ok());
    let count: u64 = count.unwrap_or(1_000);
    std::fs::create_dir_all(SOCKETS_DIR)?;
    let plugin_dir = tempfile::Builder::new()
        .prefix(CSI_DRIVER)
        .rand_bytes(0)
        .tempdir_in(SOCKETS_DIR)?;
    let driver = csi::Driver::new(CALL_TIME);
    let socket = plugin_dir.path().join(format!("{CSI_DRIVER}.sock"));
    driver.serve(&socket, "manager", plugin_dir.path());

    let mut manager = Swarmd::prepare_for_bench();
    manager.start_and_wait_ready();
    let agents = Command::new(env!("CARGO_BIN_EXE_swarm-bench"))
        .args(["agents", "100", "--socket"])
        .arg(manager.socket())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut agents = Process(agents);
    let mut lines = BufReader::new(agents.0.stdout.take().context("no output")?).lines();
    lines.next().context("the nodes did not join")??;

    let runtime = tokio::runtime::Runtime::new()?;
    let (seconds, megabytes) = runtime.block_on(measure(&manager, count))?;
    driver.take_calls();
    ensure!(driver.attachment_count() as u64 == count, "not attached");
    println!("{count} volumes: created and attached in {seconds:.1} s, with {megabytes:.0} MB");
    Ok(())
}
