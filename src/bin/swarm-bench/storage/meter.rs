//! The cost of one step, summed over all the processes that take part in it.

use std::collections::HashMap;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::TIMEOUT;
use crate::cluster::usage::{self, Usage};
use crate::timing::retry;

/// The interval at which the peak memory of a command is read. The kernel drops that figure from
/// `/proc` when the command exits.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Servers are idle if they use at most [`IDLE_CPU`] in this time.
const IDLE_PERIOD: Duration = Duration::from_millis(300);
const IDLE_CPU: Duration = Duration::from_millis(30);

/// The result of one run of a step.
#[derive(Clone, Copy)]
pub struct Cost {
    pub time: Duration,
    pub cpu: Duration,
    pub written_bytes: u64,
    /// The peak resident size of the largest process.
    pub peak_rss_mb: u64,
    /// Set if the step ran beside a stream of writes.
    pub disturbance: Option<Disturbance>,
}

/// The effect of a step on the writes beside it.
#[derive(Clone, Copy)]
pub struct Disturbance {
    pub slowest_write: Duration,
    pub elections: u64,
}

/// The counters of a process since its start.
#[derive(Clone, Copy, Default)]
struct Counters {
    cpu: Duration,
    written_bytes: u64,
}

impl Counters {
    fn of_process(pid: u32) -> Result<Counters> {
        Ok(Counters {
            cpu: Usage::of_process(pid)?.cpu,
            written_bytes: usage::written_bytes(pid)?,
        })
    }

    /// Returns the totals of the commands that have exited. The kernel adds the bytes that a child
    /// has written to those of its parent, and the benchmark itself writes nearly nothing.
    fn of_exited_commands() -> Result<Counters> {
        Ok(Counters {
            cpu: usage::cpu_of_exited_children()?,
            written_bytes: usage::written_bytes(std::process::id())?,
        })
    }
}

/// A measurement in progress. No server may be killed during it, because it would count as a
/// command.
pub struct Meter {
    start: Instant,
    servers: HashMap<u32, Counters>,
    commands: Counters,
    commands_peak_rss_mb: u64,
}

impl Meter {
    /// Starts a measurement. `pids` are the servers that are running already.
    pub fn start(pids: &[u32]) -> Result<Meter> {
        let mut servers = HashMap::new();
        for &pid in pids {
            usage::reset_peak_rss(pid)?;
            servers.insert(pid, Counters::of_process(pid)?);
        }
        Ok(Meter {
            servers,
            commands: Counters::of_exited_commands()?,
            commands_peak_rss_mb: 0,
            start: Instant::now(),
        })
    }

    /// Runs a command as part of the step.
    pub async fn run(&mut self, command: Command) -> Result<()> {
        let program = command.get_program().display().to_string();
        let child = tokio::process::Command::from(command)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {program}"))?;
        let pid = child.id().context("the command has no process ID")?;

        let mut exit = std::pin::pin!(child.wait_with_output());
        let output = loop {
            if let Ok(output) = tokio::time::timeout(SAMPLE_INTERVAL, &mut exit).await {
                break output?;
            }
            if let Ok(usage) = Usage::of_process(pid) {
                self.commands_peak_rss_mb = self.commands_peak_rss_mb.max(usage.peak_rss_mb);
            }
        };

        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program} failed: {stderr}");
        Ok(())
    }

    /// Ends the measurement. The time ends at once, but the other figures include the work that the
    /// servers `pids` have put off, such as compactions.
    pub async fn finish(self, pids: &[u32]) -> Result<Cost> {
        let time = self.start.elapsed();
        wait_idle(pids).await?;

        let mut cost = Cost {
            time,
            cpu: Duration::ZERO,
            written_bytes: 0,
            peak_rss_mb: self.commands_peak_rss_mb,
            disturbance: None,
        };
        let mut intervals = vec![(self.commands, Counters::of_exited_commands()?)];
        for &pid in pids {
            // The counters of a server that the step has started began at zero.
            let before = self.servers.get(&pid).copied().unwrap_or_default();
            intervals.push((before, Counters::of_process(pid)?));
            cost.peak_rss_mb = cost.peak_rss_mb.max(Usage::of_process(pid)?.peak_rss_mb);
        }
        for (before, after) in intervals {
            cost.cpu += after.cpu.saturating_sub(before.cpu);
            cost.written_bytes += after.written_bytes.saturating_sub(before.written_bytes);
        }
        Ok(cost)
    }
}

/// Waits until the servers `pids` have finished their background work.
pub async fn wait_idle(pids: &[u32]) -> Result<()> {
    let total_cpu = || -> Result<Duration> {
        pids.iter()
            .map(|&pid| Ok(Usage::of_process(pid)?.cpu))
            .sum()
    };
    retry(TIMEOUT, async || {
        let before = total_cpu()?;
        tokio::time::sleep(IDLE_PERIOD).await;
        let used = total_cpu()?.saturating_sub(before);
        ensure!(used <= IDLE_CPU, "the servers are still busy");
        Ok(())
    })
    .await
}
