//! Reading a tree while [`Client::publish`] replaces it (CL-52).
//!
//! The old tree is removed name by name, so a reader that has found one of its directories must not mistake
//! the remaining entries for the full contents. `publish` therefore marks the top of the old tree
//! ([`Client::begin_removal`]), and waits for [`PUBLISH_PAUSE`] before it removes anything. A reader that has
//! seen no mark above a directory can trust all replies that arrive within that time. After a later reply, it
//! checks for the mark again.

use std::collections::HashMap;
use std::iter;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use eggs_proto::names::REPLACED;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::Client;
use crate::error::{Result, if_found};
use crate::types::{Entry, ListOptions, Metadata};

/// Name of the extended attribute that records when the removal of a directory's contents began, in
/// nanoseconds.
pub(crate) const REMOVAL_BEGAN: &[u8] = b"eggs.removal_began";
/// How long [`Client::publish`] leaves the old tree intact after replacing it. By then, its names have
/// expired from the caches of mounts with the default options.
pub const PUBLISH_PAUSE: Duration = Duration::from_millis(1500);
/// Maximum number of directories that a view caches. The cache is cleared when it is full.
const DIRECTORIES_MAX: usize = 1 << 16;
/// Maximum number of ancestors that are checked for a removal mark. Checking more would take longer than the
/// result can be trusted.
const LEVELS_MAX: usize = 64;
/// How long the mark of a removal other than by `publish` is honored. The mark itself stays forever if the
/// removal is interrupted.
const REMOVAL_MARK_TTL: Duration = Duration::from_secs(60);

/// The progress of a directory's removal.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalState {
    NotBegun,
    /// The removal of the directory's tree began recently. It may have been rejected or interrupted since, so
    /// the directory may remain.
    Begun,
    /// The directory was removed, or is in a tree that [`Client::publish`] has replaced.
    Gone,
}

/// Detects tree removals that began at or after a given instant.
#[derive(Debug)]
pub(crate) struct Removals {
    since: Time,
    made: Instant,
    unmarked: Mutex<HashMap<InodeId, Unmarked>>,
}

#[derive(Debug, Clone, Copy)]
struct Unmarked {
    /// When the directory and its ancestors were last seen without a removal mark.
    seen: Instant,
    parent: InodeId,
}

impl Removals {
    pub fn since(since: Time) -> Removals {
        Removals { since, made: Instant::now(), unmarked: Mutex::default() }
    }

    /// Returns when the directory was last seen without a removal mark above it, provided that this is so
    /// recent that `publish` cannot have removed anything in it since.
    fn trusted(&self, directory: InodeId) -> Option<Instant> {
        let seen = match directory {
            InodeId::ROOT => Instant::now(),
            _ => self.unmarked.lock().get(&directory).map_or(self.made, |known| known.seen),
        };
        (seen.elapsed() < PUBLISH_PAUSE).then_some(seen)
    }

    /// Records that `directories`, given as pairs of directory and parent, had no removal mark at `seen`.
    fn note(&self, directories: impl IntoIterator<Item = (InodeId, InodeId)>, seen: Instant) {
        let mut unmarked = self.unmarked.lock();
        if unmarked.len() >= DIRECTORIES_MAX {
            unmarked.clear();
        }
        unmarked.extend(
            directories.into_iter().map(|(directory, parent)| (directory, Unmarked { seen, parent })),
        );
    }

    /// Records that a request sent at `asked` found the directories `below` in `parent`. They count as free
    /// of removal marks as of the parent's last check or `asked`, whichever is earlier.
    pub fn record_subdirectories(
        &self,
        parent: InodeId,
        below: impl IntoIterator<Item = InodeId>,
        asked: Instant,
    ) {
        if let Some(seen) = self.trusted(parent) {
            self.note(below.into_iter().map(|directory| (directory, parent)), seen.min(asked));
        }
    }

