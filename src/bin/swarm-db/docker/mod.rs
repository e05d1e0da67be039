//! Read-only access to the swarm directory of a Docker Engine, and its conversion to our format.
//!
//! ```text
//! docker-state.json               the Engine's addresses
//! state.json, certificates/       the same formats as ours
//! raft/wal-v3-encrypted/*.wal     etcd's write-ahead log
//! raft/snap-v3-encrypted/*.snap   etcd's snapshot files
//! ```
//!
//! [`Source`] validates the files, and [`convert()`] writes them to a state directory through the
//! code that a follower uses. Read-only commands convert into a [`TempConversion`] directory.

mod convert;
mod digest;
mod files;
mod snapshot;
mod source;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod testutil;
mod wal;

pub use convert::{Mode, Summary, TempConversion, convert};
pub use files::{Corruption, is_docker_directory};
pub use source::{OnCorruption, Source};
