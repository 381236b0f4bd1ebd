//! Aborts the process when a parser requests too large an allocation, for example after trusting a length in
//! its input.
//!
//! libFuzzer's own allocation limit needs a sanitizer, which stable Rust lacks. Its limit on resident memory
//! misses pages that are never touched.

use std::alloc::{GlobalAlloc, Layout, System};

/// An input has at most 8 KiB, and no format here grows a thousandfold when it is decoded.
const ALLOCATION_BYTES_MAX: usize = 8 << 20;

#[global_allocator]
static ALLOCATOR: Bounded = Bounded;

struct Bounded;

// SAFETY: All memory comes from `System` and returns to it, and an allocator may refuse a request with a null
// pointer.
unsafe impl GlobalAlloc for Bounded {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // Allow large allocations while panicking, because symbolising a backtrace needs them.
        if layout.size() > ALLOCATION_BYTES_MAX && !std::thread::panicking() {
            return std::ptr::null_mut();
        }
        // SAFETY: The caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `alloc` obtained the pointer from `System`, with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}
