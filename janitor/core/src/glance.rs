//! Decides which files of a large directory tiering examines again (TI-6).
//!
//! Examining a file takes two requests. A directory that has changed, or in which a file has reached a
//! policy's age, therefore gets only a quick scan (a glance): its listing shows which files are new or have
//! reached that age. The listing does not show that a file got different spans, so a thorough scan follows,
//! after a time that grows with the directory.
//!
//! If the directory has an index, a glance only skims it, listing the names that have changed and the names
//! that its [`Agenda`] has scheduled for now.

use std::collections::BTreeSet;
use std::time::Duration;

use eggs_proto::{InodeId, Time, pb};

/// Thorough scans of one directory are paced to examine this many files per interval. Smaller directories get
/// no glances.
const FILES_PER_INTERVAL: u64 = 1024;
/// A directory with more unfinished files than this gets no quick scans (glances) by tiering (JA-5).
pub const UNFINISHED_MAX: usize = 1024;
/// A name may become visible in its directory this long after its timestamp.
const LATE_NAMES: Duration = Duration::from_secs(10);
/// Maximum number of names in a directory's tiering schedule (agenda) (JA-5).
const AGENDA_MAX: usize = 1 << 15;
/// A directory's tiering schedule (agenda) has one name per this many directory entries. A listing that
/// refills the schedule therefore reads this many entries for each file that becomes due.
const ENTRIES_PER_NAME: u64 = 32;

/// The names in a directory that become due for tiering soonest.
#[derive(Debug, Clone, Default)]
pub struct Agenda {
    names: BTreeSet<(Time, Vec<u8>)>,
    /// The earliest due time among the names that did not fit in `names`. Only a listing of the whole
    /// directory finds them.
    ends_at: Option<Time>,
}

impl Agenda {
    pub fn note(&mut self, at: Time, name: &[u8]) {
        if self.ends_at.is_none_or(|end| at < end) {
            self.names.insert((at, name.to_vec()));
            self.shorten(AGENDA_MAX);
        }
    }

    /// Returns when the next scan is due.
    pub fn first_at(&self) -> Option<Time> {
        self.names.first().map(|&(at, _)| at).or(self.ends_at)
    }

    fn shorten(&mut self, capacity: usize) {
        while self.names.len() > capacity {
            self.ends_at = self.names.pop_last().map(|(at, _)| at);
        }
    }
}

/// The state that the last tiering scan of a large directory saved for the next one.
#[derive(Debug, Clone)]
pub struct Glance {
    /// When the last listing of all names began.
    since: Time,
    /// When the last scan of any kind began.
    looked_at: Time,
    agenda: Agenda,
    /// Maximum number of names that `agenda` keeps between scans.
    capacity: usize,
    pub thorough_at: Time,
    /// Files to examine again: their tiering steps have failed, they are still needed on the disks, or they
    /// have shared ranges.
    unfinished: BTreeSet<InodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GlanceDecision {
    Examine,
    /// The file reaches the age of a policy at this time.
    Later(Time),
    Done,
}

impl Glance {
    /// Returns the state after a thorough scan of this many files, or `None` if the next scan should be
    /// thorough too.
    pub fn after_thorough(began: Time, files: u64, interval: Duration) -> Option<Glance> {
        let intervals = u32::try_from(files / FILES_PER_INTERVAL).unwrap_or(u32::MAX);
        let thorough_at = began.saturating_add(interval.saturating_mul(intervals));
        (intervals > 1).then(|| Glance {
            since: began,
            looked_at: began,
            agenda: Agenda::default(),
            capacity: usize::try_from(files / ENTRIES_PER_NAME).unwrap_or(AGENDA_MAX),
            thorough_at,
            unfinished: BTreeSet::new(),
        })
    }

    /// Returns the time since which the changed names are needed for a partial listing (skim), or `None` if
    /// the scan must list all names.
    pub fn skims_since(&self, now: Time) -> Option<Time> {
        let since = Time(self.looked_at.0.saturating_sub(LATE_NAMES.as_secs() * 1_000_000_000));
        self.agenda.ends_at.is_none_or(|end| now < end).then_some(since)
    }

    /// Begins a partial listing (skim). Returns the changed and due names, which must be listed, and the
    /// schedule of the other names.
    pub fn skim(&mut self, mut changed: BTreeSet<Vec<u8>>, now: Time) -> (BTreeSet<Vec<u8>>, Agenda) {
        let mut agenda = std::mem::take(&mut self.agenda);
        let due = agenda.names.iter().take_while(|(at, _)| *at <= now);
        changed.extend(due.map(|(_, name)| name.clone()));
        agenda.names.retain(|(_, name)| !changed.contains(name));
        (changed, agenda)
    }

    /// Records the result of a partial listing (skim). `since` is unchanged, because the next full listing
    /// must find the files that became due but did not fit in the schedule (agenda).
    pub fn skimmed(mut self, began: Time, unfinished: BTreeSet<InodeId>) -> Option<Glance> {
        self.unfinished.extend(unfinished);
        self.looked_at = began;
        (self.unfinished.len() < UNFINISHED_MAX).then_some(self)
    }

