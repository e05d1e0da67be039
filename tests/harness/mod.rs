//! The harness for tests and benchmarks that run real `swarmd`, `swarmctl` and Docker Engine
//! processes. It synchronizes on log lines, exits and responses, each with a timeout.
#![allow(dead_code, clippy::unwrap_used)]

pub mod alarms;
pub mod authority;
pub mod checker;
pub mod cleanup;
pub mod csi;
pub mod engine;
pub mod group;
pub mod history;
pub mod image;
pub mod isolation;
#[path = "../../src/bin/swarmd/jemalloc.rs"]
mod jemalloc;
pub mod lan;
pub mod machine;
pub mod members;
pub mod mounts;
pub mod network;
pub mod pair;
pub mod plugin;
pub mod postgres;
pub mod process;
pub mod recipe;
pub mod registers;
pub mod registry;
pub mod remains;
#[path = "../../src/testutil/scale.rs"]
mod scale;
pub mod sshd;
pub mod swarmd;
pub mod terminal;
pub mod watches;

use std::ffi::OsStr;
use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::{Command, Output};
use std::sync::Mutex;
use std::time::{Duration, Instant};

#[allow(unused_imports, reason = "the benchmarks have fixed counts")]
pub(crate) use scale::{scaled, short_or_full};

/// The default timeout, generous enough for a loaded two-core machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub const DAY_SECS: i64 = 24 * 3600;

/// Returns the absolute form of `path`, which is relative to the repository, for use in a script.
///
/// Tests run in the repository's root. A path fixed at compile time would be wrong in a second
/// checkout that shares the target directory, because Cargo does not rebuild the tests for it.
pub fn repository_path(path: &str) -> String {
    std::path::absolute(path).unwrap().display().to_string()
}

/// Asserts that an operation did not stall. A loaded machine may take five times as long as
/// `usual`, and at least five seconds. Only the benchmarks measure latency.
#[track_caller]
pub fn assert_within(elapsed: Duration, usual: Duration) {
    let limit = usual.max(Duration::from_secs(1)) * 5;
    assert!(elapsed < limit, "took {elapsed:?}; the limit is {limit:?}");
}

/// Sleeps between two writes of a background writer, so that it makes about 100 writes per second.
/// Faster writers would starve the other tests and leave more data to verify.
pub async fn pace_writer() {
    tokio::time::sleep(Duration::from_millis(10)).await;
}

/// Returns a command that is killed if it hangs. The test then panics and prints its nodes' logs,
/// which it could not do if the test runner's timeout killed it.
pub fn bounded_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = isolation::command("timeout");
    command.args(["--foreground", "--verbose", "--signal=KILL", "4m"]);
    command.arg(program);
    command
}

/// Returns the delay before the next poll. It grows, because most probes start a process and
/// compete for the CPU with the nodes that they wait for.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 10).clamp(Duration::from_millis(50), Duration::from_millis(500))
}

/// Like [`wait_for`] with the default timeout, for an async probe.
pub async fn eventually<T, F>(description: &str, mut probe: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let start = Instant::now();
    loop {
        let result = tokio::time::timeout(TIMEOUT, probe()).await;
        match result.unwrap_or_else(|elapsed| Err(elapsed.to_string())) {
            Ok(value) => return value,
            Err(reason) => assert!(start.elapsed() < TIMEOUT, "{description}: {reason}"),
        }
        tokio::time::sleep(poll_interval(start.elapsed())).await;
    }
}

/// Polls until `probe` returns a value. After `limit`, panics with `description` and the last
/// error.
#[track_caller]
pub fn wait_for<T>(
    description: &str,
    limit: Duration,
    mut probe: impl FnMut() -> Result<T, String>,
) -> T {
    let start = Instant::now();
    loop {
        match probe() {
            Ok(value) => return value,
            Err(reason) if start.elapsed() >= limit => {
                panic!("{description}: not within {limit:?}: {reason}")
            }
            Err(_) => std::thread::sleep(poll_interval(start.elapsed())),
        }
    }
}

