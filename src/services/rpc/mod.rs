//! The gRPC services, apart from raft's.

pub mod admin;
pub mod ca;
pub mod control;
pub(crate) mod dispatcher;
pub mod explain;
pub mod logbroker;
pub(crate) mod migration;
mod secret_driver;
pub(crate) mod watch;
