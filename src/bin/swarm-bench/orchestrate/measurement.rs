//! The time and the resources that one step of a workload takes.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::cluster::Manager;
use crate::cluster::usage::{self, Usage};
use crate::testbed::Testbed;
use swarm_manager::cli::output::Row;

/// One row of the result. CPU time and memory are those of the manager that leads at the end of the
/// step.
#[derive(serde::Serialize)]
pub struct Measurement {
    /// A description of the step.
    pub work: String,
    pub tasks: u64,
    pub nodes: u64,
    pub seconds: f64,
    pub cpu_seconds: f64,
    pub peak_rss_mb: u64,
    /// The peak minus the resident memory at the start.
    pub added_rss_mb: u64,
    /// Entries appended to the raft log. Engines do not report them.
    pub log_entries: Option<u64>,
    /// Nodes that the leader has marked down since it started. Engines do not report them.
    pub nodes_marked_down: Option<u64>,
    /// Sessions that the leader has opened since it started. Each node and manager needs one, so
    /// any excess counts reconnections. Engines do not report them.
    pub sessions_opened: Option<u64>,
    /// CPU time of the load generator: the benchmark itself and its simulated nodes.
    pub generator_cpu_seconds: f64,
}

impl Row for Measurement {
    const COLUMNS: &'static [&'static str] = &[
        "WORK",
        "TIME",
        "MANAGER CPU",
        "PEAK MEMORY",
        "LOG ENTRIES",
        "NODES DOWN",
        "SESSIONS",
        "GENERATOR CPU",
    ];

    fn cells(&self) -> Vec<String> {
        let optional = |count: Option<u64>| count.map_or("-".to_owned(), |count| count.to_string());
        vec![
            self.work.clone(),
            format!("{:.3} s", self.seconds),
            format!("{:.2} s", self.cpu_seconds),
            format!("{} MB (+{})", self.peak_rss_mb, self.added_rss_mb),
            optional(self.log_entries),
            optional(self.nodes_marked_down),
            optional(self.sessions_opened),
            format!("{:.2} s", self.generator_cpu_seconds),
        ]
    }
}

/// The counters at the start of a measurement.
pub struct Stopwatch {
    start: Instant,
    /// The usage of every manager, since any of them may lead at the end.
    usage_by_pid: HashMap<u32, Usage>,
    /// The leader's last raft log index, or `None` for an Engine.
    last_index: Option<u64>,
    generator_cpu: Duration,
}

impl Stopwatch {
    pub async fn start(testbed: &Testbed) -> anyhow::Result<Stopwatch> {
        let last_index = last_index(testbed.leader()).await?;
        let mut usage_by_pid = HashMap::new();
        for manager in &testbed.cluster.managers {
            usage::reset_peak_rss(manager.pid()?)?;
            usage_by_pid.insert(manager.pid()?, manager.usage()?);
        }
        Ok(Stopwatch {
            usage_by_pid,
            last_index,
            generator_cpu: testbed.generator_cpu()?,
            start: Instant::now(),
        })
    }

    /// Returns the measurement from the start until now.
    pub async fn read(
        &self,
        testbed: &Testbed,
        work: String,
        tasks: u64,
    ) -> anyhow::Result<Measurement> {
        let seconds = self.start.elapsed().as_secs_f64();
        let leader = testbed.leader();
        // A restarted manager is a new process, whose usage began at zero.
        let before = self.usage_by_pid.get(&leader.pid()?);
        let before = before.copied().unwrap_or_default();
        let after = leader.usage()?;
        let generator_cpu = testbed.generator_cpu()?.saturating_sub(self.generator_cpu);
        let indexes = self.last_index.zip(last_index(leader).await?);

        Ok(Measurement {
            work,
            tasks,
            nodes: testbed.node_count,
            seconds,
            cpu_seconds: after.cpu.saturating_sub(before.cpu).as_secs_f64(),
            peak_rss_mb: after.peak_rss_mb,
            added_rss_mb: after.peak_rss_mb.saturating_sub(before.rss_mb),
            log_entries: indexes.map(|(before, after)| after.saturating_sub(before)),
            nodes_marked_down: leader
                .metric("swarm_dispatcher_heartbeat_timeouts_total")
                .await?,
            sessions_opened: leader
                .metric("swarm_dispatcher_registrations_total")
                .await?,
            generator_cpu_seconds: generator_cpu.as_secs_f64(),
        })
    }
}

async fn last_index(manager: &Manager) -> anyhow::Result<Option<u64>> {
    if manager.is_engine() {
        return Ok(None);
    }
    Ok(Some(manager.status().await?.last_index))
}
