//! Controls how hard the collector works (GC-10).
//!
//! All shards of a host wait while one of them reads or removes deleted entries. The collector therefore
//! starts with small requests (steps) and long pauses, which clients do not notice. Writers do not pause,
//! however, and one writer can create deleted entries much faster than they are then removed. For every
//! interval by which the collector is late, it doubles its effort: first its share of the time and the size
//! of its steps, then the number of concurrent steps.
//!
//! Lateness alone would let the effort drop to the minimum whenever the collector has caught up, and the
//! writer would get ahead again. [`Momentum`] therefore retains the effort that the last rounds needed.

use std::time::Duration;

use eggs_proto::limits::BATCH_OPS_MAX;
use eggs_proto::{Time, pb};

/// The share of the time that the collector works while it is not late.
const BUSY_PERCENT_MIN: u32 = 5;
/// Minimum number of entries in one removal request (step). With far fewer, the request's overhead would
/// exceed the cost of its entries.
const STEP_ENTRIES_MIN: usize = 32;
/// After this many doublings of the collector's effort, its requests (steps) have their maximum size, and
/// further doublings add concurrent requests.
const DOUBLINGS_OF_STEPS: u32 = (BATCH_OPS_MAX / STEP_ENTRIES_MIN).ilog2();
/// Limits the collector to 16 concurrent requests on a host. Clients wait behind these requests, and the
/// janitor keeps their entries in memory (JA-5).
const DOUBLINGS_MAX: u32 = DOUBLINGS_OF_STEPS + 4;
/// The health check warns when the collector is this many intervals late. By then it has long been at maximum
/// effort.
const BEHIND_INTERVALS: u32 = 60;
/// The retained effort is halved after this many intervals in which no round has needed it.
const EASE_INTERVALS: u32 = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Effort {
    doublings: u32,
}

impl Effort {
    /// The minimum effort, used while the collector is not late.
    pub const LEAST: Effort = Effort { doublings: 0 };
    /// The maximum effort, also used while disks are nearly full.
    pub const MOST: Effort = Effort { doublings: DOUBLINGS_MAX };

    /// Returns this effort, doubled the given number of times.
    #[must_use]
    pub fn doubled(self, times: u32) -> Effort {
        Effort { doublings: self.doublings.saturating_add(times) }.min(Effort::MOST)
    }

    /// Returns the share of the time in which requests are in flight.
    pub fn busy_percent(self) -> u32 {
        (BUSY_PERCENT_MIN << self.doublings).min(100)
    }

    /// Returns the maximum number of entries that one request removes.
    pub fn step_entries(self) -> usize {
        STEP_ENTRIES_MIN << self.doublings.min(DOUBLINGS_OF_STEPS)
    }

    /// Returns the maximum number of concurrent removal requests (steps) on one host, whether in one
    /// directory or in several.
    pub fn steps(self) -> usize {
        1 << self.doublings.saturating_sub(DOUBLINGS_OF_STEPS)
    }

    /// Returns how many entries a visit lists at a time, while the collector visits this many `directories`
    /// on the host. The host's concurrent removal requests are divided among the directories.
    pub fn page_entries(self, directories: usize) -> u32 {
        let steps = (self.steps() / directories.max(1)).max(1);
        u32::try_from(steps * self.step_entries()).unwrap_or(u32::MAX)
    }
}

/// The effort at which the collector removes entries as fast as they become due.
#[derive(Debug, Default)]
pub struct Momentum {
    kept: Effort,
    /// When the collector last needed the retained effort.
    needed_at: Time,
    /// The start of the current run of back-to-back rounds.
    began: Option<Time>,
}

impl Momentum {
    /// Records the start of a round.
    pub fn begin(&mut self, now: Time) {
        self.began.get_or_insert(now);
    }

    /// Records the end of a round that is not immediately followed by another.
    pub fn end(&mut self, interval: Duration, now: Time) {
        if self.began.is_some_and(|began| now.since(began) >= interval / 2) {
            (self.kept, self.needed_at) = (self.effort(interval, now), now);
        }
        self.began = None;
    }

