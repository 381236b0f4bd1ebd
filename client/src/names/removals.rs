//! Reading a tree while [`Client::publish`] replaces it (CL-52).
//!
//! The old tree is removed name by name, and a reader that has found one of its directories must not take the rest for the whole.
//! So `publish` marks the top of the old tree ([`Client::begin_removal`]), and waits for [`PUBLISH_PAUSE`] before it removes
//! anything. A reader that has seen no mark above a directory can trust all answers that arrive within that time. After a later
//! answer, it looks for the mark again.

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

/// An extended attribute of a directory: when the removal of all in it began, in nanoseconds.
pub(crate) const REMOVAL_BEGAN: &[u8] = b"eggs.removal_began";
/// How long [`Client::publish`] leaves the old tree whole after it has replaced it. By then, mounts with the default options
/// have forgotten its names.
pub const PUBLISH_PAUSE: Duration = Duration::from_millis(1500);
/// The most directories that a view remembers. When there are more, it begins again.
const DIRECTORIES_MAX: usize = 1 << 16;
/// A mark that is more directories above is not found. Looking for it would take longer than the answer can be trusted.
const LEVELS_MAX: usize = 64;
/// The mark of any other removal counts for this long. It stays for ever if the removal is interrupted.
const OTHERS_COUNT_FOR: Duration = Duration::from_secs(60);

/// How far the removal of a directory has come.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalState {
    NotBegun,
    /// The removal of its tree began recently. It may have been refused or interrupted since, so the directory may stay.
    Begun,
    /// It was removed, or is in a tree that [`Client::publish`] has replaced.
    Gone,
}

/// Looks for removals of trees that have begun since an instant.
#[derive(Debug)]
pub(crate) struct Removals {
    since: Time,
    made: Instant,
    unmarked: Mutex<HashMap<InodeId, Unmarked>>,
}

#[derive(Debug, Clone, Copy)]
struct Unmarked {
    /// When there was no mark on the directory or above it.
    seen: Instant,
    parent: InodeId,
}

impl Removals {
    pub fn since(since: Time) -> Removals {
        Removals { since, made: Instant::now(), unmarked: Mutex::default() }
    }

    /// When the directory was last seen without a mark above it, if `publish` cannot have removed anything in it since.
    fn trusted(&self, directory: InodeId) -> Option<Instant> {
        let seen = match directory {
            InodeId::ROOT => Instant::now(),
            _ => self.unmarked.lock().get(&directory).map_or(self.made, |known| known.seen),
        };
        (seen.elapsed() < PUBLISH_PAUSE).then_some(seen)
    }

    /// `directories`: each with its parent.
    fn note(&self, directories: impl IntoIterator<Item = (InodeId, InodeId)>, seen: Instant) {
        let mut unmarked = self.unmarked.lock();
        if unmarked.len() >= DIRECTORIES_MAX {
            unmarked.clear();
        }
        unmarked.extend(
            directories.into_iter().map(|(directory, parent)| (directory, Unmarked { seen, parent })),
        );
    }

    /// A request that was sent at `asked` has found these directories in `parent`, so they can be trusted as long as that.
    pub fn have_found(&self, parent: InodeId, below: impl IntoIterator<Item = InodeId>, asked: Instant) {
        if let Some(seen) = self.trusted(parent) {
            self.note(below.into_iter().map(|directory| (directory, parent)), seen.min(asked));
        }
    }

    /// When the removal began of a tree that the directory is in. `None`: what was read of the directory so far is whole.
    pub async fn above(&self, client: &Client, directory: InodeId) -> Result<Option<Time>> {
        // The directories that were above it are asked for together.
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
            if let Some(began) = said_to_begin(&metadata, self.since..=Time::MAX) {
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
    /// Whether a directory was removed, or is in a tree that [`Client::publish`] is removing, or in one whose removal has just begun
    /// ([`Client::begin_removal`]). If not, `publish` removes nothing in it until [`PUBLISH_PAUSE`] after this call began.
    #[doc(hidden)]
    pub async fn is_being_removed(&self, directory: InodeId) -> Result<bool> {
        Ok(self.removal_state(directory).await? != RemovalState::NotBegun)
    }

    /// Tells the cases of [`Client::is_being_removed`] apart.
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
            if let Some(began) = said_to_begin(&metadata, Time::ZERO..=Time::MAX) {
                let is_recent = self.now().since(began) < OTHERS_COUNT_FOR;
                match self.entry_of(parent, directory).await? {
                    // A directory that got its name after the mark was undeleted, or rescued.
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

    /// The entry of `parent` that leads to `inode`. This reads all entries before it. `None`: no entry leads to it, or `parent` was
    /// removed.
    #[doc(hidden)]
    pub async fn entry_of(&self, parent: InodeId, inode: InodeId) -> Result<Option<Entry>> {
        self.list_inode(parent, ListOptions::default()).entry_of(inode).await
    }

    /// The directory that a removed one was in. Null if that is not known.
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

/// When the removal of a directory began that had its name in this time. One before was undone.
pub(crate) fn said_to_begin(directory: &Metadata, named: RangeInclusive<Time>) -> Option<Time> {
    let (_, began) = directory.xattrs.iter().find(|(name, _)| name == REMOVAL_BEGAN)?;
    let began = Time(std::str::from_utf8(began).ok()?.parse().ok()?);
    named.contains(&began).then_some(began)
}
