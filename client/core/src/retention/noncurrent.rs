//! Computes how long the policies `versioning` and `noncurrent` keep the versions in a directory (ADR 0080).
//!
//! Every `versioning` on a path to the root applies, in current and former locations, together with the
//! nearest `noncurrent` on that path. The collector therefore keeps at least the versions that the gateway
//! shows, and a move never expires a version early.

use std::collections::BTreeSet;

use eggs_proto::pb::{DirectoryPlaces, Entry, FormerKept, FormerParent, Versioning};
use eggs_proto::retention::ALL_TIME;
use eggs_proto::{InodeId, Time};

use super::{Ancestor, LinkPlaces, Places, RetentionSetting, STEPS_MAX, Said, above, kept_after};

/// A `versioning` policy, and a value of `noncurrent` that applies with it.
#[derive(Debug, Clone, PartialEq)]
struct VersionRetention {
    versioning: Versioning,
    time: Said,
}

/// The policies that retain the deleted entries of one directory as S3 versions. The default retains none.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Noncurrent(Vec<VersionRetention>);

impl Noncurrent {
    /// Creates the policies for a directory that has never been moved.
    pub fn new(versioning: &Versioning, noncurrent_ns: u64) -> Noncurrent {
        let mut noncurrent = Noncurrent::default();
        noncurrent.add(versioning, Said { value: noncurrent_ns, left: Time::MAX, ends: Time::MAX });
        noncurrent
    }

    fn of_everything() -> Noncurrent {
        Noncurrent::new(&Versioning { changes: vec![0], ends_at: 0 }, ALL_TIME)
    }

    fn add(&mut self, versioning: &Versioning, time: Said) {
        let time = Said { ends: time.ends.min(versioning.ends()), ..time };
        let was_set_there = versioning.changes.first().is_some_and(|&first| first < time.left.0);
        let keeper = VersionRetention { versioning: versioning.clone(), time };
        if was_set_there && time.value > 0 && !self.0.contains(&keeper) {
            self.0.push(keeper);
        }
    }

    /// Returns the retention times for old versions (the values of the `noncurrent` policy).
    pub fn times(&self) -> impl Iterator<Item = &Said> {
        self.0.iter().map(|keeper| &keeper.time)
    }

    /// Returns until when a deleted entry is kept as an S3 version. The time is unset if the entry is not a
    /// version.
    pub fn keeps_until(&self, entry: &Entry) -> Time {
        let keeps = |keeper: &&VersionRetention| {
            entry.life().since < keeper.time.left.0
                && !entry.is_dropped_until(keeper.time.left)
                && keeper.versioning.has_kept(entry)
        };
        let until = |keeper: &VersionRetention| {
            keeper.time.ends.min(kept_after(keeper.time.value, Time(entry.died_at)))
        };
        self.0.iter().filter(keeps).map(until).max().unwrap_or_default()
    }

    /// Returns a copy that keeps versions for at most `longest_ns`, except for versions that were created
    /// before `entered_at`.
    pub(crate) fn shortened(&self, longest_ns: u64, entered_at: Time) -> Noncurrent {
        let mut shortened = Noncurrent::default();
        for VersionRetention { versioning, time } in &self.0 {
            shortened.add(versioning, Said { value: time.value.min(longest_ns), ..*time });
            shortened.add(versioning, Said { left: time.left.min(entered_at), ..*time });
        }
        shortened
    }
}

/// One directory on a path towards the root.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AncestorStep {
    directory: InodeId,
    /// When the directory left this location (`left`), and when the location's policy stops applying
    /// (`ends`), as in [`Said`].
    left: Time,
    ends: Time,
    /// The nearest value of `noncurrent` that has been found so far.
    value: Option<u64>,
}

impl AncestorStep {
    /// Returns a copy of this step for each current and former value of `noncurrent` in `place`, unless the
    /// step already has a value.
    fn with_values_of(self, place: &DirectoryPlaces) -> Vec<AncestorStep> {
        let Some(retention) = place.retention.as_ref().filter(|_| self.value.is_none()) else {
            return vec![self];
        };
        let present = FormerKept { kept: retention.kept, until: u64::MAX };
        let step = |said: &FormerKept| AncestorStep {
            ends: self.ends.min(Time(said.until)),
            value: said.kept.and_then(|kept| RetentionSetting::Noncurrent.of(&kept)),
            ..self
        };
        retention.before.iter().chain([&present]).map(step).collect()
    }
}

