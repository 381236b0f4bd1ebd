//! Decides which deleted entries of a directory are removed, and how long the others are retained.
//!
//! An entry is removed once neither policies nor snapshots retain it. Policies stop retaining it when its
//! retention period is over (`keep`), or when its name has enough newer versions (`versions`). A snapshot
//! retains it if it was visible at the snapshot's time. Under `versioning`, a version is also retained for
//! the `noncurrent` period. The collector, its dry run, `stat` and the simulation all call the same function.

mod rest;
mod resume;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use eggs_client_core::retention::{Rule, pin_ends};
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_proto::pb::{Attributes, Entry, Pin, TransactionInfo};
use eggs_proto::retention::ALL_VERSIONS;
use eggs_proto::{InodeId, Time};

pub use eggs_client_core::retention::Verdict;
pub use rest::VisitCooldowns;
pub use resume::{PreviousVisit, PreviousVisits, Window};

/// The collector revisits a directory no sooner than after 1/32 of its retention period. An entry is
/// therefore read a few dozen times, and is removed slightly late.
const PARTS: u64 = 32;
const HOUR: u64 = 3600 * 1_000_000_000;
const DAY: u64 = 24 * HOUR;
/// The longest time between two visits to a directory, because policies above it may change, and it may be
/// moved.
const VISIT_MAX: u64 = 30 * DAY;
/// A collector visit produces no reusable [`Outcome`] if this many different snapshots retain the directory's
/// entries (JA-5).
const HOLDERS_MAX: usize = 64;
/// If a collector visit has postponed the removal of more entries than this, the next visit cannot resume
/// from it (JA-5).
const POSTPONED_MAX: usize = 1024;

/// Returns the distinct instants of snapshots, in order. Many snapshots share an instant.
pub fn instants(pins: &[Pin]) -> Vec<u64> {
    let instants: BTreeSet<u64> = pins.iter().map(|pin| pin.instant).collect();
    instants.into_iter().collect()
}

/// A number of deleted entries, and the total size of the files that they own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sum {
    pub entries: u64,
    pub bytes: u64,
}

impl Sum {
    pub fn add(&mut self, bytes: u64) {
        self.entries += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// Subtracts one entry, if there is one.
    pub fn subtract(&mut self, bytes: u64) {
        self.entries = self.entries.saturating_sub(1);
        self.bytes = if self.entries == 0 { 0 } else { self.bytes.saturating_sub(bytes) };
    }
}

/// Maximum number of directories for which the amount of data retained by snapshots is remembered (JA-5).
const SUMS_MAX: usize = 1 << 16;

/// How much data only snapshots keep in each directory, as of the last visit to it.
#[derive(Debug, Default)]
pub struct Pinned {
    /// The data that only snapshots retain in each directory, with the time of the directory's next visit as
    /// the `Visited` request expects it.
    directories: BTreeMap<InodeId, (Sum, Time)>,
    total: Sum,
}

impl Pinned {
    /// The sum of all directories.
    pub fn total(&self) -> Sum {
        self.total
    }

    pub fn set(&mut self, directory: InodeId, sum: Sum, next: Time) {
        let (before, _) = self.directories.remove(&directory).unwrap_or_default();
        self.total.entries -= before.entries;
        self.total.bytes = self.total.bytes.saturating_sub(before.bytes);
        if sum != Sum::default() && self.directories.len() < SUMS_MAX {
            self.directories.insert(directory, (sum, next));
            self.total.entries += sum.entries;
            self.total.bytes = self.total.bytes.saturating_add(sum.bytes);
        }
    }

    /// Forgets directories that were purged or that another janitor counts. `is_stale` receives each
    /// directory with the time of its next visit.
    pub fn forget(&mut self, is_stale: impl Fn(InodeId, Time) -> bool) {
        let stale = self.directories.iter().filter(|&(&directory, &(_, next))| is_stale(directory, next));
        for directory in stale.map(|(&directory, _)| directory).collect::<Vec<_>>() {
            self.set(directory, Sum::default(), Time::ZERO);
        }
    }
}

/// The findings of a collector visit about the deleted entries that a directory retains.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The retention rule, without its snapshots.
    rule: Rule,
    holders: Vec<Pin>,
    next: Time,
    changes_at: Time,
    last_death: Time,
    pinned: Sum,
    /// When this outcome expires, and the entries are read again even if nothing has changed.
    ends_at: Time,
}

