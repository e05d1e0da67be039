//! The allocator of the unit tests: the system's, with a count of the bytes that each thread asks for.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

thread_local! {
    static ALLOCATED_BYTES: Cell<u64> = const { Cell::new(0) };
}

/// Returns the total bytes that this thread has allocated, including those freed since.
pub(crate) fn thread_allocated_bytes() -> u64 {
    ALLOCATED_BYTES.get()
}

fn count(bytes: usize) {
    ALLOCATED_BYTES.with(|total| total.set(total.get().wrapping_add(bytes as u64)));
}

struct CountingAllocator;

// SAFETY: `System` serves every call, and counting neither allocates nor panics.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller meets the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(new_size);
        // SAFETY: the caller meets the same contract, and `System` allocated the block.
        unsafe { System.realloc(block, layout, new_size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller meets the same contract, and `System` allocated the block.
        unsafe { System.dealloc(block, layout) }
    }
}
