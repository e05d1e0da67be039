//! Comparison of the objects in two state directories.

use std::ops::ControlFlow;

use super::Inspection;
use crate::storage::tables::diff::{Difference, Summary, diff_table};
use crate::storage::{StoreError, Table};

/// Calls `f` with each difference, in table and ID order, until it breaks. Returns a summary of
/// each table that was compared in full.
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
