//! `swarm-bench storage`: measures backups, restores, joins and writes, beside etcd, another build
//! of `swarmd` and a plain copy.
//!
//! Each system is filled once. The systems then take turns, so that a change in the machine's speed
//! affects all of them. One load generator serves them all, over one Unix socket connection each.

mod etcd;
mod meter;
mod report;
mod system;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio_stream::wrappers::IntervalStream;
use tokio_util::sync::CancellationToken;

use crate::cluster::ClusterArgs;
use crate::disk::DiskSpeed;
use crate::requests::{LARGE_CONFIG_BYTES, random_bytes};
use crate::testbed::Testbed;
use meter::{Cost, Disturbance, Meter, wait_idle};
use report::{Report, Summary};
use swarm_manager::api::types::{ListServicesRequest, ListTasksRequest, Task, list_tasks_request};
use swarm_manager::cli::output::{Format, Row, table};
use system::{Client, Program, Servers, System};

/// The time allowed for any one wait.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The delay before each query of a join's progress, which would otherwise add to the join's cost.
const POLL_DELAY: Duration = Duration::from_millis(40);
/// The size of each measured write.
const VALUE_BYTES: usize = 1024;
/// The number of concurrent writes.
const CALLERS: usize = 64;
/// The writes a second beside a backup.
const BACKGROUND_RATE: u32 = 60;
/// The number of simulated nodes that run the tasks.
const NODES: u64 = 100;

#[derive(Clone, Copy, clap::ValueEnum)]
enum Workload {
    /// Backup, restore and join with large configs
    Configs,
    /// Backup, restore and join with running tasks
    Tasks,
    /// Writes of 1 KiB by 64 callers, to one member and to three
    Writes,
}

#[derive(clap::Args)]
pub struct StorageArgs {
    /// Workloads to run, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_value = "configs,tasks,writes")]
    work: Vec<Workload>,
    /// Megabytes of configs
    #[arg(long, default_value_t = 200)]
    configs_mb: usize,
    /// Number of tasks
    #[arg(long, default_value_t = 100_000)]
    tasks: u64,
    /// Number of writes
    #[arg(long, default_value_t = 20_000)]
    writes: usize,
    /// Number of runs of each step
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Also measure this swarmd, with the swarmctl and swarm-db next to it
    #[arg(long, value_name = "SWARMD")]
    baseline: Option<PathBuf>,
    /// Also measure etcd (needs etcd, etcdctl and etcdutl 3.5 or later on PATH)
    #[arg(long)]
    etcd: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

impl StorageArgs {
    /// Returns the systems to measure. The first is always a `swarmd`.
    fn systems(&self) -> Vec<System> {
        let mut systems = vec![System {
            name: "swarmd",
            program: Program::Swarmd(self.cluster.clone()),
        }];
        if self.baseline.is_some() {
            systems.push(System {
                name: "baseline",
                program: Program::Swarmd(ClusterArgs {
                    swarmd: self.baseline.clone(),
                    ..self.cluster.clone()
                }),
            });
        }
        if self.etcd {
            systems.push(System {
                name: "etcd",
                program: Program::Etcd,
            });
        }
        systems
    }
}

pub async fn run(format: Format, args: StorageArgs) -> Result<()> {
    args.cluster.require_swarmd()?;
    let disk = DiskSpeed::measure(&args.cluster.dir)?;
    let mut bench = Bench {
        systems: args.systems(),
        dir: std::path::absolute(&args.cluster.dir)?,
        runs: args.runs,
        report: Report::default(),
    };

    for workload in &args.work {
        match workload {
            Workload::Configs => {
                let clusters = bench.start_with_configs(args.configs_mb).await?;
                let state = format!("{} MB of configs", args.configs_mb);
                bench.move_state(&state, clusters).await?;
            }
            Workload::Tasks => {
                let clusters = bench.start_with_tasks(args.tasks).await?;
                let state = format!("{} tasks", args.tasks);
                bench.move_state(&state, clusters).await?;
            }
            Workload::Writes => {
                bench.write(args.writes, 1).await?;
                bench.write(args.writes, 3).await?;
            }
        }
    }

    let rows = bench.report.rows();
    let text = table(Summary::COLUMNS, rows.iter().map(Row::cells));
    disk.print_with_result(format, &text, serde_json::json!({ "rows": rows }))
}

struct Bench {
    systems: Vec<System>,
    dir: PathBuf,
    runs: u32,
    report: Report,
}

impl Bench {
    /// Starts one member of each system, with `total_mb` of incompressible values.
    async fn start_with_configs(&self, total_mb: usize) -> Result<Vec<Servers>> {
        let mut clusters = Vec::new();
        for system in &self.systems {
            eprintln!("filling {} with configs", system.name);
            let servers = system.start(&self.dir, 1).await?;
            let client = servers.client().await?;
            for _ in 0..(total_mb * 1_000_000).div_ceil(LARGE_CONFIG_BYTES) {
                client.write(random_bytes(LARGE_CONFIG_BYTES)).await?;
            }
            clusters.push(servers);
        }
        Ok(clusters)
    }

