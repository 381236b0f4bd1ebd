//! Gives a file its key, in one step and only if the conditions of the request hold then (S3-2).

use std::time::SystemTime;

use bytes::Bytes;
use eggs_client::internal::Internal;
use eggs_client::key_versions::VersionId;
use eggs_client::{Directory, FileWriter, InodeId, Metadata, Published, Replace};
use eggs_proto::InodeType;
use eggs_proto::acl::{self, Creation};
use eggs_proto::properties::Permissions;
use eggs_s3_core::conditions::Conditions;
use eggs_s3_core::key::Key;
use s3s::{S3Result, s3_error};

use super::second_name::{self, ObjectDestination};
use super::{Bucket, Found, Prune, TRIES_MAX};
use crate::error::{InS3 as _, failed, is_race};

/// Where a new object goes.
#[derive(Debug)]
pub struct Place {
    /// The deepest existing directory on the object's path. The missing ones will inherit its policies.
    pub directory: Directory,
    pub is_complete: bool,
    name: Bytes,
    replace: Replace,
    /// The inode that the name must refer to, or null for any.
    expected: InodeId,
    /// The inode that permissions are inherited from: the file that is replaced, or else the directory.
    /// `None` means that a file blocks the path, and the directory must be looked up.
    inherits_from: Option<Metadata>,
    /// Whether only the owner may read the new file.
    pub is_private: bool,
}

/// A new object, and where it is.
#[derive(Debug)]
pub struct Written {
    pub directory: Directory,
    pub name: Bytes,
    pub file: InodeId,
    pub id: VersionId,
}

impl Bucket {
    /// Finds where a new object goes, and checks the conditions against the current state. Missing
    /// directories are created only if `makes` is set.
    pub async fn place(&self, key: &Key, conditions: &Conditions<'_>, makes: bool) -> S3Result<Place> {
        let Some(name) = key.file.clone() else {
            return Err(s3_error!(
                InvalidArgument,
                "a key that ends with a slash is a directory, and has no contents"
            ));
        };
        let mut replace = Replace::File;
        if conditions.limit_writes() {
            let found = self.find(key, false).await?;
            conditions.allow_write(found.as_ref().map(|found| found.object.record.etag.as_str())).s3()?;
            if let Some(Found { object, directory, name: Some(name), .. }) = found {
                return Ok(Place {
                    directory,
                    is_complete: true,
                    name,
                    replace,
                    expected: object.metadata.inode,
                    inherits_from: Some(object.metadata),
                    is_private: false,
                });
            }
            replace = Replace::Refuse;
        }
        let ObjectDestination { name, reached, moving } = self.destination(&key.directories, name).await?;
        let expected = moving.filter(|_| replace == Replace::File).unwrap_or(InodeId::NULL);
        let mut directory = reached.directory;
        let is_complete = reached.depth == key.directories.len();
        let inherits_from = reached
            .metadata
            .clone()
            .filter(|found| found.inode == directory.inode() || (is_complete && found.is_file()));
        // Refuse if a program in a mount has created the name first, because that program may rely on
        // `O_EXCL`.
        if let Some(file) = reached.metadata.filter(|_| is_complete && replace == Replace::Refuse)
            && self.is_placeholder(&directory, &name, &file).await?
        {
            return Err(s3_error!(ConditionalRequestConflict, "a mount is writing a file with this key"));
        }
        if makes && !is_complete {
            directory = self.make_directories(&key.directories, None).await?;
        }
        Ok(Place {
            directory,
            is_complete: is_complete || makes,
            name,
            replace,
            expected,
            inherits_from,
            is_private: false,
        })
    }

