//! A directory keeps its own `expire` policy when it is moved. These checks reject the move if that would
//! delete files that were meant to stay (ADR 0082).

use eggs_proto::names::{ABOVE_RULE, LIFECYCLE, MOVED, MOVING, REPLACED};
use eggs_proto::pb::Policies;
use eggs_proto::retention::{ALL_TIME, Lifetime};
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;

use super::handover::{Handover, HandoverPair};
use crate::AttributeChanges;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::internal::Internal;
use crate::names::locked_keys::DepartingEntry;
use crate::{Client, Directory, ListOptions, Metadata};

fn age_ns(word: Lifetime, policies: Option<&Policies>) -> u64 {
    policies.and_then(|set| word.in_policies(set)).unwrap_or(ALL_TIME)
}

fn deletes(own: Option<&Policies>) -> bool {
    [Lifetime::Expire, Lifetime::Noncurrent].into_iter().any(|word| age_ns(word, own) != ALL_TIME)
}

fn has_xattr(directory: &Metadata, name: &str) -> bool {
    directory.xattrs.iter().any(|(own, _)| own == name)
}

/// Fails if the staged directory's own `expire`, which is meant to clean up leftovers, is shorter than the
/// destination's. `there` holds the policies of the destination.
pub(crate) fn check_staged(staged: &Metadata, there: &Policies, what: &str) -> Result<()> {
    if age_ns(Lifetime::Expire, staged.policies.as_ref()) >= age_ns(Lifetime::Expire, Some(there)) {
        return Ok(());
    }
    let reason = "its policy expire would delete the published files; stage them in a subdirectory, or set that policy on the destination, too";
    Err(ClientError::refused(Refusal::Other, reason, what))
}

impl Handover {
    /// If the policies of the old directory in `pair` implement an S3 lifecycle rule, copies the rule's
    /// marker attributes from the old directories on its path to the new ones.
    pub(super) async fn copy_marks_of_rule(&self, pair: &HandoverPair) -> Result<()> {
        if !deletes(Some(&pair.old.policies)) {
            return Ok(());
        }
        let client = &self.client;
        let tops = (InodeId(self.old.inode), InodeId(self.new.inode));
        let old = Internal(client).lineage(pair.old.directory, tops.0).await?;
        let new = Internal(client).lineage(pair.new.directory, tops.1).await?;
        let below = old.directories().iter().copied().zip(new.directories().iter().copied());
        for (old, new) in below.chain([tops]).collect::<Vec<_>>() {
            let mut set_xattrs = client.stat_inode(old).await?.xattrs;
            set_xattrs.retain(|(name, _)| name == LIFECYCLE || name == ABOVE_RULE);
            if !set_xattrs.is_empty() {
                client
                    .set_attributes_inode(new, AttributeChanges { set_xattrs, ..AttributeChanges::default() })
                    .await?;
            }
        }
        Ok(())
    }
}

impl Client {
    /// Rejects a move that would take an S3 lifecycle rule away from its prefix, or put a directory with an
    /// `expire` policy below a directory that has a longer one.
    pub(crate) fn check_expiry_stays<'a>(
        &'a self,
        leaving: DepartingEntry<'a>,
        (new_parent, new_name): (InodeId, &'a [u8]),
        what: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let is_handed_over = new_name.ends_with(REPLACED)
                || new_name.starts_with(MOVED.as_bytes())
                || leaving.name.starts_with(MOVING.as_bytes());
            if is_handed_over || !leaving.inode.is_directory() {
                return Ok(());
            }
            let Some(moved) = if_found(self.stat_inode(leaving.inode).await)? else { return Ok(()) };
            let refused = |reason| Err(ClientError::refused(Refusal::PermissionDenied, reason, what));
            if self.has_lifecycle_rule(&moved, leaving.parent).await? {
                return refused(
                    "a lifecycle rule of its bucket would move with it; move the files in it, or remove the rule first",
                );
            }
            let own_ns = age_ns(Lifetime::Expire, moved.policies.as_ref());
            if own_ns == ALL_TIME || new_parent == leaving.parent {
                return Ok(());
            }
            match Lifetime::Expire.in_policies(self.directory_inode(new_parent).await?.policies()) {
                Some(there_ns) if own_ns < there_ns => refused(
                    "its `expire` policy would delete files that the destination retains; move the files in it instead, or unset that policy first",
                ),
                _ => Ok(()),
            }
        })
    }

    /// Returns whether an enclosing bucket has lifecycle rules, and this tree carries policies that implement
    /// them.
    async fn has_lifecycle_rule(&self, top: &Metadata, parent: InodeId) -> Result<bool> {
        let has_own = deletes(top.policies.as_ref());
        if !has_own && !has_xattr(top, ABOVE_RULE) {
            return Ok(false);
        }
        for &above in Internal(self).lineage(parent, InodeId::ROOT).await?.directories() {
            if has_xattr(&self.stat_inode(above).await?, LIFECYCLE) {
                return Ok(has_own
                    || self
                        .tree_settings(top.inode)
                        .await?
                        .directories
                        .iter()
                        .any(|below| deletes(Some(&below.policies))));
            }
        }
        Ok(false)
    }
}

impl<'a> Internal<'a> {
    /// Returns whether all files that a tree contained at the instant `then` are by now older than the
    /// `expire` of its top directory.
    pub fn has_expired(self, top: InodeId, then: Time) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let client = self.0;
            let found = if_found(client.directory_inode(top).await)?;
            let age_ns = age_ns(Lifetime::Expire, found.as_ref().map(Directory::policies));
            let mut waiting = Vec::from_iter((age_ns != ALL_TIME).then_some(top));
            while let Some(directory) = waiting.pop() {
                let mut listing = client.at(then).list_inode(directory, ListOptions::default());
                while let Some(entry) = listing.next().await? {
                    if entry.target.is_directory() {
                        waiting.push(entry.target);
                    } else if entry.created_at.0.saturating_add(age_ns) > client.now().0 {
                        return Ok(false);
                    }
                }
            }
            Ok(age_ns != ALL_TIME)
        })
    }
}