/// Waits for a task to write a complete line to a file, and returns the file's contents.
pub fn wait_for_file(path: &std::path::Path) -> String {
    wait_for("the task writes a line", TIMEOUT, || {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        if text.ends_with('\n') {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

/// Returns true if Docker Engine tests can run. If a prerequisite is missing, the test fails in CI
/// and is skipped elsewhere. On success, the test continues in [`isolation`], so call this first.
pub fn engine_available() -> bool {
    const CGROUPS: &str = "test -w /sys/fs/cgroup/cgroup.procs || test -w /sys/fs/cgroup/devices";
    const PROGRAMS: [&str; 6] = ["dockerd", "docker", "busybox", "iptables", "curl", "jq"];
    isolation_available()
        && PROGRAMS.into_iter().all(program_available)
        && require("writable cgroups", succeeds(CGROUPS))
}

/// Like [`engine_available`], for a test that needs only the [`isolation`].
pub fn isolation_available() -> bool {
    // The user ID is not enough: by default, root in a container has neither capability.
    const NAMESPACES: &str = "unshare --net --uts --mount ip link add probe type bridge";
    let is_available = require("root", rustix::process::geteuid().is_root())
        && program_available("ip")
        && require(
            "network namespaces (CAP_SYS_ADMIN and CAP_NET_ADMIN)",
            succeeds(NAMESPACES),
        );
    if is_available {
        isolation::isolate_thread();
    }
    is_available
}

/// Returns true if a program is installed. Otherwise reports the test as skipped.
pub fn program_available(program: &str) -> bool {
    require(
        &format!("{program}; run `scripts/deps integration`"),
        which(program).is_some(),
    )
}

/// Returns true if a disk image can be mounted. Otherwise reports the test as skipped.
pub fn loop_device_available() -> bool {
    require("a loop device", succeeds(r#"test -w "$(losetup --find)""#))
}

/// Returns `is_met`. If it is false, reports the test as skipped for lack of `prerequisite`.
fn require(prerequisite: &str, is_met: bool) -> bool {
    if !is_met {
        mounts::skip(&format!("needs {prerequisite}"));
    }
    is_met
}

fn succeeds(script: &str) -> bool {
    let output = Command::new("sh").args(["-c", script]).output();
    output.is_ok_and(|output| output.status.success())
}

/// Like [`engine_available`], and selects the version of Debian sid. The Engines of Debian 12 and
/// 13 cannot use CSI drivers, and the CLI of Debian 12 cannot wait for a stack.
pub fn newest_engine_available() -> bool {
    engine_available() && require("the Engine of Debian sid", engine::select_newest())
}

/// Finds an installed program, preferring Debian's directories.
pub fn which(program: &str) -> Option<std::path::PathBuf> {
    ["/usr/bin", "/usr/sbin", "/bin", "/sbin", "/usr/local/bin"]
        .iter()
        .map(|dir| std::path::Path::new(dir).join(program))
        .find(|path| path.exists())
}

/// The ports for tests, below both the Swarm published port range and the ephemeral range.
const PORTS: Range<u16> = 10_000..30_000;

/// Reserves a loopback port until this process exits.
pub fn free_port() -> u16 {
    static RESERVATIONS: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());
    // Under `cargo test`, one process holds a descriptor for each port of hundreds of tests.
    swarm_manager::spawn::raise_open_files_limit();
    loop {
        let port = rand::random_range(PORTS);
        // An abstract socket acts as a cross-process lock on the port number.
        let name = SocketAddr::from_abstract_name(format!("swarmd-test-port-{port}"));
        let reservation = UnixListener::bind_addr(&name.expect("the name fits a socket address"));
        if let Ok(reservation) = reservation
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            RESERVATIONS.lock().expect("not poisoned").push(reservation);
            return port;
        }
    }
}

/// Returns a command's standard output followed by its standard error.
pub fn output_text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

/// Asserts that a command failed, and returns its standard error.
pub fn failure_stderr(output: &Output) -> String {
    assert!(!output.status.success());
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[track_caller]
pub fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

/// Returns the trimmed standard output of a successful command, or all output of a failed one.
pub fn stdout(output: Output) -> Result<String, String> {
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text + &String::from_utf8_lossy(&output.stderr))
    }
}
