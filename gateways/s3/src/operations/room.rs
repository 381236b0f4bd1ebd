//! Quota handling for multipart uploads. An upload fits wherever a single put of its object would.
//!
//! Parts count as files. However, the objects that open uploads will replace are not counted when a part is
//! checked, so parts can exceed a quota by that much. The completion therefore checks its object again,
//! against all usage except the parts.

use std::collections::BTreeSet;

use eggs_client::{ClientError, FileWriter, InodeId, ListOptions};
use eggs_s3_core::key::Key;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use s3s::S3Result;

use super::uploads::{OpenMultipartUpload, no_upload};
use crate::bucket::{Bucket, Object};
use crate::error::InS3 as _;

/// Maximum number of other uploads whose objects are looked up when a part does not fit.
const UPLOADS_MAX: u32 = 256;
const LOOKUPS_IN_FLIGHT: usize = 16;

/// Returns the `.eggs-uploads` directory that contains this upload.
fn home(upload: &OpenMultipartUpload) -> S3Result<InodeId> {
    upload.object.metadata.parent.ok_or_else(no_upload)
}

/// Starts a part, and claims quota for `size` bytes. Parts are never kept in history.
pub(super) async fn begin_part(
    bucket: &Bucket,
    upload: &OpenMultipartUpload,
    name: &str,
    size: u64,
) -> S3Result<FileWriter> {
    let new = bucket.make_part(&upload.directory, name);
    let mut writer = new.size_hint(size).writer().await.s3()?;
    let mut claimed = writer.claim_room(size, 0).await;
    if claimed.as_ref().is_err_and(ClientError::is_over_quota) {
        claimed = writer.claim_room(size, replaced_bytes(bucket, upload).await?).await;
    }
    claimed.map(|()| writer).s3()
}

/// Returns the total size of the objects that this upload and the other uploads in its directory will
/// replace.
async fn replaced_bytes(bucket: &Bucket, upload: &OpenMultipartUpload) -> S3Result<u64> {
    let options = ListOptions { attributes: true, page: UPLOADS_MAX, ..Default::default() };
    let others = bucket.caller.client.list_inode(home(upload)?, options).next_page().await.s3()?;
    let mut keys = BTreeSet::from_iter(upload.object.record.key.clone());
    keys.extend(others.into_iter().flatten().filter_map(|entry| Object::new(entry.metadata?).record.key));
    let sizes = keys
        .iter()
        .flat_map(|key| Key::parse(key))
        .map(|key| async move {
            bucket.find(&key, false).await.map(|found| found.map_or(0, |found| found.object.metadata.size))
        })
        .collect::<Vec<_>>();
    let sizes: Vec<u64> = stream::iter(sizes).buffer_unordered(LOOKUPS_IN_FLIGHT).try_collect().await?;
    Ok(sizes.into_iter().fold(0, u64::saturating_add))
}

/// Checks that the quota allows an upload's object, which is `more_bytes` larger than the object that it
/// replaces.
pub(super) async fn check_object(upload: &OpenMultipartUpload, more_bytes: u64) -> S3Result<()> {
    upload.directory.check_room_without(home(upload)?, more_bytes).await.s3()
}
