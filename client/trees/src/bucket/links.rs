//! Symbolic links as s3fs and blobfuse store them: the object contains the target, and its metadata marks it
//! as a link.

use eggs_client::{Metadata, NewAttributes};
use eggs_cloud::{ErrorKind, Listed, Object};
use eggs_proto::InodeType;

use super::BucketSyncJob;
use super::from_object::ObjectAttributes;
use crate::{About, Result};

/// Suffix that `rclone --links` adds to the name of a link. Such an object is imported as a regular file,
/// from which rclone can recreate the link.
const RCLONE_SUFFIX: &str = ".rclonelink";

/// Returns the link's attributes if `object` represents a symbolic link, or `None` if it is a regular file.
pub(super) fn attributes(job: &BucketSyncJob, object: &Object, key: &str) -> Option<NewAttributes> {
    let stated = ObjectAttributes::of(object.clone(), key, InodeType::Symlink);
    let is_marked = object.metadata.get("is_symlink").is_some_and(|mark| mark == "true");
    let has_link_mode = stated.mode.is_some() && !key.ends_with(RCLONE_SUFFIX);
    let is_link = (is_marked || has_link_mode) && !stated.is_ours && object.size > 0;
    is_link.then(|| NewAttributes { mode: 0o777, ..stated.imported(job, 0, None).attributes })
}

/// Returns whether `link` and the object `key` are both symbolic links with the same target.
pub(super) async fn are_same(
    job: &BucketSyncJob,
    key: &str,
    link: &Metadata,
    listed: &Listed,
) -> Result<bool> {
    if !link.is_symlink() || link.size != listed.size {
        return Ok(false);
    }
    let _room = job.reserve_memory(0).await;
    let (object, pieces) = match job.bucket.read(key, 0, listed.size).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        read => read.map_err(|error| job.read_failure(key, &error))?,
    };
    let target = job.run.client().read_link_inode(link.inode).await.about(key)?;
    Ok(attributes(job, &object, key).is_some() && object.size == link.size && target == pieces.concat())
}
