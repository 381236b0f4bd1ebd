//! Lets a collector visit to a large directory resume from the previous one, and read only the names whose
//! verdict may have changed (GC-16).
//!
//! After a complete visit, every entry that policies no longer retained is removed, postponed, or retained by
//! a snapshot. Under the same policies, a verdict changes only if the entry's retention period ends, its name
//! gets a newer version, or that snapshot is removed. Each case corresponds to a window of deletion times. A
//! name is still judged with all its deleted entries, by the current policies and snapshots, so a mistake
//! here could only delay a removal. No visit resumes from one that has retained object versions: see `rest`.

use std::collections::{BTreeMap, BTreeSet};

use eggs_client_core::retention::{Rule, Verdict, pin_ends};
use eggs_proto::pb::{Entry, Pin};
use eggs_proto::{InodeId, Time};

use super::{HOLDERS_MAX, Sum, VISIT_MAX, Visit};

/// Maximum number of remembered directories (JA-5). Others are read in full at every visit.
const DIRECTORIES_MAX: usize = 1024;

/// The state that a complete collector visit to a directory saves for the next visit.
#[derive(Debug, Clone)]
pub struct PreviousVisit {
    /// The retention rule, without its snapshots.
    rule: Rule,
    at: Time,
    holders: Vec<Pin>,
    /// The postponed entries, as in [`Visit`].
    postponed: BTreeSet<(u64, u64)>,
    pinned: Sum,
    last_death: Time,
    /// All entries are read again at this time. This corrects `pinned` for entries that users have purged or
    /// undeleted.
    ends_at: Time,
}

/// A range of deletion times: after `since`, up to and including `until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    pub since: Time,
    pub until: Time,
    /// Entries deleted after this window may become due for removal this long after their deletion.
    kept_ns: Option<u64>,
}

impl PreviousVisit {
    /// Returns the windows of deletion times whose names must be read, or `None` if all names must be read.
    /// `pins` are all snapshots.
    pub fn windows(&self, visit: &Visit, pins: &[Pin]) -> Option<Vec<Window>> {
        let rule = &self.rule;
        let now = visit.now;
        let holds = (self.at..self.ends_at.min(rule.changes_at(self.at))).contains(&now);
        if !holds || *rule != visit.rule.without_pins() {
            return None;
        }
        let before = |time: Time, ns: u64| Time(time.0.saturating_sub(ns));
        let mut windows = Vec::new();
        for said in rule.keep.iter().filter(|said| said.ends > now && said.value < now.0) {
            let kept = said.value.max(rule.grace_ns);
            windows.push(Window {
                since: before(self.at, kept),
                until: before(now, kept),
                kept_ns: Some(kept),
            });
        }
        if rule.counts_versions(now) {
            windows.push(Window { since: before(self.at, rule.grace_ns), until: now, kept_ns: None });
        }
        let gone = self.holders.iter().filter(|holder| !pins.contains(holder));
        if let Some(instant) = gone.map(|holder| holder.instant).min() {
            windows.push(Window { since: Time(instant), until: visit.due_before(), kept_ns: None });
        }
        if let Some((&(first, _), &(last, _))) = self.postponed.first().zip(self.postponed.last()) {
            windows.push(Window { since: before(Time(first), 1), until: Time(last), kept_ns: None });
        }
        Some(windows)
    }
}

impl Visit {
    /// Prepares this visit to read only the names in [`PreviousVisit::windows`]. `next_deaths` has the first
    /// deletion time after each window.
    pub fn go_on(
        &mut self,
        last: &PreviousVisit,
        pins: &[Pin],
        windows: &[Window],
        next_deaths: &[Option<Time>],
    ) {
        for (window, next_death) in windows.iter().zip(next_deaths) {
            if let (Some(kept), Some(death)) = (window.kept_ns, next_death) {
                self.next = self.next.min(Time(death.0.saturating_add(kept)));
            }
        }
        self.holders = last.holders.iter().filter(|holder| pins.contains(holder)).cloned().collect();
        self.changes_at = self.holders.iter().map(pin_ends).fold(self.changes_at, Time::min);
        (self.pinned, self.last_death) = (last.pinned, last.last_death);
        self.follows = Some(last.clone());
    }

