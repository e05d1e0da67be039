//! The memory allocator. The other programs, the benchmarks and the tests include this file too.
//!
//! Writers, the raft thread and the apply thread free each other's memory, which causes lock
//! contention in the system allocator. RocksDB allocates through jemalloc too.

#![cfg(feature = "jemalloc")]

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The jemalloc options. Two arenas suffice because few threads allocate concurrently. Freed pages
/// return to the system within 200 ms, which keeps a manager small when it is idle or flooded. That
/// needs the background thread: without it, only further allocations return pages.
#[unsafe(export_name = "malloc_conf")]
// SAFETY: a C string literal has at least one byte, and lives as long as the program.
static ALLOCATOR_OPTIONS: Option<&'static std::ffi::c_char> = Some(unsafe {
    &*c"narenas:2,background_thread:true,dirty_decay_ms:200,muzzy_decay_ms:0,lg_tcache_max:14"
        .as_ptr()
});
