//! Determines what unsigned requests may do in a directory. Only grants to the user `anonymous` decide this,
//! which a bucket policy can change. ACLs can only restate them.

use bytes::Bytes;
use eggs_client::{Grant, InodeId, Time, UserRole};
use eggs_s3_core::bucket_policy::PublicAccess;
use eggs_s3_core::key;
use s3s::{S3Error, S3Result, s3_error};

use crate::callers::{Caller, Callers};
use crate::error::InS3 as _;

/// The grants for unsigned requests that affect a directory.
#[derive(Debug, Default)]
pub struct PublicGrants {
    /// The widest access that the grants on the directory's ancestors give.
    pub inherited: Option<PublicAccess>,
    /// The grants on the directory and below it.
    pub inside: Vec<Grant>,
}

impl PublicGrants {
    /// Returns the grants that affect a directory, except for those on directories that the caller cannot
    /// see.
    pub async fn around(callers: &Callers, caller: &Caller, directory: InodeId) -> S3Result<PublicGrants> {
        let mut found = PublicGrants::default();
        let grants = callers.public_grants().await?;
        if grants.is_empty() {
            return Ok(found);
        }
        let above = caller.with_ancestors(directory).await.s3()?;
        for grant in grants {
            if grant.directory != directory && covers(&grant, &above) {
                found.inherited = found.inherited.max(Some(access_of(&grant)));
                continue;
            }
            match caller.with_ancestors(grant.directory).await {
                Ok(lineage) if lineage.contains(&directory.0) => found.inside.push(grant),
                Err(error) if error.refusal().is_none() => return Err(error).s3(),
                _ => {}
            }
        }
        Ok(found)
    }

    /// Whether nothing in the directory is public, at any depth.
    pub fn is_private(&self) -> bool {
        self.inherited.is_none() && self.inside.is_empty()
    }
}

pub fn access_of(grant: &Grant) -> PublicAccess {
    match grant.role {
        UserRole::Writer | UserRole::Admin => PublicAccess::Write,
        _ if grant.is_unlisted => PublicAccess::Get,
        _ => PublicAccess::List,
    }
}

/// Whether a grant applies to the directory with this lineage.
fn covers(grant: &Grant, lineage: &[u64]) -> bool {
    grant.directory == InodeId::ROOT || lineage.contains(&grant.directory.0)
}

/// Returns the public access to a directory, from the grants on it and on its ancestors.
pub async fn of(callers: &Callers, caller: &Caller, directory: InodeId) -> S3Result<Option<PublicAccess>> {
    let grants = callers.public_grants().await?;
    if grants.is_empty() {
        return Ok(None);
    }
    let above = caller.with_ancestors(directory).await.s3()?;
    Ok(grants.iter().filter(|grant| covers(grant, &above)).map(access_of).max())
}

/// Rejects `x-amz-acl: public-read` for a new object or bucket, unless it will be public anyway. For a
/// bucket, `key` is empty.
pub async fn check_readable(callers: &Callers, caller: &Caller, bucket: &str, key: &str) -> S3Result<()> {
    let mut names = vec![Bytes::copy_from_slice(bucket.as_bytes())];
    names.extend(key::split(key).s3()?.0);
    let nearest = caller.root.at(Time::ZERO).reach(names, false).await.s3()?.directory.inode();
    of(callers, caller, nearest).await?.map(drop).ok_or_else(not_public)
}

pub fn not_public() -> S3Error {
    s3_error!(
        NotImplemented,
        "an ACL cannot make anything public: first use `mc anonymous set download`, a public-read bucket policy or `eggsctl grant anonymous DIR reader`"
    )
}
