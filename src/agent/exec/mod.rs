//! The interface between the agent and a task runtime.
//!
//! An [`Executor`] describes the node and creates one [`Controller`] per task. The controller
//! performs individual steps (prepare, start, wait, ...), and [`super::machine`] chooses the
//! next step.
//!
//! Controller futures are cancelled by dropping them at any await point. Steps must be idempotent,
//! because they may be repeated after a cancellation or an agent restart.

pub(crate) mod dependencies;
pub mod none;
pub mod process;
pub mod sim;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::api::types::{
    ContainerStatus, EncryptionKey, LogStream, Node, NodeDescription, PortStatus, Task,
};

/// An error from a controller step.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TaskError {
    /// A transient failure. The step is retried with backoff.
    #[error("{0}")]
    Temporary(String),
    /// The process exited with a non-zero code. Death by signal `n` is reported as `128 + n`.
    #[error(
        "task: non-zero exit ({code}){}",
        cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default()
    )]
    Exit { code: i32, cause: Option<String> },
    /// The step was interrupted and will be retried.
    #[error("cancelled")]
    Cancelled,
    /// The task has already been prepared; counts as success.
    #[error("already prepared")]
    AlreadyPrepared,
    /// The task has already been started; counts as success.
    #[error("already started")]
    AlreadyStarted,
    #[error("task controller is closed")]
    Closed,
    /// A permanent failure. The text is reported in the task status.
    #[error("{0}")]
    Fatal(String),
}

impl TaskError {
    pub(crate) fn fatal(text: impl Into<String>) -> TaskError {
        TaskError::Fatal(text.into())
    }

    #[cfg(test)]
    pub(crate) fn temporary(text: impl Into<String>) -> TaskError {
        TaskError::Temporary(text.into())
    }
}

/// An error describing or configuring the node.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct ExecutorError(String);

/// A task runtime.
#[tonic::async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Describes the node. The agent adds the TLS info and may override the hostname.
    async fn describe(&self) -> Result<NodeDescription, ExecutorError>;

    /// Handles a change to the node object, other than to its status or metadata.
    async fn configure(&self, _node: Arc<Node>) -> Result<(), ExecutorError> {
        Ok(())
    }

    /// Installs new overlay network keys. The default ignores them.
    async fn set_network_keys(&self, _keys: Arc<Vec<EncryptionKey>>) -> Result<(), ExecutorError> {
        Ok(())
    }

    /// Creates the controller for a task. A non-temporary error rejects or fails the task.
    async fn controller(&self, task: Arc<Task>) -> Result<Arc<dyn Controller>, TaskError>;

    /// Returns a cursor at the start of a task's log, or `None` if the executor keeps no logs.
    fn log(&self, _task_id: &str) -> Option<Box<dyn LogCursor>> {
        None
    }

    /// Frees the resources of all tasks except the given ones. Called after each complete
    /// assignment set with the tasks that are assigned or being removed.
    async fn retain(&self, _task_ids: BTreeSet<String>) {}
}

/// The lifecycle operations of one task.
#[tonic::async_trait]
pub trait Controller: Send + Sync + 'static {
    /// Replaces the task object for subsequent steps.
    async fn update(&self, task: Arc<Task>) -> Result<(), TaskError>;

    /// Creates what the task needs to start, such as its files.
    async fn prepare(&self) -> Result<(), TaskError>;

    /// Starts the task and waits until it is running and, if it has a health check, healthy.
    async fn start(&self) -> Result<(), TaskError>;

    /// Waits for the task to exit. Returns `Ok` for exit code 0.
    async fn wait(&self) -> Result<(), TaskError>;

    /// Stops the task gracefully, kills it after its grace period, and waits for it to exit.
    async fn shutdown(&self) -> Result<(), TaskError>;

    /// Kills the task and waits for it to exit.
    async fn terminate(&self) -> Result<(), TaskError>;

    /// Stops the task if necessary and frees its resources.
    async fn remove(&self) -> Result<(), TaskError>;

    /// Releases the controller without stopping the task. Later calls fail with
    /// [`TaskError::Closed`].
    async fn close(&self);

    /// Returns the runtime status, once the task has been started.
    async fn container_status(&self) -> Option<ContainerStatus> {
        None
    }

    /// Returns the ports bound on the host.
    async fn port_status(&self) -> Option<PortStatus> {
        None
    }

    /// Returns a non-fatal warning for the task status, such as an unenforced limit.
    fn warning(&self) -> Option<String> {
        None
    }
}

/// One line of a task's output, or part of a long one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// Nanoseconds since the Unix epoch, strictly increasing within a log.
    pub time_ns: i64,
    pub stream: LogStream,
    /// Whether the line continues in the next entry of the same stream.
    pub partial: bool,
    /// The text without its line terminator.
    pub text: Vec<u8>,
}

/// A read position in a log that may still be growing.
pub trait LogCursor: Send {
    /// Returns a bounded batch of the next entries, empty at the current end. Does blocking I/O.
    fn read(&mut self) -> std::io::Result<Vec<LogEntry>>;
}
