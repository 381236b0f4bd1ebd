//! Listings of large directories are kept while the directory has not changed.
//!
//! A listing that has read a whole directory in order leaves its names here, with the directory's times as
//! they were known before it began. The next listing asks only for these times. If they are the same, no name
//! has changed, and it lists what was kept. Attributes of the entries are not kept: a program that wants them
//! continues with pages from the cluster.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::{InodeId, Time};

use crate::attributes::Attributes;
use crate::numbers::{NodeId, number};
use crate::request::Listed;

/// A smaller directory comes in one page, which costs little more than its times.
const ENTRIES_MIN: usize = 256;
/// Of all kept listings together, some 25 MiB. The oldest go first.
const ENTRIES_MAX: usize = 1 << 18;

/// Changes with every name of a directory.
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

    /// Adds a page that begins with entry `at`. `None`: the listing does not read in order, or is too long.
    pub fn add(mut self, at: u64, page: &[Listed]) -> Option<Gathered> {
        let at =
            usize::try_from(at).ok().filter(|&at| at <= self.1.len() && at + page.len() <= ENTRIES_MAX)?;
        self.1.truncate(at);
        self.1.extend(page.iter().map(|Listed { name, inode, found }| {
            let identity = found.as_ref().map_or(0, |found| found.attributes.identity);
            // A copy, because the name shares the buffer of its whole page.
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

    /// The names of a directory that has this stamp now. Older ones are dropped.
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
