//! Finds the entries that a walk of a live tree has missed because they were moved.
//!
//! A walk lists one page at a time. It never sees an entry that moves from a part of the tree that is still
//! ahead to a part that has been listed. Such an entry was in the tree both at the start and at the end of
//! the walk, so history reveals it. Only the directories that have changed are listed again.

use std::collections::HashSet;
use std::fmt::Display;

use eggs_client::{Client, ListOptions, View};
use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::error::unless_refused;
use crate::placeholders::is_uploads;
use crate::run::OperationRun;
use crate::{About, Error, Result, TreePath};

/// Records what a walk has listed, at eight bytes for each entry.
pub(crate) struct MoveCheck {
    client: Client,
    walk: Mutex<ListedTree>,
}

#[derive(Default)]
struct ListedTree {
    began: Time,
    directories: Vec<(InodeId, TreePath)>,
    entries: Vec<InodeId>,
}

impl MoveCheck {
    /// Returns `None` for a view of history, in which nothing moves.
    pub(crate) fn new(view: &View) -> Option<MoveCheck> {
        let client = view.client().clone();
        let walk = Mutex::new(ListedTree { began: client.now(), ..ListedTree::default() });
        view.time().is_unset().then_some(MoveCheck { client, walk })
    }

    pub(crate) fn note_directory(&self, directory: InodeId, path: &TreePath) {
        self.walk.lock().directories.push((directory, path.clone()));
    }

    /// Records listed entries, whether or not they are copied.
    pub(crate) fn note_entries(&self, entries: impl Iterator<Item = InodeId>) {
        self.walk.lock().entries.extend(entries);
    }

    /// Returns the current paths of the entries that the walk has missed, and starts recording the next walk.
    pub(crate) async fn finish(&self, run: &OperationRun) -> Result<Vec<TreePath>> {
        // Choose the instant first, so that every directory that has changed by then is found.
        let ended = self.client.now();
        let next = ListedTree { began: ended, ..ListedTree::default() };
        let mut walk = std::mem::replace(&mut *self.walk.lock(), next);
        walk.directories = self.changed(run, std::mem::take(&mut walk.directories), walk.began).await?;
        if walk.directories.is_empty() {
            return Ok(Vec::new());
        }
        walk.entries.sort_unstable();
        let mut departed = HashSet::new();
        let note_departed = |inode, _: &TreePath| departed.insert(inode);
        walk.visit_unlisted(&self.client.at(walk.began), note_departed).await?;
        let mut missed = Vec::new();
        if !departed.is_empty() {
            let note_missed = |inode, path: &TreePath| {
                let is_missed = departed.contains(&inode);
                missed.extend(is_missed.then(|| path.clone()));
                !is_missed
            };
            walk.visit_unlisted(&self.client.at(ended), note_missed).await?;
        }
        Ok(missed)
    }

    /// Returns the directories that may have changed since `began`.
    async fn changed(
        &self,
        run: &OperationRun,
        directories: Vec<(InodeId, TreePath)>,
        began: Time,
    ) -> Result<Vec<(InodeId, TreePath)>> {
        let since = began.saturating_sub(CLOCK_OFFSET_MAX);
        let changed = &Mutex::new(Vec::new());
        let check = |(directory, path): (InodeId, TreePath)| async move {
            let found = unless_refused(self.client.stat_inode(directory).await).about(&path)?;
            if found.is_none_or(|found| found.changed_at >= since) {
                changed.lock().push((directory, path));
            }
            Ok(())
        };
        run.each(directories, check).await?;
        Ok(std::mem::take(&mut *changed.lock()))
    }
}

impl ListedTree {
    /// Calls `visit` for each entry that the directories have in `view`, and that the walk has not listed.
    /// Continues below such an entry if it is a directory and `visit` returns true. History that cannot be
    /// read is skipped.
    async fn visit_unlisted(&self, view: &View, mut visit: impl FnMut(InodeId, &TreePath) -> bool) -> Result {
        let mut pending = self.directories.clone();
        while let Some((directory, above)) = pending.pop() {
            let mut listing = view.list_inode(directory, ListOptions::default());
            while let Some(page) = unless_refused(listing.next_page().await).about(&above)?.flatten() {
                for entry in page {
                    let is_directory = entry.target.is_directory();
                    if self.entries.binary_search(&entry.target).is_ok()
                        || is_uploads(&entry.name, is_directory)
                    {
                        continue;
                    }
                    let path = above.join(&entry.name);
                    if visit(entry.target, &path) && is_directory {
                        pending.push((entry.target, path));
                    }
                }
            }
        }
        Ok(())
    }
}

/// Reports the paths that a copy has missed. Fails if there are any.
pub(crate) fn report(run: &OperationRun, missed: impl IntoIterator<Item = impl Display>) -> Result {
    let mut result = Ok(());
    for path in missed {
        run.tolerate(Error::refused(path, "not copied: it was moved while the tree was being read"))?;
        result = Err(Error::incomplete());
    }
    result
}
