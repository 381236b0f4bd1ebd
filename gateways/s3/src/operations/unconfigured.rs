//! The features of S3 that no bucket can have. Programs query them to describe a bucket, so the gateway
//! reports them as not configured, and accepts requests to delete them. Requests to set them are
//! rejected, mostly by the guard.

use http::StatusCode;
use s3s::dto::*;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::OperationContext;

async fn check_bucket(call: &OperationContext, name: &str) -> S3Result<()> {
    call.bucket(name).await?.top().await.map(drop)
}

fn not_found(code: &str, feature: &str) -> S3Error {
    let code = S3ErrorCode::from_bytes(code.as_bytes()).unwrap_or(S3ErrorCode::InternalError);
    let mut error = S3Error::with_message(code, format!("the bucket has no {feature} configuration"));
    error.set_status_code(StatusCode::NOT_FOUND);
    error
}

pub async fn encryption(
    call: &mut OperationContext,
    input: GetBucketEncryptionInput,
) -> S3Result<GetBucketEncryptionOutput> {
    check_bucket(call, &input.bucket).await?;
    Err(not_found("ServerSideEncryptionConfigurationNotFoundError", "server-side encryption"))
}

pub async fn replication(
    call: &mut OperationContext,
    input: GetBucketReplicationInput,
) -> S3Result<GetBucketReplicationOutput> {
    check_bucket(call, &input.bucket).await?;
    Err(not_found("ReplicationConfigurationNotFoundError", "replication"))
}

pub async fn website(
    call: &mut OperationContext,
    input: GetBucketWebsiteInput,
) -> S3Result<GetBucketWebsiteOutput> {
    check_bucket(call, &input.bucket).await?;
    Err(not_found("NoSuchWebsiteConfiguration", "website"))
}

pub async fn ownership(
    call: &mut OperationContext,
    input: GetBucketOwnershipControlsInput,
) -> S3Result<GetBucketOwnershipControlsOutput> {
    check_bucket(call, &input.bucket).await?;
    Err(not_found("OwnershipControlsNotFoundError", "ownership"))
}

pub async fn access_block(
    call: &mut OperationContext,
    input: GetPublicAccessBlockInput,
) -> S3Result<GetPublicAccessBlockOutput> {
    check_bucket(call, &input.bucket).await?;
    Err(not_found("NoSuchPublicAccessBlockConfiguration", "public access block"))
}

pub async fn acceleration(
    call: &mut OperationContext,
    input: GetBucketAccelerateConfigurationInput,
) -> S3Result<GetBucketAccelerateConfigurationOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(GetBucketAccelerateConfigurationOutput::default())
}

pub async fn logging(
    call: &mut OperationContext,
    input: GetBucketLoggingInput,
) -> S3Result<GetBucketLoggingOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(GetBucketLoggingOutput::default())
}

pub async fn notification(
    call: &mut OperationContext,
    input: GetBucketNotificationConfigurationInput,
) -> S3Result<GetBucketNotificationConfigurationOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(GetBucketNotificationConfigurationOutput::default())
}

/// Accepts only an empty configuration, which is how S3 deletes notifications.
pub async fn put_notification(
    call: &mut OperationContext,
    input: PutBucketNotificationConfigurationInput,
) -> S3Result<PutBucketNotificationConfigurationOutput> {
    check_bucket(call, &input.bucket).await?;
    if input.notification_configuration != NotificationConfiguration::default() {
        return Err(s3_error!(
            NotImplemented,
            "notifications are not supported: `eggsctl watch` reports the changes in a directory"
        ));
    }
    Ok(PutBucketNotificationConfigurationOutput::default())
}

pub async fn payment(
    call: &mut OperationContext,
    input: GetBucketRequestPaymentInput,
) -> S3Result<GetBucketRequestPaymentOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(GetBucketRequestPaymentOutput { payer: Some(Payer::from_static(Payer::BUCKET_OWNER)) })
}

pub async fn delete_encryption(
    call: &mut OperationContext,
    input: DeleteBucketEncryptionInput,
) -> S3Result<DeleteBucketEncryptionOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(DeleteBucketEncryptionOutput::default())
}

pub async fn delete_replication(
    call: &mut OperationContext,
    input: DeleteBucketReplicationInput,
) -> S3Result<DeleteBucketReplicationOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(DeleteBucketReplicationOutput::default())
}

pub async fn delete_website(
    call: &mut OperationContext,
    input: DeleteBucketWebsiteInput,
) -> S3Result<DeleteBucketWebsiteOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(DeleteBucketWebsiteOutput::default())
}

pub async fn delete_access_block(
    call: &mut OperationContext,
    input: DeletePublicAccessBlockInput,
) -> S3Result<DeletePublicAccessBlockOutput> {
    check_bucket(call, &input.bucket).await?;
    Ok(DeletePublicAccessBlockOutput::default())
}
