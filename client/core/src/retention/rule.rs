//! What becomes of the dead entries of one directory, by the policies and snapshots that count there.

use eggs_proto::Time;
use eggs_proto::pb::{Entry, Pin};
use eggs_proto::retention::ALL_VERSIONS;

use super::{Noncurrent, Said};

/// The rule for the dead entries of one directory.
#[derive(Debug, Clone, PartialEq)]
pub struct Rule {
    /// Times in nanoseconds. The longest counts.
    pub keep: Vec<Said>,
    pub versions: Vec<Said>,
    /// It only ever keeps more than these two.
    pub noncurrent: Noncurrent,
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
    /// Judges a dead entry. `newer` is the number of old versions of the name that died later.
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

    /// When `keep`, `versions` and the grace release an entry.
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

    /// For comparing the policies of two looks.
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
        let ends =
            self.keep.iter().chain(&self.versions).chain(self.noncurrent.times()).map(|said| said.ends);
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
