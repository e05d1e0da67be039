//! A real Docker Engine as worker, and as the reference for behaviour.

#[path = "../harness/mod.rs"]
mod harness;

mod attachments;
mod compare;
mod docker_cli;
mod failover;
mod import;
mod lifecycle;
mod logs;
mod modes;
mod overlay;
mod pair;
mod roles;
mod rollouts;
mod rotation;
mod updates;
mod worker;
