//! Looks after requests that wait for long: those past their deadline are answered with an error, and so are
//! those of programs that were killed. Also keeps open files from being collected, and tells the service
//! manager that the process answers.
//!
//! The kernel keeps a killed program until its request is answered, and does not say that it was killed.
//! /proc does: the status of a thread lists the signals that wait for it. It is read on a thread of its own,
//! since reading of /proc may hang; then killed programs wait for their deadlines, and nothing else does
//! (MT-11).

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use eggs_mount_core::{Errno, HandleId, RequestId};

use crate::dispatch::Mount;
use crate::kernel::Connection;
use crate::process::manager::{ALIVE, REPORTS, ServiceManager};

/// How often waiting requests are looked at, and how old they are before.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How often open files are held. A hold lasts an hour, and is made again after half of it.
const HOLD_INTERVAL: Duration = Duration::from_secs(600);
/// The bit of SIGKILL, which is what becomes of every signal that ends a program.
const KILLED: u64 = 1 << 8;

/// Runs until the mount is gone.
pub(crate) async fn enforce_deadlines(mount: Weak<Mount>) {
    let killed = look_for_killed(mount.clone());
    let mut held_at = Instant::now();
    loop {
        let Some(mount) = mount.upgrade() else { return };
        let now = Instant::now();
        for waiter in mount.waiting.overdue(now) {
            let path = waiter.node.map_or_else(|| "?".to_owned(), |node| mount.path(node));
            let why = format!("no answer for {:.0} s", waiter.responder.received_at.elapsed().as_secs_f64());
            mount.error_log.note(waiter.what, &path, why);
            waiter.responder.send(Err(Errno::TIMEDOUT));
        }
        let requests = mount.waiting.for_long(now, LOOK_INTERVAL);
        let lock_calls = mount.locks().interrupted();
        let has_suspects = !requests.is_empty() || !lock_calls.is_empty();
        if has_suspects && let Some(killed) = &killed {
            // Full: it still looks at the ones before.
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

/// Reports to the service manager as long as the process answers: its tasks run, the locks that all requests
/// need are free, and the threads that read requests keep up. Requests that wait for the cluster or a disk do
/// not count, because they have deadlines, and another process would wait as well. The process must not try
/// its own mount (MT-11).
pub(crate) async fn report_alive(
    mount: Arc<Mount>,
    connection: Arc<Connection>,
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
pub(crate) fn wait_for_locks(mount: &Mount) {
    drop(mount.names());
    let _ = (mount.waiting.len(), mount.writable.nodes(), mount.files.get(HandleId(0)));
}

/// Requests whose programs may have been killed, with their threads.
struct Suspects {
    requests: Vec<(RequestId, u32)>,
    lock_calls: Vec<(RequestId, u32)>,
}

/// Answers requests whose programs were killed. Ends with the sender.
fn look_for_killed(mount: Weak<Mount>) -> Option<SyncSender<Suspects>> {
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
    // The name of a thread may be cut within a character.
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
    fn who_is_killed_is_told_by_the_status() {
        let status = |mask: &str| format!("Name:\tcat\nSigPnd:\t{mask}\nShdPnd:\t0000000000000100\n");
        assert!(is_killed_by(&status("0000000000000100")));
        // SIGURG, which Go sends to itself.
        assert!(!is_killed_by(&status("0000000000400000")));
        assert!(!is_killed_by("") && !is_killed(std::process::id()));
    }
}
