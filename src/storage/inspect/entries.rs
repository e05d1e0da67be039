//! The entries of the log, one after another, with what they would do or did.
//!
//! Entries are read in runs of bounded size and handed out singly. One that cannot be read is handed out
//! with the reason in its place; the ones behind it are still read. What a line holds of an object is its
//! table and ID, never its content.

use std::ops::{ControlFlow, RangeInclusive};

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};
use serde::Serialize;

use super::Inspection;
use crate::api::raftpb;
use crate::api::types::RaftMember;
use crate::storage::log::{LogError, Overlay, RaftLog};
use crate::storage::recovery::OpenError;
use crate::storage::store::proposal::{self, RawAction};
use crate::storage::tables::object::{Action, AnyObject};

/// Bytes of entries read at once, 1 MiB; a larger entry is read alone.
const RUN_BYTES: u64 = 1 << 20;

/// An entry in a listing.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct EntryLine {
    pub index: u64,
    /// 0 if the entry cannot be read.
    pub term: u64,
    pub kind: EntryKind,
    /// Bytes of its opened content.
    pub bytes: usize,
    /// Known to be committed. The commit index is written lazily, so an entry that is not known to be may
    /// be nevertheless.
    pub committed: bool,
    /// The database holds its effect.
    pub applied: bool,
    pub actions: Vec<ActionLine>,
    /// The change of a configuration entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<MemberChange>,
    /// Why it cannot be read, or why its content makes no sense.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
}

/// What an entry is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryKind {
    /// A leader's first entry, without effect.
    Empty,
    /// A transaction.
    Request,
    /// A change of the group's members.
    Configuration,
    Unknown,
}

impl EntryKind {
    pub fn name(self) -> &'static str {
        match self {
            EntryKind::Empty => "empty",
            EntryKind::Request => "request",
            EntryKind::Configuration => "configuration",
            EntryKind::Unknown => "unknown",
        }
    }
}

/// What a transaction does to one object.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ActionLine {
    /// `create`, `update`, `remove`; `unknown` fails the entry.
    pub action: &'static str,
    /// Empty if no known kind of object is named.
    pub table: &'static str,
    pub id: String,
    /// Bytes of the object.
    pub bytes: usize,
    /// The object itself, with all its secrets.
    #[serde(skip)]
    pub object: Option<AnyObject>,
}

/// What a configuration entry does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberChange {
    /// `add`, `add_learner`, `update`, `remove` or `unknown`.
    pub change: &'static str,
    pub raft_id: u64,
    /// Empty if the entry does not say.
    pub node_id: String,
    pub address: String,
}

impl Inspection {
    /// Indexes of the entries that the log holds; empty if it holds none.
    pub fn entry_range(&self) -> Result<RangeInclusive<u64>, OpenError> {
        let log = self.log()?;
        Ok(log.first_index()..=log.last_index())
    }

    /// Highest entry known to be committed, as the log says; more may be.
    pub fn commit_index(&self) -> Result<u64, OpenError> {
        Ok(self.log()?.hard_state().commit)
    }

    /// Calls `f` with every entry of a range, in order, as far as the log holds it.
    pub fn each_entry(
        &self,
        range: RangeInclusive<u64>,
        mut f: impl FnMut(EntryLine) -> ControlFlow<()>,
    ) -> Result<(), OpenError> {
        let log = self.log()?;
        let applied = self.applied_index();
        let commit = log.hard_state().commit.max(applied);
        each_raw(log, range, |index, entry| {
            f(line_of(index, entry, commit, applied))
        });
        Ok(())
    }

    /// Calls `f` with every entry of the log as it was appended, in order; with the reason in the place of
    /// one that cannot be read.
    pub fn each_raw_entry(
        &self,
        mut f: impl FnMut(Result<Entry, LogError>) -> ControlFlow<()>,
    ) -> Result<(), OpenError> {
        let log = self.log()?;
        each_raw(log, 0..=u64::MAX, |_, entry| f(entry));
        Ok(())
    }

