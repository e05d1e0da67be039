//! Waits until a service runs as asked, showing progress: a bar on a terminal, plain lines elsewhere.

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

/// How often the manager is asked. A listing of one service's tasks costs it well under a millisecond.
pub const POLL: Duration = Duration::from_millis(200);

/// How long nothing may go on in a job before its tasks are asked why.
const JOB_STANDS_STILL: Duration = Duration::from_secs(2);

/// Shows how many of a number of things are as they should be, as that changes.
pub struct Progress {
    bar: Option<ProgressBar>,
    /// What those are that are counted, such as `running`.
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

    pub fn show(&mut self, done: u64, all: u64, trouble: &str) {
        if let Some(bar) = &self.bar {
            bar.set_length(all);
            bar.set_position(done);
            bar.set_message(trouble.to_string());
        } else if self.shown != Some((done, all)) {
            let trouble = if trouble.is_empty() {
                String::new()
            } else {
                format!(" ({trouble})")
            };
            eprintln!("{done}/{all} {}{trouble}", self.what);
        }
        self.shown = Some((done, all));
    }

    pub fn done(&self) {
        if let Some(bar) = &self.bar {
            bar.finish();
        }
    }
}

/// What a service's tasks are there for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Run,
    /// One on every node that suits.
    RunPerNode,
    /// So many of them have to complete.
    Complete(u64),
    /// One on every node that suits has to complete.
    CompletePerNode,
}

impl Purpose {
    pub fn of(service: &Service) -> Purpose {
        match service.spec.as_ref().and_then(|spec| spec.mode.as_ref()) {
            Some(Mode::ReplicatedJob(job)) => Purpose::Complete(job.total_completions),
            Some(Mode::GlobalJob(_)) => Purpose::CompletePerNode,
            Some(Mode::Global(_)) => Purpose::RunPerNode,
            Some(Mode::Replicated(_)) | None => Purpose::Run,
        }
    }
}

/// Returns when a service is as it was asked for: its tasks run, or, of a job, are complete.
pub async fn until_done(
    context: &mut Context,
    service: &Service,
    limit: Duration,
) -> anyhow::Result<()> {
    match Purpose::of(service) {
        Purpose::Run => until_running(context, &service.id, 0, limit).await,
        Purpose::RunPerNode => until_running(context, &service.id, 1, limit).await,
        job => until_complete(context, &service.id, job, limit).await,
    }
}

/// Returns when a job is complete; an error names what keeps it from ever being so.
async fn until_complete(
    context: &mut Context,
    service_id: &str,
    job: Purpose,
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
            Purpose::Complete(all) => (all, counts.completed >= all),
            // How many nodes suit shows in the tasks.
            _ => (
                counts.completed + counts.desired,
                counts.completed > 0 && counts.desired == 0,
            ),
        };
        if counts != last.0 {
            last = (counts, Instant::now());
        }
        let mut trouble = Trouble::default();
        if !is_done && last.1.elapsed() >= JOB_STANDS_STILL {
            trouble = self::trouble(context, service_id, &down).await?;
        }
        progress.show(counts.completed, all, &trouble.text);
        if is_done {
            progress.done();
            return Ok(());
        }
        let given_up = trouble.ended > 0 && trouble.live == 0;
        if given_up || Instant::now() >= deadline {
            let reason = match trouble.text.as_str() {
                "" => "no task reports a reason",
                text => text,
            };
            let when = match given_up {
                true => "and no task is going to run".to_string(),
                false => format!("after {} s", limit.as_secs()),
            };
            bail!(
                "{} of {all} tasks are complete {when}: {reason}",
                counts.completed
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns when exactly the desired number of tasks runs, and at least `least`; an error names what stands in the
/// way.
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
        let trouble = trouble(context, service_id, &down).await?;
        progress.show(status.running, status.desired, &trouble.text);
        let all_run = status.running == status.desired && trouble.live == status.desired;
        if all_run && status.running >= least {
            progress.done();
            return Ok(());
        }
        if Instant::now() >= deadline {
            let reason = if trouble.text.is_empty() {
                "no task reports a reason".to_string()
            } else {
                trouble.text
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

/// Returns when no task of the service is left.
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
struct Trouble {
    /// Tasks of the service that are wanted and have not done their work yet.
    live: u64,
    /// Tasks that were given up.
    ended: u64,
    /// The newest reason that a wanted task gives for not running.
    text: String,
}

async fn trouble(
    context: &mut Context,
    service_id: &str,
    down: &HashSet<String>,
) -> anyhow::Result<Trouble> {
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
    Ok(Trouble { live, ended, text })
}

/// What the task is seen to do.
pub fn observed(task: &Task) -> TaskState {
    let status = task.status.as_ref();
    status.map_or(TaskState::New, |status| status.state())
}

/// The tasks of a service, history included.
pub async fn tasks(context: &mut Context, service_id: &str) -> anyhow::Result<Vec<Task>> {
    let filters = list_tasks_request::Filters {
        service_ids: vec![service_id.to_string()],
        ..Default::default()
    };
    resolve::tasks(context, filters).await
}
