//! Space usage: the live data below a directory, the space that its history takes, and when that is freed.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_client::{Census, Limits, Usage};
use eggs_proto::limits::GRACE;
use eggs_proto::retention::{ALL_TIME, Word};
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;

use crate::{About, ClusterPath, DirectoryPaths, Error, Result, TreePath, Trees};

/// The totals of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirectoryUsage {
    pub inode: InodeId,
    pub usage: Usage,
    /// The time by which the directory's policy releases all of its history. Snapshots and the policies of
    /// subdirectories may keep some of it longer. `None` if there is no history, or if the policy keeps it
    /// forever.
    pub freed_by: Option<Time>,
}

impl Trees {
    /// Returns the totals of the directory at `path`, quickly regardless of its size. While a shard is slow, the
    /// [stored totals](Usage::is_stored) are returned. The space of a very large history is
    /// [estimated](Usage::is_history_estimated).
    pub fn usage<'a>(&'a self, path: &'a ClusterPath) -> BoxFuture<'a, Result<DirectoryUsage>> {
        Box::pin(async move {
            let (directory, census) = self.estimated_usage(path).await?;
            let usage = self.measured(&census, directory.inode, directory.usage).await?;
            Ok(DirectoryUsage { usage, ..directory })
        })
    }

    /// Like [`Trees::usage`], but does not measure the history. Also returns the census, for
    /// [`Trees::history_space`].
    pub fn estimated_usage<'a>(
        &'a self,
        path: &'a ClusterPath,
    ) -> BoxFuture<'a, Result<(DirectoryUsage, Census)>> {
        Box::pin(async move {
            let client = &self.client;
            let (directory, census, map) = tokio::try_join!(
                client.directory(path),
                client.census_within(Census::PATIENCE),
                client.cluster_map()
            )
            .about(path)?;
            let usage = census.visible_usage(directory.inode()).await.about(path)?;
            let kept = directory.policies().retention.as_ref().and_then(|retention| retention.kept);
            let keep_ns = Word::Keep.of(&kept.unwrap_or_default()).filter(|&keep_ns| keep_ns != ALL_TIME);
            let grace_ns = if map.grace_ns == 0 { GRACE.as_secs() * 1_000_000_000 } else { map.grace_ns };
            let freed_by = keep_ns
                .filter(|_| usage.past_files > 0)
                .map(|keep_ns| Time(usage.deleted_at.0.saturating_add(keep_ns.max(grace_ns))));
            Ok((DirectoryUsage { inode: directory.inode(), usage, freed_by }, census))
        })
    }

    /// Returns the directories at and above `path` that have a quota, with their real paths, nearest first.
    #[doc(hidden)]
    pub async fn quotas_over(&self, path: &ClusterPath) -> Result<Vec<(Vec<u8>, Usage)>> {
        let client = &self.client;
        let directory = client.directory(path).await.about(path)?;
        let quotas = eggs_proto::totals::quotas(directory.policies());
        let mut found = Vec::new();
        if quotas.is_empty() {
            return Ok(found);
        }
        let (census, mut real) =
            tokio::try_join!(client.census_within(Census::PATIENCE), client.real_path(path)).about(path)?;
        loop {
            let inode = client.resolve(&real).await.about(path)?;
            if quotas.iter().any(|quota| quota.directory == inode.0) {
                let usage = match census.usage(inode).await {
                    // For directories above the ones granted to them, users can read only the stored totals.
                    Err(error) if error.is_outside_grants() => {
                        client.census_within(Duration::ZERO).await.about(path)?.usage(inode).await
                    }
                    usage => usage,
                };
                found.push((
                    real.clone(),
                    self.measured_if_limited(&census, inode, usage.about(path)?).await?,
                ));
            }
            if real.len() <= 1 || found.len() == quotas.len() {
                return Ok(found);
            }
            real.truncate(real.iter().rposition(|&byte| byte == b'/').unwrap_or(0).max(1));
        }
    }

    /// Returns the directories at and below `path` that have a quota, depth first. Only subtrees that contain
    /// a quota are entered. A user who is limited to grants gets the quotas in and above the granted
    /// directories.
    pub fn quotas<'a>(&'a self, path: &'a ClusterPath) -> BoxFuture<'a, Result<Vec<(TreePath, Usage)>>> {
        Box::pin(async move {
            if self.client.is_limited() {
                return self.granted_quotas(path).await;
            }
            self.measured_quotas(path).await
        })
    }

    async fn measured_quotas(&self, path: &ClusterPath) -> Result<Vec<(TreePath, Usage)>> {
        let quotas = self.quotas_with_inodes(path).await?;
        let has_limit =
            quotas.iter().any(|(_, _, usage)| usage.limits.history_bytes.is_some() && !usage.is_stored);
        let patience = if has_limit { Census::PATIENCE } else { Duration::ZERO };
        let census = self.client.census_within(patience).await.about(path)?;
        let mut measured = Vec::new();
        for (path, inode, usage) in quotas {
            measured.push((path, self.measured_if_limited(&census, inode, usage).await?));
        }
        Ok(measured)
    }

    /// Measures the history of a directory if its quota limits the history.
    async fn measured_if_limited(&self, census: &Census, directory: InodeId, usage: Usage) -> Result<Usage> {
        if usage.limits.history_bytes.is_some() {
            self.measured(census, directory, usage).await
        } else {
            Ok(usage)
        }
    }

    /// Like `quotas`, but includes the inodes, and does not measure history. The client must be allowed to read
    /// the whole tree.
    #[doc(hidden)]
    pub fn quotas_with_inodes<'a>(
        &'a self,
        path: &'a ClusterPath,
    ) -> BoxFuture<'a, Result<Vec<(TreePath, InodeId, Usage)>>> {
        Box::pin(async move {
            let (top, census) =
                tokio::try_join!(self.client.directory(path), self.client.census_within(Census::PATIENCE))
                    .about(path)?;
            let usage = census.usage(top.inode()).await.about(path)?;
            let mut waiting = vec![(TreePath::from(path), top.inode(), usage)];
            let mut found = Vec::new();
            while let Some((path, inode, usage)) = waiting.pop() {
                let has_own = usage.limits != Limits::default();
                if usage.quotas > u64::from(has_own) {
                    let children = census.children(inode).await.about(&path)?.into_iter().rev();
                    let limited = children.filter(|child| !child.is_deleted && child.usage.quotas > 0);
                    waiting.extend(limited.map(|child| (path.join(&child.name), child.inode, child.usage)));
                }
                if has_own {
                    found.push((path, inode, usage));
                }
            }
            Ok(found)
        })
    }

    async fn granted_quotas(&self, path: &ClusterPath) -> Result<Vec<(TreePath, Usage)>> {
        let parse = |bytes: &[u8]| ClusterPath::parse(bytes).map_err(Error::invalid);
        let real = parse(&self.client.real_path(path).await.about(path)?)?;
        let grants = self.client.own_grants().await.about(path)?;
        let grants = DirectoryPaths::new(&self.client).of_grants(grants).await.about(path)?;
        let usable = grants.iter().filter(|(grant, is_found)| grant.is_ready && *is_found == Some(true));
        let mut tops = usable.filter_map(|(grant, _)| parse(&grant.path).ok()).collect::<Vec<_>>();
        if tops.iter().any(|top| real.is_within(top)) {
            tops = vec![real.clone()];
        }
        let mut found = BTreeMap::new();
        for top in tops.iter().filter(|top| top.is_within(&real)) {
            found.extend(self.quotas_over(top).await?);
            let below = self.measured_quotas(top).await?.into_iter();
            found.extend(below.map(|(path, usage)| (path.to_bytes(), usage)));
        }
        // Drop the quotas above `path`, which have shorter paths.
        found.retain(|path, _| path.len() >= real.as_bytes().len());
        found.into_iter().map(|(path, usage)| Ok((TreePath::from(&parse(&path)?), usage))).collect()
    }
}
