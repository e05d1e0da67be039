//! The benchmark cluster: one manager, simulated node processes and one service.

use std::ops::Range;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tonic::transport::Channel;

use super::usage::{self, Usage};
use super::{Measurement, row};
use crate::group::{Group, Plan, join_tokens};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::update_status::UpdateState;
use swarm_manager::api::types::*;
use swarm_manager::cli::connect::control_socket;

const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// Long, because the manager is under heavy load.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
/// Determines the resolution of the measurements.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Poll interval for expensive queries.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The update monitor period.
const MONITOR_NANOS: i32 = 1_000_000;

/// A running benchmark cluster. Dropping it kills its processes and removes its state.
pub struct Testbed {
    control: ControlClient<Channel>,
    nodes: Vec<NodeProcess>,
    service: Option<Service>,
    networks: Vec<NetworkAttachmentConfig>,
    replicas: usize,
    group: Group,
}

/// A process of simulated nodes.
struct NodeProcess {
    process: Child,
    count: usize,
    name: String,
}

impl NodeProcess {
    /// Starts a process and waits until all its nodes are ready.
    async fn start(
        name: &str,
        count: usize,
        addr: &str,
        token: &str,
    ) -> anyhow::Result<NodeProcess> {
        let program = std::env::current_exe().context("cannot locate this executable")?;
        let mut process = Command::new(program)
            .env("SWARMD_CONFIG", "/dev/null")
            .args(["agents", &count.to_string(), "--name", name])
            .args(["--join-addr", addr, "--join-token", token])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start the simulated nodes")?;
        let output = process.stdout.take().context("no output of the nodes")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line).await?;
        anyhow::ensure!(!line.is_empty(), "the simulated nodes did not start");
        Ok(NodeProcess {
            process,
            count,
            name: name.to_owned(),
        })
    }
}

impl Testbed {
    /// Starts a cluster with one node process per element of `counts`.
    pub async fn start(plan: &Plan, counts: &[usize]) -> anyhow::Result<Testbed> {
        let group = Group::start(plan).await?;
        let manager = &group.members[0];
        let token = join_tokens(&manager.socket).await?.worker;
        let mut nodes = Vec::new();
        for (number, count) in counts.iter().enumerate() {
            let name = format!("sim{number}-");
            nodes.push(NodeProcess::start(&name, *count, manager.addr(), &token).await?);
        }
        Ok(Testbed {
            control: ControlClient::new(control_socket(&manager.socket).await?),
            nodes,
            service: None,
            networks: Vec::new(),
            replicas: 0,
            group,
        })
    }

    fn node_count(&self) -> usize {
        self.nodes.iter().map(|nodes| nodes.count).sum()
    }

    fn service(&self) -> anyhow::Result<&Service> {
        self.service.as_ref().context("there is no service")
    }

    /// Creates an overlay network that later services are attached to.
    pub async fn add_overlay(&mut self) -> anyhow::Result<()> {
        let mut spec = NetworkSpec::default();
        spec.annotations.get_or_insert_default().name = "load".to_owned();
        spec.ipam.get_or_insert_default().configs.push(IpamConfig {
            subnet: "10.128.0.0/12".to_owned(),
            ..Default::default()
        });
        let request = CreateNetworkRequest { spec: Some(spec) };
        let response = self.control.create_network(request).await?.into_inner();
        self.networks.push(NetworkAttachmentConfig {
            target: response.network.unwrap_or_default().id,
            ..Default::default()
        });
        Ok(())
    }

    /// Creates the service and waits until all its replicas run.
    pub async fn create(&mut self, replicas: usize) -> anyhow::Result<Measurement> {
        self.replicas = replicas;
        let stopwatch = self.begin().await?;
        let request = CreateServiceRequest {
            spec: Some(spec(replicas, 0, 0, &self.networks)),
        };
        self.service = self
            .control
            .create_service(request)
            .await?
            .into_inner()
            .service;
        self.until_running(replicas as u64).await?;
        let nodes = self.node_count();
        self.end(
            stopwatch,
            format!("{replicas} replicas on {nodes} nodes"),
            1,
        )
        .await
    }

    /// Creates single-replica services one at a time and reports the p99 latency.
    pub async fn create_services(&mut self, numbers: Range<usize>) -> anyhow::Result<Measurement> {
        let work = format!(
            "create services {} to {}, p99",
            numbers.start + 1,
            numbers.end
        );
        self.replicas = numbers.end;
        let template = spec(1, 0, 0, &self.networks);
        self.p99(work, numbers, async |mut control, number| {
            let mut spec = template.clone();
            spec.annotations.get_or_insert_default().name = format!("load{number}");
            control
                .create_service(CreateServiceRequest { spec: Some(spec) })
                .await
                .map(drop)
        })
        .await
    }

    /// Lists all services repeatedly and reports the p99 latency.
    pub async fn list_services(&self) -> anyhow::Result<Measurement> {
        self.p99(
            "list services, p99".to_owned(),
            0..100,
            async |control, _| {
                let mut control = control.max_decoding_message_size(usize::MAX);
                control
                    .list_services(ListServicesRequest::default())
                    .await
                    .map(drop)
            },
        )
        .await
    }

