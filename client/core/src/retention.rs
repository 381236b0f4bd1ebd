//! Tracks the current and former locations of directories, and how long the policies at those locations keep
//! the directories' history.
//!
//! A directory either has its own retention policy or inherits it, separately for each setting. A directory
//! that was moved or removed also inherits from its former locations: the entries that it contained there are
//! kept as if it had stayed, and the longest of several retention times applies. So `mv /data/x /tmp; rm -r
//! /tmp/x` removes nothing early.
//!
//! [`Places::missing`] returns the directories that must be fetched, and the caller repeats this until none
//! is missing. [`Places::take_over`] returns the former locations whose policies no longer retain any entry.

mod noncurrent;
mod rule;

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::pb::{DirectoryPlaces, FormerKept, FormerParent, Kept, Pin};
use eggs_proto::retention::{ALL_TIME, ALL_VERSIONS, Lifetime, Word};
use eggs_proto::{InodeId, Time};

pub use self::noncurrent::Noncurrent;
pub use self::rule::{Rule, Verdict, pin_ends};
use crate::snapshot_paths::Ways;

/// Maximum number of ancestors, over all current and former locations, that one retention decision visits. A
/// directory with more ancestors retains all its history.
const STEPS_MAX: usize = 4096;
/// Maximum number of cached directories (JA-5).
const KNOWN_MAX: usize = 1 << 16;

/// An inheritable policy setting that controls how long something is kept. The nearest directory that sets it
/// applies.
#[derive(Debug, Clone, Copy)]
enum RetentionSetting {
    Keep,
    Versions,
    Noncurrent,
    Expire,
}

impl RetentionSetting {
    fn of(self, kept: &Kept) -> Option<u64> {
        match self {
            RetentionSetting::Keep => Word::Keep.of(kept),
            RetentionSetting::Versions => Word::Versions.of(kept),
            RetentionSetting::Noncurrent => Lifetime::Noncurrent.of(kept),
            RetentionSetting::Expire => Lifetime::Expire.of(kept),
        }
    }

    /// Returns the setting's default value, which retains all history.
    fn default_value(self) -> u64 {
        match self {
            RetentionSetting::Keep | RetentionSetting::Noncurrent | RetentionSetting::Expire => ALL_TIME,
            RetentionSetting::Versions => u64::from(ALL_VERSIONS),
        }
    }
}

/// The value of a policy setting, and the time until which it applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Said {
    pub value: u64,
    /// When the directory left the location that has this policy, or `Time::MAX` if it is still there.
    pub left: Time,
    /// When the policy value stops applying, either because the directory left the policy's tree long ago or
    /// because the policy was changed.
    pub ends: Time,
}

/// Cache of the locations and policies of directories. A purged directory is cached as `None`.
#[derive(Debug, Clone, Default)]
pub struct Places {
    known: BTreeMap<InodeId, Option<DirectoryPlaces>>,
    /// The retention for the hidden directories of hard-linked files (anchors). While it is unknown, they
    /// retain all history.
    pub longest: Option<Longest>,
    /// The directories with links to the hard-linked file that is evaluated next. If they are unknown, that
    /// file's hidden directory (anchor) retains all versions, provided that versioning is used anywhere in
    /// the cluster.
    pub link_places: Option<LinkPlaces>,
}

/// The directories in which a file with hard links has or had names.
#[derive(Debug, Clone)]
pub struct LinkPlaces {
    pub anchor: InodeId,
    /// Each directory, with the time at which the file's last name there was removed, or `Time::MAX` if it
    /// still has one.
    pub directories: BTreeMap<InodeId, Time>,
}

/// The longest retention among a set of policies. The names of a file with hard links may be anywhere, so its
/// old versions follow all policies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Longest {
    keep: u64,
    versions: u64,
    pub has_versioning: bool,
}

