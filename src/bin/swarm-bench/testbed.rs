//! A temporary cluster with simulated nodes, and cheap ways to wait for it to converge.
//!
//! Waiting must not add load to the manager under test, so tasks are counted, never listed.
//! `swarmd` serves its counters through gRPC. A Docker Engine would answer the same requests by
//! reading every task, so its Prometheus gauges are polled instead.

use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, setpriority_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::cluster::usage::Usage;
use crate::cluster::{Cluster, ClusterArgs, Manager};
use crate::requests::{Control, join_tokens};
use crate::services::{bare_container, create_service, service_spec};
use swarm_manager::api::list::ListRequest as _;
use swarm_manager::api::types::*;

/// The nice value of the thread that runs all simulated nodes.
const AGENTS_NICE: i32 = -10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before each scrape of an Engine's metrics. A scrape costs it a few milliseconds of CPU.
const SCRAPE_DELAY: Duration = Duration::from_millis(50);
/// The size of each service in [`Testbed::start_large_services`].
const LARGE_SERVICE_REPLICAS: u64 = 1_000;
/// Number of services whose status is polled at a time.
const SERVICES_PER_POLL: usize = 50;

/// A running cluster with simulated nodes. Dropping it kills its processes and removes its state.
pub struct Testbed {
    /// The `swarm-bench agents` process, which is killed when dropped.
    agents: Option<Child>,
    pub node_count: u64,
    pub cluster: Cluster,
    /// The leader's index in `cluster.managers`, as of the last [`Self::connect_to_leader`].
    pub leader_position: usize,
    /// A control API client connected to the leader.
    pub control: Control,
    /// The timeout of each wait.
    timeout: Duration,
}

impl Testbed {
    /// Starts the managers, without simulated nodes.
    pub async fn start(
        args: &ClusterArgs,
        managers: u8,
        timeout: Duration,
    ) -> anyhow::Result<Testbed> {
        Testbed::on_cluster(Cluster::start(args, managers).await?, timeout).await
    }

    /// Takes over a running cluster.
    pub async fn on_cluster(cluster: Cluster, timeout: Duration) -> anyhow::Result<Testbed> {
        let leader_position = cluster.wait_healthy().await?;
        Ok(Testbed {
            agents: None,
            node_count: 0,
            control: cluster.managers[leader_position].control().await?,
            cluster,
            leader_position,
            timeout,
        })
    }

    pub fn leader(&self) -> &Manager {
        &self.cluster.managers[self.leader_position]
    }

    /// Waits for a leader with at least `voters` healthy voters, and connects to it.
    pub async fn connect_to_leader(&mut self, voters: usize) -> anyhow::Result<()> {
        self.leader_position = self.cluster.wait_leader_with_voters(voters).await?;
        self.control = self.leader().control().await?;
        Ok(())
    }

    /// Kills the leader, starts it again and waits until the cluster is healthy.
    pub async fn restart_leader(&mut self) -> anyhow::Result<()> {
        let leader = &mut self.cluster.managers[self.leader_position];
        leader.kill();
        leader.spawn()?;
        self.connect_to_leader(self.cluster.managers.len()).await
    }

    /// Starts the simulated nodes and waits until all of them have a session. Call it only once.
    pub async fn add_nodes(&mut self, node_count: u64) -> anyhow::Result<()> {
        // Unlike the program's path, this link stays valid if the program is rebuilt during a run.
        let mut process = Command::new("/proc/self/exe")
            .arg0("swarm-bench")
            .args(["agents", &node_count.to_string()])
            .arg(format!("--join-addr={}", self.leader().addr))
            .env("SWARM_JOIN_TOKEN", join_tokens(&self.control).await?.worker)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start the simulated nodes")?;

        // Real nodes have their own processors, so a busy manager does not make them time out. Only
        // root may raise a priority.
        if let Some(pid) = process.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = setpriority_process(Some(pid), AGENTS_NICE);
        }

        // The child prints its first line once all nodes are ready.
        let mut output =
            BufReader::new(process.stdout.take().context("stdout is not piped")?).lines();
        let ready_line = tokio::time::timeout(self.timeout, output.next_line())
            .await
            .context("timed out waiting for the simulated nodes")??;
        ensure!(ready_line.is_some(), "the simulated nodes did not start");

