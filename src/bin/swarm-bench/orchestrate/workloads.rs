//! The steps of each workload.

use std::path::Path;
use std::slice;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};

use super::measurement::{Measurement, Stopwatch};
use crate::requests::{create_config, fill_with_configs};
use crate::services::{self, STACK_REPLICAS, Stack, bare_container, overlay_spec, service_spec};
use crate::testbed::Testbed;
use crate::timing::percentiles;
use swarm_manager::api::labels::AFTER_LABEL;
use swarm_manager::api::naming::STACK_LABEL;
use swarm_manager::api::types::update_status::UpdateState;
use swarm_manager::api::types::{
    ListServicesRequest, ListTasksRequest, Task, TaskState, list_tasks_request,
};
use swarm_manager::cli::output::Row as _;
use swarm_manager::services::model::tasks::lifecycle::SETTLING_TIME;

/// A subnet with a million addresses.
const LARGE_SUBNET: &str = "10.128.0.0/12";
/// Number of stacks that are deployed at the same time.
const CONCURRENT_DEPLOYS: usize = 8;
/// The update parallelism that replaces all tasks at once.
const UNLIMITED_PARALLELISM: u64 = 0;

/// Number of dependents whose start is measured.
const DEPENDENT_SAMPLES: u64 = 20;

/// One run of a workload: its cluster, its size and its results.
pub struct Run {
    testbed: Testbed,
    tasks: u64,
    nodes: u64,
    rows: Vec<Measurement>,
}

impl Run {
    /// Prepares a run on a testbed that has no nodes yet.
    pub fn new(testbed: Testbed, tasks: u64, nodes: u64) -> Run {
        Run {
            testbed,
            tasks,
            nodes,
            rows: Vec::new(),
        }
    }

    pub fn into_rows(self) -> Vec<Measurement> {
        self.rows
    }

    /// Measures the start of one service and returns its ID.
    pub async fn create_one_service(&mut self, network_id: Option<&str>) -> Result<String> {
        self.testbed.add_nodes(self.nodes).await?;
        let stopwatch = Stopwatch::start(&self.testbed).await?;
        let service_id = self.start_service(network_id).await?;
        let suffix = network_id.map_or("", |_| ", on an overlay");
        let work = format!("{} replicas on {} nodes{suffix}", self.tasks, self.nodes);
        self.record(&stopwatch, work).await?;
        Ok(service_id)
    }

    pub async fn create_on_overlay(&mut self) -> Result<()> {
        let network_id = self.create_large_overlay().await?;
        self.create_one_service(Some(&network_id)).await.map(drop)
    }

    /// Measures the start, the update and the removal of one service.
    pub async fn lifecycle(&mut self) -> Result<()> {
        let service_id = self.create_one_service(None).await?;

        let stopwatch = Stopwatch::start(&self.testbed).await?;
        self.replace_tasks(&service_id, UNLIMITED_PARALLELISM)
            .await?;
        let work = format!("update of all {} at once", self.tasks);
        self.record(&stopwatch, work).await?;

        let stopwatch = Stopwatch::start(&self.testbed).await?;
        services::remove_service(&self.testbed.control, service_id).await?;
        self.wait_no_tasks().await?;
        let work = format!("removal of {} replicas", self.tasks);
        self.record(&stopwatch, work).await
    }

    /// Replaces tasks one at a time and reports the average per step.
    pub async fn serial_update(&mut self) -> Result<()> {
        self.testbed.add_nodes(self.nodes).await?;
        let service_id = self.start_service(None).await?;

        let stopwatch = Stopwatch::start(&self.testbed).await?;
        self.replace_tasks(&service_id, 1).await?;
        let steps = self.tasks;
        let work = format!("one of {steps} steps of an update");
        let total = stopwatch.read(&self.testbed, work, self.tasks).await?;
        self.add_row(Measurement {
            seconds: total.seconds / steps as f64,
            cpu_seconds: total.cpu_seconds / steps as f64,
            generator_cpu_seconds: total.generator_cpu_seconds / steps as f64,
            log_entries: total.log_entries.map(|entries| entries / steps),
            ..total
        });
        Ok(())
    }