    /// Returns whether a copy would have readers that its source lacks. This is false if the copy inherits
    /// the same group and ACL, and no wider mode.
    pub fn would_widen(&self, place: &Place, source: &Metadata) -> bool {
        if source.mode & 0o004 != 0 {
            return false;
        }
        let Some(above) = &place.inherits_from else { return true };
        let key = &self.caller.key.key;
        let new =
            above.permissions().of_new(key.uid, Creation::asked(InodeType::File, None, key.umask, key.gid));
        let acl = |of: &Permissions| of.xattrs.iter().find(|(name, _)| name == acl::ACCESS).cloned();
        new.mode & !source.mode & 0o044 != 0
            || new.gid != source.gid
            || acl(&new) != acl(&source.permissions())
    }

    /// Starts the file of an object. `date` is its modification time, if that is not the time of the upload.
    pub async fn writer(&self, place: &Place, size: u64, date: Option<SystemTime>) -> S3Result<FileWriter> {
        let new = self.make_inheriting(&place.directory, &place.name, place.inherits_from.clone());
        let new = if place.is_private { new.mode(0o600) } else { new };
        let new = match date {
            Some(date) => new.modified(date),
            None => new,
        };
        let mut writer = new.size_hint(size).writer().await.s3()?;
        writer.may_move();
        Internal(&self.caller.client).let_contents_wait(&mut writer);
        Ok(writer)
    }

    /// Publishes a file that was `written` for this place. If writing or publishing fails, the directories
    /// created for it are removed.
    pub async fn publish(
        &self,
        key: &Key,
        conditions: &Conditions<'_>,
        place: Place,
        written: S3Result<FileWriter>,
    ) -> S3Result<Written> {
        let published = Box::pin(async { self.link(key, conditions, place, &mut written?).await }).await;
        if published.is_err() {
            self.prune(&key.directories, Prune::Implied).await;
        }
        let (place, published) = published?;
        let id = match self.versioned(&place.directory) {
            Some(_) => Box::pin(self.settle_version(key, &place, &published)).await,
            None => VersionId::Null,
        };
        Ok(Written { directory: place.directory, name: place.name, file: published.inode, id })
    }

    /// Returns the id of a new version, and drops the version `null` if the new one replaces it. The object
    /// is already published, so failures here are ignored.
    async fn settle_version(&self, key: &Key, place: &Place, published: &Published) -> VersionId {
        // Look the object up, because versioning may have been suspended or resumed during the upload, and a
        // file with hard links has its link's id.
        let id = match self.find(key, false).await {
            Ok(Some(found)) if found.object.metadata.inode == published.inode => found.id(),
            found => {
                let directory = found.ok().flatten().map(|found| found.directory);
                let versioned = self.versioned(directory.as_ref().unwrap_or(&place.directory));
                VersionId::of(versioned.as_ref(), published.inode, published.created_at)
            }
        };
        if id == VersionId::Null {
            self.drop_replaced_nulls(&key.directories, key.file.as_slice()).await;
        }
        id
    }

    async fn link(
        &self,
        key: &Key,
        conditions: &Conditions<'_>,
        mut place: Place,
        writer: &mut FileWriter,
    ) -> S3Result<(Place, Published)> {
        // During the upload, the key may have gained an object under its other possible file name, which the
        // shard would not notice.
        place.is_complete &= place.replace != Replace::Refuse;
        for _ in 0..TRIES_MAX {
            if !place.is_complete {
                place = Box::pin(self.place(key, conditions, true)).await?;
                // The move fails if the directory was removed with its last object and the new one is on
                // another shard. SDKs then retry the request.
                if !writer.move_to(&place.directory, &place.name).s3()? {
                    break;
                }
            }
            match writer.publish_as(place.replace, place.expected).await {
                Ok(published) => {
                    // Move the object to its plain name if the directory that had that name is gone by now.
                    // The object is already published, so failures here are ignored.
                    if let Some(first) = key.file.as_ref().filter(|first| **first != place.name) {
                        let _ = second_name::settle(&place.directory, first).await;
                    }
                    return Ok((place, published));
                }
                Err(error) if is_race(&error) && !writer.has_failed() => place.is_complete = false,
                Err(error) => return Err(failed(error)),
            }
        }
        Err(s3_error!(SlowDown, "other clients have changed this key or its directories"))
    }
}
