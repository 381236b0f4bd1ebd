//! Where directories are and were, and how long the policies of these places keep their past.
//!
//! A directory has a policy of its own on how long its past is kept, or inherits it, each word by itself. A directory
//! that was moved or removed also inherits from its former places: what it held there is kept as if it had stayed, and
//! the longest of several times counts. So `mv /data/x /tmp; rm -r /tmp/x` removes nothing early.
//!
//! [`Places::missing`] names the directories that must be asked for. The caller asks until none is missing.
//! [`Places::take_over`] names the former places that keep nothing any more.

mod noncurrent;
mod rule;

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::pb::{DirectoryPlaces, FormerKept, FormerParent, Kept, Pin};
use eggs_proto::retention::{ALL_TIME, ALL_VERSIONS, Lifetime, Word};
use eggs_proto::{InodeId, Time};

pub use self::noncurrent::Noncurrent;
pub use self::rule::{Rule, Verdict, pin_ends};
use crate::snapshot_paths::Ways;

/// The most directories above one, in all places, that a decision looks at. A directory with more of them keeps
/// everything.
const STEPS_MAX: usize = 4096;
/// The most directories that are remembered (JA-5).
const KNOWN_MAX: usize = 1 << 16;

/// A word that says how long something stays. The nearest directory that has it counts.
#[derive(Debug, Clone, Copy)]
enum Inherited {
    Keep,
    Versions,
    Noncurrent,
    Expire,
}

impl Inherited {
    fn of(self, kept: &Kept) -> Option<u64> {
        match self {
            Inherited::Keep => Word::Keep.of(kept),
            Inherited::Versions => Word::Versions.of(kept),
            Inherited::Noncurrent => Lifetime::Noncurrent.of(kept),
            Inherited::Expire => Lifetime::Expire.of(kept),
        }
    }

    /// Its default, which keeps everything.
    fn unsaid(self) -> u64 {
        match self {
            Inherited::Keep | Inherited::Noncurrent | Inherited::Expire => ALL_TIME,
            Inherited::Versions => u64::from(ALL_VERSIONS),
        }
    }
}

/// A word of a policy, and until when it counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Said {
    pub value: u64,
    /// When the directory left the place with this policy. `Time::MAX` if it is still there.
    pub left: Time,
    /// When the word stops counting, because the directory left long ago, or because people have changed the policy.
    pub ends: Time,
}

/// The known directories. `None` for one that was purged.
#[derive(Debug, Clone, Default)]
pub struct Places {
    known: BTreeMap<InodeId, Option<DirectoryPlaces>>,
    /// What anchors go by. While it is unknown, they keep everything.
    pub longest: Option<Longest>,
    /// Of the anchor that is judged next. Without them it keeps all versions, if the cluster has versioning anywhere.
    pub link_places: Option<LinkPlaces>,
}

/// Where a file with hard links has or had names.
#[derive(Debug, Clone)]
pub struct LinkPlaces {
    pub anchor: InodeId,
    /// Each with the death of the last name there, or `Time::MAX`.
    pub directories: BTreeMap<InodeId, Time>,
}

/// The most that some policies keep. The names of a file with hard links may be anywhere, so its old versions follow all policies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Longest {
    keep: u64,
    versions: u64,
    pub has_versioning: bool,
}

