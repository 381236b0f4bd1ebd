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
pub(super) struct Stamp(InodeId, Time, Time);

impl Stamp {
    pub fn of(directory: &Attributes) -> Stamp {
        Stamp(directory.inode, directory.mtime, directory.changed_at)
    }
}

#[derive(Debug, Clone)]
pub(super) struct KeptEntry {
    pub name: Bytes,
    pub inode: InodeId,
    pub number: NodeId,
}

/// The names that a listing has read so far.
#[derive(Debug)]
pub(super) struct Gathered(Stamp, Vec<KeptEntry>);

impl Gathered {
    pub fn new(stamp: Stamp) -> Gathered {
        Gathered(stamp, Vec::new())
    }

    /// Adds a page that starts at entry `at`. Returns `None` if the listing is not sequential or is too long.
    pub fn add(mut self, at: u64, page: &[Listed]) -> Option<Gathered> {
        let at =
            usize::try_from(at).ok().filter(|&at| at <= self.1.len() && at + page.len() <= ENTRIES_MAX)?;
        self.1.truncate(at);
        self.1.extend(page.iter().map(|Listed { name, inode, found }| {
            let identity = found.as_ref().map_or(0, |found| found.attributes.identity);
            // Copy the name, because it shares the buffer of its whole page.
            KeptEntry { name: Bytes::copy_from_slice(name), inode: *inode, number: number(*inode, identity) }
        }));
        Some(self)
    }
}

#[derive(Debug, Default)]
pub(super) struct Kept(VecDeque<(Stamp, Arc<[KeptEntry]>)>);

impl Kept {
    pub fn has(&self, directory: InodeId) -> bool {
        self.0.iter().any(|(stamp, _)| stamp.0 == directory)
    }

    /// Returns the cached names of a directory whose current stamp is `now`. Outdated listings of that
    /// directory are dropped.
    pub fn get(&mut self, now: Stamp) -> Option<Arc<[KeptEntry]>> {
        self.0.retain(|(stamp, _)| stamp.0 != now.0 || *stamp == now);
        self.0.iter().find(|(stamp, _)| *stamp == now).map(|(_, entries)| Arc::clone(entries))
    }

    pub fn forget(&mut self, directory: InodeId) {
        self.0.retain(|(stamp, _)| stamp.0 != directory);
    }

    pub fn keep(&mut self, Gathered(stamp, entries): Gathered) {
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
