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
mod versioned;
mod volume;

pub use json::ToJson;
pub(crate) use json::{Codec, Fields, Prefix, decode_body, read_body};
pub(crate) use json::{Input, Writer};
pub use network::NetworkResource;
pub(crate) use network::network_driver;
pub(crate) use node::NODE_STATE;
pub(crate) use node::{AVAILABILITY, MEMBERSHIP, REACHABILITY, ROLE};
pub use service::mode_name;
pub(crate) use service::{ServiceView, UPDATE_STATE, container_of, runtime_name};
pub(crate) use swarm::{Swarm, merge_cluster_spec};
pub(crate) use versioned::keep_inexpressible_fields;
pub(crate) use volume::{is_cluster_volume, new_volume_availability, new_volume_spec};