impl Longest {
    pub fn of(places: &[DirectoryPlaces], now: Time) -> Longest {
        let most = |word: Inherited| {
            places
                .iter()
                .filter_map(|place| {
                    if place.has_policy_of_0_1_0()
                        || (place.directory == InodeId::ROOT.0 && inherits(place, word, now))
                    {
                        return Some(word.unsaid());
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
        Longest { keep: most(Inherited::Keep), versions: most(Inherited::Versions), has_versioning }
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

/// A directory on the way up, and until when the way counts.
type Ancestor = (InodeId, Time);

/// Until when a directory that left a place at a time goes on to have what that place keeps.
fn kept_after(keep: u64, left: Time) -> Time {
    Time(left.0.saturating_add(keep))
}

impl Places {
    /// Takes in the answer for directories that were asked for.
    pub fn learn(&mut self, asked: &[InodeId], answer: Vec<DirectoryPlaces>) {
        if self.known.len() + asked.len() > KNOWN_MAX {
            self.known.clear();
        }
        self.known.extend(asked.iter().map(|&directory| (directory, None)));
        let asked: BTreeSet<InodeId> = asked.iter().copied().collect();
        let answer = answer.into_iter().map(|place| (InodeId(place.directory), Some(place)));
        self.known.extend(answer.filter(|(directory, _)| asked.contains(directory)));
    }

    /// Whether a directory was asked for.
    pub fn knows(&self, directory: InodeId) -> bool {
        self.known.contains_key(&directory)
    }

    /// The directories that are not known yet: first this one, then those above it in all places.
    pub fn missing(&self, directory: InodeId) -> Vec<InodeId> {
        let mut missing = BTreeSet::new();
        self.climb((directory, Time::MAX), &mut |step, place| {
            if place.is_none() && !step.0.is_null() && !self.known.contains_key(&step.0) {
                missing.insert(step.0);
            }
        });
        missing.into_iter().collect()
    }

    /// Calls `look` for a directory and each one above it, with the time until which it was above. Returns false if
    /// there are too many.
    fn climb(&self, from: Ancestor, look: &mut dyn FnMut(Ancestor, Option<&DirectoryPlaces>)) -> bool {
        let (mut waiting, mut seen) = (vec![from], BTreeMap::<InodeId, Time>::new());
        for _ in 0..STEPS_MAX {
            let Some((directory, until)) = waiting.pop() else { return true };
            // Directories can have been in each other, at different times.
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

    /// The values of one word that count for a directory, its own or inherited. `counts` says until when a value counts
    /// after the directory has left the place.
    fn said(&self, directory: InodeId, word: Inherited, counts: &dyn Fn(u64, Time) -> Time) -> Vec<Said> {
        let all = self.said_from((directory, Time::MAX), word, counts);
        if all.is_empty() { vec![everything(word)] } else { all }
    }

    /// The same for a directory that was in `from` until a time.
    fn said_from(&self, from: Ancestor, word: Inherited, counts: &dyn Fn(u64, Time) -> Time) -> Vec<Said> {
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
                // Of a former place that was purged nothing is kept.
                Some(None) if left != Time::MAX => continue,
                // There were too many former places to remember this one, so what was there stays.
                None if inode.is_null() => {
                    all.push(Said { value: word.unsaid(), left, ends });
                    continue;
                }
                // A directory is in one that is lost, or it has or had too many above it to ask for all of them.
                _ => return vec![everything(word)],
            };
            let mut say = |value: u64, until: Time| {
                let after = if left == Time::MAX { Time::MAX } else { counts(value, left) };
                all.push(Said { value, left, ends: ends.min(until).min(after) });
            };
            if place.has_policy_of_0_1_0() {
                say(word.unsaid(), Time::MAX);
                continue;
            }
            let retention = place.retention.clone().unwrap_or_default();
            let now = FormerKept { kept: retention.kept, until: u64::MAX };
            let is_top = inode == InodeId::ROOT || (place.owner == 0 && place.was_in.is_empty());
            for FormerKept { kept, until } in retention.before.into_iter().chain([now]) {
                match kept.and_then(|kept| word.of(&kept)) {
                    Some(value) => say(value, Time(until)),
                    None if is_top => say(word.unsaid(), Time(until)),
                    None => {
                        let above = above(place, left);
                        waiting.extend(above.map(|(inode, left)| (inode, left, ends.min(Time(until)))));
                    }
                }
            }
        }
        vec![everything(word)]
    }

    /// The rule for the dead entries of a directory. Nothing may be [`missing`](Places::missing) for it.
    pub fn rule(&self, directory: InodeId, pins: &[Pin], grace_ns: u64) -> Rule {
        // An anchor says something itself only when its last link is gone.
        let says =
            |place: &Option<DirectoryPlaces>| place.as_ref().is_some_and(|place| place.retention.is_some());
        if directory.is_anchor() && !self.known.get(&directory).is_some_and(says) {
            let all = Longest {
                keep: Inherited::Keep.unsaid(),
                versions: Inherited::Versions.unsaid(),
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
        // What a former place has kept it keeps for as long as if the directory had stayed …
        let keep = self.said(directory, Inherited::Keep, &kept_after);
        // … in as many versions. The directory's own `keep` holds for what it had there, too.
        let kept_until = |said: &Said, left: Time| match said.left {
            Time::MAX => said.ends.min(kept_after(said.value, left)),
            _ => said.ends,
        };
        let versions = self.said(directory, Inherited::Versions, &|_, left| {
            keep.iter().map(|said| kept_until(said, left)).max().unwrap_or_default()
        });
        let mut above = BTreeMap::new();
        let is_whole = self.climb((directory, Time::MAX), &mut |(inode, until), _| {
            above.insert(inode, until);
        });
        let holds = |pin: &&Pin| {
            let was_in = |place: InodeId| above.get(&place).is_some_and(|until| pin.instant < until.0);
            // The directory of the snapshot may be one of the forgotten places.
            !is_whole || was_in(InodeId(pin.directory)) || was_in(InodeId::NULL)
        };
        let pins = pins.iter().filter(holds).cloned().collect();
        Rule { keep, versions, noncurrent: self.noncurrent((directory, Time::MAX)), pins, grace_ns }
    }

    /// The present and former values of `expire`. Those of a former place have ended with the move.
    pub fn expire_values(&self, directory: InodeId) -> Vec<Said> {
        self.said(directory, Inherited::Expire, &|_, left| left)
    }

    /// Whether a directory or one above it remembers a former parent. If not, [`Places::take_over`] has nothing to do.
    pub fn has_former_parents(&self, directory: InodeId) -> bool {
        let mut found = false;
        self.climb((directory, Time::MAX), &mut |_, place| {
            found |= place.is_some_and(|place| !place.was_in.is_empty());
        });
        found
    }

    /// Takes out the former parents that keep nothing any more, of a directory and of those above it, and returns them.
    /// The shards should forget them, too: they remember only a few.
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
            // A removed directory has no other policies than those of its last place.
            let place = self.known.get(&inode).and_then(Option::as_ref).filter(|place| place.owner != 0);
            let Some(place) = place.filter(|place| !place.was_in.is_empty()) else { continue };
            // New snapshots may be of instants within the grace.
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

    /// Whether something in a directory or below it is kept only because the directory was in a former parent.
    fn keeps_something(&self, place: &DirectoryPlaces, was: &FormerParent, pins: &[Pin], now: Time) -> bool {
        let here = InodeId(place.directory);
        let there = (InodeId(was.directory), Time(was.until));
        let keep = self.said_from(there, Inherited::Keep, &kept_after);
        if inherits(place, Inherited::Keep, now) && keep.iter().any(|said| said.ends > now) {
            return true;
        }
        // Directories below may have a `keep` of their own, and as many versions as this place says for as long.
        let versions = |from| self.said_from(from, Inherited::Versions, &|_, _| Time::MAX).into_iter();
        let there_is = versions(there).filter(|said| said.ends > now).map(|said| said.value).max();
        let here_is = versions((here, Time::MAX)).filter(|said| said.left.min(said.ends) == Time::MAX);
        if inherits(place, Inherited::Versions, now) && there_is > here_is.map(|said| said.value).max() {
            return true;
        }
        if self.keeps_versions(here, was, now) {
            return true;
        }
        // Snapshots of directories that are above now hold it all the same.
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

    /// Whether `top` limits history, and a former parent shows that a directory came from outside it (GC-17). If that were forgotten, a
    /// writer could end the history of a directory that has its own `keep`, by moving it there.
    fn spares_from_limit(&self, was: &FormerParent, top: InodeId) -> bool {
        let place = |inode: InodeId| self.known.get(&inode).and_then(Option::as_ref);
        let former = InodeId(was.directory);
        let retention = place(top).and_then(|place| place.retention.as_ref());
        retention.is_some_and(|own| own.quotas.iter().any(|quota| quota.history_bytes.is_some()))
            && place(former).is_some()
            && self.entered_at(former, top) >= Time(was.until)
    }

    /// Whether a directory is or was below another one, or is that one.
    pub fn is_below(&self, directory: InodeId, top: InodeId) -> bool {
        let mut found = false;
        self.climb((directory, Time::MAX), &mut |(inode, _), _| found |= inode == top);
        found
    }

    /// The last time at which a directory was not at or below `top`. Unset if it always was, and `Time::MAX` if it is not now. A place that
    /// is unknown counts as outside, and so does `top` before a handover has brought its quota.
    pub fn entered_at(&self, directory: InodeId, top: InodeId) -> Time {
        if directory.is_anchor() {
            // All its names must be there.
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

    /// The value of a word in the directory's own policy, for snapshots that the janitor makes.
    pub fn own(place: &DirectoryPlaces, word: Word) -> u64 {
        let kept = place.retention.as_ref().and_then(|retention| retention.kept);
        kept.and_then(|kept| word.of(&kept)).unwrap_or(0)
    }
}

/// What counts where nothing is known.
fn everything(word: Inherited) -> Said {
    Said { value: word.unsaid(), left: Time::MAX, ends: Time::MAX }
}

/// Whether a directory takes a word from those above it.
fn inherits(place: &DirectoryPlaces, word: Inherited, now: Time) -> bool {
    let retention = place.retention.clone().unwrap_or_default();
    let before = retention.before.iter().filter(|former| former.until > now.0).map(|former| former.kept);
    let mut own = before.chain([retention.kept]);
    !place.has_policy_of_0_1_0() && own.any(|kept| kept.and_then(|kept| word.of(&kept)).is_none())
}

/// Where a directory is and was.
fn above(place: &DirectoryPlaces, until: Time) -> impl Iterator<Item = Ancestor> {
    let now = Some((InodeId(place.owner), until)).filter(|(owner, _)| !owner.is_null());
    let before = place.was_in.iter().map(move |was| (InodeId(was.directory), until.min(Time(was.until))));
    now.into_iter().chain(before)
}

#[cfg(test)]
#[path = "retention_tests.rs"]
mod tests;
