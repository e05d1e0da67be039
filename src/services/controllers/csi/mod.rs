//! Cluster volumes, which a CSI plugin provides and which follow their tasks from node to node.
//!
//! The leader calls the plugin's controller on its own host to create, attach, detach and delete
//! a volume. Each Engine mounts it by itself. A volume has a *publish status* for each node that has
//! it or needs it. Its state only moves forward, because a node's report carries no version:
//!
//! | State | Entered when | Written by |
//! |---|---|---|
//! | `PENDING_PUBLISH` | A task is assigned to the node | the scheduler |
//! | `PUBLISHED` | The volume is attached | `worker` |
//! | `PENDING_NODE_UNPUBLISH` | No task on the node holds it | `worker` |
//! | | A task is assigned to a node that may have a stale mount | the scheduler |
//! | `PENDING_UNPUBLISH` | The node has unmounted it | the dispatcher |
//! | | The node never got it, or is removed | `worker` |
//! | | An operator releases it | the Control API |
//! | no status | The volume is detached | `worker` |
//!
//! - `controller`, `client`: the interface of a plugin's controller, and its gRPC implementation.
//! - `service`: the leader service, which runs one `worker` for each volume.
//! - `transitions`, `calls`: a worker's decisions, without and with the plugin.

mod calls;
mod client;
pub(crate) mod controller;
pub(crate) mod service;
#[cfg(test)]
mod tests;
mod transitions;
mod worker;
