//! Lets a sync between two clusters skip whatever is unchanged in both the source and the destination since
//! an earlier sync.
//!
//! A destination directory is *known* if the earlier sync left it as the copy of its original. Within a known
//! directory, a pair of source and destination subdirectories with the same name is also known if both have
//! had that name ever since. This check reads only the directories' totals, not their history.
//!
//! Both the source and the destination are checked for changes, so anything that an interrupted sync or
//! another program has done to the destination is compared again.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use eggs_client::{Census, Changes, ChildChanges, Entry};
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::transfer::Transfer;
use crate::transfer::hard_links::LinkedFile;

/// Maximum number of deferred hard links that are tracked individually. Once this limit is reached, the whole
/// tree is searched for the files' other names, without first checking whether each link needs that search.
const WAITING_LINKS_MAX: usize = 1 << 16;

/// The source or the destination of a sync, and the instant after which its changes must be compared.
pub(crate) struct Since {
    pub(crate) census: Census,
    pub(crate) time: Time,
}

/// Information about the earlier sync.
pub(crate) struct PreviousSync {
    /// The source, with the instant that the earlier sync copied.
    source: Since,
    /// The destination, with the instant at which the earlier sync began.
    destination: Since,
    /// Maps source directories to their known copies, regardless of their names. Contains the root of the
    /// sync, and the directories that were moved in both the source and the destination.
    copies: HashMap<InodeId, InodeId>,
    /// Whether unchanged directories are compared too.
    pub(crate) compares_everything: bool,
    pass: Mutex<IncrementalSyncPass>,
    waiting_links: Mutex<HashSet<LinkedFile>>,
}

/// One pass over the tree. Several may be needed, because a new hard link does not mark the directories with
/// the file's other names as changed. The link is deferred until one of those names is found, or else it
/// would be copied as a separate file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IncrementalSyncPass {
    /// Visits the changed directories.
    First,
    /// Visits the whole tree, to find the other names of files whose new hard links were deferred.
    Search,
    /// Visits the changed directories, without deferring any hard links.
    Last,
}

/// The changes in a directory since an earlier sync copied it.
pub(crate) struct KnownDirectoryChanges {
    /// Whether the directory's names or files have changed in the source or the destination, so that it must
    /// be listed.
    pub(crate) is_changed: bool,
    /// The subdirectories that are still paired with their copies from the earlier sync, by name.
    pub(crate) pairs: BTreeMap<Bytes, KnownDirectoryPair>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct KnownDirectoryPair {
    pub(crate) original: InodeId,
    pub(crate) copy: InodeId,
    /// Whether anything has changed in or below the original directory or its copy.
    pub(crate) has_changes: bool,
}

impl PreviousSync {
    pub(crate) fn source_time(&self) -> Time {
        self.source.time
    }

    pub(crate) fn new(source: Since, destination: Since, copies: HashMap<InodeId, InodeId>) -> PreviousSync {
        PreviousSync {
            source,
            destination,
            copies,
            compares_everything: false,
            pass: Mutex::new(IncrementalSyncPass::First),
            waiting_links: Mutex::default(),
        }
    }

    /// Returns the changes in a directory since the earlier sync copied it, or `None` if `original` and
    /// `copy` must be compared recursively. `paired` is the copy named by the [`KnownDirectoryPair`] of
    /// `original`.
    pub(crate) async fn known(
        &self,
        original: InodeId,
        copy: InodeId,
        paired: Option<InodeId>,
    ) -> eggs_client::Result<Option<KnownDirectoryChanges>> {
        let is_known = paired == Some(copy) || self.copies.get(&original) == Some(&copy);
        if !is_known || self.compares_everything || *self.pass.lock() == IncrementalSyncPass::Search {
            return Ok(None);
        }
        let (from, to) = tokio::try_join!(
            self.source.census.changes(original, self.source.time),
            self.destination.census.changes(copy, self.destination.time),
        )?;
        Ok(from.zip(to).map(|(from, to)| KnownDirectoryChanges::of(from, to)))
    }

    /// Returns whether copying a file is deferred to [`IncrementalSyncPass::Last`], because the destination may have it
    /// under another name.
    pub(crate) fn holds_back(&self, transfer: &Transfer, entry: &Entry) -> bool {
        let is_old = entry.metadata.as_ref().is_some_and(|file| file.created_at <= self.source.time);
        let Some(file) = LinkedFile::of_entry(entry).filter(|_| is_old) else { return false };
        if *self.pass.lock() == IncrementalSyncPass::Last || transfer.has_met(file) {
            return false;
        }
        let mut waiting = self.waiting_links.lock();
        if waiting.len() < WAITING_LINKS_MAX {
            waiting.insert(file);
        }
        true
    }

    /// Ends a pass over the tree. Returns whether deferred hard links need another pass.
    pub(crate) fn next_pass(&self, transfer: &Transfer) -> bool {
        let waiting = self.waiting_links.lock();
        let mut pass = self.pass.lock();
        let is_needed = *pass != IncrementalSyncPass::Last && !waiting.is_empty();
        let lacks_some =
            waiting.len() == WAITING_LINKS_MAX || waiting.iter().any(|file| !transfer.has_met(*file));
        *pass = if *pass == IncrementalSyncPass::First && lacks_some {
            IncrementalSyncPass::Search
        } else {
            IncrementalSyncPass::Last
        };
        is_needed
    }
}

impl KnownDirectoryChanges {
    fn of(source: Changes, destination: Changes) -> KnownDirectoryChanges {
        let has_stayed = |child: &ChildChanges| !child.is_deleted && !child.is_new;
        let copies = destination.directories.into_iter().filter(has_stayed);
        let copies = copies.map(|copy| (copy.name.clone(), copy)).collect::<HashMap<_, _>>();
        let pair = |original: ChildChanges| {
            let copy = copies.get(&original.name)?;
            let has_changes = original.has_changes || copy.has_changes;
            Some((
                original.name,
                KnownDirectoryPair { original: original.inode, copy: copy.inode, has_changes },
            ))
        };
        KnownDirectoryChanges {
            is_changed: source.is_changed || destination.is_changed,
            pairs: source.directories.into_iter().filter(has_stayed).filter_map(pair).collect(),
        }
    }
}
