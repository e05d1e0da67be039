//! Conversion between SwarmKit's wire types (`raftpb`) and those of raft-rs (`eraftpb`).
//!
//! The field numbers agree but some meanings do not. In particular, SwarmKit's UpdateNode has the
//! number of AddLearnerNode in raft-rs, so decoding with the wrong type would demote a voter.
//!
//! * raft-rs extensions (priority, snapshot requests, entry context) are never sent.
//! * Unknown message, entry and configuration change types are errors.
//! * Zero scalars are written explicitly, as SwarmKit does, and empty data is omitted.
//! * Entries keep SwarmKit's encoding in the log, and are translated only when they are applied.

use prost::Message as _;
use protobuf::ProtobufEnum as _;
use raft::eraftpb;

use crate::api::raftpb;
use crate::api::types::RaftMember;

/// An invalid message or entry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    #[error("raft message type {0} is not one that members exchange")]
    MessageType(i32),
    #[error("raft entry {index} has unsupported type {kind}")]
    EntryType { index: u64, kind: i32 },
    #[error("raft entry {0} holds a configuration change that cannot be decoded")]
    ConfChange(u64),
    #[error("raft entry {index} holds a configuration change of unsupported type {kind}")]
    ConfChangeType { index: u64, kind: i32 },
    #[error("raft entry {found} follows entry {after}: entries of a message must be consecutive")]
    Gap { after: u64, found: u64 },
    #[error("a raft snapshot message carries no snapshot")]
    NoSnapshot,
    #[error("raft snapshot at index {0} describes a joint configuration")]
    JointConfiguration(u64),
}

/// The type of a configuration change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// Add a voter, or promote a learner.
    Add,
    AddLearner,
    Remove,
    /// Change a member's address. This is never passed to raft-rs.
    Update,
}

/// Validates and converts a peer's message.
pub(crate) fn message_from_wire(
    message: raftpb::Message,
) -> Result<eraftpb::Message, ConvertError> {
    let kind = message.r#type.unwrap_or_default();
    let msg_type = message_type(kind)?;

    let mut converted = eraftpb::Message::default();
    converted.set_msg_type(msg_type);
    converted.to = message.to.unwrap_or_default();
    converted.from = message.from.unwrap_or_default();
    converted.term = message.term.unwrap_or_default();
    converted.log_term = message.log_term.unwrap_or_default();
    converted.index = message.index.unwrap_or_default();
    converted.commit = message.commit.unwrap_or_default();
    converted.reject = message.reject.unwrap_or_default();

    // The wire format has no field for the commit term, so it travels in an unused `reject_hint`.
    if carries_commit_term(msg_type) {
        converted.commit_term = message.reject_hint();
    } else {
        converted.reject_hint = message.reject_hint();
    }
    converted.context = message.context.unwrap_or_default().into();

    if msg_type == eraftpb::MessageType::MsgAppend {
        check_consecutive(converted.index, &message.entries)?;
    }
    let entries: Result<Vec<_>, _> = message.entries.into_iter().map(entry_from_wire).collect();
    converted.set_entries(entries?.into());

    // Docker Engines may attach an empty snapshot to any message, which counts as none.
    match message.snapshot.filter(|snapshot| !is_empty(snapshot)) {
        Some(snapshot) => converted.set_snapshot(snapshot_from_wire(snapshot)?),
        None if msg_type == eraftpb::MessageType::MsgSnapshot => {
            return Err(ConvertError::NoSnapshot);
        }
        None => {}
    }
    Ok(converted)
}

/// Returns whether the otherwise unused `reject_hint` carries the term of the commit index.
///
/// With that term, a learner finds out from a vote request that its promotion is committed.
/// Otherwise a learner with the longest log would reject every candidate and never campaign itself.
fn carries_commit_term(kind: eraftpb::MessageType) -> bool {
    use eraftpb::MessageType::*;
    matches!(
        kind,
        MsgRequestVote | MsgRequestVoteResponse | MsgRequestPreVote | MsgRequestPreVoteResponse
    )
}

