//! The tasks of `swarmd`'s own executors, when `swarmd` stops or crashes.

use crate::harness::members::PROCESS_EXECUTOR;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, wait_for, wait_for_file};
use std::path::PathBuf;

/// Creates a service of one task that is never replaced. Its script writes a line to `$FILE`.
fn run_script(node: &Swarmd, script: &str) -> PathBuf {
    let file = node.dir.path().join("output");
    let env = format!("--env=FILE={}", file.display());
    let create = ["service", "create", "--name=task", "--update-monitor=1ms"];
    let flags = ["--restart-condition=none", &env];
    node.ctl(&[&create[..], &flags, &["host", "sh", "-c", script]].concat());
    file
}

#[test]
fn processes_end_with_a_killed_swarmd() {
    let mut node = Swarmd::start(PROCESS_EXECUTOR);
    let file = run_script(
        &node,
        "trap '' TERM; sleep 100000 & echo $$ $! >$FILE; wait",
    );
    let pids = wait_for_file(&file);
    node.kill();
    for pid in pids.split_whitespace() {
        wait_for("the process has ended", TIMEOUT, || {
            // A zombie has no command line.
            let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline"));
            let command = command.unwrap_or_default();
            command.is_empty().then_some(()).ok_or(command)
        });
    }

    node.start_and_wait_ready();
    let task = wait_for("the task has failed", TIMEOUT, || {
        let task = node.ctl_json(&["service", "ps", "task"])[0].to_string();
        task.contains("FAILED").then(|| task.clone()).ok_or(task)
    });
    assert_contains(&task, "ended with the swarmd that started it");
}

#[test]
fn processes_get_their_stop_signal_when_swarmd_stops() {
    let mut node = Swarmd::start(PROCESS_EXECUTOR);
    let script = "trap 'echo stopped >$FILE; exit' TERM; echo up >$FILE; sleep 100000 & wait";
    let file = run_script(&node, script);
    wait_for_file(&file);
    assert!(node.stop().0.success());
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "stopped\n");
}

/// Earlier builds kept a key and a task database in `worker/`.
#[test]
fn state_directory_with_old_worker_files_opens() {
    let mut node = Swarmd::start(&[]);
    node.kill();
    let worker = node.state_dir().join("worker");
    std::fs::create_dir_all(worker.join("tasks")).unwrap();
    std::fs::write(worker.join("key"), "wrapped key").unwrap();
    node.start_and_wait_ready();
    let output = crate::membership::leave::leave(&node, &["--force"]);
    assert!(output.status.success(), "{output:?}");
    assert!(!worker.exists());
}
