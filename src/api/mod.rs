//! Wire types for every gRPC message and service, and the pure functions that interpret them.
//!
//! The build script generates [`types`] (SwarmKit's API), [`admin`] (our extensions), [`csi`]
//! and [`raftpb`], [`walpb`] and [`snappb`] (etcd's raft formats) from `proto/`. The hand-written
//! modules hold rules that managers, agents and tools must agree on:
//!
//! * [`roles`]: per-method authorization, leader forwarding and limits.
//! * [`ids`], [`naming`], [`time`]: object IDs, names and timestamps.
//! * [`constraint`], [`generic`], [`image_ref`], [`template`]: placement constraints, generic
//!   resources, image references and templates.
//! * [`task`]: the states of tasks and nodes, and the modes of services.
//! * [`versions`]: the marks of old secrets and configs.
//! * [`change`], [`release`]: the kinds of service updates, and the commands that precede them.
//! * [`network`], [`pair`]: network objects, and the link between `swarmd` and its host's Engine.
//! * [`findings`]: the severities of doctor's findings.
//! * [`labels`]: the table of `swarmmanager.*` labels.
//! * [`validate`], [`defaults`]: field validation and default values.
//!
//! Field numbers, types and presence match SwarmKit exactly; the `wire` tests check them against
//! `proto/swarmkit-wire.json`. Encoding is deterministic because map fields are ordered.
//! Unknown enum values survive decoding; unknown fields do not, but [`unknown`] finds them.
//!
//! Only `list`, the client of the paged List RPCs, performs I/O.

pub mod change;
pub mod constraint;
pub mod defaults;
pub mod findings;
pub mod generic;
pub mod ids;
pub mod image_ref;
pub mod labels;
pub mod list;
pub mod naming;
pub mod network;
pub mod pair;
pub(crate) mod presence;
pub mod release;
pub mod roles;
pub(crate) mod shared;
pub mod stack;
pub mod task;
pub mod template;
pub mod time;
pub mod unknown;
pub(crate) mod validate;
pub mod versions;
pub mod warnings;

/// The minor version to which this one can be downgraded in place.
pub const PREVIOUS_VERSION: &str = "0.10";

/// Maximum length of the cluster's revocation list. A full list takes about 400 kB.
pub const LISTED_REVOCATIONS_MAX: usize = 10_000;

/// Package `docker.swarmkit.v1`: objects, specs and services of the swarm API.
///
/// Sub-messages are `Option`s. For those that are non-nullable in SwarmKit, `None` is equivalent to
/// an empty message. Objects and specs have a getter for each, which returns an empty message for
/// `None`: `service.spec().annotations().name`.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::nursery)]
pub mod types {
    use std::sync::LazyLock;

    pub use super::shared::Shared;

    tonic::include_proto!("docker.swarmkit.v1");
    include!(concat!(env!("OUT_DIR"), "/getters.rs"));
}

/// Package `raftpb`: raft messages and log entries.
///
/// In proto2, `None` and an explicit zero read the same but encode differently. SwarmKit writes
/// every scalar field, so set them all (`Some(0)`) to produce identical bytes. Absent byte strings
/// and sub-messages are omitted.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::nursery)]
pub mod raftpb {
    tonic::include_proto!("raftpb");
}

/// Package `walpb`: framing of the write-ahead log in a Docker Engine's swarm directory.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::nursery)]
pub mod walpb {
    tonic::include_proto!("walpb");
}

/// Package `snappb`: framing of the snapshot files in a Docker Engine's swarm directory.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::nursery)]
pub mod snappb {
    tonic::include_proto!("snappb");
}

/// Package `swarmmanager.v1`: our own services, unknown to other implementations.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::nursery)]
pub mod admin {
    tonic::include_proto!("swarmmanager.v1");
}

/// Package `csi.v1`: the controller of a storage plugin.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::nursery)]
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// Descriptors of all packages above and of the well-known types they import: an encoded
/// `google.protobuf.FileDescriptorSet` without source positions.
pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("descriptors");