/// Converts a message type. Only the nineteen types shared by etcd and raft-rs are valid.
fn message_type(kind: i32) -> Result<eraftpb::MessageType, ConvertError> {
    eraftpb::MessageType::from_i32(kind).ok_or(ConvertError::MessageType(kind))
}

/// Checks that appended entries are consecutive. raft-rs panics on a gap.
fn check_consecutive(prev_index: u64, entries: &[raftpb::Entry]) -> Result<(), ConvertError> {
    let mut after = prev_index;
    for entry in entries {
        let found = entry.index.unwrap_or_default();
        if after.checked_add(1) != Some(found) {
            return Err(ConvertError::Gap { after, found });
        }
        after = found;
    }
    Ok(())
}

/// Converts a peer's entry, checking that it could be applied once committed.
pub fn entry_from_wire(entry: raftpb::Entry) -> Result<eraftpb::Entry, ConvertError> {
    let index = entry.index.unwrap_or_default();
    let kind = entry.r#type.unwrap_or_default();

    let mut converted = eraftpb::Entry::default();
    match raftpb::EntryType::try_from(kind) {
        Ok(raftpb::EntryType::EntryNormal) => {}
        Ok(raftpb::EntryType::EntryConfChange) => {
            converted.set_entry_type(eraftpb::EntryType::EntryConfChange);
            decode_conf_change(index, entry.data.as_deref().unwrap_or_default())?;
        }
        // SwarmKit ignores `ConfChangeV2`, so applying one would diverge from it.
        Ok(raftpb::EntryType::EntryConfChangeV2) | Err(_) => {
            return Err(ConvertError::EntryType { index, kind });
        }
    }

    converted.term = entry.term.unwrap_or_default();
    converted.index = index;
    converted.data = entry.data.unwrap_or_default().into();
    Ok(converted)
}

fn is_empty(snapshot: &raftpb::Snapshot) -> bool {
    let metadata = snapshot.metadata.as_ref();
    metadata.and_then(|m| m.index).unwrap_or_default() == 0
}

fn snapshot_from_wire(snapshot: raftpb::Snapshot) -> Result<eraftpb::Snapshot, ConvertError> {
    let metadata = snapshot.metadata.unwrap_or_default();
    let index = metadata.index.unwrap_or_default();
    let conf_state = metadata.conf_state.unwrap_or_default();
    let is_simple = conf_state.voters_outgoing.is_empty() && conf_state.learners_next.is_empty();
    if !is_simple {
        return Err(ConvertError::JointConfiguration(index));
    }

    let mut converted = eraftpb::Snapshot {
        data: snapshot.data.unwrap_or_default().into(),
        ..Default::default()
    };
    converted.mut_metadata().index = index;
    converted.mut_metadata().term = metadata.term.unwrap_or_default();
    converted
        .mut_metadata()
        .set_conf_state(conf_state_to_raft_rs(conf_state));
    Ok(converted)
}

/// Converts an outgoing message. Returns `None` for proposals, which are never forwarded.
pub(crate) fn message_to_wire(mut message: eraftpb::Message) -> Option<raftpb::Message> {
    if message.get_msg_type() == eraftpb::MessageType::MsgPropose {
        return None;
    }

    if carries_commit_term(message.get_msg_type()) {
        message.reject_hint = message.commit_term;
    }

    let snapshot = message.snapshot.take().filter(|s| !s.is_empty());
    let entries = message.take_entries().into_iter().map(entry_to_wire);
    Some(raftpb::Message {
        r#type: Some(message.get_msg_type().value()),
        to: Some(message.to),
        from: Some(message.from),
        term: Some(message.term),
        log_term: Some(message.log_term),
        index: Some(message.index),
        entries: entries.collect(),
        commit: Some(message.commit),
        // Only local messages use this field, and most Engines predate it.
        vote: None,
        snapshot: snapshot.map(snapshot_to_wire),
        reject: Some(message.reject),
        reject_hint: Some(message.reject_hint),
        context: non_empty(&message.context),
        responses: Vec::new(),
    })
}

/// Converts an outgoing entry.
fn entry_to_wire(entry: eraftpb::Entry) -> raftpb::Entry {
    raftpb::Entry {
        term: Some(entry.term),
        index: Some(entry.index),
        r#type: Some(entry.get_entry_type().value()),
        data: non_empty(&entry.data),
    }
}

