//! The versions of a name, newest first: what it led to, from when to when, and how each version began and ended.
//!
//! The dead map has the deaths of a name in the order of time, and can be read from any instant on. To go back in it, a page is
//! read from a guessed instant on, and the guess is made again when there is too much after it. So a name may have had millions
//! of versions, and only a page of them is in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, Time, pb};

use crate::error::Result;
use crate::names::listing::{Listed, Listing};
use crate::names::removals::said_to_begin;
use crate::types::{ListOptions, Metadata};
use crate::{Client, Directory, View};

/// Deaths read at once.
const PAGE: usize = 256;

/// What a name led to for some time.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Version {
    pub target: InodeId,
    pub created_at: Time,
    /// `None`: it is there.
    pub died_at: Option<Time>,
    pub came: Came,
    /// `None`: it is there.
    pub went: Option<Went>,
    /// The login that has deleted, replaced or moved it. An open cluster has no logins, and 0.2.0 did not record them.
    pub ended_by: Option<String>,
    /// Whether what died is still dead, so that [`Client::undelete`] brings it back.
    pub owned: bool,
    /// The present attributes. Sizes and checksums never change. `None` if the inode is gone.
    pub metadata: Option<Metadata>,
    /// What says whether it is a version for S3, too. The versions behind a hard link share it.
    #[doc(hidden)]
    pub entry: pb::Entry,
}

impl Version {
    /// The last instant at which the version was complete. `None` if it still has the name. The contents of a directory are deleted
    /// before the directory itself. So for a directory this is when its removal began, if [`Client::begin_removal`] has recorded that
    /// and no later removal has replaced the record.
    pub fn last_there(&self) -> Option<Time> {
        let last = Time(self.died_at?.0 - 1);
        let directory = self.metadata.as_ref().filter(|_| !matches!(self.went, Some(Went::To(_))));
        let began = directory.and_then(|directory| said_to_begin(directory, self.created_at..=last));
        Some(began.unwrap_or(last))
    }
}

/// How a version got its name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Came {
    Created,
    /// Created in the place of the version before.
    Replaced,
    /// It was moved, or undeleted, from another name.
    From(OtherName),
    /// It had been deleted here.
    Undeleted,
}

/// How a version lost its name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Went {
    Deleted,
    /// The next version took its place.
    Replaced,
    To(OtherName),
    /// It was deleted, and undeleted elsewhere. Or it was moved by an earlier version of the cluster, which did not record where to.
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
    /// Newest first.
    ready: VecDeque<Listed>,
    /// Target and beginning of the version that was returned last.
    newer: Option<(InodeId, Time)>,
    back: Back,
    /// While a hard link had the name: what is left of that time, and the versions in its anchor.
    linked: Option<Box<(Version, Versions)>>,
}

/// # Versions
impl Client {
    /// What the last name of a path leads to, and what it has led to before, newest first.
    ///
    /// # Errors
    /// There is no such directory. If nothing ever had the name there, that is not an error.
    pub async fn versions(&self, path: impl AsRef<[u8]>) -> Result<Versions> {
        self.at(Time::ZERO).versions(path).await
    }
}

/// # Versions
impl Directory {
    /// What a name leads to, and what it has led to before, newest first.
    pub async fn versions(&self, name: impl AsRef<[u8]>) -> Result<Versions> {
        let (name, what) = self.checked(name.as_ref())?;
        self.client.at(Time::ZERO).versions_in(self.inode, name, what).await
    }
}

impl View {
    /// All versions of the last name of a path, newest first, also those that came after the instant of the view. Only the directories
    /// on the way are those of that instant, so they may have been deleted since.
    ///
    /// # Errors
    /// There was no such directory then. If nothing ever had the name there, that is not an error.
    pub async fn versions(&self, path: impl AsRef<[u8]>) -> Result<Versions> {
        let (directory, name, what) = self.client().place_of(path.as_ref(), self.time()).await?;
        self.versions_in(directory, name, what).await
    }

    async fn versions_in(&self, directory: InodeId, name: Bytes, what: String) -> Result<Versions> {
        let client = self.client();
        let what: Arc<str> = what.into();
        // The shortest name that begins with it comes first.
        let options =
            ListOptions { prefix: name.clone(), attributes: true, page: 1, ..ListOptions::default() };
        let mut living =
            match Listing::new(client, directory, options, what.clone()).with_links().fetch_listed().await {
                // Nothing lives in a directory that was deleted.
                Err(error) if error.is_not_found() && !self.time().is_unset() => Vec::new(),
                living => living?,
            };
        living.retain(|listed| listed.entry.name == name);
        // What dies meanwhile is not seen twice.
        let newest = living.first().map_or_else(|| client.now(), |living| living.entry.created_at);
        Ok(Versions {
            client: client.clone(),
            here: OtherName { directory, name },
            what,
            ready: living.into(),
            newer: None,
            linked: None,
            back: Back { before: newest.next().0, step: u64::MAX },
        })
    }
}