    /// Sends one request per number. The row has their p99 latency and their total resource usage.
    async fn p99(
        &self,
        work: String,
        numbers: Range<usize>,
        request: impl AsyncFn(ControlClient<Channel>, usize) -> tonic::Result<()>,
    ) -> anyhow::Result<Measurement> {
        let stopwatch = self.begin().await?;
        let mut latencies = Vec::new();
        for number in numbers {
            let start = Instant::now();
            request(self.control.clone(), number).await?;
            latencies.push(start.elapsed());
        }
        latencies.sort();
        Ok(Measurement {
            seconds: latencies[latencies.len() * 99 / 100].as_secs_f64(),
            ..self.end(stopwatch, work, 1).await?
        })
    }

    /// Replaces all tasks at once.
    pub async fn update_at_once(&mut self) -> anyhow::Result<Measurement> {
        let stopwatch = self.begin().await?;
        self.update(0).await?;
        let work = format!("update of all {} at once", self.replicas);
        self.end(stopwatch, work, 1).await
    }

    /// Replaces tasks one at a time and reports the average per step.
    pub async fn update_in_steps(&mut self) -> anyhow::Result<Measurement> {
        let stopwatch = self.begin().await?;
        self.update(1).await?;
        let steps = self.replicas;
        let work = format!("one of {steps} steps of an update");
        self.end(stopwatch, work, u32::try_from(steps)?).await
    }

    async fn update(&mut self, parallelism: u64) -> anyhow::Result<()> {
        // Fetch the current version.
        let current = self.read_service().await?;
        let request = UpdateServiceRequest {
            service_id: current.id,
            service_version: current.meta.and_then(|meta| meta.version),
            spec: Some(spec(self.replicas, parallelism, 1, &self.networks)),
            ..Default::default()
        };
        self.control.update_service(request).await?;
        let start = Instant::now();
        loop {
            let status = self.read_service().await?.update_status;
            match status.map(|status| status.state()) {
                Some(UpdateState::Completed) => return Ok(()),
                Some(UpdateState::Paused) => anyhow::bail!("the update has stopped"),
                _ => pause(start, "the update").await?,
            }
        }
    }

    async fn read_service(&mut self) -> anyhow::Result<Service> {
        let request = GetServiceRequest {
            service_id: self.service()?.id.clone(),
            ..Default::default()
        };
        let found = self
            .control
            .get_service(request)
            .await?
            .into_inner()
            .service;
        found.context("the service is gone")
    }

    /// Removes the service and waits until none of its tasks is left in the store.
    pub async fn remove(&mut self) -> anyhow::Result<Measurement> {
        let stopwatch = self.begin().await?;
        let request = RemoveServiceRequest {
            service_id: self.service()?.id.clone(),
        };
        self.control.remove_service(request).await?;
        let start = Instant::now();
        while self.task_count().await? > 0 {
            pause(start, "the removal").await?;
        }
        self.service = None;
        let work = format!("removal of {} tasks", self.replicas);
        self.end(stopwatch, work, 1).await
    }

    async fn task_count(&self) -> anyhow::Result<u64> {
        let status = self.group.members[0]
            .status_with_timeout(STATUS_TIMEOUT)
            .await?;
        Ok(status.object_counts.get("task").copied().unwrap_or(0))
    }

    /// Kills the last process of nodes and waits until all its tasks run elsewhere.
    pub async fn kill_nodes(&mut self) -> anyhow::Result<Measurement> {
        let nodes = self.node_count();
        let mut vanishing = self.nodes.pop().context("there are no nodes")?;
        let lost = self.tasks_of(&vanishing.name).await?;
        let with_replacements = self.task_count().await? + lost as u64;
        let stopwatch = self.begin().await?;
        vanishing
            .process
            .kill()
            .await
            .context("cannot end the nodes")?;
        // The lost tasks count as running until their nodes are marked down, and are not reaped.
        let start = Instant::now();
        while self.task_count().await? < with_replacements {
            pause(start, "the replacements").await?;
        }
        self.until_running(self.replicas as u64).await?;
        let work = format!(
            "{} of {nodes} nodes vanish with {lost} tasks",
            vanishing.count
        );
        self.end(stopwatch, work, 1).await
    }

    /// Measures idle nodes. A node wrongly marked down would show up as a log entry.
    pub async fn rest(&mut self, duration: Duration) -> anyhow::Result<Measurement> {
        let stopwatch = self.begin().await?;
        tokio::time::sleep(duration).await;
        let work = format!("{} nodes at rest", self.node_count());
        self.end(stopwatch, work, 1).await
    }

