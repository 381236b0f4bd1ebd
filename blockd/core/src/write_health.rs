//! Tracks whether a disk accepts writes: a failed write marks the disk as failing, and a successful test
//! write (probe) clears that mark (BL-16).

use std::time::Duration;

use eggs_proto::Time;

/// The pause between a write failure and the first test write (probe). The pause doubles whenever writes fail
/// again, so that a drive on which only the probes succeed stays marked as failing.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The pause before a failed test write (probe) is repeated.
const PROBE_AGAIN: Duration = Duration::from_secs(2);

/// The write failures of one disk, and the schedule of the test writes (probes) that check for its recovery.
/// All times come from a monotonic clock.
#[derive(Debug, Default)]
pub struct WriteHealth {
    /// The write error that marked the disk as failing, and the time at which the next test write (probe) is
    /// due.
    mark: Option<(String, Time)>,
    /// The length of the previous pause in writing, and the time at which a successful test write (probe)
    /// ended it.
    last: Option<(Duration, Time)>,
    pause: Duration,
    /// Number of failed writes since the disk was marked as failing.
    open: u64,
    overcome: u64,
}

impl WriteHealth {
    pub fn write_failed(&mut self, error: &str, now: Time) {
        self.open += 1;
        if self.mark.is_some() {
            return;
        }
        let recent = self.last.filter(|&(_, ended)| now.since(ended) < PAUSE_MAX);
        self.pause = recent.map_or(PAUSE_MIN, |(pause, _)| (pause * 2).min(PAUSE_MAX));
        self.mark = Some((error.to_owned(), now.saturating_add(self.pause)));
    }

    /// Returns the write error that marked the disk as failing, or `None` if the disk accepts writes.
    pub fn error(&self) -> Option<&str> {
        self.mark.as_ref().map(|(error, _)| error.as_str())
    }

    pub fn is_probe_due(&self, now: Time) -> bool {
        self.mark.as_ref().is_some_and(|&(_, due)| due <= now)
    }

    pub fn probe_failed(&mut self, now: Time) {
        if let Some((_, due)) = &mut self.mark {
            *due = now.saturating_add(PROBE_AGAIN);
        }
    }

    pub fn probe_succeeded(&mut self, now: Time) {
        self.mark = None;
        self.last = Some((self.pause, now));
        self.overcome += std::mem::take(&mut self.open);
    }

    /// Returns the number of failed writes from which the disk recovered, as shown by a later successful test
    /// write (probe).
    pub fn overcome(&self) -> u64 {
        self.overcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time(seconds * 1_000_000_000)
    }

    #[test]
    fn a_disk_that_fails_again_waits_longer_for_its_probe() {
        let mut health = WriteHealth::default();
        for (failed_at, due_at) in [(10, 12), (13, 17), (18, 26), (1000, 1002)] {
            health.write_failed("first", at(failed_at));
            health.write_failed("second", at(failed_at + 1));
            assert_eq!(health.error(), Some("first"));
            assert!(!health.is_probe_due(at(due_at - 1)) && health.is_probe_due(at(due_at)), "{failed_at}");
            health.probe_succeeded(at(due_at));
            assert!(health.error().is_none() && !health.is_probe_due(at(due_at)));
        }
        assert_eq!(health.overcome(), 8);
        health.write_failed("third", at(5000));
        health.probe_failed(at(5002));
        assert!(health.error().is_some() && !health.is_probe_due(at(5003)) && health.overcome() == 8);
    }
}
