//! Metadata records stored alongside the raft log's entries.

use raft::eraftpb::HardState;
use serde::{Deserialize, Serialize};

use crate::api::time;
use crate::storage::codec::Record;

/// Keys of the records.
pub(crate) mod key {
    pub(crate) const HARD_STATE: &[u8] = b"hs";
    /// The position of the last compacted entry.
    pub(crate) const TRUNCATED: &[u8] = b"ts";
    pub(crate) const IDENTITY: &[u8] = b"id";
    pub(crate) const FORMAT: &[u8] = b"fmt";
    /// The log's random salt, as raw bytes. It is not secret.
    pub(crate) const SALT: &[u8] = b"salt";
    /// The recovery epoch, as a protobuf `Epoch`.
    pub(crate) const EPOCH: &[u8] = b"epoch";
    /// Prefix of markers, which are named strings stored with the log.
    pub(crate) const MARKER: &[u8] = b"mark/";
}

/// Marks a log that was restored from a backup and not started since. Its text names the backup.
pub(crate) const RESTORED_MARKER: &str = "restored";
/// Marks a log whose files still contain data sealed with a previous data key. It has no text.
pub(crate) const RESEALED_MARKER: &str = "resealed";

/// The current log format version.
pub(crate) const FORMAT_VERSION: u32 = 1;

/// An entry's index and term. (0, 0) precedes the first entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogPosition {
    pub index: u64,
    pub term: u64,
}

impl Record for LogPosition {
    const KIND: &'static str = "log position";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 32;
}

/// The persisted raft hard state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct HardStateRecord {
    pub term: u64,
    pub vote: u64,
    pub commit: u64,
}

impl HardStateRecord {
    pub(crate) fn of(state: &HardState) -> HardStateRecord {
        HardStateRecord {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
        }
    }

    /// Returns the hard state after the log is reset to a snapshot at `at`. The term never
    /// decreases, and the vote is kept unless the term changes.
    pub(crate) fn after_reset(self, at: LogPosition) -> HardStateRecord {
        HardStateRecord {
            term: self.term.max(at.term),
            vote: if at.term > self.term { 0 } else { self.vote },
            commit: at.index,
        }
    }
}

impl Record for HardStateRecord {
    const KIND: &'static str = "hard state";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 48;
}

/// The member and cluster that a log belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Non-zero, and never reused after the member is removed.
    pub raft_id: u64,
    pub node_id: String,
    pub cluster_id: String,
    /// The advertised `host:port`.
    pub address: String,
    /// Seconds since 1970.
    pub created_unix_s: u64,
}

impl Identity {
    /// Creates an identity with the current time.
    pub fn new(raft_id: u64, node_id: &str, cluster_id: &str, address: &str) -> Identity {
        Identity {
            raft_id,
            node_id: node_id.to_owned(),
            cluster_id: cluster_id.to_owned(),
            address: address.to_owned(),
            created_unix_s: u64::try_from(time::now().seconds).unwrap_or_default(),
        }
    }
}

impl Record for Identity {
    const KIND: &'static str = "identity";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 4096;
}

/// The log's format version and origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Format {
    pub version: u32,
    /// Version that created the log.
    pub created_by: String,
}

impl Record for Format {
    const KIND: &'static str = "log format";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 256;
}

/// A marker's text. The largest is a stored join response, which lists every member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Marker(pub String);

impl Record for Marker {
    const KIND: &'static str = "marker";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 64 << 10;
}
