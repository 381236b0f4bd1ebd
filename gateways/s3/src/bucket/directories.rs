//! Creates directories: ones that exist only as parents of keys, and ones that are objects themselves.

use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::{AttributeChanges, Death, Directory, Metadata, MoreAttributes, Reached};
use eggs_proto::properties::SOURCE_ETAG;
use eggs_s3_core::key::UPLOADS;
use eggs_s3_core::mtime;
use eggs_s3_core::record::{self, IMPLIED, RECORD, TAGS, Xattrs, is_metadata};
use s3s::{S3Result, s3_error};

use super::{Bucket, TRIES_MAX, second_name};
use crate::error::{failed, if_found, is_race};

pub(super) fn implied() -> Xattrs {
    vec![(IMPLIED.into(), Bytes::new())]
}

impl Bucket {
    /// Creates any of these directories that are missing. If the last one is new, it gets the `own`
    /// attributes, if given.
    pub async fn make_directories(&self, names: &[Bytes], own: Option<&Xattrs>) -> S3Result<Directory> {
        self.make_directories_along(names, own, &[]).await
    }

    /// Creates missing directories. Under versioning, undeleting a removed directory is preferred to creating
    /// a new one, especially for the removed ancestor directories in `way`.
    pub(super) async fn make_directories_along(
        &self,
        names: &[Bytes],
        own: Option<&Xattrs>,
        way: &[Death],
    ) -> S3Result<Directory> {
        'again: for _ in 0..TRIES_MAX {
            let Reached { mut directory, mut depth, inode, mut metadata, .. } =
                self.reach(names, false).await?;
            if !inode.is_directory() {
                if !inode.is_file() {
                    return Err(second_name::in_the_way());
                }
                second_name::step_aside(&directory, &names[depth]).await?;
                continue;
            }
            while let Some(name) = names.get(depth)
                && self.versioned(&directory).is_some()
                && let Some((revived, of_revived)) = Box::pin(self.revive(&directory, name, way)).await?
            {
                directory = revived;
                metadata = Some(of_revived);
                depth += 1;
            }
            for (number, name) in names.iter().enumerate().skip(depth) {
                let xattrs = own.filter(|_| number + 1 == names.len()).cloned().unwrap_or_else(implied);
                let new = self
                    .make_inheriting(&directory, name, metadata.clone())
                    .more_attributes(MoreAttributes { xattrs, ..Default::default() });
                match new.directory().await {
                    Err(error) if is_race(&error) => continue 'again,
                    Err(error) => {
                        let _ = second_name::settle(&directory, name).await;
                        return Err(failed(error));
                    }
                    Ok(made) => directory = made,
                }
                // `way` and `names` end at the same directory.
                if let Some(removed) = way.iter().nth_back(names.len() - number - 1) {
                    Box::pin(self.protect_as(&directory, removed)).await?;
                }
            }
            return Ok(directory);
        }
        Err(s3_error!(SlowDown, "other clients keep changing the directories of this key"))
    }

    /// Returns the `.eggs-uploads` in a directory, creating it if it is missing.
    pub async fn make_uploads(&self, home: &Directory) -> S3Result<Directory> {
        if let Some(uploads) = if_found(home.directory(UPLOADS).await)? {
            return Ok(uploads);
        }
        match self.make(home, UPLOADS.as_bytes()).scratch().directory().await {
            Err(error) if error.is_exists() => home.directory(UPLOADS).await.map_err(failed),
            made => made.map_err(failed),
        }
    }

    /// Makes a directory an object with these attributes.
    pub async fn put_directory(&self, names: &[Bytes], xattrs: Xattrs) -> S3Result<()> {
        // Loop until a check succeeds. The final check also detects that `prune` has removed the directory in
        // the meantime, or that it was revived without the attributes.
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

    /// Replaces an object's metadata. If the object is gone, the change is treated as having happened before
    /// its deletion.
    pub async fn replace_xattrs(&self, object: &Metadata, set_xattrs: Xattrs) -> S3Result<()> {
        let remove_xattrs = dropped(object, &set_xattrs);
        let mtime = Some(eggs_client::file_time(SystemTime::now()));
        let changes = AttributeChanges { set_xattrs, remove_xattrs, mtime, ..AttributeChanges::default() };
        if_found(self.caller.client.set_attributes_inode(object.inode, changes).await).map(drop)
    }
}

/// Returns the names of an object's S3 attributes that are not among the new ones. A `user.*` attribute that
/// cannot be sent as a header is kept.
fn dropped(object: &Metadata, new: &Xattrs) -> Vec<Bytes> {
    let is_ours = |xattr: &&(Bytes, Bytes)| {
        (is_metadata(&xattr.0) && !record::is_hidden_metadata(xattr)) || xattr.0 == RECORD || xattr.0 == TAGS
    };
    // The mark of an import would make the file's own time hide the stated one (`Object::date`).
    let hides_date = |name: &Bytes| name == SOURCE_ETAG && mtime::stated(new).is_some();
    let names =
        object.xattrs.iter().filter(|xattr| is_ours(xattr) || hides_date(&xattr.0)).map(|(name, _)| name);
    names.filter(|name| new.iter().all(|(kept, _)| kept != *name)).cloned().collect()
}
