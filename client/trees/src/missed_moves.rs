//! Finds the entries that a walk of a live tree has missed because they were moved.
//!
//! A walk lists one page at a time. It never sees an entry that moves from a part of the tree that is still
//! ahead to a part that has been listed. Such an entry was in the tree both at the start and at the end of
//! the walk, so history reveals it. Only the directories that have changed are listed again.
//!
//! If that history is not kept, a moved entry cannot be told from a new one. Every entry that the walk has not
//! listed is then unexplained.

use std::collections::HashSet;

use eggs_client::{Client, ListOptions, View};
use eggs_proto::limits::CLOCK_OFFSET_MAX;
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::error::unless_refused;
use crate::placeholders::is_uploads;
use crate::run::OperationRun;
use crate::{About, Error, Event, Result, TreePath};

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

/// The current paths of the entries that a walk has not listed.
#[derive(Default)]
pub(crate) struct MissedEntries {
    moved: Vec<TreePath>,
    /// Entries that were either created or moved.
    unexplained: Vec<TreePath>,
}

/// How a copy reports entries that were either created or moved while it was running.
#[derive(Clone, Copy)]
pub(crate) enum OnUnexplained {
    Warn,
    Fail,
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

    /// Returns the entries that the walk has missed, and starts recording the next walk.
    pub(crate) async fn finish(&self, run: &OperationRun) -> Result<MissedEntries> {
        // Choose the instant first, so that every directory that has changed by then is found.
        let ended = self.client.now();
        let next = ListedTree { began: ended, ..ListedTree::default() };
        let mut walk = std::mem::replace(&mut *self.walk.lock(), next);
        walk.directories = self.changed(run, std::mem::take(&mut walk.directories), walk.began).await?;
        if walk.directories.is_empty() {
            return Ok(MissedEntries::default());
        }
        walk.entries.sort_unstable();
        let mut departed = HashSet::new();
        let note_departed = |inode, _: &TreePath| departed.insert(inode);
        let knows_departures = walk.visit_unlisted(&self.client.at(walk.began), note_departed).await?;
        let mut missed = MissedEntries::default();
        if knows_departures && departed.is_empty() {
            return Ok(missed);
        }
        // If the end of the walk is not kept either, the present is the closest state.
        for at in [ended, Time::ZERO] {
            missed = MissedEntries::default();
            let note_missed = |inode, path: &TreePath| {
                let is_moved = departed.contains(&inode);
                if is_moved {
                    missed.moved.push(path.clone());
                } else if !knows_departures {
                    missed.unexplained.push(path.clone());
                }
                !is_moved
            };
            if walk.visit_unlisted(&self.client.at(at), note_missed).await? {
                break;
            }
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
    /// Continues below such an entry if it is a directory and `visit` returns true. Returns false if part
    /// of the view could not be read.
    async fn visit_unlisted(
        &self,
        view: &View,
        mut visit: impl FnMut(InodeId, &TreePath) -> bool,
    ) -> Result<bool> {
        let mut is_complete = true;
        let mut pending = self.directories.clone();
        while let Some((directory, above)) = pending.pop() {
            let mut listing = view.list_inode(directory, ListOptions::default());
            loop {
                let page = match listing.next_page().await {
                    Err(error) if error.refusal().is_some() => {
                        is_complete &= error.is_not_found();
                        None
                    }
                    page => page.about(&above)?,
                };
                let Some(page) = page else { break };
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
        Ok(is_complete)
    }
}

impl MissedEntries {
    pub(crate) fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.unexplained.is_empty()
    }

    /// Reports the entries, with `top` before each path. Fails if any is known to have been moved.
    pub(crate) fn report(&self, run: &OperationRun, top: &str, unexplained: OnUnexplained) -> Result {
        let mut result = Ok(());
        for path in &self.moved {
            let why = "not copied: it was moved while the tree was being read";
            run.tolerate(Error::refused(format!("{top}{path}"), why))?;
            result = Err(Error::incomplete());
        }
        let Some((first, others)) = self.unexplained.split_first() else { return result };
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        let why = "not copied: created or moved while the tree was being read";
        let error = Error::refused(format!("{top}{first}{more}"), why);
        match unexplained {
            OnUnexplained::Warn => run.report(Event::Warning(&error)).and(result),
            OnUnexplained::Fail => run.tolerate(error).and(Err(Error::incomplete())),
        }
    }
}