fn snapshot_to_wire(mut snapshot: eraftpb::Snapshot) -> raftpb::Snapshot {
    let mut metadata = snapshot.take_metadata();
    raftpb::Snapshot {
        data: non_empty(&snapshot.data),
        metadata: Some(raftpb::SnapshotMetadata {
            conf_state: Some(conf_state_from_raft_rs(metadata.take_conf_state())),
            index: Some(metadata.index),
            term: Some(metadata.term),
        }),
    }
}

/// Maps empty bytes to an absent field, which is how SwarmKit encodes a no-op entry's data.
fn non_empty(bytes: &[u8]) -> Option<Vec<u8>> {
    (!bytes.is_empty()).then(|| bytes.to_vec())
}

/// Decodes a configuration change in SwarmKit's encoding.
pub(crate) fn decode_conf_change(
    index: u64,
    data: &[u8],
) -> Result<(ChangeKind, raftpb::ConfChange), ConvertError> {
    let change = raftpb::ConfChange::decode(data).map_err(|_| ConvertError::ConfChange(index))?;
    let kind = change.r#type.unwrap_or_default();
    let change_kind = match raftpb::ConfChangeType::try_from(kind) {
        Ok(raftpb::ConfChangeType::ConfChangeAddNode) => ChangeKind::Add,
        Ok(raftpb::ConfChangeType::ConfChangeRemoveNode) => ChangeKind::Remove,
        Ok(raftpb::ConfChangeType::ConfChangeUpdateNode) => ChangeKind::Update,
        Ok(raftpb::ConfChangeType::ConfChangeAddLearnerNode) => ChangeKind::AddLearner,
        Err(_) => {
            return Err(ConvertError::ConfChangeType { index, kind });
        }
    };
    Ok((change_kind, change))
}

/// Returns a configuration change in SwarmKit's encoding. `id` names the request, not the member.
pub(crate) fn conf_change(id: u64, kind: ChangeKind, member: &RaftMember) -> raftpb::ConfChange {
    let kind = match kind {
        ChangeKind::Add => raftpb::ConfChangeType::ConfChangeAddNode,
        ChangeKind::AddLearner => raftpb::ConfChangeType::ConfChangeAddLearnerNode,
        ChangeKind::Remove => raftpb::ConfChangeType::ConfChangeRemoveNode,
        ChangeKind::Update => raftpb::ConfChangeType::ConfChangeUpdateNode,
    };
    raftpb::ConfChange {
        id: Some(id),
        r#type: Some(kind as i32),
        node_id: Some(member.raft_id),
        context: Some(member.encode_to_vec()),
    }
}

/// Returns the entry for a configuration change, without index and term.
pub(crate) fn conf_change_entry(change: &raftpb::ConfChange) -> eraftpb::Entry {
    let mut entry = eraftpb::Entry::default();
    entry.set_entry_type(eraftpb::EntryType::EntryConfChange);
    entry.data = change.encode_to_vec().into();
    entry
}

/// Converts a change of member `node_id` for raft-rs. Returns `None` for an address update.
pub(crate) fn conf_change_to_raft_rs(
    kind: ChangeKind,
    node_id: u64,
) -> Option<eraftpb::ConfChange> {
    let change_type = match kind {
        ChangeKind::Add => eraftpb::ConfChangeType::AddNode,
        ChangeKind::Remove => eraftpb::ConfChangeType::RemoveNode,
        ChangeKind::AddLearner => eraftpb::ConfChangeType::AddLearnerNode,
        ChangeKind::Update => return None,
    };
    Some(eraftpb::ConfChange {
        change_type,
        node_id,
        ..Default::default()
    })
}

pub(crate) fn conf_state_to_raft_rs(state: raftpb::ConfState) -> eraftpb::ConfState {
    eraftpb::ConfState {
        voters: state.voters,
        learners: state.learners,
        voters_outgoing: state.voters_outgoing,
        learners_next: state.learners_next,
        auto_leave: state.auto_leave.unwrap_or_default(),
        ..Default::default()
    }
}

