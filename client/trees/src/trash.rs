//! Finds deleted names anywhere below a path, including inside deleted directories.
//!
//! A name counts as deleted if its last former entry was removed, rather than replaced by a new version or moved
//! away. The totals of directories say where anything was ever deleted, so the searches skip all other trees.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{Census, Client, ClientError, Entry, ListOptions, Listing, SomeNames, Usage};
use eggs_proto::names::UPLOADS;
use eggs_proto::{InodeId, Time};
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;

use crate::deleted_path::{deleted_directories, is_absent};
use crate::error::{unless_missing, unless_refused};
use crate::run::OperationRun;
use crate::walk::{self, Entered, Visitor};
use crate::{About, ClusterPath, Error, Event, FindOptions, ListedEntry, Result, Totals, TreePath, Trees};

const DIRECTORIES_AT_ONCE: usize = 16;
const STATS_AT_ONCE: usize = 32;
/// If a tree has more deleted files than this, its directories are read by time, through their indexes.
const LISTED_WHOLE_MAX: u64 = 4096;
/// The first period that is read from an index. Each further period is `PERIOD_GROWTH` times as long.
const FIRST_PERIOD: Duration = Duration::from_millis(4);
const PERIOD_GROWTH: u32 = 4;

/// One page of the names that were deleted below a directory.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TrashPage {
    /// The deleted entries with their attributes, newest first.
    pub entries: Vec<ListedEntry>,
    /// The value of `before` for the next page, if there may be one.
    pub next: Option<Time>,
}

/// A current or deleted directory in or below which something may have been deleted.
#[derive(Debug, Clone)]
pub(crate) struct DirectoryWithDeletions {
    pub path: TreePath,
    pub inode: InodeId,
    depth: u32,
    usage: Usage,
}

impl DirectoryWithDeletions {
    /// Returns the directory at `path`, and the deleted directories that had that path. Fails if there is none.
    pub(crate) async fn at(client: &Client, census: &Census, path: &ClusterPath) -> Result<Vec<Self>> {
        let mut inodes = deleted_directories(client, path).await.about(path)?;
        match client.directory(path).await {
            Ok(current) => inodes.insert(0, current.inode()),
            Err(error) if is_absent(error.refusal()) && !inodes.is_empty() => {}
            Err(error) => return Err(Error::of(path, error)),
        }
        let mut found = Vec::new();
        for inode in inodes {
            let usage = unless_missing(census.visible_usage(inode).await).about(path)?.unwrap_or_default();
            found.push(DirectoryWithDeletions { path: path.into(), inode, depth: 0, usage });
        }
        Ok(found)
    }

    /// Returns the subdirectories in or below which something was deleted, sorted by name.
    async fn children(&self, census: &Census) -> Result<Vec<Self>> {
        let children = subdirectories_with_deletions(census, self.inode).await.about(&self.path)?;
        let of = |(name, inode, usage): (Bytes, InodeId, Usage)| DirectoryWithDeletions {
            path: self.path.join(&name),
            inode,
            depth: self.depth + 1,
            usage,
        };
        Ok(children.into_iter().map(of).collect())
    }
}

/// Returns the current and deleted subdirectories in or below which something was deleted, sorted by name.
pub(crate) async fn subdirectories_with_deletions(
    census: &Census,
    directory: InodeId,
) -> Result<Vec<(Bytes, InodeId, Usage)>, ClientError> {
    let children = unless_missing(census.visible_children(directory).await)?.unwrap_or_default().into_iter();
    let wanted = children.filter(|child| !child.usage.deleted_at.is_unset() && child.name != UPLOADS);
    Ok(wanted.map(|child| (child.name, child.inode, child.usage)).collect())
}

/// Lists the deleted names of one directory, each with its last entry.
struct DeletedNames<'a> {
    client: &'a Client,
    directory: &'a DirectoryWithDeletions,
    listing: Option<Listing>,
    /// The last entry that was read. Its name may have later entries on the next page.
    last: Option<(Entry, Option<String>)>,
}

