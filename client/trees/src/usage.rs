//! Where the space is: what lives below a directory, what its past takes, and when that is freed.

use eggs_client::{Census, Usage};
use eggs_proto::limits::GRACE;
use eggs_proto::retention::{ALL_TIME, Word};
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;

use crate::{About, ClusterPath, Result, TreePath, Trees};

/// The totals of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirectoryUsage {
    pub inode: InodeId,
    pub usage: Usage,
    /// When the directory's policy lets go of all of that past. Snapshots and the policies of directories below may keep some of it
    /// longer. `None` if there is no past, or if the policy keeps it for ever.
    pub freed_by: Option<Time>,
}

impl Trees {
    /// The totals of the directory at `path`, at once however large it is. While a shard is slow, they are the [stored ones](Usage::is_stored).
    pub fn usage<'a>(&'a self, path: &'a ClusterPath) -> BoxFuture<'a, Result<DirectoryUsage>> {
        Box::pin(async move {
            let client = &self.client;
            let (directory, census, map) = tokio::try_join!(
                client.directory(path),
                client.census_within(Census::PATIENCE),
                client.cluster_map()
            )
            .about(path)?;
            let usage = census.usage(directory.inode()).await.about(path)?;
            let kept = directory.policies().retention.as_ref().and_then(|retention| retention.kept);
            let keep_ns = Word::Keep.of(&kept.unwrap_or_default()).filter(|&keep_ns| keep_ns != ALL_TIME);
            let grace_ns = if map.grace_ns == 0 { GRACE.as_secs() * 1_000_000_000 } else { map.grace_ns };
            let freed_by = keep_ns
                .filter(|_| usage.past_files > 0)
                .map(|keep_ns| Time(usage.deleted_at.0.saturating_add(keep_ns.max(grace_ns))));
            Ok(DirectoryUsage { inode: directory.inode(), usage, freed_by })
        })
    }

    /// The directories at and below `path` that have a quota, depth first. This enters only trees that have one.
    pub fn quotas<'a>(&'a self, path: &'a ClusterPath) -> BoxFuture<'a, Result<Vec<(TreePath, Usage)>>> {
        Box::pin(async move {
            let (top, census) =
                tokio::try_join!(self.client.directory(path), self.client.census_within(Census::PATIENCE))
                    .about(path)?;
            let usage = census.usage(top.inode()).await.about(path)?;
            let (mut waiting, mut found) = (vec![(TreePath::from(path), top.inode(), usage)], Vec::new());
            while let Some((path, inode, usage)) = waiting.pop() {
                let has_own = usage.quota != eggs_client::Quota::default();
                if usage.quotas > u64::from(has_own) {
                    let children = census.children(inode).await.about(&path)?.into_iter().rev();
                    let limited = children.filter(|child| !child.is_deleted && child.usage.quotas > 0);
                    waiting.extend(limited.map(|child| (path.join(&child.name), child.inode, child.usage)));
                }
                found.extend(has_own.then_some((path, usage)));
            }
            Ok(found)
        })
    }
}
