//! The progress of a service update, derived from `update_status` and the service's tasks.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::bail;
use tokio::time::Instant;

use super::wait::{POLL, Progress, observed, tasks, until_done};
use crate::{Context, resolve};
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::update_config::{FailureAction, UpdateOrder};
use swarm_manager::api::types::update_status::UpdateState;
use swarm_manager::api::types::*;
use swarm_manager::api::{defaults, naming, time};
use swarm_manager::services::orchestrator::updater::is_dirty;

/// Docker Engine's health check defaults.
const HEALTH_RETRIES: i32 = 3;
const HEALTH_INTERVAL: Duration = Duration::from_secs(30);

/// The update of one service at one moment.
#[derive(Debug, Default, serde::Serialize)]
pub struct Rollout {
    /// Empty if the service was never updated.
    pub state: String,
    /// The message of `update_status`.
    pub message: String,
    /// Number of running tasks that match the spec.
    pub up_to_date: u64,
    /// Number of runnable tasks.
    pub tasks: u64,
    /// The task that blocks or paused the update.
    pub reason: String,
}

/// Returns the display name of the update state.
pub fn state_name(service: &Service) -> &'static str {
    match service.update_status.as_ref().map(|status| status.state()) {
        None | Some(UpdateState::Unknown) => "",
        Some(UpdateState::Updating) => "updating",
        Some(UpdateState::Paused) => "paused",
        Some(UpdateState::Completed) => "completed",
        Some(UpdateState::RollbackStarted) => "rolling back",
        Some(UpdateState::RollbackPaused) => "rollback paused",
        Some(UpdateState::RollbackCompleted) => "rolled back",
    }
}

impl Rollout {
    pub async fn load(context: &mut Context, service: &Service) -> anyhow::Result<Rollout> {
        let nodes = context.control.list_nodes(ListNodesRequest::default());
        let nodes = nodes.await?.into_inner().nodes.into_iter();
        let nodes = nodes.map(|node| (node.id.clone(), node)).collect();
        let tasks = tasks(context, &service.id).await?;
        Ok(Rollout::of(service, &tasks, &nodes))
    }

    fn of(service: &Service, tasks: &[Task], nodes: &HashMap<String, Node>) -> Rollout {
        let status = service.update_status.clone().unwrap_or_default();
        let desired = tasks
            .iter()
            .filter(|task| task.desired_state <= TaskState::Running as i32);
        let (done, rest): (Vec<&Task>, Vec<&Task>) = desired.partition(|task| {
            observed(task) == TaskState::Running
                && !is_dirty(service, task, nodes.get(&task.node_id))
        });
        let waits = rest
            .iter()
            .filter(|task| observed(task) != TaskState::Running);
        let waits = waits.min_by_key(|task| (task.slot, &task.node_id));
        let failed = status.message.split_once("of task ").and_then(|(_, rest)| {
            let id = rest.split([';', ' ']).next().unwrap_or_default();
            tasks.iter().find(|task| task.id == id)
        });
        Rollout {
            state: state_name(service).to_string(),
            message: status.message,
            up_to_date: done.len() as u64,
            tasks: (done.len() + rest.len()) as u64,
            reason: failed
                .or(waits.copied())
                .map(|task| describe(task, nodes))
                .unwrap_or_default(),
        }
    }

    /// Summarizes the update in one line.
    pub fn summary(&self) -> String {
        let mut text = format!(
            "Update {}: {}; {} of {} tasks are up to date",
            self.state, self.message, self.up_to_date, self.tasks
        );
        if !self.reason.is_empty() {
            text.push_str("; ");
            text.push_str(&self.reason);
        }
        text
    }
}

