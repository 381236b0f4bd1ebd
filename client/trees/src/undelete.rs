//! Restores deleted entries. This module handles a single name, and `tree` handles the contents of a
//! directory.

mod search;
mod tree;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eggs_client::{Client, ClientError, Death, ListOptions, Refusal, Replace};
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use self::search::search;
use self::tree::{ENTRIES_MAX, UndeleteTarget, UndeleteTree};
use crate::copy::CopyTree;
use crate::deleted_path::list_deaths;
use crate::error::{unless_missing, unless_refused};
use crate::options::options;
use crate::run::OperationRun;
use crate::transfer::Transfer;
use crate::{About, ClusterPath, Error, Event, FindOptions, Hint, Observer, Operation, Result, Trees};

options! {
    /// Options of [`Trees::undelete`]. All are off by default.
    pub struct UndeleteOptions {
        /// Restores the entry that had the path at this instant, instead of the most recently deleted one.
        at: Time,
        /// Restores the entry to exactly this path. Under the policy `versioning`, a file without hard links
        /// is copied there.
        to: Option<ClusterPath>,
        /// Restores the directory with this inode to the path, wherever it was deleted. Excludes
        /// [`at`](Self::at) and [`to`](Self::to).
        inode: Option<InodeId>,
        /// Restores the contents of a directory, too. With [`at`](Self::at), the directory may still exist.
        recursive: bool,
        /// Deletes existing entries whose names are needed for restored ones.
        replace: bool,
        /// Copies entries that were moved away back to their old location. Requires [`at`](Self::at).
        copy_moved: bool,
        /// Also restores the deleted directories above the path, without their other contents. With
        /// [`to`](Self::to), the entry is taken out of those directories instead. Has no effect with
        /// [`at`](Self::at).
        parents: bool,
        /// Reports the same events and refusals, but changes nothing.
        dry_run: bool,
    }
}

/// Summary of what [`Trees::undelete`] has restored, or would restore in a dry run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undeleted {
    /// The inode that was restored to the path. `None` if the operation failed before that.
    pub inode: Option<InodeId>,
    /// Which of the directory's contents were restored. Set only if the restored inode is a directory that
    /// was restored with its contents.
    pub contents: Option<UndeletedContents>,
    pub directories: u64,
    /// Number of restored entries other than directories.
    pub files: u64,
    pub refused: u64,
    /// Number of entries that were not restored, because they had been moved and remain at their new
    /// location.
    pub elsewhere: u64,
    /// Number of entries that had been moved away, and were copied back.
    pub copied: u64,
}

/// Which contents of a directory are restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndeletedContents {
    /// Everything that was there at this instant and was deleted since.
    AsOf(Time),
    /// The entries deleted by a recursive removal that ran from `since` to `until`. For each name, this is
    /// the last entry before the removal ended, provided that the removal deleted it.
    Removed { since: Time, until: Time },
}

impl UndeletedContents {
    /// Returns the start of the period whose deletions are undone.
    fn since(self) -> Time {
        match self {
            UndeletedContents::AsOf(at) => at.next(),
            UndeletedContents::Removed { since, .. } => since,
        }
    }

    /// Returns the exclusive end of the period whose deletions are undone. Unset if there is no upper bound.
    fn until(self) -> Time {
        match self {
            UndeletedContents::AsOf(_) => Time::ZERO,
            UndeletedContents::Removed { until, .. } => until.next(),
        }
    }
}

impl Trees {
    /// Undoes the latest deletion of a name. History does not change, and still shows when the name was
    /// missing.
    ///
    /// Reports [`Event::Undeleted`](crate::Event::Undeleted) for each entry, and
    /// [`Event::StaysElsewhere`](crate::Event::StaysElsewhere) for entries that were moved away instead of
    /// deleted. An interrupted recursive call resumes when it is repeated.
    pub fn undelete<'a>(
        &'a self,
        path: &'a ClusterPath,
        options: &'a UndeleteOptions,
    ) -> Operation<'a, Undeleted> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let mut undeleted = Undeleted::default();
            let result = undelete(&run, path, options, &mut undeleted).await;
            run.finish(result, undeleted)
        })
    }
}

