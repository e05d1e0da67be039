//! Streaming raft snapshots.
//!
//! The format is SwarmKit's `Snapshot` message, sent as chunks that are each a valid message.
//! Protobuf merges concatenated messages, so neither side needs more than one chunk in memory.

mod decode;
mod error;
mod incoming;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use prost::Message as _;
use prost::encoding::{WireType, bytes, encode_key, encode_varint};

use super::db::{ColumnFamily, Db, View, meta};
use super::log::LogPosition;
use super::tables::{Table, rows};
use super::{Membership, Store, StoreError};
use crate::api::raftpb;
use crate::api::types::{ClusterSnapshot, Snapshot};
use decode::{FIELD_STORE, field_of};

pub use error::SnapshotError;
pub use incoming::{Incoming, Transfer};
pub(super) use incoming::{clear as clear_incoming, is_incoming};

/// A chunk ends once it has this size. It may overshoot by one object of up to 1.5 MiB.
const CHUNK_BYTES: usize = 256 * 1024;

/// A consistent snapshot to send or export.
pub struct OutgoingSnapshot {
    view: View,
    position: LogPosition,
    membership: Membership,
}

impl OutgoingSnapshot {
    /// Takes a snapshot of a store's current state.
    pub(crate) fn from_store(store: &Store) -> Result<OutgoingSnapshot, StoreError> {
        OutgoingSnapshot::from_database(&store.db())
    }

    /// Takes a snapshot of a database, which may be opened read-only.
    pub(crate) fn from_database(db: &Arc<Db>) -> Result<OutgoingSnapshot, StoreError> {
        let view = db.view();
        Ok(OutgoingSnapshot {
            position: view.record(meta::APPLIED)?.unwrap_or_default(),
            membership: rows::read_membership(&view)?,
            view,
        })
    }

    pub fn metadata(&self) -> raftpb::SnapshotMetadata {
        raftpb::SnapshotMetadata {
            conf_state: Some(self.membership.conf_state.clone()),
            index: Some(self.position.index),
            term: Some(self.position.term),
        }
    }

    /// Passes each chunk to `sink`. Stops and returns false as soon as `sink` returns false. Blocks
    /// on disk I/O.
    pub fn write(&self, sink: impl FnMut(Vec<u8>) -> bool) -> Result<bool, StoreError> {
        self.write_chunks_of(CHUNK_BYTES, sink)
    }

    /// Like [`Self::write`], with chunks that end once they have `chunk_bytes`.
    pub(crate) fn write_chunks_of(
        &self,
        chunk_bytes: usize,
        mut sink: impl FnMut(Vec<u8>) -> bool,
    ) -> Result<bool, StoreError> {
        // Protobuf merges concatenated messages, so each chunk is a partial snapshot. The first
        // begins with the membership.
        let head = Snapshot {
            membership: Some(ClusterSnapshot {
                members: self.membership.members.clone(),
                removed: self.membership.removed.clone(),
            }),
            ..Snapshot::default()
        };
        let mut chunk = head.encode_to_vec();

        // The stored encoding of the objects is copied without decoding it.
        let view = &self.view;
        for family in [ColumnFamily::Obj, ColumnFamily::Task] {
            let mut cursor = view.all_rows(family);
            while let Some((key, sealed)) = cursor.next_row()? {
                let table = rows::table_of(key).ok_or_else(|| {
                    StoreError::corrupt("row belongs to an unknown table".to_owned())
                })?;
                let payload = rows::open(view.db(), key, sealed)?.payload;

                if chunk.len() >= chunk_bytes {
                    // Leave room for the overshoot, because a buffer that grows is copied.
                    let next = Vec::with_capacity(2 * chunk_bytes);
                    if !sink(std::mem::replace(&mut chunk, next)) {
                        return Ok(false);
                    }
                }
                append_object(table, &payload, &mut chunk);
            }
        }
        Ok(sink(chunk))
    }
}

/// Appends a `Snapshot` message that has only this encoded object.
fn append_object(table: Table, payload: &Vec<u8>, chunk: &mut Vec<u8>) {
    encode_key(FIELD_STORE, WireType::LengthDelimited, chunk);
    encode_varint(bytes::encoded_len(field_of(table), payload) as u64, chunk);
    bytes::encode(field_of(table), payload, chunk);
}
