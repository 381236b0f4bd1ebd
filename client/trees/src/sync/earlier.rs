//! Lets a sync between two clusters skip what has changed at neither end since an earlier one.
//!
//! A directory of the destination is *known* if the earlier sync has left it as the copy of its original. Two
//! directories with one name in a known one are known, too, if both have had that name since. Only the totals
//! are read for this, not the history.
//!
//! Both ends are asked. So whatever an interrupted sync or another program has done to the destination is
//! compared again.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use eggs_client::{Census, Changes, ChildChanges, Entry};
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::transfer::Transfer;
use crate::transfer::hard_links::LinkedFile;

/// With more new hard links than this, the whole tree is searched without a look at each.
const WAITING_LINKS_MAX: usize = 1 << 16;

/// One end, and the instant after which its changes count.
pub(crate) struct Since {
    pub(crate) census: Census,
    pub(crate) time: Time,
}

/// What is known of the earlier sync.
pub(crate) struct Earlier {
    /// The instant that it has copied.
    source: Since,
    /// The instant at which it began.
    destination: Since,
    /// Known directories by their originals, whatever their names are: the top, and those that were moved at
    /// both ends.
    copies: HashMap<InodeId, InodeId>,
    pass: Mutex<Pass>,
    waiting_links: Mutex<HashSet<LinkedFile>>,
}

/// A new hard link does not count as a change of the directories with the other names of its file. So it
/// waits until one of those is found, or else it would become a file of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Visits what has changed.
    First,
    /// Visits the whole tree, to find the other names.
    Search,
    /// Visits what has changed, and no link waits.
    Last,
}

/// What has changed in a known directory.
pub(crate) struct Known {
    /// Its names or files have changed at one of the ends, so it must be listed.
    pub(crate) is_changed: bool,
    /// The known directories in it, by name.
    pub(crate) pairs: BTreeMap<Bytes, Pair>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Pair {
    pub(crate) original: InodeId,
    pub(crate) copy: InodeId,
    /// Something in or below one of them has changed.
    pub(crate) has_changes: bool,
}

impl Earlier {
    pub(crate) fn source_time(&self) -> Time {
        self.source.time
    }

    pub(crate) fn new(source: Since, destination: Since, copies: HashMap<InodeId, InodeId>) -> Earlier {
        Earlier {
            source,
            destination,
            copies,
            pass: Mutex::new(Pass::First),
            waiting_links: Mutex::default(),
        }
    }

    /// `paired` is the copy that the [`Pair`] of `original` names. `None`: the two must be compared with all
    /// that is below them.
    pub(crate) async fn known(
        &self,
        original: InodeId,
        copy: InodeId,
        paired: Option<InodeId>,
    ) -> eggs_client::Result<Option<Known>> {
        let is_known = paired == Some(copy) || self.copies.get(&original) == Some(&copy);
        if !is_known || *self.pass.lock() == Pass::Search {
            return Ok(None);
        }
        let (from, to) = tokio::try_join!(
            self.source.census.changes(original, self.source.time),
            self.destination.census.changes(copy, self.destination.time),
        )?;
        Ok(from.zip(to).map(|(from, to)| Known::of(from, to)))
    }

    /// Whether a file that must be copied waits for [`Pass::Last`], because the destination may have it under
    /// another name.
    pub(crate) fn holds_back(&self, transfer: &Transfer, entry: &Entry) -> bool {
        let is_old = entry.metadata.as_ref().is_some_and(|file| file.created_at <= self.source.time);
        let Some(file) = LinkedFile::of_entry(entry).filter(|_| is_old) else { return false };
        if *self.pass.lock() == Pass::Last || transfer.has_met(file) {
            return false;
        }
        let mut waiting = self.waiting_links.lock();
        if waiting.len() < WAITING_LINKS_MAX {
            waiting.insert(file);
        }
        true
    }

    /// Ends a pass. Returns whether hard links need another one.
    pub(crate) fn next_pass(&self, transfer: &Transfer) -> bool {
        let waiting = self.waiting_links.lock();
        let mut pass = self.pass.lock();
        let is_needed = *pass != Pass::Last && !waiting.is_empty();
        let lacks_some =
            waiting.len() == WAITING_LINKS_MAX || waiting.iter().any(|file| !transfer.has_met(*file));
        *pass = if *pass == Pass::First && lacks_some { Pass::Search } else { Pass::Last };
        is_needed
    }
}

impl Known {
    fn of(source: Changes, destination: Changes) -> Known {
        let has_stayed = |child: &ChildChanges| !child.is_deleted && !child.is_new;
        let copies = destination.directories.into_iter().filter(has_stayed);
        let copies = copies.map(|copy| (copy.name.clone(), copy)).collect::<HashMap<_, _>>();
        let pair = |original: ChildChanges| {
            let copy = copies.get(&original.name)?;
            let has_changes = original.has_changes || copy.has_changes;
            Some((original.name, Pair { original: original.inode, copy: copy.inode, has_changes }))
        };
        Known {
            is_changed: source.is_changed || destination.is_changed,
            pairs: source.directories.into_iter().filter(has_stayed).filter_map(pair).collect(),
        }
    }
}
