//! Ends the process when a parser asks for too much memory at once, as after believing a length in its input.
//!
//! libFuzzer's own limit needs a sanitizer, which stable Rust lacks. Its limit of resident memory misses
//! pages that are never touched.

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
        // Printing the symbols of a backtrace needs more.
        if layout.size() > ALLOCATION_BYTES_MAX && !std::thread::panicking() {
            return std::ptr::null_mut();
        }
        // SAFETY: The caller keeps the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `alloc` has got the pointer from `System`, with this layout.
        unsafe { System.dealloc(pointer, layout) }
    }
}
