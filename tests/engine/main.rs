//! Tests with real Docker Engines: as members of a `swarmd` cluster, and as the reference whose
//! behaviour `swarmd` must match.

#![allow(clippy::unwrap_used)]

#[path = "../harness/mod.rs"]
mod harness;

mod access;
mod archives;
mod attachments;
mod bench;
mod clones;
mod cluster_volumes;
mod compare;
mod confinement;
mod dev;
mod disks;
mod docker_cli;
mod downtime;
mod everyday;
mod failover;
mod history;
mod host_failure;
mod hosts;
mod import;
mod isolation;
mod lifecycle;
mod logs;
mod lost_server;
mod migration;
mod modes;
mod moves;
mod overlay;
mod pair;
mod pair_lifecycle;
mod patch_day;
mod plans;
mod postgres;
mod redeploy;
mod releases;
mod restore;
mod restored_volumes;
mod roles;
mod rollouts;
mod rotation;
mod routine;
mod single_server;
mod stack_order;
mod stacks;
mod stalls;
mod tutorial;
mod updates;
mod variables;
mod volumes;
mod worker;
