//! Rate limiting of invalid join tokens per source address.
//!
//! After ten failures an address is blocked until a minute has passed since the first of them. An
//! IPv6 /64 counts as one address. Addresses are tracked in a bounded LRU cache.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use tokio::time::Instant;

use crate::services::server::quota::rate_limit_key;

/// Failures after which an address is blocked.
pub(crate) const FAILURES_MAX: u32 = 10;
/// Period over which failures are counted.
pub(crate) const WINDOW: Duration = Duration::from_secs(60);
const ADDRESSES_MAX: NonZeroUsize = NonZeroUsize::new(65_536).unwrap();

struct Failures {
    first_at: Instant,
    count: u32,
}

/// Recent failures by address. Callers without an address share one counter.
pub(crate) struct TokenRateLimiter {
    by_address: LruCache<Option<IpAddr>, Failures>,
}

impl TokenRateLimiter {
    pub(crate) fn new() -> TokenRateLimiter {
        TokenRateLimiter {
            by_address: LruCache::new(ADDRESSES_MAX),
        }
    }

    /// Returns whether `address` may present a token.
    pub(crate) fn is_allowed(&self, address: Option<IpAddr>, now: Instant) -> bool {
        let failures = self.by_address.peek(&address.map(rate_limit_key));
        failures.is_none_or(|failures| {
            failures.count < FAILURES_MAX || now - failures.first_at >= WINDOW
        })
    }

    pub(crate) fn record_failure(&mut self, address: Option<IpAddr>, now: Instant) {
        let new_window = || Failures {
            first_at: now,
            count: 0,
        };
        let failures = self
            .by_address
            .get_or_insert_mut(address.map(rate_limit_key), new_window);
        if now.duration_since(failures.first_at) >= WINDOW {
            *failures = new_window();
        }
        failures.count = failures.count.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Option<IpAddr> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn blocks_after_ten_failures_per_minute() {
        let start = Instant::now();
        let mut limiter = TokenRateLimiter::new();
        let guesser = address("192.0.2.1");
        for _ in 0..FAILURES_MAX {
            assert!(limiter.is_allowed(guesser, start));
            limiter.record_failure(guesser, start);
        }
        let before_window_end = start + WINDOW - Duration::from_millis(1);
        assert!(!limiter.is_allowed(guesser, before_window_end));
        assert!(limiter.is_allowed(address("192.0.2.2"), before_window_end));
        assert!(limiter.is_allowed(None, before_window_end));
        assert!(limiter.is_allowed(guesser, start + WINDOW));
        limiter.record_failure(guesser, start + WINDOW);
        assert!(limiter.is_allowed(guesser, start + WINDOW));
    }

    #[test]
    fn ipv6_prefix_counts_as_one_address() {
        let start = Instant::now();
        let mut limiter = TokenRateLimiter::new();
        for host in 0..FAILURES_MAX {
            limiter.record_failure(address(&format!("2001:db8::{host:x}")), start);
            limiter.record_failure(address(&format!("::ffff:192.0.2.{host}")), start);
        }
        assert!(!limiter.is_allowed(address("2001:db8::ffff"), start));
        assert!(limiter.is_allowed(address("2001:db8:0:1::1"), start));
        // IPv4-mapped addresses share a /64, but are counted separately.
        assert!(limiter.is_allowed(address("192.0.2.3"), start));
    }
}
