//! Low-priority background threads and I/O throttling.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::storage::store::{Inner, Store};

/// The nice value of background work.
pub(crate) const NICE: i32 = 10;
/// The time for which each write gets the disk to itself, which is about one sync of an SSD. Beside
/// 60 writes a second, background work therefore sleeps for an eighth of the time.
const SLEEP_PER_WRITE: Duration = Duration::from_millis(2);
/// The highest ratio of sleep time to work time, so that the work ends under any load.
const SLEEP_RATIO_MAX: u32 = 3;
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// Runs `work` on a new low-priority thread. The channel closes without a value if `work` panics.
pub(crate) fn spawn_low_priority<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<oneshot::Receiver<T>> {
    let (done, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.into());
    thread.spawn(move || {
        // On Linux this affects only the calling thread. Failure is harmless.
        let _ = rustix::process::nice(NICE);
        // The caller may have been cancelled.
        let _ = done.send(work());
    })?;
    Ok(result)
}

/// A throttle that pauses background I/O in proportion to the rate of the store's writes.
pub struct IoThrottle {
    /// Weak, because I/O that hangs must not keep the database open.
    store: Weak<Inner>,
    /// The store's applied index at the last call of `pause`.
    applied: u64,
    /// The end of that call, and so the start of the current unit of work.
    resumed_at: Instant,
}

impl IoThrottle {
    pub fn new(store: Store) -> IoThrottle {
        IoThrottle {
            applied: store.applied(),
            resumed_at: Instant::now(),
            store: Arc::downgrade(&store.inner),
        }
    }

    /// Sleeps if the store was written since the last call. Call it after each unit of work.
    pub fn pause(&mut self) {
        std::thread::sleep(self.next_delay());
        self.resumed_at = Instant::now();
    }

    fn next_delay(&mut self) -> Duration {
        let Some(inner) = self.store.upgrade() else {
            return Duration::ZERO;
        };
        let before = std::mem::replace(&mut self.applied, Store { inner }.applied());
        delay_for(
            self.applied.saturating_sub(before),
            self.resumed_at.elapsed(),
        )
    }
}

/// Returns the pause after a unit of work that took `worked`. `writes` is the number of entries
/// that the store has applied since the previous pause began.
fn delay_for(writes: u64, worked: Duration) -> Duration {
    let earned = SLEEP_PER_WRITE * u32::try_from(writes).unwrap_or(u32::MAX);
    earned.min(worked * SLEEP_RATIO_MAX).min(SLEEP_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Service;
    use crate::storage::StoreError;
    use crate::storage::testutil::TestStore;

    #[test]
    fn pause_grows_with_the_writes_up_to_its_limits() {
        let delay_ms = |writes, ms| delay_for(writes, Duration::from_millis(ms)).as_millis();
        assert_eq!(delay_ms(6, 100), 12, "60 writes a second");
        assert_eq!(delay_ms(100, 10), 30, "limited by the work");
        assert_eq!(delay_ms(u64::MAX, 1000), 100, "limited absolutely");
    }

    #[tokio::test]
    async fn pauses_only_after_writes() {
        let store = TestStore::new();
        let mut throttle = IoThrottle::new(store.store());
        assert_eq!(throttle.next_delay(), Duration::ZERO);
        let service = Service {
            id: "a".into(),
            ..Service::default()
        };
        let create = store.update::<_, StoreError>(|tx| tx.create(service));
        create.await.unwrap();
        assert!(!throttle.next_delay().is_zero());
        assert_eq!(throttle.next_delay(), Duration::ZERO);
    }
}
