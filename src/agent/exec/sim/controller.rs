//! Carries out the course of one simulated task.

use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::container_id;
use super::plan::{Course, Plan, Stage};
use crate::agent::exec::{Controller, TaskError};
use crate::api::types::{ContainerStatus, Task};

pub(super) struct SimController {
    task_id: String,
    course: Course,
    /// When the run began. A task of an earlier agent process begins its run anew.
    began: Mutex<Option<Instant>>,
}

impl SimController {
    pub(super) fn new(plan: &Plan, task_id: &str) -> SimController {
        SimController {
            task_id: task_id.to_owned(),
            course: plan.course(task_id),
            began: Mutex::new(None),
        }
    }
}

/// What a stage that has taken its time results in.
pub(super) fn outcome(stage: Stage, what: &str) -> Result<(), TaskError> {
    match stage.fails {
        true => Err(TaskError::fatal(format!("simulated failure to {what}"))),
        false => Ok(()),
    }
}

/// What the end of the run results in.
pub(super) fn exit(code: i32) -> Result<(), TaskError> {
    match code {
        0 => Ok(()),
        code => Err(TaskError::Exit { code, cause: None }),
    }
}

impl Controller for SimController {
    fn update(&self, _task: Arc<Task>) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn prepare(&self) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(async {
            tokio::time::sleep(self.course.prepare.takes).await;
            outcome(self.course.prepare, "prepare")
        })
    }

    fn start(&self) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(async {
            tokio::time::sleep(self.course.start.takes).await;
            outcome(self.course.start, "start")
        })
    }

    fn wait(&self) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(async {
            let began = *self.began.lock().get_or_insert_with(Instant::now);
            match self.course.run {
                Some(run) => tokio::time::sleep_until(began + run).await,
                None => std::future::pending().await,
            }
            exit(self.course.exit)
        })
    }

    fn shutdown(&self) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(async {
            tokio::time::sleep(self.course.stop).await;
            Ok(())
        })
    }

    fn terminate(&self) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn remove(&self) -> BoxFuture<'_, Result<(), TaskError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn container_status(&self) -> BoxFuture<'_, Option<ContainerStatus>> {
        let status = ContainerStatus {
            container_id: container_id(&self.task_id),
            ..Default::default()
        };
        Box::pin(std::future::ready(Some(status)))
    }
}
