//! The versions of a name, newest first: their targets, their lifetimes, and how each version began and
//! ended.
//!
//! A directory stores the deleted entries of a name in chronological order, and they can be read forwards
//! from any instant. To go backwards, a page is read from a guessed instant, and the guess is revised if too
//! many deletions follow it. Only one page is in memory, even if a name has had millions of versions.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, Time, pb};

use crate::error::Result;
use crate::names::listing::{DetailedEntry, Listing};
use crate::names::removals::removal_start_time;
use crate::types::{ListOptions, Metadata};
use crate::{Client, Directory, View};

/// Number of deleted entries that are read in one page.
const PAGE: usize = 256;

/// The target that a name had during one period.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Version {
    pub target: InodeId,
    pub created_at: Time,
    /// When the version lost the name, or `None` if it is the current version.
    pub died_at: Option<Time>,
    pub came: Came,
    /// How the version lost the name, or `None` if it is the current version.
    pub went: Option<Went>,
    /// The login that deleted, replaced or moved the version. An open cluster has no logins, and 0.2.0 did
    /// not record them.
    pub ended_by: Option<String>,
    /// Whether the deleted entry still owns its inode, so that [`Client::undelete`] can restore it.
    pub owned: bool,
    /// The inode's current attributes, or `None` if the inode no longer exists. Sizes and checksums never
    /// change.
    pub metadata: Option<Metadata>,
    /// The raw entry, which determines whether this is also an S3 version. All versions behind a hard link
    /// share one entry.
    #[doc(hidden)]
    pub entry: pb::Entry,
}

impl Version {
    /// Returns the last instant at which the version was complete, or `None` if it still has the name. A
    /// directory's contents are deleted before the directory itself, so for a directory this is the start of
    /// its removal, provided that [`Client::begin_removal`] recorded it and no later removal has overwritten
    /// the record.
    pub fn last_there(&self) -> Option<Time> {
        let last = Time(self.died_at?.0 - 1);
        let directory = self.metadata.as_ref().filter(|_| !matches!(self.went, Some(Went::To(_))));
        let began = directory.and_then(|directory| removal_start_time(directory, self.created_at..=last));
        Some(began.unwrap_or(last))
    }
}

/// How a version got its name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Came {
    Created,
    /// The version was created in place of the previous version.
    Replaced,
    /// The version was moved or undeleted from another name.
    From(OtherName),
    /// The version had been deleted under this name, and was restored.
    Undeleted,
}

/// How a version lost its name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Went {
    Deleted,
    /// The next version replaced this version.
    Replaced,
    To(OtherName),
    /// The version was deleted and then undeleted elsewhere, or was moved by an earlier release that did not
    /// record the destination.
    Elsewhere,
}

/// Another name of an inode.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OtherName {
    pub directory: InodeId,
    pub name: Bytes,
}

impl OtherName {
    fn of(wire: &pb::OtherName) -> OtherName {
        OtherName { directory: InodeId(wire.directory), name: wire.name.clone() }
    }
}

/// The versions of one name ([`Client::versions`]).
#[derive(Debug)]
pub struct Versions {
    client: Client,
    here: OtherName,
    what: Arc<str>,
    /// Entries that were read but not yet returned, newest first.
    ready: VecDeque<DetailedEntry>,
    /// The target and creation time of the most recently returned version.
    newer: Option<(InodeId, Time)>,
    back: ReverseCursor,
    /// Set while iterating over a period in which a hard link had the name: the remainder of that period, and
    /// the versions in the linked file's hidden directory (anchor).
    linked: Option<Box<(Version, Versions)>>,
}

/// # Versions
impl Client {
    /// Lists the current and former targets of the last component of a path, newest first.
    ///
    /// # Errors
    /// Fails if the parent directory does not exist. A name that never existed is not an error.
    pub async fn versions(&self, path: impl AsRef<[u8]>) -> Result<Versions> {
        self.at(Time::ZERO).versions(path).await
    }
}

/// # Versions
impl Directory {
    /// Lists the current and former targets of a name, newest first.
    pub async fn versions(&self, name: impl AsRef<[u8]>) -> Result<Versions> {
        let (name, what) = self.checked(name.as_ref())?;
        self.client.at(Time::ZERO).versions_in(self.inode, name, what).await
    }
}

