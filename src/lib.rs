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

/// The memory allocator. Writers, the raft thread and the apply thread free each other's memory,
/// which causes lock contention in the system allocator. RocksDB allocates through jemalloc too.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The jemalloc options. Two arenas suffice because few threads allocate concurrently. Freed pages
/// return to the system within 200 ms, which keeps a manager small when it is idle or flooded. That
/// needs the background thread: without it, only further allocations return pages.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")]
// SAFETY: a C string literal has at least one byte, and lives as long as the program.
static ALLOCATOR_OPTIONS: Option<&'static std::ffi::c_char> = Some(unsafe {
    &*c"narenas:2,background_thread:true,dirty_decay_ms:200,muzzy_decay_ms:0,lg_tcache_max:14"
        .as_ptr()
});
