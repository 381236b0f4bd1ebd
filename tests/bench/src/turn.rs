//! Builds that run at the same time, of which only one is loaded at any moment.
//!
//! The speed of a shared machine changes within seconds, often by more than two builds differ. So their
//! clusters run side by side, and the load passes from one to the next several times a second.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// How long a build is loaded at a time, at most. Most operations take a hundredth of it or less.
const SLICE: Duration = Duration::from_millis(250);

/// One build's right to load the machine. Dropping it lets the others continue.
#[derive(Debug)]
pub struct Turn {
    /// Builds get it in the order in which they ask.
    machine: Arc<Mutex<()>>,
    held: Mutex<Option<OwnedMutexGuard<()>>>,
    is_shared: bool,
}

impl Turn {
    /// One for each of the builds that run at the same time.
    pub fn among(builds: usize) -> Vec<Turn> {
        let machine = Arc::<Mutex<()>>::default();
        let turn = |_| Turn { machine: Arc::clone(&machine), held: Mutex::default(), is_shared: builds > 1 };
        (0..builds).map(turn).collect()
    }

    /// Lets each build that waits have its turn, and waits for the next one of this build.
    pub async fn pass(&self) {
        let mut held = self.held.lock().await;
        drop(held.take());
        *held = Some(Arc::clone(&self.machine).lock_owned().await);
    }

    /// As [`Turn::pass`], and the process of this build stands still meanwhile. Otherwise the work that it
    /// has put off would cost the others time, and itself none. The others must pass within a second, or its
    /// time limits may expire.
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
    async fn builds_work_one_at_a_time_and_go_on_when_one_has_ended() {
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
    fn only_a_shared_run_is_divided() {
        let slices = |builds, time| Turn::among(builds)[0].slices(time).collect::<Vec<_>>();
        assert_eq!(slices(1, 8 * SLICE), [8 * SLICE]);
        assert_eq!(slices(2, 8 * SLICE), [SLICE; 8]);
        assert_eq!(slices(2, SLICE * 3 / 2), [SLICE * 3 / 4; 2]);
        assert_eq!(slices(2, SLICE / 9), [SLICE / 9]);
    }
}
