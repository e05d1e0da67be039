//! Owned RocksDB snapshots and range iterators.

use std::sync::Arc;

use rocksdb::{DBRawIterator, PrefixRange, ReadOptions, Snapshot};

use super::{ColumnFamily, Db, DbError, decode_record};
use crate::storage::codec::Record;

self_cell::self_cell!(
    struct OwnedSnapshot {
        owner: Arc<Db>,
        #[covariant]
        dependent: Snapshot,
    }
);

/// A point-in-time snapshot that keeps its database open.
pub struct View(OwnedSnapshot);

impl View {
    pub(super) fn new(db: Arc<Db>) -> View {
        View(OwnedSnapshot::new(db, |db| db.db.snapshot()))
    }

    fn snapshot(&self) -> &Snapshot<'_> {
        self.0.borrow_dependent()
    }

    pub fn db(&self) -> &Arc<Db> {
        self.0.borrow_owner()
    }

    pub fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Vec<u8>>, DbError> {
        let family = self.db().family(family);
        self.snapshot()
            .get_cf(family, key)
            .map_err(|error| self.db().read_error("read from", error))
    }

    /// Reads several keys, which must be sorted. Each block is read at most once.
    pub(crate) fn get_many<'k>(
        &self,
        family: ColumnFamily,
        keys: impl IntoIterator<Item = &'k [u8]>,
    ) -> Result<Vec<Option<Vec<u8>>>, DbError> {
        const SORTED: bool = true;
        let db = self.db();
        let family = db.family(family);
        let mut options = ReadOptions::default();
        options.set_verify_checksums(true);
        options.set_snapshot(self.snapshot());

        let values = db
            .db
            .batched_multi_get_cf_opt(family, keys, SORTED, &options);
        let values = values.into_iter().map(|value| {
            let value = value.map_err(|error| db.read_error("read from", error))?;
            Ok(value.map(|value| value.to_vec()))
        });
        values.collect()
    }

    /// Reads and decodes a record of the `meta` column family.
    pub fn record<R: Record>(&self, key: &[u8]) -> Result<Option<R>, DbError> {
        self.get(ColumnFamily::Meta, key)?
            .map(|bytes| decode_record(self.db().path(), key, &bytes))
            .transpose()
    }

    /// Iterates over a column family without filling the block cache.
    pub(crate) fn all_rows(&self, family: ColumnFamily) -> Rows<'_> {
        self.scan_prefix(family, &[], false)
    }

    /// Iterates over the keys that start with `prefix`, and fills the block cache if `fill_cache`
    /// is set.
    pub(crate) fn scan_prefix(
        &self,
        family: ColumnFamily,
        prefix: &[u8],
        fill_cache: bool,
    ) -> Rows<'_> {
        let handle = self.db().family(family);
        let mut options = ReadOptions::default();
        options.set_iterate_range(PrefixRange(prefix));
        options.fill_cache(fill_cache);
        let mut iterator = self.snapshot().raw_iterator_cf_opt(handle, options);
        iterator.seek_to_first();
        Rows {
            db: self.db(),
            iterator,
            consumed: false,
        }
    }

    /// Iterates over the keys that start with `prefix`, filling the block cache.
    pub fn rows_with_prefix(&self, family: ColumnFamily, prefix: &[u8]) -> Rows<'_> {
        self.scan_prefix(family, prefix, true)
    }

    /// Calls `visit` with each row whose key starts with `prefix`, and with an error for each range
    /// of keys that cannot be read, until `visit` fails.
    pub(crate) fn each_readable<E>(
        &self,
        family: ColumnFamily,
        prefix: &[u8],
        mut visit: impl FnMut(Result<Row<'_>, DbError>) -> Result<(), E>,
    ) -> Result<(), E> {
        // A position is the first 16 bytes of a key, as a number. Each seek gets a new cursor,
        // because one that has met a corrupt block can repeat that error for an intact one.
        let cursor_at = |position: u128| {
            let mut rows = self.scan_prefix(family, prefix, false);
            rows.seek(&position.to_be_bytes());
            rows
        };

        let mut rows = self.scan_prefix(family, prefix, false);
        let mut position = 0;
        loop {
            let error = match rows.next_row() {
                Ok(Some((key, value))) => {
                    let start = std::array::from_fn(|at| key.get(at).copied().unwrap_or(0));
                    position = u128::from_be_bytes(start);
                    visit(Ok((key, value)))?;
                    continue;
                }
                Ok(None) => return Ok(()),
                Err(error) => error,
            };

            // Report the error, and resume at the next position from which a row can be read.
            visit(Err(error))?;
            let Some(next) = first_after(position, |at| cursor_at(at).next_row().is_ok()) else {
                return Ok(());
            };
            rows = cursor_at(next);
            position = next;
        }
    }
}

/// Returns the first readable position after `failed`. RocksDB cannot step over a corrupt block, so
/// this gallops past it and then bisects.
fn first_after(mut failed: u128, is_readable: impl Fn(u128) -> bool) -> Option<u128> {
    let mut steps = (0..u128::BITS).map(|bit| failed.saturating_add(1 << bit));
    let mut readable = steps.find(|position| *position > failed && is_readable(*position))?;
    while failed + 1 < readable {
        let middle = failed.midpoint(readable);
        if is_readable(middle) {
            readable = middle;
        } else {
            failed = middle;
        }
    }
    Some(readable)
}

/// Returns the smallest key after all keys that start with `prefix`, if any.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != 0xff)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

/// Key and value of a row.
pub type Row<'a> = (&'a [u8], &'a [u8]);

/// A cursor over a key range.
pub struct Rows<'a> {
    db: &'a Db,
    iterator: DBRawIterator<'a>,
    /// True if the current row has been returned, so the next call must advance.
    consumed: bool,
}

impl<'a> Rows<'a> {
    /// Returns the next row, or `None` at the end. Corruption, which silently ends a RocksDB
    /// iterator, is returned as an error.
    pub fn next_row(&mut self) -> Result<Option<Row<'_>>, DbError> {
        if self.consumed {
            self.iterator.next();
        }
        self.consumed = self.iterator.valid();
        if !self.consumed {
            self.iterator
                .status()
                .map_err(|error| self.db.read_error("scan", error))?;
        }
        Ok(self.iterator.item())
    }

    /// Positions the cursor so that the next row is the first at or after `key`.
    pub(crate) fn seek(&mut self, key: &[u8]) {
        self.iterator.seek(key);
        self.consumed = false;
    }
}
