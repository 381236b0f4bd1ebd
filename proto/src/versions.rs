//! Which entries are versions of their names, as S3 has them (ADR 0080).
//!
//! A version is not a copy: it is an entry of a directory, which the policy `versioning` keeps beyond `keep`. The collector, the gateway and
//! `eggsctl` all ask here.

use crate::pb::{Entry, Policies, VersionState, Versioning};
use crate::retention::ALL_TIME;
use crate::{InodeId, Time};

impl Versioning {
    /// Whether new files get version ids. If not, it is suspended.
    pub fn is_on(&self) -> bool {
        !self.changes.len().is_multiple_of(2)
    }

    /// What got its name while this is false has the version id `null`.
    pub fn was_on_at(&self, instant: Time) -> bool {
        !self.changes.partition_point(|&change| change <= instant.0).is_multiple_of(2)
    }

    /// Whether a dead entry has become an old version at its death, and was not dropped since. A file must have lived at some instant at
    /// which versioning was on.
    pub fn has_kept(&self, entry: &Entry) -> bool {
        let state = entry.state();
        if !entry.owned || !InodeId(entry.target).is_file() || state.is_dropped {
            return false;
        }
        let life = entry.version_since().0..entry.died_at;
        let has_changed = self.changes.iter().any(|change| life.contains(change));
        state.is_marker || (!life.is_empty() && (has_changed || self.was_on_at(Time(life.start))))
    }
}

impl VersionState {
    pub fn is_locked(&self, now: Time) -> bool {
        self.has_legal_hold || now.0 < self.locked_until
    }

    /// As rows store it.
    pub fn if_set(self) -> Option<VersionState> {
        (self != VersionState::default()).then_some(self)
    }
}

impl Entry {
    pub fn state(&self) -> VersionState {
        self.version.unwrap_or_default()
    }

    /// When it became a version of its name. This orders the versions of a name.
    pub fn version_since(&self) -> Time {
        match self.state().since {
            0 => Time(self.created_at),
            since => Time(since),
        }
    }
}

/// The policies that say which versions a directory shows.
#[derive(Debug, Clone, PartialEq)]
pub struct Versioned {
    pub versioning: Versioning,
    /// [`ALL_TIME`]: versions stay until they are dropped.
    pub noncurrent_ns: u64,
}

impl Versioned {
    /// Takes a directory's own and inherited policies. `None`: it has no versioning.
    pub fn of(policies: &Policies) -> Option<Versioned> {
        let retention = policies.retention.as_ref()?;
        let versioning = retention.versioning.clone().filter(|versioning| versioning.ends_at == 0)?;
        let noncurrent_ns = retention.kept.and_then(|kept| kept.noncurrent_ns).unwrap_or(ALL_TIME);
        Some(Versioned { versioning, noncurrent_ns })
    }

    /// Whether a dead entry is a version `now`. One that `noncurrent` has ended may still be history.
    pub fn shows(&self, entry: &Entry, now: Time) -> bool {
        let is_due = entry.died_at.saturating_add(self.noncurrent_ns) <= now.0;
        self.versioning.has_kept(entry) && (!is_due || entry.state().is_locked(now))
    }
}
