//! Exact totals at the cost of the last few seconds' changes: the stored ones, corrected where the janitor has not come yet.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use eggs_proto::limits::LEVEL_TOTALS;
use eggs_proto::pb::Totals;
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use parking_lot::Mutex;

use super::level::{self, Child, Level};
use super::stale::{self, Freshness, REQUESTS_IN_FLIGHT};
use super::usage::{ChildUsage, Usage};
use crate::Client;
use crate::error::{Result, if_found};

/// Answers how much is below directories, and where something has changed. Its answers include every change that was acknowledged before
/// it was taken ([`Client::census`]). Later ones may be missing, so take a new one for each question.
///
/// Directories that an earlier version has filled are listed, until the janitor has counted them.
#[derive(Debug)]
pub struct Census {
    client: Client,
    freshness: Freshness,
    /// Of the directories whose stored totals were not believed.
    sums: Mutex<HashMap<InodeId, Totals>>,
}

/// Where a directory has changed since an instant. It may name too much, but never too little.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Changes {
    /// One of its own names has changed, or its attributes, or those of one of its files.
    pub is_changed: bool,
    /// The directories in it now, also deleted ones, in the order of their names.
    pub directories: Vec<ChildChanges>,
}

/// A directory in another one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChildChanges {
    pub name: Bytes,
    pub inode: InodeId,
    pub is_deleted: bool,
    /// It has got this name since the instant.
    pub is_new: bool,
    /// Something in it or below it has changed.
    pub has_changes: bool,
}

/// # Totals
impl Client {
    /// Prepares questions about totals. This asks each host once, however large the tree is.
    pub fn census(&self) -> BoxFuture<'_, Result<Census>> {
        self.census_after(Time::ZERO)
    }

    /// Those of these directories whose stored totals have no living file. What is below their subdirectories may be seconds old.
    #[doc(hidden)]
    pub fn counted_without_files(&self, directories: Vec<InodeId>) -> BoxFuture<'_, Result<Vec<InodeId>>> {
        Box::pin(async move {
            let mut reports = stale::reports(self, directories).await?;
            reports.retain(|report| report.totals.unwrap_or_default().files == 0);
            Ok(reports.iter().map(|report| InodeId(report.inode)).collect())
        })
    }

    /// The last change in or below a directory that its stored totals have. Those of its subdirectories may be seconds old. `None`: the
    /// directory has no totals yet.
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

    /// As [`Client::census`], and also includes every change up to an instant of the past, acknowledged or not.
    pub fn census_after(&self, at: Time) -> BoxFuture<'_, Result<Census>> {
        Box::pin(async move {
            let has_totals = self.has_totals().await?;
            let freshness = if has_totals { stale::find(self, at).await? } else { Freshness::Nothing };
            Ok(Census { client: self.clone(), freshness, sums: Mutex::default() })
        })
    }
}

impl Census {
    /// What is in a directory, living or deleted, and below it.
    pub fn usage(&self, directory: InodeId) -> BoxFuture<'_, Result<Usage>> {
        Box::pin(async move {
            if let Freshness::AllBut(stale) = &self.freshness
                && let [report] = stale::reports(&self.client, vec![directory]).await?[..]
                && stale.believes(&report)
            {
                return Ok(Usage::of(report.totals.unwrap_or_default(), report.quota));
            }
            let Level { mut rest, directories, quota, .. } = self.complete_level(directory).await?;
            for child in directories {
                rest.add(&child.totals.unwrap_or_default().as_entry(child.inode, child.is_dead));
            }
            Ok(Usage::of(rest, quota))
        })
    }

    /// The same of each directory in a directory, in the order of their names. This reads no entries of files.
    pub fn children(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<ChildUsage>>> {
        Box::pin(async move {
            let mut children = self.complete_level(directory).await?.directories;
            children.sort_by(|one, other| (&one.name, one.since).cmp(&(&other.name, other.since)));
            let may_have_quota = |child: &&Child| child.totals.is_some_and(|totals| totals.quotas > 0);
            let asked = children.iter().filter(may_have_quota).map(|child| child.inode).collect();
            let reports = stale::reports(&self.client, asked).await?;
            let quotas: HashMap<_, _> = reports.iter().map(|report| (report.inode, report.quota)).collect();
            let of = |Child { name, inode, is_dead, totals, .. }| {
                let usage = Usage::of(totals.unwrap_or_default(), quotas.get(&inode.0).copied().flatten());
                ChildUsage { name, inode, is_deleted: is_dead, usage }
            };
            Ok(children.into_iter().map(of).collect())
        })
    }

    /// What has changed in a directory after `since`. `None`: only its listings can tell.
    pub fn changes(&self, directory: InodeId, since: Time) -> BoxFuture<'_, Result<Option<Changes>>> {
        Box::pin(async move {
            if !matches!(self.freshness, Freshness::AllBut(_)) {
                return Ok(None);
            }
            let level = if_found(level::counted(&self.client, &self.freshness, directory).await)?.flatten();
            let Some(level) = level else { return Ok(None) };
            let of = |child: Child| ChildChanges {
                is_deleted: child.is_dead,
                is_new: child.since > since,
                has_changes: child.totals.is_none_or(|totals| totals.changed_at > since.0),
                name: child.name,
                inode: child.inode,
            };
            let mut directories = Vec::from_iter(level.directories.into_iter().map(of));
            directories.sort_by(|one, other| one.name.cmp(&other.name));
            Ok(Some(Changes { is_changed: level.changed_at > since, directories }))
        })
    }

    async fn level(&self, directory: InodeId) -> Result<Level> {
        match level::counted(&self.client, &self.freshness, directory).await? {
            Some(level) => Ok(level),
            None => level::listed(&self.client, directory).await,
        }
    }

    /// A level in which every child has its totals.
    async fn complete_level(&self, directory: InodeId) -> Result<Level> {
        let mut level = self.level(directory).await?;
        let unknown = level.directories.iter().filter(|child| child.totals.is_none());
        self.add_up(unknown.map(|child| child.inode).collect()).await?;
        let sums = self.sums.lock();
        for child in &mut level.directories {
            child.totals = child.totals.or_else(|| sums.get(&child.inode).copied());
        }
        Ok(level)
    }

    /// Finds the sums of directories, without recursion: it reads levels from the top down, and adds them from the bottom up.
    async fn add_up(&self, mut next: Vec<InodeId>) -> Result<()> {
        let (mut read, mut seen) = (Vec::new(), HashSet::new());
        while !next.is_empty() {
            // A directory that is moved meanwhile may be found twice.
            next.retain(|inode| !self.sums.lock().contains_key(inode) && seen.insert(*inode));
            let levels = next.drain(..).map(|inode| async move { (inode, self.level(inode).await) });
            let mut levels = stream::iter(Vec::from_iter(levels)).buffer_unordered(REQUESTS_IN_FLIGHT);
            while let Some((inode, level)) = levels.next().await {
                let (Level { mut rest, directories, .. }, mut unknown) =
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
