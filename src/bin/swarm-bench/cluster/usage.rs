//! Process resource usage, read from `/proc`.

use std::fs;
use std::time::Duration;

use anyhow::Context as _;

/// The unit of CPU times in `/proc` on all supported platforms.
const TICKS_PER_SECOND: u64 = 100;
/// The fields of `/proc/PID/stat` with the user time of the process, and of its exited children.
/// The system time follows each.
const OWN_TIME_FIELD: usize = 14;
const CHILDREN_TIME_FIELD: usize = 16;
/// Writing this to `clear_refs` resets the peak RSS.
const RESET_PEAK: &str = "5";

/// The CPU time and resident memory of a process. A megabyte is 2^20 bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// User and system time since the process started.
    pub cpu: Duration,
    pub rss_mb: u64,
    /// The resident memory that no file backs: the heap and the stacks of threads.
    pub heap_mb: u64,
    /// The peak since the process started or since [`reset_peak_rss`].
    pub peak_rss_mb: u64,
}

impl Usage {
    pub fn of_process(pid: u32) -> anyhow::Result<Usage> {
        let read = |file: &str| {
            let path = format!("/proc/{pid}/{file}");
            fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))
        };
        let stat = read("stat")?;
        let status = read("status")?;

        let memory =
            |field| megabytes(&status, field).with_context(|| format!("process {pid} has exited"));
        Ok(Usage {
            cpu: cpu_time(&stat, OWN_TIME_FIELD).context("cannot parse /proc/PID/stat")?,
            rss_mb: memory("VmRSS:")?,
            heap_mb: memory("RssAnon:")?,
            peak_rss_mb: memory("VmHWM:")?,
        })
    }
}

pub fn reset_peak_rss(pid: u32) -> anyhow::Result<()> {
    let path = format!("/proc/{pid}/clear_refs");
    fs::write(&path, RESET_PEAK).with_context(|| format!("cannot write {path}"))
}

/// Returns the CPU time of all children that this process has waited for.
pub fn cpu_of_exited_children() -> anyhow::Result<Duration> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    cpu_time(&stat, CHILDREN_TIME_FIELD).context("cannot parse /proc/self/stat")
}

/// Returns the bytes that a process has written to files on a disk, synced or not.
pub fn written_bytes(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/io");
    let io = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
    let bytes = io
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.with_context(|| format!("cannot parse {path}"))
}

pub fn count_sockets(pid: u32) -> anyhow::Result<u64> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?;
    let targets = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    Ok(targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count() as u64)
}

/// Sums the user time in `user_field` and the system time after it. Field 2, the name, may contain
/// spaces.
fn cpu_time(stat: &str, user_field: usize) -> Option<Duration> {
    let (_, from_field_3) = stat.rsplit_once(')')?;
    let mut fields = from_field_3.split_whitespace().skip(user_field - 3);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis(
        (user + system) * 1000 / TICKS_PER_SECOND,
    ))
}

/// Reads a memory field of `/proc/PID/status`.
fn megabytes(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib >> 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_files() {
        // 250 ticks of user time and 50 of system time, after a name that contains parentheses.
        let stat = "7 (a (b) c) S 1 7 7 0 -1 4194560 1 0 0 0 250 50 70 30 20 0 9 0 1 1 1";
        assert_eq!(cpu_time(stat, OWN_TIME_FIELD), Some(Duration::from_secs(3)));
        assert_eq!(
            cpu_time(stat, CHILDREN_TIME_FIELD),
            Some(Duration::from_secs(1))
        );
        let status = "Name:\tx\nVmHWM:\t    2048 kB\nVmRSS:\t 1 kB\n";
        assert_eq!(megabytes(status, "VmHWM:"), Some(2));
        assert_eq!(cpu_time("7 (x) S 1", OWN_TIME_FIELD), None);
        let own = Usage::of_process(std::process::id()).unwrap();
        assert!(own.peak_rss_mb > 0);
    }
}