    /// Kills and restarts the manager, then waits until every node is ready.
    pub async fn restart_manager(&mut self, plan: &Plan) -> anyhow::Result<Measurement> {
        let nodes = self.node_count();
        let manager = &mut self.group.members[0];
        manager.kill()?;
        let start = Instant::now();
        manager.restart(&plan.swarmd)?;
        self.group.wait_healthy().await?;
        let socket = &self.group.members[0].socket;
        self.control = ControlClient::new(control_socket(socket).await?);
        while self.ready_count().await? < nodes {
            anyhow::ensure!(
                start.elapsed() < WORKLOAD_TIMEOUT,
                "timed out waiting for nodes to reconnect"
            );
            tokio::time::sleep(SLOW_POLL_INTERVAL).await;
        }
        let used = Usage {
            log_entries: 0,
            ..self.usage().await?
        };
        let work = format!("{nodes} nodes ready again after a crash");
        Ok(row(work, 0, nodes, start.elapsed(), used))
    }

    async fn ready_count(&mut self) -> anyhow::Result<usize> {
        let nodes = self.control.list_nodes(ListNodesRequest::default()).await?;
        let nodes = nodes.into_inner().nodes.into_iter();
        let is_ready = |node: &Node| {
            let state = node.status.as_ref().map(|status| status.state());
            state == Some(node_status::State::Ready)
        };
        // The manager's own node is not counted.
        let is_simulated = |node: &Node| node.manager_status.is_none();
        Ok(nodes
            .filter(|node| is_ready(node) && is_simulated(node))
            .count())
    }

    /// Counts the tasks on the nodes of one process.
    async fn tasks_of(&mut self, name: &str) -> anyhow::Result<usize> {
        let nodes = self.control.list_nodes(ListNodesRequest::default()).await?;
        let nodes = nodes.into_inner().nodes.into_iter();
        let is_of = |node: &Node| {
            let description = node.description.as_ref();
            description.is_some_and(|description| description.hostname.starts_with(name))
        };
        let request = ListTasksRequest {
            filters: Some(list_tasks_request::Filters {
                node_ids: nodes.filter(is_of).map(|node| node.id).collect(),
                desired_states: vec![TaskState::Running as i32],
                ..Default::default()
            }),
        };
        Ok(self
            .control
            .list_tasks(request)
            .await?
            .into_inner()
            .tasks
            .len())
    }

    async fn until_running(&mut self, count: u64) -> anyhow::Result<()> {
        let request = ListServiceStatusesRequest {
            services: vec![self.service()?.id.clone()],
        };
        let start = Instant::now();
        loop {
            let response = self.control.list_service_statuses(request.clone()).await?;
            let running = response
                .into_inner()
                .statuses
                .first()
                .map(|status| status.running_tasks);
            if running == Some(count) {
                return Ok(());
            }
            let what = format!("{count} running tasks (now {})", running.unwrap_or(0));
            pause(start, &what).await?;
        }
    }

    async fn usage(&self) -> anyhow::Result<Usage> {
        let manager = &self.group.members[0];
        Ok(Usage {
            log_entries: manager
                .status_with_timeout(STATUS_TIMEOUT)
                .await?
                .last_index,
            ..usage::of_process(manager.pid())?
        })
    }

    async fn begin(&self) -> anyhow::Result<(Instant, Usage)> {
        usage::reset_peak(self.group.members[0].pid())?;
        let before = self.usage().await?;
        Ok((Instant::now(), before))
    }

    /// Finishes a measurement, averaging over `parts` equal steps.
    async fn end(
        &self,
        (start, before): (Instant, Usage),
        work: String,
        parts: u32,
    ) -> anyhow::Result<Measurement> {
        let time = start.elapsed();
        let mut used = self.usage().await?.since(before);
        used.cpu /= parts;
        used.log_entries /= u64::from(parts);
        Ok(row(
            work,
            self.replicas,
            self.node_count(),
            time / parts,
            used,
        ))
    }
}

/// Sleeps for one poll interval, or fails if the workload has timed out.
async fn pause(start: Instant, what: &str) -> anyhow::Result<()> {
    anyhow::ensure!(
        start.elapsed() < WORKLOAD_TIMEOUT,
        "timed out after {WORKLOAD_TIMEOUT:?} waiting for {what}"
    );
    tokio::time::sleep(POLL_INTERVAL).await;
    Ok(())
}

/// Builds the service spec. Changing `round` forces an update.
fn spec(
    replicas: usize,
    parallelism: u64,
    round: u64,
    networks: &[NetworkAttachmentConfig],
) -> ServiceSpec {
    let container = ContainerSpec {
        image: "sim".to_owned(),
        ..Default::default()
    };
    ServiceSpec {
        annotations: Some(Annotations {
            name: "load".to_owned(),
            ..Default::default()
        }),
        task: Some(TaskSpec {
            runtime: Some(Runtime::Container(container)),
            force_update: round,
            networks: networks.to_vec(),
            ..Default::default()
        }),
        mode: Some(Mode::Replicated(ReplicatedService {
            replicas: replicas as u64,
        })),
        update: Some(UpdateConfig {
            parallelism,
            monitor: Some(prost_types::Duration {
                seconds: 0,
                nanos: MONITOR_NANOS,
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}