    fn log(&self) -> Result<&RaftLog<Overlay>, OpenError> {
        let log = self.engines.log.as_ref();
        log.map_err(|error| OpenError::Part(error.to_string()))
    }

    /// The last entry whose effect the database holds; 0 if there is no database to look at.
    fn applied_index(&self) -> u64 {
        let applied = self.engines.db.as_ref().ok().map(|db| db.applied());
        applied
            .and_then(Result::ok)
            .map_or(0, |applied| applied.index)
    }
}

fn each_raw(
    log: &RaftLog<Overlay>,
    range: RangeInclusive<u64>,
    f: impl FnMut(u64, Result<Entry, LogError>) -> ControlFlow<()>,
) {
    let first = log.first_index().max(*range.start());
    let last = log.last_index().min(*range.end());
    let read = |low, high| log.entries(low, high, RUN_BYTES);
    each_read(first, last, read, f);
}

/// Calls `f` with the entries from `first` to `last`. `read` gets some of `[low, high)`, at least the first one.
fn each_read(
    first: u64,
    last: u64,
    read: impl Fn(u64, u64) -> Result<Vec<Entry>, LogError>,
    mut f: impl FnMut(u64, Result<Entry, LogError>) -> ControlFlow<()>,
) {
    let (mut next, mut one_by_one) = (first, false);
    while next <= last {
        let high = if one_by_one { next + 1 } else { last + 1 };
        let entries = match read(next, high) {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            // To find which one is broken. It stays so: whatever fails is looked for in all files of the log.
            Err(_) if !one_by_one => {
                one_by_one = true;
                continue;
            }
            Err(error) => vec![Err(error)],
        };
        for entry in entries {
            if f(next, entry).is_break() {
                return;
            }
            next += 1;
        }
    }
}

fn line_of(index: u64, entry: Result<Entry, LogError>, commit: u64, applied: u64) -> EntryLine {
    let mut line = EntryLine {
        index,
        term: 0,
        kind: EntryKind::Unknown,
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
    (line.term, line.bytes) = (entry.term, entry.data.len());
    match entry.get_entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => line.kind = EntryKind::Empty,
        EntryType::EntryNormal => {
            line.kind = EntryKind::Request;
            match proposal::decode(entry.data) {
                Ok(request) => line.actions = request.actions.iter().map(action_line).collect(),
                Err(error) => line.unreadable = Some(format!("no request of the store: {error}")),
            }
        }
        EntryType::EntryConfChange => {
            line.kind = EntryKind::Configuration;
            match raftpb::ConfChange::decode(entry.data) {
                Ok(change) => line.change = Some(member_change(&change)),
                Err(error) => line.unreadable = Some(format!("no change of the members: {error}")),
            }
        }
        EntryType::EntryConfChangeV2 => {}
    }
    line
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
        table: target.map_or("", |(table, _)| table.name()),
        id: object
            .as_ref()
            .map_or_else(String::new, |object| object.id().to_owned()),
        bytes: target.map_or(0, |(_, payload)| payload.len()),
        object,
    }
}

fn member_change(change: &raftpb::ConfChange) -> MemberChange {
    use raftpb::ConfChangeType as Type;
    // A removal names nobody.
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

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_broken_entry_fails_once_by_itself_and_once_with_others() {
        let failures = Cell::new(0);
        let read = |low: u64, high: u64| match (low..high).contains(&700) {
            true => {
                failures.set(failures.get() + 1);
                Err(LogError::Unavailable {
                    index: 700,
                    last: 699,
                })
            }
            false => Ok((low..high).map(|_| Entry::default()).collect()),
        };
        let (mut whole, mut broken) = (0, Vec::new());
        each_read(1, 1000, read, |index, entry| {
            match entry {
                Ok(_) => whole += 1,
                Err(_) => broken.push(index),
            }
            ControlFlow::Continue(())
        });
        assert_eq!((whole, broken), (999, vec![700]));
        assert_eq!(failures.get(), 2);
    }
}
