//! The field numbers of `Snapshot` messages, and a streaming decoder for them.
//!
//! A snapshot arrives in chunks. Each of ours is a complete message, but SwarmKit splits at
//! arbitrary offsets, even inside a varint. The decoder buffers only undecoded input, so at most
//! one object and one chunk are in memory.

use prost::Message as _;
use prost::bytes::{Buf as _, Bytes, BytesMut};
use prost::encoding::{WireType, decode_key, decode_varint};

use super::error::{SnapshotError, corrupt};
use crate::api::types::ClusterSnapshot;
use crate::storage::tables::Table;

/// Maximum accepted size of a chunk or an object. Valid objects fit in a raft entry (1.5 MiB).
pub(crate) const CHUNK_BYTES_MAX: usize = 4 * 1024 * 1024;
// Field numbers of `Snapshot`.
const FIELD_VERSION: u32 = 1;
const FIELD_MEMBERSHIP: u32 = 2;
pub(crate) const FIELD_STORE: u32 = 3;
/// Maximum size of a field's key and length: two varints.
const HEADER_BYTES_MAX: usize = 20;

/// Returns the `StoreSnapshot` field number for a table's objects.
pub(crate) fn field_of(table: Table) -> u32 {
    match table {
        Table::Node => 1,
        Table::Service => 2,
        Table::Network => 3,
        Table::Task => 4,
        Table::Cluster => 5,
        Table::Secret => 6,
        Table::Resource => 7,
        Table::Extension => 8,
        Table::Config => 9,
        Table::Volume => 10,
    }
}

/// The decoder state between chunks.
#[derive(Default)]
pub(super) struct Decoder {
    /// Input that has not been decoded yet.
    buffer: BytesMut,
    /// Bytes remaining in the nested `StoreSnapshot` message, or 0 at the top level.
    store_remaining: u64,
    membership: ClusterSnapshot,
}

/// The start of a protobuf field: its key (number and wire type) and the varint that follows.
struct Header {
    field: u32,
    wire_type: WireType,
    /// The payload length, or the value of a varint field.
    value: u64,
    encoded_len: usize,
}

impl Decoder {
    /// Consumes a chunk and returns the objects that it completes.
    pub(crate) fn push(&mut self, chunk: Bytes) -> Result<Vec<(Table, Bytes)>, SnapshotError> {
        // This copies nothing if the previous chunk ended between objects, and `chunk` is unshared.
        self.buffer.unsplit(chunk.into());

        let mut objects = Vec::new();
        while let Some(header) = parse_header(&self.buffer)? {
            if self.store_remaining > 0 {
                let Some(object) = self.take_object(&header)? else {
                    break;
                };
                objects.push(object);
            } else if !self.consume_top_level_field(&header)? {
                break;
            }
        }
        Ok(objects)
    }

    /// Checks that the input is complete and returns the membership.
    pub(crate) fn finish(self) -> Result<ClusterSnapshot, SnapshotError> {
        if self.buffer.is_empty() && self.store_remaining == 0 {
            Ok(self.membership)
        } else {
            Err(corrupt("truncated object"))
        }
    }

    /// Consumes a top-level field. Returns false if more input is needed.
    fn consume_top_level_field(&mut self, header: &Header) -> Result<bool, SnapshotError> {
        match (header.field, header.wire_type) {
            (FIELD_MEMBERSHIP, WireType::LengthDelimited) => {
                let Some(payload) = self.take_payload(header)? else {
                    return Ok(false);
                };
                self.membership.merge(payload).map_err(corrupt)?;
            }
            (FIELD_STORE, WireType::LengthDelimited) => {
                self.buffer.advance(header.encoded_len);
                self.store_remaining = header.value;
            }
            (FIELD_VERSION, WireType::Varint) if header.value == 0 => {
                self.buffer.advance(header.encoded_len);
            }
            (FIELD_VERSION, WireType::Varint) => {
                return Err(corrupt(format!("unknown version {}", header.value)));
            }
            (field, _) => return Err(corrupt(format!("unknown field {field}"))),
        }
        Ok(true)
    }

