//! Feeds systemd's watchdog (`WatchdogSec=`) while the process makes progress, so that a hung process is
//! restarted (DA-9).
//!
//! An async task does the feeding, so feeding stops if the runtime hangs. Each essential thread has a
//! [`Pulse`], and feeding pauses while such a thread stays in one step of its work. Other problems are
//! ignored because a restart would not fix them: a slow start, a dead disk of a block service, or unreachable
//! hosts.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::systemd;

/// Number of times that the watchdog is fed per timeout period.
const CHECKS_PER_PERIOD: u32 = 4;

static WATCHED: Mutex<Vec<Weak<ThreadLiveness>>> = Mutex::new(Vec::new());

thread_local!(static OWN: RefCell<Weak<ThreadLiveness>> = const { RefCell::new(Weak::new()) });

#[derive(Debug)]
struct ThreadLiveness {
    thread: String,
    is_waiting: AtomicBool,
    /// Whether the thread has finished a step of its work since the watchdog's last check.
    has_moved: AtomicBool,
}

/// Registers a thread with the watchdog. While a `Pulse` exists, the watchdog is fed only if the thread that
/// created it is waiting for work or making [`progress`].
#[derive(Debug)]
pub struct Pulse(Arc<ThreadLiveness>);

impl Pulse {
    pub fn of_this_thread() -> Pulse {
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        let signs = Arc::new(ThreadLiveness { thread, is_waiting: false.into(), has_moved: true.into() });
        OWN.set(Arc::downgrade(&signs));
        let mut watched = WATCHED.lock();
        watched.retain(|signs| signs.strong_count() > 0);
        watched.push(Arc::downgrade(&signs));
        Pulse(signs)
    }

    /// Runs `wait`, in which the thread waits for work. The wait may take arbitrarily long without the thread
    /// counting as stuck.
    pub fn waiting<T>(&self, wait: impl FnOnce() -> T) -> T {
        self.0.is_waiting.store(true, Ordering::Relaxed);
        let work = wait();
        self.0.has_moved.store(true, Ordering::Relaxed);
        self.0.is_waiting.store(false, Ordering::Release);
        work
    }
}

/// Tells the watchdog that this thread has finished part of a long job. Has no effect in a thread without a
/// [`Pulse`].
pub fn progress() {
    if let Some(signs) = OWN.with_borrow(Weak::upgrade) {
        signs.has_moved.store(true, Ordering::Relaxed);
    }
}

/// Starts to feed the watchdog, if systemd has one for this process. Must be called within a tokio runtime.
pub fn feed() {
    let Some(period) = systemd::watchdog_period() else { return };
    // This task is not joined: it runs as long as the process lives.
    tokio::spawn(async move {
        loop {
            match stuck_threads().first() {
                None => systemd::alive(),
                Some(thread) => {
                    tracing::warn!(
                        thread,
                        "a thread is making no progress, so the systemd watchdog is not being notified"
                    );
                }
            }
            tokio::time::sleep(period / CHECKS_PER_PERIOD).await;
        }
    });
}

/// Returns the names of the watched threads that have made no progress since the last check, and are not
/// waiting for work.
fn stuck_threads() -> Vec<String> {
    let watched = WATCHED.lock();
    let is_stuck = |signs: &Arc<ThreadLiveness>| {
        !signs.is_waiting.load(Ordering::Acquire) && !signs.has_moved.swap(false, Ordering::Relaxed)
    };
    watched.iter().filter_map(Weak::upgrade).filter(is_stuck).map(|signs| signs.thread.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_that_stays_in_one_step_is_stuck() {
        let looks = || [(); 2].map(|()| stuck_threads().len());
        let pulse = Pulse::of_this_thread();
        assert_eq!(looks(), [0, 1]);
        progress();
        assert_eq!(looks(), [0, 1]);
        assert_eq!(pulse.waiting(looks), [0, 0]);
        assert_eq!(looks(), [0, 1]);
        std::thread::spawn(progress).join().unwrap();
        assert_eq!(looks(), [1, 1], "the progress of another thread does not count");
        drop(pulse);
        assert_eq!(looks(), [0, 0]);
    }
}
