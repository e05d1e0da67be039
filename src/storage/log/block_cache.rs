//! Isolation of raft-engine's block cache between raft logs.
//!
//! raft-engine caches the last block that each thread read, keyed only by its file number, offset
//! and length. Replicas often have the same file layout, so a thread that reads the logs of two
//! replicas could get an entry of the wrong one. The cache cannot be cleared. It therefore belongs
//! to the first log that the thread reads, and other logs are read on a temporary thread.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{panic, thread};

thread_local! {
    /// The ID of the first log that this thread has read.
    static OWNER: OnceCell<u64> = const { OnceCell::new() };
}

/// The unique ID of one open raft log, which decides on which thread its entries are read.
pub(super) struct CacheScope(u64);

impl CacheScope {
    pub(crate) fn new() -> CacheScope {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        CacheScope(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Runs `read` on a thread that has read no other log.
    pub(crate) fn run<T: Send>(
        &self,
        read: impl FnOnce() -> raft_engine::Result<T> + Send,
    ) -> raft_engine::Result<T> {
        if OWNER.with(|owner| *owner.get_or_init(|| self.0)) == self.0 {
            return read();
        }
        thread::scope(|scope| {
            let reader = thread::Builder::new().spawn_scoped(scope, read)?;
            reader
                .join()
                .unwrap_or_else(|payload| panic::resume_unwind(payload))
        })
    }
}
