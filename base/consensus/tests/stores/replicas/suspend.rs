//! Simulates a suspend of the host, during which `CLOCK_BOOTTIME` advances and `CLOCK_MONOTONIC` does not.

use std::ffi::{c_char, c_int, c_void};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use super::cluster::{Cluster, GROUP, row};

const CLOCK_BOOTTIME: c_int = 7;
const RTLD_NEXT: *mut c_void = std::ptr::without_provenance_mut(usize::MAX);

static SUSPENDED_SECONDS: AtomicI64 = AtomicI64::new(0);

/// The C `timespec`: seconds and nanoseconds, as on all 64-bit Linux systems.
type Timespec = [i64; 2];
type ClockGettime = unsafe extern "C" fn(c_int, *mut Timespec) -> c_int;

unsafe extern "C" {
    fn dlsym(handle: *mut c_void, name: *const c_char) -> Option<ClockGettime>;
}

/// Replaces the C library's function in this test program.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut Timespec) -> c_int {
    // SAFETY: the C library's function of this name has that signature.
    static REAL: LazyLock<ClockGettime> =
        LazyLock::new(|| unsafe { dlsym(RTLD_NEXT, c"clock_gettime".as_ptr()) }.unwrap());
    // SAFETY: the caller passes a valid pointer.
    let result = unsafe { REAL(clock, time) };
    if result == 0 && clock == CLOCK_BOOTTIME {
        // SAFETY: the successful call above has just written to `time`, so the pointer is valid.
        unsafe { (*time)[0] += SUSPENDED_SECONDS.load(Relaxed) };
    }
    result
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_lease_expires_during_a_suspend() {
    let mut cluster = Cluster::start_with_read_leases(3).await;
    cluster.write(GROUP, 1, b"a").await;
    let leader = cluster.leader_position(GROUP).await;
    let handle = cluster.store(leader).handle().clone();
    let read = || handle.read(vec![GROUP], |views, _| row(views.get(GROUP)));
    assert_eq!(read().await.unwrap(), "a");
    // Once the leader is isolated, only its lease could confirm another read.
    cluster.isolate(leader).await;
    SUSPENDED_SECONDS.fetch_add(1, Relaxed);
    assert!(read().await.is_err());
    cluster.stop().await;
}
