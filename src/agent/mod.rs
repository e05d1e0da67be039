//! The agent, which keeps a node's session with the managers.
//!
//! ```text
//! manager ── Session ──────▶ view ──▶ node (role, certificates), remotes
//!         ── Assignments ──▶ worker ──▶ executor
//!         ◀─ UpdateTaskStatus ── reporter ◀──┘
//! ```
//!
//! It speaks the same protocol as a Docker Engine's agent. In production, Engines run the tasks and
//! this agent runs none. Its executors are for development and load tests, and keep their tasks in
//! memory only.
//!
//! - [`run`]: startup, shutdown and the reconnect loop.
//! - `session`: registration, heartbeats and streams of one session.
//! - [`connect`], [`remotes`]: manager selection.
//! - `view`, `host`: this node as the managers report it, and host information.
//! - `worker`, `machine`: the assigned tasks, and the state machine of one task.
//! - [`exec`]: the executors, which perform the steps of a task.
//! - `reporter`, `logs`: delivery of task statuses and logs.

pub(crate) mod connect;
pub mod exec;
pub(crate) mod host;
mod logs;
mod machine;
pub mod remotes;
mod reporter;
pub(crate) mod run;
mod session;
#[cfg(test)]
mod testutil;
pub(crate) mod view;
mod worker;

pub(crate) use run::{Agent, AgentConfig, AgentError};
