//! A runner for a directory of golden scripts. `UPDATE_GOLDENFILES=1` rewrites their output.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread;

use parking_lot::Mutex;

/// Calls `run` for each file in `directory`, on all cores. Panics with every error that it returns.
pub(crate) fn for_each_script<E: std::fmt::Display>(
    directory: &str,
    run: impl Fn(&Path) -> Result<(), E> + Sync,
) {
    let entries = std::fs::read_dir(directory).expect("list the scripts");
    let paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty(), "{directory} has no script");

    let queue = Mutex::new(paths);
    let failures = Mutex::new(Vec::new());
    let work = || {
        loop {
            let Some(path) = queue.lock().pop() else {
                return;
            };
            if let Err(error) = run(&path) {
                failures.lock().push(format!("{}: {error}", path.display()));
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(work);
        }
    });

    let failures = failures.into_inner();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
