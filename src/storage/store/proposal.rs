//! The contract between the store and whatever replicates its transactions.
//!
//! The store never waits for a proposal while it holds a lock: [`Proposer::propose`] queues and returns.
//! The outcome arrives through the store's apply calls, in log order: either the entry with this
//! `request_id` is applied, or all pending proposals fail because leadership was lost.
//!
//! The replicated form of a transaction: `InternalRaftRequest`, written and read piece by piece.
//!
//! An object's encoded bytes are kept exactly as they stand in the request. They are what the row will
//! hold, so fields unknown to this release survive and the opened rows of all replicas are identical.
//! The generated type is not used here, because decoding through it would lose both.

use prost::DecodeError;
use prost::bytes::{Buf, BufMut, Bytes};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, key_len, skip_field,
};

use crate::api::types::StoreActionKind;
use crate::storage::tables::object::{Action, Table};

/// One encoded transaction on its way into the replicated log.
#[derive(Debug)]
pub struct Proposal {
    /// Unique among the outstanding proposals of this process; equals the ID inside `data`.
    pub request_id: u64,
    /// Encoded `InternalRaftRequest`, at most [`MAX_REQUEST_BYTES`] bytes.
    pub data: Vec<u8>,
    /// The leadership term in which it was built; refused when another term has begun since.
    pub term: u64,
}

/// Largest encoded request, 1.5 MiB: the limit of the peer's store.
pub const MAX_REQUEST_BYTES: usize = 1_572_864;

/// Where the log stands, as seen by the proposing member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Leadership term of this member if it is the signalled leader.
    pub leader_term: Option<u64>,
    /// Highest committed index known.
    pub commit: u64,
    /// Index of the last entry in the local log.
    pub last: u64,
}

/// Why a proposal was not, or perhaps not, committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("raft: failed to process the request: node is stopped")]
    Stopped,
    /// Not the signalled leader, or leadership was lost while waiting: the outcome is unknown.
    #[error("raft: failed to process the request: node lost leader status")]
    LostLeadership,
    /// Not the signalled leader, and nothing was done: another manager may do it.
    #[error("raft: failed to process the request: node lost leader status")]
    NotLeader,
    #[error(
        "raft: raft message is too large and can't be sent: {0} bytes, limit {MAX_REQUEST_BYTES}"
    )]
    TooLarge(usize),
    /// The library refused (no leader, transfer in progress).
    #[error("raft proposal dropped")]
    Dropped,
    /// Too many proposals wait; nothing was queued.
    #[error("too many writes are waiting for the disk; try again")]
    Busy,
    /// The disk is full: reads go on, writes are refused before the log is hurt.
    #[error("writes are refused: {0}")]
    DiskFull(String),
}

/// History requests.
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

/// Replicates transactions. Implemented by the raft member, and by a double in unit tests.
pub trait Proposer: Send + Sync + 'static {
    /// Queues one proposal. Never blocks. Entries enter the log in the order of these calls.
    fn propose(&self, proposal: Proposal) -> Result<(), ProposeError>;

    /// Current position, or `None` when this node is not (or no longer) a member.
    fn position(&self) -> Option<Position>;

    /// Encoded requests of the normal entries in `(from, to]`, with their indexes.
    /// Blocks on disk reads: call it from a blocking context.
    fn changes_between(&self, from: u64, to: u64) -> Result<Vec<(u64, Vec<u8>)>, HistoryError>;
}

/// Field numbers of `InternalRaftRequest`.
const FIELD_ID: u32 = 1;
const FIELD_ACTION: u32 = 2;
/// Field number of `StoreAction.action`.
const FIELD_KIND: u32 = 1;

/// Request IDs have their top bit set, so that all take this many bytes and a size can be told before
/// the ID is drawn: key and ten bytes of varint.
pub const REQUEST_ID_BYTES: usize = 11;

/// Why the bytes of an entry are not a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Wire(#[from] DecodeError),
    #[error("a length points beyond the end of the request")]
    Cut,
}

/// One change inside a request.
#[derive(Debug, Clone)]
pub struct RawAction {
    /// `None` when the kind is unknown or unset: such an action fails its entry.
    pub action: Option<Action>,
    /// `None` when no known target is set: such an action fails its entry.
    pub target: Option<(Table, Bytes)>,
}

