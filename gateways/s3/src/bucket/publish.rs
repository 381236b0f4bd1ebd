//! Gives a file its key, in one step and only if the conditions of the request hold then (S3-2).

use bytes::Bytes;
use eggs_client::{Directory, FileWriter, InodeId, Replace};
use eggs_s3_core::conditions::Conditions;
use eggs_s3_core::key::{self, Key};
use futures_util::future::OptionFuture;
use s3s::{S3Result, s3_error};

use super::{Bucket, Found, TRIES_MAX};
use crate::error::{InS3 as _, failed, is_race};

/// Where a new object goes.
#[derive(Debug)]
pub struct Place {
    /// The last directory on its way that exists. The missing ones will inherit its policies.
    pub directory: Directory,
    pub is_complete: bool,
    name: Bytes,
    replace: Replace,
    /// What the name must lead to; null: anything.
    expected: InodeId,
}

impl Bucket {
    /// Checks the conditions as they are now. Missing directories are made only if `makes`.
    pub async fn place(&self, key: &Key, conditions: &Conditions<'_>, makes: bool) -> S3Result<Place> {
        let Some(mut name) = key.file.clone() else {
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
                });
            }
            replace = Replace::Refuse;
        }
        let reach = async |name: Bytes| self.reach(&[&key.directories[..], &[name]].concat(), false).await;
        let beside = key::beside(&name);
        let (first, second) =
            tokio::join!(reach(name.clone()), OptionFuture::from(beside.clone().map(reach)));
        let mut reached = first?;
        // An object keeps its second name when the directory goes. Otherwise its old version would stay
        // there.
        let has_second = reached.inode.is_directory()
            && matches!(&second, Some(Ok(second)) if second.inode.is_file() && second.depth == key.directories.len());
        if reached.depth > key.directories.len() || has_second {
            let too_long = || s3_error!(KeyTooLongError, "a directory has this name");
            name = beside.ok_or_else(too_long)?;
            reached = second.ok_or_else(too_long)??;
        }
        let mut directory = reached.directory;
        let is_complete = reached.depth == key.directories.len();
        if makes && !is_complete {
            directory = self.make_directories(&key.directories, None).await?;
        }
        Ok(Place { directory, is_complete: is_complete || makes, name, replace, expected: InodeId::NULL })
    }

    pub async fn writer(&self, place: &Place, size: u64) -> S3Result<FileWriter> {
        let mut writer = self.make(&place.directory, &place.name).size_hint(size).writer().await.s3()?;
        writer.may_move();
        Ok(writer)
    }

    /// Publishes a file that was `written` for this place. If either fails, no directory stays for it.
    pub async fn publish(
        &self,
        key: &Key,
        conditions: &Conditions<'_>,
        place: Place,
        written: S3Result<FileWriter>,
    ) -> S3Result<()> {
        let published = async { self.link(key, conditions, place, &mut written?).await }.await;
        if published.is_err() {
            self.prune(&key.directories).await;
        }
        published
    }

    async fn link(
        &self,
        key: &Key,
        conditions: &Conditions<'_>,
        mut place: Place,
        writer: &mut FileWriter,
    ) -> S3Result<()> {
        // While the body came, the key may have got an object under its other name, which the shard would not
        // see.
        place.is_complete &= place.replace != Replace::Refuse;
        for _ in 0..TRIES_MAX {
            if !place.is_complete {
                place = self.place(key, conditions, true).await?;
                // Its directory went with its last object, and the new one is on another shard. SDKs send the
                // request again.
                if !writer.move_to(&place.directory, &place.name).s3()? {
                    break;
                }
            }
            match writer.publish_as(place.replace, place.expected).await {
                Ok(_) => return Ok(()),
                Err(error) if is_race(&error) && !writer.has_failed() => place.is_complete = false,
                Err(error) => return Err(failed(error)),
            }
        }
        Err(s3_error!(SlowDown, "other clients have changed this key or its directories"))
    }
}
