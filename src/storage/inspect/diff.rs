//! Comparison of the objects in two state directories.

use std::ops::ControlFlow;

use super::Inspection;
use crate::storage::tables::diff::{Difference, Summary, diff_table};
use crate::storage::{StoreError, Table};

/// Calls `f` with each difference, by table and ID. Returns a summary of each completed table.
pub fn diff(
    first: &Inspection,
    second: &Inspection,
    mut f: impl FnMut(Table, Difference) -> ControlFlow<()>,
) -> Result<Vec<Summary>, StoreError> {
    let first = first.require_database()?.view();
    let second = second.require_database()?.view();
    let mut summaries = Vec::new();
    for table in Table::ALL {
        match diff_table(table, &first, &second, &mut f)? {
            Some(summary) => summaries.push(summary),
            None => break,
        }
    }
    Ok(summaries)
}
