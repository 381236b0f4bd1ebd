//! A bucket's CORS rules, which are stored in one extended attribute of its directory.

use eggs_client::{AttributeChanges, InodeId, Refusal};
use eggs_s3_core::cors::{self, CorsBucketRule, RULES};
use s3s::dto::*;
use s3s::{S3Result, s3_error};

use super::OperationContext;
use crate::error::InS3 as _;

async fn directory(call: &OperationContext, bucket: &str) -> S3Result<InodeId> {
    Ok(call.bucket(bucket).await?.reach(&[], false).await?.inode)
}

pub async fn get(call: &mut OperationContext, input: GetBucketCorsInput) -> S3Result<GetBucketCorsOutput> {
    let directory = call.bucket(&input.bucket).await?.reach(&[], false).await?.metadata;
    let rules = directory.and_then(|directory| cors::rules(&directory.xattrs));
    let rules = rules.ok_or_else(|| s3_error!(NoSuchCORSConfiguration, "the bucket has no CORS rules"))?;
    let shown = rules.into_iter().map(|rule| CORSRule {
        id: rule.id,
        allowed_origins: rule.origins,
        allowed_methods: rule.methods,
        allowed_headers: Some(rule.headers),
        expose_headers: Some(rule.exposed),
        max_age_seconds: rule.max_age_s,
    });
    Ok(GetBucketCorsOutput { cors_rules: Some(shown.collect()) })
}

pub async fn put(call: &mut OperationContext, input: PutBucketCorsInput) -> S3Result<PutBucketCorsOutput> {
    let rules = input
        .cors_configuration
        .cors_rules
        .into_iter()
        .map(|rule| CorsBucketRule {
            id: rule.id,
            origins: rule.allowed_origins,
            methods: rule.allowed_methods,
            headers: rule.allowed_headers.unwrap_or_default(),
            exposed: rule.expose_headers.unwrap_or_default(),
            max_age_s: rule.max_age_seconds,
        })
        .collect::<Vec<_>>();
    let set_xattrs = vec![cors::rules_xattr(&rules, &call.origins.0).s3()?];
    let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
    let directory = directory(call, &input.bucket).await?;
    call.caller.client.set_attributes_inode(directory, changes).await.s3()?;
    Ok(PutBucketCorsOutput {})
}

pub async fn delete(
    call: &mut OperationContext,
    input: DeleteBucketCorsInput,
) -> S3Result<DeleteBucketCorsOutput> {
    let changes = AttributeChanges { remove_xattrs: vec![RULES.into()], ..AttributeChanges::default() };
    let directory = directory(call, &input.bucket).await?;
    match call.caller.client.set_attributes_inode(directory, changes).await {
        Err(error) if error.refusal() != Some(Refusal::NoAttribute) => Err(error).s3(),
        _ => Ok(DeleteBucketCorsOutput {}),
    }
}
