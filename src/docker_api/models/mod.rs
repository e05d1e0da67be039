//! The JSON representation of SwarmKit's messages in the Docker Engine API.
//!
//! Most messages have one table of `"Key" => field` rows that drives both directions, so a listed
//! field cannot be accepted and then missing from responses. Responses are written straight from
//! the protobuf types. See [`json`] for the table syntax.

mod common;
mod container;
mod json;
mod network;
mod node;
mod service;
mod swarm;
mod task;
#[cfg(test)]
mod tests;

pub use json::{Codec, Fields, Input, Prefix, ToJson, Writer, decode_body, read_body};
pub use network::{NetworkResource, network_driver};
pub use node::{AVAILABILITY, MEMBERSHIP, NODE_STATE, REACHABILITY, ROLE};
pub use service::{ServiceView, UPDATE_STATE, container_of, mode_name, runtime_name};
pub use swarm::{Swarm, merge_cluster_spec};
