//! Determines what unsigned requests may do in a directory. Only grants to the user `anonymous` decide this,
//! and ACLs can only restate it.

use bytes::Bytes;
use eggs_client::{InodeId, Time, UserRole};
use eggs_s3_core::key;
use s3s::{S3Error, S3Result, s3_error};

use crate::callers::{Caller, Callers};
use crate::error::{InS3 as _, if_found};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Public {
    Nothing,
    Reads,
    Writes,
}

/// Returns the public access to a directory, from the grants on it and on its ancestors.
pub async fn of(callers: &Callers, caller: &Caller, directory: InodeId) -> S3Result<Public> {
    let grants = callers.public_grants().await?;
    if grants.is_empty() {
        return Ok(Public::Nothing);
    }
    let above = caller.with_ancestors(directory).await.s3()?;
    let granted =
        grants.iter().filter(|grant| grant.directory == InodeId::ROOT || above.contains(&grant.directory.0));
    let rights = granted.map(|grant| match grant.role {
        UserRole::Writer | UserRole::Admin => Public::Writes,
        _ => Public::Reads,
    });
    Ok(rights.max().unwrap_or(Public::Nothing))
}

/// Whether nothing in a directory is public, at any depth.
pub async fn is_private(callers: &Callers, caller: &Caller, directory: InodeId) -> S3Result<bool> {
    for grant in callers.public_grants().await? {
        let above = if_found(caller.with_ancestors(grant.directory).await)?;
        if above.is_some_and(|above| above.contains(&directory.0)) {
            return Ok(false);
        }
    }
    Ok(of(callers, caller, directory).await? == Public::Nothing)
}

/// Rejects `x-amz-acl: public-read` for a new object or bucket, unless it will be public anyway. For a
/// bucket, `key` is empty.
pub async fn check_readable(callers: &Callers, caller: &Caller, bucket: &str, key: &str) -> S3Result<()> {
    let mut names = vec![Bytes::copy_from_slice(bucket.as_bytes())];
    names.extend(key::split(key).s3()?.0);
    let nearest = caller.root.at(Time::ZERO).reach(names, false).await.s3()?.directory.inode();
    match of(callers, caller, nearest).await? {
        Public::Nothing => Err(not_public()),
        Public::Reads | Public::Writes => Ok(()),
    }
}

pub fn not_public() -> S3Error {
    s3_error!(
        NotImplemented,
        "an ACL cannot make anything public: use `eggsctl grant anonymous DIR reader`, or a presigned URL"
    )
}
