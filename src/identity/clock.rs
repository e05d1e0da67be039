//! The wall clock used for certificate validity.
//!
//! All validity checks read a [`Clock`] instead of the system time, so tests can apply an offset or
//! follow tokio's virtual time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::api::time;

/// A source of wall-clock time.
#[derive(Clone, Debug, Default)]
pub struct Clock {
    #[cfg(test)]
    source: tests::Source,
}

impl Clock {
    pub fn system() -> Clock {
        Clock::default()
    }

    /// Returns the current time. Unit tests substitute their own version.
    #[cfg(not(test))]
    pub fn now(&self) -> SystemTime {
        time::system_now()
    }

    /// Returns the current Unix time in seconds.
    pub fn unix_secs(&self) -> i64 {
        unix_secs(self.now())
    }
}

impl rustls::time_provider::TimeProvider for Clock {
    fn current_time(&self) -> Option<rustls_pki_types::UnixTime> {
        let secs = u64::try_from(self.unix_secs()).unwrap_or(0);
        Some(rustls_pki_types::UnixTime::since_unix_epoch(
            Duration::from_secs(secs),
        ))
    }
}

/// Converts `time` to Unix seconds. Times before 1970 become 0.
pub(crate) fn unix_secs(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| {
        i64::try_from(since.as_secs()).unwrap_or(i64::MAX)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;

    #[derive(Clone, Debug, Default)]
    pub(super) struct Source {
        /// The offset from the system time, shared by clones.
        offset_secs: Arc<AtomicI64>,
        /// If set, the clock follows tokio's virtual time instead of the system time. Holds the
        /// moment at which the clock started, as wall-clock time and as virtual time.
        virtual_start: Option<(SystemTime, tokio::time::Instant)>,
    }

    impl Clock {
        /// Returns the system clock shifted by `offset_secs`.
        pub(crate) fn with_offset(offset_secs: i64) -> Clock {
            let clock = Clock::system();
            clock.set_offset(offset_secs);
            clock
        }

        /// Returns a clock that starts at `base` and advances with tokio's clock.
        pub(crate) fn following_tokio(base: SystemTime) -> Clock {
            let mut clock = Clock::system();
            clock.source.virtual_start = Some((base, tokio::time::Instant::now()));
            clock
        }

        /// Changes the offset of this clock and its clones. A clock that follows tokio ignores it.
        pub(crate) fn set_offset(&self, offset_secs: i64) {
            self.source
                .offset_secs
                .store(offset_secs, Ordering::Relaxed);
        }

        /// Returns the current time, or 1970-01-01 if the offset overflows.
        pub fn now(&self) -> SystemTime {
            if let Some((base, started_at)) = self.source.virtual_start {
                return base + started_at.elapsed();
            }
            let offset = self.source.offset_secs.load(Ordering::Relaxed);
            let distance = Duration::from_secs(offset.unsigned_abs());
            let now = time::system_now();
            let shifted = if offset < 0 {
                now.checked_sub(distance)
            } else {
                now.checked_add(distance)
            };
            shifted.unwrap_or(UNIX_EPOCH)
        }
    }

    #[test]
    fn offset_applies_to_all_clones() {
        let clock = Clock::system();
        let clone = clock.clone();
        let before = clone.unix_secs();
        clock.set_offset(86_400);
        let shift_secs = clone.unix_secs() - before;
        // Allow ten seconds of real time between the two readings.
        assert!((86_400..86_410).contains(&shift_secs), "{shift_secs}");
        clock.set_offset(i64::MIN);
        assert_eq!(clone.unix_secs(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn clock_follows_virtual_time() {
        let clock = Clock::following_tokio(UNIX_EPOCH + Duration::from_secs(1_000));
        tokio::time::advance(Duration::from_secs(500)).await;
        assert_eq!(clock.unix_secs(), 1_500);
    }
}