    /// Stores the schedule of due names (agenda) that a scan has produced.
    #[must_use]
    pub fn with_agenda(self, mut agenda: Agenda) -> Glance {
        agenda.shorten(self.capacity);
        Glance { agenda, ..self }
    }

    /// Records the result of a listing of all names.
    pub fn looked(self, began: Time, unfinished: BTreeSet<InodeId>) -> Option<Glance> {
        (unfinished.len() < UNFINISHED_MAX).then_some(Glance {
            since: began,
            looked_at: began,
            unfinished,
            ..self
        })
    }

    /// Decides whether tiering must examine a file that was created at `made_at`, and whose name was created
    /// or deleted at `named_at`.
    pub fn at(
        &self,
        file: InodeId,
        made_at: Time,
        named_at: Time,
        tiers: &pb::Tiers,
        now: Time,
    ) -> GlanceDecision {
        if made_at.max(named_at).saturating_add(LATE_NAMES) > self.since || self.unfinished.contains(&file) {
            return GlanceDecision::Examine;
        }
        let ages = [tiers.copies_at(), tiers.drops_at()].into_iter().flatten();
        let times = ages.map(|age| Time(made_at.0.saturating_add(age)));
        match times.filter(|&time| time > self.since).min() {
            Some(time) if time <= now => GlanceDecision::Examine,
            Some(time) => GlanceDecision::Later(time),
            None => GlanceDecision::Done,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn minute(minute: u64) -> Time {
        Time(minute * 60_000_000_000)
    }

    #[test]
    fn quick_scan_examines_new_unfinished_and_newly_due_files() {
        let tiers = pb::Tiers { cloud_ns: Some(minute(10).0), local_ns: Some(minute(50).0), spill: None };
        let glance = Glance::after_thorough(minute(100), 10_240, MINUTE).unwrap();
        let glance = glance.looked(minute(100), [InodeId(9)].into()).unwrap();
        assert_eq!(glance.thorough_at, minute(110));
        for (file, made, named, sight) in [
            (1, 1, 1, GlanceDecision::Done),
            (9, 1, 1, GlanceDecision::Examine),
            (1, 1, 101, GlanceDecision::Examine),
            (1, 101, 1, GlanceDecision::Examine),
            (1, 91, 91, GlanceDecision::Examine),
            (1, 51, 51, GlanceDecision::Examine),
            (1, 95, 95, GlanceDecision::Later(minute(105))),
            (1, 80, 80, GlanceDecision::Later(minute(130))),
        ] {
            let seen = glance.at(InodeId(file), minute(made), minute(named), &tiers, minute(102));
            assert_eq!(seen, sight, "file {file}, made at {made}, named at {named}");
        }
    }

    #[test]
    fn quick_scan_lists_only_changed_and_due_names_until_its_schedule_runs_out() {
        let mut agenda = Agenda::default();
        for name in (0..100u8).rev() {
            agenda.note(minute(200 + u64::from(name)), &[name]);
        }
        // The agenda holds 64 names.
        let mut glance = Glance::after_thorough(minute(100), 2048, MINUTE).unwrap().with_agenda(agenda);
        assert!(glance.skims_since(minute(201)).unwrap() < minute(100));
        let (names, mut agenda) = glance.skim([vec![2], vec![200]].into(), minute(201));
        assert_eq!(Vec::from_iter(names), [[0], [1], [2], [200]]);
        assert_eq!(agenda.first_at(), Some(minute(203)));

        agenda.note(minute(400), &[200]);
        let mut glance = glance.skimmed(minute(201), BTreeSet::new()).unwrap().with_agenda(agenda);
        assert!(glance.skims_since(minute(263)).unwrap() > minute(200));
        assert_eq!(glance.skims_since(minute(264)), None);
        let (names, agenda) = glance.skim(BTreeSet::new(), minute(263));
        assert_eq!((names.len(), agenda.first_at()), (61, Some(minute(264))));

        // The listing finds a file that did not fit in the agenda, although it became due just before the
        // last scan.
        let glance = glance.skimmed(minute(263), BTreeSet::new()).unwrap();
        let tiers = pb::Tiers { cloud_ns: Some(minute(262).0), local_ns: None, spill: None };
        assert_eq!(glance.at(InodeId(1), minute(1), minute(1), &tiers, minute(264)), GlanceDecision::Examine);
    }

    #[test]
    fn quick_scan_is_not_used_for_small_directories_or_many_unfinished_files() {
        assert!(Glance::after_thorough(minute(1), 2047, MINUTE).is_none());
        let glance = Glance::after_thorough(minute(1), 2048, MINUTE).unwrap();
        assert!(glance.looked(minute(1), (0..UNFINISHED_MAX as u64).map(InodeId).collect()).is_none());
    }
}