    /// Starts one member of each system, with `count` tasks. A manager runs them on simulated
    /// nodes, and etcd stores a manager's encoded tasks as its values.
    async fn start_with_tasks(&self, count: u64) -> Result<Vec<Servers>> {
        let mut clusters = Vec::new();
        let mut tasks = Vec::new();
        for system in &self.systems {
            eprintln!("filling {} with tasks", system.name);
            let mut servers = system.start(&self.dir, 1).await?;
            if let Servers::Swarmd { testbed, .. } = &mut servers {
                testbed.add_nodes(NODES.min(count)).await?;
                testbed.start_large_services(count).await?;
                if tasks.is_empty() {
                    tasks = list_tasks(testbed).await?;
                }
            } else {
                let values = tasks.iter().map(|task| task.encode_to_vec());
                write_concurrently(&servers.client().await?, values).await?;
            }
            clusters.push(servers);
        }
        Ok(clusters)
    }

    /// Measures the steps that move the whole state. `clusters` has one entry for each system.
    async fn move_state(&mut self, state: &str, clusters: Vec<Servers>) -> Result<()> {
        // Every run of a system begins with the same backup, and only one cluster runs at a time.
        let mut backups = Vec::new();
        for servers in clusters {
            wait_idle(&servers.pids()?).await?;
            let dir = tempfile::tempdir_in(&self.dir)?;
            let backup = servers.back_up(&mut Meter::start(&[])?, dir.path()).await?;
            backups.push((dir, backup));
        }

        for _ in 0..self.runs {
            for (system, (_, backup)) in self.systems.iter().zip(&backups) {
                let report = &mut self.report;
                let mut record = |step: &str, cost| {
                    report.add(format!("{state}: {step}"), system.name, cost);
                };
                record("plain copy", copy(backup, &self.dir).await?);

                let mut meter = Meter::start(&[])?;
                let mut servers = system.restore(&mut meter, backup, &self.dir).await?;
                let client = servers.client().await?;
                record("restore", meter.finish(&servers.pids()?).await?);

                // This wait belongs to neither step.
                if let Servers::Etcd(cluster) = &servers {
                    cluster.wait_for_version().await?;
                }

                // The final write needs the vote of the new member.
                let meter = Meter::start(&servers.pids()?)?;
                servers.join().await?;
                client.write(vec![0]).await?;
                let pids = servers.pids()?;
                record("join", meter.finish(&pids).await?);

                // The backups follow the join, because a sole member could not lose its leadership.
                let dir = tempfile::tempdir_in(&self.dir)?;
                let mut meter = Meter::start(&pids)?;
                servers.back_up(&mut meter, dir.path()).await?;
                record("backup", meter.finish(&pids).await?);

                let cost = back_up_during_writes(&servers, &self.dir).await?;
                record("backup during writes", cost);
            }
        }
        Ok(())
    }

