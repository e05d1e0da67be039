//! Child processes for tests that crash, or that need a process to themselves.

use std::process::Command;

/// Returns a command that runs the current test again. The caller sets an environment variable that
/// makes the test act as the child. Call this on the test's own thread, which has its name.
pub(crate) fn rerun_test() -> Command {
    let thread = std::thread::current();
    let test = thread.name().expect("the thread of a test has a name");
    let mut command = Command::new(std::env::current_exe().expect("find the test program"));
    command.args(["--exact", "--include-ignored", "--nocapture", test]);
    command
}

/// Runs the current test in a process of its own, and returns true once it has passed there.
/// Returns false within that process, where the test goes on.
///
/// `cargo test` runs tests as threads of one process. A test that sets a failpoint would break the
/// others, and the others would break a test that measures the memory of the process.
pub(crate) fn passed_in_own_process() -> bool {
    const VARIABLE: &str = "SWARM_TEST_OWN_PROCESS";
    if std::env::var_os(VARIABLE).is_some() {
        return false;
    }
    let output = rerun_test()
        .env(VARIABLE, "1")
        .output()
        .expect("run the test program");
    let stdout = String::from_utf8_lossy(&output.stdout);
    print!("{stdout}");
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{}", output.status);
    assert!(stdout.contains(" 1 passed;"), "the child ran no test");
    true
}
