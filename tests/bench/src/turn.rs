//! Alternates the load between builds that run at the same time, so that only one is loaded at any moment.
//!
//! The speed of a shared machine changes within seconds, often by more than the difference between two
//! builds. Their clusters therefore run side by side, and the load switches between them several times a
//! second.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// Maximum length of one turn. Most operations take a hundredth of this or less.
const SLICE: Duration = Duration::from_millis(250);

/// One build's right to load the machine. Dropping it lets the others continue.
#[derive(Debug)]
pub struct Turn {
    /// The lock on the machine. Builds acquire it in FIFO order.
    machine: Arc<Mutex<()>>,
    held: Mutex<Option<OwnedMutexGuard<()>>>,
    is_shared: bool,
}

impl Turn {
    /// Creates one `Turn` for each of the builds that run at the same time.
    pub fn among(builds: usize) -> Vec<Turn> {
        let machine = Arc::<Mutex<()>>::default();
        let turn = |_| Turn { machine: Arc::clone(&machine), held: Mutex::default(), is_shared: builds > 1 };
        (0..builds).map(turn).collect()
    }

    /// Yields to all waiting builds, and returns when it is this build's turn again.
    pub async fn pass(&self) {
        let mut held = self.held.lock().await;
        drop(held.take());
        *held = Some(Arc::clone(&self.machine).lock_owned().await);
    }

    /// Like [`Turn::pass`], but suspends this build's process in the meantime. Otherwise its deferred work
    /// would slow down the other builds and cost this one nothing. The other builds must pass within a
    /// second, or the suspended process's timeouts may expire.
    pub async fn pass_frozen(&self, process: Option<u32>) -> io::Result<()> {
        let process = process.filter(|_| self.is_shared).and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let send = |signal| process.map_or(Ok(()), |pid| kill_process(pid, signal));
        send(Signal::STOP)?;
        self.pass().await;
        Ok(send(Signal::CONT)?)
    }

    /// Divides the time of a run into turns. All builds get the same number, and so stay at the same row.
    pub fn slices(&self, time: Duration) -> impl Iterator<Item = Duration> + use<> {
        let count = if self.is_shared { time.div_duration_f64(SLICE).ceil().max(1.0) as u32 } else { 1 };
        (0..count).map(move |_| time / count)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn builds_run_one_at_a_time_and_continue_after_one_finishes() {
        let worked = &RefCell::new(String::new());
        let work = async |(turn, (name, turns)): (Turn, (char, u32))| {
            for _ in 0..turns {
                turn.pass().await;
                worked.borrow_mut().push(name);
                tokio::task::yield_now().await;
                worked.borrow_mut().push(name);
            }
        };
        join_all(Turn::among(3).into_iter().zip([('a', 3), ('b', 1), ('c', 2)]).map(work)).await;
        assert_eq!(*worked.borrow(), "aabbccaaccaa");
    }

    #[test]
    fn run_is_sliced_only_with_several_builds() {
        let slices = |builds, time| Turn::among(builds)[0].slices(time).collect::<Vec<_>>();
        assert_eq!(slices(1, 8 * SLICE), [8 * SLICE]);
        assert_eq!(slices(2, 8 * SLICE), [SLICE; 8]);
        assert_eq!(slices(2, SLICE * 3 / 2), [SLICE * 3 / 4; 2]);
        assert_eq!(slices(2, SLICE / 9), [SLICE / 9]);
    }
}