impl Longest {
    pub fn of(places: &[DirectoryPlaces], now: Time) -> Longest {
        let most = |word: RetentionSetting| {
            places
                .iter()
                .filter_map(|place| {
                    if place.has_policy_of_0_1_0()
                        || (place.directory == InodeId::ROOT.0 && inherits(place, word, now))
                    {
                        return Some(word.default_value());
                    }
                    let retention = place.retention.as_ref()?;
                    let before = retention
                        .before
                        .iter()
                        .filter(|former| former.until > now.0)
                        .map(|former| former.kept);
                    before.chain([retention.kept]).filter_map(|kept| word.of(&kept?)).max()
                })
                .max()
                .unwrap_or(0)
        };
        let has_versioning = places.iter().any(|place| noncurrent::versioning(place).is_some());
        Longest {
            keep: most(RetentionSetting::Keep),
            versions: most(RetentionSetting::Versions),
            has_versioning,
        }
    }

    #[must_use]
    pub fn and(self, other: Longest) -> Longest {
        Longest {
            keep: self.keep.max(other.keep),
            versions: self.versions.max(other.versions),
            has_versioning: self.has_versioning || other.has_versioning,
        }
    }
}

/// An ancestor directory, and the time until which it was an ancestor.
type Ancestor = (InodeId, Time);

/// Returns until when the retention time `keep` of a former parent still applies to a directory that was
/// moved out of it at `left`.
fn kept_after(keep: u64, left: Time) -> Time {
    Time(left.0.saturating_add(keep))
}

impl Places {
    /// Caches the locations and policies that were fetched for the directories in `asked`.
    pub fn learn(&mut self, asked: &[InodeId], answer: Vec<DirectoryPlaces>) {
        if self.known.len() + asked.len() > KNOWN_MAX {
            self.known.clear();
        }
        self.known.extend(asked.iter().map(|&directory| (directory, None)));
        let asked: BTreeSet<InodeId> = asked.iter().copied().collect();
        let answer = answer.into_iter().map(|place| (InodeId(place.directory), Some(place)));
        self.known.extend(answer.filter(|(directory, _)| asked.contains(directory)));
    }

    /// Returns whether `directory` has been fetched.
    pub fn knows(&self, directory: InodeId) -> bool {
        self.known.contains_key(&directory)
    }

    /// Returns the directories that still need to be fetched: first `directory` itself, then its current and
    /// former ancestors.
    pub fn missing(&self, directory: InodeId) -> Vec<InodeId> {
        let mut missing = BTreeSet::new();
        self.climb((directory, Time::MAX), &mut |step, place| {
            if place.is_none() && !step.0.is_null() && !self.known.contains_key(&step.0) {
                missing.insert(step.0);
            }
        });
        missing.into_iter().collect()
    }

    /// Calls `look` for a directory and each of its ancestors, with the time until which it was an ancestor.
    /// Returns false if there are too many ancestors.
    fn climb(&self, from: Ancestor, look: &mut dyn FnMut(Ancestor, Option<&DirectoryPlaces>)) -> bool {
        let (mut waiting, mut seen) = (vec![from], BTreeMap::<InodeId, Time>::new());
        for _ in 0..STEPS_MAX {
            let Some((directory, until)) = waiting.pop() else { return true };
            // Two directories can have contained each other at different times, so guard against cycles.
            if seen.get(&directory).is_some_and(|&known| known >= until) {
                continue;
            }
            seen.insert(directory, until);
            let place = self.known.get(&directory).and_then(Option::as_ref);
            look((directory, until), place);
            waiting.extend(place.into_iter().flat_map(|place| above(place, until)));
        }
        waiting.is_empty()
    }

    /// Returns the values of one setting that apply to a directory, whether its own or inherited. `counts`
    /// returns until when a value applies after the directory has left the location.
    fn said(
        &self,
        directory: InodeId,
        word: RetentionSetting,
        counts: &dyn Fn(u64, Time) -> Time,
    ) -> Vec<Said> {
        let all = self.said_from((directory, Time::MAX), word, counts);
        if all.is_empty() { vec![everything(word)] } else { all }
    }

