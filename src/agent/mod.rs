//! The agent, which runs on every node and executes the tasks assigned to it.
//!
//! ```text
//! manager ── Session ──────▶ view ──▶ node (role, certificates), remotes, executor
//!         ── Assignments ──▶ worker ──▶ task database ──▶ driver ──▶ controller
//!         ◀─ UpdateTaskStatus ── reporter ◀── task database ◀──┘
//! ```
//!
//! It speaks the same protocol as a Docker Engine's agent. Assignments are synced to disk before
//! they are acted on, and statuses are stored before they are sent and resent until acknowledged.
//! Tasks survive restarts and upgrades of the agent, and their data is encrypted at rest.
//!
//! - [`run`]: startup, shutdown and the reconnect loop.
//! - `session`: registration, heartbeats and streams of one session.
//! - [`connect`], [`remotes`]: manager selection.
//! - [`worker`], [`db`]: applying and persisting assignments.
//! - [`task`]: the per-task state machine and its driver.
//! - [`reporter`]: delivery of task statuses.
//! - [`exec`]: the executor interface and the `process`, `none` and `sim` executors.

pub mod backoff;
pub mod connect;
pub mod db;
pub mod exec;
pub mod key;
mod logs;
pub(crate) mod machine;
pub mod remotes;
pub mod reporter;
pub mod run;
mod session;
mod sim_worker;
pub mod task;
#[cfg(test)]
pub(crate) mod testutil;
pub mod view;
pub mod worker;

pub use connect::{Broker, ConnectError, Connection, DialError, Dialer};
pub use exec::dependencies::Dependencies;
pub use exec::{Controller, Executor, ExecutorError, TaskError};
pub use key::WorkerKey;
pub use remotes::{Remote, SharedRemotes};
pub use run::{Agent, AgentConfig, AgentError, AgentHandle, SimAgentConfig};
pub use view::{ClusterView, NodeChange};
pub use worker::LeaveOutcome;
