//! Requests for the `expire` policy: finding a directory's parent and name and when it got that name, and
//! conditional removals that only delete an entry if it is unchanged since it was read.

use bytes::Bytes;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::BoxFuture;

use crate::error::{Result, if_found};
use crate::names::by_path::{done, done_at};
use crate::upkeep::Upkeep;

/// The live entry that names a directory in its parent.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryEntry {
    pub parent: InodeId,
    pub name: Bytes,
    pub directory: InodeId,
    /// When the directory was created, moved or undeleted under this name.
    pub since: Time,
}

impl Upkeep {
    /// Returns the living directories in one page of the subdirectories of `parent`, sorted by id, and the id
    /// after which the next page begins. This reads no entries of files. A directory that is being moved is
    /// left out.
    #[doc(hidden)]
    pub async fn directories_in(
        &self,
        parent: InodeId,
        after: InodeId,
    ) -> Result<(Vec<DirectoryEntry>, Option<InodeId>)> {
        let op = pb::ListChildren { directory: parent.0, after_inode: after.0, directories_only: true };
        let page = if_found(self.client.shared.ask_about(parent, op).await)?.unwrap_or_default();
        let last = page.children.last().map(|child| InodeId(child.inode));
        let next = last.filter(|&last| page.more && last > after);
        let living = page.children.into_iter().filter(|child| !child.dead).map(|child| DirectoryEntry {
            parent,
            name: child.name,
            directory: InodeId(child.inode),
            since: Time(child.since),
        });
        Ok((living.collect(), next))
    }

    /// Returns the living entry of a directory, or `None` if the directory is the root, was removed, or is
    /// being moved.
    #[doc(hidden)]
    pub fn entry_of_directory(&self, directory: InodeId) -> BoxFuture<'_, Result<Option<DirectoryEntry>>> {
        Box::pin(async move {
            let parent = self.places(&[directory]).await?.pop().map(|place| InodeId(place.owner));
            let Some(parent) = parent.filter(|&parent| !parent.is_null() && parent != directory) else {
                return Ok(None);
            };
            let (entries, _) = self.directories_in(parent, InodeId(directory.0.saturating_sub(1))).await?;
            Ok(entries.into_iter().find(|entry| entry.directory == directory))
        })
    }

    /// Unlinks each name only if it still points to the given inode. For a hard link, that is the link inode.
    /// The results are in the order of `names`.
    #[doc(hidden)]
    pub fn unlink_expected<'a>(
        &'a self,
        directory: InodeId,
        names: &'a [(Bytes, InodeId)],
    ) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            let op = |(name, expected): &(Bytes, InodeId)| {
                Op::Unlink(pb::Unlink {
                    directory: directory.0,
                    name: name.clone(),
                    expected: expected.0,
                    spares_placeholder: false,
                })
            };
            let answer = |(name, _): &(Bytes, InodeId), result| done(result, &String::from_utf8_lossy(name));
            self.client.shared.write_each(directory.shard(), names, op, answer).await
        })
    }

    /// Removes an empty directory if it still has this name. Returns when it was deleted.
    #[doc(hidden)]
    pub fn remove_directory<'a>(&'a self, entry: &'a DirectoryEntry) -> BoxFuture<'a, Result<Time>> {
        Box::pin(async move {
            let what = format!("inode {}", entry.directory);
            let local = pb::LocalRmdir {
                parent: entry.parent.0,
                name: entry.name.clone(),
                target: entry.directory.0,
            };
            let across = pb::Rmdir { parent: local.parent, name: local.name.clone(), target: local.target };
            match self
                .client
                .write_single_shard((entry.parent, entry.directory), Op::LocalRmdir(local))
                .await?
            {
                Some(result) => done_at(result, &what),
                None => self.client.shared.transact(across, &what).await.map(|reply| Time(reply.died_at)),
            }
        })
    }
}