impl<'a> DeletedNames<'a> {
    async fn new(
        client: &'a Client,
        directory: &'a DirectoryWithDeletions,
        only: Option<BTreeSet<Bytes>>,
        attributes: bool,
    ) -> Result<DeletedNames<'a>> {
        // A user may not list a directory that only leads to the granted ones.
        let may_list = unless_missing(client.reads_all_of(directory.inode).await).about(&directory.path)?;
        let is_empty = may_list != Some(true) || only.as_ref().is_some_and(BTreeSet::is_empty);
        let options = ListOptions { dead: true, attributes, ..ListOptions::default() };
        let listing = client.list_inode(directory.inode, options).without_asking_others();
        let listing = (!is_empty).then(|| listing.only(only.map(SomeNames::new)));
        Ok(DeletedNames { client, directory, listing, last: None })
    }

    /// Returns the `wanted` names of the next page, which may be none, or `None` at the end.
    async fn next(&mut self, wanted: impl Fn(&Entry) -> bool) -> Result<Option<Vec<ListedEntry>>> {
        let Some(listing) = &mut self.listing else { return Ok(None) };
        let path = &self.directory.path;
        let mut found = Vec::new();
        if let Some(page) = unless_missing(listing.next_page_with_logins().await).about(path)?.flatten() {
            for next in page {
                found.extend(self.last.take().filter(|(last, _)| last.name != next.0.name));
                self.last = Some(next);
            }
        } else {
            found.extend(self.last.take());
            self.listing = None;
        }
        // A placeholder was never visible, so its entry has no lifetime.
        let was_visible = |entry: &Entry| entry.died_at > Some(entry.created_at) && entry.name != UPLOADS;
        found.retain(|(entry, _)| entry.owned && was_visible(entry) && wanted(entry));
        let successors =
            self.current(found.iter().map(|(entry, _)| entry.name.clone()).collect()).await.about(path)?;
        found.retain(|(entry, _)| {
            successors.get(&entry.name).is_none_or(|&since| Some(since) > entry.died_at)
        });
        let listed = |(entry, ended_by): (Entry, Option<String>)| ListedEntry {
            path: path.join(&entry.name),
            entry,
            link: None,
            is_itself: false,
            ended_by,
        };
        Ok(Some(found.into_iter().map(listed).collect()))
    }

    /// Returns since when each of `names` has had its current entry, if it has one.
    async fn current(&self, names: BTreeSet<Bytes>) -> Result<BTreeMap<Bytes, Time>, ClientError> {
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }
        let listing = self.client.list_inode(self.directory.inode, ListOptions::default());
        let entries = unless_missing(listing.only(Some(SomeNames::new(names))).all().await)?;
        Ok(entries.into_iter().flatten().map(|entry| (entry.name, entry.created_at)).collect())
    }
}

/// Fills in the missing attributes of entries. An entry that was purged meanwhile gets none.
async fn add_attributes(client: &Client, entries: &mut [ListedEntry]) -> Result {
    let mut stats = Vec::new();
    for listed in entries.iter_mut().filter(|listed| listed.entry.metadata.is_none()) {
        stats.push(async {
            let found = unless_refused(client.stat_inode(listed.entry.target).await);
            listed.entry.metadata = found.about(&listed.path)?;
            Ok(())
        });
    }
    stream::iter(stats).buffer_unordered(STATS_AT_ONCE).try_collect().await
}

/// Reports the deleted names below `path` that meet the conditions, and adds them to `matched`.
pub(crate) async fn find(
    run: &OperationRun,
    path: &ClusterPath,
    options: &FindOptions,
    matched: &mut Totals,
) -> Result {
    let census = run.client().census_within(Census::PATIENCE).await.about(path)?;
    let mut roots = DirectoryWithDeletions::at(run.client(), &census, path).await?;
    roots.retain(|_| options.max_depth != Some(0));
    let finder = Arc::new(DeletedFinder {
        run: run.clone(),
        census,
        options: options.clone(),
        matched: Mutex::default(),
    });
    let result = walk::visit(finder.clone(), roots, run).await;
    *matched = *finder.matched.lock();
    result
}

struct DeletedFinder {
    run: OperationRun,
    census: Census,
    options: FindOptions,
    matched: Mutex<Totals>,
}

impl Visitor for DeletedFinder {
    type Node = DirectoryWithDeletions;

    async fn enter(&self, node: &mut Self::Node, entered: &mut Entered<Self::Node>) -> Result {
        let client = self.run.client();
        // A pattern usually matches few names, so it is faster to request only their attributes.
        let mut names = DeletedNames::new(client, node, None, self.options.names.is_empty()).await?;
        while let Some(mut page) = names.next(|entry| self.options.matches_name(&entry.name)).await? {
            self.run.check_not_stopped()?;
            add_attributes(client, &mut page).await?;
            for ListedEntry { path, entry, .. } in &page {
                let (Some(metadata), Some(died_at)) = (&entry.metadata, entry.died_at) else { continue };
                if self.options.matches(&entry.name, metadata) {
                    self.matched.lock().count(metadata.inode, Some(metadata));
                    self.run.report(Event::MatchedDeleted { path, metadata, died_at })?;
                }
            }
        }
        if self.options.max_depth.is_none_or(|max| node.depth + 1 < max) {
            entered.children = node.children(&self.census).await?;
        }
        Ok(())
    }
}

