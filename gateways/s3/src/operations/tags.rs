//! The tags of objects and buckets. All tags of an object or bucket are stored in one extended attribute.

use bytes::Bytes;
use eggs_client::{AttributeChanges, InodeId};
use eggs_s3_core::record::{self, Xattrs};
use s3s::dto::*;
use s3s::{S3Result, s3_error};

use super::OperationContext;
use crate::error::{InS3 as _, if_found};

/// Maximum numbers of tags, as in S3.
const OBJECT_TAGS_MAX: usize = 10;
const BUCKET_TAGS_MAX: usize = 50;

/// Returns the extended attribute that stores the tags from the `x-amz-tagging` header.
pub(super) fn in_header(call: &OperationContext) -> S3Result<Option<(Bytes, Bytes)>> {
    let tags = call
        .header("x-amz-tagging")
        .map(|tags| form_urlencoded::parse(tags.as_bytes()).into_owned().collect());
    tags.map(|tags| record::tags_xattr(tags, OBJECT_TAGS_MAX)).transpose().s3()
}

fn tag_set(xattrs: &Xattrs) -> Vec<Tag> {
    record::tags(xattrs).into_iter().map(|(key, value)| Tag { key: Some(key), value: Some(value) }).collect()
}

async fn set(call: &OperationContext, inode: InodeId, tags: Vec<Tag>, count_max: usize) -> S3Result<()> {
    let tags = tags.into_iter().map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
    let set_xattrs = vec![record::tags_xattr(tags.collect(), count_max).s3()?];
    let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
    if_found(call.caller.client.set_attributes_inode(inode, changes).await).map(drop)
}

async fn set_of_object(
    call: &mut OperationContext,
    bucket: &str,
    key: &str,
    id: Option<&str>,
    tags: Vec<Tag>,
) -> S3Result<()> {
    let bucket = call.bucket(bucket).await?;
    let found = call.object(&bucket, key, id, false).await?;
    set(call, found.object.metadata.inode, tags, OBJECT_TAGS_MAX).await
}

async fn set_of_bucket(call: &OperationContext, bucket: &str, tags: Vec<Tag>) -> S3Result<()> {
    set(call, call.bucket(bucket).await?.reach(&[], false).await?.inode, tags, BUCKET_TAGS_MAX).await
}

pub async fn of_object(
    call: &mut OperationContext,
    input: GetObjectTaggingInput,
) -> S3Result<GetObjectTaggingOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let found = call.object(&bucket, &input.key, input.version_id.as_deref(), false).await?;
    Ok(GetObjectTaggingOutput { tag_set: tag_set(&found.object.metadata.xattrs), version_id: None })
}

pub async fn put_on_object(
    call: &mut OperationContext,
    input: PutObjectTaggingInput,
) -> S3Result<PutObjectTaggingOutput> {
    let id = input.version_id.as_deref();
    set_of_object(call, &input.bucket, &input.key, id, input.tagging.tag_set)
        .await
        .map(|()| Default::default())
}

pub async fn delete_of_object(
    call: &mut OperationContext,
    input: DeleteObjectTaggingInput,
) -> S3Result<DeleteObjectTaggingOutput> {
    let id = input.version_id.as_deref();
    set_of_object(call, &input.bucket, &input.key, id, Vec::new()).await.map(|()| Default::default())
}

pub async fn of_bucket(
    call: &mut OperationContext,
    input: GetBucketTaggingInput,
) -> S3Result<GetBucketTaggingOutput> {
    let metadata = call.bucket(&input.bucket).await?.reach(&[], false).await?.metadata;
    let tags = metadata.map(|metadata| tag_set(&metadata.xattrs)).filter(|tags| !tags.is_empty());
    Ok(GetBucketTaggingOutput {
        tag_set: tags.ok_or_else(|| s3_error!(NoSuchTagSet, "the bucket has no tags"))?,
    })
}

pub async fn put_on_bucket(
    call: &mut OperationContext,
    input: PutBucketTaggingInput,
) -> S3Result<PutBucketTaggingOutput> {
    set_of_bucket(call, &input.bucket, input.tagging.tag_set).await.map(|()| Default::default())
}

pub async fn delete_of_bucket(
    call: &mut OperationContext,
    input: DeleteBucketTaggingInput,
) -> S3Result<DeleteBucketTaggingOutput> {
    set_of_bucket(call, &input.bucket, Vec::new()).await.map(|()| Default::default())
}
