//! The `none` executor, for nodes that run no tasks, such as dedicated managers.
//!
//! It advertises itself as an executor plugin so that the scheduler avoids the node.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::{Controller, Executor, ExecutorError, TaskError};
use crate::agent::host;
use crate::api::types::{EngineDescription, NodeDescription, PluginDescription, Resources, Task};

/// An executor that rejects every task.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoneExecutor;

impl Executor for NoneExecutor {
    fn describe(&self) -> BoxFuture<'_, Result<NodeDescription, ExecutorError>> {
        let description = NodeDescription {
            resources: Some(Resources::default()),
            engine: Some(EngineDescription {
                engine_version: host::engine_version(),
                plugins: vec![PluginDescription {
                    r#type: "Executor".to_owned(),
                    name: "none".to_owned(),
                }],
                ..Default::default()
            }),
            ..host::name_and_platform()
        };
        Box::pin(std::future::ready(Ok(description)))
    }

    fn controller(
        &self,
        _task: Arc<Task>,
    ) -> BoxFuture<'_, Result<Arc<dyn Controller>, TaskError>> {
        let error = TaskError::fatal("this node runs no tasks (--executor none)");
        Box::pin(std::future::ready(Err(error)))
    }
}