    /// Returns the current effort, which doubles with every interval that the work lasts.
    pub fn effort(&self, interval: Duration, now: Time) -> Effort {
        let began = self.began.unwrap_or(now);
        let halvings = intervals_in(began.since(self.needed_at), interval) / EASE_INTERVALS;
        let eased = Effort { doublings: self.kept.doublings.saturating_sub(halvings) };
        eased.doubled(intervals_in(now.since(began), interval))
    }
}

fn intervals_in(time: Duration, interval: Duration) -> u32 {
    u32::try_from(time.as_nanos() / interval.as_nanos().max(1)).unwrap_or(u32::MAX)
}

/// How long directories have waited for the collector.
#[derive(Debug, Default)]
pub struct Lateness {
    /// The overdue collection work, or `None` while no directory is due.
    waiting: Option<OverdueWork>,
}

#[derive(Debug, Clone, Copy)]
struct OverdueWork {
    /// When the longest-waiting directory became due.
    due_at: Time,
    /// Since when the collector has had work. Entries that became due while it was idle or paused do not
    /// raise the effort immediately.
    busy_since: Time,
}

impl Lateness {
    /// Records the shards' report of when the first directory became due, if any is due.
    pub fn found(&mut self, due_at: Option<Time>, now: Time) {
        let busy_since = self.waiting.map_or(now, |waiting| waiting.busy_since);
        self.waiting = due_at.map(|due_at| OverdueWork { due_at, busy_since });
    }

    /// Records work of unknown age: a user has requested a visit to directories, or a host has not reported
    /// what is due.
    pub fn asked(&mut self, now: Time) {
        self.waiting.get_or_insert(OverdueWork { due_at: now, busy_since: now });
    }

    /// Records that the collector is paused, or that another janitor is collecting.
    pub fn stop(&mut self) {
        self.waiting = None;
    }

    /// Returns the effort for the current lateness. `interval` is the time between two rounds. A directory
    /// may wait that long for its round, and as long again during it, before it is late.
    pub fn effort(&self, interval: Duration, now: Time) -> Effort {
        Effort::LEAST.doubled(self.intervals(interval, now).saturating_sub(1))
    }

    fn intervals(&self, interval: Duration, now: Time) -> u32 {
        let since = self.waiting.map_or(now, |waiting| waiting.due_at.max(waiting.busy_since));
        intervals_in(now.since(since), interval)
    }

