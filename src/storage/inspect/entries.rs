//! Listing of raft log entries.
//!
//! Entries are read in bounded batches. An unreadable entry is reported in place and does not stop
//! the listing. Serialized output includes an object's table, ID and name, but not its content.

use std::ops::RangeInclusive;

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};
use serde::Serialize;

use crate::api::raftpb;
use crate::api::time::rfc3339_secs;
use crate::api::types::RaftMember;
use crate::storage::log::{LogError, Overlay, RaftLog};
use crate::storage::records::encoding::table_name_of_row;
use crate::storage::store::proposal::{self, RawAction};
use crate::storage::tables::{Action, AnyObject};

/// An entry in a listing.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct EntryLine {
    pub index: u64,
    /// 0 if the entry cannot be read.
    pub term: u64,
    pub kind: EntryKind,
    /// The newest timestamp of the objects that the entry writes, in RFC 3339. An entry has no time
    /// of its own, so this is `None` for an entry that only removes objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
    /// Size of the decrypted data.
    pub bytes: usize,
    /// True if known to be committed. The commit index is persisted lazily, so false means unknown.
    pub committed: bool,
    /// True if applied to the database.
    pub applied: bool,
    pub actions: Vec<ActionLine>,
    /// The change of a configuration entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<MemberChange>,
    /// The read or decode error, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
}

/// The type of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "snake_case")]
pub enum EntryKind {
    /// An entry without data: a new leader's first, or one at which all managers hash their state.
    Empty,
    /// A transaction.
    Request,
    /// A membership change.
    Configuration,
    Unknown,
}

impl EntryKind {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// One change within a transaction.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ActionLine {
    /// `create`, `update`, `remove` or `unknown`. The store discards entries with `unknown`.
    pub action: &'static str,
    /// Empty if the action has no object of a known kind.
    pub table: &'static str,
    pub id: String,
    /// Empty if the object has no name.
    pub name: String,
    /// The encoded size of the object.
    pub bytes: usize,
    /// The unredacted object.
    #[serde(skip)]
    pub object: Option<AnyObject>,
}

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberChange {
    /// `add`, `add_learner`, `update`, `remove` or `unknown`.
    pub change: &'static str,
    pub raft_id: u64,
    /// May be empty for a removal, as may `address`.
    pub node_id: String,
    pub address: String,
}

/// Iterates over the retained entries in `range`. `applied` is the database's applied index.
pub(crate) fn lines(
    log: &RaftLog<Overlay>,
    range: RangeInclusive<u64>,
    applied: u64,
) -> impl Iterator<Item = EntryLine> {
    let commit = log.hard_state().commit.max(applied);
    let first = log.first_index().max(*range.start());
    let last = log.last_index().min(*range.end());
    let entries = log.read_each(first..=last);
    entries.map(move |(index, entry)| entry_line(index, entry, commit, applied))
}

/// Describes a log entry as far as it can be decoded. An error becomes part of the description.
fn entry_line(index: u64, entry: Result<Entry, LogError>, commit: u64, applied: u64) -> EntryLine {
    let mut line = EntryLine {
        index,
        term: 0,
        kind: EntryKind::Unknown,
        time: None,
        bytes: 0,
        committed: index <= commit,
        applied: index <= applied,
        actions: Vec::new(),
        change: None,
        unreadable: None,
    };

    let entry = match entry {
        Ok(entry) => entry,
        Err(error) => {
            line.unreadable = Some(error.to_string());
            return line;
        }
    };
    line.term = entry.term;
    line.bytes = entry.data.len();

    match entry.get_entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => line.kind = EntryKind::Empty,
        EntryType::EntryNormal => {
            line.kind = EntryKind::Request;
            match proposal::decode(entry.data) {
                Ok(request) => {
                    line.actions = request.actions.iter().map(action_line).collect();
                    line.time = write_time(&request.actions, &line.actions);
                }
                Err(error) => line.unreadable = Some(format!("invalid store request: {error}")),
            }
        }
        EntryType::EntryConfChange => {
            line.kind = EntryKind::Configuration;
            match raftpb::ConfChange::decode(entry.data) {
                Ok(change) => line.change = Some(member_change(&change)),
                Err(error) => line.unreadable = Some(format!("invalid membership change: {error}")),
            }
        }
        EntryType::EntryConfChangeV2 => {}
    }
    line
}

/// Returns the time of a transaction. A removed object still has the time of its last update.
fn write_time(actions: &[RawAction], lines: &[ActionLine]) -> Option<String> {
    actions
        .iter()
        .zip(lines)
        .filter(|(raw, _)| raw.action != Some(Action::Remove))
        .filter_map(|(_, line)| Some(line.object.as_ref()?.meta()?.updated_at?.seconds))
        .max()
        .map(rfc3339_secs)
}

fn action_line(action: &RawAction) -> ActionLine {
    let target = action.target.as_ref();
    let object = target.and_then(|(table, payload)| AnyObject::decode(*table, payload).ok());
    ActionLine {
        action: match action.action {
            Some(Action::Create) => "create",
            Some(Action::Update) => "update",
            Some(Action::Remove) => "remove",
            None => "unknown",
        },
        table: target.map_or("", |(table, _)| {
            table_name_of_row(*table, || object.clone())
        }),
        id: object.as_ref().map_or("", AnyObject::id).to_owned(),
        name: object
            .as_ref()
            .and_then(AnyObject::name)
            .unwrap_or_default()
            .into_owned(),
        bytes: target.map_or(0, |(_, payload)| payload.len()),
        object,
    }
}

fn member_change(change: &raftpb::ConfChange) -> MemberChange {
    use raftpb::ConfChangeType as Type;
    // The context of a removal may be absent or hold only the raft ID.
    let member = RaftMember::decode(change.context()).unwrap_or_default();
    MemberChange {
        change: match Type::try_from(change.r#type.unwrap_or_default()) {
            Ok(Type::ConfChangeAddNode) => "add",
            Ok(Type::ConfChangeAddLearnerNode) => "add_learner",
            Ok(Type::ConfChangeUpdateNode) => "update",
            Ok(Type::ConfChangeRemoveNode) => "remove",
            Err(_) => "unknown",
        },
        raft_id: change.node_id.unwrap_or_default(),
        node_id: member.node_id,
        address: member.addr,
    }
}
