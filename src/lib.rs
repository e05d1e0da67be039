//! A durable, highly available Swarm cluster manager.
//!
//! Each module depends only on those listed before it:
//!
//! - `runtime` – the blocking pool, deadlines and backoff
//! - [`spawn`] – child processes that inherit nothing
//! - [`api`] – generated wire types and shared helpers for IDs, names and time
//! - [`storage`] – the raft log, the object store, snapshots and backups
//! - [`identity`] – CA, certificates, join tokens, TLS, key file, caller authorization
//! - [`raft`] – consensus
//! - [`services`] – gRPC services and control loops
//! - [`agent`] – the worker side of a node
//! - [`manager`] – manager startup and wiring
//! - [`docker_api`] – the swarm part of the Docker Engine API
//! - [`node`] – one node, supervising its agent and its manager
//! - [`cli`] – helpers for the command-line tools: the control socket, tables, JSON, units

#![warn(unreachable_pub)]

pub mod agent;
pub mod api;
pub mod cli;
pub mod docker_api;
pub mod identity;
pub mod manager;
pub mod node;
pub mod raft;
mod runtime;
pub mod services;
pub mod spawn;
pub mod storage;
#[cfg(test)]
mod testutil;
