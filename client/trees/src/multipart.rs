//! Finds and removes S3 multipart uploads that were neither completed nor aborted.
//!
//! Each upload is a directory below `.eggs-uploads`, at the top of a bucket or of an area. Any directory can be
//! a bucket, so the search goes through the tree level by level.

use eggs_client::{Census, ChildUsage};
use eggs_proto::names::UPLOADS;
use eggs_proto::{InodeId, Time};
use eggs_s3_core::parts::UploadId;
use eggs_s3_core::record::Record;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};

use crate::error::unless_refused;
use crate::{About, ClusterPath, Error, PurgeOnly, PurgeOptions, RemoveOptions, Result, Thoroughness, Trees};

/// A quick search reads this many directories, and those nearest to the top first.
const QUICK_DIRECTORIES_MAX: usize = 1000;
const DIRECTORIES_AT_ONCE: usize = 16;

/// A multipart upload whose parts take up space.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MultipartUpload {
    /// The path that the object would get.
    pub object: ClusterPath,
    /// The directory that holds the parts.
    pub directory: ClusterPath,
    pub parts: u64,
    pub bytes: u64,
    /// When the last part arrived, or else when the upload began.
    pub changed_at: Time,
}

impl Trees {
    /// Returns the unfinished multipart uploads of the objects at and below `path`. A quick search may miss
    /// buckets that are deep in a large tree.
    pub fn multipart_uploads<'a>(
        &'a self,
        path: &'a ClusterPath,
        thoroughness: Thoroughness,
    ) -> BoxFuture<'a, Result<Vec<MultipartUpload>>> {
        Box::pin(async move {
            let client = &self.client;
            let census = client.census_within(Census::PATIENCE).await.about(path)?;
            let mut places = Vec::new();
            let mut above = path.clone();
            while !above.is_root() {
                above = above.parent();
                let place = above.join(UPLOADS.as_bytes());
                let inode = unless_refused(client.resolve(&place).await).about(&place)?;
                places.extend(inode.filter(|inode| inode.is_directory()).map(|inode| (place, inode)));
            }
            if let Some(top) = unless_refused(client.directory(path).await).about(path)? {
                places.extend(find_places(&census, path, top.inode(), thoroughness).await?);
            }
            let mut uploads = Vec::new();
            for (place, inode) in places {
                for child in subdirectories(&census, &place, inode).await? {
                    uploads.extend(self.upload(&place, child).await?);
                }
            }
            uploads.retain(|upload| upload.object.is_within(path));
            Ok(uploads)
        })
    }

    async fn upload(&self, place: &ClusterPath, child: ChildUsage) -> Result<Option<MultipartUpload>> {
        let Some(id) = std::str::from_utf8(&child.name).ok().and_then(UploadId::parse) else {
            return Ok(None);
        };
        let directory = place.join(&child.name);
        let Some(found) = unless_refused(self.client.stat_inode(child.inode).await).about(&directory)? else {
            return Ok(None);
        };
        let key = Record::read(&found.xattrs, child.inode.0, (0, 0)).key.unwrap_or_default();
        // The first `depth` names of the key lead from the bucket to the place of the upload.
        let names = key.split('/').filter(|name| !matches!(*name, "" | "." | "..")).skip(id.depth.into());
        let object = names.fold(place.parent(), |path, name| path.join(name.as_bytes()));
        let changed_at = child.usage.changed_at.max(found.created_at);
        Ok(Some(MultipartUpload {
            object,
            directory,
            parts: child.usage.files,
            bytes: child.usage.bytes,
            changed_at,
        }))
    }

    /// Aborts uploads. Their space is freed after an hour. A client that is still uploading gets an error.
    fn abort_uploads<'a>(&'a self, uploads: &'a [MultipartUpload]) -> BoxFuture<'a, Result> {
        Box::pin(async move {
            let options = RemoveOptions::new().recursive(true).ignore_missing(true);
            for upload in uploads {
                self.remove(&upload.directory, &options).await.map_err(Error::from)?;
            }
            Ok(())
        })
    }

    /// Aborts uploads, and frees their space immediately. This needs the same rights as [`Trees::purge`].
    pub fn purge_uploads<'a>(&'a self, uploads: &'a [MultipartUpload]) -> BoxFuture<'a, Result> {
        Box::pin(async move {
            self.abort_uploads(uploads).await?;
            let options = PurgeOptions::new().only(Some(PurgeOnly::Name));
            for upload in uploads {
                self.purge(&upload.directory, &options).await.map_err(Error::from)?;
            }
            Ok(())
        })
    }
}

/// Returns the directories named `.eggs-uploads` below `top`.
async fn find_places(
    census: &Census,
    path: &ClusterPath,
    top: InodeId,
    thoroughness: Thoroughness,
) -> Result<Vec<(ClusterPath, InodeId)>> {
    let mut left = if thoroughness == Thoroughness::Quick { QUICK_DIRECTORIES_MAX } else { usize::MAX };
    let mut places = Vec::new();
    let mut level = vec![(path.clone(), top)];
    while !level.is_empty() {
        left -= level.len();
        let read = |(path, inode): (ClusterPath, InodeId)| async move {
            subdirectories(census, &path, inode).await.map(|children| (path, children))
        };
        let mut reads = stream::iter(std::mem::take(&mut level)).map(read).buffered(DIRECTORIES_AT_ONCE);
        while let Some(read) = reads.next().await {
            let (path, children) = read?;
            for child in children.into_iter().filter(|child| child.usage.directories > 0) {
                if child.name == UPLOADS {
                    places.push((path.join(&child.name), child.inode));
                } else if child.usage.directories > 1 && level.len() < left {
                    level.push((path.join(&child.name), child.inode));
                }
            }
        }
    }
    Ok(places)
}

/// Returns the current subdirectories of a directory, or none if it is gone or the user may not read it.
async fn subdirectories(census: &Census, path: &ClusterPath, inode: InodeId) -> Result<Vec<ChildUsage>> {
    let mut children = unless_refused(census.visible_children(inode).await).about(path)?.unwrap_or_default();
    children.retain(|child| !child.is_deleted);
    Ok(children)
}
