//! Detects whether a lookup was made for a rename. The request does not say so, but `/proc` shows the system
//! call in which its thread waits.

use std::fs;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::dispatch::RunningMount;

/// Maximum time that a lookup waits for `/proc`. Reading it takes microseconds unless the host is busy.
const TIMEOUT: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(1);

#[cfg(target_arch = "x86_64")]
const RENAMES: &[libc::c_long] = &[libc::SYS_rename, libc::SYS_renameat, libc::SYS_renameat2];
/// 38 is renameat(2).
#[cfg(target_arch = "aarch64")]
const RENAMES: &[libc::c_long] = &[38, libc::SYS_renameat2];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const RENAMES: &[libc::c_long] = &[libc::SYS_renameat2];

impl RunningMount {
    /// Returns whether a thread is waiting in a rename. Also returns false if this process may not trace the
    /// thread.
    pub(super) async fn is_renaming(&self, thread: u32) -> bool {
        // Reading `syscall`, like reading `stat`, may block on a process that is in `exec` (MT-11).
        self.writable.shared.closers.lives(thread)
            && matches!(timeout(TIMEOUT, system_call(thread)).await, Ok(Some(call)) if RENAMES.contains(&call))
    }
}

async fn system_call(thread: u32) -> Option<libc::c_long> {
    loop {
        let line =
            spawn_blocking(move || fs::read_to_string(format!("/proc/{thread}/syscall"))).await.ok()?.ok()?;
        match line.split_whitespace().next()? {
            // The thread has sent its request but is not sleeping yet.
            "running" => sleep(LOOK_AGAIN).await,
            number => return number.parse().ok(),
        }
    }
}
