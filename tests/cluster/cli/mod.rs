//! `swarmctl`, and `swarmd` as a process.

pub mod explain;
pub mod history;
pub mod output;
pub mod process;
pub mod registries;
pub mod service_modes;
pub mod services;
pub mod systemd;
pub mod tech_stack;
pub mod terminal;
pub mod volumes;
