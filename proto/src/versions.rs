//! Decides which directory entries are S3 object versions (ADR 0080).
//!
//! A version is not a copy. It is a directory entry that the `versioning` policy retains beyond `keep`. The
//! collector, the gateway and `eggsctl` all use this module.

use crate::limits::POLICY_DELAY;
use crate::pb::{
    DropVersion, Entry, Interval, KeyState, Policies, VersionEntry, VersionState, Versioning,
    VersioningChange,
};
use crate::retention::{ALL_TIME, Lifetime};
use crate::{Date, InodeId, Time};

/// Error message for a refused attempt to suspend or unset versioning.
pub const LOCK_NEEDS_VERSIONING: &str = "versioning must stay on under the policy object-lock";

/// Maximum number of times versioning can be turned on or suspended in one directory. Every path walk below
/// the directory carries these instants. The limit is odd so that versioning can always be turned on.
const CHANGES_MAX: usize = 255;

impl Versioning {
    /// Returns the versioning policy from a directory's own or effective policies. Returns `None` if it was
    /// never set, or has been unset.
    pub fn of(policies: &Policies) -> Option<&Versioning> {
        policies.retention.as_ref()?.versioning.as_ref().filter(|versioning| versioning.ends_at == 0)
    }

    /// Returns the state as the user types it.
    pub fn text(&self) -> &'static str {
        if self.is_on() { "on" } else { "suspended" }
    }

    /// Returns the time until which the policy retains its versions.
    pub fn ends(&self) -> Time {
        if self.ends_at == 0 { Time::MAX } else { Time(self.ends_at) }
    }

    /// Returns the effective policy of a directory, given its own policy `near` and its parent's policy
    /// `far`. The directory's own policy applies only from its first change on, so earlier versions are
    /// retained and keep their ids.
    pub(crate) fn inherit(near: Option<Versioning>, far: Option<&Versioning>) -> Option<Versioning> {
        let near = near.filter(|near| near.ends_at == 0);
        let Some(far) = far.filter(|far| far.ends_at == 0) else { return near };
        let own = near.unwrap_or_default().changes;
        let is_earlier = |change: &&u64| own.first().is_none_or(|first| *change < first);
        let changes = far.changes.iter().take_while(is_earlier).copied().collect();
        let mut all = Versioning { changes, ends_at: 0 };
        let is_on_already = all.is_on();
        all.changes.extend(own.into_iter().skip(usize::from(is_on_already)));
        Some(all)
    }

    /// Returns a directory's own policy after applying `change`. Unless `at_once` is true, a policy that is
    /// unset retains its versions for [`POLICY_DELAY`]. They become visible again if the policy is set within
    /// that time.
    ///
    /// # Errors
    /// Fails if versioning has been suspended too many times.
    pub fn changed(
        own: Option<Versioning>,
        change: VersioningChange,
        now: Time,
        at_once: bool,
    ) -> Result<Option<Versioning>, String> {
        let own = own.filter(|own| own.ends() > now);
        match change {
            VersioningChange::Unspecified => Ok(own),
            VersioningChange::Unset if at_once => Ok(None),
            VersioningChange::Unset => {
                let ends_at = |own: &Versioning| own.ends().min(now.saturating_add(POLICY_DELAY)).0;
                Ok(own.map(|own| Versioning { ends_at: ends_at(&own), ..own }))
            }
            VersioningChange::On | VersioningChange::Suspend => {
                let changes = own.map_or_else(|| vec![now.0], |own| own.changes);
                let mut own = Versioning { changes, ends_at: 0 };
                if own.is_on() != (change == VersioningChange::On) {
                    own.changes.push(now.0);
                }
                if own.changes.len() > CHANGES_MAX {
                    return Err(format!("versioning can be suspended at most {} times", CHANGES_MAX / 2));
                }
                Ok(Some(own))
            }
        }
    }

    /// Returns the versioning policy of a directory that replaces another one, and takes over the times
    /// (`changes`) at which versioning was turned on or suspended there.
    ///
    /// # Errors
    /// Fails if the changes are not a valid history for any directory.
    pub fn taken_over(
        own: Option<Versioning>,
        changes: &[u64],
        now: Time,
    ) -> Result<Option<Versioning>, String> {
        let all = Versioning::inherit(own, Some(&Versioning { changes: changes.to_vec(), ends_at: 0 }));
        let is_valid = changes.is_sorted()
            && changes.last() < Some(&now.0)
            && all.iter().all(|all| all.changes.len() <= CHANGES_MAX);
        is_valid.then_some(all).ok_or_else(|| "the changes of versioning".to_owned())
    }

    /// Returns whether new files get version ids. If not, versioning is suspended.
    pub fn is_on(&self) -> bool {
        !self.changes.len().is_multiple_of(2)
    }

    /// Returns whether versioning was on at `instant`. A file that got its name while versioning was off has
    /// the version id `null`.
    pub fn was_on_at(&self, instant: Time) -> bool {
        !self.changes.partition_point(|&change| change <= instant.0).is_multiple_of(2)
    }

    /// Returns whether a deleted entry became a noncurrent version when it was deleted, and has not been
    /// dropped since. A file qualifies if it existed at some instant when versioning was on. The former name
    /// of a directory also qualifies, because it leads to versions.
    pub fn has_kept(&self, entry: &Entry) -> bool {
        let state = entry.state();
        let owns_file = (entry.owned || entry.died_at == 0) && InodeId(entry.target).is_file();
        if !(owns_file || entry.at_key().has_left) || entry.is_dropped() {
            return false;
        }
        let life = entry.version_since().0..entry.version_until().0;
        let has_changed = self.changes.iter().any(|change| life.contains(change));
        state.is_marker || (!life.is_empty() && (has_changed || self.was_on_at(Time(life.start))))
    }
}

