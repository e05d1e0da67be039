//! The disk's sync rate, which is printed with most results because they depend on it.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use swarm_manager::cli::calibrate::sync_rate;
use swarm_manager::cli::output::{Format, print_json, print_text};

/// The rate and latency of 4 KiB appends, each followed by `fdatasync`.
#[derive(serde::Serialize)]
pub struct DiskSpeed {
    pub syncs_per_second: f64,
    median_us: u64,
    p99_us: u64,
}

impl DiskSpeed {
    /// Measures the file system that holds `dir`, for one second.
    pub fn measure(dir: &Path) -> anyhow::Result<DiskSpeed> {
        let calibration = sync_rate(dir, Duration::from_secs(1))
            .with_context(|| format!("cannot measure the disk under {}", dir.display()))?;
        Ok(DiskSpeed {
            syncs_per_second: calibration.syncs_per_second,
            median_us: calibration.median.as_micros() as u64,
            p99_us: calibration.p99.as_micros() as u64,
        })
    }

    /// Prints the disk speed with a benchmark's result, which is `text` or `json` depending on
    /// `format`. `json` must be an object.
    pub fn print_with_result(
        &self,
        format: Format,
        text: &str,
        mut json: serde_json::Value,
    ) -> anyhow::Result<()> {
        json["disk"] = serde_json::to_value(self)?;
        match format {
            Format::Json => print_json(&json),
            Format::Table => print_text(&format!("{self}\n{}\n", text.trim_end())),
        }
    }
}

impl fmt::Display for DiskSpeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "disk: {:.0} synced 4 KiB appends/s (median {} µs, p99 {} µs)",
            self.syncs_per_second, self.median_us, self.p99_us
        )
    }
}
