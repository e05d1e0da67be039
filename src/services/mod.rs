//! The gRPC services and control loops that run on top of the store.
//!
//! [`server`] authenticates requests and forwards them to the leader where necessary. Control loops
//! run only on the leader: [`leader`] starts them for each leadership term, and they rebuild their
//! state from the store.
//!
//! A Swarm service is deployed in stages, each of which watches the store for the output of the
//! previous one. [`control`] validates and stores the spec, the [`orchestrator`] creates tasks, the
//! [`allocator`] assigns addresses, the [`scheduler`] picks nodes, and the [`dispatcher`] sends the
//! tasks to agents and stores the statuses they report.

pub mod admin;
pub mod allocator;
pub(crate) mod bootstrap;
pub mod ca;
pub mod control;
pub(crate) mod csi;
mod diagnosis;
pub(crate) mod dispatcher;
pub(crate) mod engine_key;
pub mod explain;
pub mod filters;
pub(crate) mod gossip;
pub mod history;
pub(crate) mod keys;
pub mod leader;
pub mod logbroker;
mod masking;
pub(crate) mod members;
pub(crate) mod migration;
pub mod monitor;
mod node_limits;
pub mod orchestrator;
pub mod plugins;
mod progress;
pub mod records;
pub mod registries;
pub mod remedy;
pub mod scheduler;
mod secret_driver;
pub mod server;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(super) mod testutil;
pub mod volumes;
pub(crate) mod watch;