impl Places {
    /// Returns the policies that keep versions in a directory that was in `from.0` until the time `from.1`.
    pub(super) fn noncurrent(&self, from: Ancestor) -> Noncurrent {
        let mut found = Noncurrent::default();
        let mut has_versioning = false;
        let is_whole =
            self.climb(from, &mut |_, place| has_versioning |= place.and_then(versioning).is_some());
        if is_whole && !has_versioning {
            return found;
        }
        let mut waiting =
            vec![AncestorStep { directory: from.0, left: from.1, ends: Time::MAX, value: None }];
        let mut seen = BTreeSet::new();
        while let Some(step) = waiting.pop() {
            if !is_whole || seen.len() >= STEPS_MAX {
                return Noncurrent::of_everything();
            }
            let Some(Some(place)) = self.known.get(&step.directory) else { continue };
            if !seen.insert(step) {
                continue;
            }
            for step in step.with_values_of(place) {
                if let Some(versioning) = versioning(place) {
                    self.times_at(step).into_iter().for_each(|time| found.add(versioning, time));
                }
                waiting.extend(above(place, step.left).map(|(directory, left)| AncestorStep {
                    directory,
                    left,
                    ..step
                }));
            }
        }
        found
    }

    /// Returns the policies that keep the old versions of a file with hard links. The policies of every
    /// directory in which the file has or had a name apply.
    pub(super) fn noncurrent_of_anchor(&self, anchor: InodeId) -> Noncurrent {
        let Some(LinkPlaces { directories, .. }) =
            self.link_places.as_ref().filter(|known| known.anchor == anchor)
        else {
            let may_have_versions = self.longest.is_none_or(|longest| longest.has_versioning);
            return if may_have_versions { Noncurrent::of_everything() } else { Noncurrent::default() };
        };
        let mut all = Noncurrent::default();
        for keeper in
            directories.iter().flat_map(|(&directory, &until)| self.noncurrent((directory, until)).0)
        {
            all.add(&keeper.versioning, keeper.time);
        }
        all
    }

    /// Returns the retention times for old versions (`noncurrent`) once a walk towards the root has reached a
    /// directory with a `versioning` policy.
    fn times_at(&self, AncestorStep { directory, left, ends, value }: AncestorStep) -> Vec<Said> {
        let times = match value {
            Some(value) => vec![Said { value, left, ends: kept_after(value, left) }],
            None => self.said_from((directory, left), RetentionSetting::Noncurrent, &kept_after),
        };
        times.into_iter().map(|time| Said { ends: time.ends.min(ends), ..time }).collect()
    }

    /// Returns whether a former parent of a directory keeps versions that its current location would not
    /// keep.
    pub(super) fn keeps_versions(&self, directory: InodeId, was: &FormerParent, now: Time) -> bool {
        let here = self.noncurrent((directory, Time::MAX)).0;
        // Subdirectories may have a different `noncurrent` than this directory, so the former location is
        // also checked on its own.
        let there = self.noncurrent((InodeId(was.directory), Time(was.until))).0;
        let is_kept_here = |former: &VersionRetention| {
            here.iter().any(|VersionRetention { versioning, time }| {
                let is_as_long = time.value >= former.time.value && time.ends >= former.time.ends;
                time.left == Time::MAX && is_as_long && *versioning == former.versioning
            })
        };
        let mut former = here.iter().filter(|keeper| keeper.time.left.0 == was.until).chain(&there);
        former.any(|former| former.time.ends > now && !is_kept_here(former))
    }
}

pub(super) fn versioning(place: &DirectoryPlaces) -> Option<&Versioning> {
    place.retention.as_ref()?.versioning.as_ref()
}

#[cfg(test)]
#[path = "noncurrent_tests.rs"]
mod tests;
