//! Estimates how much the collector still has to remove, and how long that will take.
//!
//! The collector holds only a few hundred entries at a time. When its work takes a while, all due entries are
//! therefore counted in parallel, which is much faster than removing them. Removed entries are subtracted,
//! and the count is repeated periodically. The result is only for display, and affects no decisions.

use std::time::Duration;

use eggs_proto::{Time, pb};

use crate::collect::Sum;
use crate::throttle::Rate;

/// The backlog is counted only once collection has run this long, so that a cluster that keeps up reads its
/// deleted entries only once.
const COUNT_AFTER: Duration = Duration::from_secs(2);
/// The delay before the next count, as a multiple of how long the last count took.
const RECOUNT_FACTOR: u32 = 32;
/// The delay after a failed count, as a multiple of how long that count took.
const RETRY_FACTOR: u32 = 2;
/// The minimum delay between counts.
const RECOUNT_MIN: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct Backlog {
    /// When the next count begins. `None` while the collector has no work.
    count_at: Option<Time>,
    /// The backlog according to the last complete count, minus the entries removed since.
    counted: Option<Sum>,
    counting: Option<BacklogCount>,
    /// Entries removed per second, since collection began or resumed.
    rate: Option<Rate>,
}

/// A count in progress.
#[derive(Debug, Default)]
struct BacklogCount {
    began: Time,
    /// The entries found so far, minus what has been removed.
    due: Sum,
}

impl Backlog {
    /// Records that the collector has found work, or is resuming it.
    pub fn begin(&mut self, now: Time) {
        self.count_at.get_or_insert(now.saturating_add(COUNT_AFTER));
        self.rate.get_or_insert_with(|| Rate::new(now));
    }

    /// Records that the collector has removed everything that was due.
    pub fn end(&mut self) {
        *self = Backlog::default();
    }

    /// Records that an operator has paused the collector. The entries found stay due, and are counted again
    /// after the pause.
    pub fn pause(&mut self) {
        *self = Backlog { counted: self.counted, counting: self.counting.take(), ..Backlog::default() };
    }

    /// Schedules an early recount because more may be due than was counted, for example after a policy was
    /// shortened.
    pub fn outdate(&mut self, now: Time) {
        let soon = now.saturating_add(COUNT_AFTER);
        self.count_at = self.count_at.map(|at| at.min(soon));
    }

    /// Starts counting the backlog if a count is due, and returns whether it started.
    pub fn begin_count(&mut self, now: Time) -> bool {
        let begins = self.count_at.is_some_and(|at| at <= now);
        if begins {
            self.counting = Some(BacklogCount { began: now, ..BacklogCount::default() });
        }
        begins
    }

    /// Whether the count should continue: the work has neither ended nor paused.
    pub fn is_counting(&self) -> bool {
        self.counting.is_some() && self.count_at.is_some()
    }

    /// Records a due entry that the count has found.
    pub fn found(&mut self, bytes: u64) {
        if let Some(count) = &mut self.counting {
            count.due.add(bytes);
        }
    }

    /// Finishes the count. `is_whole` says whether it saw all entries.
    pub fn end_count(&mut self, is_whole: bool, now: Time) {
        let (Some(count), Some(count_at)) = (&self.counting, &mut self.count_at) else { return };
        let took = now.since(count.began);
        let factor = if is_whole { RECOUNT_FACTOR } else { RETRY_FACTOR };
        *count_at = now.saturating_add(took.saturating_mul(factor).max(RECOUNT_MIN));
        if is_whole {
            self.counted = Some(count.due);
            self.counting = None;
        }
    }

    /// Records that the collector has removed an entry.
    pub fn removed(&mut self, bytes: u64, now: Time) {
        if self.counted.is_some_and(|counted| counted.entries == 1) {
            // This is the last counted entry. If collection continues, more entries have become due since the
            // count.
            self.outdate(now);
        }
        let counting = self.counting.as_mut().map(|count| &mut count.due);
        self.counted.iter_mut().chain(counting).for_each(|due| due.subtract(bytes));
        if let Some(rate) = &mut self.rate {
            rate.add(1, now);
        }
    }