impl Trees {
    /// Returns how many files are deleted in and below the directory at `path`, each name counted once. The
    /// count stops at `limit`.
    pub fn deleted_files<'a>(&'a self, path: &'a ClusterPath, limit: u64) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let counter = DeletedFileCounter { count: Arc::default(), limit };
            let trees = Trees::new(&self.client).observer(counter.clone());
            let options = FindOptions::new().deleted(true);
            match trees.find(&self.client.at(Time::ZERO), path, &options).await {
                Err(failed) if !counter.has_stopped() => Err(failed.into()),
                _ => Ok(counter.count.load(Relaxed).min(limit)),
            }
        })
    }
}

#[derive(Clone)]
struct DeletedFileCounter {
    count: Arc<AtomicU64>,
    limit: u64,
}

impl Observer for DeletedFileCounter {
    fn event(&self, event: Event<'_>) {
        if matches!(event, Event::MatchedDeleted { metadata, .. } if !metadata.is_directory()) {
            self.count.fetch_add(1, Relaxed);
        }
    }

    fn has_stopped(&self) -> bool {
        self.count.load(Relaxed) >= self.limit
    }
}

/// The inode that was restored to the path, and which of its contents to restore next.
type Top = (InodeId, Option<UndeletedContents>);

async fn undelete(
    run: &OperationRun,
    path: &ClusterPath,
    options: &UndeleteOptions,
    undeleted: &mut Undeleted,
) -> Result {
    let &UndeleteOptions { at, replace, dry_run, .. } = options;
    if options.copy_moved && at.is_unset() {
        return Err(Error::invalid(
            "entries that were moved elsewhere can only be copied if a point in time is given",
        ));
    }
    let copies = if replace { Replace::File } else { Replace::Refuse };
    let mut tree = UndeleteTree {
        run: run.clone(),
        // This value is provisional. Which contents to restore is known only once the directory itself has
        // been restored.
        contents: UndeletedContents::AsOf(at),
        replace,
        copier: options
            .copy_moved
            .then(|| Arc::new(CopyTree::exact(Transfer::new(run), &run.client().at(at), copies))),
        dry_run,
        done: Mutex::default(),
        moved: Mutex::default(),
    };
    let (inode, contents) = if let Some(inode) = options.inode {
        undelete_inode(&tree, inode, path, options).await?
    } else if let Some(top) = living_directory(run.client(), path, options).await? {
        top
    } else {
        undelete_name(&tree, path, options).await?
    };
    let contents = contents.filter(|_| options.recursive && inode.is_directory());
    tree.contents = contents.unwrap_or(tree.contents);
    let tree = Arc::new(tree);
    // Pass the inode itself in place of its parent directory, which matters only for restoring the name.
    let top = UndeleteTarget { directory: inode, inode, path: options.to.as_ref().unwrap_or(path).into() };
    let result = if contents.is_some() { tree.all(top).await } else { Ok(()) };
    *undeleted = Undeleted { inode: Some(inode), contents, ..*tree.done.lock() };
    result
}

/// Returns the directory that currently has the name, if there is one and the call is recursive. If no
/// instant is given, only a directory that was already undeleted, perhaps incompletely, counts.
async fn living_directory(
    client: &Client,
    path: &ClusterPath,
    options: &UndeleteOptions,
) -> Result<Option<Top>> {
    let at = options.at;
    if !options.recursive || options.to.is_some() || path.is_root() && at.is_unset() {
        return Ok(None);
    }
    if at.is_unset() {
        let undone = unless_refused(undone_removal(client, path).await).about(path)?.flatten();
        return Ok(
            undone.map(|(inode, since, until)| (inode, Some(UndeletedContents::Removed { since, until })))
        );
    }
    match client.resolve(path).await {
        Ok(inode) if inode.is_directory() => {
            // Accept the existing directory only if it is the one that had the path at the instant `at`.
            let then = client.resolve_at(path, at).await.about(path)?;
            Ok((then.inode == inode).then_some((inode, Some(UndeletedContents::AsOf(at)))))
        }
        Err(error) if !matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory)) => {
            Err(Error::of(path, error))
        }
        _ => Ok(None),
    }
}

