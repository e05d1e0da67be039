//! Waiting for a service to converge.

use std::collections::HashSet;
use std::io::IsTerminal;
use std::time::Duration;

use anyhow::bail;
use indicatif::{ProgressBar, ProgressStyle};
use tokio::time::Instant;

use super::counts::Counts;
use crate::{Context, resolve};
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::*;

/// Interval for polling the manager.
pub const POLL: Duration = Duration::from_millis(200);

/// Time without progress after which a job's tasks are checked for errors.
const JOB_STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A progress display: a bar on a terminal, plain lines otherwise.
pub struct Progress {
    bar: Option<ProgressBar>,
    /// The label of the counter, such as `running`.
    what: &'static str,
    shown: Option<(u64, u64)>,
}

impl Progress {
    pub fn new(what: &'static str) -> Progress {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(0);
            if let Ok(style) = ProgressStyle::with_template("{bar:30} {pos}/{len} {prefix} {msg}") {
                bar.set_style(style);
            }
            bar.with_prefix(what)
        });
        Progress {
            bar,
            what,
            shown: None,
        }
    }

    pub fn show(&mut self, done: u64, all: u64, diagnosis: &str) {
        if let Some(bar) = &self.bar {
            bar.set_length(all);
            bar.set_position(done);
            bar.set_message(diagnosis.to_string());
        } else if self.shown != Some((done, all)) {
            let diagnosis = if diagnosis.is_empty() {
                String::new()
            } else {
                format!(" ({diagnosis})")
            };
            eprintln!("{done}/{all} {}{diagnosis}", self.what);
        }
        self.shown = Some((done, all));
    }

    pub fn done(&self) {
        if let Some(bar) = &self.bar {
            bar.finish();
        }
    }
}

/// The condition under which a service has converged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    Run,
    /// One task runs on every eligible node.
    RunPerNode,
    /// This many tasks have completed.
    Complete(u64),
    /// One task has completed on every eligible node.
    CompletePerNode,
}

impl Goal {
    pub fn of(service: &Service) -> Goal {
        match service.spec.as_ref().and_then(|spec| spec.mode.as_ref()) {
            Some(Mode::ReplicatedJob(job)) => Goal::Complete(job.total_completions),
            Some(Mode::GlobalJob(_)) => Goal::CompletePerNode,
            Some(Mode::Global(_)) => Goal::RunPerNode,
            Some(Mode::Replicated(_)) | None => Goal::Run,
        }
    }
}

/// Waits until the service's tasks are running or, for a job, complete.
pub async fn until_done(
    context: &mut Context,
    service: &Service,
    limit: Duration,
) -> anyhow::Result<()> {
    match Goal::of(service) {
        Goal::Run => until_running(context, &service.id, 0, limit).await,
        Goal::RunPerNode => until_running(context, &service.id, 1, limit).await,
        job => until_complete(context, &service.id, job, limit).await,
    }
}

/// Waits for a job to complete. Fails early if it never can.
async fn until_complete(
    context: &mut Context,
    service_id: &str,
    job: Goal,
    limit: Duration,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + limit;
    let mut progress = Progress::new("complete");
    let mut last = (Counts::default(), Instant::now());
    loop {
        let down = super::counts::down_nodes(context).await?;
        let counts = super::counts::of(context, vec![service_id.to_string()], &down).await?;
        let counts = counts.get(service_id).copied().unwrap_or_default();
        let (all, is_done) = match job {
            Goal::Complete(all) => (all, counts.completed >= all),
            // A global job has one task per eligible node.
            _ => (
                counts.completed + counts.desired,
                counts.completed > 0 && counts.desired == 0,
            ),
        };
        if counts != last.0 {
            last = (counts, Instant::now());
        }
        let mut diagnosis = Diagnosis::default();
        if !is_done && last.1.elapsed() >= JOB_STALL_TIMEOUT {
            diagnosis = self::diagnosis(context, service_id, &down).await?;
        }
        progress.show(counts.completed, all, &diagnosis.text);
        if is_done {
            progress.done();
            return Ok(());
        }
        let given_up = diagnosis.ended > 0 && diagnosis.live == 0;
        if given_up || Instant::now() >= deadline {
            let reason = match diagnosis.text.as_str() {
                "" => "no task reports a reason",
                text => text,
            };
            let when = if given_up {
                "and no task is going to run".to_string()
            } else {
                format!("after {} s", limit.as_secs())
            };
            bail!(
                "{} of {all} tasks are complete {when}: {reason}",
                counts.completed
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until exactly the desired number of tasks, and at least `least`, are running.
async fn until_running(
    context: &mut Context,
    service_id: &str,
    least: u64,
    limit: Duration,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + limit;
    let mut progress = Progress::new("running");
    loop {
        let down = super::counts::down_nodes(context).await?;
        let counts = super::counts::of(context, vec![service_id.to_string()], &down).await?;
        let status = counts.get(service_id).copied().unwrap_or_default();
        let diagnosis = diagnosis(context, service_id, &down).await?;
        progress.show(status.running, status.desired, &diagnosis.text);
        let all_run = status.running == status.desired && diagnosis.live == status.desired;
        if all_run && status.running >= least {
            progress.done();
            return Ok(());
        }
        if Instant::now() >= deadline {
            let reason = if diagnosis.text.is_empty() {
                "no task reports a reason".to_string()
            } else {
                diagnosis.text
            };
            bail!(
                "{} of {} tasks run after {} s: {reason}",
                status.running,
                status.desired,
                limit.as_secs()
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until all tasks of the service are deleted.
pub async fn until_gone(
    context: &mut Context,
    service_id: &str,
    limit: Duration,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + limit;
    loop {
        let left = tasks(context, service_id).await?;
        if left.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "{} tasks are still there after {} s",
                left.len(),
                limit.as_secs()
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

#[derive(Default)]
struct Diagnosis {
    /// Number of tasks that are running or still have to run.
    live: u64,
    /// Number of stopped tasks.
    ended: u64,
    /// The most recent error of a task that is not running.
    text: String,
}

async fn diagnosis(
    context: &mut Context,
    service_id: &str,
    down: &HashSet<String>,
) -> anyhow::Result<Diagnosis> {
    let tasks = tasks(context, service_id).await?;
    let live = tasks
        .iter()
        .filter(|task| {
            let state = observed(task);
            let may_run = state == TaskState::Running && !down.contains(&task.node_id);
            let is_complete = task.job_iteration.is_some() && state == TaskState::Complete;
            (task.desired_state <= TaskState::Complete as i32 && !is_complete) || may_run
        })
        .count() as u64;
    let ended = tasks
        .iter()
        .filter(|task| task.desired_state == TaskState::Shutdown as i32)
        .count() as u64;
    let text = tasks
        .iter()
        .filter_map(|task| task.status.as_ref())
        .filter(|status| !status.err.is_empty() && status.state() != TaskState::Running)
        .max_by_key(|status| {
            status
                .timestamp
                .map_or((0, 0), |stamp| (stamp.seconds, stamp.nanos))
        })
        .map(|status| status.err.clone())
        .unwrap_or_default();
    Ok(Diagnosis { live, ended, text })
}

/// Returns the task's observed state.
pub fn observed(task: &Task) -> TaskState {
    let status = task.status.as_ref();
    status.map_or(TaskState::New, |status| status.state())
}

/// Returns all tasks of a service, including stopped ones.
pub async fn tasks(context: &mut Context, service_id: &str) -> anyhow::Result<Vec<Task>> {
    let filters = list_tasks_request::Filters {
        service_ids: vec![service_id.to_string()],
        ..Default::default()
    };
    resolve::tasks(context, filters).await
}
