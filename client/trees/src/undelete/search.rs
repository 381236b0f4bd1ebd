//! Locates entries that were moved to other names, whether they still exist or were deleted there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use eggs_client::{Death, Entry, ListOptions};
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::error::unless_missing;
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{About, Result, TreePath};

#[derive(Debug, Default)]
pub(super) struct MovedEntryLocations {
    /// For each deleted inode, the deleted directory entry that owns it.
    pub(super) deaths: BTreeMap<InodeId, Death>,
    /// The current path of each inode that still exists.
    pub(super) living: BTreeMap<InodeId, TreePath>,
    /// Number of entries read so far.
    entries: usize,
}

/// Searches a directory tree for the `wanted` inodes, among current entries and those deleted after `since`.
/// Reads at most `entries_max` entries.
pub(super) async fn search(
    run: &OperationRun,
    (directory, path): (InodeId, &TreePath),
    since: Time,
    wanted: BTreeSet<InodeId>,
    entries_max: usize,
) -> Result<MovedEntryLocations> {
    let search = MovedEntrySearch { run: run.clone(), since, wanted, entries_max, found: Mutex::default() };
    let search = Arc::new(search);
    if !search.wanted.is_empty() {
        walk::visit(search.clone(), vec![(directory, path.clone())], run).await?;
    }
    Ok(std::mem::take(&mut *search.found.lock()))
}

/// Returns the target of an entry. For a hard link, also returns the current version, if the listing has it.
pub(super) fn leads_to(entry: &Entry) -> impl Iterator<Item = InodeId> {
    std::iter::once(entry.target).chain(entry.metadata.as_ref().map(|version| version.inode))
}

struct MovedEntrySearch {
    run: OperationRun,
    since: Time,
    wanted: BTreeSet<InodeId>,
    entries_max: usize,
    found: Mutex<MovedEntryLocations>,
}

impl MovedEntrySearch {
    fn is_over(&self) -> bool {
        let found = self.found.lock();
        let is_found = |inode| found.deaths.contains_key(inode) || found.living.contains_key(inode);
        self.wanted.iter().all(is_found) || found.entries >= self.entries_max
    }

    /// Records the locations of the wanted inodes found in a listing page. Returns the page's subdirectories,
    /// each of which appears only once.
    fn take(&self, directory: InodeId, path: &TreePath, page: Vec<Entry>) -> Vec<(InodeId, TreePath)> {
        let mut found = self.found.lock();
        found.entries += page.len();
        let mut below = Vec::new();
        for entry in page.into_iter().filter(|entry| entry.died_at.is_none() || entry.owned) {
            let wanted = leads_to(&entry).find(|inode| self.wanted.contains(inode));
            if wanted.is_none() && !entry.target.is_directory() {
                continue;
            }
            let path = path.join(&entry.name);
            if let Some(wanted) = wanted
                && let Some(death) = Death::of(directory, &entry)
            {
                found.deaths.insert(wanted, death);
            } else if let Some(wanted) = wanted {
                found.living.insert(wanted, path.clone());
            }
            if entry.target.is_directory() {
                below.push((entry.target, path));
            }
        }
        below
    }
}

impl Visitor for MovedEntrySearch {
    type Node = (InodeId, TreePath);

    async fn enter(&self, (directory, path): &mut Self::Node, entered: &mut Entered<Self::Node>) -> Result {
        let dead = ListOptions { dead: true, since: self.since, ..ListOptions::default() };
        for options in [dead, ListOptions::default()] {
            let mut listing = self.run.client().list_inode(*directory, options).with_links();
            // The directory may have been removed or purged in the meantime.
            while !self.is_over()
                && let Some(page) = unless_missing(listing.next_page().await).about(&*path)?.flatten()
            {
                entered.children.extend(self.take(*directory, path, page));
            }
        }
        Ok(())
    }
}