    /// Returns when the removal of a tree that contains `directory` began. `None` means that everything read
    /// from the directory so far is complete.
    pub async fn above(&self, client: &Client, directory: InodeId) -> Result<Option<Time>> {
        // Stat the previously known ancestors concurrently.
        let parent = |below: &InodeId| self.unmarked.lock().get(below).map(|known| known.parent);
        let known =
            iter::successors(Some(directory), parent).take_while(|above| self.trusted(*above).is_none());
        let known: Vec<InodeId> = known.take(LEVELS_MAX).filter(|above| !above.is_null()).collect();
        let mut seen = Instant::now();
        let mut way = Vec::new();
        let mut here = directory;
        let answers = join_all(known.iter().map(|above| client.stat_inode(*above))).await;
        let mut answers: HashMap<_, _> = known.into_iter().zip(answers).collect();
        while !here.is_null() && way.len() < LEVELS_MAX {
            let answer = match (answers.remove(&here), self.trusted(here)) {
                (Some(answer), _) => answer,
                (None, None) => client.stat_inode(here).await,
                (None, Some(above)) => {
                    seen = seen.min(above);
                    break;
                }
            };
            let Some(metadata) = if_found(answer)? else { break };
            if let Some(began) = removal_start_time(&metadata, self.since..=Time::MAX) {
                return Ok(Some(began));
            }
            let parent = match metadata.parent.filter(|parent| !parent.is_null()) {
                Some(parent) => parent,
                None => client.last_parent(here).await?,
            };
            way.push((std::mem::replace(&mut here, parent), parent));
        }
        self.note(way, seen);
        Ok(None)
    }
}

impl Client {
    /// Returns whether a directory was removed, is in a tree that [`Client::publish`] is removing, or is in a
    /// tree whose removal has just begun ([`Client::begin_removal`]). If not, `publish` removes nothing in it
    /// until [`PUBLISH_PAUSE`] after this call began.
    #[doc(hidden)]
    pub async fn is_being_removed(&self, directory: InodeId) -> Result<bool> {
        Ok(self.removal_state(directory).await? != RemovalState::NotBegun)
    }

    /// Like [`Client::is_being_removed`], but reports which of the cases applies.
    #[doc(hidden)]
    pub async fn removal_state(&self, mut directory: InodeId) -> Result<RemovalState> {
        for _ in 0..LEVELS_MAX {
            if directory == InodeId::ROOT {
                break;
            }
            let Some(metadata) = if_found(self.stat_inode(directory).await)? else {
                return Ok(RemovalState::Gone);
            };
            let Some(parent) = metadata.parent.filter(|parent| !parent.is_null()) else {
                return Ok(RemovalState::Gone);
            };
            if let Some(began) = removal_start_time(&metadata, Time::ZERO..=Time::MAX) {
                let is_recent = self.now().since(began) < REMOVAL_MARK_TTL;
                match self.entry_of(parent, directory).await? {
                    // A directory that got its name after the removal mark was set has been undeleted or
                    // moved to safety, so the mark is stale.
                    Some(entry) if entry.created_at > began => {}
                    Some(entry) if entry.name.ends_with(REPLACED) => return Ok(RemovalState::Gone),
                    Some(_) if !is_recent => {}
                    _ => return Ok(RemovalState::Begun),
                }
            }
            directory = parent;
        }
        Ok(RemovalState::NotBegun)
    }

    /// Returns the entry of `parent` that points to `inode`, by reading all entries before it. Returns `None`
    /// if there is no such entry, or if `parent` was removed.
    #[doc(hidden)]
    pub async fn entry_of(&self, parent: InodeId, inode: InodeId) -> Result<Option<Entry>> {
        self.list_inode(parent, ListOptions::default()).entry_of(inode).await
    }

    /// Returns the last parent of a removed directory, or the null inode if it is unknown.
    pub(crate) async fn last_parent(&self, removed: InodeId) -> Result<InodeId> {
        if !self.shared.map().has_level_past {
            return Ok(InodeId::NULL);
        }
        let op = pb::GetPlaces { directories: vec![removed.0] };
        let reply = self.shared.ask_shard(removed.shard(), op).await?;
        let last = reply.directories.first().and_then(|places| places.was_in.last());
        Ok(last.map_or(InodeId::NULL, |last| InodeId(last.directory)))
    }
}

/// Returns the start time in the directory's removal mark, if it falls within `named`, the period during
/// which the directory had its name. An earlier mark belongs to a removal that was undone.
pub(crate) fn removal_start_time(directory: &Metadata, named: RangeInclusive<Time>) -> Option<Time> {
    let (_, began) = directory.xattrs.iter().find(|(name, _)| name == REMOVAL_BEGAN)?;
    let began = Time(std::str::from_utf8(began).ok()?.parse().ok()?);
    named.contains(&began).then_some(began)
}
