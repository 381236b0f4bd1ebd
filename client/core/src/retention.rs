//! Where directories are and were, and how long the policies of these places keep their past.
//!
//! A directory has a policy of its own on how long its past is kept, or inherits it, each word by itself. A directory
//! that was moved or removed also inherits from its former places: what it held there is kept as if it had stayed, and
//! the longest of several times counts. So `mv /data/x /tmp; rm -r /tmp/x` removes nothing early.
//!
//! [`Places::missing`] names the directories that must be asked for. The caller asks until none is missing.
//! [`Places::take_over`] names the former places that keep nothing any more.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::pb::{DirectoryPlaces, FormerKept, FormerParent, Pin};
use eggs_proto::retention::{ALL_VERSIONS, Word};
use eggs_proto::{InodeId, Time};

use crate::snapshot_paths::Ways;

/// The most directories above one, in all places, that a decision looks at. A directory with more of them keeps
/// everything.
const STEPS_MAX: usize = 4096;
/// The most directories that are remembered (JA-5).
const KNOWN_MAX: usize = 1 << 16;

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
}

/// The most that some policies keep. The names of a file with hard links may be anywhere, so its old versions follow all policies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Longest {
    keep: u64,
    versions: u64,
}

impl Longest {
    pub fn of(places: &[DirectoryPlaces], now: Time) -> Longest {
        let most = |word: Word| {
            places
                .iter()
                .filter_map(|place| {
                    if place.keeps_all || (place.directory == InodeId::ROOT.0 && inherits(place, word, now)) {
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
        Longest { keep: most(Word::Keep), versions: most(Word::Versions) }
    }

    #[must_use]
    pub fn and(self, other: Longest) -> Longest {
        Longest { keep: self.keep.max(other.keep), versions: self.versions.max(other.versions) }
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
    fn said(&self, directory: InodeId, word: Word, counts: &dyn Fn(u64, Time) -> Time) -> Vec<Said> {
        let all = self.said_from((directory, Time::MAX), word, counts);
        if all.is_empty() { vec![everything(word)] } else { all }
    }

    /// The same for a directory that was in `from` until a time.
    fn said_from(&self, from: Ancestor, word: Word, counts: &dyn Fn(u64, Time) -> Time) -> Vec<Said> {
        let (mut all, mut waiting) = (Vec::new(), vec![(from.0, from.1, Time::MAX)]);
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
            if place.keeps_all {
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
            let all = Longest { keep: Word::Keep.unsaid(), versions: Word::Versions.unsaid() };
            let (longest, said) =
                (self.longest.unwrap_or(all), |value| vec![Said { value, left: Time::MAX, ends: Time::MAX }]);
            return Rule {
                keep: said(longest.keep),
                versions: said(longest.versions),
                pins: pins.to_vec(),
                grace_ns,
            };
        }
        // What a former place has kept it keeps for as long as if the directory had stayed …
        let keep = self.said(directory, Word::Keep, &kept_after);
        // … in as many versions. The directory's own `keep` holds for what it had there, too.
        let kept_until = |said: &Said, left: Time| match said.left {
            Time::MAX => said.ends.min(kept_after(said.value, left)),
            _ => said.ends,
        };
        let versions = self.said(directory, Word::Versions, &|_, left| {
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
        Rule { keep, versions, pins, grace_ns }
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
        let (mut above, mut over) = (BTreeSet::new(), Vec::new());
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
        let (here, there) = (InodeId(place.directory), (InodeId(was.directory), Time(was.until)));
        let keep = self.said_from(there, Word::Keep, &kept_after);
        if inherits(place, Word::Keep, now) && keep.iter().any(|said| said.ends > now) {
            return true;
        }
        // Directories below may have a `keep` of their own, and as many versions as this place says for as long.
        let versions = |from| self.said_from(from, Word::Versions, &|_, _| Time::MAX).into_iter();
        let there_is = versions(there).filter(|said| said.ends > now).map(|said| said.value).max();
        let here_is = versions((here, Time::MAX)).filter(|said| said.left.min(said.ends) == Time::MAX);
        if inherits(place, Word::Versions, now) && there_is > here_is.map(|said| said.value).max() {
            return true;
        }
        // Snapshots of directories that are above now hold it all the same.
        let (mut up, mut above_now) = (here, BTreeSet::new());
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
            let parents = Vec::from_iter(place.into_iter().flat_map(|place| above(place, until)));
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
fn everything(word: Word) -> Said {
    Said { value: word.unsaid(), left: Time::MAX, ends: Time::MAX }
}

/// Whether a directory takes a word from those above it.
fn inherits(place: &DirectoryPlaces, word: Word, now: Time) -> bool {
    let retention = place.retention.clone().unwrap_or_default();
    let before = retention.before.iter().filter(|former| former.until > now.0).map(|former| former.kept);
    let mut own = before.chain([retention.kept]);
    !place.keeps_all && own.any(|kept| kept.and_then(|kept| word.of(&kept)).is_none())
}

/// Where a directory is and was.
fn above(place: &DirectoryPlaces, until: Time) -> impl Iterator<Item = Ancestor> {
    let now = Some((InodeId(place.owner), until)).filter(|(owner, _)| !owner.is_null());
    let before = place.was_in.iter().map(move |was| (InodeId(was.directory), until.min(Time(was.until))));
    now.into_iter().chain(before)
}

/// The rule for the dead entries of one directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// Times in nanoseconds. The longest counts.
    pub keep: Vec<Said>,
    pub versions: Vec<Said>,
    /// Snapshots of the directory, or of one above it.
    pub pins: Vec<Pin>,
    /// How long everything is kept after its death.
    pub grace_ns: u64,
}

/// What becomes of a dead entry.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    Goes,
    /// Until this time. `Time::MAX` is forever, as policies are now.
    Stays(Time),
    /// Only snapshots keep it. This is the one of [`Rule::pin`].
    Pinned(Pin),
}

impl Rule {
    /// Judges an entry that was visible during `[created_at, died_at)`. `newer` is the number of old versions of the
    /// name that died later.
    pub fn judge(&self, created_at: Time, died_at: Time, newer: u32, now: Time) -> Verdict {
        let until = |said: &[Said], release: &dyn Fn(u64) -> u64| {
            let ends = of_places_since(said, created_at).map(|said| said.ends.min(Time(release(said.value))));
            ends.max().unwrap_or_default()
        };
        let by_keep = until(&self.keep, &|keep| died_at.0.saturating_add(keep));
        let by_versions =
            until(&self.versions, &|versions| if u64::from(newer) >= versions { 0 } else { u64::MAX });
        let released = by_keep.min(by_versions).max(Time(died_at.0.saturating_add(self.grace_ns)));
        if released > now {
            return Verdict::Stays(released);
        }
        self.pin(created_at, died_at).map_or(Verdict::Goes, |pin| Verdict::Pinned(pin.clone()))
    }

    /// The snapshot that keeps an entry. If there are several, the one that is locked longest, or else stays longest.
    pub fn pin(&self, created_at: Time, died_at: Time) -> Option<&Pin> {
        let seen = created_at.0..died_at.0;
        let pins = self.pins.iter().filter(|pin| seen.contains(&pin.instant));
        pins.max_by_key(|pin| (pin.locked_until, pin_ends(pin)))
    }

    /// The oldest instant that a policy keeps, be it that of a place where the directory was.
    pub fn kept_since(&self, now: Time) -> Time {
        oldest(self.keep.iter(), now)
    }

    /// Whether policies keep everything, also what is made from now on.
    pub fn keeps_all(&self, now: Time) -> bool {
        self.kept_here_since(now).is_unset() && !self.counts_versions(now)
    }

    /// As [`Rule::kept_since`], of the present place alone.
    pub fn kept_here_since(&self, now: Time) -> Time {
        oldest(of_places_since(&self.keep, Time::MAX), now)
    }

    /// Whether a policy limits the number of versions.
    pub fn counts_versions(&self, now: Time) -> bool {
        let mut counts = of_places_since(&self.versions, Time::MAX).filter(|said| said.ends > now);
        counts.all(|said| said.value < u64::from(ALL_VERSIONS))
    }

    /// When the next word stops counting, so that less may be kept. `Time::MAX` if none will.
    pub fn changes_at(&self, now: Time) -> Time {
        let ends = self.keep.iter().chain(&self.versions).map(|said| said.ends);
        ends.filter(|&ends| ends > now).min().unwrap_or(Time::MAX)
    }
}

/// The words that count for an entry that was made at an instant. A place says nothing about what was made after the
/// directory had left it. The last place says something about everything, because a removed directory gets no new
/// entries.
fn of_places_since(said: &[Said], created_at: Time) -> impl Iterator<Item = &Said> {
    let last = said.iter().map(|said| said.left).max();
    said.iter().filter(move |said| said.left > created_at || Some(said.left) == last)
}

fn oldest<'a>(said: impl Iterator<Item = &'a Said>, now: Time) -> Time {
    let counts = said.filter(|said| said.ends > now);
    counts.map(|said| Time(now.0.saturating_sub(said.value))).min().unwrap_or(now)
}

/// The end of a snapshot. `Time::MAX` if it stays until people remove it.
pub fn pin_ends(pin: &Pin) -> Time {
    if pin.until == 0 { Time::MAX } else { Time(pin.until) }
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb::{Kept, Retention};
    use eggs_proto::{InodeType, ShardId};

    use super::*;

    const HOUR: u64 = 3_600_000_000_000;

    fn inode(counter: u64) -> InodeId {
        InodeId::new(InodeType::Directory, ShardId(2), counter)
    }

    fn keep(keep_ns: u64) -> Option<Retention> {
        let kept = Some(Kept { keep_ns: Some(keep_ns), ..Kept::default() });
        Some(Retention { kept, before: Vec::new(), share: None, tiers: None, quotas: Vec::new() })
    }

    fn place(directory: InodeId, owner: InodeId, retention: Option<Retention>) -> DirectoryPlaces {
        DirectoryPlaces { directory: directory.0, owner: owner.0, retention, ..Default::default() }
    }

    fn known(places: Vec<DirectoryPlaces>) -> Places {
        let asked: Vec<InodeId> = places.iter().map(|place| InodeId(place.directory)).collect();
        let mut known = Places::default();
        known.learn(&asked, places);
        known
    }

    #[test]
    fn what_is_above_is_asked_for_step_by_step() {
        let mut places = Places::default();
        assert_eq!(places.missing(inode(1)), [inode(1)]);
        let was_in = vec![FormerParent { directory: inode(3).0, until: 9 }];
        places.learn(&[inode(1)], vec![DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) }]);
        assert_eq!(places.missing(inode(1)), [inode(2), inode(3)]);
        // One of them was purged.
        places.learn(&[inode(2), inode(3)], vec![place(inode(2), InodeId::ROOT, None)]);
        assert_eq!(places.missing(inode(1)), [InodeId::ROOT]);
    }

    #[test]
    fn of_all_places_the_longest_time_counts() {
        let was_in = vec![FormerParent { directory: inode(3).0, until: 5 * HOUR }];
        let places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, None),
            DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) },
            place(inode(2), InodeId::ROOT, keep(HOUR)),
            place(inode(3), InodeId::ROOT, keep(30 * HOUR)),
        ]);
        let mut rule = places.rule(inode(1), &[], HOUR);
        rule.keep.sort_by_key(|said| said.value);
        let there = Said { value: HOUR, left: Time::MAX, ends: Time::MAX };
        let left = Said { value: 30 * HOUR, left: Time(5 * HOUR), ends: Time(35 * HOUR) };
        assert_eq!(rule.keep, [there, left]);
        // No policy sets `versions`: all of them stay.
        assert!(rule.versions.iter().any(|said| said.value == Word::Versions.unsaid()));
    }

    #[test]
    fn a_removed_directory_keeps_what_its_own_policy_says() {
        let was_in = vec![FormerParent { directory: InodeId::ROOT.0, until: 5 * HOUR }];
        let places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, None),
            DirectoryPlaces { was_in, ..place(inode(1), InodeId::NULL, keep(30 * HOUR)) },
        ]);
        let rule = places.rule(inode(1), &[], HOUR);
        let verdict = |now| rule.judge(Time(HOUR), Time(4 * HOUR), 0, Time(now));
        assert_eq!(verdict(10 * HOUR), Verdict::Stays(Time(34 * HOUR)));
        assert_eq!(verdict(34 * HOUR), Verdict::Goes);
    }

    #[test]
    fn a_place_that_was_left_keeps_only_what_was_made_before() {
        let was_in = vec![FormerParent { directory: inode(3).0, until: 5 * HOUR }];
        let places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, None),
            DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) },
            place(inode(2), InodeId::ROOT, keep(HOUR)),
            place(inode(3), InodeId::ROOT, None),
            place(inode(4), inode(1), None),
        ]);
        let now = Time(99 * HOUR);
        for directory in [inode(1), inode(4)] {
            let rule = places.rule(directory, &[], HOUR);
            let verdict = |created_at| rule.judge(Time(created_at), Time(9 * HOUR), 0, now);
            assert_eq!(verdict(5 * HOUR - 1), Verdict::Stays(Time::MAX));
            assert_eq!(verdict(5 * HOUR), Verdict::Goes);
            assert!(!rule.keeps_all(now));
        }
    }

    #[test]
    fn former_parents_that_keep_nothing_any_more_can_be_forgotten() {
        let former = |counter, until| FormerParent { directory: inode(counter).0, until };
        let [long, short, purged] = [former(3, 5 * HOUR), former(4, 6 * HOUR), former(5, 7 * HOUR)];
        let was_in = vec![long, short, purged];
        let mut places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
            DirectoryPlaces { was_in: was_in.clone(), ..place(inode(1), InodeId::ROOT, None) },
            place(inode(2), inode(1), None),
            place(inode(3), InodeId::ROOT, keep(30 * HOUR)),
            place(inode(4), InodeId::ROOT, None),
            // Its last place says how long it is kept.
            DirectoryPlaces { was_in, ..place(inode(6), InodeId::NULL, None) },
        ]);
        places.learn(&[inode(5)], Vec::new());
        let over = |places: &Places, directory, pins: &[Pin], hours: u64| {
            places.clone().take_over(directory, pins, &Ways::new(pins), Time(hours * HOUR), HOUR)
        };
        // One that was left within the grace may get a snapshot.
        assert_eq!(over(&places, inode(2), &[], 7), [(inode(1), vec![short])]);
        let pin = |directory: InodeId, instant| Pin { directory: directory.0, instant, ..Pin::default() };
        let held = pin(inode(4), 6 * HOUR - 1);
        assert_eq!(over(&places, inode(2), &[held], 9), [(inode(1), vec![purged])]);
        let others = [pin(InodeId::ROOT, 1), pin(inode(4), 6 * HOUR)];
        assert_eq!(over(&places, inode(2), &others, 9), [(inode(1), vec![short, purged])]);
        assert_eq!(over(&places, inode(1), &[], 35), [(inode(1), vec![long, short, purged])]);
        assert!(over(&places, inode(6), &[], 99).is_empty());
        // The way to a snapshot of the directory itself leads through the parents that it has left since.
        assert_eq!(over(&places, inode(1), &[pin(inode(1), 6 * HOUR)], 35), [(inode(1), vec![long, short])]);
        assert!(places.has_former_parents(inode(2)) && !places.has_former_parents(inode(3)));
        // They are named once.
        assert_eq!(places.take_over(inode(2), &[], &Ways::default(), Time(9 * HOUR), HOUR).len(), 1);
        assert!(places.take_over(inode(2), &[], &Ways::default(), Time(9 * HOUR), HOUR).is_empty());
        assert_eq!(places.rule(inode(2), &[], HOUR).keep.len(), 2);
    }

    /// Directories below may say themselves for how long.
    #[test]
    fn a_former_parent_with_more_versions_is_not_forgotten() {
        let versions = |versions| {
            let kept = Some(Kept { versions: Some(versions), ..Kept::default() });
            Some(Retention { kept, before: Vec::new(), share: None, tiers: None, quotas: Vec::new() })
        };
        let is_over = |there, here, own| {
            let was_in = vec![FormerParent { directory: inode(3).0, until: 5 * HOUR }];
            let mut places = known(vec![
                place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
                DirectoryPlaces { was_in, ..place(inode(1), inode(2), own) },
                place(inode(2), InodeId::ROOT, versions(here)),
                place(inode(3), InodeId::ROOT, versions(there)),
            ]);
            !places.take_over(inode(1), &[], &Ways::default(), Time(9 * HOUR), HOUR).is_empty()
        };
        assert!(!is_over(9, 5, None));
        assert!(is_over(5, 9, None));
        assert!(is_over(9, 5, versions(1)));
    }

    #[test]
    fn a_directory_whose_former_places_are_forgotten_keeps_what_it_had_there() {
        let was_in = vec![FormerParent { directory: 0, until: 5 * HOUR }];
        let places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
            DirectoryPlaces { was_in, ..place(inode(1), InodeId::ROOT, None) },
        ]);
        assert!(places.missing(inode(1)).is_empty());
        let pin = |instant| Pin { directory: inode(9).0, instant, ..Pin::default() };
        let rule = places.rule(inode(1), &[pin(4 * HOUR), pin(6 * HOUR)], 0);
        assert_eq!(rule.pins, [pin(4 * HOUR)]);
        let verdict = |created_at| rule.judge(Time(created_at), Time(9 * HOUR), 0, Time(99 * HOUR));
        assert_eq!(verdict(4 * HOUR + 1), Verdict::Stays(Time::MAX));
        assert_eq!(verdict(5 * HOUR), Verdict::Goes);
    }

    #[test]
    fn what_was_said_before_counts_until_it_ends_and_old_policies_keep_everything() {
        let former = |kept, until| FormerKept { kept, until };
        let before = vec![former(keep(9 * HOUR).unwrap().kept, 7), former(None, 5)];
        let own = Some(Retention { before, ..keep(HOUR).unwrap() });
        let places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, keep(2 * HOUR)),
            place(inode(1), InodeId::ROOT, own),
            DirectoryPlaces { keeps_all: true, ..place(inode(2), InodeId::ROOT, None) },
            place(inode(3), inode(2), None),
        ]);
        let said = |value, ends| Said { value, left: Time::MAX, ends };
        let keep = |directory| places.rule(directory, &[], 0).keep;
        let now = [said(9 * HOUR, Time(7)), said(HOUR, Time::MAX), said(2 * HOUR, Time(5))];
        assert_eq!(keep(inode(1)), now);
        assert_eq!(keep(inode(3)), [said(u64::MAX, Time::MAX)]);
    }

    #[test]
    fn directories_that_were_in_each_other_come_to_an_end() {
        let was_in = |directory: u64, until| vec![FormerParent { directory: inode(directory).0, until }];
        let places = known(vec![
            DirectoryPlaces { was_in: was_in(2, 5), ..place(inode(1), InodeId::ROOT, None) },
            DirectoryPlaces { was_in: was_in(1, 9), ..place(inode(2), inode(1), None) },
            place(InodeId::ROOT, InodeId::ROOT, keep(HOUR)),
        ]);
        assert!(places.missing(inode(1)).is_empty());
        let there = Said { value: HOUR, left: Time::MAX, ends: Time::MAX };
        assert!(places.rule(inode(2), &[], 0).keep.contains(&there));
    }

    #[test]
    fn snapshots_hold_what_was_below_them_at_their_instant() {
        let was_in = vec![FormerParent { directory: inode(3).0, until: 50 }];
        let places = known(vec![
            place(InodeId::ROOT, InodeId::ROOT, None),
            DirectoryPlaces { was_in, ..place(inode(1), inode(2), None) },
            place(inode(2), InodeId::ROOT, None),
            place(inode(3), InodeId::ROOT, None),
        ]);
        let pin = |name: &str, directory: InodeId, instant| Pin {
            name: name.into(),
            directory: directory.0,
            instant,
            ..Pin::default()
        };
        let pins = [
            pin("here", inode(2), 70),
            pin("there", inode(3), 49),
            pin("too late", inode(3), 50),
            pin("all", InodeId::ROOT, 99),
            pin("another", inode(4), 1),
        ];
        let names: Vec<String> =
            places.rule(inode(1), &pins, 0).pins.into_iter().map(|pin| pin.name).collect();
        assert_eq!(names, ["here", "there", "all"]);
    }
}
