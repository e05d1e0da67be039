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
use prost::encoding::bytes::encode as encode_bytes_field;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::db::{ColumnFamily, Db, View, meta};
use super::log::LogPosition;
use super::tables::rows;
use super::{Membership, Store, StoreError};
use crate::api::raftpb;
use crate::api::types::{ClusterSnapshot, Snapshot};
use decode::{FIELD_STORE, field_of};

pub use error::SnapshotError;
pub use incoming::{Incoming, Transfer};
pub(super) use incoming::{clear as clear_incoming, is_incoming};

/// Target chunk size. A larger object gets a chunk of its own.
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
    pub fn write(&self, mut sink: impl FnMut(Vec<u8>) -> bool) -> Result<bool, StoreError> {
        // Protobuf merges concatenated messages, so each chunk is a partial snapshot. The first has
        // the membership.
        let head = Snapshot {
            membership: Some(ClusterSnapshot {
                members: self.membership.members.clone(),
                removed: self.membership.removed.clone(),
            }),
            ..Snapshot::default()
        };
        if !sink(head.encode_to_vec()) {
            return Ok(false);
        }

        // The others have the objects, whose stored encoding is copied without decoding it.
        let view = &self.view;
        let mut objects = Vec::with_capacity(CHUNK_BYTES);
        for family in [ColumnFamily::Obj, ColumnFamily::Task] {
            let mut cursor = view.all_rows(family);
            while let Some((key, sealed)) = cursor.next_row()? {
                let table = rows::table_of(key).ok_or_else(|| {
                    StoreError::corrupt("row belongs to an unknown table".to_owned())
                })?;
                let payload = rows::open(view.db(), key, sealed)?.payload;

                // The protobuf field's tag takes at most 2 bytes.
                let bytes = 2 + encoded_len_varint(payload.len() as u64) + payload.len();
                if !objects.is_empty() && objects.len() + bytes > CHUNK_BYTES {
                    if !sink(wrap_chunk(&objects)) {
                        return Ok(false);
                    }
                    objects.clear();
                }
                encode_bytes_field(field_of(table), &payload, &mut objects);
            }
        }
        Ok(objects.is_empty() || sink(wrap_chunk(&objects)))
    }
}

/// Wraps encoded objects in a `Snapshot` message.
fn wrap_chunk(objects: &[u8]) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(objects.len() + 8);
    encode_key(FIELD_STORE, WireType::LengthDelimited, &mut chunk);
    encode_varint(objects.len() as u64, &mut chunk);
    chunk.extend_from_slice(objects);
    chunk
}