/// Like [`Client::undone_removal`], but estimates the start of a removal that has not recorded it. Only the top
/// directory of `eggsctl rm -r` has that record.
async fn undone_removal(
    client: &Client,
    path: &ClusterPath,
) -> eggs_client::Result<Option<(InodeId, Time, Time)>> {
    let recorded = client.undone_removal(path).await?;
    let inode = client.stat(path).await?.inode;
    if recorded.is_some() || !inode.is_directory() {
        return Ok(recorded);
    }
    let mut deaths = client.list_deaths(path, Time::ZERO).await?;
    let mut last = None;
    while let Some(death) = deaths.next().await? {
        if death.target == inode {
            last = Some(death);
        }
    }
    let Some(death) = last else { return Ok(None) };
    // A directory that still had entries then was moved away and back, not removed.
    let mut entries =
        client.at(Time(death.died_at.0.saturating_sub(1))).list_inode(inode, ListOptions::default());
    while let Some(page) = entries.next_page().await? {
        if !page.is_empty() {
            return Ok(None);
        }
    }
    Ok(Some((inode, client.removal_began(&death).await?, death.died_at)))
}

/// Restores a removed directory to the path. In a recursive call, the directory may already be at the path
/// and lack only its contents.
async fn undelete_inode(
    tree: &UndeleteTree,
    inode: InodeId,
    path: &ClusterPath,
    options: &UndeleteOptions,
) -> Result<Top> {
    if !options.at.is_unset() || options.to.is_some() {
        return Err(Error::invalid("an inode cannot be combined with a point in time or a second path"));
    }
    path.name().ok_or_else(|| Error::refused(path, "file exists"))?;
    let client = tree.run.client();
    let what = format!("inode {inode}");
    let death = client.last_death(inode).await.about(&what)?;
    let since = client.removal_began(&death).await.about(&what)?;
    if death.owned {
        let above = path.parent();
        let directory = client.directory(&above).await.about(&above)?.inode();
        tree.one(&death, &UndeleteTarget { directory, inode, path: path.into() }).await?;
    } else if !options.recursive || unless_refused(client.resolve(path).await).about(path)? != Some(inode) {
        return Err(Error::refused(&what, "is not deleted"));
    }
    Ok((inode, Some(UndeletedContents::Removed { since, until: death.died_at })))
}

