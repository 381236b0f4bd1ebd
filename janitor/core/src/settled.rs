//! Lets the collector skip scanning a large directory in which nothing has changed or become due (GC-15).
//!
//! A directory is scanned regularly even if snapshots or the `versions` policy retain all of its deleted
//! entries, because more entries may have been deleted. The directory's totals show whether any were.
//! Skipping can only delay a removal, and never causes one.

use std::collections::BTreeMap;

use eggs_proto::{InodeId, Time, pb};

use crate::collect::{Outcome, Visit};

/// Minimum number of entries in a large directory. With fewer, a scan costs little more than checking whether
/// it is needed.
pub const LARGE_ENTRIES: u64 = 1024;
/// Maximum number of directories that are remembered (JA-5). Other directories are read on every scan.
const DIRECTORIES_MAX: usize = 1024;

/// A value that changes whenever a name in the directory changes, or a file there is purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectoryChangeStamp {
    changed_at: Time,
    past_files: u64,
}

impl DirectoryChangeStamp {
    /// Returns the stamp from a directory's totals, or `None` if the totals do not provide one.
    pub fn of(report: &pb::TotalsReport) -> Option<DirectoryChangeStamp> {
        let own = report.own.filter(|own| own.changed_at != 0 && !report.is_counting)?;
        Some(DirectoryChangeStamp { changed_at: Time(own.changed_at), past_files: own.past_files })
    }
}

/// The outcomes of the last scans of large directories.
#[derive(Debug, Default)]
pub struct SettledDirectories(BTreeMap<InodeId, (DirectoryChangeStamp, Outcome)>);

impl SettledDirectories {
    pub fn knows(&self, directory: InodeId) -> bool {
        self.0.contains_key(&directory)
    }

    /// Remembers the outcome of a complete scan. `stamp` must have been read after the scan.
    pub fn remember(&mut self, directory: InodeId, stamp: DirectoryChangeStamp, visit: &Visit) {
        self.0.retain(|_, (_, outcome)| outcome.holds_at(visit.now()));
        // The scan may have missed a change that was in progress when it began.
        let is_quiet = stamp.changed_at.0.saturating_add(visit.rule().grace_ns) <= visit.now().0;
        if let Some(outcome) = visit.outcome().filter(|_| is_quiet && self.0.len() < DIRECTORIES_MAX) {
            self.0.insert(directory, (stamp, outcome));
        }
    }

    /// Reuses the outcome of the last scan for `visit`, if reading the entries would give the same result.
    /// `pins` are all snapshots.
    pub fn resume(
        &mut self,
        directory: InodeId,
        stamp: Option<DirectoryChangeStamp>,
        pins: &[pb::Pin],
        visit: &mut Visit,
    ) -> bool {
        let known = self.0.get(&directory).filter(|(before, _)| Some(*before) == stamp);
        let resumes = known.is_some_and(|(_, outcome)| visit.resume(outcome, pins));
        if !resumes {
            self.forget(directory);
        }
        resumes
    }

    pub fn forget(&mut self, directory: InodeId) {
        self.0.remove(&directory);
    }
}

#[cfg(test)]
mod tests {
    use eggs_client_core::retention::{Noncurrent, Rule, Said};
    use eggs_proto::retention::ALL_VERSIONS;

    use super::*;

    const HOUR: u64 = 3_600_000_000_000;
    const DIRECTORY: InodeId = InodeId(1);

    fn stamp(hour: u64) -> DirectoryChangeStamp {
        DirectoryChangeStamp { changed_at: Time(hour * HOUR), past_files: 2 }
    }

    fn pin(hour: u64) -> pb::Pin {
        pb::Pin { instant: hour * HOUR, ..Default::default() }
    }

    fn visit(hour: u64, keep_hours: u64, pins: &[pb::Pin]) -> Visit {
        let always = |value| vec![Said { value, left: Time::MAX, ends: Time::MAX }];
        let keep = always(keep_hours * HOUR);
        let versions = always(ALL_VERSIONS.into());
        Visit::new(
            Rule { keep, versions, noncurrent: Noncurrent::default(), pins: pins.to_vec(), grace_ns: HOUR },
            Time(hour * HOUR),
        )
    }

    /// Returns a scan in hour 100, under `keep=20h`. A snapshot keeps one entry, and the other is due in hour
    /// 110.
    fn looked() -> Visit {
        let mut visit = visit(100, 20, &[pin(5)]);
        for (created, died) in [(1, 9), (80, 90)] {
            visit.entry(pb::Entry { created_at: created * HOUR, died_at: died * HOUR, ..Default::default() });
        }
        visit.end();
        visit
    }

    fn resumes(before: &Visit, stamps: [DirectoryChangeStamp; 2], mut visit: Visit) -> bool {
        let mut settled = SettledDirectories::default();
        let pins = visit.rule().pins.clone();
        settled.remember(DIRECTORY, stamps[0], before);
        let resumes = settled.resume(DIRECTORY, Some(stamps[1]), &pins, &mut visit);
        assert!(!resumes || (visit.pinned, visit.next()) == (before.pinned, before.next()));
        resumes
    }

    #[test]
    fn entries_are_read_again_only_if_something_has_changed_or_is_due() {
        let same = [stamp(90); 2];
        let pins = [pin(5)];
        assert!(resumes(&looked(), same, visit(105, 20, &pins)));
        assert!(
            resumes(&looked(), same, visit(105, 20, &[pin(5), pin(104)])),
            "a new snapshot frees nothing"
        );
        assert!(!resumes(&looked(), same, visit(110, 20, &pins)), "an entry is due");
        assert!(!resumes(&looked(), same, visit(105, 10, &pins)), "another policy");
        assert!(!resumes(&looked(), same, visit(105, 20, &[])), "the snapshot is gone");
        assert!(!resumes(&looked(), [stamp(90), stamp(104)], visit(105, 20, &pins)), "a name has changed");
        assert!(!resumes(&looked(), [stamp(100); 2], visit(105, 20, &pins)), "one changed during the look");
        let mut postponed = looked();
        postponed.postpone();
        assert!(!resumes(&postponed, same, visit(105, 20, &pins)));
    }
}