impl View {
    /// Lists all versions of the last component of a path, newest first, including versions created after the
    /// instant of the view. Only the parent directories are resolved at that instant, so they may have been
    /// deleted since.
    ///
    /// # Errors
    /// Fails if the parent directory did not exist at that instant. A name that never existed is not an
    /// error.
    pub async fn versions(&self, path: impl AsRef<[u8]>) -> Result<Versions> {
        let (directory, name, what) = self.client().place_of(path.as_ref(), self.time()).await?;
        self.versions_in(directory, name, what).await
    }

    async fn versions_in(&self, directory: InodeId, name: Bytes, what: String) -> Result<Versions> {
        let client = self.client();
        let what: Arc<str> = what.into();
        // The listing is by prefix, but the exact name sorts first.
        let options =
            ListOptions { prefix: name.clone(), attributes: true, page: 1, ..ListOptions::default() };
        let mut living =
            match Listing::new(client, directory, options, what.clone()).with_links().fetch_listed().await {
                // A deleted directory has no living entries.
                Err(error) if error.is_not_found() && !self.time().is_unset() => Vec::new(),
                living => living?,
            };
        living.retain(|listed| listed.entry.name == name);
        // Read only entries deleted up to this instant, so that an entry that is deleted in the meantime is
        // not returned twice.
        let newest = living.first().map_or_else(|| client.now(), |living| living.entry.created_at);
        Ok(Versions {
            client: client.clone(),
            here: OtherName { directory, name },
            what,
            ready: living.into(),
            newer: None,
            linked: None,
            back: ReverseCursor { before: newest.next().0, step: u64::MAX },
        })
    }
}

impl Versions {
    /// Returns the directory that contains or contained the name.
    pub fn directory(&self) -> InodeId {
        self.here.directory
    }

    /// Returns the next older version, or `None` after the oldest.
    pub async fn next(&mut self) -> Result<Option<Version>> {
        loop {
            if let Some(version) = self.next_behind_link().await? {
                return Ok(Some(version));
            }
            let Some(version) = self.next_entry().await? else { return Ok(None) };
            let anchor = version.metadata.as_ref().and_then(Metadata::anchor);
            let Some(directory) = anchor.filter(|_| version.target.is_link()) else {
                return Ok(Some(version));
            };
            let anchored = Bytes::from_static(ANCHORED);
            let behind =
                self.client.at(Time::ZERO).versions_in(directory, anchored, self.what.to_string()).await?;
            self.linked = Some(Box::new((version, behind)));
        }
    }

    /// Returns the next version that the hard link has pointed to. If the link is deleted, the newest version
    /// has the link as its target, for use with [`Client::undelete`].
    async fn next_behind_link(&mut self) -> Result<Option<Version>> {
        while let Some((link, behind)) = self.linked.as_deref_mut() {
            let Some(Version { target, created_at, metadata, ended_by, .. }) = behind.next_entry().await?
            else {
                // The older versions were collected.
                return Ok(self.linked.take().map(|linked| Version { metadata: None, ..linked.0 }));
            };
            if link.died_at.is_some_and(|died_at| died_at <= created_at) {
                continue;
            }
            let ended_by =
                if link.went == Some(Went::Replaced) { ended_by } else { None }.or(link.ended_by.clone());
            let target = if link.owned { link.target } else { target };
            let version = Version { target, metadata, ended_by, ..link.clone() };
            if created_at <= link.created_at {
                self.linked = None;
                return Ok(Some(version));
            }
            (link.died_at, link.went, link.owned) = (Some(created_at), Some(Went::Replaced), false);
            return Ok(Some(Version { created_at, came: Came::Replaced, ..version }));
        }
        Ok(None)
    }

    async fn next_entry(&mut self) -> Result<Option<Version>> {
        // Read one entry ahead, because the previous version determines how a version got its name.
        while self.ready.len() < 2 && !self.back.is_over() {
            match self.read().await? {
                Some(deaths) => {
                    self.back.was_read(deaths.len());
                    self.ready.extend(deaths.into_iter().rev());
                }
                None => self.back.was_too_far(),
            }
        }
        let Some(listed) = self.ready.pop_front() else { return Ok(None) };
        let older = self.ready.front().map(|older| (older.entry.target, older.entry.died_at));
        let came = came(&listed, &self.here, older);
        let went = went(&listed, self.newer);
        let entry = listed.entry;
        self.newer = Some((entry.target, entry.created_at));
        let stored = pb::Entry {
            name: entry.name,
            target: entry.target.0,
            created_at: entry.created_at.0,
            died_at: entry.died_at.unwrap_or_default().0,
            owned: entry.owned,
            version: listed.version,
            ..pb::Entry::default()
        };
        Ok(Some(Version {
            entry: stored,
            target: entry.target,
            created_at: entry.created_at,
            died_at: entry.died_at,
            came,
            went,
            ended_by: listed.ended_by,
            owned: entry.owned,
            metadata: entry.metadata,
        }))
    }

