//! Comparison of the objects in two databases, as a constant-memory merge in ID order. Unknown
//! protobuf fields are compared only by presence, and one that is zero or empty counts as absent.
//! Raft logs are not compared.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use serde::Serialize;

use super::object::AnyObject;
use super::rows::{self, DecryptedRow};
use super::table::Table;
use crate::api::unknown::UnknownFields;
use crate::storage::StoreError;
use crate::storage::db::{Rows, View};
use crate::storage::records::encoding::table_name_of_row;

/// An object that differs between the two databases.
#[derive(Debug, Clone, PartialEq)]
pub enum Difference {
    /// Only the second database has it.
    Added(AnyObject),
    /// Only the first database has it.
    Removed(AnyObject),
    Changed {
        old: AnyObject,
        new: AnyObject,
    },
    /// The row cannot be read on one side.
    Unreadable {
        side: Side,
        reason: String,
    },
}

/// One of the two compared databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Side {
    First,
    Second,
}

/// Per-table counts of equal and differing objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct DiffSummary {
    pub table: &'static str,
    pub same: u64,
    pub added: u64,
    pub removed: u64,
    pub changed: u64,
    pub unreadable: u64,
}

impl DiffSummary {
    /// Returns true if all readable objects are equal.
    pub fn is_same(&self) -> bool {
        self.added + self.removed + self.changed == 0
    }
}

/// Calls `f` with each difference in a table, in ID order. Returns a summary for each
/// [name](table_name_of_row) that its rows have, or `None` if `f` stops early.
pub(in crate::storage) fn diff_table(
    table: Table,
    first: &View,
    second: &View,
    f: &mut impl FnMut(Table, Difference) -> ControlFlow<()>,
) -> Result<Option<Vec<DiffSummary>>, StoreError> {
    let mut summaries = BTreeMap::new();
    let mut old_rows = rows::scan(first, table);
    let mut new_rows = rows::scan(second, table);
    let mut old = next_row(first, &mut old_rows)?;
    let mut new = next_row(second, &mut new_rows)?;

    loop {
        // Take the row with the smaller key, or both rows if their keys are equal.
        let order = match (&old, &new) {
            (None, None) => return Ok(Some(summaries.into_values().collect())),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some((old, _)), Some((new, _))) => old.cmp(new),
        };
        let old_row = old.take_if(|_| order.is_le());
        let new_row = new.take_if(|_| order.is_ge());

        // Records of several kinds share one table, and are counted under their own names.
        let name = table_name_of_row(table, || {
            let (key, row) = new_row.as_ref().or(old_row.as_ref())?;
            row.as_ref().ok()?.decode(key).ok()
        });
        let summary: &mut DiffSummary = summaries.entry(name).or_default();
        summary.table = name;
        for difference in compare(&old_row, &new_row, summary) {
            if f(table, difference).is_break() {
                return Ok(None);
            }
        }

        if old_row.is_some() {
            old = next_row(first, &mut old_rows)?;
        }
        if new_row.is_some() {
            new = next_row(second, &mut new_rows)?;
        }
    }
}

/// A row's key and its decrypted value or read error; `None` if that side has no such row.
type KeyedRow = Option<(Vec<u8>, Result<DecryptedRow, StoreError>)>;

fn next_row(view: &View, cursor: &mut Rows<'_>) -> Result<KeyedRow, StoreError> {
    let row = cursor.next_row()?;
    Ok(row.map(|(key, sealed)| (key.to_vec(), rows::open(view.db(), key, sealed))))
}

/// Compares the two rows of one ID and counts the result in `summary`.
fn compare(old: &KeyedRow, new: &KeyedRow, summary: &mut DiffSummary) -> Vec<Difference> {
    // Identical bytes need no decoding.
    if let (Some((_, Ok(old))), Some((_, Ok(new)))) = (old, new)
        && old.payload == new.payload
    {
        summary.same += 1;
        return Vec::new();
    }

    // Each side is absent (`None`), unreadable (`Err`) or an object.
    let decoded = |row: &KeyedRow, side| {
        let (key, row) = row.as_ref()?;
        let row = row.as_ref().map_err(Clone::clone);
        let object = row.and_then(|row| row.decode(key));
        Some(object.map_err(|error| Difference::Unreadable {
            side,
            reason: error.to_string(),
        }))
    };
    let have_same_unknown_fields = || unknown_fields(old) == unknown_fields(new);

    match (decoded(old, Side::First), decoded(new, Side::Second)) {
        // Equal objects can differ in bytes, because Docker Engines encode maps in random order.
        (Some(Ok(old)), Some(Ok(new))) if old == new && have_same_unknown_fields() => {
            summary.same += 1;
            Vec::new()
        }
        (Some(Ok(old)), Some(Ok(new))) => {
            summary.changed += 1;
            vec![Difference::Changed { old, new }]
        }
        (Some(Ok(old)), None) => {
            summary.removed += 1;
            vec![Difference::Removed(old)]
        }
        (None, Some(Ok(new))) => {
            summary.added += 1;
            vec![Difference::Added(new)]
        }
        (old, new) => {
            summary.unreadable += 1;
            let reasons = [old, new].into_iter().flatten();
            reasons.filter_map(Result::err).collect()
        }
    }
}

/// Describes the fields of a row that this version does not know.
fn unknown_fields(row: &KeyedRow) -> Vec<String> {
    let mut fields = UnknownFields::default();
    if let Some((key, Ok(row))) = row
        && let Some(table) = rows::table_of(key)
    {
        // Tables are named after their message types.
        fields.scan(&format!("{table:?}"), &row.payload);
    }
    fields.report()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_unknown_field_is_a_change() {
        let row = |suffix: &[u8]| {
            let payload = [b"\x0a\x02id", suffix].concat();
            Some((
                vec![Table::Service as u8],
                Ok(DecryptedRow { index: 1, payload }),
            ))
        };
        // Field 99 is unknown. With value 0 it counts as absent, because Engines encode unset fields.
        for (value, changed) in [(1, 1), (0, 0)] {
            let mut summary = DiffSummary::default();
            compare(&row(&[0x98, 0x06, value]), &row(&[]), &mut summary);
            assert_eq!((summary.changed, summary.same), (changed, 1 - changed));
        }
    }

    #[test]
    fn unreadable_row_is_neither_equal_nor_missing() {
        let row = |row| Some((vec![Table::Service as u8], row));
        let unreadable = || row(Err(StoreError::corrupt("bad tag".into())));
        let undecodable = row(Ok(DecryptedRow {
            index: 1,
            payload: vec![0xff],
        }));

        for (old, new, sides) in [
            (unreadable(), None, &[Side::First][..]),
            (None, undecodable, &[Side::Second]),
            (unreadable(), unreadable(), &[Side::First, Side::Second]),
        ] {
            let mut summary = DiffSummary::default();
            let differences = compare(&old, &new, &mut summary);
            let found = differences.iter().map(|difference| match difference {
                Difference::Unreadable { side, .. } => *side,
                other => panic!("{other:?}"),
            });
            assert_eq!(Vec::from_iter(found), sides);
            assert_eq!((summary.unreadable, summary.same), (1, 0));
        }
    }
}