pub(crate) fn conf_state_from_raft_rs(state: eraftpb::ConfState) -> raftpb::ConfState {
    raftpb::ConfState {
        voters: state.voters,
        learners: state.learners,
        voters_outgoing: state.voters_outgoing,
        learners_next: state.learners_next,
        auto_leave: Some(state.auto_leave),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append_message() -> eraftpb::Message {
        let entry = eraftpb::Entry {
            term: 5,
            index: 1,
            data: vec![1, 2, 3].into(),
            ..Default::default()
        };
        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgAppend);
        message.to = 1;
        message.from = 2;
        message.term = 5;
        message.set_entries(vec![entry].into());
        message
    }

    fn conf_change(kind: i32, id: u64) -> raftpb::ConfChange {
        raftpb::ConfChange {
            id: Some(7),
            r#type: Some(kind),
            node_id: Some(id),
            context: None,
        }
    }

    fn entry(kind: i32, data: Vec<u8>) -> raftpb::Entry {
        raftpb::Entry {
            term: Some(1),
            index: Some(4),
            r#type: Some(kind),
            data: Some(data),
        }
    }

    #[test]
    fn zeros_are_encoded_like_swarmkit() {
        // `append_message` up to the field `commit`. Each 0x00 is an explicitly encoded zero.
        let bytes = [
            0x08, 0x03, 0x10, 0x01, 0x18, 0x02, 0x20, 0x05, 0x28, 0x00, 0x30, 0x00, 0x3a, 0x0b,
            0x08, 0x00, 0x10, 0x05, 0x18, 0x01, 0x22, 0x03, 0x01, 0x02, 0x03, 0x40, 0x00,
        ];
        let wire = message_to_wire(append_message()).unwrap();
        let without_reject_fields = raftpb::Message {
            reject: None,
            reject_hint: None,
            ..wire.clone()
        };
        assert_eq!(without_reject_fields.encode_to_vec(), bytes);
        let reject_fields = [0x50, 0x00, 0x58, 0x00];
        assert_eq!(
            wire.encode_to_vec(),
            [&bytes[..], &reject_fields[..]].concat()
        );
    }

    #[test]
    fn messages_round_trip() {
        let wire = message_to_wire(append_message()).unwrap();
        assert_eq!(message_from_wire(wire).unwrap(), append_message());

        let mut snap = append_message();
        snap.set_msg_type(eraftpb::MessageType::MsgSnapshot);
        snap.set_entries(Vec::new().into());
        snap.mut_snapshot().data = vec![9].into();
        snap.mut_snapshot().mut_metadata().index = 8;
        snap.mut_snapshot().mut_metadata().term = 3;
        let state = snap.mut_snapshot().mut_metadata().mut_conf_state();
        state.voters = vec![1, 2];
        let wire = message_to_wire(snap.clone()).unwrap();
        assert_eq!(message_from_wire(wire).unwrap(), snap);
    }

    #[test]
    fn empty_entry_has_no_data_field() {
        let wire = entry_to_wire(eraftpb::Entry::default());
        assert_eq!(wire.encode_to_vec(), [0x08, 0, 0x10, 0, 0x18, 0]);
    }

    #[test]
    fn absent_field_means_zero() {
        let wire = raftpb::Message {
            r#type: Some(raftpb::MessageType::MsgHeartbeat as i32),
            ..Default::default()
        };
        let mut expected = eraftpb::Message::default();
        expected.set_msg_type(eraftpb::MessageType::MsgHeartbeat);
        assert_eq!(message_from_wire(wire).unwrap(), expected);
    }

    #[test]
    fn configuration_changes_keep_their_meaning() {
        use eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
        // SwarmKit's numbers for AddNode, RemoveNode, UpdateNode and AddLearnerNode.
        let converted = [0, 1, 2, 3].map(|kind| {
            let (kind, _) = decode_conf_change(1, &conf_change(kind, 5).encode_to_vec()).unwrap();
            conf_change_to_raft_rs(kind, 5).map(|change| change.change_type)
        });
        assert_eq!(
            converted,
            [Some(AddNode), Some(RemoveNode), None, Some(AddLearnerNode)]
        );
    }

    #[test]
    fn vote_request_keeps_its_commit_term() {
        let mut vote = eraftpb::Message::default();
        vote.set_msg_type(eraftpb::MessageType::MsgRequestPreVote);
        (vote.commit, vote.commit_term) = (9, 4);
        assert_eq!(
            message_from_wire(message_to_wire(vote.clone()).unwrap()),
            Ok(vote)
        );
    }

    #[test]
    fn message_types_unknown_to_raft_rs_are_rejected() {
        // Types 0 to 18 are shared. These exist only in etcd.
        for kind in 19..=23 {
            let wire = raftpb::Message {
                r#type: Some(kind),
                ..Default::default()
            };
            assert_eq!(
                message_from_wire(wire),
                Err(ConvertError::MessageType(kind))
            );
        }
    }

    #[test]
    fn deep_nesting_is_a_decode_error() {
        let mut bytes = raftpb::Message::default().encode_to_vec();
        for _ in 0..200 {
            let mut outer = vec![0x72]; // field 14, responses
            prost::encoding::encode_varint(bytes.len() as u64, &mut outer);
            outer.extend(bytes);
            bytes = outer;
        }
        assert!(raftpb::Message::decode(bytes.as_slice()).is_err());
    }

    #[test]
    fn raft_rs_extensions_are_stripped() {
        let mut message = append_message();
        message.priority = 3;
        message.deprecated_priority = 3;
        message.request_snapshot = 4;
        message.commit_term = 2;
        message.mut_entries()[0].context = vec![1].into();
        message.mut_entries()[0].sync_log = true;
        assert_eq!(message_to_wire(message), message_to_wire(append_message()));
    }

    #[test]
    fn unsupported_entries_are_rejected() {
        // Entry type 1 is ConfChange and 2 is ConfChangeV2. Types 3 and -1 do not exist.
        for kind in [2, 3, -1] {
            assert_eq!(
                entry_from_wire(entry(kind, Vec::new())),
                Err(ConvertError::EntryType { index: 4, kind })
            );
        }
        // Configuration change types range from 0 to 3.
        for kind in [4, -1] {
            let data = conf_change(kind, 5).encode_to_vec();
            assert_eq!(
                entry_from_wire(entry(1, data)),
                Err(ConvertError::ConfChangeType { index: 4, kind })
            );
        }
        assert_eq!(
            entry_from_wire(entry(1, vec![0xff])),
            Err(ConvertError::ConfChange(4))
        );
        let update = conf_change(2, 5).encode_to_vec();
        assert!(entry_from_wire(entry(1, update)).is_ok());
    }

    #[test]
    fn gap_between_entries_is_rejected() {
        let mut wire = message_to_wire(append_message()).unwrap();
        wire.index = Some(3);
        assert_eq!(
            message_from_wire(wire),
            Err(ConvertError::Gap { after: 3, found: 1 })
        );
    }

    #[test]
    fn proposals_are_not_forwarded() {
        let mut message = append_message();
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        assert_eq!(message_to_wire(message), None);
    }

    #[test]
    fn empty_snapshot_is_treated_as_absent() {
        let mut wire = message_to_wire(append_message()).unwrap();
        wire.snapshot = Some(raftpb::Snapshot::default());
        assert_eq!(message_from_wire(wire.clone()).unwrap(), append_message());
        wire.r#type = Some(raftpb::MessageType::MsgSnap as i32);
        assert_eq!(message_from_wire(wire), Err(ConvertError::NoSnapshot));
    }

    #[test]
    fn snapshot_of_a_joint_configuration_is_rejected() {
        for (voters_outgoing, learners_next) in [(vec![2], vec![]), (vec![], vec![2])] {
            let metadata = raftpb::SnapshotMetadata {
                index: Some(8),
                term: Some(3),
                conf_state: Some(raftpb::ConfState {
                    voters_outgoing,
                    learners_next,
                    ..Default::default()
                }),
            };
            let snapshot = raftpb::Snapshot {
                data: None,
                metadata: Some(metadata),
            };
            let rejected = Err(ConvertError::JointConfiguration(8));
            assert_eq!(snapshot_from_wire(snapshot), rejected);
        }
    }
}