    /// Measures the start of enough [`Stack`]s to reach the run's task count.
    pub async fn deploy_stacks(&mut self) -> Result<()> {
        let tasks_per_stack: u64 = STACK_REPLICAS.iter().sum();
        self.tasks = self.tasks.next_multiple_of(tasks_per_stack);
        services::enlarge_ingress(&self.testbed.control).await?;
        self.testbed.add_nodes(self.nodes).await?;

        let stopwatch = Stopwatch::start(&self.testbed).await?;
        let service_ids = futures::stream::iter(0..self.tasks / tasks_per_stack)
            .map(|_| Stack::deploy(&self.testbed.control))
            .buffer_unordered(CONCURRENT_DEPLOYS)
            .map_ok(|stack| stack.service_ids)
            .try_concat()
            .await?;
        self.testbed.wait_running(&service_ids, self.tasks).await?;
        let work = format!(
            "{} services with overlays, ports and secrets",
            service_ids.len()
        );
        self.record(&stopwatch, work).await
    }

    /// Creates single-replica services one at a time, and reports the p99 latency of the first 10%,
    /// the middle 80% and the last 10%. Then reports the latency of listing them.
    pub async fn service_latency(&mut self) -> Result<()> {
        self.testbed.add_nodes(self.nodes).await?;
        let network_id = self.create_large_overlay().await?;
        let control = self.testbed.control.clone();

        let tenth = self.tasks.div_ceil(10);
        for numbers in [0..tenth, tenth..9 * tenth, 9 * tenth..10 * tenth] {
            let work = format!(
                "create services {} to {}, p99",
                numbers.start + 1,
                numbers.end
            );
            let create = async || {
                let spec = service_spec(1, bare_container(), Some(&network_id));
                services::create_service(&control, spec).await
            };
            self.record_p99(work, numbers.count(), create).await?;
        }

        let request = ListServicesRequest::default;
        let list = async || Ok(control.clone().list_services(request()).await?);
        self.record_p99("list services, p99".to_owned(), 100, list)
            .await
    }

    /// Measures idle nodes, then the time from killing the manager until all are ready again.
    pub async fn idle_then_restart(&mut self, idle_time: Duration) -> Result<()> {
        self.tasks = 0;
        self.testbed.add_nodes(self.nodes).await?;
        let stopwatch = Stopwatch::start(&self.testbed).await?;
        tokio::time::sleep(idle_time).await;
        let work = format!("{} idle nodes", self.nodes);
        self.record(&stopwatch, work).await?;

        let stopwatch = Stopwatch::start(&self.testbed).await?;
        let killed_at = SystemTime::now();
        self.testbed.restart_leader().await?;
        self.testbed.wait_nodes_ready(killed_at).await?;
        let work = format!("{} nodes ready again after a crash", self.nodes);
        self.record(&stopwatch, work).await
    }

    /// Measures the start of all tasks, in large services.
    pub async fn create_large_services(&mut self) -> Result<()> {
        self.testbed.add_nodes(self.nodes).await?;

        let stopwatch = Stopwatch::start(&self.testbed).await?;
        self.testbed.start_large_services(self.tasks).await?;
        let work = format!("{} tasks on {} nodes", self.tasks, self.nodes);
        self.record(&stopwatch, work).await
    }

    /// Measures the time from killing the leader until a new service's task is assigned to a node,
    /// until all nodes are ready, and until each has started a new task. Fails if a task was
    /// replaced.
    pub async fn new_leader(&mut self) -> Result<()> {
        self.create_large_services().await?;
        let testbed = &mut self.testbed;
        let managers = testbed.cluster.managers.len();
        testbed.connect_to_leader(managers).await?;

        let stopwatch = Stopwatch::start(testbed).await?;
        let killed_at = SystemTime::now();
        testbed.cluster.managers[testbed.leader_position].kill();
        testbed.connect_to_leader(managers - 1).await?;
        self.schedule_task().await?;
        let work = format!("new leader schedules, with {} tasks", self.tasks);
        self.record(&stopwatch, work).await?;

        self.testbed.wait_nodes_ready(killed_at).await?;
        let work = format!("{} nodes ready on the new leader", self.nodes);
        self.record(&stopwatch, work).await?;

        let spec = service_spec(self.nodes, bare_container(), None);
        let service_id = services::create_service(&self.testbed.control, spec).await?;
        self.testbed.wait_running(&[service_id], self.nodes).await?;
        let work = "a new task runs on every node".to_owned();
        self.record(&stopwatch, work).await?;

        let stored = self.testbed.stored_tasks().await?;
        let replaced = stored.saturating_sub(self.tasks + 1 + self.nodes);
        ensure!(replaced == 0, "{replaced} tasks were replaced");
        Ok(())
    }

