//! Removes a directory together with its last object, if the gateway created it only as a parent of keys. Any
//! other directory stays, and so does one whose settings or permissions would be lost.

use std::time::Duration;

use bytes::Bytes;
use eggs_client::{AttributeChanges, Directory, InodeId, Metadata, Reached, Refusal};
use eggs_proto::InodeType;
use eggs_proto::acl::Creation;
use eggs_proto::settings::Setting;
use eggs_s3_core::list::Shown;
use eggs_s3_core::permissions;
use eggs_s3_core::record::{self, IMPLIED, KEPT, Xattrs};
use s3s::S3Result;
use tokio::time::timeout;

use super::directories::implied;
use super::{Bucket, second_name, shown};
use crate::error::{InS3 as _, if_found, is_race};

/// How long to wait for the registry to say whether an empty directory has settings. After that, the
/// directory stays, and the deletion of the object still succeeds (WI-10).
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(5);

/// Which empty directories are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prune {
    /// Only directories that exist solely as parents of keys (implied). The request deleted nothing, so an
    /// empty directory from a mount was already an object, and stays.
    Implied,
    /// The request has emptied the directory. A directory from a mount stays, but is hidden, because S3
    /// clients expect a prefix to disappear with its last key.
    Emptied,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirectoryRemoval {
    Done,
    /// The directory must stay.
    Kept,
    /// Another client has filled, moved or removed the directory.
    Overtaken,
}

impl Bucket {
    /// Deletes the object that a directory represents, even if the directory itself stays.
    pub async fn delete_directory(&self, names: &[Bytes]) -> S3Result<()> {
        let Some(Reached { directory, metadata: Some(metadata), .. }) = self.directory(names).await? else {
            return Ok(());
        };
        let is_empty = self.is_empty(&directory).await?;
        // Under versioning, first mark the directory as existing only for the keys below it (implied), so
        // that `revive` can restore it with the versions in it.
        let goes_as_it_is = is_empty && self.versioned(&directory).is_none();
        if goes_as_it_is && self.remove(names, directory.inode()).await? == DirectoryRemoval::Done {
            self.prune(&names[..names.len() - 1], Prune::Emptied).await;
            return Ok(());
        }
        match shown(metadata) {
            Shown::Always(object) => self.replace_xattrs(&object, implied()).await?,
            Shown::WhileEmpty(_) if is_empty => self.mark_implied(&directory).await?,
            _ => return Ok(()),
        }
        self.prune(names, Prune::Emptied).await;
        Ok(())
    }

    /// Works like [`Bucket::prune`], after a deletion in this directory. Usually a single request shows that
    /// there is nothing to do.
    pub async fn prune_from(&self, directory: &Directory, names: &[Bytes], which: Prune) {
        if !names.is_empty() && self.is_empty(directory).await.unwrap_or(false) {
            self.prune(names, which).await;
        }
    }

    /// Removes the empty directories at the end of this path. A failure only leaves them there.
    pub async fn prune(&self, mut names: &[Bytes], which: Prune) {
        while let Some((_, above)) = names.split_last()
            && self.prune_last(names, which).await.unwrap_or(false)
        {
            names = above;
        }
    }

    /// Removes the last directory of this path, if it is empty and need not be kept. Returns whether the
    /// directory is gone.
    async fn prune_last(&self, names: &[Bytes], which: Prune) -> S3Result<bool> {
        let Some(Reached { directory, metadata: Some(metadata), .. }) = self.directory(names).await? else {
            return Ok(true);
        };
        let is_removable = record::is_removed_with_keys(&metadata.xattrs);
        let is_from_mount = matches!(shown(metadata), Shown::WhileEmpty(_));
        let is_hidden_now = is_from_mount && which == Prune::Emptied;
        if !(is_removable || is_hidden_now) || !self.is_empty(&directory).await? {
            return Ok(false);
        }
        if is_hidden_now {
            return self.mark(&directory, vec![(IMPLIED.into(), KEPT.into())]).await.map(|()| false);
        }
        if self.remove(names, directory.inode()).await? != DirectoryRemoval::Done {
            return Ok(false);
        }
        // The removal was unconditional, so the directory may have become an object after it was checked. If
        // so, create it again.
        let removed = if_found(self.caller.client.stat_inode(directory.inode()).await)?;
        if let Some(Shown::Always(object)) = removed.map(shown) {
            return self.put_directory(names, object.stored_xattrs()).await.map(|()| false);
        }
        Ok(true)
    }

    /// Marks the directory as implied, so that it is not an object even while it is empty.
    pub(super) async fn mark_implied(&self, directory: &Directory) -> S3Result<()> {
        self.mark(directory, implied()).await
    }

    async fn mark(&self, directory: &Directory, set_xattrs: Xattrs) -> S3Result<()> {
        let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
        if_found(self.caller.client.set_attributes_inode(directory.inode(), changes).await).map(drop)
    }

    /// Returns whether the directory has settings. Also returns true if the registry does not reply.
    pub(super) async fn may_have_settings(&self, directory: InodeId) -> S3Result<bool> {
        self.may_have_settings_but(directory, None).await
    }

    pub(super) async fn may_have_settings_but(
        &self,
        directory: InodeId,
        ignored: Option<Setting>,
    ) -> S3Result<bool> {
        let asked = timeout(SETTINGS_TIMEOUT, self.caller.client.settings_of(directory)).await;
        let Ok(settings) = asked else { return Ok(true) };
        Ok(if_found(settings)?.into_iter().flatten().any(|setting| Some(setting) != ignored))
    }

    fn has_own_permissions(&self, directory: &Metadata, parent: &Metadata) -> bool {
        let key = &self.caller.key.key;
        let parent = parent.permissions();
        let again = parent.of_new(key.uid, Creation::asked(InodeType::Directory, None, key.umask, key.gid));
        permissions::would_be_lost(&directory.permissions(), &parent, &again)
    }

    /// Removes an empty directory. An object that was moved to an alternative file name, because the
    /// directory had its name, gets that name back.
    async fn remove(&self, names: &[Bytes], meant: InodeId) -> S3Result<DirectoryRemoval> {
        let Some((name, above)) = names.split_last() else { return Ok(DirectoryRemoval::Kept) };
        if self.may_have_settings(meant).await? {
            return Ok(DirectoryRemoval::Kept);
        }
        let (own, parent) = tokio::try_join!(self.directory(names), self.directory(above))?;
        let Some((own, parent)) = own.zip(parent).filter(|(own, _)| own.inode == meant) else {
            return Ok(DirectoryRemoval::Overtaken);
        };
        let both = own.metadata.zip(parent.metadata);
        if both.is_none_or(|(own, parent)| self.has_own_permissions(&own, &parent)) {
            return Ok(DirectoryRemoval::Kept);
        }
        match parent.directory.rmdir(name).await {
            Err(error) if is_race(&error) || error.refusal() == Some(Refusal::NotEmpty) => {
                Ok(DirectoryRemoval::Overtaken)
            }
            Err(error) => Err(error).s3(),
            Ok(_) => second_name::settle(&parent.directory, name).await.map(|()| DirectoryRemoval::Done),
        }
    }
}
