//! The reads that views and transactions have in common.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::api::types::Extension;
use crate::storage::StoreError;
use crate::storage::records::{Query, Record, Stored, encoding};
use crate::storage::tables::counts::TaskCounts;
use crate::storage::tables::{AnyObject, By, StoreObject};

/// A view or a transaction. Code that is generic over this trait can make a decision inside a
/// transaction, and explain the same decision from a read-only view.
pub(crate) trait Source {
    fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError>;

    fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError>;

    fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError>;

    /// Returns whether any matching object passes `test`. Stops reading at the first that does.
    fn any<T: StoreObject>(
        &self,
        by: By,
        test: impl FnMut(Arc<T>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError>;

    /// Returns the record with this key, unless it is missing or cannot be decoded.
    fn get_record<R: Record>(&self, key: R::Key<'_>) -> Result<Option<R>, StoreError> {
        let row = self.get(&R::id_of(key))?.map(AnyObject::Resource);
        Ok(row.and_then(|row| Some(Stored::of(&row)?.record)))
    }

    /// Returns the record with this key, or an empty one where [`Source::get_record`] has none.
    fn record_or_default<R: Record>(&self, key: R::Key<'_>) -> Result<R, StoreError> {
        Ok(self.get_record(key)?.unwrap_or_default())
    }

    /// Returns the matching records that can be decoded, in index order.
    fn find_records<R: Record>(&self, query: Query<R>) -> Result<Vec<Stored<R>>, StoreError> {
        let mut found = Vec::new();
        self.each_record(query, |stored| found.push(stored))?;
        Ok(found)
    }

    /// Streams the results of [`Source::find_records`] to `f` without collecting them in memory.
    fn each_record<R: Record>(
        &self,
        query: Query<R>,
        mut f: impl FnMut(Stored<R>),
    ) -> Result<(), StoreError> {
        self.try_each_record(query, |stored| {
            f(stored);
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Streams like [`Source::each_record`] until `f` breaks or fails.
    fn try_each_record<R: Record>(
        &self,
        query: Query<R>,
        mut f: impl FnMut(Stored<R>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<(), StoreError> {
        let visit = |row| match Stored::of(&AnyObject::Resource(row)) {
            Some(stored) => Ok(f(stored)?.is_break()),
            None => Ok(false),
        };
        self.any(query.0, visit).map(drop)
    }

    /// Fails with [`StoreError::Undecodable`] if [`Source::find_records`] would leave a match out.
    fn require_decodable<R: Record>(&self, query: Query<R>) -> Result<(), StoreError> {
        for row in self.find(query.0)?.into_iter().map(AnyObject::Resource) {
            if encoding::row_of::<R>(&row).is_some() && Stored::<R>::of(&row).is_none() {
                let record = format!("{} record {}", R::TABLE.name(), row.id());
                return Err(StoreError::Undecodable(record));
            }
        }
        Ok(())
    }

    /// Returns the salt of the hashes in the history's IDs, which is empty until that table exists.
    fn history_salt(&self) -> Result<String, StoreError> {
        let table = self.get::<Extension>(encoding::HISTORY_EXTENSION_ID)?;
        let salt = table.and_then(|table| {
            table
                .annotations()
                .labels
                .get(encoding::SALT_LABEL)
                .cloned()
        });
        Ok(salt.unwrap_or_default())
    }

    /// Returns a service's task counts by state, without the changes that are not yet applied.
    fn task_counts(&self, service_id: &str) -> TaskCounts;

    /// Returns the IDs of the services whose removal is applied and that still have tasks.
    fn removed_service_ids(&self) -> impl Iterator<Item = &str>;
}
