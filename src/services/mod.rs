//! What runs on top of the store. Leader-gated services live for one leadership term.

pub mod admin;
pub mod allocator;
pub mod bootstrap;
pub mod ca;
pub mod control;
pub mod dispatcher;
pub mod explain;
pub mod gossip;
pub mod keys;
pub mod leader;
pub mod logbroker;
pub mod members;
pub mod orchestrator;
pub mod records;
pub mod scheduler;
pub mod secret_driver;
pub mod server;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(super) mod testutil;
pub mod watch;