impl Outcome {
    pub(crate) fn holds_at(&self, now: Time) -> bool {
        now < self.next.min(self.changes_at).min(self.ends_at)
    }
}

/// A visit by the collector to all deleted entries of one directory. The entries must be passed in order of
/// name and deletion time.
#[derive(Debug)]
pub struct Visit {
    rule: Rule,
    now: Time,
    /// The most recent deleted entries of the current name, for which the number of newer versions is not
    /// known yet.
    waiting: VecDeque<Entry>,
    /// Maximum length of `waiting`, which is the most versions that any policy counts.
    versions_max: usize,
    /// The earliest time at which one of the entries that stay can be removed.
    next: Time,
    /// The earliest time at which a policy or a snapshot stops keeping entries. The next visit happens no
    /// later than this.
    changes_at: Time,
    /// The latest deletion time among the entries read so far.
    last_death: Time,
    /// The snapshots that keep entries.
    holders: Vec<Pin>,
    pub pinned: Sum,
    /// The deletion times and target inodes of entries that were due for removal but still exist.
    postponed: BTreeSet<(u64, u64)>,
    /// Whether there may be more postponed entries than `postponed` lists.
    has_postponed_more: bool,
    /// Number of deleted entries that are retained.
    staying: u64,
    /// Whether some deleted entries are retained only because they are object versions, are locked, or are
    /// directories that lead to versions.
    has_versions: bool,
    /// The previous visit, if this visit reads only the names whose verdict may have changed since then.
    follows: Option<PreviousVisit>,
}

impl Visit {
    pub fn new(rule: Rule, now: Time) -> Visit {
        let counted = rule.versions.iter().map(|said| said.value);
        let most = counted.filter(|&value| value < u64::from(ALL_VERSIONS)).max().unwrap_or(0);
        Visit {
            changes_at: rule.changes_at(now),
            rule,
            now,
            waiting: VecDeque::new(),
            versions_max: usize::try_from(most).unwrap_or(usize::MAX),
            next: Time::MAX,
            last_death: Time::ZERO,
            holders: Vec::new(),
            pinned: Sum::default(),
            postponed: BTreeSet::new(),
            has_postponed_more: false,
            staying: 0,
            has_versions: false,
            follows: None,
        }
    }

    pub fn rule(&self) -> &Rule {
        &self.rule
    }

    pub(crate) fn now(&self) -> Time {
        self.now
    }

    /// Returns the outcome of a finished visit, for use by later visits. Returns `None` if the visit may have
    /// skipped entries, or must be repeated immediately.
    pub(crate) fn outcome(&self) -> Option<Outcome> {
        let outcome = Outcome {
            rule: self.rule.without_pins(),
            holders: self.holders.clone(),
            next: self.next,
            changes_at: self.changes_at,
            last_death: self.last_death,
            pinned: self.pinned,
            ends_at: Time(self.now.0.saturating_add(VISIT_MAX)),
        };
        let is_whole =
            !self.is_partial() && self.skips_since() > self.now && self.holders.len() < HOLDERS_MAX;
        (is_whole && outcome.holds_at(self.now)).then_some(outcome)
    }

    /// Reuses the outcome of an earlier visit to the same entries, unless policies, snapshots or time have
    /// made it obsolete.
    pub(crate) fn resume(&mut self, before: &Outcome, pins: &[Pin]) -> bool {
        let resumes = before.holds_at(self.now)
            && before.rule == self.rule.without_pins()
            && before.holders.iter().all(|holder| pins.contains(holder));
        if resumes {
            (self.next, self.last_death, self.pinned) = (before.next, before.last_death, before.pinned);
            self.changes_at = self.changes_at.min(before.changes_at);
        }
        resumes
    }

