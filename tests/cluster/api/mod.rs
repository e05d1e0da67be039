//! The APIs of a running manager.

pub mod access;
pub mod agent;
pub mod docker_api;
#[cfg(feature = "failpoints")]
pub mod monitoring;
pub mod networks;
pub mod orchestrate;
#[cfg(feature = "failpoints")]
pub mod streams;
