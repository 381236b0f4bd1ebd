//! Finds the entries that a walk of a live tree has missed because they were moved.
//!
//! A walk lists one page at a time. It never sees an entry that moves from a part of the tree that is still
//! ahead to a part that has been listed. Such an entry was in the tree both at the start and at the end of
//! the walk, so history reveals it. Only the directories that have changed are listed again.
//!
//! If that history is not kept, a moved entry cannot be told from a new one. Every entry that the walk has not
//! listed is then unexplained.

pub(crate) mod local;

use std::collections::HashMap;

use bytes::Bytes;
use eggs_client::{Client, Entry, ListOptions, View};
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

/// An entry that the tree has at some instant, and that the walk has not listed.
struct UnlistedEntry {
    directory: InodeId,
    name: Bytes,
    inode: InodeId,
    path: TreePath,
}

struct UnlistedEntries {
    entries: Vec<UnlistedEntry>,
    /// Whether the whole tree could be read at that instant.
    is_complete: bool,
}

/// The entries that left their places before the walk reached them, by their inodes.
type Departures = HashMap<InodeId, UnlistedEntry>;

/// The current paths of the entries that a walk has not listed.
#[derive(Default)]
pub(crate) struct MissedEntries {
    pub(crate) moved: Vec<String>,
    /// Entries that were either created or moved.
    pub(crate) unexplained: Vec<String>,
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
        let at_start = walk.unlisted(&self.client.at(walk.began), |_| true).await?;
        let departed: Departures = at_start.entries.into_iter().map(|found| (found.inode, found)).collect();
        let mut missed = MissedEntries::default();
        if at_start.is_complete && departed.is_empty() {
            return Ok(missed);
        }
        let is_new = |inode| !departed.contains_key(&inode);
        let mut at_end = walk.unlisted(&self.client.at(ended), is_new).await?;
        if !at_end.is_complete {
            // The end of the walk is not kept, and the present is the closest state.
            at_end = walk.unlisted(&self.client.at(Time::ZERO), is_new).await?;
        }
        for found in at_end.entries {
            if !is_new(found.inode) || self.replaces_moved_file(&found, &departed).await? {
                missed.moved.push(found.path.to_string());
            } else if !at_start.is_complete {
                missed.unexplained.push(found.path.to_string());
            }
        }
        Ok(missed)
    }

    /// Returns whether a file was moved to this name and then saved, which has given it a new inode.
    async fn replaces_moved_file(&self, found: &UnlistedEntry, departed: &Departures) -> Result<bool> {
        let name = &found.name;
        let came_from_elsewhere = |earlier: &Entry| {
            let origin = departed.get(&earlier.target);
            origin.is_some_and(|origin| origin.directory != found.directory || origin.name != name)
        };
        let options = ListOptions { dead: true, prefix: name.clone(), ..ListOptions::default() };
        let mut history = self.client.list_inode(found.directory, options);
        while let Some(Some(page)) = unless_refused(history.next_page().await).about(&found.path)? {
            if page.iter().any(|earlier| earlier.name == name && came_from_elsewhere(earlier)) {
                return Ok(true);
            }
            if page.last().is_some_and(|last| last.name != name) {
                break;
            }
        }
        Ok(false)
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
    /// Returns the entries that the directories have in `view`, and that the walk has not listed. Continues
    /// below such an entry if it is a directory and `descends` returns true for it.
    async fn unlisted(&self, view: &View, descends: impl Fn(InodeId) -> bool) -> Result<UnlistedEntries> {
        let mut unlisted = UnlistedEntries { entries: Vec::new(), is_complete: true };
        let mut pending = self.directories.clone();
        while let Some((directory, above)) = pending.pop() {
            let mut listing = view.list_inode(directory, ListOptions::default());
            loop {
                let page = match listing.next_page().await {
                    Err(error) if error.refusal().is_some() => {
                        unlisted.is_complete &= error.is_not_found();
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
                    if is_directory && descends(entry.target) {
                        pending.push((entry.target, path.clone()));
                    }
                    unlisted.entries.push(UnlistedEntry {
                        directory,
                        name: entry.name,
                        inode: entry.target,
                        path,
                    });
                }
            }
        }
        Ok(unlisted)
    }
}

impl MissedEntries {
    pub(crate) fn is_empty(&self) -> bool {
        self.moved.is_empty() && self.unexplained.is_empty()
    }

    /// Reports the entries. Fails if any is known to have been moved.
    pub(crate) fn report(&self, run: &OperationRun, unexplained: OnUnexplained) -> Result {
        let mut result = Ok(());
        for path in &self.moved {
            let why = "not copied: it was moved while the tree was being read";
            run.tolerate(Error::refused(path, why))?;
            result = Err(Error::incomplete());
        }
        let Some((first, others)) = self.unexplained.split_first() else { return result };
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        let why = "not copied: created or moved while the tree was being read";
        let error = Error::refused(format!("{first}{more}"), why);
        match unexplained {
            OnUnexplained::Warn => run.report(Event::Warning(&error)).and(result),
            OnUnexplained::Fail => run.tolerate(error).and(Err(Error::incomplete())),
        }
    }
}