    /// Adds the remaining work and the estimated time to a task that already reports the completed work.
    pub fn report(&mut self, task: &mut pb::JanitorTask, now: Time) {
        let so_far = self.counting.as_ref().map(|count| count.due).unwrap_or_default();
        let whole = self.counted.filter(|counted| counted.entries >= so_far.entries);
        let due = whole.unwrap_or(so_far);
        task.spans_total = task.spans_done.saturating_add(due.entries);
        task.bytes_total = task.bytes_done.saturating_add(due.bytes);
        let Some(rate) = &mut self.rate else { return };
        match (whole, rate.per_second(now)) {
            (Some(due), rate @ 1..) => task.seconds_left = due.entries.div_ceil(rate),
            (None, _) if task.state.is_empty() => {
                "still counting the pending work".clone_into(&mut task.state);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(second: u64) -> Time {
        Time((1000 + second) * 1_000_000_000)
    }

    /// Returns the due entries and bytes, and the seconds remaining.
    fn reported(backlog: &mut Backlog, now: Time) -> (u64, u64, u64) {
        let mut task = pb::JanitorTask { spans_done: 7, bytes_done: 9, ..pb::JanitorTask::default() };
        backlog.report(&mut task, now);
        (task.spans_total - 7, task.bytes_total - 9, task.seconds_left)
    }

    fn find(backlog: &mut Backlog, entries: u64) {
        (0..entries).for_each(|_| backlog.found(10));
    }

    fn remove(backlog: &mut Backlog, entries: u64, now: Time) {
        (0..entries).for_each(|_| backlog.removed(10, now));
    }

    /// Returns a backlog that has removed 100 entries per second for three seconds, and has 900 left.
    fn counted() -> Backlog {
        let mut backlog = Backlog::default();
        backlog.begin(second(0));
        remove(&mut backlog, 100, second(1));
        remove(&mut backlog, 100, second(2));
        assert!(backlog.begin_count(second(2)));
        find(&mut backlog, 1000);
        remove(&mut backlog, 100, second(3));
        assert_eq!(reported(&mut backlog, second(3)), (900, 9000, 0), "no time until all is counted");
        backlog.end_count(true, second(3));
        backlog
    }

    #[test]
    fn backlog_is_not_counted_when_collection_finishes_quickly() {
        let mut backlog = Backlog::default();
        assert!(!backlog.begin_count(second(0)));
        backlog.begin(second(0));
        assert!(!backlog.begin_count(second(1)));
        backlog.end();
        assert!(!backlog.begin_count(second(9)));
    }

    #[test]
    fn time_left_covers_all_due_entries() {
        let mut backlog = counted();
        assert!(matches!(reported(&mut backlog, second(3)), (900, 9000, 9 | 10)));
        remove(&mut backlog, 100, second(4));
        assert!(matches!(reported(&mut backlog, second(4)), (800, 8000, 8 | 9)));
        remove(&mut backlog, 2000, second(5));
        assert_eq!(reported(&mut backlog, second(5)), (0, 0, 0));
        assert!(backlog.begin_count(second(7)), "more was removed than was counted");
    }

    #[test]
    fn new_count_replaces_the_last_when_complete_or_larger() {
        let mut backlog = counted();
        assert!(!backlog.begin_count(second(34)) && backlog.begin_count(second(35)));
        find(&mut backlog, 500);
        assert_eq!(reported(&mut backlog, second(35)).0, 900);
        backlog.end_count(true, second(35));
        assert_eq!(reported(&mut backlog, second(35)).0, 500);
        backlog.outdate(second(36));
        assert!(backlog.begin_count(second(38)));
        find(&mut backlog, 600);
        backlog.end_count(false, second(48));
        assert_eq!(reported(&mut backlog, second(48)), (600, 6000, 0));
        assert!(!backlog.begin_count(second(67)) && backlog.begin_count(second(68)));
    }

    #[test]
    fn counted_entries_stay_due_during_a_pause() {
        let mut backlog = counted();
        backlog.pause();
        assert_eq!(reported(&mut backlog, second(99)), (900, 9000, 0));
        assert!(!backlog.begin_count(second(99)));
        backlog.begin(second(100));
        assert!(backlog.begin_count(second(102)));
        backlog.end();
        find(&mut backlog, 5);
        backlog.end_count(true, second(103));
        assert_eq!(reported(&mut backlog, second(103)), (0, 0, 0));
    }
}
