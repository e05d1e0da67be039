//! Logging helpers: the bridge from raft-rs's `slog` to `tracing`, and a rate limiter.

use std::fmt::{self, Write as _};
use std::time::{Duration, Instant};

use slog::{Drain, KV, Level, Never, OwnedKVList, Record, Serializer};

/// The minimum interval between repetitions of a log message.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// A rate limiter for one recurring log message.
#[derive(Debug, Default)]
pub(crate) struct LogRateLimiter(Option<Instant>);

impl LogRateLimiter {
    /// Returns whether the message may be logged now, and if so starts a new interval.
    pub(crate) fn allow(&mut self, now: Instant) -> bool {
        let is_due = self.0.is_none_or(|last| now - last >= REPEAT_INTERVAL);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// Returns the logger for raft-rs. Debug records, one per raft message, are dropped unformatted.
/// Info records, which dump internal state, are logged at debug level.
pub(crate) fn logger() -> slog::Logger {
    slog::Logger::root(TracingBridge, slog::o!())
}

struct TracingBridge;

impl Drain for TracingBridge {
    type Ok = ();
    type Err = Never;

    fn is_enabled(&self, level: Level) -> bool {
        level.is_at_least(Level::Info)
    }

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        if !self.is_enabled(record.level()) {
            return Ok(());
        }
        let mut text = LogLine(record.msg().to_string());
        // On a formatting error, log the partial text.
        let _ = record.kv().serialize(record, &mut text);
        let _ = values.serialize(record, &mut text);
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{}", text.0),
            Level::Warning => tracing::warn!(target: "raft", "{}", text.0),
            Level::Info | Level::Debug | Level::Trace => {
                tracing::debug!(target: "raft", "{}", text.0);
            }
        }
        Ok(())
    }
}

/// A message followed by its ` key=value` pairs.
struct LogLine(String);

impl Serializer for LogLine {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, " {key}={value}").map_err(slog::Error::from)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct Sink(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Sink {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn info_records_become_debug_records_with_their_fields() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        let sink = Sink::default();
        let writer = sink.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(move || writer.clone())
            .with_ansi(false)
            .with_max_level(tracing::Level::DEBUG)
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            let logger = logger().new(slog::o!("raft_id" => 7));
            slog::debug!(logger, "not this one");
            slog::info!(logger, "became leader"; "term" => 3);
        });
        let text = String::from_utf8(sink.0.lock().unwrap().clone()).unwrap();
        assert!(
            text.contains("DEBUG raft: became leader term=3 raft_id=7"),
            "{text}"
        );
        assert!(!text.contains("not this one"), "{text}");
    }
}
