//! Failpoints that kill, fail or block the process, configured through the environment. They exist
//! only in test builds.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// `POINT:N` sends SIGKILL when the failpoint is reached for the Nth time.
const KILL_VARIABLE: &str = "SWARM_TEST_KILL_AT";
/// `POINT:PATH` blocks any thread at the failpoint while the file exists, and creates
/// `PATH.reached` when it does.
const HOLD_VARIABLE: &str = "SWARM_TEST_HOLD_AT";
/// `POINT:MESSAGE` panics at the failpoint.
const PANIC_VARIABLE: &str = "SWARM_TEST_PANIC_AT";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Arms the failpoints named in the environment.
pub fn arm_failpoints() {
    arm_from_env(KILL_VARIABLE, |fatal_hit: usize| {
        let hits = AtomicUsize::new(0);
        move || {
            if hits.fetch_add(1, Ordering::SeqCst) + 1 == fatal_hit {
                let pid = rustix::process::getpid();
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        }
    });
    arm_from_env(PANIC_VARIABLE, |message: String| {
        move || panic!("{message}")
    });
    arm_from_env(HOLD_VARIABLE, |file: PathBuf| {
        move || {
            if file.exists() {
                let _ = std::fs::write(file.with_added_extension("reached"), "");
            }
            while file.exists() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    });
}

/// Reads `POINT:ARGUMENT` from the environment `variable`, if it is set, and makes that failpoint
/// run the callback that `make_callback(ARGUMENT)` returns.
fn arm_from_env<T: std::str::FromStr, A: Fn() + Send + Sync + 'static>(
    variable: &str,
    make_callback: impl FnOnce(T) -> A,
) {
    let Ok(text) = std::env::var(variable) else {
        return;
    };

    let parts = text.rsplit_once(':');
    let Some((point, Ok(argument))) = parts.map(|(point, text)| (point, text.parse())) else {
        eprintln!("invalid {variable}: {text}");
        return;
    };
    if let Err(error) = fail::cfg_callback(point, make_callback(argument)) {
        eprintln!("{variable}: cannot arm {point}: {error}");
    }
}
