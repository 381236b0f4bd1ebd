//! Directories that exist only for the keys below them, and those that are objects.

use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::{AttributeChanges, Directory, Metadata, MoreAttributes, Reached, Replace};
use eggs_s3_core::key;
use eggs_s3_core::list::Shown;
use eggs_s3_core::record::{IMPLIED, RECORD, TAGS, USER, Xattrs};
use s3s::{S3Result, s3_error};

use super::{Bucket, TRIES_MAX, shown};
use crate::error::{InS3 as _, failed, if_found, is_race};

fn implied() -> Xattrs {
    vec![(IMPLIED.into(), Bytes::new())]
}

impl Bucket {
    /// Makes those of these directories that are missing. A new last one gets `own` attributes, if there are
    /// any.
    pub(super) async fn make_directories(
        &self,
        names: &[Bytes],
        own: Option<&Xattrs>,
    ) -> S3Result<Directory> {
        'again: for _ in 0..TRIES_MAX {
            let Reached { mut directory, depth, inode, .. } = self.reach(names, false).await?;
            if !inode.is_directory() {
                let name = &names[depth];
                let Some(beside) = key::beside(name).filter(|_| inode.is_file()) else {
                    return Err(s3_error!(
                        InvalidArgument,
                        "a link or another file is in the way of this key"
                    ));
                };
                match step_aside(&directory, name, &beside).await {
                    Err(error) if !is_race(&error) => return Err(failed(error)),
                    _ => continue,
                }
            }
            for (number, name) in names.iter().enumerate().skip(depth) {
                let xattrs = own.filter(|_| number + 1 == names.len()).cloned().unwrap_or_else(implied);
                let new = self
                    .make(&directory, name)
                    .more_attributes(MoreAttributes { xattrs, ..Default::default() });
                match new.directory().await {
                    Err(error) if is_race(&error) => continue 'again,
                    made => directory = made.s3()?,
                }
            }
            return Ok(directory);
        }
        Err(s3_error!(SlowDown, "other clients keep changing the directories of this key"))
    }

    /// Makes a directory an object with these attributes.
    pub async fn put_directory(&self, names: &[Bytes], xattrs: Xattrs) -> S3Result<()> {
        // The last look also finds out whether `prune` has removed it meanwhile.
        for _ in 0..TRIES_MAX {
            match self.directory(names).await?.and_then(|reached| reached.metadata) {
                Some(found)
                    if xattrs.iter().all(|xattr| found.xattrs.contains(xattr))
                        && dropped(&found, &xattrs).is_empty() =>
                {
                    return Ok(());
                }
                Some(found) => self.replace_xattrs(&found, xattrs.clone()).await?,
                None => drop(self.make_directories(names, Some(&xattrs)).await?),
            }
        }
        Err(s3_error!(SlowDown, "other clients keep changing this key"))
    }

    /// Gives an object other metadata. If the object is gone, the change counts as made before its deletion.
    pub async fn replace_xattrs(&self, object: &Metadata, set_xattrs: Xattrs) -> S3Result<()> {
        let remove_xattrs = dropped(object, &set_xattrs);
        let mtime = Some(eggs_client::file_time(SystemTime::now()));
        let changes = AttributeChanges { set_xattrs, remove_xattrs, mtime, ..AttributeChanges::default() };
        if_found(self.caller.client.set_attributes_inode(object.inode, changes).await).map(drop)
    }

    /// Ends the object that a directory is. The directory stays while there are keys below it.
    pub async fn delete_directory(&self, names: &[Bytes]) -> S3Result<()> {
        let Some(Reached { directory, metadata: Some(metadata), .. }) = self.directory(names).await? else {
            return Ok(());
        };
        if self.is_empty(&directory).await? && self.remove(names, &directory).await? {
            self.prune(&names[..names.len() - 1]).await;
        } else if let Shown::Always(metadata) = shown(metadata) {
            self.replace_xattrs(&metadata, implied()).await?;
            self.prune(names).await;
        }
        Ok(())
    }

    /// As [`Bucket::prune`], after a deletion in this directory. Mostly one request shows that there is
    /// nothing to do.
    pub async fn prune_from(&self, directory: &Directory, names: &[Bytes]) {
        if !names.is_empty() && self.is_empty(directory).await.unwrap_or(false) {
            self.prune(names).await;
        }
    }

    /// Removes the implied directories at the end of this path that are empty. One that stays after a failure
    /// shows as a common prefix.
    pub(super) async fn prune(&self, mut names: &[Bytes]) {
        while let Some((_, above)) = names.split_last()
            && self.prune_last(names).await.unwrap_or(false)
        {
            names = above;
        }
    }

    async fn prune_last(&self, names: &[Bytes]) -> S3Result<bool> {
        let Some(Reached { directory, metadata: Some(metadata), .. }) = self.directory(names).await? else {
            return Ok(true);
        };
        if !matches!(shown(metadata), Shown::Never)
            || !self.is_empty(&directory).await?
            || !self.remove(names, &directory).await?
        {
            return Ok(false);
        }
        // A removal has no conditions, so the directory may have become an object after the look at it.
        let removed = if_found(self.caller.client.stat_inode(directory.inode()).await)?;
        if let Some(Shown::Always(object)) = removed.map(shown) {
            return self.put_directory(names, object.stored_xattrs()).await.map(|()| false);
        }
        Ok(true)
    }

    /// Removes an empty directory, unless another one has its name by now, or it is the top of an area, whose
    /// grants would go with it.
    async fn remove(&self, names: &[Bytes], meant: &Directory) -> S3Result<bool> {
        let Some((name, above)) = names.split_last() else { return Ok(false) };
        let (own, parent) = tokio::try_join!(self.directory(names), self.directory(above))?;
        let Some((_, parent)) =
            own.zip(parent).filter(|(own, parent)| own.inode == meant.inode() && own.areas == parent.areas)
        else {
            return Ok(false);
        };
        match parent.directory.rmdir(name).await {
            Err(error) if is_race(&error) || error.refusal() == Some(eggs_client::Refusal::NotEmpty) => {
                Ok(false)
            }
            removed => removed.map(|_| true).s3(),
        }
    }
}

/// The attributes of S3 that an object has, and that are not among the new ones.
fn dropped(object: &Metadata, new: &Xattrs) -> Vec<Bytes> {
    let is_ours = |name: &&Bytes| name.starts_with(USER.as_bytes()) || *name == RECORD || *name == TAGS;
    let names = object.xattrs.iter().map(|(name, _)| name).filter(is_ours);
    names.filter(|name| new.iter().all(|(kept, _)| kept != *name)).cloned().collect()
}

/// Moves a file to its second name, so that a directory can have the first.
async fn step_aside(directory: &Directory, name: &Bytes, beside: &Bytes) -> eggs_client::Result<()> {
    // A file that is there already is older, provided that the first name still leads to a file afterwards.
    if let Ok(older) = directory.lookup(beside).await
        && directory.lookup(name).await?.inode.is_file()
    {
        directory.unlink_expected(beside, older.inode).await?;
    }
    directory.rename_to(name, directory, beside, Replace::Refuse).await?;
    // A move has no conditions either: another client may have made the directory, and deleted the file.
    if directory.lookup(beside).await?.inode.is_directory() {
        directory.rename_to(beside, directory, name, Replace::Refuse).await?;
    }
    Ok(())
}
