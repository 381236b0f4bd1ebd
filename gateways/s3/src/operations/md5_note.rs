//! Adds an object's MD5 to its metadata for rclone and s3cmd. They look there if the ETag is not an MD5, and
//! compare only sizes if they find none. They would miss changes that were not made through S3, so
//! `HeadObject` computes the MD5 for them. Other clients do not pay for that read.

use data_encoding::BASE64;
use s3s::S3Result;
use s3s::dto::Metadata;

use super::{OperationContext, copy};
use crate::bucket::Object;
use crate::error::InS3 as _;

/// The largest object whose MD5 is computed on demand. rclone and s3cmd query every object in every run, so
/// reading it must not cost much more than the request.
const SIZE_MAX: u64 = 1 << 20;
const RCLONE_MD5_NAME: &str = "md5chksum";
const S3CMD_MD5_NAME: &str = "s3cmd-attrs";

/// Adds the object's MD5 to the metadata field in which rclone or s3cmd would have stored it, if the MD5 is
/// missing.
pub(super) async fn add(call: &OperationContext, object: &Object, metadata: &mut Metadata) -> S3Result<()> {
    let name = match call.header("user-agent") {
        Some(agent) if agent.starts_with("rclone/") => RCLONE_MD5_NAME,
        Some(_) => return Ok(()),
        // s3cmd sends no user agent.
        None => S3CMD_MD5_NAME,
    };
    let file = &object.metadata;
    let has_md5 = !object.record.etag.contains('-') || metadata.contains_key(name);
    if has_md5 || !file.is_file() || file.size > SIZE_MAX {
        return Ok(());
    }
    let reader = match call.caller.client.open_inode(file.inode).await {
        // The file was purged in the meantime, or only the grant for public snapshots covers it.
        Err(error) if error.refusal().is_some() => return Ok(()),
        opened => opened.s3()?,
    };
    let sums = copy::read_sums(call, Some(&reader), 0..file.size, None).await?;
    let value =
        if name == RCLONE_MD5_NAME { BASE64.encode(&sums.md5) } else { format!("md5:{}", sums.etag()) };
    metadata.insert(name.to_owned(), value);
    Ok(())
}
