//! Kernel clock information that the standard library does not expose.

use std::time::Duration;

/// Returns the time since this host booted, including time spent suspended.
#[doc(hidden)]
pub fn boot_time() -> Duration {
    let mut time = libc::timespec::default();
    // SAFETY: the call only writes to `time`.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut time) };
    assert_eq!(result, 0, "Linux has CLOCK_BOOTTIME");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns whether a time service keeps the wall clock synchronized. Setting the clock by hand ends the
/// synchronization.
#[doc(hidden)]
pub fn is_clock_synchronized() -> bool {
    /// The value to which the kernel's error estimate grows while no service corrects the clock.
    const UNKNOWN_ERROR_US: libc::c_long = 16_000_000;
    // SAFETY: the struct contains only integers, for which zero is valid.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: without `modes`, the call only writes to `state`.
    let result = unsafe { libc::adjtimex(&raw mut state) };
    result >= 0 && state.maxerror < UNKNOWN_ERROR_US
}