impl VersionState {
    pub fn is_locked(&self, now: Date) -> bool {
        self.has_legal_hold || now.0 < self.locked_until
    }

    /// Returns the state as rows store it, with `None` for the default.
    pub fn if_set(self) -> Option<VersionState> {
        (self != VersionState::default()).then_some(self)
    }
}

impl Entry {
    pub fn state(&self) -> VersionState {
        self.version.unwrap_or_default()
    }

    pub fn at_key(&self) -> KeyState {
        self.key_state.unwrap_or_default()
    }

    /// Returns the interval from when the entry became a version of its name until it was deleted or
    /// replaced.
    pub fn life(&self) -> Interval {
        let since = Some(self.state().since).filter(|&since| since != 0).unwrap_or(self.created_at);
        Interval { since, until: if self.died_at == 0 { u64::MAX } else { self.died_at } }
    }

    /// Returns when the entry became a version of its name. The versions of a name are ordered by this time.
    pub fn version_since(&self) -> Time {
        Time(self.part.unwrap_or(self.life()).since)
    }

    /// Returns when the entry stopped being the current version, or `Time::MAX` while its key still resolves
    /// to it.
    pub fn version_until(&self) -> Time {
        Time(self.part.unwrap_or(self.life()).until)
    }

    /// Returns whether the entry is still in history but is no longer a version.
    pub fn is_dropped(&self) -> bool {
        self.is_dropped_until(Time::MAX)
    }

    /// Returns whether the entry is no longer a version, like `is_dropped`, but considers only the part of
    /// the entry's lifetime before `end`.
    pub fn is_dropped_until(&self, end: Time) -> bool {
        let since = self.version_since().0;
        let until = self.version_until().min(end).0;
        let covers = |dropped: &Interval| dropped.since <= since && until <= dropped.until;
        self.state().is_dropped || self.dropped.iter().any(covers)
    }
}

impl KeyState {
    /// Returns the state as rows store it, with `None` for the default.
    pub fn if_set(self) -> Option<KeyState> {
        (self != KeyState::default()).then_some(self)
    }
}

impl Interval {
    pub const ALWAYS: Interval = Interval { since: 0, until: u64::MAX };

    pub fn is_empty(self) -> bool {
        self.since >= self.until
    }

    pub fn lasts(self) -> bool {
        self.until == u64::MAX
    }

    #[must_use]
    pub fn within(self, other: Interval) -> Interval {
        Interval { since: self.since.max(other.since), until: self.until.min(other.until) }
    }
}

impl DropVersion {
    /// Returns the current (not yet deleted) entry that this operation unlinks, if any.
    pub fn unlinked(&self) -> Option<&VersionEntry> {
        self.dropped.as_ref().filter(|dropped| dropped.died_at == 0 && self.part.is_none_or(Interval::lasts))
    }
}

