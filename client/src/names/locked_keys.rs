//! Under the policy `object-lock`, versions stay at their keys (ADR 0081).
//!
//! A directory takes all its versions along, and no server knows whether one of them is locked. So every move and `publish` asks here.

use eggs_proto::names::MOVING;
use eggs_proto::retention::Lifetime;
use eggs_proto::{InodeId, ShardError};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::types::{ListOptions, Policies};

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

    fn is_pinned(&self, parent: InodeId, directory: InodeId) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            // The policy may be only the directory's own, which moves with it.
            if !has_object_lock(self.directory_inode(parent).await?.policies()) {
                return Ok(false);
            }
            let first = |dead| ListOptions { dead, page: 1, ..ListOptions::default() };
            // In this order, an entry that dies meanwhile is still found.
            let mut living = self.list_inode(directory, first(false));
            let mut dead = self.list_inode(directory, first(true)).with_markers();
            Ok(living.next().await?.is_some() || dead.next().await?.is_some())
        })
    }
}
