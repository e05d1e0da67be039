//! Rate-limited logging of denied RPCs, and of other events that an untrusted caller can repeat.
//!
//! At most one denial a minute is logged per caller and method, with the number suppressed since
//! the last one. The total rate is also capped, so unauthenticated clients cannot fill the disk.

use std::hash::{BuildHasher, Hash, RandomState};
use std::num::NonZeroUsize;
use std::time::Duration;

use http::HeaderMap;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::forwarded;
use crate::identity::tls::connect::Connection;

/// The period of both rate limits: one line per caller and method, and [`LINES_MAX`] in total.
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum lines per window across all callers.
const LINES_MAX: u32 = 200;
/// Maximum number of tracked (caller, method) pairs.
const CALLERS_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Logs like `tracing::warn!`, but at most once a minute per key, which is the first argument. Each
/// call site has its own [`Audit`].
macro_rules! warn_limited {
    ($key:expr, $($event:tt)+) => {{
        use $crate::identity::auth::audit::Audit;
        static LOG: std::sync::LazyLock<Audit> = std::sync::LazyLock::new(Audit::default);
        if let Some(suppressed) = LOG.admit($key) {
            tracing::warn!(suppressed, $($event)+);
        }
    }};
}
pub(crate) use warn_limited;

/// The logger of denied RPCs.
pub(crate) struct Audit {
    hasher: RandomState,
    state: Mutex<AuditState>,
}

impl Default for Audit {
    fn default() -> Audit {
        Audit {
            hasher: RandomState::new(),
            state: Mutex::new(AuditState::new(Instant::now())),
        }
    }
}

impl Audit {
    /// Returns `None` if a line about `key` must not be logged now. Otherwise returns the number of
    /// such lines that were suppressed since the last one.
    pub(crate) fn admit(&self, key: impl Hash) -> Option<u64> {
        let key = self.hasher.hash_one(key);
        self.state.lock().admit(key, Instant::now())
    }

    /// Logs a denied call, subject to the rate limits.
    pub(crate) fn log_denied(
        &self,
        path: &str,
        connection: &Connection,
        headers: &HeaderMap,
        reason: &str,
    ) {
        let address = connection.remote_addr.map(|address| address.ip());
        let subject = connection.subject.as_deref();
        let node_id = subject.map_or("", |subject| &subject.node_id);
        let origin = forwarded::read(headers);
        let forwarded_for = origin.as_ref().map_or("", |origin| &origin.node_id);

        let Some(suppressed) = self.admit((path, address, node_id, forwarded_for)) else {
            return;
        };

        let from = address.map_or("unknown".to_owned(), |address| address.to_string());
        tracing::warn!(
            rpc = path,
            node = node_id,
            from,
            forwarded_for,
            suppressed,
            "RPC denied: {reason}"
        );
    }
}

struct CallerState {
    suppress_until: Instant,
    /// Denials that were not logged since the last line.
    suppressed: u64,
}

struct AuditState {
    callers: LruCache<u64, CallerState>,
    window_start: Instant,
    lines_in_window: u32,
}

impl AuditState {
    fn new(now: Instant) -> AuditState {
        AuditState {
            callers: LruCache::new(CALLERS_MAX),
            window_start: now,
            lines_in_window: 0,
        }
    }

    /// Returns `None` if this denial must not be logged. Otherwise returns the number of denials
    /// suppressed since the last line for `key`, a hash of the caller and method.
    fn admit(&mut self, key: u64, now: Instant) -> Option<u64> {
        if now.duration_since(self.window_start) >= WINDOW {
            self.window_start = now;
            self.lines_in_window = 0;
        }

        let caller = self.callers.get_or_insert_mut(key, || CallerState {
            suppress_until: now,
            suppressed: 0,
        });
        if now < caller.suppress_until || self.lines_in_window >= LINES_MAX {
            caller.suppressed += 1;
            return None;
        }

        self.lines_in_window += 1;
        caller.suppress_until = now + WINDOW;
        Some(std::mem::take(&mut caller.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_window_with_suppressed_count() {
        let start = Instant::now();
        let mut state = AuditState::new(start);
        assert_eq!(state.admit(1, start), Some(0));
        for second in 1..60 {
            assert_eq!(state.admit(1, start + Duration::from_secs(second)), None);
        }
        assert_eq!(state.admit(2, start), Some(0), "another caller");
        assert_eq!(state.admit(1, start + WINDOW), Some(59));
        assert_eq!(state.admit(1, start + WINDOW * 2), Some(0));
    }

    #[test]
    fn repeated_warning_is_logged_once_per_key() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || {
            for number in 0..100 {
                warn_limited!(number % 2, number, "event");
            }
        });
        let log = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(log.lines().count(), 2, "{log}");
    }

    #[test]
    fn total_rate_and_memory_are_bounded() {
        let start = Instant::now();
        let mut state = AuditState::new(start);
        let lines = (0..100_000).filter(|key| state.admit(*key, start).is_some());
        assert_eq!(lines.count(), LINES_MAX as usize);
        assert_eq!(state.callers.len(), CALLERS_MAX.get());
        // The last caller is still tracked, with its one suppressed denial.
        assert_eq!(state.admit(99_999, start + WINDOW), Some(1));
    }
}
