//! Conversions between protobuf timestamps and durations, `std::time` and text.
//!
//! A protobuf timestamp has nanoseconds in `0..1_000_000_000`. A protobuf duration has seconds and
//! nanoseconds of the same sign and, unlike a standard duration, may be negative. No function here
//! panics on out-of-range input.
//!
//! # Stored times in the future
//!
//! After a wrong clock has been corrected, the store holds times that have not come yet. Their
//! events have happened all the same, so nothing should wait for the clock to catch up. A time that
//! is more than a minute ahead therefore counts as lying equally far in the past. For example, a
//! task that is dated two hours ahead has run for two hours, and started before any event that the
//! corrected clock has dated. `elapsed` and `precedes` apply this rule.
//!
//! That age is a guess, so code that would kill a process for it checks `is_future` first.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration as StdDuration, SystemTime};

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};
use prost_types::{Duration, Timestamp};

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// Test hook: an environment variable naming a file that holds a clock offset in seconds.
#[cfg(feature = "failpoints")]
const CLOCK_FILE_VARIABLE: &str = "SWARM_TEST_CLOCK_FILE";

/// Maximum magnitude of a duration from a client. Engines and the Docker API use 64-bit
/// nanoseconds, which cover 292 years. Adding that much to a clock cannot overflow.
pub(super) const DURATION_SECONDS_MAX: i64 = i64::MAX / 1_000_000_000;

/// A stored time that is at most this far ahead counts as the present. The managers' clocks differ
/// a little, and a control loop reads the clock before it reads the store.
const SKEW_MAX: StdDuration = StdDuration::from_secs(60);

/// Set only in the process of a plan.
static VIRTUAL_CLOCK: OnceLock<VirtualClock> = OnceLock::new();

/// A wall clock that advances with tokio's clock.
struct VirtualClock {
    /// The wall-clock time at `started`.
    origin: SystemTime,
    started: tokio::time::Instant,
    /// Each reading adds a nanosecond, so that the events of one virtual instant keep their order.
    readings: AtomicU64,
}

/// Makes the wall clock of this whole process follow the clock of the current runtime, for good.
pub(crate) fn follow_runtime_clock() {
    let origin = system_now();
    VIRTUAL_CLOCK.get_or_init(|| VirtualClock {
        origin,
        started: tokio::time::Instant::now(),
        readings: AtomicU64::new(0),
    });
}

pub fn now() -> Timestamp {
    from_system(system_now())
}

/// Returns the wall-clock time. Unlike `SystemTime::now`, plans and tests can shift it.
pub fn system_now() -> SystemTime {
    #[cfg(test)]
    if let Some(simulated) = crate::testutil::determinism::wall_clock() {
        return simulated;
    }
    if let Some(clock) = VIRTUAL_CLOCK.get() {
        let readings = clock.readings.fetch_add(1, Ordering::Relaxed);
        return clock.origin + clock.started.elapsed() + StdDuration::from_nanos(readings);
    }

    let now = SystemTime::now();
    #[cfg(feature = "failpoints")]
    if let Some(skewed) = apply_test_offset(now) {
        return skewed;
    }
    now
}

/// Applies the test clock offset. The file is read on every call so that the clock can jump.
#[cfg(feature = "failpoints")]
fn apply_test_offset(now: SystemTime) -> Option<SystemTime> {
    let file = std::env::var_os(CLOCK_FILE_VARIABLE)?;
    let offset_secs: i64 = std::fs::read_to_string(file).ok()?.trim().parse().ok()?;
    let offset = StdDuration::from_secs(offset_secs.unsigned_abs());
    if offset_secs < 0 {
        now.checked_sub(offset)
    } else {
        now.checked_add(offset)
    }
}

/// Converts a system time to a timestamp.
pub fn from_system(time: SystemTime) -> Timestamp {
    time.into()
}

/// Converts a timestamp to a system time, or `None` if the platform cannot represent it.
pub(crate) fn to_system(time: &Timestamp) -> Option<SystemTime> {
    SystemTime::try_from(*time).ok()
}

/// Returns the signed number of nanoseconds since the Unix epoch.
pub(crate) fn timestamp_nanos(time: &Timestamp) -> i128 {
    i128::from(time.seconds) * NANOS_PER_SECOND + i128::from(time.nanos)
}

