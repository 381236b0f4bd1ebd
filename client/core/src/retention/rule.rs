//! Decides whether the deleted entries of one directory are kept or removed, based on the policies and
//! snapshots that apply to it.

use eggs_proto::Time;
use eggs_proto::pb::{Entry, Pin};
use eggs_proto::retention::ALL_VERSIONS;

use super::{Noncurrent, Said};

/// The retention rule for the deleted entries of one directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// The applicable retention times, in nanoseconds. The longest wins.
    pub keep: Vec<Said>,
    pub versions: Vec<Said>,
    /// Retention of S3 versions. This can only retain more entries than `keep` and `versions` do, never
    /// fewer.
    pub noncurrent: Noncurrent,
    /// Snapshots of the directory or of one of its ancestors.
    pub pins: Vec<Pin>,
    /// Grace period for which every entry is kept after it is deleted or replaced.
    pub grace_ns: u64,
}

/// Whether a deleted entry is kept or removed.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    Goes,
    /// The entry is kept until the given time. `Time::MAX` means forever under the current policies.
    Stays(Time),
    /// Only snapshots keep the entry. Contains the snapshot that [`Rule::pin`] returns.
    Pinned(Pin),
}

impl Rule {
    /// Decides whether a deleted entry is kept. `newer` is the number of old versions of the same name that
    /// were deleted or replaced later.
    pub fn judge(&self, entry: &Entry, newer: u32, now: Time) -> Verdict {
        let state = entry.state();
        let locked_until = if state.has_legal_hold { Time::MAX } else { Time(state.locked_until) };
        let released =
            self.history_ends(entry, newer).max(self.noncurrent.keeps_until(entry)).max(locked_until);
        if released > now {
            return Verdict::Stays(released);
        }
        let pin = self.pin(Time(entry.created_at), Time(entry.died_at));
        pin.map_or(Verdict::Goes, |pin| Verdict::Pinned(pin.clone()))
    }

    /// Returns when `keep`, `versions` and the grace period stop keeping an entry.
    pub fn history_ends(&self, entry: &Entry, newer: u32) -> Time {
        let created_at = Time(entry.created_at);
        let until = |said: &[Said], release: &dyn Fn(u64) -> u64| {
            let ends = of_places_since(said, created_at).map(|said| said.ends.min(Time(release(said.value))));
            ends.max().unwrap_or_default()
        };
        let by_keep = until(&self.keep, &|keep| entry.died_at.saturating_add(keep));
        let by_versions =
            until(&self.versions, &|versions| if u64::from(newer) >= versions { 0 } else { u64::MAX });
        by_keep.min(by_versions).max(Time(entry.died_at.saturating_add(self.grace_ns)))
    }

    /// Returns a copy without snapshots, for comparing the policies that two scans found.
    #[must_use]
    pub fn without_pins(&self) -> Rule {
        Rule {
            keep: self.keep.clone(),
            versions: self.versions.clone(),
            noncurrent: self.noncurrent.clone(),
            pins: Vec::new(),
            grace_ns: self.grace_ns,
        }
    }

    /// Returns the snapshot that keeps an entry. If there are several, returns the one that is locked
    /// longest, and then the one that expires last.
    pub fn pin(&self, created_at: Time, died_at: Time) -> Option<&Pin> {
        let seen = created_at.0..died_at.0;
        let pins = self.pins.iter().filter(|pin| seen.contains(&pin.instant));
        pins.max_by_key(|pin| (pin.locked_until, pin_ends(pin)))
    }

    /// Returns the oldest instant whose history any policy retains, including the policies of the directory's
    /// former locations.
    pub fn kept_since(&self, now: Time) -> Time {
        oldest(self.keep.iter(), now)
    }

    /// Returns whether the policies keep everything, including entries that are created from now on.
    pub fn keeps_all(&self, now: Time) -> bool {
        self.kept_here_since(now).is_unset() && !self.counts_versions(now)
    }

    /// Like [`Rule::kept_since`], but only for the current location.
    pub fn kept_here_since(&self, now: Time) -> Time {
        oldest(of_places_since(&self.keep, Time::MAX), now)
    }

    /// Returns whether a policy limits the number of versions.
    pub fn counts_versions(&self, now: Time) -> bool {
        let mut counts = of_places_since(&self.versions, Time::MAX).filter(|said| said.ends > now);
        counts.all(|said| said.value < u64::from(ALL_VERSIONS))
    }

    /// Returns the next time at which a policy value stops applying, so that less history may be retained, or
    /// `Time::MAX` if no value will stop applying.
    pub fn changes_at(&self, now: Time) -> Time {
        let ends =
            self.keep.iter().chain(&self.versions).chain(self.noncurrent.times()).map(|said| said.ends);
        ends.filter(|&ends| ends > now).min().unwrap_or(Time::MAX)
    }
}

/// Returns the retention values that apply to an entry created at `created_at`. A former parent's policy does
/// not apply to entries created after the directory left that parent. The last parent's policy applies to all
/// entries, because a removed directory gets no new ones.
fn of_places_since(said: &[Said], created_at: Time) -> impl Iterator<Item = &Said> {
    let last = said.iter().map(|said| said.left).max();
    said.iter().filter(move |said| said.left > created_at || Some(said.left) == last)
}

fn oldest<'a>(said: impl Iterator<Item = &'a Said>, now: Time) -> Time {
    let counts = said.filter(|said| said.ends > now);
    counts.map(|said| Time(now.0.saturating_sub(said.value))).min().unwrap_or(now)
}

/// Returns when a snapshot expires, or `Time::MAX` if it is kept until it is removed manually.
pub fn pin_ends(pin: &Pin) -> Time {
    if pin.until == 0 { Time::MAX } else { Time(pin.until) }
}
