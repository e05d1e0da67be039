//! The upgrade of databases from layout (format version) 2, which swarmd 0.1 wrote.
//!
//! Layout 2 has the same rows, but more index entries per task. This release ignores the extra
//! entries, so a layout 2 database can be inspected as it is. It does not update them either, and
//! 0.1 must not read them once they are stale. Before the first write, the database is therefore
//! marked with the current layout, which 0.1 refuses to open.

use std::sync::{Arc, LazyLock};

use super::keys::{Index, LookupKeyBuilder};
use super::table::Table;
use crate::storage::StoreError;
use crate::storage::db::{ColumnFamily, Db};

/// The kind byte of the records in which layout 2 kept a copy of a few task fields.
const TASK_DIGEST: u8 = 0x80;

const DELETES_PER_BATCH: usize = 10_000;

/// The key prefixes in the index column family that only layout 2 uses.
static OBSOLETE_PREFIXES: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let index = |index| LookupKeyBuilder::new(Table::Task, index);
    vec![
        index(Index::Name).bytes(),
        index(Index::Runtime).bytes(),
        index(Index::Secret).bytes(),
        index(Index::Config).bytes(),
        // The entries of tasks without a node.
        index(Index::Node).text("").bytes(),
        index(Index::DesiredState).bytes(),
        index(Index::TaskState).bytes(),
        vec![Table::Task as u8, TASK_DIGEST],
    ]
});

/// Returns true if an index key is left over from layout 2.
pub fn is_obsolete(key: &[u8]) -> bool {
    OBSOLETE_PREFIXES
        .iter()
        .any(|prefix| key.starts_with(prefix))
}

/// Marks a writable database with the current layout and deletes obsolete entries. If this is
/// interrupted, the next call continues.
pub fn upgrade(db: &Arc<Db>) -> Result<(), StoreError> {
    if db.is_read_only() {
        return Ok(());
    }
    db.upgrade_schema_version()?;
    let view = db.view();
    let mut changes = db.changes();
    for prefix in OBSOLETE_PREFIXES.iter() {
        let mut entries = view.rows_with_prefix(ColumnFamily::Idx, prefix);
        while let Some((key, _)) = entries.next_row()? {
            changes.delete(ColumnFamily::Idx, key);
            if changes.len() >= DELETES_PER_BATCH {
                std::mem::replace(&mut changes, db.changes()).commit()?;
            }
        }
    }
    if !changes.is_empty() {
        changes.commit()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Task;
    use crate::storage::db::{Schema, meta};
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn opening_layout_2_deletes_only_obsolete_entries() {
        let mut store = TestStore::new();
        let task = Task {
            id: "task".into(),
            service_id: "service".into(),
            node_id: "node".into(),
            ..Default::default()
        };
        store.update(|tx| tx.create(task)).await.unwrap();
        let obsolete = OBSOLETE_PREFIXES.iter();
        let obsolete = Vec::from_iter(obsolete.map(|prefix| [prefix, &b"task"[..]].concat()));

        // Version 3 is the current layout. It has obsolete entries after an interrupted upgrade.
        for version in [2, 3] {
            {
                let db = store.db();
                let mut changes = db.changes();
                let schema = Schema {
                    version,
                    created_by: "0.1.0".into(),
                };
                changes.put_record(meta::SCHEMA, &schema).unwrap();
                for key in &obsolete {
                    changes.put(ColumnFamily::Idx, key, &[]);
                }
                changes.commit().unwrap();
            }

            store = store.reopen();
            let db = store.db();
            assert_eq!(
                db.record::<Schema>(meta::SCHEMA).unwrap().unwrap().version,
                3
            );
            for key in &obsolete {
                assert!(db.get(ColumnFamily::Idx, key).unwrap().is_none());
            }
            assert_eq!(store.len(Table::Task), 1);
            assert!(store.check().unwrap().is_clean());
        }
    }
}
