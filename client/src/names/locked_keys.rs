//! Checks that prevent file versions from being moved away from their S3 keys under the policy `object-lock`
//! (ADR 0081).
//!
//! Moving a directory moves all its versions, and the directory's shard does not know whether any of them is
//! locked. So every move, undelete and `publish` runs these checks. For clients that skip them, the shards
//! and the coordinator run the checks through the registry.

use eggs_proto::names::MOVING;
use eggs_proto::retention::Lifetime;
use eggs_proto::{InodeId, ShardError, Time, pb};
use futures_util::future::BoxFuture;

use crate::Client;
use crate::error::{ClientError, Refusal, Result};
use crate::internal::Internal;
use crate::types::{Death, ListOptions, Policies};

/// A directory entry that is about to lose its name.
#[derive(Clone, Copy)]
pub(crate) struct DepartingEntry<'a> {
    pub parent: InodeId,
    pub name: &'a [u8],
    pub inode: InodeId,
    /// The policies that apply in `parent`. They may include the inode's own policies.
    pub policies: &'a Policies,
}

pub(crate) fn has_object_lock(policies: &Policies) -> bool {
    Lifetime::ObjectLock.in_policies(policies).is_some()
}

/// Fails if `policies` forbid publishing over the directory that has them.
pub(crate) fn check_may_replace(policies: &Policies, what: &str) -> Result<()> {
    if has_object_lock(policies) {
        return Err(refusal("a directory with the `object-lock` policy cannot be replaced", what));
    }
    Ok(())
}

pub(crate) fn refusal(rule: &str, what: &str) -> ClientError {
    let reason =
        format!("{}: {rule}, because locked versions must keep their paths", ShardError::ObjectLocked);
    ClientError::refused(Refusal::PermissionDenied, reason, what)
}

impl<'a> Internal<'a> {
    /// Checks, on behalf of the registry, that `op` does not move locked versions away from their S3 keys.
    pub fn check_keeps_keys(self, op: &'a pb::AllowMove) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let [directory, target, new_directory] = [op.directory, op.target, op.new_directory].map(InodeId);
            if new_directory.is_null() {
                return self.0.check_may_remove(target, "").await;
            }
            if op.died_at != 0 {
                let name = op.name.clone();
                let death = Death {
                    directory,
                    name,
                    target,
                    created_at: Time::ZERO,
                    died_at: Time(op.died_at),
                    owned: true,
                };
                return self.0.check_may_undelete(&death, new_directory, &op.new_name).await;
            }
            if is_copy(&op.name) && directory == new_directory {
                Ok(())
            } else {
                // Use an explicit instant. Listing the present would wait for the client that has a write
                // delegation on the directory, and the release of that delegation may be queued behind this
                // move.
                self.0.stat_inode(target).await?;
                self.0.check_not_pinned(directory, target, self.0.now(), "").await
            }
        })
    }
}

/// Returns whether `name` is the temporary name of a copy. A move from another access area ends by renaming
/// such a copy.
fn is_copy(name: &[u8]) -> bool {
    name.starts_with(MOVING.as_bytes())
}

impl Client {
    /// Rejects removing or exchanging a directory that has its own `object-lock` policy while a version in it
    /// is locked.
    pub(crate) fn check_may_remove<'a>(
        &'a self,
        directory: InodeId,
        what: &'a str,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let own = self.stat_inode(directory).await?.policies;
            if own.as_ref().is_some_and(has_object_lock) && self.may_have_locked_version(directory).await? {
                return Err(refusal(
                    "this directory cannot be removed or exchanged until its object locks expire",
                    what,
                ));
            }
            Ok(())
        })
    }

    /// Rejects moving a directory that is below a directory with `object-lock`, unless the moved directory
    /// has no entries, live or deleted. Sends no request where that policy does not apply.
    pub(crate) async fn check_may_move(&self, leaving: DepartingEntry<'_>, what: &str) -> Result<()> {
        if is_copy(leaving.name) || !leaving.inode.is_directory() || !has_object_lock(leaving.policies) {
            return Ok(());
        }
        self.check_not_pinned(leaving.parent, leaving.inode, Time::ZERO, what).await
    }

    async fn check_not_pinned(
        &self,
        parent: InodeId,
        directory: InodeId,
        at: Time,
        what: &str,
    ) -> Result<()> {
        if self.is_pinned(parent, directory, at).await? {
            let rule = "under the `object-lock` policy, a directory that has or had entries cannot be moved";
            return Err(refusal(rule, what));
        }
        Ok(())
    }

    /// Rejects undeleting a directory to another path if it could not be moved there either.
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
                let rule = "under the `object-lock` policy, a directory that had entries can be undeleted only to its original path";
                return Err(refusal(rule, &String::from_utf8_lossy(&death.name)));
            }
            Ok(())
        })
    }

    async fn has_dead_entries(&self, directory: InodeId) -> Result<bool> {
        let first = ListOptions { dead: true, page: 1, ..ListOptions::default() };
        Ok(self.list_inode(directory, first).with_markers().next().await?.is_some())
    }

    fn is_pinned(&self, parent: InodeId, directory: InodeId, at: Time) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            // The policy may be set only on the directory itself, in which case it moves with the directory.
            if !has_object_lock(self.directory_inode(parent).await?.policies()) {
                return Ok(false);
            }
            let mut living =
                self.list_inode(directory, ListOptions { at, page: 1, ..ListOptions::default() });
            // Check the live entries first, so that an entry that is deleted between the two checks is still
            // found among the deleted entries.
            Ok(living.next().await?.is_some() || self.has_dead_entries(directory).await?)
        })
    }
}
