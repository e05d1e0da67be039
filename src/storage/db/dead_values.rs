//! Deleted and overwritten values, which RocksDB keeps until it compacts their files.

use std::ops::Range;

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{BottommostLevelCompaction, CompactOptions, ReadOptions};

use super::{ColumnFamily, Db, DbError};

impl Db {
    /// Returns whether the database holds a dead value or a deletion in a range of keys. Reads the
    /// whole range.
    pub(in crate::storage) fn has_dead_values(
        &self,
        family: ColumnFamily,
        keys: Range<&[u8]>,
    ) -> Result<bool, DbError> {
        let mut options = ReadOptions::default();
        options.set_iterate_range(keys);
        options.fill_cache(false);

        // These counters belong to this thread.
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counters = PerfContext::default();
        counters.reset();

        let mut rows = self.db.raw_iterator_cf_opt(self.family(family), options);
        let mut live = 0;
        rows.seek_to_first();
        while rows.valid() {
            live += 1;
            rows.next();
        }
        let status = rows.status();
        status.map_err(|error| self.read_error("scan", error))?;

        // An iterator counts each entry that it leaves, including the live ones. If it ever counted
        // less, the answer would err on the safe side.
        let passed = counters.metric(PerfMetric::InternalKeySkippedCount)
            + counters.metric(PerfMetric::InternalDeleteSkippedCount);
        Ok(passed != live)
    }

    /// Rewrites the files that hold a range of keys, without the dead values that no view needs.
    pub(in crate::storage) fn rewrite(
        &self,
        family: ColumnFamily,
        keys: Range<&[u8]>,
    ) -> Result<(), DbError> {
        self.flush()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_cf_opt(
            self.family(family),
            Some(keys.start),
            Some(keys.end),
            &options,
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::db::DbOptions;
    use crate::storage::testutil::ring;

    #[test]
    fn deleted_or_overwritten_value_is_found_in_its_range_until_a_rewrite() {
        const FAMILY: ColumnFamily = ColumnFamily::Obj;
        for (key, new_value) in [(b"b", None), (b"b", Some(b"new")), (b"c", None)] {
            let dir = tempfile::tempdir().unwrap();
            let db = Db::create(dir.path(), &ring(), &DbOptions::default()).unwrap();
            let has_dead = |start: &[u8], end: &[u8]| db.has_dead_values(FAMILY, start..end);

            let mut changes = db.changes();
            for key in [b"a", b"b", b"c", b"d"] {
                changes.put(FAMILY, key, b"old");
            }
            changes.commit().unwrap();
            db.flush().unwrap();
            assert!(!has_dead(b"a", b"z").unwrap());

            let mut changes = db.changes();
            match new_value {
                Some(value) => changes.put(FAMILY, key, value),
                None => changes.delete(FAMILY, key),
            }
            changes.commit().unwrap();
            db.flush().unwrap();
            assert!(has_dead(b"b", b"d").unwrap(), "{key:?} {new_value:?}");
            assert!(!has_dead(b"a", b"b").unwrap() && !has_dead(b"d", b"z").unwrap());

            db.rewrite(FAMILY, &b"b"[..]..b"d").unwrap();
            assert!(!has_dead(b"a", b"z").unwrap());
        }
    }
}