    /// Adds the next deleted entry. Returns the entries whose retention could now be decided, with their
    /// verdicts.
    pub fn entry(&mut self, entry: Entry) -> Vec<(Entry, Verdict)> {
        let is_next_name = self.waiting.back().is_some_and(|last| last.name != entry.name);
        let mut judged = if is_next_name { self.end() } else { Vec::new() };
        self.last_death = self.last_death.max(Time(entry.died_at));
        // A delete marker is not visible at any point in time, so the `versions` policy does not count it.
        if entry.state().is_marker {
            judged.push(self.judge(slim(entry), 0));
            return judged;
        }
        self.waiting.push_back(slim(entry));
        if self.waiting.len() > self.versions_max
            && let Some(oldest) = self.waiting.pop_front()
        {
            judged.push(self.judge(oldest, u32::try_from(self.waiting.len()).unwrap_or(u32::MAX)));
        }
        judged
    }

    /// Finishes the visit, or the current name, and returns the remaining entries.
    pub fn end(&mut self) -> Vec<(Entry, Verdict)> {
        let mut judged = Vec::with_capacity(self.waiting.len());
        while let Some(oldest) = self.waiting.pop_front() {
            judged.push(self.judge(oldest, u32::try_from(self.waiting.len()).unwrap_or(u32::MAX)));
        }
        judged
    }

    fn judge(&mut self, entry: Entry, newer: u32) -> (Entry, Verdict) {
        if self.was_pinned(&entry) {
            self.pinned.subtract(size(&entry));
        }
        let verdict = self.rule.judge(&entry, newer, self.now);
        self.staying += u64::from(verdict != Verdict::Goes);
        match &verdict {
            Verdict::Goes => {}
            Verdict::Stays(until) => {
                self.next = self.next.min(*until);
                self.has_versions = self.has_versions || self.rule.history_ends(&entry, newer) <= self.now;
            }
            Verdict::Pinned(pin) => self.pin(&entry, pin),
        }
        (entry, verdict)
    }

    /// Records that only a snapshot retains an entry. The caller does this for the names of a snapshot's
    /// ancestor directories (GC-9).
    pub fn pin(&mut self, entry: &Entry, pin: &Pin) {
        self.changes_at = self.changes_at.min(pin_ends(pin));
        self.pinned.add(size(entry));
        if self.holders.len() < HOLDERS_MAX && !self.holders.contains(pin) {
            self.holders.push(pin.clone());
        }
    }

    /// Notes that some entries may be due and were not removed.
    pub fn postpone(&mut self) {
        self.next = self.now;
        self.has_postponed_more = true;
    }

    /// Records that an entry was due but could not be removed yet, because a reader keeps its file alive, or
    /// its inode has an older name.
    pub fn postpone_entry(&mut self, entry: &Entry) {
        if self.postponed.len() >= POSTPONED_MAX {
            return self.postpone();
        }
        self.next = self.now;
        self.postponed.insert((entry.died_at, entry.target));
    }

    /// Records that a deleted directory was due for removal, but still contains deleted entries (GC-7).
    /// Object versions in it may be retained forever, so under versioning this does not trigger an early
    /// revisit.
    pub fn filled(&mut self, entry: &Entry) {
        if self.rule.noncurrent.times().all(|said| said.ends <= self.now) {
            return self.postpone_entry(entry);
        }
        self.keep_for_versions();
    }

    /// Records that an entry which was due for removal is retained, because it leads to object versions.
    pub fn keep_for_versions(&mut self) {
        self.staying += 1;
        self.has_versions = true;
    }

    /// Returns the time before which an entry must have been deleted to be removable. The verdicts on such
    /// entries do not depend on the other entries.
    pub fn due_before(&self) -> Time {
        if self.rule.counts_versions(self.now) {
            return self.now.next();
        }
        self.rule.kept_here_since(self.now).min(Time(self.now.0.saturating_sub(self.rule.grace_ns))).next()
    }

