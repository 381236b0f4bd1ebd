//! Watches long-waiting requests, and fails the ones that are past their deadline or whose programs were
//! killed. Also keeps open files from being collected, and tells the service manager that the process is
//! responsive.
//!
//! The kernel keeps a killed program around until its request is answered, and does not report the kill.
//! `/proc` does: a thread's status lists its pending signals. It is read on a dedicated thread, since reading
//! `/proc` may hang. In that case killed programs wait for their deadlines, but nothing else is blocked
//! (MT-11).

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use eggs_mount_core::{Errno, HandleId, RequestId};

use crate::dispatch::RunningMount;
use crate::kernel::FuseConnection;
use crate::process::manager::{ALIVE, REPORTS, ServiceManager};

/// How often waiting requests are checked, and how old they must be to be checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the keep-alives of open files are checked. A keep-alive lasts an hour, and is renewed after half
/// of that.
const HOLD_INTERVAL: Duration = Duration::from_secs(600);
/// The signal mask bit of SIGKILL, into which the kernel turns every fatal signal.
const KILLED: u64 = 1 << 8;

/// Fails overdue requests and the requests of killed programs. Runs until the mount is dropped.
pub(crate) async fn enforce_deadlines(mount: Weak<RunningMount>) {
    let killed = look_for_killed(mount.clone());
    let mut held_at = Instant::now();
    loop {
        let Some(mount) = mount.upgrade() else { return };
        let now = Instant::now();
        for waiter in mount.waiting.overdue(now) {
            let path = waiter.node.map_or_else(|| "?".to_owned(), |node| mount.path(node));
            let why =
                format!("no response for {:.0} s", waiter.responder.received_at.elapsed().as_secs_f64());
            mount.error_log.note(waiter.what, &path, why);
            waiter.responder.send(Err(Errno::TIMEDOUT));
        }
        let requests = mount.waiting.for_long(now, LOOK_INTERVAL);
        let lock_calls = mount.locks().interrupted();
        let has_suspects = !requests.is_empty() || !lock_calls.is_empty();
        if has_suspects && let Some(killed) = &killed {
            // If the channel is full, the thread is still checking the previous requests.
            let _ = killed.try_send(Suspects { requests, lock_calls });
        }
        if now.saturating_duration_since(held_at) >= HOLD_INTERVAL {
            mount.files.hold();
            held_at = now;
        }
        mount.note_state("");
        let is_idle = !mount.files.drop_unread(now) && mount.waiting.len() == 0 && !has_suspects;
        let waiting = Arc::clone(&mount.waiting);
        drop(mount);
        if is_idle {
            let _ = tokio::time::timeout(HOLD_INTERVAL, waiting.some.notified()).await;
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// Reports to the service manager for as long as the process is responsive: its tasks run, the locks that all
/// requests need are free, and the threads that read requests keep up. Requests that wait for the cluster or
/// a disk do not count, because they have deadlines, and another process would wait as well. The process must
/// not probe its own mount (MT-11).
pub(crate) async fn report_alive(
    mount: Arc<RunningMount>,
    connection: Arc<FuseConnection>,
    manager: Arc<ServiceManager>,
) {
    let Some(hung_after) = manager.hung_after else { return };
    let mut taken = None;
    loop {
        wait_for_locks(&mount);
        let before = taken.replace(mount.requests_so_far());
        if taken != before || !connection.has_unread() || mount.gate.is_closed() {
            manager.tell(ALIVE, &[]);
        }
        tokio::time::sleep(hung_after / REPORTS).await;
    }
}

/// Takes and releases the locks that all requests need.
pub(crate) fn wait_for_locks(mount: &RunningMount) {
    drop(mount.names());
    let _ = (mount.waiting.len(), mount.writable.nodes(), mount.files.get(HandleId(0)));
}

/// Requests whose programs may have been killed, with their threads.
struct Suspects {
    requests: Vec<(RequestId, u32)>,
    lock_calls: Vec<(RequestId, u32)>,
}

/// Starts a thread that answers the requests of killed programs. It ends when the returned sender is dropped.
fn look_for_killed(mount: Weak<RunningMount>) -> Option<SyncSender<Suspects>> {
    let (sender, suspects): (_, Receiver<Suspects>) = sync_channel(1);
    let look = move || {
        while let Ok(Suspects { mut requests, mut lock_calls }) = suspects.recv() {
            requests.retain(|&(_, thread)| is_killed(thread));
            lock_calls.retain(|&(_, thread)| is_killed(thread));
            let Some(mount) = mount.upgrade() else { return };
            requests.into_iter().for_each(|(id, _)| mount.respond(id, Err(Errno::INTR)));
            lock_calls.into_iter().for_each(|(id, _)| mount.end_lock_call(id));
        }
    };
    match std::thread::Builder::new().name("eggs-watch".to_owned()).spawn(look) {
        Ok(_) => Some(sender),
        Err(error) => {
            tracing::warn!(%error, "cannot start a thread, so killed programs wait until their requests are answered");
            None
        }
    }
}

fn is_killed(thread: u32) -> bool {
    let status = std::fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    // A thread's name may be truncated in the middle of a UTF-8 character.
    is_killed_by(&String::from_utf8_lossy(&status))
}

fn is_killed_by(status: &str) -> bool {
    let waiting = status.lines().find_map(|line| line.strip_prefix("SigPnd:"));
    waiting.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & KILLED != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_sigkill_is_detected_from_proc_status() {
        let status = |mask: &str| format!("Name:\tcat\nSigPnd:\t{mask}\nShdPnd:\t0000000000000100\n");
        assert!(is_killed_by(&status("0000000000000100")));
        // SIGURG, which Go sends to itself.
        assert!(!is_killed_by(&status("0000000000400000")));
        assert!(!is_killed_by("") && !is_killed(std::process::id()));
    }
}
