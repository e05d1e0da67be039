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
/// The disk is used if `SWARM_TEST_ON_DISK` is set, and if the tmpfs is short of space.
pub fn directory() -> TempDir {
    let free_bytes = rustix::fs::statvfs(TMPFS_DIR).map_or(0, |stat| stat.f_bavail * stat.f_frsize);
    if std::env::var_os("SWARM_TEST_ON_DISK").is_none() && free_bytes >= TMPFS_FREE_BYTES_MIN {
        directory_in(TMPFS_DIR)
    } else {
        directory_on_disk()
    }
}

/// Like [`directory`], for tests that depend on a real file system.
pub fn directory_on_disk() -> TempDir {
    directory_in(DISK_DIR)
}

/// Creates a directory on the disk that the benchmarks measure: in `SWARM_BENCH_DIR`, or else in
/// the current directory.
pub fn bench_directory() -> TempDir {
    let parent = std::env::var_os("SWARM_BENCH_DIR").unwrap_or_else(|| ".".into());
    TempDir::new_in(parent).expect("a temporary directory")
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

/// Returns the children of a process.
fn children(parent: u32) -> Vec<Pid> {
    let is_child = |process: &Pid| {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", process.as_raw_nonzero()));
        let stat = stat.unwrap_or_default();
        // The line reads `pid (name) state parent_pid ...`, and the name may contain any character.
        let fields = stat.rsplit(") ").next().unwrap_or_default();
        let parent_pid = fields.split(' ').nth(1);
        parent_pid.is_some_and(|parent_pid| parent_pid == parent.to_string())
    };
    processes().filter(is_child).collect()
}

/// Kills all processes in the network namespace of `member`, and their descendants. They are
/// stopped first, so that none can react to the death of another.
pub fn kill_network_namespace(member: u32) {
    stop_network_namespace(member).into_iter().for_each(kill);
}

/// Suspends all processes in the network namespace of `member` and their descendants. Returns them.
pub fn stop_network_namespace(member: u32) -> Vec<Pid> {
    let namespace = |pid: u32| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let id = |process: &Pid| process.as_raw_nonzero().get().unsigned_abs();
    let doomed = namespace(member).expect("the namespace exists");
    assert_ne!(Some(&doomed), namespace(std::process::id()).as_ref());
    let is_inside = |process: &Pid| namespace(id(process)).as_ref() == Some(&doomed);
    let mut queue: Vec<Pid> = processes().filter(is_inside).collect();
    let mut stopped = Vec::new();
    while let Some(process) = queue.pop() {
        if !stopped.contains(&process) {
            let _ = kill_process(process, Signal::STOP);
            queue.extend(children(id(&process)));
            stopped.push(process);
        }
    }
    stopped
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
