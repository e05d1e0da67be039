//! Storage integration tests: crashes, full disks, key rotation and `swarm-db`.

mod backup;
mod crash;
mod docker;
mod full;
mod inspect;
mod member;
#[allow(dead_code)]
#[path = "../harness/mounts.rs"]
mod mounts;
mod rotation;
mod tools;
mod verify;