/// The policies that determine which versions a directory shows.
#[derive(Debug, Clone, PartialEq)]
pub struct Versioned {
    pub versioning: Versioning,
    /// Retention time of noncurrent versions. With [`ALL_TIME`], versions are kept until they are dropped.
    pub noncurrent_ns: u64,
}

impl Versioned {
    /// Extracts the settings from a directory's own and inherited policies. Returns `None` if the directory
    /// has no versioning.
    pub fn of(policies: &Policies) -> Option<Versioned> {
        let versioning = Versioning::of(policies)?.clone();
        let noncurrent_ns = Lifetime::Noncurrent.in_policies(policies).unwrap_or(ALL_TIME);
        Some(Versioned { versioning, noncurrent_ns })
    }

    /// Returns whether a deleted entry is an object version at time `now`. An entry that has expired under
    /// `noncurrent` may still exist in history.
    pub fn shows(&self, entry: &Entry, now: Time) -> bool {
        let is_due = entry.version_until().0.saturating_add(self.noncurrent_ns) <= now.0;
        InodeId(entry.target).is_file()
            && self.versioning.has_kept(entry)
            && (!is_due || entry.state().is_locked(Date::uncorrected(now)))
    }
}

#[cfg(test)]
mod tests {
    use super::VersioningChange::{On, Suspend, Unset, Unspecified};
    use super::*;

    const DAY: u64 = 24 * 3600 * 1_000_000_000;

    fn since(changes: &[u64]) -> Versioning {
        Versioning { changes: changes.to_vec(), ends_at: 0 }
    }

    fn after(changes: &[(VersioningChange, u64)]) -> Option<Versioning> {
        let apply = |own, &(change, at): &(VersioningChange, u64)| {
            Versioning::changed(own, change, Time(at), false).unwrap()
        };
        changes.iter().fold(None, apply)
    }

    #[test]
    fn only_state_changes_are_recorded() {
        assert_eq!(after(&[(On, 1), (On, 2), (Suspend, 3), (Suspend, 4), (On, 5)]), Some(since(&[1, 3, 5])));
        assert_eq!(after(&[(Suspend, 1)]), Some(since(&[1, 1])));
        assert_eq!(after(&[(Unset, 1), (Unspecified, 2)]), None);
        let most = since(&[1; CHANGES_MAX]);
        assert!(most.is_on());
        assert!(Versioning::changed(Some(most), Suspend, Time(2), false).is_err());
    }

    #[test]
    fn unset_can_be_undone_within_a_day() {
        assert_eq!(after(&[(On, 1), (Unset, 5), (Unset, 9)]).unwrap().ends(), Time(5 + DAY));
        assert_eq!(after(&[(On, 1), (Unset, 5), (On, 4 + DAY)]), Some(since(&[1])));
        assert_eq!(after(&[(On, 1), (Unset, 5), (On, 5 + DAY)]), Some(since(&[5 + DAY])));
        assert_eq!(Versioning::changed(Some(since(&[1])), Unset, Time(5), true), Ok(None));
    }

    #[test]
    fn directory_inherits_versions_that_predate_its_own_policy() {
        let cases: [(&[u64], &[u64], &[u64]); 5] = [
            (&[5], &[1, 7], &[1]),
            (&[5], &[1, 3], &[1, 3, 5]),
            (&[5, 5], &[1], &[1, 5]),
            (&[5, 8], &[6], &[5, 8]),
            (&[5], &[5], &[5]),
        ];
        for (near, far, all) in cases {
            let inherited = Versioning::inherit(Some(since(near)), Some(&since(far)));
            assert_eq!(inherited, Some(since(all)), "{near:?} below {far:?}");
            // A walk that continues at a directory passes it twice.
            assert_eq!(Versioning::inherit(inherited, Some(&since(far))), Some(since(all)));
        }
        let unset = Versioning { ends_at: 9, ..since(&[2]) };
        assert_eq!(Versioning::inherit(Some(unset.clone()), Some(&since(&[1]))), Some(since(&[1])));
        assert_eq!(Versioning::inherit(None, Some(&unset)), None);
    }
}
