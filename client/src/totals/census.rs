//! Computes exact totals by correcting the stored totals for changes that the janitor has not propagated yet.
//! The cost is proportional to the last few seconds' changes.
//!
//! The corrections need every shard. Without them, a census reads every directory, or returns the stored
//! totals with their age.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::{INDEXED_ENTRIES_MIN, LEVEL_TOTALS};
use eggs_proto::pb::Totals;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use super::level::{self, ChildTotals, TreeLevel};
use super::stale::{self, Freshness, REQUESTS_IN_FLIGHT};
use super::stored;
use super::usage::{ChildUsage, Usage};
use crate::Client;
use crate::error::{Result, if_found};
use crate::names::changed::ChangedNamesCollector;

/// How long [`Client::patient_census`] keeps retrying, at intervals of `TRY_EVERY`. A shard that stays
/// offline must not block the caller forever.
const TRIES_FOR: Duration = Duration::from_secs(60);
const TRY_EVERY: Duration = Duration::from_secs(5);

/// Answers queries about the usage below directories, and about where something has changed. The answers
/// include every change that was acknowledged before the census was taken ([`Client::census`]). Later changes
/// may be missing, so take a new census for each query.
///
/// Directories that were filled by an earlier version are listed instead, until the janitor has counted them.
#[derive(Debug)]
pub struct Census {
    pub(super) client: Client,
    freshness: Freshness,
    /// The computed totals of directories whose stored totals were not trusted.
    sums: Mutex<HashMap<InodeId, Totals>>,
    /// How long computing an exact answer may take before the stored totals are used instead, or `None` for
    /// no limit.
    patience: Option<Duration>,
    /// The time up to which the stored totals include all changes. Set once an exact answer has taken too
    /// long.
    current_to: OnceCell<Time>,
}

/// The parts of a directory that have changed since an instant. There may be false positives, but no change
/// is missed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changes {
    /// Whether the directory's own names or attributes, or the attributes of one of its files, have changed.
    pub is_changed: bool,
    /// The directory's subdirectories, including deleted ones, sorted by name.
    pub directories: Vec<ChildChanges>,
    /// Whether the directory is large enough that it may have an index of its names.
    is_large: bool,
}

/// The change status of a subdirectory.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildChanges {
    pub name: Bytes,
    pub inode: InodeId,
    pub is_deleted: bool,
    /// Whether the subdirectory got this name after the instant that the query asked about.
    pub is_new: bool,
    /// Whether anything in or below the subdirectory has changed.
    pub has_changes: bool,
}

/// # Totals
impl Client {
    /// Takes a census: a view from which exact totals of directories can be queried. This sends one request
    /// to each host, however large the tree is.
    pub fn census(&self) -> BoxFuture<'_, Result<Census>> {
        self.census_after(Time::ZERO)
    }

    /// Like [`Client::census`], but avoids reading the whole tree when a shard is slow or offline, or when a
    /// great deal has changed. Once this call or a query has taken longer than `patience`, all queries return
    /// the [stored totals](Usage::is_stored). If `patience` is zero, they always do.
    pub fn census_within(&self, patience: Duration) -> BoxFuture<'_, Result<Census>> {
        Box::pin(async move {
            if !self.has_totals().await? {
                return Ok(Census::new(self, Freshness::Nothing, None));
            }
            let mut found = None;
            if !patience.is_zero() {
                found = stored::unless_slow(patience, stale::find(self, Time::ZERO)).await?;
            }
            if let Some(Freshness::AllBut(stale)) = found {
                // Directories that are not counted yet have no stored totals to fall back on.
                let patience = (!stale.is_counting()).then_some(patience);
                return Ok(Census::new(self, Freshness::AllBut(stale), patience));
            }
            let census = Census::new(self, Freshness::Own, Some(patience));
            census.turn_to_stored().await;
            Ok(census)
        })
    }

    /// Like [`Client::census_after`], but for background work. It waits a while for slow shards before it
    /// resorts to reading whole trees.
    #[doc(hidden)]
    pub fn patient_census(&self, at: Time) -> BoxFuture<'_, Result<Census>> {
        Box::pin(async move {
            let began = Instant::now();
            loop {
                let census = self.census_after(at).await?;
                if !matches!(census.freshness, Freshness::Own) || began.elapsed() >= TRIES_FOR {
                    return Ok(census);
                }
                sleep(TRY_EVERY).await;
            }
        })
    }

    /// Returns the subset of `directories` whose stored totals contain no living file. The totals of their
    /// subdirectories may be a few seconds old.
    #[doc(hidden)]
    pub fn counted_without_files(&self, directories: Vec<InodeId>) -> BoxFuture<'_, Result<Vec<InodeId>>> {
        Box::pin(async move {
            let mut reports = stale::reports(self, directories).await?;
            reports.retain(|report| report.totals.unwrap_or_default().files == 0);
            Ok(reports.iter().map(|report| InodeId(report.inode)).collect())
        })
    }

    /// Returns the time of the last change in or below a directory, according to its stored totals. The
    /// totals of its subdirectories may be a few seconds old. Returns `None` if the directory has no totals
    /// yet.
    #[doc(hidden)]
    pub fn stored_changed_at(&self, directory: InodeId) -> BoxFuture<'_, Result<Option<Time>>> {
        Box::pin(async move {
            if !self.has_totals().await? {
                return Ok(None);
            }
            let report = stale::reports(self, vec![directory]).await?.pop();
            let totals = report.filter(|report| !report.is_counting).and_then(|report| report.totals);
            Ok(totals.map(|totals| Time(totals.changed_at)))
        })
    }

    async fn has_totals(&self) -> Result<bool> {
        Ok(self.shared.map().has_level_placeholders || self.cluster_map().await?.level >= LEVEL_TOTALS)
    }

    /// Like [`Client::census`], but also includes every change up to the past instant `at`, acknowledged or
    /// not.
    pub fn census_after(&self, at: Time) -> BoxFuture<'_, Result<Census>> {
        Box::pin(async move {
            let has_totals = self.has_totals().await?;
            let freshness = if has_totals { stale::find(self, at).await? } else { Freshness::Nothing };
            Ok(Census::new(self, freshness, None))
        })
    }
}

