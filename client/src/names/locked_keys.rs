//! Under the policy `object-lock`, versions stay at their keys (ADR 0081).
//!
//! A directory takes all its versions along, and no server knows whether one of them is locked. So every move, undelete and `publish` asks here.

use eggs_proto::names::MOVING;
use eggs_proto::retention::Lifetime;
use eggs_proto::{InodeId, ShardError};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::types::{Death, ListOptions, Policies};

/// What is about to lose its name.
#[derive(Clone, Copy)]
pub(crate) struct Leaving<'a> {
    pub parent: InodeId,
    pub name: &'a [u8],
    pub inode: InodeId,
    /// Those that apply in `parent`. They may include the inode's own.
    pub policies: &'a Policies,
}

pub(crate) fn has_object_lock(policies: &Policies) -> bool {
    Lifetime::ObjectLock.in_policies(policies).is_some()
}

/// Refuses to publish over a directory with these policies.
pub(crate) fn check_may_replace(policies: &Policies, what: &str) -> Result<()> {
    if has_object_lock(policies) {
        return Err(refusal("a directory with the policy object-lock cannot be replaced", what));
    }
    Ok(())
}

fn refusal(rule: &str, what: &str) -> ClientError {
    let reason =
        format!("{}: {rule}, because locked versions must keep their paths", ShardError::ObjectLocked);
    ClientError::refused(Refusal::PermissionDenied, reason, what)
}

impl Client {
    /// Refuses to move a directory that is below one with `object-lock`, unless it has no entries, living or dead. It sends no request
    /// where that policy does not apply.
    pub(crate) async fn check_may_move(&self, leaving: Leaving<'_>, what: &str) -> Result<()> {
        // A move from another area ends with the rename of its copy.
        let is_copy = leaving.name.starts_with(MOVING.as_bytes());
        if is_copy || !leaving.inode.is_directory() || !has_object_lock(leaving.policies) {
            return Ok(());
        }
        if self.is_pinned(leaving.parent, leaving.inode).await? {
            let rule = "below the policy object-lock, a directory that has or had entries cannot be moved";
            return Err(refusal(rule, what));
        }
        Ok(())
    }

    /// Refuses to undelete a directory elsewhere, if it could not be moved there either.
    #[doc(hidden)]
    pub fn check_may_undelete<'a>(
        &'a self,
        death: &'a Death,
        directory: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if !death.target.is_directory() {
                return Ok(());
            }
            let Some(policies) = self.versioned_elsewhere(death, directory, name).await? else {
                return Ok(());
            };
            if has_object_lock(&policies) && self.has_dead_entries(death.target).await? {
                let rule = "below the policy object-lock, a directory that had entries can be undeleted only at its own path";
                return Err(refusal(rule, &String::from_utf8_lossy(&death.name)));
            }
            Ok(())
        })
    }

    async fn has_dead_entries(&self, directory: InodeId) -> Result<bool> {
        let first = ListOptions { dead: true, page: 1, ..ListOptions::default() };
        Ok(self.list_inode(directory, first).with_markers().next().await?.is_some())
    }

    fn is_pinned(&self, parent: InodeId, directory: InodeId) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            // The policy may be only the directory's own, which moves with it.
            if !has_object_lock(self.directory_inode(parent).await?.policies()) {
                return Ok(false);
            }
            let mut living = self.list_inode(directory, ListOptions { page: 1, ..ListOptions::default() });
            // In this order, an entry that dies meanwhile is still found.
            Ok(living.next().await?.is_some() || self.has_dead_entries(directory).await?)
        })
    }
}