        self.agents = Some(process);
        self.node_count = node_count;
        Ok(())
    }

    /// Returns the CPU time used by the load generator: this process and the simulated nodes.
    pub fn generator_cpu(&self) -> anyhow::Result<Duration> {
        let agents_pid = self.agents.iter().filter_map(Child::id);
        agents_pid
            .chain([std::process::id()])
            .map(|pid| Ok(Usage::of_process(pid)?.cpu))
            .sum()
    }

    /// Polls until `check` succeeds.
    pub async fn wait<T>(
        &self,
        check: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.cluster.retry(self.timeout, check).await
    }

    /// Returns the number of tasks in the store, in any state.
    pub async fn stored_tasks(&self) -> anyhow::Result<u64> {
        if self.leader().is_engine() {
            return self.engine_gauge("swarm_manager_tasks_total").await;
        }
        self.leader().object_count("task").await
    }

    /// Creates services of [`LARGE_SERVICE_REPLICAS`] with `tasks` replicas in all, and waits until
    /// they run.
    pub async fn start_large_services(&self, tasks: u64) -> anyhow::Result<()> {
        let specs = (0..tasks)
            .step_by(LARGE_SERVICE_REPLICAS as usize)
            .map(|earlier_tasks| {
                let replicas = LARGE_SERVICE_REPLICAS.min(tasks - earlier_tasks);
                service_spec(replicas, bare_container(), None)
            });

        // Send all requests at once. Otherwise each would wait behind the writes that create the
        // tasks of the earlier services.
        let requests = specs.map(|spec| create_service(&self.control, spec));
        let service_ids = futures::future::try_join_all(requests).await?;
        self.wait_running(&service_ids, tasks).await
    }

    /// Waits until the services run all their tasks, `replicas` in total. If the leader is an
    /// Engine, there must be no other services, because its gauge counts all running tasks.
    pub async fn wait_running(&self, service_ids: &[String], replicas: u64) -> anyhow::Result<()> {
        let start = Instant::now();
        let mut last_progress = start;
        let mut unconverged = service_ids.chunks(SERVICES_PER_POLL).peekable();
        self.wait(async || {
            if last_progress.elapsed() >= PROGRESS_INTERVAL {
                last_progress = Instant::now();
                self.print_progress(start, service_ids, replicas).await?;
            }

            if self.leader().is_engine() {
                let running = self.running_tasks(service_ids).await?;
                ensure!(
                    running >= replicas,
                    "{running} of {replicas} tasks are running"
                );
                return Ok(());
            }

            // An error makes `wait` poll again. Batches that have converged are not queried again.
            while let Some(batch) = unconverged.peek() {
                for status in self.service_statuses(batch).await? {
                    let running = status.running_tasks;
                    let desired = status.desired_tasks;
                    ensure!(
                        running >= desired,
                        "a service runs {running} of {desired} tasks"
                    );
                }
                unconverged.next();
            }
            Ok(())
        })
        .await
    }

    async fn print_progress(
        &self,
        start: Instant,
        service_ids: &[String],
        replicas: u64,
    ) -> anyhow::Result<()> {
        let stored = self.stored_tasks().await?;
        let running = self.running_tasks(service_ids).await?;
        let usage = self.leader().usage()?;
        eprintln!(
            "after {:.0?}: {running} of {replicas} tasks running, {stored} stored; \
             manager at {} MB (peak {} MB)",
            start.elapsed(),
            usage.rss_mb,
            usage.peak_rss_mb
        );
        Ok(())
    }

    async fn running_tasks(&self, service_ids: &[String]) -> anyhow::Result<u64> {
        if self.leader().is_engine() {
            return self
                .engine_gauge(r#"swarm_manager_tasks_total{state="running"}"#)
                .await;
        }
        let statuses = self.service_statuses(service_ids).await?;
        Ok(statuses.iter().map(|status| status.running_tasks).sum())
    }

    async fn service_statuses(
        &self,
        service_ids: &[String],
    ) -> anyhow::Result<Vec<list_service_statuses_response::ServiceStatus>> {
        let request = ListServiceStatusesRequest {
            services: service_ids.to_vec(),
        };
        let response = self.control.clone().list_service_statuses(request).await?;
        Ok(response.into_inner().statuses)
    }

    async fn engine_gauge(&self, series: &str) -> anyhow::Result<u64> {
        tokio::time::sleep(SCRAPE_DELAY).await;
        let value = self.leader().metric(series).await?;
        value.with_context(|| format!("the Engine does not export {series}"))
    }

    /// Waits until every worker is ready and its node object was updated after `since`. An older
    /// status would say nothing about the node's session with the current leader.
    pub async fn wait_nodes_ready(&self, since: SystemTime) -> anyhow::Result<()> {
        let is_ready = |node: &Node| {
            let updated_at = SystemTime::try_from(node.meta().updated_at.unwrap_or_default());
            node.status().state() == node_status::State::Ready
                && updated_at.is_ok_and(|time| time > since)
        };

        // Listing by the first character of the ID keeps the responses small.
        for id_prefix in ('0'..='9').chain('a'..='z') {
            let nodes = self
                .wait(async || self.workers(&id_prefix.to_string()).await)
                .await?;
            // A node without a description is left over from a join attempt that timed out.
            for node in nodes
                .iter()
                .filter(|node| node.description.is_some() && !is_ready(node))
            {
                self.wait(async || {
                    ensure!(
                        self.workers(&node.id).await?.iter().all(is_ready),
                        "node {} is not ready",
                        node.id
                    );
                    Ok(())
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Lists the workers whose ID starts with `id_prefix`.
    async fn workers(&self, id_prefix: &str) -> anyhow::Result<Vec<Node>> {
        let request = ListNodesRequest::matching(Vec::new(), vec![id_prefix.to_owned()]);
        let response = self.control.clone().list_nodes(request).await?;
        let mut nodes = response.into_inner().nodes;
        nodes.retain(|node| node.role() == NodeRole::Worker);
        Ok(nodes)
    }
}