    /// Measures the time from killing the only manager until it acknowledges a write, and until a
    /// new service's task is assigned to a node.
    pub async fn restart_with_tasks(&mut self) -> Result<()> {
        self.create_large_services().await?;
        let stopwatch = self.restart(&format!("{} tasks", self.tasks)).await?;
        self.schedule_task().await?;
        let work = "restarted manager schedules".to_owned();
        self.record(&stopwatch, work).await
    }

    /// Measures a restart with `total_mb` of configs.
    pub async fn restart_with_configs(&mut self, total_mb: u64) -> Result<()> {
        self.tasks = 0;
        fill_with_configs(&mut self.testbed.control, total_mb * 1_000_000).await?;
        self.restart(&format!("{total_mb} MB of configs")).await?;
        Ok(())
    }

    /// Kills and starts the manager, and records the time until it acknowledges a write. `state`
    /// describes the contents of its store. Returns the stopwatch, which runs from the kill.
    async fn restart(&mut self, state: &str) -> Result<Stopwatch> {
        let stopwatch = Stopwatch::start(&self.testbed).await?;
        self.testbed.restart_leader().await?;
        let mut control = self.testbed.control.clone();
        let write = async || Ok(create_config(&mut control, vec![0]).await?);
        self.testbed.wait(write).await?;
        let work = format!("first write after a restart with {state}");
        self.record(&stopwatch, work).await?;
        Ok(stopwatch)
    }