/// Describes a task's node, state and error.
fn describe(task: &Task, nodes: &HashMap<String, Node>) -> String {
    let status = task.status.clone().unwrap_or_default();
    let mut text = format!("task {}", naming::short_task_name(task));
    if let Some(node) = nodes.get(&task.node_id) {
        text.push_str(&format!(" on node {}", resolve::node_name(node)));
    }
    let state = status.state().as_str_name().to_lowercase();
    let since = status.timestamp.as_ref();
    let since = since.and_then(|since| time::to_std(&time::between(since, &time::now())));
    text.push_str(&format!(
        " has been {state} for {} s",
        since.unwrap_or_default().as_secs()
    ));
    let detail = if status.err.is_empty() {
        status.message.clone()
    } else {
        status.err.clone()
    };
    if !detail.is_empty() {
        text.push_str(&format!(": {detail}"));
    }
    if let Some(task_status::RuntimeStatus::Container(container)) = &status.runtime_status
        && container.exit_code != 0
        && !text.contains("exit")
    {
        text.push_str(&format!(" (exit code {})", container.exit_code));
    }
    text
}

/// Waits until an update, or with `rolls_back` a rollback, is complete and all tasks are running.
/// Fails with the cause if it pauses or times out.
pub async fn until_complete(
    context: &mut Context,
    service_id: &str,
    rolls_back: bool,
    limit: Duration,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + limit;
    let mut progress = Progress::new("up to date");

    loop {
        let service = resolve::service(context, service_id).await?;
        let rollout = Rollout::load(context, &service).await?;
        let state = service.update_status.as_ref().map(|status| status.state());
        progress.show(rollout.up_to_date, rollout.tasks, &rollout.reason);
        match state {
            Some(UpdateState::Paused | UpdateState::RollbackPaused) => {
                bail!("{}", rollout.summary());
            }

            Some(UpdateState::RollbackCompleted) if !rolls_back => {
                // The rollback has overwritten the status message that named the failed task.
                let cause = super::updates::last_failure(context, service_id)
                    .await?
                    .unwrap_or(rollout.message);
                bail!("the update was rolled back: {cause}");
            }
            Some(UpdateState::Updating | UpdateState::RollbackStarted) => {}
            _ if rollout.up_to_date == rollout.tasks => {
                progress.done();
                let left = deadline.saturating_duration_since(Instant::now());
                return until_done(context, &service, left).await;
            }
            _ => {}
        }
        if Instant::now() >= deadline {
            bail!(
                "the update is not complete after {} s: {}",
                limit.as_secs(),
                rollout.summary()
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns warnings about update settings that are unlikely to work as intended.
pub fn warnings(spec: &ServiceSpec, nodes: usize) -> Vec<String> {
    let update = spec.update.unwrap_or_else(defaults::update_config);
    let task = spec.task.clone().unwrap_or_default();
    let mut warnings = Vec::new();
    if let Some(Runtime::Container(container)) = &task.runtime
        && let Some(needs) = container.healthcheck.as_ref().and_then(time_to_unhealthy)
        && update.failure_action() != FailureAction::Continue
    {
        let monitor = update.monitor.unwrap_or(defaults::UPDATE_MONITOR);
        let monitor = time::to_std_or_zero(Some(&monitor));
        if needs > monitor {
            warnings.push(format!(
                "an update monitors new tasks for {} s, but the health check takes up to {} \
                 s to fail: set --update-monitor {}s to detect unhealthy tasks",
                monitor.as_secs(),
                needs.as_secs(),
                needs.as_secs() + 1
            ));
        }
    }
    let per_node = task
        .placement
        .as_ref()
        .map_or(0, |placement| placement.max_replicas);
    if let Some(Mode::Replicated(mode)) = &spec.mode
        && update.order() == UpdateOrder::StartFirst
        && per_node > 0
        && mode.replicas >= per_node.saturating_mul(nodes as u64)
    {
        warnings.push(format!(
            "an update starts new tasks first, but no node can take an extra one (max replicas {per_node} on \
             {nodes} nodes): it will wait for ever unless --update-order is stop-first"
        ));
    }
    warnings
}

/// Returns the time until a task that fails every check is marked unhealthy.
fn time_to_unhealthy(check: &HealthConfig) -> Option<Duration> {
    if check.test.first().is_none_or(|kind| kind == "NONE") {
        return None;
    }
    let given = |duration: &Option<prost_types::Duration>| time::to_std_or_zero(duration.as_ref());
    let interval = match given(&check.interval) {
        Duration::ZERO => HEALTH_INTERVAL,
        interval => interval,
    };
    let retries = match check.retries {
        0 => HEALTH_RETRIES,
        retries => retries,
    };
    Some(given(&check.start_period) + interval * retries.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec() -> ServiceSpec {
        ServiceSpec {
            mode: Some(Mode::Replicated(ReplicatedService { replicas: 6 })),
            task: Some(TaskSpec {
                runtime: Some(Runtime::Container(ContainerSpec::default())),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    #[test]
    fn warns_if_monitor_period_is_shorter_than_health_check() {
        let mut spec = spec();
        if let Some(Runtime::Container(container)) = &mut spec.task.as_mut().unwrap().runtime {
            container.healthcheck = Some(HealthConfig {
                test: vec!["CMD-SHELL".into(), "false".into()],
                interval: seconds(15),
                retries: 3,
                ..Default::default()
            });
        }
        let found = warnings(&spec, 3);
        assert!(
            found.len() == 1 && found[0].contains("up to 45 s"),
            "{found:?}"
        );
        spec.update = Some(UpdateConfig {
            monitor: seconds(60),
            ..defaults::update_config()
        });
        assert_eq!(warnings(&spec, 3), [""; 0]);
    }

    #[test]
    fn warns_if_start_first_exceeds_max_replicas() {
        let mut spec = spec();
        spec.task.as_mut().unwrap().placement = Some(Placement {
            max_replicas: 2,
            ..Default::default()
        });
        spec.update = Some(UpdateConfig {
            order: UpdateOrder::StartFirst as i32,
            ..defaults::update_config()
        });
        assert!(warnings(&spec, 3)[0].contains("max replicas 2"));
        assert_eq!(warnings(&spec, 4), [""; 0]);
    }

    #[test]
    fn summary_names_the_blocking_or_failed_task() {
        let service = Service {
            spec: Some(spec()),
            spec_version: Some(Version { index: 2 }),
            update_status: Some(UpdateStatus {
                state: UpdateState::Updating as i32,
                message: "update in progress".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let task = |slot: u64, version: u64, state: TaskState, err: &str| Task {
            id: format!("id{slot}"),
            slot,
            service_annotations: Some(Annotations {
                name: "web".into(),
                ..Default::default()
            }),
            spec_version: Some(Version { index: version }),
            desired_state: TaskState::Running as i32,
            status: Some(TaskStatus {
                state: state as i32,
                err: err.into(),
                timestamp: Some(time::now()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut tasks = vec![
            task(1, 2, TaskState::Running, ""),
            task(2, 1, TaskState::Running, ""),
            task(3, 2, TaskState::Pending, "no suitable node"),
        ];
        let rollout = Rollout::of(&service, &tasks, &HashMap::new());
        assert_eq!((rollout.up_to_date, rollout.tasks), (1, 3));
        assert_eq!(
            rollout.reason,
            "task web.3 has been pending for 0 s: no suitable node"
        );

        let mut paused = service;
        let status = paused.update_status.as_mut().unwrap();
        status.state = UpdateState::Paused as i32;
        status.message =
            "update paused due to failure or early termination of task id9".to_string();
        let mut failed = task(9, 2, TaskState::Failed, "task: non-zero exit (1)");
        failed.desired_state = TaskState::Shutdown as i32;
        tasks.push(failed);
        let summary = Rollout::of(&paused, &tasks, &HashMap::new()).summary();
        assert!(
            summary.ends_with("web.9 has been failed for 0 s: task: non-zero exit (1)"),
            "{summary}"
        );
    }
}
