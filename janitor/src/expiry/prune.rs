//! Removes a directory that the S3 gateway created for its keys once its last file is gone, as after a
//! deletion through S3. The directory is kept if settings or permissions would be lost with it.

use eggs_client::upkeep::DirectoryEntry;
use eggs_client::{ClientError, Death, ListOptions, Metadata, Refusal, Replace};
use eggs_proto::acl::Creation;
use eggs_proto::properties::USUAL_UMASK;
use eggs_proto::{InodeId, InodeType};
use eggs_s3_core::record::{self, RECORD};
use eggs_s3_core::{key, permissions};

use super::ExpiryRound;
use crate::aging::is_gone;

fn is_object(directory: &Metadata) -> bool {
    record::find(&directory.xattrs, RECORD).is_some()
}

/// Returns whether a directory's permissions differ from those that its owner would get for a new directory.
fn has_own_permissions(directory: &Metadata, parent: &Metadata) -> bool {
    let parent = parent.permissions();
    let new = Creation::asked(InodeType::Directory, None, USUAL_UMASK, directory.gid);
    permissions::would_be_lost(&directory.permissions(), &parent, &parent.of_new(directory.uid, new))
}

impl ExpiryRound<'_> {
    /// Removes this directory and its ancestors while they are empty. A failure only leaves them in place.
    pub(super) async fn prune(&self, mut directory: InodeId) {
        loop {
            match self.prune_one(directory).await {
                Ok(Some(parent)) => directory = parent,
                Ok(None) => return,
                Err(error) if is_gone(&error) || error.refusal() == Some(Refusal::NotEmpty) => return,
                Err(error) => {
                    return tracing::debug!(%error, %directory, "cannot remove an emptied directory");
                }
            }
        }
    }

    /// Removes one empty directory if possible. Returns its parent if the directory is now gone.
    async fn prune_one(&self, directory: InodeId) -> Result<Option<InodeId>, ClientError> {
        let client = &self.context.client;
        let own = client.stat_inode(directory).await?;
        let mut listing = client.list_inode(directory, ListOptions { page: 1, ..ListOptions::default() });
        if !record::is_removed_with_keys(&own.xattrs) || listing.next_page().await?.is_some() {
            return Ok(None);
        }
        let Some(entry) = self.context.upkeep.entry_of_directory(directory).await? else { return Ok(None) };
        let parent = client.stat_inode(entry.parent).await?;
        if has_own_permissions(&own, &parent) || !client.settings_of(directory).await?.is_empty() {
            return Ok(None);
        }
        let died_at = self.context.upkeep.remove_directory(&entry).await?;
        // A removal cannot be conditional on attributes, so the directory may have become an object after it
        // was checked.
        if is_object(&client.stat_inode(directory).await?) {
            let DirectoryEntry { parent, name, since, .. } = entry;
            let death =
                Death { directory: parent, name, target: directory, created_at: since, died_at, owned: true };
            return client.undelete(&death, parent, &death.name).await.map(|_| None);
        }
        self.give_name_back(&entry).await?;
        Ok(Some(entry.parent))
    }

    /// Restores the original name of an object that was renamed to free that name for the `removed`
    /// directory, unless the name is in use again.
    async fn give_name_back(&self, removed: &DirectoryEntry) -> Result<(), ClientError> {
        let Some(beside) = key::beside(&removed.name) else { return Ok(()) };
        let parent = self.context.client.names_in(removed.parent, format!("inode {}", removed.parent))?;
        match parent.rename_to(&beside, &parent, &removed.name, Replace::Refuse).await {
            Err(error) if is_gone(&error) || error.is_exists() => Ok(()),
            renamed => renamed.map(drop),
        }
    }
}
