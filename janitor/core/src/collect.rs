//! Decides which dead entries of a directory are removed, and how long the others stay.
//!
//! An entry is removed when policies and snapshots keep it no longer. Policies stop keeping it when its time is over
//! (`keep`), or when enough newer versions of the name are there (`versions`). Snapshots keep it if it was visible at
//! their instants. The collector, its dry run, `stat` and the simulation call the same function.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use eggs_client_core::retention::{Rule, pin_ends};
use eggs_proto::limits::LEVEL_PLACEHOLDERS;
use eggs_proto::pb::{Attributes, Entry, Pin, TransactionInfo};
use eggs_proto::retention::ALL_VERSIONS;
use eggs_proto::{InodeId, Time};

pub use eggs_client_core::retention::Verdict;

/// A directory is looked at again after 1/32 of the time for which it keeps entries, at the earliest. So an entry is
/// read a few dozen times, and is removed a little late.
const PARTS: u64 = 32;
const HOUR: u64 = 3600 * 1_000_000_000;
const DAY: u64 = 24 * HOUR;
/// The longest time between two looks at a directory, since policies above it may change, and it may be moved.
const VISIT_MAX: u64 = 30 * DAY;

/// The instants of snapshots, in order. Many snapshots have the same one.
pub fn instants(pins: &[Pin]) -> Vec<u64> {
    let instants: BTreeSet<u64> = pins.iter().map(|pin| pin.instant).collect();
    instants.into_iter().collect()
}

/// Dead entries, and the bytes of the files that they own.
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

    /// Takes one entry away, if there is one.
    pub fn subtract(&mut self, bytes: u64) {
        self.entries = self.entries.saturating_sub(1);
        self.bytes = if self.entries == 0 { 0 } else { self.bytes.saturating_sub(bytes) };
    }
}

/// Directories whose sums are remembered (JA-5).
const SUMS_MAX: usize = 1 << 16;

/// How much only snapshots keep in each directory, as of the last look at it.
#[derive(Debug, Default)]
pub struct Pinned {
    directories: BTreeMap<InodeId, Sum>,
    total: Sum,
}

impl Pinned {
    /// Returns the sum of all directories.
    pub fn set(&mut self, directory: InodeId, sum: Sum) -> Sum {
        let before = self.directories.remove(&directory).unwrap_or_default();
        self.total.entries -= before.entries;
        self.total.bytes = self.total.bytes.saturating_sub(before.bytes);
        if sum != Sum::default() && self.directories.len() < SUMS_MAX {
            self.directories.insert(directory, sum);
            self.total.entries += sum.entries;
            self.total.bytes = self.total.bytes.saturating_add(sum.bytes);
        }
        self.total
    }
}

