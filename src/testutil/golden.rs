//! A runner for a directory of golden scripts. `UPDATE_GOLDENFILES=1` rewrites their output.
//!
//! A directory is one test, so that adding or editing a script needs no build. That test's name
//! must contain `golden_scripts`: if `T` is the name or path of a script, `make` runs all such tests
//! and passes `T` in `SWARM_TEST_GOLDEN`.

use std::fmt::Display;
use std::num::NonZero;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::thread;

use parking_lot::Mutex;

/// Calls `run` for each selected file in `directory`, on all cores. Then panics if any call has
/// failed or panicked, with a command that repeats each of those scripts.
pub(crate) fn for_each_script<E: Display>(
    directory: &str,
    run: impl Fn(&Path) -> Result<(), E> + Sync,
) {
    let queue = Mutex::new(selected_scripts(directory));
    let failed = Mutex::new(Vec::new());
    let work = || {
        loop {
            let Some(path) = queue.lock().pop() else {
                return;
            };
            // A difference in the output is a panic, which has printed the diff.
            match catch_unwind(AssertUnwindSafe(|| run(&path))) {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => eprintln!("{}: {error}", path.display()),
                Err(_) => eprintln!("{}: panicked", path.display()),
            }
            failed.lock().push(path);
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(work);
        }
    });

    let mut failed = failed.into_inner();
    failed.sort();
    let target = if directory.starts_with("src/") {
        "unit"
    } else {
        "cluster"
    };
    let mut commands = String::new();
    for path in &failed {
        commands += &format!("\n  make {target} T={}", path.display());
    }
    assert!(failed.is_empty(), "these scripts failed:{commands}");
}

fn selected_scripts(directory: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("list the scripts");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty(), "{directory} has no script");

    // If `T` is also a part of this test's own path, it asks for the whole test.
    let selection = std::env::var("SWARM_TEST_GOLDEN").unwrap_or_default();
    if !thread::current()
        .name()
        .unwrap_or_default()
        .contains(&selection)
    {
        paths.retain(|path| path.ends_with(&selection));
    }
    paths
}
