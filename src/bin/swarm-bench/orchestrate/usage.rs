//! What a process has used, as the kernel counts it.

use std::fs;
use std::time::Duration;

use anyhow::Context as _;

/// Unit of processor times in `/proc`, the same on every system that this runs on.
const TICKS_PER_SECOND: u64 = 100;
/// Written to `clear_refs`, it makes the peak of the memory start anew.
const RESET_PEAK: &str = "5";

/// Processor time, memory and log entries of a manager: so far, or during some work.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub cpu: Duration,
    pub peak_rss_bytes: u64,
    pub log_entries: u64,
}

impl Usage {
    /// What was used since an earlier look; the peak is the one since then.
    pub fn since(self, earlier: Usage) -> Usage {
        Usage {
            cpu: self.cpu.saturating_sub(earlier.cpu),
            peak_rss_bytes: self.peak_rss_bytes,
            log_entries: self.log_entries.saturating_sub(earlier.log_entries),
        }
    }
}

/// Has the peak of a process's memory begin anew.
pub fn reset_peak(pid: u32) -> anyhow::Result<()> {
    let path = format!("/proc/{pid}/clear_refs");
    fs::write(&path, RESET_PEAK).with_context(|| format!("cannot write {path}"))
}

/// Processor time of a process and the peak of its memory.
pub fn of_process(pid: u32) -> anyhow::Result<Usage> {
    let read = |file: &str| {
        let path = format!("/proc/{pid}/{file}");
        fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
    };
    let (stat, status) = (read("stat")?, read("status")?);
    Ok(Usage {
        cpu: cpu_time(&stat).context("/proc/PID/stat has another form")?,
        peak_rss_bytes: peak_rss(&status).context("/proc/PID/status has another form")?,
        log_entries: 0,
    })
}

/// User and system time: the fields 14 and 15, counted after the name in brackets, which is field 2.
fn cpu_time(stat: &str) -> Option<Duration> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis(
        (user + system) * 1000 / TICKS_PER_SECOND,
    ))
}

fn peak_rss(status: &str) -> Option<u64> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_words_are_understood() {
        let stat = "7 (a (b) c) S 1 7 7 0 -1 4194560 1 0 0 0 250 50 0 0 20 0 9 0 1 1 1";
        assert_eq!(cpu_time(stat), Some(Duration::from_secs(3)));
        let status = "Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t 1 kB\n";
        assert_eq!(peak_rss(status), Some(2 << 20));
        assert_eq!(cpu_time("7 (x) S 1"), None);
        let own = of_process(std::process::id()).unwrap();
        assert!(own.peak_rss_bytes > 0);
    }
}
