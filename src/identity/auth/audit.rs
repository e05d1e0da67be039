//! Refused calls in the log: who called what, from where, and why it was refused.
//!
//! The first refusal of a caller at a method is told at once, further ones once a minute with their number. All
//! lines together are bounded too: a flood of strangers must not fill the disk.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use http::HeaderMap;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::forwarded;
use crate::identity::tls::connect::Connection;

/// Between two lines about the same caller and method, and the length of the time for [`LINES_MAX`].
const PAUSE: Duration = Duration::from_secs(60);
/// Lines in that time, whoever calls.
const LINES_MAX: u32 = 200;
/// Pairs of caller and method that are remembered.
const CALLERS_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();

/// Writes the lines.
pub struct Audit {
    hasher: RandomState,
    book: Mutex<AuditState>,
}

impl Default for Audit {
    fn default() -> Audit {
        Audit {
            hasher: RandomState::new(),
            book: Mutex::new(AuditState::new(Instant::now())),
        }
    }
}

impl Audit {
    /// Tells of a call that was refused.
    pub fn refused(&self, path: &str, connection: &Connection, headers: &HeaderMap, reason: &str) {
        let address = connection.remote_addr.map(|address| address.ip());
        let subject = connection.subject.as_deref();
        let who = subject.map_or("", |subject| &subject.node_id);
        let origin = forwarded::read(headers);
        let for_whom = origin.as_ref().map_or("", |origin| &origin.node_id);
        let key = self.hasher.hash_one((path, address, who, for_whom));
        let Some(left_out) = self.book.lock().line(key, Instant::now()) else {
            return;
        };
        let from = address.map_or("unknown".to_owned(), |address: IpAddr| address.to_string());
        tracing::warn!(
            rpc = path,
            node = who,
            from,
            for_whom,
            left_out,
            "a call was refused: {reason}"
        );
    }
}

struct Seen {
    silent_until: Instant,
    left_out: u64,
}

/// Decides which refusals are written.
struct AuditState {
    callers: LruCache<u64, Seen>,
    began: Instant,
    lines: u32,
}

impl AuditState {
    fn new(now: Instant) -> AuditState {
        AuditState {
            callers: LruCache::new(CALLERS_MAX),
            began: now,
            lines: 0,
        }
    }

    /// If there is to be a line: how many like it were left out before.
    fn line(&mut self, key: u64, now: Instant) -> Option<u64> {
        if now.duration_since(self.began) >= PAUSE {
            (self.began, self.lines) = (now, 0);
        }
        let seen = self.callers.get_or_insert_mut(key, || Seen {
            silent_until: now,
            left_out: 0,
        });
        if now < seen.silent_until || self.lines >= LINES_MAX {
            seen.left_out += 1;
            return None;
        }
        self.lines += 1;
        seen.silent_until = now + PAUSE;
        Some(std::mem::take(&mut seen.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_a_minute_with_the_number_of_the_others() {
        let begin = Instant::now();
        let mut book = AuditState::new(begin);
        assert_eq!(book.line(1, begin), Some(0));
        for second in 1..60 {
            assert_eq!(book.line(1, begin + Duration::from_secs(second)), None);
        }
        assert_eq!(book.line(2, begin), Some(0), "another caller");
        assert_eq!(book.line(1, begin + PAUSE), Some(59));
        assert_eq!(book.line(1, begin + PAUSE * 2), Some(0));
    }

    #[test]
    fn a_flood_of_callers_is_bounded() {
        let begin = Instant::now();
        let mut book = AuditState::new(begin);
        let lines = (0..100_000).filter(|key| book.line(*key, begin).is_some());
        assert_eq!(lines.count(), LINES_MAX as usize);
        assert_eq!(book.callers.len(), CALLERS_MAX.get());
        assert_eq!(book.line(99_999, begin + PAUSE), Some(1));
    }
}