    /// Adds the collector's lateness to a task.
    pub fn report(&self, task: &mut pb::JanitorTask, interval: Duration, now: Time) {
        task.seconds_late = self.waiting.map_or(0, |waiting| now.since(waiting.due_at).as_secs());
        task.falls_behind = self.intervals(interval, now) >= BEHIND_INTERVALS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    fn second(second: u64) -> Time {
        Time((1_000_000 + second) * 1_000_000_000)
    }

    fn reported(lateness: &Lateness, now: Time) -> (u64, bool) {
        let mut task = pb::JanitorTask::default();
        lateness.report(&mut task, INTERVAL, now);
        (task.seconds_late, task.falls_behind)
    }

    #[test]
    fn collector_works_harder_the_longer_entries_are_overdue() {
        let mut lateness = Lateness::default();
        lateness.found(Some(second(0)), second(0));
        let at = |now| {
            let effort = lateness.effort(INTERVAL, second(now));
            (effort.busy_percent(), effort.step_entries(), effort.steps())
        };
        let expected = [(5, 32, 1), (10, 64, 1), (80, 512, 1), (100, 512, 2), (100, 512, 16), (100, 512, 16)];
        assert_eq!([19, 20, 50, 60, 90, 1 << 30].map(at), expected);
        assert_eq!([1, 4, 16, 99].map(|looks| Effort::MOST.page_entries(looks)), [8192, 2048, 512, 512]);
        lateness.found(Some(second(85)), second(90));
        assert_eq!(lateness.effort(INTERVAL, second(90)), Effort::LEAST, "it has caught up");
    }

    #[test]
    fn backlog_from_a_pause_does_not_raise_effort_immediately() {
        let mut lateness = Lateness::default();
        lateness.asked(second(0));
        lateness.stop();
        assert_eq!(reported(&lateness, second(9000)), (0, false));
        lateness.found(Some(second(0)), second(9000));
        assert_eq!(lateness.effort(INTERVAL, second(9001)), Effort::LEAST);
        assert_eq!(reported(&lateness, second(9599)), (9599, false));
        lateness.asked(second(9599));
        assert_eq!(reported(&lateness, second(9600)), (9600, true));
        lateness.found(None, second(9601));
        assert_eq!(reported(&lateness, second(9601)), (0, false));
    }

    /// Simulates a day, and returns the collector's maximum lateness in seconds and whether the health check
    /// warns at the end. The writer creates `rate` dead entries per second. Each request waits 50 ms behind
    /// the writer's requests, and an entry takes 50 µs.
    fn day_beside_writer(rate: u64) -> (u64, bool) {
        let mut lateness = Lateness::default();
        let mut latest = 0;
        let mut round_began = 0;
        let mut left = 0;
        for now in 1..86_400 {
            if left == 0 && now >= round_began + INTERVAL.as_secs() {
                lateness.found(Some(second(round_began)), second(now));
                (left, round_began) = (rate * (now - round_began), now);
            }
            let effort = lateness.effort(INTERVAL, second(now));
            let entries = u64::from(effort.page_entries(1));
            let busy_micros = u64::from(effort.busy_percent()) * 10_000;
            left = left.saturating_sub(entries * busy_micros / (50_000 + 50 * entries));
            latest = latest.max(reported(&lateness, second(now)).0);
        }
        (latest, reported(&lateness, second(86_400)).1)
    }

    /// GC-10
    #[test]
    fn collector_keeps_up_with_a_steady_writer_or_warns() {
        for rate in [1, 100, 1000, 4000, 10_000, 15_000] {
            let (latest, warns) = day_beside_writer(rate);
            assert!(latest < 300 && !warns, "{latest} s late at {rate} entries a second");
        }
        assert!(day_beside_writer(10).0 <= 2 * INTERVAL.as_secs(), "a slow writer needs the least effort");
        assert!(day_beside_writer(20_000).1);
    }

    /// Simulates an hour, and returns the longest wait of an entry in seconds after the fifth minute, and the
    /// effort an hour after the writer has stopped.
    fn hour_beside_writer(rate: u64) -> (u64, Effort) {
        let mut momentum = Momentum::default();
        let mut longest = 0;
        let mut round_began = 0;
        let mut oldest = 0;
        let mut left = 0;
        for now in 1..3600 {
            if left == 0 && now >= round_began + INTERVAL.as_secs() {
                momentum.begin(second(now));
                (left, oldest, round_began) = (rate * (now - round_began), round_began, now);
            }
            let effort = momentum.effort(INTERVAL, second(now));
            let entries = u64::from(effort.page_entries(1));
            let busy_micros = u64::from(effort.busy_percent()) * 10_000;
            left = left.saturating_sub(entries * busy_micros / (50_000 + 50 * entries));
            if left == 0 {
                momentum.end(INTERVAL, second(now + 1));
            } else if now > 300 {
                longest = longest.max(now - oldest);
            }
        }
        momentum.end(INTERVAL, second(3600));
        (longest, momentum.effort(INTERVAL, second(7200)))
    }

    /// GC-10
    #[test]
    fn collector_keeps_its_pace_during_steady_writes_and_slows_down_afterwards() {
        for rate in [100, 1000, 4000, 10_000] {
            let (longest, afterwards) = hour_beside_writer(rate);
            assert!(longest <= 3 * INTERVAL.as_secs(), "{longest} s at {rate} entries a second");
            assert_eq!(afterwards, Effort::LEAST);
        }
    }
}