    /// Measures `count` writes to a new cluster.
    async fn write(&mut self, count: usize, members: u8) -> Result<()> {
        for _ in 0..self.runs {
            for system in &self.systems {
                let servers = system.start(&self.dir, members).await?;
                let client = servers.client().await?;
                let pids = servers.pids()?;
                wait_idle(&pids).await?;

                let meter = Meter::start(&pids)?;
                let values = (0..count).map(|_| random_bytes(VALUE_BYTES));
                write_concurrently(&client, values).await?;
                let step = format!("{count} writes to a cluster of {members}");
                let cost = meter.finish(&pids).await?;
                self.report.add(step, system.name, cost);
            }
        }
        Ok(())
    }
}

/// Lists the tasks service by service, since one reply could not hold a million.
async fn list_tasks(testbed: &mut Testbed) -> Result<Vec<Task>> {
    let request = ListServicesRequest::default();
    let services = testbed.control.list_services(request).await?;

    let mut tasks = Vec::new();
    for service in services.into_inner().services {
        let filters = Some(list_tasks_request::Filters {
            service_ids: vec![service.id],
            ..Default::default()
        });
        let response = testbed.control.list_tasks(ListTasksRequest { filters });
        tasks.extend(response.await?.into_inner().tasks);
    }
    Ok(tasks)
}

async fn write_concurrently(client: &Client, values: impl Iterator<Item = Vec<u8>>) -> Result<()> {
    let writes = futures::stream::iter(values).map(|value| client.write(value));
    writes.buffer_unordered(CALLERS).try_collect().await
}

/// Copies a backup to a new directory below `parent` and syncs the copy, which is the least that
/// any step has to do.
async fn copy(backup: &Path, parent: &Path) -> Result<Cost> {
    let dir = tempfile::tempdir_in(parent)?;
    let mut cp = Command::new("cp");
    cp.args(["--recursive", "--reflink=never"])
        .args([backup, dir.path()]);
    let mut sync = Command::new("find");
    sync.arg(dir.path()).args(["-exec", "sync", "{}", "+"]);

    let mut meter = Meter::start(&[])?;
    meter.run(cp).await?;
    meter.run(sync).await?;
    meter.finish(&[]).await
}

/// Measures a backup beside [`BACKGROUND_RATE`] writes a second. The cost includes those writes.
async fn back_up_during_writes(servers: &Servers, parent: &Path) -> Result<Cost> {
    let dir = tempfile::tempdir_in(parent)?;
    let client = servers.client().await?;
    let pids = servers.pids()?;
    let first_term = servers.term().await?;

    // Each write starts on time even if earlier ones are stuck, as with independent clients.
    let backup_done = CancellationToken::new();
    let ticks = tokio::time::interval(Duration::from_secs(1) / BACKGROUND_RATE);
    let writes = IntervalStream::new(ticks)
        .take_until(backup_done.cancelled())
        .map(async |_| {
            let start = Instant::now();
            client.write(random_bytes(VALUE_BYTES)).await?;
            anyhow::Ok(start.elapsed())
        })
        .buffer_unordered(CALLERS)
        .try_collect::<Vec<_>>();
    let backup = async {
        let mut meter = Meter::start(&pids)?;
        servers.back_up(&mut meter, dir.path()).await?;
        backup_done.cancel();
        meter.finish(&pids).await
    };
    let (latencies, cost) = tokio::try_join!(writes, backup)?;

    let disturbance = Disturbance {
        slowest_write: latencies.into_iter().max().unwrap_or_default(),
        elections: servers.term().await?.saturating_sub(first_term),
    };
    Ok(Cost {
        disturbance: Some(disturbance),
        ..cost
    })
}