    /// Measures `swarmctl config ls` with `total_mb` of configs.
    pub async fn list_configs(&mut self, swarmctl: &Path, total_mb: u64) -> Result<()> {
        // Without a restart, listing could reuse memory that the writes freed, hiding its cost.
        self.restart_with_configs(total_mb).await?;

        let testbed = &self.testbed;
        let stopwatch = Stopwatch::start(testbed).await?;
        let output = tokio::process::Command::new(swarmctl)
            .env("SWARM_SOCKET", &testbed.leader().control_socket)
            .args(["config", "ls"])
            .output()
            .await
            .with_context(|| format!("cannot run {}; see --swarmctl", swarmctl.display()))?;
        ensure!(
            output.status.success(),
            "swarmctl failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        let work = format!("config ls with {total_mb} MB of configs");
        self.record(&stopwatch, work).await
    }

    /// Creates services whose dependencies do not exist yet, and then creates some of those
    /// dependencies. Reports the time from when a dependency becomes ready until a client can read
    /// that its dependent was told to start.
    pub async fn start_after_dependency(&mut self) -> Result<()> {
        self.testbed.add_nodes(self.nodes).await?;
        let mut dependents = Vec::new();
        for number in 0..self.tasks + DEPENDENT_SAMPLES {
            dependents.push(
                self.create_in_stack(format!("web{number}"), Some(format!("db{number}")))
                    .await?,
            );
        }

        // Let all dependents get as far as they can, so that only their start is measured.
        for id in &dependents {
            self.poll_task(id, |task| task.status().state() == TaskState::Ready)
                .await?;
        }

        // A dependency is ready once it has run for the settling time, so measure from then.
        let stopwatch = Stopwatch::start(&self.testbed).await?;
        let mut latencies = Vec::new();
        for (number, dependent) in (0..DEPENDENT_SAMPLES).zip(&dependents) {
            let id = self.create_in_stack(format!("db{number}"), None).await?;
            let running = self
                .poll_task(&id, |task| task.status().state() == TaskState::Running)
                .await?;
            let reported_at =
                SystemTime::try_from(running.status().applied_at.unwrap_or_default())?;
            self.poll_task(dependent, |task| task.desired_state() == TaskState::Running)
                .await?;
            let latency = (reported_at + SETTLING_TIME).elapsed();
            latencies.push(latency.context("a task started before its dependency was ready")?);
        }

        let [median, worst] = percentiles(latencies, [50, 100]);
        for (name, latency) in [("median", median), ("worst", worst)] {
            let work = format!(
                "start after a dependency, {} others waiting, {name}",
                self.tasks
            );
            let total = stopwatch.read(&self.testbed, work, self.tasks).await?;
            self.add_row(Measurement {
                seconds: latency.as_secs_f64(),
                ..total
            });
        }
        Ok(())
    }

    /// Creates a service with one replica in a common stack, and returns its ID.
    async fn create_in_stack(&self, name: String, after: Option<String>) -> Result<String> {
        let mut spec = service_spec(1, bare_container(), None);
        let annotations = spec.annotations.get_or_insert_default();
        annotations.name = format!("bench_{name}");
        annotations
            .labels
            .insert(STACK_LABEL.to_owned(), "bench".to_owned());
        annotations
            .labels
            .extend(after.map(|name| (AFTER_LABEL.to_owned(), name)));
        services::create_service(&self.testbed.control, spec).await
    }

    /// Returns a task of the service within a few milliseconds of its meeting `condition`.
    async fn poll_task(&self, service_id: &str, condition: fn(&Task) -> bool) -> Result<Task> {
        let mut request = ListTasksRequest::default();
        request
            .filters
            .get_or_insert_default()
            .service_ids
            .push(service_id.to_owned());

        let mut control = self.testbed.control.clone();
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(120) {
            let tasks = control
                .list_tasks(request.clone())
                .await?
                .into_inner()
                .tasks;
            if let Some(task) = tasks.into_iter().find(condition) {
                return Ok(task);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        anyhow::bail!("timed out waiting for a task of service {service_id}")
    }

    async fn create_large_overlay(&self) -> Result<String> {
        services::create_network(&self.testbed.control, overlay_spec(Some(LARGE_SUBNET))).await
    }

    /// Creates one service with all tasks, waits until they run, and returns its ID.
    async fn start_service(&self, network_id: Option<&str>) -> Result<String> {
        let spec = service_spec(self.tasks, bare_container(), network_id);
        let service_id = services::create_service(&self.testbed.control, spec).await?;
        self.testbed
            .wait_running(slice::from_ref(&service_id), self.tasks)
            .await?;
        Ok(service_id)
    }

    /// Forces an update of a service and waits until it completes. It must be the service's first
    /// update, or the wait could see the status of an earlier one.
    async fn replace_tasks(&self, service_id: &str, parallelism: u64) -> Result<()> {
        let control = &self.testbed.control;
        services::update_service(control, service_id, |spec| {
            spec.task.get_or_insert_default().force_update += 1;
            spec.update.get_or_insert_default().parallelism = parallelism;
        })
        .await?;

        let final_state = async || {
            let service = services::get_service(control, service_id).await?;
            match service.update_status().state() {
                state @ (UpdateState::Completed | UpdateState::Paused) => Ok(state),
                _ => anyhow::bail!("the update is still in progress"),
            }
        };
        let state = self.testbed.wait(final_state).await?;
        ensure!(state == UpdateState::Completed, "the update was paused");
        Ok(())
    }

    async fn wait_no_tasks(&self) -> Result<()> {
        let check = async || {
            let count = self.testbed.stored_tasks().await?;
            ensure!(count == 0, "the store has {count} tasks");
            Ok(())
        };
        self.testbed.wait(check).await
    }

    /// Creates a service with one task, and waits until that task has a node.
    async fn schedule_task(&self) -> Result<()> {
        let spec = || service_spec(1, bare_container(), None);
        let create = async || services::create_service(&self.testbed.control, spec()).await;
        let service_id = self.testbed.wait(create).await?;

        let request = ListTasksRequest {
            filters: Some(list_tasks_request::Filters {
                service_ids: vec![service_id],
                ..Default::default()
            }),
        };
        let check = async || {
            let mut control = self.testbed.control.clone();
            let response = control.list_tasks(request.clone()).await?;
            let tasks = response.into_inner().tasks;
            ensure!(
                tasks.iter().any(|task| !task.node_id.is_empty()),
                "no task is assigned"
            );
            Ok(())
        };
        self.testbed.wait(check).await
    }

    /// Sends a request `count` times. The row has the p99 latency and the total resource usage.
    async fn record_p99<T>(
        &mut self,
        work: String,
        count: usize,
        request: impl AsyncFn() -> Result<T>,
    ) -> Result<()> {
        let stopwatch = Stopwatch::start(&self.testbed).await?;
        let mut latencies = Vec::new();
        for _ in 0..count {
            let start = Instant::now();
            request().await?;
            latencies.push(start.elapsed());
        }

        let [p99] = percentiles(latencies, [99]);
        let total = stopwatch.read(&self.testbed, work, self.tasks).await?;
        self.add_row(Measurement {
            seconds: p99.as_secs_f64(),
            ..total
        });
        Ok(())
    }

    async fn record(&mut self, stopwatch: &Stopwatch, work: String) -> Result<()> {
        self.add_row(stopwatch.read(&self.testbed, work, self.tasks).await?);
        Ok(())
    }

    /// Keeps a row for the final table and prints it as progress.
    fn add_row(&mut self, row: Measurement) {
        eprintln!("{}", row.cells().join("  "));
        self.rows.push(row);
    }
}