impl Census {
    /// The usual timeout for [`Client::census_within`], which is longer than a leader election.
    pub const PATIENCE: Duration = Duration::from_secs(3);

    fn new(client: &Client, freshness: Freshness, patience: Option<Duration>) -> Census {
        Census {
            client: client.clone(),
            freshness,
            sums: Mutex::default(),
            patience,
            current_to: OnceCell::new(),
        }
    }

    /// Creates a census that reads every directory, and needs no shard outside the tree. The cluster must
    /// support totals.
    pub(super) fn by_reading(client: &Client) -> Census {
        Census::new(client, Freshness::Own, None)
    }

    /// Returns the usage in and below a directory, which may be live or deleted.
    pub fn usage(&self, directory: InodeId) -> BoxFuture<'_, Result<Usage>> {
        Box::pin(async move {
            if let Some(usage) = self.in_time(self.exact_usage(directory)).await? {
                return Ok(usage);
            }
            match stored::usage(&self.client, directory, self.turn_to_stored().await).await? {
                Some(usage) => Ok(usage),
                None => self.exact_usage(directory).await,
            }
        })
    }

    /// Returns the usage of each subdirectory, sorted by name. This does not read the entries of files.
    pub fn children(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<ChildUsage>>> {
        Box::pin(async move {
            if let Some(children) = self.in_time(self.exact_children(directory)).await? {
                return Ok(children);
            }
            match stored::children(&self.client, directory, self.turn_to_stored().await).await? {
                Some(children) => Ok(children),
                None => self.exact_children(directory).await,
            }
        })
    }

    /// Awaits the exact answer within the time limit. Returns `None` if the caller must fall back to the
    /// stored totals.
    async fn in_time<T>(&self, exact: BoxFuture<'_, Result<T>>) -> Result<Option<T>> {
        match self.patience {
            None => exact.await.map(Some),
            Some(_) if self.current_to.initialized() => Ok(None),
            Some(patience) => stored::unless_slow(patience, exact).await,
        }
    }

    async fn turn_to_stored(&self) -> Time {
        *self.current_to.get_or_init(|| stored::current_to(&self.client)).await
    }

    fn exact_usage(&self, directory: InodeId) -> BoxFuture<'_, Result<Usage>> {
        Box::pin(async move {
            if let Freshness::AllBut(stale) = &self.freshness
                && let [report] = stale::reports(&self.client, vec![directory]).await?[..]
                && stale.trusts(&report)
            {
                return Ok(Usage::of(report.totals.unwrap_or_default(), report.quota));
            }
            let TreeLevel { mut rest, directories, quota, .. } = self.complete_level(directory).await?;
            for child in directories {
                rest.add(&child.totals.unwrap_or_default().as_entry(child.inode, child.is_dead));
            }
            Ok(Usage::of(rest, quota))
        })
    }

    fn exact_children(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<ChildUsage>>> {
        Box::pin(async move {
            let mut children = self.complete_level(directory).await?.directories;
            children.sort_by(|one, other| (&one.name, one.since).cmp(&(&other.name, other.since)));
            let may_have_quota = |child: &&ChildTotals| child.totals.is_some_and(|totals| totals.quotas > 0);
            let asked = children.iter().filter(may_have_quota).map(|child| child.inode).collect();
            let reports = stale::reports(&self.client, asked).await?;
            let quotas: HashMap<_, _> = reports.iter().map(|report| (report.inode, report.quota)).collect();
            let of = |ChildTotals { name, inode, is_dead, totals, .. }| {
                let usage = Usage::of(totals.unwrap_or_default(), quotas.get(&inode.0).copied().flatten());
                ChildUsage { name, inode, is_deleted: is_dead, usage }
            };
            Ok(children.into_iter().map(of).collect())
        })
    }

    /// Returns the changes in a directory after `since`, or `None` if they can only be found by listing it.
    pub fn changes(&self, directory: InodeId, since: Time) -> BoxFuture<'_, Result<Option<Changes>>> {
        Box::pin(async move {
            if !matches!(self.freshness, Freshness::AllBut(_)) {
                return Ok(None);
            }
            let level = if_found(level::counted(&self.client, &self.freshness, directory).await)?.flatten();
            let Some(level) = level else { return Ok(None) };
            let of = |child: ChildTotals| ChildChanges {
                is_deleted: child.is_dead,
                is_new: child.since > since,
                has_changes: child.totals.is_none_or(|totals| totals.changed_at > since.0),
                name: child.name,
                inode: child.inode,
            };
            let mut directories = level.directories.into_iter().map(of).collect::<Vec<_>>();
            directories.sort_by(|one, other| one.name.cmp(&other.name));
            let is_large = level.rest.entries().saturating_add(level.rest.past_files) >= INDEXED_ENTRIES_MIN;
            Ok(Some(Changes { is_changed: level.changed_at > since, directories, is_large }))
        })
    }

    /// Returns the names in a directory at or below which something may have changed after `since`. `changes`
    /// is the result of [`Census::changes`] for the same arguments. Returns `None` if a full listing is
    /// required, or is cheap.
    #[doc(hidden)]
    pub fn changed_names<'a>(
        &'a self,
        directory: InodeId,
        since: Time,
        changes: &'a Changes,
    ) -> BoxFuture<'a, Result<Option<BTreeSet<Bytes>>>> {
        Box::pin(async move {
            let mut gathered = ChangedNamesCollector::default();
            let wanted = pb::ChangesWanted { since: since.0, ..Default::default() };
            if !changes.is_changed
                || !changes.is_large
                || !gathered.ask(&self.client, directory, wanted).await?
            {
                return Ok(None);
            }
            let below = changes.directories.iter().filter(|child| child.has_changes);
            gathered.names.extend(below.map(|child| child.name.clone()));
            Ok(Some(gathered.names))
        })
    }

    async fn level(&self, directory: InodeId) -> Result<TreeLevel> {
        match level::counted(&self.client, &self.freshness, directory).await? {
            Some(level) => Ok(level),
            None => level::listed(&self.client, directory).await,
        }
    }

    /// Reads a directory's own totals and its list of children, and fills in the totals of every child.
    async fn complete_level(&self, directory: InodeId) -> Result<TreeLevel> {
        let mut level = self.level(directory).await?;
        let unknown = level.directories.iter().filter(|child| child.totals.is_none());
        self.add_up(unknown.map(|child| child.inode).collect()).await?;
        let sums = self.sums.lock();
        for child in &mut level.directories {
            child.totals = child.totals.or_else(|| sums.get(&child.inode).copied());
        }
        Ok(level)
    }

    /// Computes the totals of directories without recursion, by reading levels from the top down and summing
    /// them from the bottom up.
    async fn add_up(&self, mut next: Vec<InodeId>) -> Result<()> {
        let mut read = Vec::new();
        let mut seen = HashSet::new();
        while !next.is_empty() {
            // A directory that is moved concurrently may be found twice.
            next.retain(|inode| !self.sums.lock().contains_key(inode) && seen.insert(*inode));
            let levels = next.drain(..).map(|inode| async move { (inode, self.level(inode).await) });
            let mut levels = stream::iter(levels.collect::<Vec<_>>()).buffer_unordered(REQUESTS_IN_FLIGHT);
            while let Some((inode, level)) = levels.next().await {
                let (TreeLevel { mut rest, directories, .. }, mut unknown) =
                    (if_found(level)?.unwrap_or_default(), Vec::new());
                for child in directories {
                    match child.totals {
                        Some(totals) => rest.add(&totals.as_entry(child.inode, child.is_dead)),
                        None => unknown.push((child.inode, child.is_dead)),
                    }
                }
                next.extend(unknown.iter().map(|(child, _)| child));
                read.push((inode, rest, unknown));
            }
        }
        let mut sums = self.sums.lock();
        for (inode, mut sum, unknown) in read.into_iter().rev() {
            for (child, is_dead) in unknown {
                sum.add(&sums.get(&child).copied().unwrap_or_default().as_entry(child, is_dead));
            }
            sums.insert(inode, sum);
        }
        Ok(())
    }
}