    /// Returns whether this visit reads only some names.
    pub fn is_partial(&self) -> bool {
        self.follows.is_some()
    }

    /// Returns whether an entry is already included in the total of snapshot-retained data that this visit
    /// inherited. That is the case if policies no longer retained the entry at the previous visit, and it was
    /// not postponed. The newer deleted entries of its name are in `waiting`.
    pub(super) fn was_pinned(&self, entry: &Entry) -> bool {
        let Some(last) = &self.follows else { return false };
        // A snapshot never contains a delete marker.
        if entry.state().is_marker || last.postponed.contains(&(entry.died_at, entry.target)) {
            return false;
        }
        let newer = self.waiting.partition_point(|newer| newer.died_at <= last.at.0);
        let newer = u32::try_from(newer).unwrap_or(u32::MAX);
        last.rule.judge(entry, newer, last.at) == Verdict::Goes
    }
}

/// The last complete visit to each directory that has an index.
#[derive(Debug, Default)]
pub struct PreviousVisits(BTreeMap<InodeId, PreviousVisit>);

impl PreviousVisits {
    /// Returns the previous visit to a directory, for a visit that is starting. If a snapshot was deleted,
    /// the new visit removes entries that the previous one counted as retained by snapshots, so no later
    /// visit may resume from that state.
    pub fn begin(&mut self, directory: InodeId, pins: &[Pin]) -> Option<PreviousVisit> {
        let last = self.0.get(&directory)?;
        if last.holders.iter().all(|holder| pins.contains(holder)) {
            return Some(last.clone());
        }
        self.0.remove(&directory)
    }

    /// Records a finished visit. If it postponed too many entries, the visit before it stays in effect, so
    /// that those entries are read again.
    pub fn remember(&mut self, directory: InodeId, visit: &Visit) {
        if visit.has_versions {
            self.0.remove(&directory);
            return;
        }
        if visit.has_postponed_more {
            return;
        }
        self.0.retain(|&other, last| other != directory && visit.now < last.ends_at);
        if visit.holders.len() >= HOLDERS_MAX || self.0.len() >= DIRECTORIES_MAX {
            return;
        }
        let ends_at = visit.follows.as_ref().map(|last| last.ends_at);
        let last = PreviousVisit {
            rule: visit.rule.without_pins(),
            at: visit.now,
            holders: visit.holders.clone(),
            postponed: visit.postponed.clone(),
            pinned: visit.pinned,
            last_death: visit.last_death,
            ends_at: ends_at.unwrap_or(Time(visit.now.0.saturating_add(VISIT_MAX))),
        };
        self.0.insert(directory, last);
    }
}

#[cfg(test)]
mod tests {
    use eggs_client_core::retention::{Noncurrent, Said};
    use eggs_proto::retention::ALL_VERSIONS;
    use proptest::prelude::*;

    use super::super::HOUR;
    use super::*;

    const DIRECTORY: InodeId = InodeId(1);

    /// The dead entries of a directory, and the last visit to them.
    #[derive(Default)]
    struct Collector {
        dead: Vec<Entry>,
        looks: PreviousVisits,
        read: usize,
    }

    impl Collector {
        fn look(&mut self, rule: &Rule, now: Time, goes_on: bool) -> Visit {
            self.dead.sort_by_key(|entry| (entry.name.clone(), entry.died_at));
            let mut visit = Visit::new(rule.clone(), now);
            let mut read = self.dead.clone();
            if let Some(last) = self.looks.begin(DIRECTORY, &rule.pins).filter(|_| goes_on)
                && let Some(windows) = last.windows(&visit, &rule.pins)
            {
                let deaths = read.iter().map(|entry| Time(entry.died_at)).collect::<BTreeSet<_>>();
                let next = windows.iter().map(|window| deaths.range(window.until.next()..).next().copied());
                visit.go_on(&last, &rule.pins, &windows, &next.collect::<Vec<_>>());
                let is_in = |at: Time| windows.iter().any(|window| window.since < at && at <= window.until);
                let found = self.dead.iter().filter(|entry| is_in(Time(entry.died_at)));
                let names = found.map(|entry| &entry.name).collect::<BTreeSet<_>>();
                read.retain(|entry| names.contains(&entry.name));
            }
            self.read = read.len();
            let mut judged = read.into_iter().flat_map(|entry| visit.entry(entry)).collect::<Vec<_>>();
            judged.extend(visit.end());
            judged.retain(|(_, verdict)| *verdict == Verdict::Goes);
            self.dead.retain(|entry| judged.iter().all(|(gone, _)| gone != entry));
            self.looks.remember(DIRECTORY, &visit);
            visit
        }
    }