    /// Reads the deleted entries in the cursor's next time range, oldest first. Returns `None` if they do not
    /// fit in one page.
    async fn read(&self) -> Result<Option<Vec<DetailedEntry>>> {
        let OtherName { directory, name } = &self.here;
        let options = ListOptions {
            dead: true,
            attributes: true,
            prefix: name.clone(),
            after: name.clone(),
            page: PAGE as u32,
            ..ListOptions::default()
        };
        let listing = Listing::new(&self.client, *directory, options, self.what.clone());
        let mut listing = listing.after_death(self.back.after());
        let mut deaths = Vec::new();
        while deaths.len() < PAGE {
            let page = listing.fetch_listed().await?;
            let all = deaths.len() + page.len();
            // The listing is by prefix, but longer names sort after the exact name.
            let is_next = |death: &DetailedEntry| {
                death.entry.name == *name && death.entry.died_at < Some(Time(self.back.before))
            };
            deaths.extend(page.into_iter().take_while(is_next));
            if deaths.len() < all || listing.has_ended() {
                return Ok(Some(deaths));
            }
        }
        Ok(None)
    }
}

/// Determines how a version got its name. `older` is the target and deletion time of the previous version.
fn came(listed: &DetailedEntry, here: &OtherName, older: Option<(InodeId, Option<Time>)>) -> Came {
    match (listed.came_from.as_ref().map(OtherName::of), older) {
        (Some(from), _) if from == *here => Came::Undeleted,
        (Some(from), _) if from.directory.is_anchor() => Came::Created,
        (Some(from), _) => Came::From(from),
        (None, Some((target, _))) if target == listed.entry.target => Came::Undeleted,
        (None, Some((_, died_at))) if died_at == Some(listed.entry.created_at) => Came::Replaced,
        (None, _) => Came::Created,
    }
}

/// Determines how a version lost its name. `newer` is the target and creation time of the next version.
fn went(listed: &DetailedEntry, newer: Option<(InodeId, Time)>) -> Option<Went> {
    let died_at = listed.entry.died_at?;
    Some(match (&listed.went_to, newer) {
        (Some(to), _) if InodeId(to.directory).is_anchor() => Went::Replaced,
        (Some(to), _) => Went::To(OtherName::of(to)),
        (None, Some((_, created_at))) if created_at == died_at => Went::Replaced,
        (None, Some((target, _))) if target == listed.entry.target => Went::Deleted,
        (None, _) if listed.entry.owned => Went::Deleted,
        (None, _) => Went::Elsewhere,
    })
}

/// A cursor that pages backwards in time through the deleted entries of a name.
#[derive(Debug)]
struct ReverseCursor {
    /// Entries deleted before this instant have not been read yet.
    before: u64,
    /// How long before `before` the next page begins, in nanoseconds.
    step: u64,
}

impl ReverseCursor {
    /// Returns the instant after which the next page begins. The instant is at least 1, which is safe because
    /// no entry was deleted in the first nanosecond of 1970.
    fn after(&self) -> Time {
        Time(self.before.saturating_sub(self.step).max(1))
    }

    fn is_over(&self) -> bool {
        self.before <= 2
    }

    /// Shrinks the time step after it covered more deleted entries than fit in a page.
    fn was_too_far(&mut self) {
        // Clamp the step to the remaining time before dividing it. The shortest step still covers one
        // deletion.
        self.step = (self.step.min(self.before) / 16).max(2);
    }

