//! Comparison of the objects in two state directories.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::Inspection;
use crate::storage::db::Db;
use crate::storage::tables::diff::{Difference, Summary, diff_table};
use crate::storage::{OpenError, Table};

/// Calls `f` with each difference, by table and ID. Returns a summary of each completed table.
pub fn diff(
    first: &Inspection,
    second: &Inspection,
    mut f: impl FnMut(Table, Difference) -> ControlFlow<()>,
) -> Result<Vec<Summary>, OpenError> {
    let first = first.require_database()?.view();
    let second = second.require_database()?.view();
    let mut summaries = Vec::new();
    for table in Table::ALL {
        match diff_table(table, &first, &second, &mut f)
            .map_err(|error| OpenError::Other(error.to_string()))?
        {
            Some(summary) => summaries.push(summary),
            None => break,
        }
    }
    Ok(summaries)
}

impl Inspection {
    fn require_database(&self) -> Result<&Arc<Db>, OpenError> {
        let db = self.stores.db.as_ref();
        db.map_err(|error| OpenError::Other(error.to_string()))
    }
}
