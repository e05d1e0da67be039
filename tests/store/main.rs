//! The engines on disk: killed processes, and looking at what they leave.

mod backup;
mod crash;
mod full;
mod inspect;
mod member;
#[path = "../harness/mounts.rs"]
mod mounts;
mod recover;
mod rotation;
mod tools;
mod verify;
