//! Measurement of the disk's sync rate, the baseline for benchmark results.
//!
//! The sync rate is the number of 4 KiB appends, each followed by `fdatasync`, that one thread
//! completes per second. Durable writes can exceed this rate only through group commit.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

/// Bytes of one append: a page, and more than a typical log entry.
const APPEND_BYTES: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Calibration {
    pub syncs_per_second: f64,
    /// Median time of one append with its sync.
    pub median: Duration,
    /// 99th percentile time of one append with its sync.
    pub p99: Duration,
}

/// Measures the sync rate for about `duration`, using a temporary file in `dir`.
pub fn sync_rate(dir: &Path, duration: Duration) -> io::Result<Calibration> {
    let mut file: File = tempfile::tempfile_in(dir)?;
    let page = [0x5a_u8; APPEND_BYTES];

    let mut latencies = Vec::new();
    let start = Instant::now();
    while start.elapsed() < duration || latencies.is_empty() {
        let append_start = Instant::now();
        file.write_all(&page)?;
        file.sync_data()?;
        latencies.push(append_start.elapsed());
    }

    let total = start.elapsed();
    let count = latencies.len();
    latencies.sort_unstable();
    Ok(Calibration {
        syncs_per_second: count as f64 / total.as_secs_f64(),
        median: latencies[count / 2],
        p99: latencies[(count * 99 / 100).min(count - 1)],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_rate_and_removes_temp_file() {
        let dir = tempfile::tempdir().unwrap();
        let result = sync_rate(dir.path(), Duration::from_millis(20)).unwrap();
        assert!(result.syncs_per_second > 0.0 && result.median <= result.p99);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(sync_rate(Path::new("/nonexistent"), Duration::ZERO).is_err());
    }
}