impl Versions {
    /// The directory in which the name is or was.
    pub fn directory(&self) -> InodeId {
        self.here.directory
    }

    /// The next older version; `None` after the first that there was.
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

    /// The next version that the hard link has led to. The newest has the link as its target if that is dead, for [`Client::undelete`].
    async fn next_behind_link(&mut self) -> Result<Option<Version>> {
        while let Some((link, behind)) = self.linked.as_deref_mut() {
            let Some(Version { target, created_at, metadata, ended_by, .. }) = behind.next_entry().await?
            else {
                // The older ones were collected.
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
        // The version before says how one came.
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

    /// The deaths of the next page, oldest first; `None` if there are too many.
    async fn read(&self) -> Result<Option<Vec<Listed>>> {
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
            // Longer names that begin with it come after it.
            let is_next = |death: &Listed| {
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

/// `older`: target and death of the version before.
fn came(listed: &Listed, here: &OtherName, older: Option<(InodeId, Option<Time>)>) -> Came {
    match (listed.came_from.as_ref().map(OtherName::of), older) {
        (Some(from), _) if from == *here => Came::Undeleted,
        (Some(from), _) if from.directory.is_anchor() => Came::Created,
        (Some(from), _) => Came::From(from),
        (None, Some((target, _))) if target == listed.entry.target => Came::Undeleted,
        (None, Some((_, died_at))) if died_at == Some(listed.entry.created_at) => Came::Replaced,
        (None, _) => Came::Created,
    }
}

/// `newer`: target and beginning of the version after.
fn went(listed: &Listed, newer: Option<(InodeId, Time)>) -> Option<Went> {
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

/// Where the next page is, going back in time.
#[derive(Debug)]
struct Back {
    /// Deaths before this instant were not read yet.
    before: u64,
    /// How long before it the page begins.
    step: u64,
}

impl Back {
    /// The page has the deaths after this instant. Nothing died in the first nanosecond of 1970.
    fn after(&self) -> Time {
        Time(self.before.saturating_sub(self.step).max(1))
    }

    fn is_over(&self) -> bool {
        self.before <= 2
    }

    /// There were more deaths than a page has.
    fn was_too_far(&mut self) {
        // Of the time that there is, not of a guess beyond it. The shortest step has room for one death.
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

    fn listed(target: u64, created_at: u64, died_at: u64, owned: bool) -> Listed {
        let entry = Entry {
            name: "f".into(),
            target: inode(target),
            created_at: Time(created_at),
            died_at: (died_at != 0).then_some(Time(died_at)),
            owned,
            metadata: None,
        };
        Listed { ended_by: None, entry, came_from: None, went_to: None, locked_by: 0, version: None }
    }

    #[test]
    fn how_versions_came_and_went_is_told_by_their_neighbours() {
        let older = |listed: &Listed| Some((listed.entry.target, listed.entry.died_at));
        let newer = |listed: &Listed| Some((listed.entry.target, listed.entry.created_at));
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
        // After a while without a version.
        assert_eq!(came(&listed(3, 50, 60, true), &here(), older(&one)), Came::Created);
        assert_eq!(went(&listed(3, 50, 60, true), newer(&listed(4, 70, 0, true))), Some(Went::Deleted));
        assert_eq!(went(&listed(3, 50, 60, false), None), Some(Went::Elsewhere));
        // What is noted counts for more.
        let other = OtherName { directory: inode(9), name: "g".into() };
        let wire = |name: &OtherName| {
            Some(pb::OtherName { directory: name.directory.0, name: name.name.clone(), died_at: 0 })
        };
        let moved = Listed { came_from: wire(&other), went_to: wire(&other), ..listed(3, 20, 60, false) };
        assert_eq!(came(&moved, &here(), older(&one)), Came::From(other.clone()));
        assert_eq!(went(&moved, newer(&listed(4, 60, 0, true))), Some(Went::To(other)));
        let back = Listed { came_from: wire(&here()), ..listed(1, 50, 0, true) };
        assert_eq!(came(&back, &here(), older(&two)), Came::Undeleted);
    }

    /// Reads pages as [`Versions`] does; how many it takes.
    fn read_back(deaths: &[u64], newest: u64) -> usize {
        let mut back = Back { before: newest + 1, step: u64::MAX };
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
    fn every_death_is_read_once_in_few_pages() {
        const YEAR: u64 = 365 * 24 * 3600 * 1_000_000_000;
        let now = 50 * YEAR;
        assert_eq!(read_back(&[], now), 1);
        assert_eq!(read_back(&[now - YEAR, now - 5, now], now), 1);
        // One a minute for a month, after one of long ago; then as fast as it goes.
        let mut deaths = vec![now - 10 * YEAR];
        deaths.extend((0..43_200).map(|minute| now - YEAR + minute * 60_000_000_000));
        deaths.extend((0..20_000).map(|n| now - 20_000 + n));
        let pages = read_back(&deaths, now);
        assert!(pages < 20 * deaths.len() / PAGE, "{pages}");
    }
}
