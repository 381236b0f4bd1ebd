//! Totals as seen by a user with grants. A directory above the grants shows only the subdirectories that lead
//! to them.
//!
//! Quotas count the real contents, so they do not use these sums.

use eggs_proto::InodeId;
use futures_util::future::BoxFuture;

use super::census::Census;
use super::usage::{ChildUsage, Usage};
use crate::ListOptions;
use crate::error::Result;

impl Census {
    /// Like [`Census::usage`], but for a directory above the user's grants, returns the sum of what the user
    /// may read below it.
    #[doc(hidden)]
    pub fn visible_usage(&self, directory: InodeId) -> BoxFuture<'_, Result<Usage>> {
        Box::pin(async move {
            if self.client.reads_all_of(directory).await? {
                return self.usage(directory).await;
            }
            let children = self.on_ways(directory).await?;
            Ok(children.iter().fold(Usage::default(), |sum, child| with_directory(sum, &child.usage)))
        })
    }

    /// Like [`Census::children`], but for a directory above the user's grants, includes only what the user
    /// may read.
    #[doc(hidden)]
    pub fn visible_children(&self, directory: InodeId) -> BoxFuture<'_, Result<Vec<ChildUsage>>> {
        Box::pin(async move {
            if self.client.reads_all_of(directory).await? {
                self.children(directory).await
            } else {
                self.on_ways(directory).await
            }
        })
    }

    /// Returns the visible usage of the subdirectories that lead to the user's grants. The shard lists only
    /// these directories, which bounds the recursion.
    async fn on_ways(&self, directory: InodeId) -> Result<Vec<ChildUsage>> {
        let mut listing = self.client.list_inode(directory, ListOptions::default());
        let mut children = Vec::new();
        while let Some(entry) = listing.next().await? {
            if !entry.target.is_directory() {
                continue;
            }
            let usage = match self.visible_usage(entry.target).await {
                // The directory was removed, or its grant revoked, in the meantime.
                Err(error) if error.is_not_found() || error.is_outside_grants() => continue,
                usage => usage?,
            };
            children.push(ChildUsage { name: entry.name, inode: entry.target, is_deleted: false, usage });
        }
        Ok(children)
    }
}

/// Adds a subdirectory and the usage `below` it to `sum`.
fn with_directory(sum: Usage, below: &Usage) -> Usage {
    Usage {
        files: sum.files.saturating_add(below.files),
        symlinks: sum.symlinks.saturating_add(below.symlinks),
        directories: sum.directories.saturating_add(below.directories).saturating_add(1),
        bytes: sum.bytes.saturating_add(below.bytes),
        past_files: sum.past_files.saturating_add(below.past_files),
        past_bytes: sum.past_bytes.saturating_add(below.past_bytes),
        snapshot_bytes: sum.snapshot_bytes.saturating_add(below.snapshot_bytes),
        is_history_estimated: sum.is_history_estimated || below.is_history_estimated,
        deleted_at: sum.deleted_at.max(below.deleted_at),
        changed_at: sum.changed_at.max(below.changed_at),
        quotas: sum.quotas.saturating_add(below.quotas),
        is_stored: sum.is_stored || below.is_stored,
        // All stored totals of one census have the same instant, and exact ones have none.
        current_to: sum.current_to.max(below.current_to),
        ..sum
    }
}
