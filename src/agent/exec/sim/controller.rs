//! The controller of a simulated task.

use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

use super::plan::{Plan, Stage, Timeline};
use crate::agent::exec::{Controller, TaskError};
use crate::api::types::{ContainerStatus, Task};

pub(crate) struct SimController {
    task_id: String,
    timeline: Timeline,
    /// The time of the first `wait`. Not persisted, so an agent restart resets the run time.
    running_since: OnceLock<Instant>,
}

impl SimController {
    pub(crate) fn new(plan: &Plan, task_id: &str) -> SimController {
        SimController {
            task_id: task_id.to_owned(),
            timeline: plan.timeline(task_id),
            running_since: OnceLock::new(),
        }
    }
}

/// Returns the result of preparing or starting a task. `action` names the step in the error.
pub(crate) fn stage_result(stage: Stage, action: &str) -> Result<(), TaskError> {
    if stage.fails {
        Err(TaskError::fatal(format!("simulated failure to {action}")))
    } else {
        Ok(())
    }
}

/// Returns the status of a task's imaginary container.
pub(crate) fn container_status(task_id: &str, exit_code: i32) -> ContainerStatus {
    ContainerStatus {
        container_id: format!("sim-{task_id}"),
        pid: 0,
        exit_code,
    }
}

pub(crate) fn exit_result(code: i32) -> Result<(), TaskError> {
    match code {
        0 => Ok(()),
        code => Err(TaskError::Exit { code, cause: None }),
    }
}

#[tonic::async_trait]
impl Controller for SimController {
    async fn update(&self, _task: Arc<Task>) -> Result<(), TaskError> {
        Ok(())
    }

    async fn prepare(&self) -> Result<(), TaskError> {
        tokio::time::sleep(self.timeline.prepare.duration).await;
        stage_result(self.timeline.prepare, "prepare")
    }

    async fn start(&self) -> Result<(), TaskError> {
        tokio::time::sleep(self.timeline.start.duration).await;
        stage_result(self.timeline.start, "start")
    }

    async fn wait(&self) -> Result<(), TaskError> {
        let running_since = *self.running_since.get_or_init(Instant::now);
        match self.timeline.run {
            Some(run) => tokio::time::sleep_until(running_since + run).await,
            None => std::future::pending().await,
        }
        exit_result(self.timeline.exit)
    }

    async fn shutdown(&self) -> Result<(), TaskError> {
        tokio::time::sleep(self.timeline.stop).await;
        Ok(())
    }

    async fn terminate(&self) -> Result<(), TaskError> {
        Ok(())
    }

    async fn remove(&self) -> Result<(), TaskError> {
        Ok(())
    }

    async fn close(&self) {}

    async fn container_status(&self) -> Option<ContainerStatus> {
        Some(container_status(&self.task_id, 0))
    }
}
