//! Background reclamation of the disk space of deleted objects.
//!
//! RocksDB compacts in response to the volume of writes. Deletions are tiny, so on a quiet cluster
//! their space would never be freed.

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
pub async fn run(store: Store, stop: CancellationToken) {
    let (mut applied, mut last_pass_index) = (store.applied(), 0);
    let mut not_before = Instant::now();
    while let Some(()) = stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await {
        let previous = std::mem::replace(&mut applied, store.applied());
        let start = Instant::now();
        if applied == last_pass_index
            || applied > previous + QUIET_ENTRIES_MAX
            || start < not_before
        {
            continue;
        }
        last_pass_index = applied;
        let (store, stop) = (store.clone(), stop.clone());
        match blocking(move || store.reclaim_space(&|| stop.is_cancelled())).await {
            Ok(true) => tracing::info!(elapsed = ?start.elapsed(), "reclaimed database space"),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "failed to reclaim database space"),
        }
        not_before = Instant::now() + PAUSE_MAX.min(start.elapsed() * PAUSE_FACTOR);
    }
}
