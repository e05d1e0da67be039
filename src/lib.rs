//! A durable, highly available Swarm cluster manager.
//!
//! The rooms, each depending only on rooms above it:
//!
//! - [`api`] – generated wire types; IDs, names, times that several rooms share
//! - [`storage`] – everything that touches the disk, and the typed tables
//! - [`identity`] – CA, certificates, join tokens, TLS, key file, caller authorization
//! - [`raft`] – consensus
//! - [`services`] – what runs on top of the store
//! - [`agent`] – the worker side of a node
//! - [`manager`] – builds one manager and runs it
//! - [`docker_api`] – the swarm part of the Docker Engine API
//! - [`node`] – one node, supervising its agent and its manager
//! - [`cli`] – what the command-line tools share: the control socket, tables, JSON, units

pub mod agent;
pub mod api;
pub mod cli;
pub mod docker_api;
pub mod identity;
pub mod manager;
pub mod node;
pub mod raft;
pub mod services;
pub mod storage;

/// Writers, the raft thread and the applier free what another of them allocated, which the C library's
/// allocator answers with waits for its locks. RocksDB's memory comes from here as well.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// How the allocator is set up: two arenas are enough for the few threads that allocate at a time, and
/// what was freed goes back to the system within a second, so that an idle manager stays small.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: Option<&'static std::ffi::c_char> =
    Some(unsafe { &*c"narenas:2,dirty_decay_ms:1000,muzzy_decay_ms:0,lg_tcache_max:14".as_ptr() });