    fn was_read(&mut self, deaths: usize) {
        self.before = self.after().next().0;
        if deaths < PAGE / 4 {
            self.step = self.step.saturating_mul(4);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Entry;
    use eggs_proto::{InodeType, ShardId};

    fn inode(n: u64) -> InodeId {
        InodeId::new(InodeType::File, ShardId(1), n)
    }

    fn here() -> OtherName {
        OtherName { directory: InodeId::ROOT, name: "f".into() }
    }

    fn listed(target: u64, created_at: u64, died_at: u64, owned: bool) -> DetailedEntry {
        let entry = Entry {
            name: "f".into(),
            target: inode(target),
            created_at: Time(created_at),
            died_at: (died_at != 0).then_some(Time(died_at)),
            owned,
            metadata: None,
        };
        DetailedEntry { ended_by: None, entry, came_from: None, went_to: None, locked_by: 0, version: None }
    }

    #[test]
    fn how_a_version_was_created_and_removed_is_derived_from_adjacent_versions() {
        let older = |listed: &DetailedEntry| Some((listed.entry.target, listed.entry.died_at));
        let newer = |listed: &DetailedEntry| Some((listed.entry.target, listed.entry.created_at));
        // Created, replaced, deleted, undeleted.
        let one = listed(1, 10, 20, true);
        let two = listed(2, 20, 30, false);
        let back = listed(2, 40, 0, true);
        assert_eq!(
            (came(&one, &here(), None), went(&one, newer(&two))),
            (Came::Created, Some(Went::Replaced))
        );
        assert_eq!(came(&two, &here(), older(&one)), Came::Replaced);
        assert_eq!(went(&two, newer(&back)), Some(Went::Deleted));
        assert_eq!((came(&back, &here(), older(&two)), went(&back, None)), (Came::Undeleted, None));
        // Versions separated by a period in which the name did not exist.
        assert_eq!(came(&listed(3, 50, 60, true), &here(), older(&one)), Came::Created);
        assert_eq!(went(&listed(3, 50, 60, true), newer(&listed(4, 70, 0, true))), Some(Went::Deleted));
        assert_eq!(went(&listed(3, 50, 60, false), None), Some(Went::Elsewhere));
        // A recorded origin or destination takes precedence over the neighbouring versions.
        let other = OtherName { directory: inode(9), name: "g".into() };
        let wire = |name: &OtherName| {
            Some(pb::OtherName { directory: name.directory.0, name: name.name.clone(), died_at: 0 })
        };
        let moved =
            DetailedEntry { came_from: wire(&other), went_to: wire(&other), ..listed(3, 20, 60, false) };
        assert_eq!(came(&moved, &here(), older(&one)), Came::From(other.clone()));
        assert_eq!(went(&moved, newer(&listed(4, 60, 0, true))), Some(Went::To(other)));
        let back = DetailedEntry { came_from: wire(&here()), ..listed(1, 50, 0, true) };
        assert_eq!(came(&back, &here(), older(&two)), Came::Undeleted);
    }

    /// Reads pages as [`Versions`] does, and returns the number of pages needed.
    fn read_back(deaths: &[u64], newest: u64) -> usize {
        let mut back = ReverseCursor { before: newest + 1, step: u64::MAX };
        let mut seen = Vec::new();
        let mut pages = 0;
        while !back.is_over() {
            let after = back.after().0;
            let before = back.before;
            let page: Vec<u64> =
                deaths.iter().copied().filter(|&died_at| died_at > after && died_at < before).collect();
            pages += 1;
            if page.len() >= PAGE {
                back.was_too_far();
            } else {
                back.was_read(page.len());
                seen.extend(page.into_iter().rev());
            }
        }
        assert!(seen.iter().eq(deaths.iter().rev()), "{} of {} deaths", seen.len(), deaths.len());
        pages
    }

    #[test]
    fn every_deleted_entry_is_read_once_in_few_pages() {
        const YEAR: u64 = 365 * 24 * 3600 * 1_000_000_000;
        let now = 50 * YEAR;
        assert_eq!(read_back(&[], now), 1);
        assert_eq!(read_back(&[now - YEAR, now - 5, now], now), 1);
        // One very old death, then one per minute for a month, then one per nanosecond.
        let mut deaths = vec![now - 10 * YEAR];
        deaths.extend((0..43_200).map(|minute| now - YEAR + minute * 60_000_000_000));
        deaths.extend((0..20_000).map(|n| now - 20_000 + n));
        let pages = read_back(&deaths, now);
        assert!(pages < 20 * deaths.len() / PAGE, "{pages}");
    }
}
