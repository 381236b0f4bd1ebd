//! The versions of a key, as S3 presents them (ADR 0080).
//!
//! A key's entries are stored under either of two file names, in the directory at the key's path and in the
//! directories that had this path before ([`Stay`]). This module turns the entries into a stack of versions.
//! [`Reader`] does that page by page, and [`Planner`] decides how to drop one version.

mod bookmark;
mod plan;
mod reader;
mod source;
mod stack;
mod stay;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use eggs_proto::names::BESIDE;
pub use eggs_proto::versions::Versioned;
use eggs_proto::{InodeId, Time, pb};

pub use self::bookmark::Bookmark;
pub use self::plan::{Dropping, Plan, Planner, deletion};
pub use self::reader::Reader;
use self::stack::Stack;
pub use self::stay::Stay;

/// Maximum number of removed directories of one path that are searched for versions.
pub const REMOVED_MAX: usize = 64;
const ID_DIGITS: usize = 16;

/// Identifies one version of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VersionId {
    /// A version that got its name while versioning was not enabled. A key shows only its newest `null`
    /// version.
    Null,
    /// The inode of the version's file. If that file has been a version before, the value is instead the
    /// instant at which this version began.
    Inode(InodeId),
    /// The delete marker that is shown, but not stored, after the given file was deleted without a marker.
    Implied(InodeId),
}

impl VersionId {
    /// Returns the id of a file or marker that became a version at `since`.
    pub fn of(versioned: Option<&Versioned>, target: InodeId, since: Time) -> VersionId {
        match versioned {
            Some(versioned) if versioned.versioning.was_on_at(since) => VersionId::Inode(target),
            _ => VersionId::Null,
        }
    }

    /// Parses an id. Accepts only the exact form that `Display` writes.
    pub fn parse(text: &str) -> Option<VersionId> {
        let inode = |digits: &str| u64::from_str_radix(digits, 16).ok().map(InodeId);
        let id = match text {
            "null" => VersionId::Null,
            _ if text.len() == ID_DIGITS => VersionId::Inode(inode(text)?),
            _ => VersionId::Implied(inode(text.strip_prefix('d')?)?),
        };
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VersionId::Null => f.write_str("null"),
            VersionId::Inode(inode) => write!(f, "{:0ID_DIGITS$x}", inode.0),
            VersionId::Implied(inode) => write!(f, "d{:0ID_DIGITS$x}", inode.0),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File,
    Marker,
    /// Represents a deletion that left no marker, such as a deletion through a mount. An implied marker is
    /// not stored.
    ImpliedMarker,
}

#[derive(Debug, Clone, PartialEq)]
pub struct KeyVersion {
    pub id: VersionId,
    pub kind: Kind,
    pub is_latest: bool,
    pub directory: InodeId,
    /// The version's directory entry. A delete marker that is only implied, not stored, has the entry of the
    /// deleted file.
    pub entry: pb::Entry,
}

impl KeyVersion {
    /// Creates a version from an entry for which [`is_version`] holds, and marks it as the latest of its key.
    pub fn of(versioned: Option<&Versioned>, directory: InodeId, entry: pb::Entry) -> KeyVersion {
        let id = VersionId::of(versioned, number(&entry), entry.version_since());
        let kind = if entry.state().is_marker { Kind::Marker } else { Kind::File };
        KeyVersion { id, kind, is_latest: true, directory, entry }
    }

    pub fn since(&self) -> Time {
        match self.kind {
            Kind::ImpliedMarker => self.entry.version_until(),
            Kind::File | Kind::Marker => self.entry.version_since(),
        }
    }

    pub fn is_marker(&self) -> bool {
        self.kind != Kind::File
    }

    pub fn is_living(&self) -> bool {
        self.entry.version_until() == Time::MAX
    }

    pub fn state(&self) -> pb::VersionState {
        match self.kind {
            Kind::ImpliedMarker => pb::VersionState::default(),
            Kind::File | Kind::Marker => self.entry.state(),
        }
    }

