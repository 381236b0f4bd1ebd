//! The one clock that nobody can set, and that runs while the host sleeps.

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
