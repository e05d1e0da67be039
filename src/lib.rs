//! A durable, highly available Swarm cluster manager.
//!
//! A manager keeps its raft log in raft-engine and the cluster's objects in RocksDB. The programs
//! `swarmd`, `swarmctl` and `swarm-db` are built on this library.
//!
//! # The API
//!
//! | To | Use |
//! |---|---|
//! | Read, change and watch objects | [`storage::Store`], with [`storage::Tx`], [`storage::By`] and [`storage::Interest`] |
//! | Open a database without a cluster | [`storage::db::Db`], with a [`storage::crypto::seal::DekRing`] |
//! | Run a manager or a worker | [`node::Node`] and [`node::NodeConfig`] |
//! | Call a running manager | The messages and gRPC clients in [`api::types`] and [`api::admin`] |
//!
//! All other items are public only because the programs, tests and benchmarks are separate crates.
//! They can change in any version. The library sets neither an allocator nor a logger.
//!
//! # Use a store
//!
//! A store without a raft member applies each transaction directly, and [`storage::Store::sync`]
//! makes it durable. A manager's store has the same methods, but commits through raft.
//!
//! ```
//! use std::sync::Arc;
//!
//! use swarm_manager::api::ids::new_id;
//! use swarm_manager::api::types::{Config, ConfigSpec};
//! use swarm_manager::storage::crypto::seal::{Dek, DekRing};
//! use swarm_manager::storage::db::{Db, DbOptions};
//! use swarm_manager::storage::{Action, By, Interest, Store, StoreError, Table, Tx};
//!
//! /// Returns the config with this name, and creates it if it is absent. Transactions are
//! /// serializable, so no other writer can come between the two steps.
//! fn ensure_config(tx: &mut Tx, name: &str) -> Result<Arc<Config>, StoreError> {
//!     if let Some(existing) = tx.find::<Config>(By::Name(name.into()))?.pop() {
//!         return Ok(existing);
//!     }
//!     let mut spec = ConfigSpec::default();
//!     spec.annotations.get_or_insert_default().name = name.into();
//!     spec.data = b"listen 80".to_vec();
//!     tx.create(Config { id: new_id(), spec: Some(spec), ..Config::default() })
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     // Rows are encrypted. `Db::open` needs the same key later.
//!     let dir = tempfile::tempdir()?;
//!     let keys = DekRing::single(Dek::generate()?);
//!     let db = Db::create(&dir.path().join("db"), &keys, &DbOptions::default())?;
//!     let store = Store::open(Arc::new(db))?;
//!     let mut events = store.watch(&[Interest::Table(Table::Config)]);
//!
//!     let first = store.update(|tx| ensure_config(tx, "web.conf")).await?;
//!     let second = store.update(|tx| ensure_config(tx, "web.conf")).await?;
//!     assert_eq!(first.id, second.id);
//!
//!     // A view is a snapshot. This selector reads the index of names.
//!     let found = store.view(|view| view.find::<Config>(By::NamePrefix("web".into())))?;
//!     assert_eq!(found, [first]);
//!
//!     // The second transaction changed nothing, so there is only one event.
//!     let batch = events.recv().await?;
//!     assert_eq!(batch.changes[0].action, Action::Create);
//!     assert!(events.try_recv()?.is_none());
//!     Ok(())
//! }
//! ```
//!
//! # Start a manager
//!
//! A node with an empty directory and no address to join creates a cluster. It elects itself, and
//! then stores the cluster object and its own node. A later start finds them there.
//!
//! ```
//! use anyhow::Context as _;
//! use swarm_manager::api::types::Cluster;
//! use swarm_manager::node::{Node, NodeConfig};
//! use swarm_manager::storage::By;
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     let dir = tempfile::tempdir()?;
//!     let state_dir = dir.path().join("state");
//!     let control_socket = dir.path().join("control.sock");
//!     let config = NodeConfig::new(state_dir, control_socket, "127.0.0.1:0".parse()?);
//!     let node = Node::start(config).await?;
//!     node.ready().await?;
//!
//!     let manager = node.manager().context("the node is a worker")?;
//!     let clusters = manager.store().view(|view| view.find::<Cluster>(By::All))?;
//!     assert_eq!(clusters[0].spec().annotations().name, "default");
//!
//!     drop(manager);
//!     node.stop().await?;
//!     Ok(())
//! }
//! ```
//!
//! # Modules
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
//! - [`plan`] – the child process that tries an action on a copy of the cluster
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
pub mod plan;
pub mod raft;
mod runtime;
pub mod services;
pub mod spawn;
pub mod storage;
#[cfg(test)]
mod testutil;