    /// Returns the deletion time from which the rest of the visit may skip entries. Retained entries matter
    /// only for scheduling the next visit, and in a busy directory the first few already schedule it as early
    /// as possible. Entries deleted after this visit began are left to the next one, so that a writer cannot
    /// keep a visit from finishing.
    pub fn skips_since(&self) -> Time {
        if self.next() == self.soonest() { self.due_before() } else { self.now.next() }
    }

    /// Returns the time of the next visit minus the grace period, in the form that `Visited` takes.
    pub fn next(&self) -> Time {
        self.look_for(self.next)
    }

    /// Returns the value that [`Visit::next`] has if an entry is postponed.
    pub fn soonest(&self) -> Time {
        self.look_for(self.now)
    }

    /// Returns the shortest time after which an entry that is created and deleted now can be removed.
    fn shortest(&self) -> u64 {
        let kept = self.now.since(self.rule.kept_here_since(self.now)).as_nanos();
        u64::try_from(kept).unwrap_or(u64::MAX).max(self.rule.grace_ns).min(VISIT_MAX)
    }

    /// Returns how soon versions are recounted if a policy limits them. Each fsync of a database leaves a
    /// version, so the interval is an hour. It grows to a day in a directory where nothing is deleted any
    /// more.
    fn versions_interval(&self) -> u64 {
        if self.rule.counts_versions(self.now) {
            (self.now.0.saturating_sub(self.last_death.0) / PARTS).clamp(HOUR, DAY)
        } else {
            u64::MAX
        }
    }

    fn look_for(&self, due_at: Time) -> Time {
        let shortest = self.shortest();
        let [earliest, latest] = [shortest / PARTS, shortest.min(self.versions_interval())]
            .map(|ns| self.now.0.saturating_add(ns));
        let at = due_at.0.max(earliest).min(latest).min(self.changes_at.0);
        Time(at.saturating_sub(self.rule.grace_ns).max(1))
    }
}

/// Shrinks an entry so that thousands can be buffered. Drops its extended attributes, and copies its names,
/// which would otherwise keep the whole page in memory (JA-5).
fn slim(mut entry: Entry) -> Entry {
    let others = entry.came_from.iter_mut().chain(&mut entry.went_to);
    for name in others.map(|other| &mut other.name).chain([&mut entry.name]) {
        *name = name.to_vec().into();
    }
    if let Some(attributes) = &mut entry.attributes {
        attributes.xattrs = Vec::new();
    }
    entry
}

/// Returns the bytes that the entry's file stores itself, or 0 if the entry owns no file or the size is
/// unknown.
pub fn size(entry: &Entry) -> u64 {
    let owns_file = entry.owned && !InodeId(entry.target).is_directory();
    // The space of a hard-linked file is not freed while any of its links remains.
    let stays = |found: &Attributes| {
        InodeId(entry.target).is_link() && found.linked.is_some_and(|linked| linked.names > 0)
    };
    entry
        .attributes
        .as_ref()
        .filter(|found| owns_file && !stays(found))
        .map_or(entry.size, |file| file.own_size.unwrap_or(file.size))
}

/// Whether collection must wait for a transaction that has been running for half the grace period. The
/// transaction may have moved a directory whose row still names the old parent.
pub fn has_to_wait(transactions: &[TransactionInfo], now: Time, grace_ns: u64) -> bool {
    let begun_before = now.0.saturating_sub(grace_ns / 2);
    transactions.iter().any(|transaction| !transaction.finished && transaction.started_at < begun_before)
}

/// Whether removing a directory entry needs the coordinator, because the entry owns an inode on another
/// shard. Below feature level 3, the coordinator also removes entries that own a directory on the same shard.
pub fn takes_transaction(directory: InodeId, entry: &Entry, level: u32) -> bool {
    let target = InodeId(entry.target);
    entry.owned
        && (target.shard() != directory.shard() || (target.is_directory() && level < LEVEL_PLACEHOLDERS))
}

#[cfg(test)]
#[path = "collect_tests.rs"]
mod tests;
