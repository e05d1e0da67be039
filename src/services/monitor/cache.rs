//! A cache that bounds the CPU time spent on monitoring.

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Mutex;

use crate::runtime::blocking;

/// The lifetime of a value, as a multiple of the time that it took to compute.
const LIFETIME_FACTOR: u32 = 9;

/// A value whose recomputation takes at most a tenth of one core, however large the cluster is and
/// however many clients poll it. The value is stored with its expiry time.
pub(super) struct Cache<T>(Arc<Mutex<Option<(T, Instant)>>>);

impl<T: Clone + Send + 'static> Cache<T> {
    pub(crate) fn new() -> Cache<T> {
        Cache(Arc::default())
    }

    /// Returns the value, running `compute` on the blocking pool if it has expired.
    pub(crate) async fn get(&self, compute: impl FnOnce() -> T + Send + 'static) -> T {
        self.get_if(|_| true, compute).await
    }

    /// Like [`Cache::get`], but waits for a value to expire if `is_wanted` is false for it.
    pub(crate) async fn get_if(
        &self,
        is_wanted: impl Fn(&T) -> bool,
        compute: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let mut entry = self.0.clone().lock_owned().await;
        if let Some((value, expiry)) = entry.clone() {
            if Instant::now() < expiry && is_wanted(&value) {
                return value;
            }
            tokio::time::sleep(expiry.saturating_duration_since(Instant::now())).await;
        }
        // The closure owns the lock, so cancelled requests cannot start concurrent computations.
        blocking(move || {
            let start = Instant::now();
            let value = compute();
            let expiry = Instant::now() + start.elapsed() * LIFETIME_FACTOR;
            *entry = Some((value.clone(), expiry));
            value
        })
        .await
    }
}