    /// Consumes a store object. Returns `None` if more input is needed.
    fn take_object(&mut self, header: &Header) -> Result<Option<(Table, Bytes)>, SnapshotError> {
        let table = Table::ALL
            .into_iter()
            .find(|table| {
                header.wire_type == WireType::LengthDelimited && field_of(*table) == header.field
            })
            .ok_or_else(|| corrupt(format!("unknown object kind {}", header.field)))?;

        let bytes = header.value.saturating_add(header.encoded_len as u64);
        if bytes > self.store_remaining {
            return Err(corrupt("object extends past the end of the store"));
        }

        let Some(object) = self.take_payload(header)? else {
            return Ok(None);
        };
        self.store_remaining -= bytes;
        Ok(Some((table, object)))
    }

    fn take_payload(&mut self, header: &Header) -> Result<Option<Bytes>, SnapshotError> {
        let length = usize::try_from(header.value)
            .ok()
            .filter(|length| *length <= CHUNK_BYTES_MAX)
            .ok_or_else(|| corrupt(format!("object too large: {} bytes", header.value)))?;
        if self.buffer.len() < header.encoded_len + length {
            return Ok(None);
        }
        self.buffer.advance(header.encoded_len);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

/// Parses a field header. Returns `None` if more input is needed.
fn parse_header(bytes: &[u8]) -> Result<Option<Header>, SnapshotError> {
    let mut rest = bytes;
    let parsed = decode_key(&mut rest).and_then(|(field, wire_type)| {
        Ok(Header {
            field,
            wire_type,
            value: decode_varint(&mut rest)?,
            encoded_len: bytes.len() - rest.len(),
        })
    });
    match parsed {
        Ok(header) => Ok(Some(header)),
        Err(_) if bytes.len() < HEADER_BYTES_MAX => Ok(None),
        Err(error) => Err(corrupt(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes the header of a length-delimited field.
    fn header(field: u32, length: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        prost::encoding::encode_key(field, WireType::LengthDelimited, &mut bytes);
        prost::encoding::encode_varint(length as u64, &mut bytes);
        bytes
    }

    #[test]
    fn malformed_snapshot_is_rejected() {
        let task = field_of(Table::Task);
        let store = |length, content: Vec<u8>| [header(FIELD_STORE, length), content].concat();
        let varint = |field: u32, value| vec![(field << 3) as u8, value];
        let bad_membership = [header(FIELD_MEMBERSHIP, 1), vec![0xff]].concat();

        for (input, expected) in [
            (varint(FIELD_VERSION, 1), "unknown version 1"),
            (header(4, 0), "unknown field 4"),
            (varint(FIELD_STORE, 0), "unknown field 3"),
            (store(2, header(11, 0)), "unknown object kind 11"),
            (store(2, varint(task, 0)), "unknown object kind 4"),
            (store(2, header(task, 1)), "past the end of the store"),
            (header(FIELD_MEMBERSHIP, CHUNK_BYTES_MAX + 1), "too large"),
            (bad_membership, "invalid varint"),
            (vec![0xff; HEADER_BYTES_MAX], "invalid varint"),
        ] {
            let error = Decoder::default().push(input.into()).expect_err(expected);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn snapshot_is_complete_only_at_the_end_of_a_top_level_field() {
        let version = [(FIELD_VERSION << 3) as u8, 0];
        let membership = ClusterSnapshot {
            removed: vec![3],
            ..ClusterSnapshot::default()
        };
        let encoded = membership.encode_to_vec();
        let members = [header(FIELD_MEMBERSHIP, encoded.len()), encoded].concat();
        let empty_task = header(field_of(Table::Task), 0);
        let store = [header(FIELD_STORE, 4), empty_task.repeat(2)].concat();
        let input = [&version[..], &members, &store].concat();
        let ends = [0, version.len(), version.len() + members.len(), input.len()];

        for length in 0..=input.len() {
            let mut decoder = Decoder::default();
            for byte in input[..length].chunks(1) {
                decoder.push(byte.to_vec().into()).unwrap();
            }
            assert_eq!(decoder.finish().is_ok(), ends.contains(&length), "{length}");
        }
    }
}
