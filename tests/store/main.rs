//! Storage integration tests: crashes, full disks, key rotation and `swarm-db`.

#![allow(clippy::unwrap_used)]

mod backup;
#[allow(dead_code)]
#[path = "../../src/testutil/child.rs"]
mod child;
mod crash;
mod docker;
mod inspect;
mod integration;
mod member;
#[allow(dead_code)]
#[path = "../harness/mounts.rs"]
mod mounts;
mod rotation;
#[path = "../../src/testutil/scale.rs"]
mod scale;
mod tools;
mod verify;
