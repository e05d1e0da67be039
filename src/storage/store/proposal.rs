//! The store's interface to replication, and the encoding of transactions as `InternalRaftRequest`.
//!
//! [`Proposer::propose`] only queues, so the store never waits for a commit while holding a lock.
//! Either the entry is later applied, or all pending proposals fail when leadership is lost.
//!
//! Requests are encoded by hand, to keep each object's bytes exactly as proposed. Rows store those
//! bytes, so unknown fields survive and all replicas are identical. The generated type would lose
//! both properties.

use prost::DecodeError;
use prost::bytes::{Buf, Bytes};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, key_len, skip_field,
};

use super::shortage::Shortage;
use crate::api::types::StoreActionKind;
use crate::storage::ProposeError;
pub(crate) use crate::storage::error::MAX_REQUEST_BYTES;
use crate::storage::tables::{Action, Table};

/// An encoded transaction to append to the log.
#[derive(Debug)]
pub struct Proposal {
    /// Unique among the outstanding proposals of this process; equals the ID inside `data`.
    pub request_id: u64,
    /// Encoded `InternalRaftRequest`, at most [`MAX_REQUEST_BYTES`] bytes.
    pub data: Vec<u8>,
    /// The raft term in which the transaction ran. The proposal is rejected in any other term.
    pub term: u64,
}

/// The local member's log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    /// The current raft term, if this member is the leader and has applied its whole log.
    pub leader_term: Option<u64>,
    /// Highest committed index known.
    pub commit: u64,
    /// Index of the last entry in the local log.
    pub last: u64,
    /// Set while the disk is nearly full.
    pub shortage: Option<Shortage>,
}

/// An error reading past changes from the log.
#[derive(Debug, Clone, thiserror::Error)]
pub enum HistoryError {
    #[error("versions are out of order")]
    OutOfOrder,
    #[error("last version is out of bounds")]
    OutOfBounds,
    #[error("requested history has been compacted")]
    Compacted,
    #[error("store does not support versioning")]
    NoVersioning,
    #[error("could not get current version from store")]
    NoVersion,
    #[error("{0}")]
    Log(String),
}

/// The replication layer, implemented by raft and by a fake in tests.
pub(crate) trait Proposer: Send + Sync + 'static {
    /// Queues one proposal. Never blocks. Entries enter the log in the order of these calls.
    fn propose(&self, proposal: Proposal) -> Result<(), ProposeError>;

    /// Returns the log position, or `None` if the raft member is not running.
    fn position(&self) -> Option<Position>;

    /// Returns the requests in the log range `(from, to]` with their indexes. Blocks on disk I/O.
    fn changes_between(&self, from: u64, to: u64) -> Result<Vec<(u64, Vec<u8>)>, HistoryError>;
}

/// Field numbers of `InternalRaftRequest`.
const FIELD_ID: u32 = 1;
const FIELD_ACTION: u32 = 2;
/// Field number of `StoreAction.action`.
const FIELD_KIND: u32 = 1;

/// Encoded size of the ID field. IDs have their top bit set, so the size is constant and a
/// request's size is known before its ID is assigned.
pub(crate) const REQUEST_ID_BYTES: usize = 11;

/// A request decoding error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Wire(#[from] DecodeError),
    #[error("request is truncated")]
    Truncated,
}

/// One change inside a request.
#[derive(Debug, Clone, Default)]
pub struct RawAction {
    /// `None` when the kind is unknown or unset. The whole entry is then discarded.
    pub action: Option<Action>,
    /// `None` when no known target is set. The whole entry is then discarded.
    pub target: Option<(Table, Bytes)>,
}

/// A decoded request.
#[derive(Debug, Clone, Default)]
pub struct RawRequest {
    pub id: u64,
    pub actions: Vec<RawAction>,
}

/// Returns the `StoreAction` field number for a table's objects.
fn target_field(table: Table) -> u32 {
    match table {
        Table::Node => 2,
        Table::Service => 3,
        Table::Task => 4,
        Table::Network => 5,
        Table::Cluster => 6,
        Table::Secret => 7,
        Table::Resource => 8,
        Table::Extension => 9,
        Table::Config => 10,
        Table::Volume => 11,
    }
}

fn kind_of(action: Action) -> StoreActionKind {
    match action {
        Action::Create => StoreActionKind::StoreActionCreate,
        Action::Update => StoreActionKind::StoreActionUpdate,
        Action::Remove => StoreActionKind::StoreActionRemove,
    }
}

/// Returns the encoded size of a `StoreAction` whose object takes `payload_bytes`.
fn action_bytes(table: Table, payload_bytes: usize) -> usize {
    // The value of the kind takes one byte.
    key_len(FIELD_KIND) + 1 + delimited_field_bytes(target_field(table), payload_bytes)
}

fn delimited_field_bytes(field: u32, content_bytes: usize) -> usize {
    key_len(field) + encoded_len_varint(content_bytes as u64) + content_bytes
}

/// Returns the encoded size of one change: a `StoreAction` with its field key and length prefix.
pub(crate) fn change_bytes(table: Table, payload_bytes: usize) -> usize {
    delimited_field_bytes(FIELD_ACTION, action_bytes(table, payload_bytes))
}

