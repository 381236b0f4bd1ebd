//! Makes the syncs of servers as slow as those of a real drive.
//!
//! A seccomp filter suspends each `fsync` and `fdatasync`, and a thread of this process lets the call
//! continue after the delay (seccomp_unotify(2)). Concurrent syncs wait concurrently. Writes with `O_DSYNC`
//! are not delayed.
//!
//! strace can inject the same delay. However, even with `--seccomp-bpf` it stops a thread at every system
//! call until that thread's first sync, which penalises servers whose network threads never sync.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};
use std::sync::{Arc, mpsc};
use std::thread::{scope, sleep, spawn};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rustix::process::setpriority_process;

/// The delaying threads have a higher priority than all servers, because a drive does not wait for a CPU.
const PRIORITY: i32 = -20;

/// Controls the delay. The threads that apply it run until this program exits.
#[derive(Debug)]
pub struct SlowSyncs {
    delay: Arc<Mutex<Duration>>,
}

impl SlowSyncs {
    /// Intercepts the syncs of the calling thread, and of all programs that it starts from now on. The delay
    /// is initially zero. This cannot be undone, so call it on a thread that only starts servers.
    pub fn intercept() -> Result<SlowSyncs> {
        let listener = install_filter().context("cannot intercept syncs: that needs root and Linux 5.19")?;
        let delay = Arc::<Mutex<Duration>>::default();
        let shared = Arc::clone(&delay);
        spawn(move || {
            if let Err(error) = delay_calls(&listener, &shared) {
                eprintln!("the servers can no longer sync: {error}");
            }
        });
        Ok(SlowSyncs { delay })
    }

    pub fn set_delay(&self, delay: Duration) {
        *self.delay.lock() = delay;
    }
}

/// Installs the filter, and returns the descriptor that reports the suspended calls.
fn install_filter() -> io::Result<OwnedFd> {
    let instruction = |code: u32, jt, k| libc::sock_filter { code: code as u16, jt, jf: 0, k };
    let mut filter = [
        // Load the number of the system call.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 2, libc::SYS_fsync as u32),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_fdatasync as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_USER_NOTIF),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // Go's preemption signals must not restart the delay, and the filter must not enable mitigations that
    // slow down the servers.
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER
        | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
        | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: `program` describes `filter`, and the kernel copies both during the call.
    let listener =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program) };
    if listener < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) })
}

fn delay_calls(listener: &OwnedFd, delay: &Mutex<Duration>) -> io::Result<()> {
    setpriority_process(None, PRIORITY)?;
    scope(|scope| {
        // The queue has at most one entry for each thread of the servers.
        let (suspended, queue) = mpsc::channel::<(Instant, u64)>();
        scope.spawn(move || {
            for (due, id) in queue {
                sleep(due.saturating_duration_since(Instant::now()));
                resume(listener, id);
            }
        });
        loop {
            match next_call(listener) {
                Ok(id) => suspended.send((Instant::now() + *delay.lock(), id)).map_err(io::Error::other)?,
                // A signal interrupted this thread or the caller.
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
    })
}

/// Waits for a suspended call, and returns its id.
fn next_call(listener: &OwnedFd) -> io::Result<u64> {
    // SAFETY: the struct contains only integers.
    let mut call: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one `seccomp_notif`.
    let result = unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(call.id) }
}

/// Lets a suspended call continue. Errors are ignored, because the caller may have been killed.
fn resume(listener: &OwnedFd, id: u64) {
    let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
    let mut reply = libc::seccomp_notif_resp { id, val: 0, error: 0, flags };
    // SAFETY: the kernel reads one `seccomp_notif_resp`.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut reply) };
}
