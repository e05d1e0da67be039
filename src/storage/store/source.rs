//! The reads that views and transactions have in common.

use std::sync::Arc;

use crate::storage::StoreError;
use crate::storage::tables::counts::TaskCounts;
use crate::storage::tables::{By, StoreObject};

/// A view or a transaction, for decisions that are both made and explained.
pub(crate) trait Source {
    fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError>;

    fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError>;

    /// Returns true if a matching object passes `test`, and reads no further then.
    fn any<T: StoreObject>(
        &self,
        by: By,
        test: impl FnMut(Arc<T>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError>;

    /// Returns a service's task counts by state, without the changes that are not yet applied.
    fn task_counts(&self, service_id: &str) -> TaskCounts;

    /// Returns the IDs of the services whose removal is applied and that still have tasks.
    fn removed_service_ids(&self) -> impl Iterator<Item = &str>;
}
