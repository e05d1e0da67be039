//! Everything that touches the disk, and the typed tables.
//!
//! The store is the replicated state machine of the raft group: ten tables of protobuf objects with
//! unique and secondary indexes, kept in RocksDB, changed only by committed log entries. Services read
//! consistent views, write transactions and subscribe to changes; they never see RocksDB.
//!
//! This room knows nothing of raft: it proposes through the [`Proposer`] trait and is told what was
//! committed through [`Store`]'s apply calls.

pub mod backup;
pub mod codec;
pub mod crypto;
pub mod db;
pub mod error;
pub mod files;
pub mod inspect;
pub mod log;
mod membership;
pub mod metrics;
pub mod quarantine;
pub mod recovery;
pub mod safety;
pub mod snapshot;
pub mod state_dir;
pub mod store;
pub mod tables;
#[cfg(test)]
mod tests;
#[doc(hidden)]
pub mod testutil;
pub mod watch;

pub use error::StoreError;
pub use membership::Membership;
pub use recovery::{EngineOptions, Engines, OpenError};
pub use store::apply::{CommittedEntry, Payload};
pub use store::batch::BATCH_CHANGES_MAX;
pub use store::proposal::{Position, Proposal, ProposeError, Proposer};
pub use store::{Batch, By, ReadTx, Store, StoreOptions, Tx};
pub use tables::object::{Action, AnyObject, StoreObject, Table};
pub use watch::events::{Change, EventBatch, Interest, RecvError, Subscription};
pub use watch::history::{ResumeError, Resumption};
