//! A record of the files that a thread syncs.
//!
//! A missing sync changes nothing that a test can read back, since the page cache has the data. The
//! test program therefore replaces the C library's `fsync` and `fdatasync`, also for RocksDB.

use std::cell::RefCell;
use std::ffi::{c_int, c_long};
use std::fs;
use std::path::{Path, PathBuf};

thread_local! {
    static RECORD: RefCell<Option<Vec<Synced>>> = const { RefCell::new(None) };
}

struct Synced {
    path: PathBuf,
    content: Option<Vec<u8>>,
}

/// Returns the bytes of a file, or the names in a directory.
fn content(path: &Path) -> Option<Vec<u8>> {
    let Ok(entries) = fs::read_dir(path) else {
        return fs::read(path).ok();
    };
    let names = entries
        .flatten()
        .map(|it| it.file_name().into_encoded_bytes());
    Some(names.flatten().collect())
}

fn sync(call: c_long, fd: c_int) -> c_int {
    // The record is gone if the thread is exiting.
    let _ = RECORD.try_with(|record| {
        if let Some(record) = &mut *record.borrow_mut()
            && let Ok(path) = fs::read_link(format!("/proc/self/fd/{fd}"))
        {
            let content = content(&path);
            record.push(Synced { path, content });
        }
    });
    // SAFETY: both system calls take only a descriptor, and access no memory.
    unsafe { libc::syscall(call, fd) as c_int }
}

// SAFETY: this has the signature and the effect of the function that it replaces.
#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    sync(libc::SYS_fsync, fd)
}

// SAFETY: as for `fsync`.
#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    sync(libc::SYS_fdatasync, fd)
}

/// Asserts that `work` syncs paths with these endings, in this order and possibly among others, and
/// that it does not change the last of them afterwards.
#[track_caller]
pub(crate) fn assert_syncs<R>(endings: &[&str], work: impl FnOnce() -> R) -> R {
    RECORD.set(Some(Vec::new()));
    let result = work();
    let record = RECORD.take().unwrap();
    let paths = Vec::from_iter(record.iter().map(|it| &it.path));
    let mut newest_first = record.iter().rev();
    for (position, ending) in endings.iter().rev().enumerate() {
        let Some(synced) = newest_first.find(|it| it.path.to_string_lossy().ends_with(ending))
        else {
            panic!("expected syncs of {endings:?}, but got {paths:#?}");
        };
        let is_durable = position > 0 || synced.content == content(&synced.path);
        assert!(is_durable, "{ending} has changed since its sync");
    }
    result
}