/// Converts nanoseconds since the Unix epoch to a timestamp, saturating on overflow.
pub(crate) fn timestamp_from_nanos(nanos: i128) -> Timestamp {
    let seconds = nanos.div_euclid(NANOS_PER_SECOND);
    let fraction = nanos.rem_euclid(NANOS_PER_SECOND);
    Timestamp {
        seconds: saturate(seconds),
        nanos: fraction as i32,
    }
}

/// Adds a possibly negative duration to a timestamp.
pub fn add(time: &Timestamp, duration: &Duration) -> Timestamp {
    timestamp_from_nanos(timestamp_nanos(time) + duration_nanos(duration))
}

/// Returns `later - earlier`, which may be negative.
pub(crate) fn between(earlier: &Timestamp, later: &Timestamp) -> Duration {
    duration_from_nanos(timestamp_nanos(later) - timestamp_nanos(earlier))
}

/// Converts Unix seconds to a timestamp.
pub(crate) fn from_unix(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

/// Returns true if a stored time is so far ahead of `now` that the clock has been set back since.
pub(crate) fn is_future(stored: Timestamp, now: Timestamp) -> bool {
    to_std(&between(&now, &stored)).is_some_and(|lead| lead > SKEW_MAX)
}

/// Returns the age of an event with the stored time `since`, which may be in the future.
pub(crate) fn elapsed(since: Timestamp, now: Timestamp) -> StdDuration {
    let age = if is_future(since, now) {
        between(&now, &since)
    } else {
        between(&since, &now)
    };
    to_std(&age).unwrap_or_default()
}

/// Like [`elapsed`], for Unix seconds.
pub(crate) fn elapsed_secs(since: i64, now: i64) -> i64 {
    from_std(elapsed(from_unix(since), from_unix(now))).seconds
}

/// Returns true if the event with the stored time `first` happened before the one with `second`.
/// Times in the future come before all others, because the clock has been set back since.
pub fn precedes(first: Timestamp, second: Timestamp, now: Timestamp) -> bool {
    match (is_future(first, now), is_future(second, now)) {
        (true, false) => true,
        (false, true) => false,
        _ => timestamp_nanos(&first) < timestamp_nanos(&second),
    }
}

pub(crate) fn duration_nanos(duration: &Duration) -> i128 {
    i128::from(duration.seconds) * NANOS_PER_SECOND + i128::from(duration.nanos)
}

/// Converts nanoseconds to a normalized duration, saturating on overflow.
pub(crate) fn duration_from_nanos(nanos: i128) -> Duration {
    Duration {
        seconds: saturate(nanos / NANOS_PER_SECOND),
        nanos: (nanos % NANOS_PER_SECOND) as i32,
    }
}

/// Converts a standard duration, saturating at 292 billion years.
pub fn from_std(duration: StdDuration) -> Duration {
    Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: duration.subsec_nanos() as i32,
    }
}

/// Converts to a standard duration. Returns `None` if it is negative.
pub(crate) fn to_std(duration: &Duration) -> Option<StdDuration> {
    let nanos = duration_nanos(duration);
    let seconds = u64::try_from(nanos.div_euclid(NANOS_PER_SECOND)).ok()?;
    Some(StdDuration::new(seconds, (nanos % NANOS_PER_SECOND) as u32))
}

/// Converts to a standard duration, treating an absent or negative one as zero.
pub fn to_std_or_zero(duration: Option<&Duration>) -> StdDuration {
    duration.and_then(to_std).unwrap_or_default()
}

/// Formats Unix seconds as RFC 3339.
pub fn rfc3339_secs(seconds: i64) -> String {
    rfc3339_nano(&Timestamp { seconds, nanos: 0 })
}

/// Formats a timestamp as RFC 3339 in UTC without trailing zeros, such as
/// `2024-02-29T12:00:00.5Z`. Clamps it to the years 0 to 9999 that the format allows.
pub fn rfc3339_nano(time: &Timestamp) -> String {
    // Unlike `jiff::Timestamp`, a civil time reaches the last day of the year 9999.
    let time = DateTime::from(date(1970, 1, 1))
        .saturating_add(SignedDuration::from_secs(time.seconds))
        .saturating_add(SignedDuration::from_nanos(time.nanos.into()));
    format!("{}Z", time.max(date(0, 1, 1).into()))
}

