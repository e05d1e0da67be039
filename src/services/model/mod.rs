//! The rules over stored objects that controllers, RPCs and the monitor share.
//!
//! Nothing here runs a background task or uses the network, and nothing imports another part of
//! [`crate::services`]. `ARCHITECTURE.md` gives the order in which these modules import each other.

pub mod budget;
pub(crate) mod cluster;
pub mod cron;
pub mod csi;
pub(crate) mod downgrade;
pub(crate) mod drain;
pub(crate) mod engine_key;
pub(crate) mod engine_leader;
pub mod facts;
pub mod filters;
pub(crate) mod finder;
pub mod history;
pub(crate) mod masking;
pub(crate) mod moves;
pub(crate) mod node_limits;
pub(crate) mod progress;
pub mod registries;
pub(crate) mod release;
pub mod remedy;
pub(crate) mod restore;
pub mod rollout;
pub(crate) mod slot;
pub mod tasks;
pub(crate) mod variables;
pub mod volumes;
pub(crate) mod wait;
pub mod workload;