    fn rule(keep: u64, versions: u32) -> Rule {
        let always = |value| vec![Said { value, left: Time::MAX, ends: Time::MAX }];
        Rule {
            keep: always(keep),
            versions: always(versions.into()),
            noncurrent: Noncurrent::default(),
            pins: Vec::new(),
            grace_ns: HOUR,
        }
    }

    fn entry(name: u8, created_at: u64, died_at: u64) -> Entry {
        Entry { name: vec![name].into(), created_at, died_at, size: name.into(), ..Entry::default() }
    }

    proptest! {
        #[test]
        fn resumed_visit_matches_a_full_visit(
            keep in prop::sample::select(vec![0, 5 * HOUR, 20 * HOUR, u64::MAX]),
            versions in prop::sample::select(vec![0, 1, 3, ALL_VERSIONS]),
            steps in prop::collection::vec((0..8u8, 1..6u8, 1..5u64), 0..120),
        ) {
            let mut rule = rule(keep, versions);
            let mut now = 1000 * HOUR;
            let mut whole = Collector::default();
            let mut partial = Collector::default();
            let mut born = [1; 6];
            for (step, name, quarters) in steps {
                now += quarters * HOUR / 4;
                match step {
                    0 => rule.pins.push(Pin { instant: now, ..Pin::default() }),
                    1 => rule.pins.retain(|pin| (pin.instant / HOUR) % 5 != u64::from(name - 1)),
                    2 | 3 => {
                        let expected = whole.look(&rule, Time(now), false);
                        let found = partial.look(&rule, Time(now), true);
                        prop_assert_eq!(&partial.dead, &whole.dead);
                        prop_assert_eq!(found.pinned, expected.pinned);
                        prop_assert!(found.next <= expected.next);
                    }
                    _ => {
                        let dead = entry(name, std::mem::replace(&mut born[usize::from(name)], now), now);
                        whole.dead.push(dead.clone());
                        partial.dead.push(dead);
                    }
                }
            }
        }
    }

    #[test]
    fn postponed_file_is_reread_without_the_others() {
        let pin = Pin { instant: 2, ..Pin::default() };
        let rule = Rule { pins: vec![pin], ..rule(0, ALL_VERSIONS) };
        let held = entry(1, 3, 900 * HOUR);
        let kept = entry(2, 1, 800 * HOUR);
        let mut first = Visit::new(rule.clone(), Time(1000 * HOUR));
        assert_eq!(first.entry(held.clone())[0].1, Verdict::Goes);
        first.entry(kept.clone());
        first.postpone_entry(&held);
        let mut collector = Collector { dead: vec![held, kept.clone()], ..Collector::default() };
        collector.looks.remember(DIRECTORY, &first);
        let second = collector.look(&rule, Time(1001 * HOUR), true);
        assert_eq!((collector.read, collector.dead), (1, vec![kept]));
        assert_eq!(second.pinned.entries, 1);
    }

    #[test]
    fn only_newly_due_entries_are_read_until_the_policy_changes() {
        let dead = (1..=100).map(|name| entry(name, 1, (1000 + u64::from(name)) * HOUR)).collect();
        let mut collector = Collector { dead, ..Collector::default() };
        for (keep, hour, read, left) in [(200, 1200, 100, 100), (200, 1203, 3, 97), (199, 1203, 97, 96)] {
            collector.look(&rule(keep * HOUR, ALL_VERSIONS), Time(hour * HOUR), true);
            assert_eq!((collector.read, collector.dead.len()), (read, left));
        }
    }
}
