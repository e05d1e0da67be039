//! The `none` executor, for nodes that run no tasks, such as dedicated managers.
//!
//! The node lists the plugin `none` of type `Executor`, which tells the scheduler to avoid it.

use std::sync::Arc;

use super::{Controller, Executor, ExecutorError, TaskError};
use crate::agent::host;
use crate::api::types::{NodeDescription, Resources, Task};

/// An executor that rejects every task.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoneExecutor;

#[tonic::async_trait]
impl Executor for NoneExecutor {
    async fn describe(&self) -> Result<NodeDescription, ExecutorError> {
        Ok(NodeDescription {
            resources: Some(Resources::default()),
            engine: Some(host::engine(&[("Executor", "none")])),
            ..host::name_and_platform()
        })
    }

    async fn controller(&self, _task: Arc<Task>) -> Result<Arc<dyn Controller>, TaskError> {
        Err(TaskError::fatal(
            "this node runs no tasks (--executor none or --pair-engine)",
        ))
    }
}
