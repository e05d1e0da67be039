//! Background reclamation of the disk space of deleted objects.
//!
//! RocksDB compacts in response to the volume of writes. Deletions are tiny, so on a quiet cluster
//! their space would never be freed. This task therefore runs *passes* that compact the database
//! explicitly ([`Store::reclaim_space`]).

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::runtime::blocking;
use crate::storage::Store;

/// The interval between checks.
const INTERVAL: Duration = Duration::from_secs(10);
/// A store that applied more raft entries than this in one interval is too busy to compact.
const QUIET_ENTRIES_MAX: u64 = 100;
/// A pass is followed by a pause this many times as long, which bounds its share of disk I/O.
const PAUSE_FACTOR: u32 = 100;
/// The longest pause, so that one slow pass does not delay the next for hours.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Reclaims space whenever the store has changed and become quiet, until `stop` is cancelled.
pub(crate) async fn run(store: Store, stop: CancellationToken) {
    let mut applied_index = store.applied();
    let mut index_at_last_pass = 0;
    let mut next_pass_at = Instant::now();
    while let Some(()) = stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await {
        let previous_index = std::mem::replace(&mut applied_index, store.applied());
        let start = Instant::now();
        if applied_index == index_at_last_pass
            || applied_index > previous_index + QUIET_ENTRIES_MAX
            || start < next_pass_at
        {
            continue;
        }

        index_at_last_pass = applied_index;
        let store = store.clone();
        let stop = stop.clone();
        match blocking(move || store.reclaim_space(&|| stop.is_cancelled())).await {
            Ok(true) => tracing::info!(elapsed = ?start.elapsed(), "reclaimed database space"),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to reclaim database space"),
        }

        next_pass_at = Instant::now() + PAUSE_MAX.min(start.elapsed() * PAUSE_FACTOR);
    }
}