/// Restores the entry at `path` itself, without the contents of a directory.
async fn undelete_name(tree: &UndeleteTree, path: &ClusterPath, options: &UndeleteOptions) -> Result<Top> {
    let client = tree.run.client();
    let at = options.at;
    let (inode, mut directory, death) = match client.death_of(path, at).await {
        Ok(death) => (death.target, death.directory, Some(death)),
        Err(error) if error.is_not_found() && at.is_unset() => {
            let Some(death) = death_in_deleted_directory(client, path, options).await? else {
                return Err(not_found(client, path, options, error).await);
            };
            let directory = match options.to {
                Some(_) => death.directory,
                None => restore_parents(tree, &path.parent(), death.directory).await?,
            };
            (death.target, directory, Some(death))
        }
        Err(error) if error.refusal() == Some(Refusal::NotOwned) && !at.is_unset() => {
            let there = client.resolve_at(path, at).await.about(path)?;
            // The entry was most likely renamed to somewhere nearby.
            let near = (there.directory, &(&path.parent()).into());
            let mut found =
                search(&tree.run, near, at.next(), BTreeSet::from([there.inode]), ENTRIES_MAX).await?;
            let death = found.deaths.remove(&there.inode);
            if death.is_none() && !options.copy_moved {
                return Err(Error::of(path, error).with_hint(Hint::CopyMoved));
            }
            (there.inode, there.directory, death)
        }
        Err(error) => return Err(Error::of(path, error)),
    };
    let to = options.to.as_ref().unwrap_or(path);
    to.name().ok_or_else(|| Error::refused(to, "file exists"))?;
    if options.to.is_some() {
        let above = to.parent();
        directory = client.directory(&above).await.about(&above)?.inode();
    }
    let node = UndeleteTarget { directory, inode, path: to.into() };
    let Some(death) = death else {
        if inode.is_directory() && !options.recursive {
            return Err(Error::refused(path, "is a directory").with_hint(Hint::UndeleteRecursively));
        }
        tree.elsewhere(&node, None).await?;
        // The moved entry was copied back with all its contents, so there is nothing more to restore.
        return Ok((inode, None));
    };
    if death.target.is_link() && !at.is_unset() {
        tree.check_unwritten(&client.at(at).stat(path).await.about(path)?, &path.into()).await?;
    }
    // Determine which contents to restore before restoring the directory, because the directory's own
    // deletion marks the end of the recursive removal.
    let contents = if !at.is_unset() {
        Some(UndeletedContents::AsOf(at))
    } else if inode.is_directory() && options.recursive {
        let since = client.removal_began(&death).await.about(path)?;
        Some(UndeletedContents::Removed { since, until: death.died_at })
    } else {
        None
    };
    Ok((tree.one(&death, &node).await?, contents))
}

/// Returns the latest deletion of `path` in the deleted directories that had its parent's path.
async fn death_in_deleted_directory(
    client: &Client,
    path: &ClusterPath,
    options: &UndeleteOptions,
) -> Result<Option<Death>> {
    if !options.parents || path.is_root() {
        return Ok(None);
    }
    let mut latest: Option<Death> = None;
    for mut deaths in unless_refused(list_deaths(client, path).await).about(path)?.unwrap_or_default() {
        while let Some(death) = deaths.next().await.about(path)? {
            if death.owned && latest.as_ref().is_none_or(|latest| latest.died_at < death.died_at) {
                latest = Some(death);
            }
        }
    }
    Ok(latest)
}

/// Returns the directory at `path`. If there is none, restores the deleted directory `inode` there, and likewise
/// the directories above it.
async fn restore_parents(tree: &UndeleteTree, path: &ClusterPath, mut inode: InodeId) -> Result<InodeId> {
    let client = tree.run.client();
    let mut missing = Vec::new();
    let mut above = path.clone();
    let mut directory = loop {
        if let Some(found) = unless_missing(client.directory(&above).await).about(&above)? {
            break found.inode();
        }
        let death = client.last_death(inode).await.about(&above)?;
        inode = death.directory;
        let parent = above.parent();
        missing.push((death, std::mem::replace(&mut above, parent)));
    };
    for (death, path) in missing.iter().rev() {
        directory =
            tree.one(death, &UndeleteTarget { directory, inode: death.target, path: path.into() }).await?;
    }
    Ok(directory)
}

/// Builds an error that explains why there is nothing to undelete at the path.
async fn not_found(
    client: &Client,
    path: &ClusterPath,
    options: &UndeleteOptions,
    error: ClientError,
) -> Error {
    if options.recursive && client.resolve(path).await.is_ok_and(InodeId::is_directory) {
        return Error::of(path, error).with_hint(Hint::UndeleteAt);
    }
    let mut above = path.parent();
    while !above.is_root() && client.resolve(&above).await.is_err_and(|gone| gone.is_not_found()) {
        if client.death_of(&above, options.at).await.is_ok() {
            return Error::refused(&above, "was deleted, too").with_hint(Hint::UndeleteParent);
        }
        above = above.parent();
    }
    Error::of(path, error)
}
