//! A store's clock, which does not follow jumps of the host's clock (ADR 0085).
//!
//! There are three kinds of time. The *wall* time is what the host reports. The *date* is the time that the
//! store trusts: normally the wall time, but after a jump it is advanced by a monotonic clock instead. An
//! *instant* orders changes, and equals the date unless the [calendar](eggs_proto::calendar) has a correction.

use std::time::Duration;

use eggs_proto::limits::CLOCK_AHEAD_MAX;
use eggs_proto::time::HybridClock;
use eggs_proto::{Date, Time, pb};

/// The largest step of the wall clock that does not count as a jump.
pub const STEP_MAX: Duration = CLOCK_AHEAD_MAX;
/// The longest time for which a host may have been off or asleep without confirmation. A longer time must be
/// confirmed by a time service, other hosts or an admin.
pub const GAP_MAX: Duration = Duration::from_secs(15 * 24 * 3600);
/// The longest downtime that a time service can confirm. The limit guards against a faulty service that
/// reports the wrong year.
pub const SYNCHRONIZED_GAP_MAX: Duration = Duration::from_secs(360 * 24 * 3600);
/// The time within which a wrong clock is usually corrected. During this time after a long downtime (gap) or
/// a clock jump, the skipped time does not cause any deadline to expire.
pub const SETTLING: Duration = Duration::from_secs(300);
/// How far the timestamps of changes (instants) may be ahead of the trusted date before they count as
/// stalled, which happens when a wrong clock has pushed them into the future. No client can push them that
/// far.
pub const LEAD_MAX: Duration = CLOCK_AHEAD_MAX.saturating_mul(2);
/// The longest downtime that counts as an ordinary restart. A longer downtime (a gap) is not trusted
/// immediately, because the wall clock may be wrong.
const RESTART_MAX: Duration = Duration::from_secs(600);

/// The host's clocks at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClockReading {
    pub wall: Date,
    /// Monotonic time since an arbitrary origin. This clock cannot be set, and includes the time that the
    /// host sleeps.
    pub steady: Duration,
}

/// A clock that guards against jumps of the host's wall clock. All methods refer to the moment of the last
/// [`GuardedClock::read`].
#[derive(Debug, Clone, Default)]
pub struct GuardedClock {
    last: ClockReading,
    date: Date,
    /// The wall clock has not been plausible since the store started, so the length of the downtime is not
    /// known yet.
    is_adrift: bool,
    /// The apparent downtime before this start. Only the wall clock at startup is evidence that this time has
    /// passed.
    gap: Duration,
    /// The monotonic time from which the unverified downtime in `gap` may be cleared.
    gap_ends_at: Duration,
    /// Whether the registry has replied to a clock report since the unverified downtime (gap) was detected.
    /// If so, the registry can continue to delay the expiry of locks by that downtime.
    is_gap_reported: bool,
    calendar: pb::Calendar,
    instants: HybridClock,
    /// The latest timestamp (instant) that is known to be recorded in a replicated log.
    logged: Time,
}

