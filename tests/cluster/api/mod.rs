//! The APIs of a running manager.

pub mod access;
pub mod agent;
pub mod docker_api;
pub mod events;
pub mod memory;
pub mod monitoring;
pub mod networks;
pub mod orchestrate;
pub mod plans;
pub mod remedies;
pub mod streams;
