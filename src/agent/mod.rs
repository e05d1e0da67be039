//! The worker: what every node runs to take work from the managers.
//!
//! ```text
//!  managers ──Session──▶ view ─────────────▶ node (roles, certificates)
//!     │                   └─▶ remotes, executor configuration
//!     ├──Assignments──▶ sequence ─▶ worker ─▶ task database (synced) ─▶ one driver per task
//!     │                                                                  │ machine: which step is due
//!     │                                                                  ▼ controller: does it
//!     └◀──UpdateTaskStatus── reporter ◀── task database ◀────────── status of the task
//! ```
//!
//! A manager cannot tell this agent from a Docker Engine's. What it adds: the tasks on a node outlive the
//! agent process, its restart and its upgrade; nothing readable of them is kept on the disk; and no
//! status is lost on the way, for it is stored before it is sent and sent until it is taken.
//!
//! - [`run`]: start, stop, leave; the loop that keeps a session
//! - [`session`](self): registration, heartbeats, streams, until the first error
//! - [`connect`], [`remotes`]: which manager, and how to get to it
//! - [`worker`], [`db`], [`dependencies`]: assignments and what is remembered of them
//! - [`task`]: the state machine of a task and its driver
//! - [`reporter`]: statuses on their way to the managers
//! - [`exec`]: what drivers implement
//! - [`exec::process`]: the driver that runs programs of the host; [`exec::none`]: the one that runs nothing; [`exec::sim`]: the one
//!   that only pretends to

pub mod backoff;
pub mod connect;
pub mod db;
pub mod dependencies;
pub mod exec;
pub mod key;
mod logs;
pub(crate) mod machine;
pub mod remotes;
pub mod reporter;
pub mod run;
mod session;
pub mod task;
#[cfg(test)]
pub(crate) mod testutil;
pub mod view;
pub mod worker;

pub use connect::{Broker, ConnectError, Connection, DialError, Dialer};
pub use dependencies::Dependencies;
pub use exec::{Controller, Executor, ExecutorError, TaskError};
pub use key::WorkerKey;
pub use remotes::{Remote, SharedRemotes};
pub use run::{Agent, AgentConfig, AgentError, AgentHandle, SimAgentConfig};
pub use view::{ClusterView, NodeChange};
pub use worker::Left;
