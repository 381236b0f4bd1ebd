//! Stops the threads that read requests, so that later requests wait in the kernel for the next process (ADR
//! 0072).
//!
//! A thread stops only after it has handed a request on, so no request is lost. Idle threads are blocked in
//! read(2), so each is sent a dummy request to make it stop.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::session::threads;

/// The name of an extended attribute that no file has, used to wake the threads that read requests. The
/// kernel forwards a request for a `system.` attribute without checking permissions first.
pub(super) const WAKE: &str = "system.eggs.wake";

#[derive(Debug, Default)]
pub(crate) struct RequestReaderGate {
    is_closing: AtomicBool,
    is_closed: AtomicBool,
    stopped: AtomicUsize,
}

impl RequestReaderGate {
    /// Makes the threads stop reading requests after the next request that leaves the mount unused.
    pub fn close_when_unused(&self) {
        self.is_closing.store(true, Ordering::SeqCst);
    }

    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    pub fn has_stopped_all(&self) -> bool {
        self.stopped.load(Ordering::SeqCst) >= threads()
    }

    /// Parks the calling thread forever if this process has stopped reading requests (the gate is closed).
    /// The thread must not hold any locks.
    pub(super) fn pass(&self, is_unused: impl FnOnce() -> bool) {
        if !self.is_closing.load(Ordering::SeqCst) || !(self.is_closed() || is_unused()) {
            return;
        }
        self.close();
        self.stopped.fetch_add(1, Ordering::SeqCst);
        loop {
            std::thread::park();
        }
    }

    /// Wakes the idle request-reading threads, by sending requests to this process's own mount until one
    /// stays unread. The thread that waits for that request has no descriptors, so it does not keep the
    /// process from dying (MT-18).
    pub fn wake_readers(mountpoint: &Path) {
        let Ok(place) = CString::new(mountpoint.as_os_str().as_bytes()) else { return };
        let count = threads();
        let wake = move || {
            // SAFETY: the thread gets its own empty descriptor table, and uses no descriptor afterwards.
            if unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) } == 0 {
                for _ in 0..count {
                    let _ = rustix::fs::getxattr(place.as_c_str(), WAKE, &mut [0_u8; 1]);
                }
            }
        };
        if let Err(error) = std::thread::Builder::new().name("eggs-wake".to_owned()).spawn(wake) {
            tracing::warn!(%error, "cannot start a thread, so a final request to the mount may fail");
        }
    }
}
