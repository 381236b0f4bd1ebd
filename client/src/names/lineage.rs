//! Reads the [`Lineage`] (chain of ancestors) of a directory, given its inode.
//!
//! The current parent comes from `Stat`, which is answered from memory under a hold (delegation) and by an
//! offline client.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_proto::lineage::Lineage;
use eggs_proto::{InodeId, ShardError, pb};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Result, if_found};
use crate::internal::Internal;
use crate::types::Policies;

impl<'a> Internal<'a> {
    /// Returns the current lineage of a directory, up to `top` or the root.
    pub fn lineage(self, directory: InodeId, top: InodeId) -> BoxFuture<'a, Result<Lineage>> {
        Box::pin(async move {
            let mut lineage = Lineage::of(directory);
            while let Some(here) = lineage.missing_below(top) {
                lineage.add(self.0.stat_inode(here).await?.parent.unwrap_or_default());
            }
            Ok(lineage)
        })
    }

    /// Returns the current path of a directory, or `None` if it has no path that is visible to this user. The
    /// path of the root is empty.
    pub fn path_of(self, directory: InodeId) -> BoxFuture<'a, Result<Option<Vec<u8>>>> {
        Box::pin(async move {
            let Internal(client) = self;
            let mut lineage = Lineage::of(directory);
            while let Some(here) = lineage.missing_below(InodeId::ROOT) {
                let parent = if_found(client.stat_inode(here).await)?.and_then(|found| found.parent);
                let Some(parent) = parent.filter(|parent| !parent.is_null()) else { break };
                match client.name_in(parent, here).await {
                    Ok(Some(name)) => lineage.add_named(&name, parent),
                    Ok(None) => break,
                    Err(error) if error.is_outside_grants() => {
                        return Ok(client
                            .granted_path(here)
                            .await?
                            .map(|top| [top, lineage.path()].concat()));
                    }
                    Err(error) => return Err(error),
                }
            }
            Ok(lineage.reaches_root().then(|| lineage.path()))
        })
    }
}

impl Client {
    /// Returns the effective policies of the directory `inode`, gathered from its ancestors.
    pub(crate) fn gather_policies(&self, inode: InodeId) -> BoxFuture<'_, Result<Policies>> {
        Box::pin(async move {
            let mut lineage = Lineage::of(inode);
            while let Some(here) = lineage.missing() {
                let metadata = match self.stat_inode(here).await {
                    // An anchor (the hidden directory of a hard-linked file) can outlive the directory from
                    // which it inherits policies.
                    Err(error) if error.is_not_found() && inode.is_anchor() && here != inode => {
                        lineage.add_with(&Policies::default(), InodeId::ROOT);
                        continue;
                    }
                    found => found?,
                };
                let Some(parent) = metadata.parent.filter(|_| here.is_directory()) else {
                    let what = format_args!("inode {here}");
                    return Err(ClientError::of(ShardError::NotDirectory, what));
                };
                lineage.add_with(&metadata.policies.unwrap_or_default(), parent);
            }
            Ok(lineage.policies)
        })
    }

    /// Returns the policies that apply to the deleted entries of a directory. A removed directory inherits
    /// from its last parent.
    pub(crate) fn policies_of_history(&self, directory: InodeId) -> BoxFuture<'_, Result<Policies>> {
        Box::pin(async move {
            let mut lineage = Lineage::of(directory);
            while let Some(here) = lineage.missing() {
                let metadata = self.stat_inode(here).await?;
                let parent = match metadata.parent.filter(|parent| !parent.is_null()) {
                    Some(parent) => parent,
                    None => self.last_parent(here).await?,
                };
                lineage.add_with(&metadata.policies.unwrap_or_default(), parent);
            }
            Ok(lineage.policies)
        })
    }

    /// Returns the entry of `parent` that owns a living or removed directory, using a single request. A
    /// directory that is being moved has no such entry.
    pub(crate) async fn child_in(&self, parent: InodeId, directory: InodeId) -> Result<Option<pb::Child>> {
        let after_inode = directory.0.saturating_sub(1);
        let op = pb::ListChildren { directory: parent.0, after_inode, directories_only: true };
        let children = if_found(self.shared.ask_about(parent, op).await)?.unwrap_or_default().children;
        Ok(children.into_iter().find(|child| child.inode == directory.0))
    }

    /// Returns the name of `directory` in `parent`. Falls back to listing the parent only if the direct
    /// lookup fails, which happens above the directories granted to a user, and when the shard has no
    /// directory totals.
    async fn name_in(&self, parent: InodeId, directory: InodeId) -> Result<Option<Bytes>> {
        match self.child_in(parent, directory).await {
            Ok(Some(child)) if !child.dead => Ok(Some(child.name)),
            Err(error) if error.is_unreachable() => Err(error),
            _ => Ok(self.entry_of(parent, directory).await?.map(|entry| entry.name)),
        }
    }

    /// Returns the path of a directory that is granted to this user, or is an ancestor of a granted
    /// directory. The user cannot list its parent, but may resolve a path to it.
    async fn granted_path(&self, directory: InodeId) -> Result<Option<Vec<u8>>> {
        let mut paths = BTreeSet::new();
        for grant in self.own_grants().await? {
            let ends =
                (1..=grant.path.len()).filter(|&end| grant.path.get(end).is_none_or(|&byte| byte == b'/'));
            paths.extend(ends.map(|end| grant.path[..end].to_vec()));
        }
        for path in paths {
            if self.resolve(&path).await.is_ok_and(|found| found == directory) {
                return Ok(Some(path));
            }
        }
        Ok(None)
    }
}
