//! Tracks whether a disk accepts writes: a failed write marks the disk, and a successful probe clears the
//! mark (BL-16).

use std::time::Duration;

use eggs_proto::Time;

/// The pause before the first probe. It doubles whenever writes fail again, so that a drive that passes only
/// the probes stays marked.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The pause before a failed probe is repeated.
const PROBE_AGAIN: Duration = Duration::from_secs(2);

/// The write failures and the probe schedule of one disk. All times come from a monotonic clock.
#[derive(Debug, Default)]
pub struct WriteHealth {
    /// The error that marked the disk, and the time at which the next probe is due.
    mark: Option<(String, Time)>,
    /// The previous pause, and the time at which a successful probe ended it.
    last: Option<(Duration, Time)>,
    pause: Duration,
    /// Number of failed writes since the disk was marked.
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

    /// Returns the error that marked the disk, if it is marked.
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

    /// Returns the number of failed writes that were followed by a successful probe.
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
