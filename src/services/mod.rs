//! The gRPC services and control loops that run on top of the store.
//!
//! [`server`] authenticates requests and forwards them to the leader where necessary. Control loops
//! run only on the leader: [`leader`] starts them for each leadership term, and they rebuild their
//! state from the store.
//!
//! A Swarm service is deployed in stages, each of which watches the store for the output of the
//! previous one. [`rpc::control`] validates and stores the spec. Among the [`controllers`], the
//! orchestrator creates tasks, the allocator assigns addresses and the scheduler picks nodes. Then
//! [`rpc::dispatcher`] sends the tasks to agents and stores the statuses they report.

pub mod backups;
pub(crate) mod bootstrap;
pub mod controllers;
pub(crate) mod gossip;
pub(crate) mod keys;
pub mod leader;
pub(crate) mod members;
pub mod model;
pub mod monitor;
pub mod plugins;
pub mod rpc;
pub mod server;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(super) mod testutil;