/// A decoded request.
#[derive(Debug, Clone)]
pub struct RawRequest {
    pub id: u64,
    pub actions: Vec<RawAction>,
}

/// The field of `StoreAction` that holds objects of a table.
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

fn target_table(field: u32) -> Option<Table> {
    Table::ALL
        .into_iter()
        .find(|table| target_field(*table) == field)
}

fn kind_of(action: Action) -> StoreActionKind {
    match action {
        Action::Create => StoreActionKind::StoreActionCreate,
        Action::Update => StoreActionKind::StoreActionUpdate,
        Action::Remove => StoreActionKind::StoreActionRemove,
    }
}

fn action_bytes(table: Table, payload_bytes: usize) -> usize {
    key_len(FIELD_KIND)
        + 1
        + key_len(target_field(table))
        + encoded_len_varint(payload_bytes as u64)
        + payload_bytes
}

/// Bytes that one change adds to a request.
pub fn change_bytes(table: Table, payload_bytes: usize) -> usize {
    let action = action_bytes(table, payload_bytes);
    key_len(FIELD_ACTION) + encoded_len_varint(action as u64) + action
}

/// Encodes a request of known size.
pub fn encode<'a>(
    id: u64,
    bytes: usize,
    changes: impl Iterator<Item = (Action, Table, &'a Bytes)>,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes);
    if id != 0 {
        encode_key(FIELD_ID, WireType::Varint, &mut out);
        encode_varint(id, &mut out);
    }
    for (action, table, payload) in changes {
        encode_key(FIELD_ACTION, WireType::LengthDelimited, &mut out);
        encode_varint(action_bytes(table, payload.len()) as u64, &mut out);
        encode_key(FIELD_KIND, WireType::Varint, &mut out);
        encode_varint(kind_of(action) as u64, &mut out);
        encode_key(target_field(table), WireType::LengthDelimited, &mut out);
        encode_varint(payload.len() as u64, &mut out);
        out.put_slice(payload);
    }
    out
}

/// The ID of a request as [`encode`] writes it; `None` if the bytes begin otherwise. Enough to recognise
/// a request without decoding it.
pub fn id_of(mut data: &[u8]) -> Option<u64> {
    match decode_key(&mut data).ok()? {
        (FIELD_ID, WireType::Varint) => decode_varint(&mut data).ok(),
        _ => None,
    }
}

/// Reads a request. The payloads share the memory of `data`.
pub fn decode(mut data: Bytes) -> Result<RawRequest, RequestError> {
    let mut request = RawRequest {
        id: 0,
        actions: Vec::new(),
    };
    while data.has_remaining() {
        match decode_key(&mut data)? {
            (FIELD_ID, WireType::Varint) => request.id = decode_varint(&mut data)?,
            (FIELD_ACTION, WireType::LengthDelimited) => {
                let action = take_delimited(&mut data)?;
                request.actions.push(decode_action(action)?);
            }
            (field, wire_type) => skip_unknown(field, wire_type, &mut data)?,
        }
    }
    Ok(request)
}

fn decode_action(mut data: Bytes) -> Result<RawAction, RequestError> {
    let mut action = RawAction {
        action: None,
        target: None,
    };
    while data.has_remaining() {
        let (field, wire_type) = decode_key(&mut data)?;
        match (field, wire_type, target_table(field)) {
            (FIELD_KIND, WireType::Varint, _) => {
                action.action = match decode_varint(&mut data)? {
                    1 => Some(Action::Create),
                    2 => Some(Action::Update),
                    3 => Some(Action::Remove),
                    _ => None,
                }
            }
            // Of several targets the last one counts.
            (_, WireType::LengthDelimited, Some(table)) => {
                action.target = Some((table, take_delimited(&mut data)?));
            }
            _ => skip_unknown(field, wire_type, &mut data)?,
        }
    }
    Ok(action)
}

fn skip_unknown(field: u32, wire_type: WireType, data: &mut Bytes) -> Result<(), RequestError> {
    Ok(skip_field(
        wire_type,
        field,
        data,
        DecodeContext::default(),
    )?)
}

fn take_delimited(data: &mut Bytes) -> Result<Bytes, RequestError> {
    let length = decode_varint(data)?;
    match usize::try_from(length) {
        Ok(length) if length <= data.remaining() => Ok(data.split_to(length)),
        _ => Err(RequestError::Cut),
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
    }

    #[test]
    fn unknown_and_broken_requests() {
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