    /// Like `said`, returns the applicable values of one retention setting, but for a directory that was in
    /// `from.0` until the time `from.1`.
    fn said_from(
        &self,
        from: Ancestor,
        word: RetentionSetting,
        counts: &dyn Fn(u64, Time) -> Time,
    ) -> Vec<Said> {
        let mut all = Vec::new();
        let mut waiting = vec![(from.0, from.1, Time::MAX)];
        let mut seen = BTreeMap::<InodeId, Vec<(Time, Time)>>::new();
        for _ in 0..STEPS_MAX {
            let Some((inode, left, ends)) = waiting.pop() else { return all };
            let ways = seen.entry(inode).or_default();
            if ways.iter().any(|way| way.0 >= left && way.1 >= ends) {
                continue;
            }
            ways.push((left, ends));
            let place = match self.known.get(&inode) {
                Some(Some(place)) => place,
                // If a former parent directory was purged, its retention policy no longer applies.
                Some(None) if left != Time::MAX => continue,
                // This former parent was forgotten because the directory had too many, so retain all entries
                // from that period.
                None if inode.is_null() => {
                    all.push(Said { value: word.default_value(), left, ends });
                    continue;
                }
                // Retain all history: a directory's parent is lost, or the directory has or had too many
                // ancestors to fetch them all.
                _ => return vec![everything(word)],
            };
            let mut say = |value: u64, until: Time| {
                let after = if left == Time::MAX { Time::MAX } else { counts(value, left) };
                all.push(Said { value, left, ends: ends.min(until).min(after) });
            };
            if place.has_policy_of_0_1_0() {
                say(word.default_value(), Time::MAX);
                continue;
            }
            let retention = place.retention.clone().unwrap_or_default();
            let now = FormerKept { kept: retention.kept, until: u64::MAX };
            let is_top = inode == InodeId::ROOT || (place.owner == 0 && place.was_in.is_empty());
            for FormerKept { kept, until } in retention.before.into_iter().chain([now]) {
                match kept.and_then(|kept| word.of(&kept)) {
                    Some(value) => say(value, Time(until)),
                    None if is_top => say(word.default_value(), Time(until)),
                    None => {
                        let above = above(place, left);
                        waiting.extend(above.map(|(inode, left)| (inode, left, ends.min(Time(until)))));
                    }
                }
            }
        }
        vec![everything(word)]
    }

    /// Returns the retention rule for the deleted entries of a directory. The caller must first have fetched
    /// all directories that are [`missing`](Places::missing) for it.
    pub fn rule(&self, directory: InodeId, pins: &[Pin], grace_ns: u64) -> Rule {
        // The hidden directory of a hard-linked file (anchor) only has a policy of its own once the file's
        // last link has been removed.
        let says =
            |place: &Option<DirectoryPlaces>| place.as_ref().is_some_and(|place| place.retention.is_some());
        if directory.is_anchor() && !self.known.get(&directory).is_some_and(says) {
            let all = Longest {
                keep: RetentionSetting::Keep.default_value(),
                versions: RetentionSetting::Versions.default_value(),
                has_versioning: true,
            };
            let longest = self.longest.unwrap_or(all);
            let said = |value| vec![Said { value, left: Time::MAX, ends: Time::MAX }];
            return Rule {
                keep: said(longest.keep),
                versions: said(longest.versions),
                noncurrent: self.noncurrent_of_anchor(directory),
                pins: pins.to_vec(),
                grace_ns,
            };
        }
        // The policy of a former parent retains deleted entries for as long as if the directory had not been
        // moved.
        let keep = self.said(directory, RetentionSetting::Keep, &kept_after);
        // The policy of a former parent also retains as many versions as if the directory had not been moved.
        // The directory's own `keep` time applies to its entries from that period, too.
        let kept_until = |said: &Said, left: Time| match said.left {
            Time::MAX => said.ends.min(kept_after(said.value, left)),
            _ => said.ends,
        };
        let versions = self.said(directory, RetentionSetting::Versions, &|_, left| {
            keep.iter().map(|said| kept_until(said, left)).max().unwrap_or_default()
        });
        let mut above = BTreeMap::new();
        let is_whole = self.climb((directory, Time::MAX), &mut |(inode, until), _| {
            above.insert(inode, until);
        });
        let holds = |pin: &&Pin| {
            let was_in = |place: InodeId| above.get(&place).is_some_and(|until| pin.instant < until.0);
            // The snapshot may be of a former ancestor directory that is no longer recorded.
            !is_whole || was_in(InodeId(pin.directory)) || was_in(InodeId::NULL)
        };
        let pins = pins.iter().filter(holds).cloned().collect();
        Rule { keep, versions, noncurrent: self.noncurrent((directory, Time::MAX)), pins, grace_ns }
    }

