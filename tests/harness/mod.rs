//! Starts the real programs for tests: `swarmd` in a state directory of its own, `swarmctl` against it,
//! and a Docker Engine with its own roots. Nothing here sleeps to synchronise: it waits for log lines,
//! process ends and answers, each with a limit.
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

/// Longest wait for anything that should happen soon, on a loaded two-core machine.
pub const SOON: Duration = Duration::from_secs(60);

/// The share of the full counts that this run does: 0.1 in `make test`, 1.0 in `make soak`.
pub fn scale() -> f64 {
    std::env::var("SWARM_TEST_SCALE")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(0.1)
}

/// A full count scaled to this run, at least one.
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

/// What the program of a task writes, which may come after the task is told to run.
pub fn written(path: &std::path::Path) -> String {
    wait_for("a line of the task", SOON, || {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        match text.ends_with('\n') {
            true => Ok(text),
            false => Err(text),
        }
    })
}

/// True when the tests that need a Docker Engine can run here. In CI a missing part is a failure; on a
/// developer's machine without root or an Engine the test says that it was skipped.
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

/// Path of a program, if it is installed. Debian's own folder comes first.
pub fn which(program: &str) -> Option<std::path::PathBuf> {
    ["/usr/bin", "/usr/sbin", "/bin", "/sbin", "/usr/local/bin"]
        .iter()
        .map(|dir| std::path::Path::new(dir).join(program))
        .find(|path| path.exists())
}

/// Below the ports that Docker Engines publish and that Linux gives to whoever asks for any.
const PORTS: Range<u16> = 10_000..30_000;

/// A loopback port that stays free while nobody listens there: it is this test's until its process ends.
pub fn free_port() -> u16 {
    static CLAIMS: Mutex<Vec<UnixListener>> = Mutex::new(Vec::new());
    loop {
        let port = rand::random_range(PORTS);
        // A name that the system knows for as long as its socket is open.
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