    pub fn to_wire(&self) -> pb::VersionEntry {
        let entry = &self.entry;
        pb::VersionEntry { name: entry.name.clone(), died_at: entry.died_at, target: entry.target }
    }
}

/// The current and removed directories of one path.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Place {
    /// The path's versioning settings. If this is `None`, a key has only its current file, as the version
    /// `null`.
    pub versioned: Option<Versioned>,
    pub living: Option<InodeId>,
    /// Up to [`REMOVED_MAX`] removed directories, most recently removed first.
    pub removed: Vec<InodeId>,
}

impl Place {
    /// Returns the periods (stays) during which the directories were at this path, assuming that they were
    /// never moved.
    pub fn stays(&self) -> Vec<Stay> {
        self.directories().map(Stay::always).collect()
    }

    /// Returns the directories whose deleted entries may include versions.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.living.iter().chain(&self.removed).copied().filter(|_| self.versioned.is_some())
    }
}

/// A request or a result from a [`Reader`].
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Listings that the caller must perform. They can be sent concurrently.
    Read(Vec<pb::List>),
    Version(KeyVersion),
    /// A version that was dropped, or a `null` version that a newer one hides.
    Passed(KeyVersion),
    End,
}

/// Returns when versioning began. An entry that was deleted or replaced before this instant is not a version.
pub fn began_at(versioned: &Versioned) -> Time {
    versioned.versioning.changes.first().map_or(Time::MAX, |&first| Time(first))
}

/// Returns whether a current or deleted entry is an S3 version, ignoring whether a newer `null` version hides
/// it.
pub fn is_version(versioned: Option<&Versioned>, entry: &pb::Entry, now: Time) -> bool {
    if entry.version_until() == Time::MAX {
        return InodeId(entry.target).is_file() && !entry.placeholder;
    }
    versioned.is_some_and(|versioned| {
        !entry.placeholder && entry.version_until() >= began_at(versioned) && versioned.shows(entry, now)
    })
}

/// Returns the versions of a key, newest first. `entries` has all entries of the key with their directories,
/// in any order. Hard links are not followed.
pub fn versions_of(
    versioned: Option<&Versioned>,
    now: Time,
    mut entries: Vec<(InodeId, pb::Entry)>,
) -> Vec<KeyVersion> {
    entries.retain(|(_, entry)| is_version(versioned, entry, now) || entry.is_dropped());
    entries.sort_by_key(|(_, entry)| Reverse(rank(entry)));
    // A file that was deleted or replaced between two listings appears in both.
    let mut seen = BTreeSet::new();
    entries.retain(|(_, entry)| seen.insert(identity(entry)));
    let mut stack = Stack::default();
    for (directory, entry) in entries {
        stack.push(KeyVersion::of(versioned, directory, entry));
    }
    stack.flush();
    let shown = stack.ready.into_iter().filter_map(|step| match step {
        Step::Version(version) => Some(version),
        _ => None,
    });
    shown.collect()
}

/// Returns a sort key that puts the newest entry last. An S3 key can be stored under two file names. If both
/// point to files, readers get the file under the first name.
fn rank(entry: &pb::Entry) -> impl Ord + use<> {
    let is_living = entry.version_until() == Time::MAX;
    (is_living, is_living && !entry.name.ends_with(BESIDE), entry.version_since(), entry.died_at)
}

/// Returns a value that identifies a version, and is the same before and after its entry is deleted.
fn identity(entry: &pb::Entry) -> (u64, Time) {
    (entry.target, entry.version_since())
}

/// Returns the number from which the id of a version is built.
fn number(entry: &pb::Entry) -> InodeId {
    let since = entry.version_since().0;
    let is_first = entry.at_key().arrived_at == 0 && since == entry.life().since;
    InodeId(if is_first { entry.target } else { since })
}