/// Encodes a request. `encoded_len` only sizes the buffer; an `id` of 0 is left out.
pub fn encode<'a>(
    id: u64,
    encoded_len: usize,
    changes: impl Iterator<Item = (Action, Table, &'a Bytes)>,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(encoded_len);
    if id != 0 {
        encode_key(FIELD_ID, WireType::Varint, &mut out);
        encode_varint(id, &mut out);
    }

    for (action, table, payload) in changes {
        encode_key(FIELD_ACTION, WireType::LengthDelimited, &mut out);
        encode_varint(action_bytes(table, payload.len()) as u64, &mut out);
        encode_key(FIELD_KIND, WireType::Varint, &mut out);
        encode_varint(kind_of(action) as u64, &mut out);
        prost::encoding::bytes::encode(target_field(table), payload, &mut out);
    }
    out
}

/// Reads the leading ID of a request written by [`encode`], without decoding the rest.
pub fn id_of(mut data: &[u8]) -> Option<u64> {
    match decode_key(&mut data).ok()? {
        (FIELD_ID, WireType::Varint) => decode_varint(&mut data).ok(),
        _ => None,
    }
}

/// Decodes a request. Payloads share the buffer of `data`.
pub fn decode(mut data: Bytes) -> Result<RawRequest, RequestError> {
    let mut request = RawRequest::default();
    while data.has_remaining() {
        match decode_key(&mut data)? {
            (FIELD_ID, WireType::Varint) => request.id = decode_varint(&mut data)?,
            (FIELD_ACTION, WireType::LengthDelimited) => {
                let action = take_delimited(&mut data)?;
                request.actions.push(decode_action(action)?);
            }
            (field, wire_type) => {
                skip_field(wire_type, field, &mut data, DecodeContext::default())?
            }
        }
    }
    Ok(request)
}

fn decode_action(mut data: Bytes) -> Result<RawAction, RequestError> {
    let mut action = RawAction::default();
    while data.has_remaining() {
        let (field, wire_type) = decode_key(&mut data)?;
        let is_target = |table: &Table| target_field(*table) == field;
        match (field, wire_type, Table::ALL.into_iter().find(is_target)) {
            (FIELD_KIND, WireType::Varint, _) => {
                let kind = decode_varint(&mut data)?;
                let mut actions = [Action::Create, Action::Update, Action::Remove].into_iter();
                action.action = actions.find(|action| kind_of(*action) as u64 == kind);
            }
            // As in any protobuf oneof, the last target wins.
            (_, WireType::LengthDelimited, Some(table)) => {
                action.target = Some((table, take_delimited(&mut data)?));
            }
            _ => skip_field(wire_type, field, &mut data, DecodeContext::default())?,
        }
    }
    Ok(action)
}

fn take_delimited(data: &mut Bytes) -> Result<Bytes, RequestError> {
    let length = decode_varint(data)?;
    match usize::try_from(length) {
        Ok(length) if length <= data.remaining() => Ok(data.split_to(length)),
        _ => Err(RequestError::Truncated),
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::api::types::store_action::Target;
    use crate::api::types::{InternalRaftRequest, Node, StoreAction, Task};

    fn task(id: &str) -> Task {
        Task {
            id: id.into(),
            slot: 3,
            ..Default::default()
        }
    }

    #[test]
    fn encodes_as_the_generated_type() {
        let node = Node {
            id: "n".into(),
            ..Default::default()
        };
        let id = 1 << 63 | 5;
        let expected = InternalRaftRequest {
            id,
            action: vec![
                StoreAction {
                    action: StoreActionKind::StoreActionCreate as i32,
                    target: Some(Target::Task(task("a"))),
                },
                StoreAction {
                    action: StoreActionKind::StoreActionRemove as i32,
                    target: Some(Target::Node(node.clone())),
                },
            ],
        }
        .encode_to_vec();
        let task = Bytes::from(task("a").encode_to_vec());
        let node = Bytes::from(node.encode_to_vec());
        let bytes = REQUEST_ID_BYTES
            + change_bytes(Table::Task, task.len())
            + change_bytes(Table::Node, node.len());
        let changes = [
            (Action::Create, Table::Task, &task),
            (Action::Remove, Table::Node, &node),
        ];
        let encoded = encode(id, bytes, changes.into_iter());
        assert_eq!(encoded, expected);
        assert_eq!(id_of(&encoded), Some(id));
        assert_eq!(id_of(&encoded[REQUEST_ID_BYTES..]), None);
        assert_eq!(id_of(&encoded[..3]), None);
        assert_eq!(encoded.len(), bytes);

        let decoded = decode(encoded.into()).unwrap();
        assert_eq!(decoded.id, id);
        assert_eq!(decoded.actions.len(), 2);
        assert_eq!(decoded.actions[1].action, Some(Action::Remove));
        assert_eq!(decoded.actions[1].target, Some((Table::Node, node)));

        // A field of a later version, here number 3, is skipped.
        let extended = [&[3 << 3, 1], &expected[..]].concat();
        assert_eq!(decode(extended.into()).unwrap().actions.len(), 2);
    }

    #[test]
    fn unknown_action_decodes_but_truncated_request_fails() {
        // An action with kind 9 and an unknown target field 99.
        let mut action = Vec::new();
        encode_key(1, WireType::Varint, &mut action);
        encode_varint(9, &mut action);
        encode_key(99, WireType::LengthDelimited, &mut action);
        encode_varint(1, &mut action);
        action.push(7);
        let mut data = Vec::new();
        encode_key(2, WireType::LengthDelimited, &mut data);
        encode_varint(action.len() as u64, &mut data);
        data.extend_from_slice(&action);

        let decoded = decode(data.clone().into()).unwrap();
        assert_eq!(decoded.actions[0].action, None);
        assert!(decoded.actions[0].target.is_none());
        for cut in 1..data.len() {
            assert!(decode(data[..cut].to_vec().into()).is_err(), "cut {cut}");
        }
    }
}
