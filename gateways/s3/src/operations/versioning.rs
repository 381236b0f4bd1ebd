//! Bucket versioning, which is the `versioning` policy of the bucket's directory, and the version handling
//! that other operations share.

use eggs_client::key_versions::VersionId;
use eggs_client::{ClientError, LifetimeChange, Refusal, UserRole, VersioningChange};
use s3s::dto::*;
use s3s::{S3Error, S3Result, s3_error};

use super::{OperationContext, lock};
use crate::bucket::{Bucket, Found, VERSION_ID};
use crate::callers::VERY_FRESH;
use crate::error::InS3 as _;

pub async fn get(
    call: &mut OperationContext,
    input: GetBucketVersioningInput,
) -> S3Result<GetBucketVersioningOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let status = bucket.versioned(&bucket.top().await?).map(|versioned| {
        if versioned.versioning.is_on() {
            BucketVersioningStatus::from_static(BucketVersioningStatus::ENABLED)
        } else {
            BucketVersioningStatus::from_static(BucketVersioningStatus::SUSPENDED)
        }
    });
    Ok(GetBucketVersioningOutput { status, mfa_delete: None })
}

pub async fn put(
    call: &mut OperationContext,
    input: PutBucketVersioningInput,
) -> S3Result<PutBucketVersioningOutput> {
    let change = asked_change(&input.versioning_configuration)?;
    let bucket = call.bucket_of_admin(&input.bucket).await?;
    let top = bucket.top().await?;
    if change == VersioningChange::Suspend {
        lock::check_may_suspend(&top)?;
    }
    let change = LifetimeChange::new().versioning(change);
    as_admin(&bucket, bucket.caller.client.set_lifetimes_inode(top.inode(), &change).await)?;
    Ok(PutBucketVersioningOutput::default())
}

fn asked_change(configuration: &VersioningConfiguration) -> S3Result<VersioningChange> {
    match configuration.mfa_delete.as_ref().map(MFADelete::as_str) {
        None | Some(MFADelete::DISABLED) => {}
        Some(MFADelete::ENABLED) => {
            return Err(s3_error!(
                NotImplemented,
                "MFA delete is not supported; use object lock to protect versions"
            ));
        }
        Some(_) => return Err(s3_error!(MalformedXML, "MfaDelete must be Enabled or Disabled")),
    }
    match configuration.status.as_ref().map(BucketVersioningStatus::as_str) {
        Some(BucketVersioningStatus::ENABLED) => Ok(VersioningChange::On),
        Some(BucketVersioningStatus::SUSPENDED) => Ok(VersioningChange::Suspend),
        Some(_) => Err(s3_error!(MalformedXML, "Status must be Enabled or Suspended")),
        None => Err(s3_error!(IllegalVersioningConfigurationException, "Status is missing")),
    }
}

/// Returns the error for a caller who is not an admin of the bucket.
fn needs_admin(bucket: &Bucket) -> S3Error {
    let key = &bucket.caller.key.key;
    let root = String::from_utf8_lossy(&key.root_path);
    let path = format!("{}/{}", root.trim_end_matches('/'), String::from_utf8_lossy(&bucket.name));
    let command = admin_command(&key.user, &path);
    s3_error!(AccessDenied, "this requires the admin role on the bucket; `{command}` grants that role")
}

pub(super) fn admin_command(user: &str, path: &str) -> String {
    format!("eggsctl grant {user} {path} admin")
}

/// Converts the result of changing a bucket's policies to an S3 result. A permission error then says that
/// admin rights are needed.
pub(super) fn as_admin<T>(bucket: &Bucket, result: eggs_client::Result<T>) -> S3Result<T> {
    match result {
        Err(error) if error.refusal() == Some(Refusal::PermissionDenied) && !error.is_object_locked() => {
            Err(needs_admin(bucket))
        }
        // For example, the cluster has not been upgraded yet.
        Err(ClientError::Invalid(reason)) => Err(s3_error!(InvalidRequest, "{reason}")),
        result => result.s3(),
    }
}

/// Returns the version id for the response to an upload, where S3 omits `null`.
pub(super) fn id_of_upload(id: VersionId) -> Option<String> {
    (id != VersionId::Null).then(|| id.to_string())
}

impl OperationContext {
    /// Returns a bucket whose policies are about to change. Reloads the caller's grants, because the error
    /// message tells the user to add one. An open cluster ignores access tokens (passes), so the gateway
    /// itself rejects an access key that is not an admin anywhere.
    pub(super) async fn bucket_of_admin(&mut self, name: &str) -> S3Result<Bucket> {
        self.caller = self.key.callers.caller(&self.key.signer, VERY_FRESH).await?;
        let bucket = self.bucket(name).await?;
        if !self.caller.key.grants.iter().any(|grant| grant.role == UserRole::Admin) {
            bucket.top().await?;
            return Err(needs_admin(&bucket));
        }
        Ok(bucket)
    }

    /// Returns a key's current object or its version `id`, and sets the response header that names the
    /// version.
    pub(super) async fn object(
        &mut self,
        bucket: &Bucket,
        key: &str,
        id: Option<&str>,
        opens: bool,
    ) -> S3Result<Found> {
        let found = bucket.version(&self.key.callers, key, id, opens).await?;
        if let Some(id) = bucket.shown_id(&found) {
            self.set_header(VERSION_ID, &id);
        }
        Ok(found)
    }
}
