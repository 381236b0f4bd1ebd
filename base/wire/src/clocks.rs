//! What the kernel knows about time, beyond the standard library.

use std::time::Duration;

/// The time since this host was started, including the time that it slept.
#[doc(hidden)]
pub fn boot_time() -> Duration {
    let mut time = libc::timespec::default();
    // SAFETY: the call only writes to `time`.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    assert_eq!(result, 0, "Linux has CLOCK_BOOTTIME");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Whether a time service keeps the wall clock right. Setting that clock by hand ends this.
#[doc(hidden)]
pub fn is_clock_synchronized() -> bool {
    /// The kernel's estimate of the error grows to this while no service corrects the clock.
    const UNKNOWN_ERROR_US: libc::c_long = 16_000_000;
    // SAFETY: the struct has only integers.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: without `modes`, the call only writes to `state`.
    let result = unsafe { libc::adjtimex(&raw mut state) };
    result >= 0 && state.maxerror < UNKNOWN_ERROR_US
}
