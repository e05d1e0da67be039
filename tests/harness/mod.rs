//! The harness for tests that run real `swarmd`, `swarmctl` and Docker Engine processes. It
//! synchronizes on log lines, exits and responses, each with a timeout.
#![allow(dead_code)]

pub mod authority;
pub mod engine;
pub mod group;
pub mod history;
pub mod image;
pub mod lan;
pub mod leftovers;
pub mod members;
pub mod mounts;
pub mod network;
pub mod order;
pub mod pair;
pub mod recipe;
pub mod swarmd;

use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The default timeout, generous enough for a loaded two-core machine.
pub const SOON: Duration = Duration::from_secs(60);

/// Returns the test scale: 0.1 in `make test` and 1.0 in `make soak`.
pub fn scale() -> f64 {
    std::env::var("SWARM_TEST_SCALE")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(0.1)
}

/// Scales a count, to a minimum of 1.
pub fn scaled(full: usize) -> usize {
    ((full as f64 * scale()) as usize).max(1)
}

/// Polls until `probe` gives a value; panics with `what` and the last reason after `limit`.
pub fn wait_for<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + limit;
    loop {
        match probe() {
            Ok(value) => return value,
            Err(reason) if Instant::now() >= deadline => {
                panic!("{what}: not within {limit:?}: {reason}")
            }
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Waits for a task to write a file and returns its contents.
pub fn written(path: &std::path::Path) -> String {
    wait_for("a line of the task", SOON, || {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        if text.ends_with('\n') {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

/// Returns true if Docker Engine tests can run. Missing prerequisites fail in CI and skip the test
/// elsewhere.
pub fn engine_available(test: &str) -> bool {
    let missing = if !rustix::process::geteuid().is_root() {
        Some("root")
    } else {
        ["dockerd", "docker", "busybox"]
            .into_iter()
            .find(|program| which(program).is_none())
    };
    match missing {
        None => true,
        Some(part) => {
            mounts::skip(&format!("{test} needs {part}"));
            false
        }
    }
}

/// Finds an installed program, preferring Debian's directories.
pub fn which(program: &str) -> Option<std::path::PathBuf> {
    ["/usr/bin", "/usr/sbin", "/bin", "/sbin", "/usr/local/bin"]
        .iter()
        .map(|dir| std::path::Path::new(dir).join(program))
        .find(|path| path.exists())
}

/// Below both the Swarm published port range and the ephemeral range.
const PORTS: Range<u16> = 10_000..30_000;

/// Reserves a loopback port until this process exits.
pub fn free_port() -> u16 {
    static CLAIMS: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());
    loop {
        let port = rand::random_range(PORTS);
        // An abstract socket acts as a cross-process lock on the port number.
        let name = SocketAddr::from_abstract_name(format!("swarmd-test-port-{port}"));
        let claim = UnixListener::bind_addr(&name.expect("a short name"));
        if let Ok(claim) = claim
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            CLAIMS.lock().expect("claims").push(claim);
            return port;
        }
    }
}

/// Returns the trimmed standard output of a successful command, or all output of a failed one.
pub fn stdout(output: std::process::Output) -> Result<String, String> {
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if output.status.success() {
        Ok(text)
    } else {
        Err(text + &String::from_utf8_lossy(&output.stderr))
    }
}
