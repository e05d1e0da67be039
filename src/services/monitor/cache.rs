//! A cache that bounds the CPU time spent on monitoring.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use crate::runtime::blocking;

/// The lifetime of a value, as a multiple of the CPU time that it took to compute. If wall-clock time
/// counted instead, a stall of 8 s would keep stale facts for over a minute, and cause an alarm.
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
            let start = thread_cpu_time();
            let value = compute();
            let cost = thread_cpu_time().saturating_sub(start);
            let expiry = Instant::now() + cost * LIFETIME_FACTOR;
            *entry = Some((value.clone(), expiry));
            value
        })
        .await
    }
}

fn thread_cpu_time() -> Duration {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: The call writes only to `time`, which stays zero if it fails.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stall_does_not_prolong_the_life_of_a_value() {
        const STALL: Duration = Duration::from_millis(500);
        let cache = Cache::new();
        cache.get(|| std::thread::sleep(STALL)).await;
        let ((), expiry) = cache.0.lock().await.unwrap();
        assert!(expiry < Instant::now() + STALL);
    }
}
