//! Converts between the cluster's instants and dates (ADR 0085).
//!
//! Instants equal dates unless a wrong clock has pushed the instants ahead, because instants never go
//! backwards. After a *correction*, instants advance at nine tenths of normal speed until the dates have
//! caught up.

use crate::limits::CLOCK_AHEAD_MAX;
use crate::{Date, Time, pb};

/// Maximum number of clock corrections that are stored. Older corrections are dropped, and the instants after
/// them are then shown uncorrected.
const CORRECTIONS_MAX: usize = 16;

impl pb::Calendar {
    /// Records that `date` was the correct date when the cluster's clock showed `instant`.
    pub fn confirm(&mut self, instant: Time, date: Date) {
        let confirmed = pb::DatedInstant { instant: instant.0, date: date.0 };
        self.confirmed = Some(confirmed);
        if instant.since(self.instant(date)) > CLOCK_AHEAD_MAX {
            self.corrections.push(confirmed);
        }
        if self.corrections.len() > CORRECTIONS_MAX {
            self.corrections.remove(0);
        }
    }

    /// Returns the date against which the expiry of locks is checked. This date is never ahead of the true
    /// date, even if the clocks are.
    pub fn lock_date(&self, date: Date) -> Date {
        Date(date.0.saturating_sub(self.unconfirmed_ns))
    }

    /// Returns the cluster's instant at a date.
    pub fn instant(&self, date: Date) -> Time {
        let Some(last) = self.corrections.iter().rfind(|correction| correction.date <= date.0) else {
            return date.as_time();
        };
        let elapsed = date.0 - last.date;
        date.as_time().max(Time(last.instant.saturating_add(elapsed - elapsed / 10)))
    }

    /// Returns the date of an instant. An instant that came from a wrong clock maps to the date of its
    /// correction.
    pub fn date(&self, instant: Time) -> Date {
        let latest = |correction: &pb::DatedInstant| {
            let elapsed = instant.0.saturating_sub(correction.instant);
            Date(correction.date.saturating_add(elapsed).saturating_add(elapsed / 9))
        };
        self.corrections.iter().map(latest).fold(Date::uncorrected(instant), Date::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_and_dates_converge_after_corrections() {
        let hours = |hours: u64| Time(hours * 3_600_000_000_000);
        let date_at = |hour: u64| Date(hours(hour).0);
        let mut calendar = pb::Calendar::default();
        calendar.confirm(hours(50), date_at(90));
        assert_eq!(calendar.corrections, []);
        calendar.confirm(hours(110), date_at(100));
        calendar.confirm(hours(170), date_at(150));
        for (date, instant) in [(99, 99), (100, 110), (120, 128), (160, 179), (350, 350), (400, 400)] {
            assert_eq!(calendar.instant(date_at(date)), hours(instant));
            assert_eq!(calendar.date(hours(instant)), date_at(date));
        }
        assert_eq!(calendar.date(hours(105)), date_at(100));
    }
}