fn are_near(one: Date, other: Date) -> bool {
    Duration::from_nanos(one.0.abs_diff(other.0)) <= STEP_MAX
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl GuardedClock {
    /// Starts the clock from the state (`note`) that the previous run saved. If there is no saved state, the
    /// host's clock is trusted.
    pub fn start(note: Option<pb::ClockNote>, now: ClockReading) -> GuardedClock {
        let note = note.unwrap_or(pb::ClockNote { date: now.wall.0, ..Default::default() });
        let mut clock = GuardedClock {
            last: now,
            date: Date(note.date),
            is_adrift: true,
            gap: Duration::from_nanos(note.gap_ns),
            gap_ends_at: now.steady + SETTLING,
            calendar: note.calendar.unwrap_or_default(),
            ..GuardedClock::default()
        };
        clock.read(now);
        clock
    }

    /// Advances the clock to a later reading.
    pub fn read(&mut self, now: ClockReading) -> &mut GuardedClock {
        self.advance(now, GAP_MAX)
    }

    /// Returns whether the daemon started after a long downtime that a time service could confirm. A clock
    /// jump on a running host never qualifies, because the monotonic clock disproves it. Neither does a long
    /// sleep, because the kernel may still report the synchronization from before the sleep.
    pub fn awaits_time_service(&self) -> bool {
        let ahead = self.last.wall.since(self.date);
        self.is_adrift && ahead > GAP_MAX && ahead <= SYNCHRONIZED_GAP_MAX
    }

    /// Like [`GuardedClock::read`], for a reading that was taken after the kernel reported its clock as
    /// synchronized.
    pub fn read_synchronized(&mut self, now: ClockReading) -> &mut GuardedClock {
        self.advance(now, SYNCHRONIZED_GAP_MAX)
    }

    fn advance(&mut self, now: ClockReading, gap_max: Duration) -> &mut GuardedClock {
        let elapsed = now.steady.saturating_sub(self.last.steady);
        self.last = now;
        // The kernel measures a system suspend with the hardware clock, which may also be wrong, so ignore an
        // implausibly long interval.
        if elapsed <= GAP_MAX {
            self.date = self.date.saturating_add(elapsed);
        }
        let ahead = now.wall.since(self.date);
        let was_off = self.is_adrift && !ahead.is_zero() && ahead <= gap_max;
        if was_off && ahead > RESTART_MAX {
            // Overwrite any earlier unverified downtime (gap), whose settling period has passed in the
            // meantime.
            self.gap = ahead;
            self.is_gap_reported = false;
            self.gap_ends_at = now.steady + SETTLING;
        }
        if was_off || are_near(now.wall, self.date) {
            self.date = now.wall;
            self.is_adrift = false;
            if self.is_gap_reported && now.steady >= self.gap_ends_at {
                self.gap = Duration::ZERO;
            }
        }
        self
    }

    pub fn date(&self) -> Date {
        self.date
    }

    /// Returns a timestamp (instant) that is later than every timestamp issued or observed so far.
    pub fn now(&mut self) -> Time {
        self.instants.now(self.instant_of_date())
    }

    /// Like [`GuardedClock::deadline_date`], but returns the date against which locks expire.
    pub fn lock_date(&self, instant: Time) -> Option<Date> {
        let uncorrected = Date::uncorrected(instant);
        let date = self.calendar.lock_date(self.deadline_date(instant).unwrap_or(uncorrected));
        (date != uncorrected).then_some(date.max(Date(1)))
    }

    /// Returns the date with which deadlines are compared at the timestamp `instant`, or `None` if they are
    /// compared with the timestamp itself.
    pub fn deadline_date(&self, instant: Time) -> Option<Date> {
        let sure = self.date.saturating_sub(self.gap);
        (Date::uncorrected(instant).since(sure) > CLOCK_AHEAD_MAX).then_some(sure.max(Date(1)))
    }

    /// Like [`HybridClock::observe`]. While timestamps are stalled far ahead of the date, a `seen` time
    /// shortly after the latest timestamp is accepted too, so that backups can continue.
    pub fn observe(&mut self, seen: Time) -> bool {
        let present = if self.lead() > LEAD_MAX { self.now() } else { self.instant_of_date() };
        self.instants.observe(seen, present)
    }

    /// Advances the clock to the timestamp of a log entry, however far in the future that timestamp is.
    pub fn raise(&mut self, logged: Time) {
        self.logged = self.logged.max(logged);
        self.instants.observe(logged, logged);
    }

    /// Returns how far the issued timestamps (instants) are ahead of the date. Timestamps barely advance for
    /// that long, until the date has caught up.
    pub fn lead(&self) -> Duration {
        self.instants.lead(self.instant_of_date())
    }

    pub fn note(&self) -> pb::ClockNote {
        pb::ClockNote { date: self.date.0, gap_ns: nanos(self.gap), calendar: Some(self.calendar.clone()) }
    }

    pub fn report(&self) -> pb::ClockReport {
        let wall = self.last.wall.0;
        let leap_ns = wall.wrapping_sub(self.date.0).cast_signed();
        pb::ClockReport {
            wall,
            leap_ns,
            gap_ns: nanos(self.gap),
            logged: self.logged.0,
            is_synchronized: false,
        }
    }

    /// Builds the registry leader's reply to a store's clock report. `calendar` is the calendar stored in the
    /// registry.
    pub fn answer(&mut self, report: &pb::ClockReport, calendar: Option<&pb::Calendar>) -> pb::ClusterClock {
        self.raise(Time(report.logged));
        self.learn(calendar);
        let calendar = calendar.cloned();
        pb::ClusterClock { date: self.date.0, gap_ns: nanos(self.gap), logged: self.logged.0, calendar }
    }

    /// Applies the registry's reply, which is at most `age` old. A store that trusts its own host's clock
    /// keeps its date, so a wrong clock on the registry's leader does not spread.
    pub fn follow(&mut self, cluster: &pb::ClusterClock, age: Duration) {
        if !std::mem::replace(&mut self.is_gap_reported, true) {
            self.gap_ends_at = self.gap_ends_at.max(self.last.steady + SETTLING / 10);
        }
        self.learn(cluster.calendar.as_ref());
        self.raise(Time(cluster.logged));
        let date = Date(cluster.date);
        let is_confirmed = are_near(self.last.wall, date);
        if is_confirmed || self.has_jumped() {
            self.gap = self.gap.min(Duration::from_nanos(cluster.gap_ns));
        }
        if is_confirmed {
            self.set(self.last.wall);
        } else if self.has_jumped() {
            self.set(self.date.clamp(date, date.saturating_add(age)));
        }
    }

    /// Applies the confirmation of the clocks that `calendar` records, unless this store has already applied
    /// it.
    fn learn(&mut self, calendar: Option<&pb::Calendar>) {
        let known = self.calendar.confirmed.unwrap_or_default();
        let Some(calendar) = calendar else { return };
        self.calendar.unconfirmed_ns = calendar.unconfirmed_ns;
        let Some(confirmed) = calendar.confirmed.filter(|new| new.instant > known.instant) else { return };
        self.calendar = calendar.clone();
        let date = Date(confirmed.date);
        if are_near(self.last.wall, date) {
            self.gap = Duration::ZERO;
            self.set(self.last.wall);
        } else if self.has_jumped() {
            self.set(date);
        }
    }

    fn set(&mut self, date: Date) {
        let goes_back = self.date.since(date) > STEP_MAX;
        self.date = date;
        if goes_back && self.lead() > CLOCK_AHEAD_MAX {
            // Discard the timestamps that were issued under the wrong clock but are not in any log, as a
            // restart would.
            self.instants = HybridClock::default();
            self.raise(self.logged);
        }
    }

    fn has_jumped(&self) -> bool {
        self.date != self.last.wall
    }

    fn instant_of_date(&self) -> Time {
        self.calendar.instant(self.date)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3600;

    fn date(seconds: i64) -> Date {
        Date((1_800_000_000 + seconds) as u64 * 1_000_000_000)
    }

    fn instant(seconds: i64) -> Time {
        Time(date(seconds).0)
    }

    fn at(steady: u64, wall: i64) -> ClockReading {
        ClockReading { wall: date(wall), steady: Duration::from_secs(steady) }
    }

    fn restarted(wall: i64) -> GuardedClock {
        GuardedClock::start(Some(GuardedClock::start(None, at(0, 0)).note()), at(0, wall))
    }

    #[test]
    fn clock_jump_is_ignored_until_corrected() {
        for jump in [400 * DAY, DAY, 120, -120, -400 * DAY] {
            let mut clock = restarted(0);
            assert_eq!(clock.read(at(10, 10 + jump)).now(), instant(10), "{jump}");
            assert_eq!(clock.read(at(9000, 9000 + jump)).now(), instant(9000));
            assert_eq!(clock.report().leap_ns, jump * 1_000_000_000);
            assert!(!clock.observe(instant(9000 + jump.abs())));
            assert_eq!(clock.read(at(9010, 9011)).now(), instant(9011));
            assert_eq!(clock.report().leap_ns, 0);
        }
    }

    #[test]
    fn sleep_is_not_a_clock_jump() {
        let mut clock = restarted(0);
        let now = clock.read(at(7 * DAY as u64, 7 * DAY)).now();
        assert_eq!((now, clock.deadline_date(now)), (instant(7 * DAY), None));
    }

    #[test]
    fn downtime_expires_deadlines_only_after_the_clock_is_confirmed() {
        let mut clock = restarted(3 * DAY);
        let now = clock.now();
        assert_eq!((now, clock.deadline_date(now)), (instant(3 * DAY), Some(date(0))));
        let again = GuardedClock::start(Some(clock.note()), at(0, 3 * DAY));
        assert_eq!(again.deadline_date(now), Some(date(0)));
        let mut corrected = clock.clone();
        let now = corrected.read(at(400, 400)).now();
        assert_eq!(corrected.deadline_date(now), Some(date(400)));
        let report = clock.read(at(400, 3 * DAY + 400)).report();
        assert_ne!(report.gap_ns, 0, "the registry does not know it yet");
        let answer = clock.answer(&report, None);
        clock.follow(&answer, Duration::ZERO);
        let now = clock.read(at(500, 3 * DAY + 500)).now();
        assert_eq!(clock.deadline_date(now), None);
    }

    #[test]
    fn wrong_clock_at_startup_is_followed_once_plausible() {
        for wrong in [400 * DAY, -400 * DAY] {
            let mut clock = restarted(wrong);
            assert_eq!(clock.now(), instant(0));
            assert_eq!(clock.read(at(5, 2 * DAY)).now(), instant(2 * DAY));
            assert_eq!(clock.read(at(6, 4 * DAY)).now(), instant(2 * DAY + 1));
        }
    }

    #[test]
    fn time_service_confirms_long_downtime_but_not_clock_jump() {
        let mut clock = restarted(30 * DAY);
        assert!(clock.awaits_time_service());
        assert_eq!(clock.now(), instant(0));
        let now = clock.read_synchronized(at(5, 30 * DAY + 5)).now();
        assert_eq!((now, clock.deadline_date(now)), (instant(30 * DAY + 5), Some(date(5))));
        assert!(!clock.read(at(6, 60 * DAY)).awaits_time_service());
        assert_eq!(clock.read_synchronized(at(7, 60 * DAY)).date(), date(30 * DAY + 7));
        for wrong in [400 * DAY, -30 * DAY] {
            assert!(!restarted(wrong).awaits_time_service());
            assert_eq!(restarted(wrong).read_synchronized(at(5, wrong)).date(), date(5));
        }
    }

    #[test]
    fn store_follows_registry_unless_it_trusts_its_host_clock() {
        let follow = |mut clock: GuardedClock, registry: i64| {
            clock.now();
            clock.follow(&pb::ClusterClock { date: date(registry).0, ..Default::default() }, Duration::ZERO);
            (clock.date(), clock.lead().as_secs(), clock.report().gap_ns)
        };
        assert_eq!(follow(restarted(90 * DAY), 90 * DAY), (date(90 * DAY), 0, 0));
        assert_eq!(follow(restarted(3 * DAY), 3 * DAY), (date(3 * DAY), 0, 0));
        assert_eq!(follow(restarted(400 * DAY), DAY), (date(DAY), 0, 0));
        assert_eq!(follow(restarted(0), 400 * DAY), (date(0), 0, 0));
        let mut corrected = restarted(3 * DAY);
        corrected.read(at(1, 1));
        assert_eq!(follow(corrected, 1), (date(1), 0, 0));
    }

    #[test]
    fn confirming_the_date_resumes_stalled_timestamps_without_expiring_deadlines() {
        let mut clock = restarted(0);
        assert!(clock.observe(instant(60)) && !clock.observe(instant(61)));
        clock.raise(instant(400 * DAY));
        assert!(clock.observe(instant(400 * DAY + 1)));
        let mut calendar = pb::Calendar::default();
        calendar.confirm(clock.now(), date(0));
        clock.answer(&pb::ClockReport::default(), Some(&calendar));
        let now = clock.read(at(100, 100)).now();
        assert_eq!(now.since(instant(400 * DAY + 1)).as_secs(), 90);
        assert_eq!((clock.lead(), clock.deadline_date(now)), (Duration::ZERO, Some(date(100))));
    }
}
