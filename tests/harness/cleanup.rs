//! Cleanup of test processes and directories. A test that times out cannot clean up, so the next
//! test does.

use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::sync::Once;
use tempfile::TempDir;

/// Test directories are named with this prefix and the test's process ID.
const DIR_PREFIX: &str = "swarmd-test-";

/// Unlike `/tmp`, this is not a tmpfs on common distributions.
const DISK_DIR: &str = "/var/tmp";
const TMPFS_DIR: &str = "/dev/shm";
const TMPFS_FREE_BYTES_MIN: u64 = 4 << 30;

/// Creates a temporary directory for test nodes.
///
/// On a shared disk, the writes of one test can stall an fsync of another past the election
/// timeout. A tmpfs prevents that and, like a disk, keeps the writes of a killed process.
/// The disk is used in `make soak`, and if the tmpfs is short of space.
pub fn directory() -> TempDir {
    let free_bytes = rustix::fs::statvfs(TMPFS_DIR).map_or(0, |stat| stat.f_bavail * stat.f_frsize);
    if super::scale() < 1.0 && free_bytes >= TMPFS_FREE_BYTES_MIN {
        directory_in(TMPFS_DIR)
    } else {
        directory_on_disk()
    }
}

/// Like [`directory`], for tests that depend on a real file system.
pub fn directory_on_disk() -> TempDir {
    directory_in(DISK_DIR)
}

fn directory_in(parent: &str) -> TempDir {
    static CLEANED: Once = Once::new();
    CLEANED.call_once(|| [DISK_DIR, TMPFS_DIR].into_iter().for_each(remove_abandoned));
    let prefix = format!("{DIR_PREFIX}{}-", std::process::id());
    TempDir::with_prefix_in(prefix, parent).expect("a temporary directory")
}

/// Removes the directories and processes of tests that have exited.
fn remove_abandoned(parent: &str) {
    let entries = std::fs::read_dir(parent);
    for entry in entries.into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name
            .strip_prefix(DIR_PREFIX)
            .and_then(|rest| rest.split('-').next());
        let pid = pid.and_then(|pid| pid.parse::<u32>().ok());
        if pid.is_some_and(|pid| !Path::new("/proc").join(pid.to_string()).exists()) {
            kill_processes_using(&entry.path());
            // Another test may be removing it concurrently.
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

fn processes() -> impl Iterator<Item = Pid> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_string_lossy().parse().ok()?))
}

fn kill(process: Pid) {
    // An error means that the process has already exited.
    let _ = kill_process(process, Signal::KILL);
}

/// Kills the processes whose arguments or environment mention `dir`.
pub fn kill_processes_using(dir: &Path) {
    let dir_text = dir.to_string_lossy().into_owned();
    for process in processes().filter(|process| *process != rustix::process::getpid()) {
        let proc_dir = Path::new("/proc").join(process.as_raw_nonzero().to_string());
        let read_proc_file = |file: &str| {
            let bytes = std::fs::read(proc_dir.join(file)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).into_owned()
        };
        let command = read_proc_file("cmdline");
        if command.contains(&dir_text) || read_proc_file("environ").contains(&dir_text) {
            kill(process);
        }
    }
}