    /// Returns the current and former values of the `expire` policy for a directory. A value inherited from a
    /// former parent stops applying when the directory is moved.
    pub fn expire_values(&self, directory: InodeId) -> Vec<Said> {
        self.said(directory, RetentionSetting::Expire, &|_, left| left)
    }

    /// Returns whether a directory or one of its ancestors records a former parent. If not,
    /// [`Places::take_over`] has nothing to do.
    pub fn has_former_parents(&self, directory: InodeId) -> bool {
        let mut found = false;
        self.climb((directory, Time::MAX), &mut |_, place| {
            found |= place.is_some_and(|place| !place.was_in.is_empty());
        });
        found
    }

    /// Removes and returns those former parents of a directory and its ancestors whose policies and snapshots
    /// no longer retain any entry. The shards should forget these parents too, because a shard records only a
    /// few per directory.
    pub fn take_over(
        &mut self,
        directory: InodeId,
        pins: &[Pin],
        ways: &Ways,
        now: Time,
        grace_ns: u64,
    ) -> Vec<(InodeId, Vec<FormerParent>)> {
        let mut above = BTreeSet::new();
        let mut over = Vec::new();
        self.climb((directory, Time::MAX), &mut |(inode, _), _| {
            above.insert(inode);
        });
        for inode in above {
            // Skip removed directories, which get their policies only from their last parent.
            let place = self.known.get(&inode).and_then(Option::as_ref).filter(|place| place.owner != 0);
            let Some(place) = place.filter(|place| !place.was_in.is_empty()) else { continue };
            // New snapshots may still be taken of instants within the grace period.
            let long_ago = place.was_in.iter().filter(|was| was.until.saturating_add(grace_ns) <= now.0);
            let is_over =
                |was: &&FormerParent| !ways.needs(inode, was) && !self.keeps_something(place, was, pins, now);
            let former: Vec<FormerParent> = long_ago.filter(is_over).copied().collect();
            if !former.is_empty() {
                over.push((inode, former));
            }
        }
        for (inode, former) in &over {
            if let Some(Some(place)) = self.known.get_mut(inode) {
                place.was_in.retain(|was| !former.contains(was));
            }
        }
        over
    }

    /// Returns whether anything in or below a directory is kept only because the directory was in the former
    /// parent `was`.
    fn keeps_something(&self, place: &DirectoryPlaces, was: &FormerParent, pins: &[Pin], now: Time) -> bool {
        let here = InodeId(place.directory);
        let there = (InodeId(was.directory), Time(was.until));
        let keep = self.said_from(there, RetentionSetting::Keep, &kept_after);
        if inherits(place, RetentionSetting::Keep, now) && keep.iter().any(|said| said.ends > now) {
            return true;
        }
        // A subdirectory may have its own `keep` time, during which it retains as many versions as the former
        // parent's policy specifies.
        let versions = |from| self.said_from(from, RetentionSetting::Versions, &|_, _| Time::MAX).into_iter();
        let there_is = versions(there).filter(|said| said.ends > now).map(|said| said.value).max();
        let here_is = versions((here, Time::MAX)).filter(|said| said.left.min(said.ends) == Time::MAX);
        if inherits(place, RetentionSetting::Versions, now) && there_is > here_is.map(|said| said.value).max()
        {
            return true;
        }
        if self.keeps_versions(here, was, now) {
            return true;
        }
        // Snapshots of the current ancestors keep the directory regardless of its former parent.
        let mut up = here;
        let mut above_now = BTreeSet::new();
        while above_now.insert(up)
            && let Some(Some(place)) = self.known.get(&up)
        {
            up = InodeId(place.owner);
        }
        if above_now.iter().any(|&top| top != here && self.spares_from_limit(was, top)) {
            return true;
        }
        let mut above_then = BTreeMap::new();
        let is_whole = self.climb(there, &mut |(inode, until), _| {
            above_then.insert(inode, until);
        });
        let is_held = |pin: &Pin| {
            let directory = InodeId(pin.directory);
            let was_in = |place: InodeId| above_then.get(&place).is_some_and(|until| pin.instant < until.0);
            !above_now.contains(&directory) && (!is_whole || was_in(directory) || was_in(InodeId::NULL))
        };
        pins.iter().any(is_held)
    }