fn saturate(seconds: i128) -> i64 {
    i64::try_from(seconds).unwrap_or(if seconds < 0 { i64::MIN } else { i64::MAX })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timestamp(seconds: i64, nanos: i32) -> Timestamp {
        Timestamp { seconds, nanos }
    }

    fn duration(seconds: i64, nanos: i32) -> Duration {
        Duration { seconds, nanos }
    }

    #[test]
    fn timestamps_format_as_rfc3339_without_trailing_zeros() {
        assert_eq!(rfc3339_nano(&timestamp(0, 0)), "1970-01-01T00:00:00Z");
        assert_eq!(
            rfc3339_nano(&timestamp(1_709_208_000, 500_000_000)),
            "2024-02-29T12:00:00.5Z"
        );
        assert_eq!(
            rfc3339_nano(&timestamp(1_709_208_000, 1)),
            "2024-02-29T12:00:00.000000001Z"
        );
        assert_eq!(
            rfc3339_nano(&timestamp(-1, 999_000_000)),
            "1969-12-31T23:59:59.999Z"
        );
        assert_eq!(
            rfc3339_nano(&timestamp(-62_135_596_800, 0)),
            "0001-01-01T00:00:00Z"
        );
        assert_eq!(
            rfc3339_nano(&timestamp(253_402_300_799, 0)),
            "9999-12-31T23:59:59Z"
        );
        assert_eq!(
            rfc3339_nano(&timestamp(i64::MIN, i32::MIN)),
            "0000-01-01T00:00:00Z"
        );
        assert_eq!(
            rfc3339_nano(&timestamp(i64::MAX, i32::MAX)),
            "9999-12-31T23:59:59.999999999Z"
        );
    }

    #[test]
    fn time_in_the_future_counts_as_past() {
        for (since, age) in [
            (990, 10),
            (1_000, 0),
            (1_060, 0),
            (1_061, 61),
            (8_200, 7_200),
        ] {
            assert_eq!(elapsed_secs(since, 1_000), age, "{since}");
        }
        assert_eq!(elapsed_secs(i64::MAX, i64::MIN), i64::MAX);

        // The clock was set back between the second event and the third.
        let now = from_unix(1_000);
        let events = [8_100, 8_200, 990, 1_001].map(from_unix);
        for (i, first) in events.into_iter().enumerate() {
            for (j, second) in events.into_iter().enumerate() {
                assert_eq!(precedes(first, second, now), i < j, "{first} {second}");
            }
        }
    }

    #[test]
    fn system_time_round_trip() {
        for nanos in [-1_500_000_000, -1, 0, 1, 1_709_208_000_123_456_789] {
            let time = timestamp_from_nanos(nanos);
            assert!((0..1_000_000_000).contains(&time.nanos));
            assert_eq!(from_system(to_system(&time).unwrap()), time);
        }
        assert!(timestamp_nanos(&now()) > 0);
    }

    #[test]
    fn negative_durations_have_no_std_equivalent() {
        assert_eq!(to_std(&duration(-1, 0)), None);
        assert_eq!(to_std(&duration(0, -1)), None);
        assert_eq!(
            to_std(&duration(1, -500_000_000)),
            Some(StdDuration::from_millis(500))
        );
        assert_eq!(to_std_or_zero(Some(&duration(-5, 0))), StdDuration::ZERO);
        assert_eq!(to_std_or_zero(None), StdDuration::ZERO);
        assert_eq!(
            duration_from_nanos(-1_500_000_000),
            duration(-1, -500_000_000)
        );
        assert_eq!(to_std(&duration(i64::MIN, i32::MIN)), None);
    }

    #[test]
    fn std_duration_round_trip() {
        for std in [
            StdDuration::ZERO,
            StdDuration::new(5, 7),
            StdDuration::from_secs(1 << 40),
        ] {
            assert_eq!(to_std(&from_std(std)), Some(std));
        }
        assert_eq!(from_std(StdDuration::MAX).seconds, i64::MAX);
    }

    #[test]
    fn arithmetic_carries_nanoseconds_and_saturates() {
        let start = timestamp(10, 900_000_000);
        let end = add(&start, &duration(0, 200_000_000));
        assert_eq!(end, timestamp(11, 100_000_000));
        assert_eq!(between(&start, &end), duration(0, 200_000_000));
        assert_eq!(between(&end, &start), duration(0, -200_000_000));
        assert_eq!(add(&end, &between(&end, &start)), start);
        assert_eq!(
            add(&timestamp(i64::MAX, 0), &duration(i64::MAX, 0)).seconds,
            i64::MAX
        );
    }
}
