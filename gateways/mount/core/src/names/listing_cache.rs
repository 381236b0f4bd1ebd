//! Caches the listings of large directories for as long as the directory does not change.
//!
//! A listing that has read a whole directory in order stores its names here, with the directory's times as
//! they were known before it started. The next listing fetches only these times. If they are the same, no
//! name has changed, and the cached names are used. Attributes of the entries are not cached: a program that
//! wants them continues with pages from the cluster.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::{InodeId, Time};

use crate::attributes::Attributes;
use crate::numbers::{NodeId, number};
use crate::request::Listed;

/// Smaller directories are not cached. They fit in one page, which costs little more than fetching their
/// times.
const ENTRIES_MIN: usize = 256;
/// Maximum number of entries in all cached listings together, about 25 MiB. The oldest listings are evicted
/// first.
const ENTRIES_MAX: usize = 1 << 18;

/// A directory's inode and times, which change whenever any name in it changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DirChangeStamp(InodeId, Time, Time);

impl DirChangeStamp {
    pub fn of(directory: &Attributes) -> DirChangeStamp {
        DirChangeStamp(directory.inode, directory.mtime, directory.changed_at)
    }
}

#[derive(Debug, Clone)]
pub(super) struct CachedListingEntry {
    pub name: Bytes,
    pub inode: InodeId,
    pub number: NodeId,
}

/// The names that a listing has read so far.
#[derive(Debug)]
pub(super) struct PartialCachedListing(DirChangeStamp, Vec<CachedListingEntry>);

impl PartialCachedListing {
    pub fn new(stamp: DirChangeStamp) -> PartialCachedListing {
        PartialCachedListing(stamp, Vec::new())
    }

    /// Adds a page that starts at entry `at`. Returns `None` if the listing is not sequential or is too long.
    pub fn add(mut self, at: u64, page: &[Listed]) -> Option<PartialCachedListing> {
        let at =
            usize::try_from(at).ok().filter(|&at| at <= self.1.len() && at + page.len() <= ENTRIES_MAX)?;
        self.1.truncate(at);
        self.1.extend(page.iter().map(|Listed { name, inode, found }| {
            let identity = found.as_ref().map_or(0, |found| found.attributes.identity);
            // Copy the name, because the original would keep the buffer of its whole page in memory.
            CachedListingEntry {
                name: Bytes::copy_from_slice(name),
                inode: *inode,
                number: number(*inode, identity),
            }
        }));
        Some(self)
    }
}

#[derive(Debug, Default)]
pub(super) struct LargeListingCache(VecDeque<(DirChangeStamp, Arc<[CachedListingEntry]>)>);

impl LargeListingCache {
    pub fn has(&self, directory: InodeId) -> bool {
        self.0.iter().any(|(stamp, _)| stamp.0 == directory)
    }

    /// Returns the cached names of the directory whose inode and current times are in `now`. Outdated
    /// listings of that directory are dropped.
    pub fn get(&mut self, now: DirChangeStamp) -> Option<Arc<[CachedListingEntry]>> {
        self.0.retain(|(stamp, _)| stamp.0 != now.0 || *stamp == now);
        self.0.iter().find(|(stamp, _)| *stamp == now).map(|(_, entries)| Arc::clone(entries))
    }

    pub fn forget(&mut self, directory: InodeId) {
        self.0.retain(|(stamp, _)| stamp.0 != directory);
    }

    pub fn keep(&mut self, PartialCachedListing(stamp, entries): PartialCachedListing) {
        if entries.len() < ENTRIES_MIN {
            return;
        }
        self.forget(stamp.0);
        self.0.push_back((stamp, entries.into()));
        while self.0.iter().map(|(_, entries)| entries.len()).sum::<usize>() > ENTRIES_MAX {
            self.0.pop_front();
        }
    }
}