/// A look at all dead entries of one directory. They must be passed in the order of names and deaths.
#[derive(Debug)]
pub struct Visit {
    rule: Rule,
    now: Time,
    /// The last deaths of the present name. It is not known yet how many newer ones follow.
    waiting: VecDeque<Entry>,
    /// At most this many deaths wait, since no policy counts more versions.
    versions_max: usize,
    /// The earliest time at which one of the entries that stay can be removed.
    next: Time,
    /// The earliest time at which a policy or a snapshot stops keeping entries. The next look is not later.
    changes_at: Time,
    /// The latest death so far.
    last_death: Time,
    pub pinned: Sum,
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
            pinned: Sum::default(),
        }
    }

    pub fn rule(&self) -> &Rule {
        &self.rule
    }

    /// Takes the next entry. Returns the entries that could be judged now.
    pub fn entry(&mut self, entry: Entry) -> Vec<(Entry, Verdict)> {
        let is_next_name = self.waiting.back().is_some_and(|last| last.name != entry.name);
        let mut judged = if is_next_name { self.end() } else { Vec::new() };
        self.last_death = self.last_death.max(Time(entry.died_at));
        self.waiting.push_back(slim(entry));
        if self.waiting.len() > self.versions_max
            && let Some(oldest) = self.waiting.pop_front()
        {
            judged.push(self.judge(oldest, u32::try_from(self.waiting.len()).unwrap_or(u32::MAX)));
        }
        judged
    }

    /// Ends the look, or a name in it, and returns the last entries.
    pub fn end(&mut self) -> Vec<(Entry, Verdict)> {
        let mut judged = Vec::with_capacity(self.waiting.len());
        while let Some(oldest) = self.waiting.pop_front() {
            judged.push(self.judge(oldest, u32::try_from(self.waiting.len()).unwrap_or(u32::MAX)));
        }
        judged
    }

    fn judge(&mut self, entry: Entry, newer: u32) -> (Entry, Verdict) {
        let verdict = self.rule.judge(Time(entry.created_at), Time(entry.died_at), newer, self.now);
        match &verdict {
            Verdict::Goes => {}
            Verdict::Stays(until) => self.next = self.next.min(*until),
            Verdict::Pinned(pin) => self.pin(&entry, pin),
        }
        (entry, verdict)
    }

    /// Notes that only a snapshot keeps an entry. The caller does this for the names on the way to a snapshot (GC-9).
    pub fn pin(&mut self, entry: &Entry, pin: &Pin) {
        self.changes_at = self.changes_at.min(pin_ends(pin));
        self.pinned.add(size(entry));
    }

    /// Notes that an entry was due and could not be removed yet: a reader holds it, or its inode has an older name.
    pub fn postpone(&mut self) {
        self.next = self.now;
    }

    /// Only entries that died before this time can be removed. The verdicts on those do not depend on the others.
    pub fn due_before(&self) -> Time {
        if self.rule.counts_versions(self.now) {
            return self.now.next();
        }
        self.rule.kept_here_since(self.now).min(Time(self.now.0.saturating_sub(self.rule.grace_ns))).next()
    }

    /// The rest of the look need not read entries that died at this time or later. Entries that stay matter only for the time of the
    /// next look, and in a busy directory the first few of them make that as early as it can be. What has died since the look began
    /// is left to the next one, so that a writer cannot keep a look from ending.
    pub fn skips_since(&self) -> Time {
        if self.next() == self.soonest() { self.due_before() } else { self.now.next() }
    }

    /// The time of the next look less the grace, as `Visited` takes it.
    pub fn next(&self) -> Time {
        self.look_for(self.next)
    }

    /// What [`Visit::next`] is if an entry is postponed.
    pub fn soonest(&self) -> Time {
        self.look_for(self.now)
    }

    /// The shortest time after which an entry that is made and dies now can be removed.
    fn shortest(&self) -> u64 {
        let kept = self.now.since(self.rule.kept_here_since(self.now)).as_nanos();
        u64::try_from(kept).unwrap_or(u64::MAX).max(self.rule.grace_ns).min(VISIT_MAX)
    }

    /// How soon versions are counted again, if a policy limits them. Each fsync of a database leaves one, so that is every hour. It
    /// grows to a day in a directory where nothing dies any more.
    fn versions_interval(&self) -> u64 {
        match self.rule.counts_versions(self.now) {
            true => (self.now.0.saturating_sub(self.last_death.0) / PARTS).clamp(HOUR, DAY),
            false => u64::MAX,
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

/// An entry that can wait beside thousands of others: without extended attributes, and with copies of its texts, which
/// would otherwise keep the whole page in memory (JA-5).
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

/// The bytes that the entry's file stores itself; 0 if it owns no file, or if the size is not known.
pub fn size(entry: &Entry) -> u64 {
    let owns_file = entry.owned && !InodeId(entry.target).is_directory();
    // The space of a file with hard links is not freed while it has a name.
    let stays = |found: &Attributes| {
        InodeId(entry.target).is_link() && found.linked.is_some_and(|linked| linked.names > 0)
    };
    entry
        .attributes
        .as_ref()
        .filter(|found| owns_file && !stays(found))
        .map_or(entry.size, |file| file.own_size.unwrap_or(file.size))
}

/// Whether collection must wait for a transaction that has been under way for half the grace. It may have moved a
/// directory whose row still names the old parent.
pub fn has_to_wait(transactions: &[TransactionInfo], now: Time, grace_ns: u64) -> bool {
    let begun_before = now.0.saturating_sub(grace_ns / 2);
    transactions.iter().any(|transaction| !transaction.finished && transaction.started_at < begun_before)
}

/// Whether an entry of a directory is removed by the coordinator, because it owns an inode of another shard. Below level 3,
/// shards also leave their own directories to the coordinator.
pub fn takes_transaction(directory: InodeId, entry: &Entry, level: u32) -> bool {
    let target = InodeId(entry.target);
    entry.owned
        && (target.shard() != directory.shard() || (target.is_directory() && level < LEVEL_PLACEHOLDERS))
}

#[cfg(test)]
mod tests {
    use eggs_client_core::retention::Said;

    use super::*;

    const NOW: Time = Time(1000 * HOUR);

    fn always(value: u64) -> Vec<Said> {
        vec![Said { value, left: Time::MAX, ends: Time::MAX }]
    }

    fn rule(keep_hours: u64, versions: u32) -> Rule {
        let versions = always(versions.into());
        Rule { keep: always(keep_hours * HOUR), versions, pins: Vec::new(), grace_ns: HOUR }
    }

    fn ago(hours: u64) -> Time {
        Time(NOW.0 - hours * HOUR)
    }

    #[test]
    fn an_entry_goes_when_no_instant_of_it_is_kept() {
        let rule = rule(10, ALL_VERSIONS);
        assert_eq!(rule.judge(ago(90), ago(10), 0, NOW), Verdict::Goes);
        assert_eq!(rule.judge(ago(90), ago(9), 0, NOW), Verdict::Stays(Time(NOW.0 + HOUR)));
        assert_eq!(rule.kept_since(NOW), ago(10));
        // Nothing goes within the grace, however short a policy is.
        let short = Rule { keep: always(0), ..rule };
        assert_eq!(short.judge(ago(90), NOW, 0, NOW), Verdict::Stays(Time(NOW.0 + HOUR)));
        assert!(!short.keeps_all(NOW));
    }

    #[test]
    fn a_move_that_does_not_end_is_waited_for() {
        let begun = |quarters: u64, finished| TransactionInfo {
            started_at: NOW.0 - quarters * HOUR / 4,
            finished,
            ..TransactionInfo::default()
        };
        assert!(!has_to_wait(&[begun(1, false), begun(9, true)], NOW, HOUR));
        assert!(has_to_wait(&[begun(1, false), begun(3, false)], NOW, HOUR));
    }

    #[test]
    fn a_policy_that_has_ended_keeps_nothing() {
        let mut rule = rule(1, ALL_VERSIONS);
        rule.keep.push(Said { value: 100 * HOUR, left: Time::MAX, ends: Time(NOW.0 + 3 * HOUR) });
        assert_eq!(rule.judge(ago(90), ago(5), 0, NOW), Verdict::Stays(Time(NOW.0 + 3 * HOUR)));
        assert_eq!(rule.kept_since(NOW), ago(100));
        let later = Time(NOW.0 + 3 * HOUR);
        assert_eq!(rule.judge(ago(90), ago(5), 0, later), Verdict::Goes);
        assert_eq!(rule.kept_since(later), Time(later.0 - HOUR));
    }

    #[test]
    fn a_snapshot_keeps_what_was_visible_then() {
        let pin = |name: &str, hours, until| Pin {
            name: name.into(),
            instant: ago(hours).0,
            until,
            ..Pin::default()
        };
        let pins = vec![pin("short", 60, NOW.0 + 1), pin("long", 70, NOW.0 + 9), pin("before", 95, 0)];
        let rule = Rule { pins: pins.clone(), ..rule(10, ALL_VERSIONS) };
        assert_eq!(rule.judge(ago(90), ago(50), 0, NOW), Verdict::Pinned(pins[1].clone()));
        assert_eq!(rule.judge(ago(90), ago(80), 0, NOW), Verdict::Goes);
        assert_eq!(
            rule.judge(ago(60), ago(50), 0, NOW),
            Verdict::Pinned(pins[0].clone()),
            "its first instant"
        );
        assert_eq!(
            rule.judge(ago(90), ago(60), 0, NOW),
            Verdict::Pinned(pins[1].clone()),
            "and not its last"
        );
    }

    fn dead(name: &'static str, hours: u64) -> Entry {
        let attributes = Some(eggs_proto::pb::Attributes { size: 7, ..Default::default() });
        Entry {
            name: name.into(),
            target: 1 << 61 | hours,
            created_at: ago(hours + 1).0,
            died_at: ago(hours).0,
            owned: true,
            attributes,
            ..Entry::default()
        }
    }

    fn gone(visit: &mut Visit, entries: Vec<Entry>) -> Vec<u64> {
        let mut judged: Vec<(Entry, Verdict)> =
            entries.into_iter().flat_map(|entry| visit.entry(entry)).collect();
        judged.extend(visit.end());
        let gone = judged.into_iter().filter(|(_, verdict)| *verdict == Verdict::Goes);
        gone.map(|(entry, _)| (NOW.0 - entry.died_at) / HOUR).collect()
    }

    #[test]
    fn old_versions_are_counted_for_each_name() {
        let mut visit = Visit::new(rule(1000, 2), NOW);
        let entries =
            vec![dead("a", 9), dead("a", 8), dead("a", 7), dead("a", 6), dead("b", 9), dead("b", 8)];
        assert_eq!(gone(&mut visit, entries), [9, 8]);
        // None stays but those of the last hour.
        let mut visit = Visit::new(rule(1000, 0), NOW);
        assert_eq!(gone(&mut visit, vec![dead("a", 2), dead("a", 0), dead("b", 3)]), [2, 3]);
    }

    #[test]
    fn what_waits_has_no_extended_attributes() {
        let mut visit = Visit::new(rule(1000, 2), NOW);
        let mut entry = dead("a", 9);
        entry.attributes.as_mut().unwrap().xattrs = vec![eggs_proto::pb::ExtendedAttribute::default()];
        assert!(visit.entry(entry).is_empty());
        assert_eq!(visit.end().remove(0).0, dead("a", 9));
    }

    #[test]
    fn snapshots_of_one_instant_are_named_once() {
        let pin = |instant| Pin { instant, ..Pin::default() };
        assert_eq!(instants(&[pin(7), pin(3), pin(7)]), [3, 7]);
    }

    #[test]
    fn what_snapshots_keep_is_counted_once() {
        let (mut pinned, sum) = (Pinned::default(), |entries, bytes| Sum { entries, bytes });
        assert_eq!(pinned.set(InodeId(1), sum(2, 20)), sum(2, 20));
        assert_eq!(pinned.set(InodeId(2), sum(1, 5)), sum(3, 25));
        assert_eq!(pinned.set(InodeId(1), sum(1, 10)), sum(2, 15));
        assert_eq!(pinned.set(InodeId(2), Sum::default()), sum(1, 10));
    }

    #[test]
    fn it_looks_again_when_something_is_due_and_not_all_the_time() {
        let at = |visit: &Visit| visit.next().0 + HOUR - NOW.0;
        let mut visit = Visit::new(rule(64, ALL_VERSIONS), NOW);
        assert_eq!(gone(&mut visit, vec![dead("a", 40), dead("b", 50)]), [0; 0]);
        assert_eq!(at(&visit), 14 * HOUR);
        assert_eq!(gone(&mut visit, vec![dead("c", 63)]), [0; 0]);
        assert_eq!(at(&visit), 2 * HOUR, "not before a part of the time has passed");
        let empty = Visit::new(rule(64, ALL_VERSIONS), NOW);
        assert_eq!(at(&empty), 64 * HOUR, "what dies from now on is due then");
        let for_ever = Rule { keep: always(u64::MAX), ..rule(1, ALL_VERSIONS) };
        assert!(for_ever.keeps_all(NOW));
        assert_eq!(at(&Visit::new(for_ever, NOW)), VISIT_MAX);
    }

    #[test]
    fn versions_are_counted_every_hour_while_files_are_replaced() {
        for (died, hours) in [(0, 1), (30, 1), (96, 3), (900, 24)] {
            let mut visit = Visit::new(rule(990, 5), NOW);
            assert_eq!(gone(&mut visit, vec![dead("a", died), dead("b", 901)]), [0; 0]);
            assert_eq!(visit.next().0 + HOUR - NOW.0, hours * HOUR, "{died}");
        }
    }

    #[test]
    fn it_looks_again_when_less_is_kept() {
        let at = |visit: &Visit| visit.next().0 + HOUR - NOW.0;
        let tomorrow = Time(NOW.0 + DAY);
        // People have set a policy a moment ago, and everything was kept until then.
        let changed = |value| vec![Said { ends: tomorrow, ..always(u64::MAX)[0] }, always(value)[0]];
        let all = u64::from(ALL_VERSIONS);
        let versions = vec![Said { value: all, ends: tomorrow, ..always(all)[0] }, always(5)[0]];
        for rule in [
            Rule { keep: changed(90 * HOUR), ..rule(1, ALL_VERSIONS) },
            Rule { keep: always(u64::MAX), versions, ..rule(1, ALL_VERSIONS) },
        ] {
            assert!(rule.keeps_all(NOW) && !rule.keeps_all(tomorrow), "{rule:?}");
            assert_eq!(at(&Visit::new(rule, NOW)), DAY);
        }
        // A directory has come from a place that keeps everything.
        let left = Said { left: Time(NOW.0 - 1), ..always(u64::MAX)[0] };
        let moved = Rule { keep: vec![left, always(9 * HOUR)[0]], ..rule(1, ALL_VERSIONS) };
        assert_eq!(at(&Visit::new(moved, NOW)), 9 * HOUR);
        // Without the snapshot the next look would be in two hours.
        let pin = Pin { instant: ago(90).0 - 1, until: NOW.0 + HOUR + 1, ..Pin::default() };
        let mut visit = Visit::new(Rule { pins: vec![pin], ..rule(64, ALL_VERSIONS) }, NOW);
        assert_eq!(gone(&mut visit, vec![dead("a", 90)]), [0; 0]);
        assert_eq!(at(&visit), HOUR + 1);
    }

    /// What goes, when the next look is, and how many entries were read. They are given as (name, hours since the death).
    fn look(rule: &Rule, deaths: &BTreeSet<(u8, u64)>, skips: bool) -> (Vec<Entry>, Time, usize) {
        let mut entries: Vec<_> = deaths.iter().map(|&(name, hours)| (name, ago(hours))).collect();
        entries.sort_unstable();
        let (mut visit, mut judged) = (Visit::new(rule.clone(), NOW), Vec::new());
        for (name, died_at) in entries {
            if !skips || died_at < visit.skips_since() {
                let (name, created_at) = (vec![name].into(), died_at.0 - HOUR);
                judged.extend(visit.entry(Entry {
                    name,
                    created_at,
                    died_at: died_at.0,
                    ..Entry::default()
                }));
            }
        }
        judged.extend(visit.end());
        let read = judged.len();
        let goes = judged.into_iter().filter(|(_, verdict)| *verdict == Verdict::Goes);
        (goes.map(|(entry, _)| entry).collect(), visit.next(), read)
    }

    #[test]
    fn in_a_busy_directory_few_of_the_entries_that_stay_are_read() {
        let deaths = (0..10).flat_map(|name| (0..=64).map(move |hours| (name, hours))).collect();
        let (gone, _, read) = look(&rule(64, ALL_VERSIONS), &deaths, true);
        assert_eq!((gone.len(), read), (10, 11));
    }

    proptest::proptest! {
        #[test]
        fn what_a_look_skips_changes_nothing(
            deaths in proptest::collection::btree_set((0u8..3, 0u64..100), 0..60),
            keep in 0u64..90, versions in proptest::option::of(0u32..5),
            former in proptest::option::of((0u64..90, 0u32..5, 0u64..90)),
        ) {
            let mut rule = rule(keep, versions.unwrap_or(ALL_VERSIONS));
            if let Some((keep, versions, left)) = former {
                let (left, ends) = (ago(left), Time(ago(left).0 + keep * HOUR));
                rule.keep.push(Said { value: keep * HOUR, left, ends });
                rule.versions.push(Said { value: versions.into(), left, ends });
            }
            let ((gone, next, _), all) = (look(&rule, &deaths, true), look(&rule, &deaths, false));
            proptest::prop_assert_eq!((gone, next), (all.0, all.1));
        }
    }
}
