//! An in-memory index of the history's change records by time.
//!
//! The rows are stored by object, so the newest 100 could be anywhere among them.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use prost_types::Timestamp;

use super::row::Part;
use crate::api::admin::HistoryRecord;
use crate::storage::{AnyObject, Derived, RecordTable, Stored, Subject};

/// A record's raft index and the hash of its object, which together make up its ID.
type Position = (u64, [u8; 16]);

/// The fields of a record by which queries filter.
struct Entry {
    /// A hash of the stack's name, which takes less memory than the name.
    stack: u64,
    time: Timestamp,
}

/// All change records, oldest first.
#[derive(Default)]
pub(super) struct Timeline {
    entries: BTreeMap<Position, Entry>,
    hasher: RandomState,
}

impl Derived for Timeline {
    const SUBJECTS: &'static [Subject] = &[Subject::Records(RecordTable::History)];

    fn observe(&mut self, _: Subject, id: &str, object: Option<&AnyObject>) {
        let Some(position) = position_of(id) else {
            return;
        };
        match object.and_then(Stored::<HistoryRecord>::of) {
            Some(Stored { record, .. }) => {
                let stack = self.hasher.hash_one(record.stack.as_str());
                let time = record.time.unwrap_or_default();
                self.entries.insert(position, Entry { stack, time });
            }
            None => _ = self.entries.remove(&position),
        }
    }
}

impl Timeline {
    /// Returns the IDs of the newest `limit` records whose index and time pass `is_wanted`, and of
    /// any others in the same transaction as the oldest of them. An empty `stack` selects all.
    pub(super) fn newest(
        &self,
        stack: &str,
        limit: usize,
        is_wanted: impl Fn(u64, Timestamp) -> bool,
    ) -> Vec<String> {
        let stack = (!stack.is_empty()).then(|| self.hasher.hash_one(stack));
        let prefix = Part::Changes.prefix();
        let mut ids = Vec::new();
        let mut oldest_index = 0;
        for (&(index, hash), entry) in self.entries.iter().rev() {
            if ids.len() >= limit && index != oldest_index {
                break;
            }
            if stack.is_none_or(|stack| stack == entry.stack) && is_wanted(index, entry.time) {
                let hash = u128::from_be_bytes(hash);
                ids.push(format!("{prefix}{hash:032x}/{:016x}", !index));
                oldest_index = index;
            }
        }
        ids
    }
}

/// Parses the ID of a change record. Returns `None` for other rows.
fn position_of(id: &str) -> Option<Position> {
    let (hash, complement) = id.strip_prefix(&Part::Changes.prefix())?.split_once('/')?;
    let index = !u64::from_str_radix(complement, 16).ok()?;
    Some((index, u128::from_str_radix(hash, 16).ok()?.to_be_bytes()))
}
