//! Renaming with the semantics of rename(2), where a directory can replace an empty directory.

use eggs_proto::{InodeId, ShardError, pb};
use futures_util::future::BoxFuture;

use crate::Directory;
use crate::error::{ClientError, Refusal, Result, if_found};
use crate::names::locked_keys::DepartingEntry;
use crate::types::Replace;

/// Maximum number of attempts when other clients keep changing the two names.
const TRIES_MAX: usize = 8;

impl Directory {
    /// Moves the entry `from` of this directory to the name `to` in `directory`, as rename(2) does: a file
    /// atomically replaces a file, and a directory an empty directory. Returns the replaced inode, which can
    /// be undeleted.
    ///
    /// # Errors
    /// - `NotEmpty` if the destination is a directory with entries.
    /// - `Exists` if the destination is a directory and a host runs 0.2.0 or earlier.
    pub async fn rename_over(
        &self,
        from: impl AsRef<[u8]>,
        directory: &Directory,
        to: impl AsRef<[u8]>,
    ) -> Result<Option<InodeId>> {
        for _ in 0..TRIES_MAX {
            match self.try_rename_over(from.as_ref(), directory, to.as_ref()).await {
                Err(error) if error.refusal() == Some(Refusal::Changed) => {}
                moved => return moved,
            }
        }
        Err(ClientError::of(ShardError::Changed, directory.what(to.as_ref())))
    }

    fn try_rename_over<'a>(
        &'a self,
        from: &'a [u8],
        directory: &'a Directory,
        to: &'a [u8],
    ) -> BoxFuture<'a, Result<Option<InodeId>>> {
        Box::pin(async move {
            let ((old_name, _), (new_name, what)) = (self.checked(from)?, directory.checked(to)?);
            let refused = |error| Err(ClientError::of(error, &what));
            let target = self.lookup(from).await?.inode;
            let there = if_found(directory.lookup(to).await)?.map(|there| there.inode);
            let Some(replaced) = there.filter(|&there| target.is_directory() && there != target) else {
                return match self.rename_to(from, directory, to, Replace::File).await {
                    Err(error) if error.is_exists() => refused(ShardError::Changed),
                    moved => moved,
                };
            };
            if !replaced.is_directory() {
                return refused(ShardError::NotDirectory);
            }
            // Replacing a directory needs feature level 3, which also introduced leases.
            if !self.client.has_leases().await {
                return refused(ShardError::Exists);
            }
            let leaving =
                DepartingEntry { parent: self.inode, name: from, inode: target, policies: self.policies() };
            self.client.check_may_move(leaving, &self.what(from)).await?;
            self.client.check_expiry_stays(leaving, (directory.inode, to), &self.what(from)).await?;
            let to = (directory.inode, to, directory.policies());
            let _claim = self.client.admit_move((target, &self.policies), to, &what).await?;
            let op = pb::Move {
                old_directory: self.inode.0,
                old_name,
                target: target.0,
                new_directory: directory.inode.0,
                new_name,
                replace: Replace::Refuse.to_wire(),
                replaced_directory: replaced.0,
            };
            match self.client.shared.transact(op, &what).await {
                // Retry: the next lookup shows which of the two names no longer exists.
                Err(error) if error.is_not_found() => refused(ShardError::Changed),
                moved => moved.map(|_| Some(replaced)),
            }
        })
    }
}
