//! Child processes for tests that crash.

use std::process::Command;

/// Returns a command that runs the current test again. The caller sets an environment variable that
/// makes the test act as the child. Call this on the test's own thread, which has its name.
pub(crate) fn rerun_test() -> Command {
    let thread = std::thread::current();
    let test = thread.name().expect("the thread of a test has a name");
    let mut command = Command::new(std::env::current_exe().expect("find the test program"));
    command.args(["--exact", "--nocapture", test]);
    command
}