/// The newest deleted entries that have been found so far.
struct NewestDeletions {
    before: Time,
    limit: usize,
    /// Entries that were deleted at the same instant stay together, so that an instant can separate two pages.
    by_time: BTreeMap<Time, Vec<ListedEntry>>,
    count: usize,
}

impl NewestDeletions {
    /// Returns the earliest deletion time that can still get into the page.
    fn oldest_wanted(&self) -> Time {
        let oldest = self.by_time.keys().next().filter(|_| self.count >= self.limit);
        oldest.copied().unwrap_or_default()
    }

    fn add(&mut self, listed: ListedEntry) {
        self.by_time.entry(listed.entry.died_at.unwrap_or_default()).or_default().push(listed);
        self.count += 1;
        while let Some(oldest) = self.by_time.first_entry()
            && self.count - oldest.get().len() >= self.limit
        {
            self.count -= oldest.remove().len();
        }
    }
}

impl Trees {
    /// Returns the `limit` names below `path` that were deleted last, before the instant `before` if that is
    /// given. The page is longer if further names were deleted at the same instant as its last one. `path` may be
    /// a deleted directory.
    pub fn trash<'a>(
        &'a self,
        path: &'a ClusterPath,
        before: Option<Time>,
        limit: usize,
    ) -> BoxFuture<'a, Result<TrashPage>> {
        Box::pin(async move {
            let client = &self.client;
            let census = client.census_within(Census::PATIENCE).await.about(path)?;
            let before = before.unwrap_or(Time::MAX);
            let newest = Mutex::new(NewestDeletions {
                before,
                limit: limit.max(1),
                by_time: BTreeMap::new(),
                count: 0,
            });
            let by_last_deletion =
                |found: DirectoryWithDeletions| ((found.usage.deleted_at, found.inode), found);
            let roots = DirectoryWithDeletions::at(client, &census, path).await?;
            let mut waiting: BTreeMap<_, _> = roots.into_iter().map(by_last_deletion).collect();
            loop {
                let oldest_wanted = newest.lock().oldest_wanted();
                let latest = std::iter::from_fn(|| waiting.pop_last()).take(DIRECTORIES_AT_ONCE);
                let batch: Vec<_> =
                    latest.filter(|((at, _), _)| *at >= oldest_wanted).map(|(_, found)| found).collect();
                if batch.is_empty() {
                    break;
                }
                let reads = batch.iter().map(|directory| read_newest(client, &census, directory, &newest));
                waiting.extend(
                    try_join_all(reads.collect::<Vec<_>>())
                        .await?
                        .into_iter()
                        .flatten()
                        .map(by_last_deletion),
                );
            }
            let newest = newest.into_inner();
            let next = Some(newest.oldest_wanted()).filter(|oldest| !oldest.is_unset());
            let mut entries: Vec<_> = newest.by_time.into_values().rev().flatten().collect();
            add_attributes(client, &mut entries).await?;
            Ok(TrashPage { entries, next })
        })
    }
}

/// Adds the newest deletions in one directory to `newest`, and returns the subdirectories to search next.
async fn read_newest(
    client: &Client,
    census: &Census,
    directory: &DirectoryWithDeletions,
    newest: &Mutex<NewestDeletions>,
) -> Result<Vec<DirectoryWithDeletions>> {
    let children = directory.children(census).await?;
    let below: u64 = children.iter().map(|child| child.usage.past_files).sum();
    let is_large = directory.usage.past_files.saturating_sub(below) > LISTED_WHOLE_MAX;
    // The entries that were deleted after `until` have been read already.
    let mut until = Time(newest.lock().before.0.saturating_sub(1));
    let mut period = FIRST_PERIOD;
    while !until.is_unset() && until >= newest.lock().oldest_wanted() {
        let mut since = until.min(directory.usage.deleted_at).saturating_sub(period);
        let mut only = None;
        if is_large && !since.is_unset() {
            let names = Upkeep::new(client).names_deleted(directory.inode, since, until).await;
            only = unless_refused(names).about(&directory.path)?.flatten();
        }
        if only.is_none() {
            since = Time::ZERO;
        }
        let mut names = DeletedNames::new(client, directory, only, false).await?;
        let is_wanted = |entry: &Entry| {
            entry.died_at.is_some_and(|at| at > since && at <= until && at >= newest.lock().oldest_wanted())
        };
        while let Some(page) = names.next(is_wanted).await? {
            page.into_iter().for_each(|listed| newest.lock().add(listed));
        }
        until = since;
        period = period.saturating_mul(PERIOD_GROWTH);
    }
    Ok(children)
}
