//! The versions of a key, as S3 has them (ADR 0080).
//!
//! A key's entries are under its two names, in the directory of its path and in those that had this path before ([`Stay`]). This file
//! turns them into a stack of versions. [`Reader`] does that page by page, and [`Planner`] decides how one of them is dropped.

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

/// How many removed directories of one path are searched for versions.
pub const REMOVED_MAX: usize = 64;
const ID_DIGITS: usize = 16;

/// Names a version among those of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum VersionId {
    /// It got its name while versioning was not on. A key shows only the newest of these.
    Null,
    /// Its file. If that was a version before, it is the instant at which this one began.
    Inode(InodeId),
    /// The implied delete marker above this file.
    Implied(InodeId),
}

impl VersionId {
    /// The id of a file or marker that became a version at `since`.
    pub fn of(versioned: Option<&Versioned>, target: InodeId, since: Time) -> VersionId {
        match versioned {
            Some(versioned) if versioned.versioning.was_on_at(since) => VersionId::Inode(target),
            _ => VersionId::Null,
        }
    }

    /// Accepts only what `Display` writes.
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
    /// Stands for a deletion that has left no marker, such as that of a mount. It is not stored.
    ImpliedMarker,
}

#[derive(Debug, Clone, PartialEq)]
pub struct KeyVersion {
    pub id: VersionId,
    pub kind: Kind,
    pub is_latest: bool,
    pub directory: InodeId,
    /// An implied marker has the entry of the file below it.
    pub entry: pb::Entry,
}

impl KeyVersion {
    /// Takes an entry that [`is_version`], as the latest of its key.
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

/// The directories of one path.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Place {
    /// `None`: a key has only its living file, as the version `null`.
    pub versioned: Option<Versioned>,
    pub living: Option<InodeId>,
    /// At most [`REMOVED_MAX`], the last removed first.
    pub removed: Vec<InodeId>,
}

impl Place {
    /// Of directories that were never moved.
    pub fn stays(&self) -> Vec<Stay> {
        self.directories().map(Stay::always).collect()
    }

    /// Those whose dead maps may have versions.
    pub fn directories(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.living.iter().chain(&self.removed).copied().filter(|_| self.versioned.is_some())
    }
}

/// What a [`Reader`] needs or has found.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// These can be sent at the same time.
    Read(Vec<pb::List>),
    Version(KeyVersion),
    /// A version that was dropped, or a `null` version that a newer one hides.
    Passed(KeyVersion),
    End,
}

/// No entry that has died before this instant is a version.
pub fn began_at(versioned: &Versioned) -> Time {
    versioned.versioning.changes.first().map_or(Time::MAX, |&first| Time(first))
}

/// Whether a living or dead entry is a version, unless a newer `null` hides it.
pub fn is_version(versioned: Option<&Versioned>, entry: &pb::Entry, now: Time) -> bool {
    if entry.version_until() == Time::MAX {
        return InodeId(entry.target).is_file() && !entry.placeholder;
    }
    versioned.is_some_and(|versioned| {
        !entry.placeholder && entry.version_until() >= began_at(versioned) && versioned.shows(entry, now)
    })
}

/// The versions of a key, newest first, from all its entries and their directories, in any order. It does not follow hard links.
pub fn versions_of(
    versioned: Option<&Versioned>,
    now: Time,
    mut entries: Vec<(InodeId, pb::Entry)>,
) -> Vec<KeyVersion> {
    entries.retain(|(_, entry)| is_version(versioned, entry, now) || entry.is_dropped());
    entries.sort_by_key(|(_, entry)| Reverse(rank(entry)));
    // A file that died between two listings is in both.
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

/// Orders entries, the newest last. If both names of a key lead to files, readers get that of the first name.
fn rank(entry: &pb::Entry) -> impl Ord + use<> {
    let is_living = entry.version_until() == Time::MAX;
    (is_living, is_living && !entry.name.ends_with(BESIDE), entry.version_since(), entry.died_at)
}

/// The same for the living and the dead entry of one version.
fn identity(entry: &pb::Entry) -> (u64, Time) {
    (entry.target, entry.version_since())
}

/// What the id of a version is made of.
fn number(entry: &pb::Entry) -> InodeId {
    let since = entry.version_since().0;
    let is_first = entry.at_key().arrived_at == 0 && since == entry.life().since;
    InodeId(if is_first { entry.target } else { since })
}