    /// Returns whether `top` has a quota on history and the former parent `was` shows that a directory came
    /// from outside `top` (GC-17). If that parent were forgotten, a writer could expire the history of a
    /// directory that has its own `keep` by moving it under `top`.
    fn spares_from_limit(&self, was: &FormerParent, top: InodeId) -> bool {
        let place = |inode: InodeId| self.known.get(&inode).and_then(Option::as_ref);
        let former = InodeId(was.directory);
        let retention = place(top).and_then(|place| place.retention.as_ref());
        retention.is_some_and(|own| own.quotas.iter().any(|quota| quota.history_bytes.is_some()))
            && place(former).is_some()
            && self.entered_at(former, top) >= Time(was.until)
    }

    /// Returns whether `directory` is `top`, or is or was below it.
    pub fn is_below(&self, directory: InodeId, top: InodeId) -> bool {
        let mut found = false;
        self.climb((directory, Time::MAX), &mut |(inode, _), _| found |= inode == top);
        found
    }

    /// Returns the last time at which a directory was outside the tree of `top`. The result is unset if it
    /// was always inside, and `Time::MAX` if it is outside now. An unknown location counts as outside. So
    /// does `top` itself before its quota was transferred to it from another directory (a handover).
    pub fn entered_at(&self, directory: InodeId, top: InodeId) -> Time {
        if directory.is_anchor() {
            // All names of the file must be below `top`.
            let known = self
                .link_places
                .iter()
                .filter(|known| known.anchor == directory)
                .flat_map(|known| known.directories.keys());
            return known.map(|&of_link| self.entered_at(of_link, top)).max().unwrap_or(Time::MAX);
        }
        let mut waiting = vec![(directory, Time::MAX)];
        let mut seen = BTreeMap::<InodeId, Time>::new();
        let own = self.known.get(&top).and_then(|place| place.as_ref()?.retention.as_ref()?.quotas.first());
        let mut entered_at = own.map_or(Time::ZERO, |quota| Time(quota.handed_at));
        for _ in 0..STEPS_MAX {
            let Some((inode, until)) = waiting.pop() else { return entered_at };
            if inode == top || seen.get(&inode).is_some_and(|&known| known >= until) {
                continue;
            }
            seen.insert(inode, until);
            let place = self.known.get(&inode).and_then(Option::as_ref).filter(|_| inode != InodeId::ROOT);
            let parents = place.into_iter().flat_map(|place| above(place, until)).collect::<Vec<_>>();
            if parents.is_empty() {
                entered_at = entered_at.max(until);
            }
            waiting.extend(parents);
        }
        Time::MAX
    }

    /// Returns the value of a setting in the directory's own policy. Used for the snapshots that the janitor
    /// creates.
    pub fn own(place: &DirectoryPlaces, word: Word) -> u64 {
        let kept = place.retention.as_ref().and_then(|retention| retention.kept);
        kept.and_then(|kept| word.of(&kept)).unwrap_or(0)
    }
}

/// Returns the retention value that applies when the policy is unknown, which retains all history.
fn everything(word: RetentionSetting) -> Said {
    Said { value: word.default_value(), left: Time::MAX, ends: Time::MAX }
}

/// Returns whether a directory inherits a setting from its ancestors.
fn inherits(place: &DirectoryPlaces, word: RetentionSetting, now: Time) -> bool {
    let retention = place.retention.clone().unwrap_or_default();
    let before = retention.before.iter().filter(|former| former.until > now.0).map(|former| former.kept);
    let mut own = before.chain([retention.kept]);
    !place.has_policy_of_0_1_0() && own.any(|kept| kept.and_then(|kept| word.of(&kept)).is_none())
}

/// Returns the current and former parents of a directory.
fn above(place: &DirectoryPlaces, until: Time) -> impl Iterator<Item = Ancestor> {
    let now = Some((InodeId(place.owner), until)).filter(|(owner, _)| !owner.is_null());
    let before = place.was_in.iter().map(move |was| (InodeId(was.directory), until.min(Time(was.until))));
    now.into_iter().chain(before)
}

#[cfg(test)]
#[path = "retention_tests.rs"]
mod tests;
