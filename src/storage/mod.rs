//! Durable, encrypted storage: the object store and the raft log.
//!
//! The [`Store`] is the raft state machine: ten tables of protobuf objects with secondary indexes,
//! kept in RocksDB and changed only by committed log entries. Services use [`Store::view`] for
//! snapshot reads, [`Store::update`] for serializable transactions and [`Store::watch`] for events.
//! The store does not depend on raft. It submits transactions to a [`Proposer`] and receives
//! committed entries through [`Store::apply`].
//!
//! # Durability
//!
//! The raft log is synced before a write is acknowledged. RocksDB's WAL is not, so after a power
//! loss the database may have to replay the raft log. That log is therefore compacted only up
//! to an index that has been flushed to the database's table files. At startup, [`open`] checks
//! the two against each other and refuses to open if an acknowledged entry may be missing.
//!
//! # Layers
//!
//! The main modules, from the bottom up:
//!
//! * [`dir`], [`codec`], [`crypto`]: the state directory, local record encoding and encryption.
//! * [`db`], [`log`]: wrappers for RocksDB and raft-engine.
//! * [`tables`]: object schemas and the row and index formats.
//! * [`records`]: the tables of the state for which SwarmKit has no kind of object.
//! * [`watch`], [`store`]: events, transactions and the apply path.
//! * [`derived`], [`journal`]: summaries of whole tables, which are kept in memory.
//! * [`external`]: paths outside the state directory, which may hang.
//! * [`open`], [`salvage`], [`snapshot`], [`dek_rotation`], [`backup`], [`inspect`]: operations on
//!   all data.
//!
//! See `docs/design/storage.md` for the design and its rationale.

pub mod backup;
pub(crate) mod codec;
pub mod crypto;
pub mod db;
pub mod dek_rotation;
mod derived;
pub mod dir;
pub(crate) mod error;
pub mod external;
pub(crate) mod failure;
pub mod inspect;
mod journal;
pub mod log;
mod membership;
pub(crate) mod metrics;
pub(crate) mod open;
pub mod records;
pub(crate) mod salvage;
pub mod snapshot;
pub mod store;
pub(crate) mod tables;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) mod testutil;
pub(crate) mod watch;

pub(crate) use derived::{Derived, Keyed, Lookup};
pub(crate) use error::ProposeError;
pub use error::StoreError;
pub(crate) use journal::Subject;
pub use membership::Membership;
pub use open::{OpenError, RaftStoreOptions, RaftStores};
pub use records::{Query, Record, RecordTable, Stored};
pub use store::apply::{CommittedEntry, Payload};
pub use store::batch::BATCH_CHANGES_MAX;
pub(crate) use store::catch_up::CatchUp;
pub(crate) use store::history::{ResumeError, ResumedWatch};
pub(crate) use store::proposal::{Position, Proposal, Proposer};
pub(crate) use store::{Batch, Guarded, Source};
pub use store::{ReadTx, Store, Tx};
pub(crate) use tables::intern::{LARGE_OBJECT_BYTES, intern_task};
pub use tables::{Action, AnyObject, By, StoreObject, Table};
pub use watch::{Change, EventBatch, Gap, Interest, RecvError, Subscription};
