//! The agent, which runs on every node and executes the tasks assigned to it.
//!
//! ```text
//! manager ── Session ──────▶ view ──▶ node (role, certificates), remotes, executor
//!         ── Assignments ──▶ worker ──▶ task database ──▶ driver ──▶ controller
//!         ◀─ UpdateTaskStatus ── reporter ◀── task database ◀──┘
//! ```
//!
//! It speaks the same protocol as a Docker Engine's agent. Assignments are synced to disk before
//! they are acted on. Statuses are stored first, then sent repeatedly until they are acknowledged.
//! Tasks survive restarts and upgrades of the agent, and their data is encrypted at rest.
//!
//! - [`run`]: startup, shutdown and the reconnect loop.
//! - `session`: registration, heartbeats and streams of one session.
//! - [`connect`], [`remotes`]: manager selection.
//! - [`worker`], [`db`]: applying and persisting assignments.
//! - [`task`]: the per-task state machine, and the driver that performs its steps.
//! - [`reporter`], `logs`: delivery of task statuses and logs.
//! - `view`: this node and the cluster as the managers report them.
//! - [`key`], `host`: the key that encrypts the tasks' data, and host information.
//! - `sim_worker`: the replacement for `worker` on simulated nodes.
//! - [`exec`]: the `process`, `none` and `sim` executors, which create a controller for each task.

pub(crate) mod connect;
pub(crate) mod db;
pub mod exec;
pub(crate) mod host;
pub mod key;
mod logs;
mod machine;
pub mod remotes;
mod reporter;
pub(crate) mod run;
mod session;
mod sim_worker;
pub(crate) mod task;
#[cfg(test)]
pub(crate) mod testutil;
pub(crate) mod view;
pub(crate) mod worker;

pub use key::WorkerKey;
pub(crate) use run::{Agent, AgentConfig, AgentError, AgentHandle, SimAgentConfig};
