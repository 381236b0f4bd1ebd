//! The supported S3 operations. The guard has already rejected all other operations, and any request for a
//! guarantee that these do not provide.

mod acl;
mod buckets;
mod complete;
mod copy;
mod cors;
mod delete;
mod get;
mod lifecycle;
mod list;
mod lock;
mod md5_note;
mod policy;
mod put;
mod room;
mod tags;
mod unconfigured;
mod uploads;
mod versioning;

use std::sync::Arc;
use std::time::Duration;

use eggs_s3_core::conditions::Conditions;
use eggs_transfer::{HttpTransferBudget, Reserved};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use s3s::dto::*;
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders, s3_error};
use tokio::sync::{Semaphore, SemaphorePermit};

pub use self::put::BODY_BYTES_MAX;
use crate::address::BucketAddress;
use crate::args::Settings;
use crate::bucket::{Bucket, seconds};
use crate::callers::{Caller, KeyInUse};
use crate::cors::Origins;
use crate::form::FromForm;
use crate::rewrite::HiddenRequestParts;
use crate::sums::text;

/// How long a request waits for memory, or for its turn to list. SDKs give up after a minute without a
/// response, but retry after `SlowDown`.
pub const WAIT_MAX: Duration = Duration::from_secs(45);
/// In this S3 region, buckets report no location, and creating a bucket that already exists succeeds.
pub const FIRST_REGION: &str = "us-east-1";
/// Maximum number of concurrent listings, each of which has a few pages of entries in memory. Listings have
/// their own limit so that they do not wait for long transfers.
const LISTS_MAX: usize = 32;

/// The decoded parameters of a request.
pub type Query = Arc<[(String, String)]>;

pub struct Operations {
    budget: HttpTransferBudget,
    lists: Arc<Semaphore>,
    region: Arc<str>,
    origins: Origins,
}

impl Operations {
    pub fn new(budget: HttpTransferBudget, origins: Origins, settings: &Settings) -> Operations {
        Operations {
            budget,
            lists: Arc::new(Semaphore::new(LISTS_MAX)),
            region: settings.region.as_str().into(),
            origins,
        }
    }

    /// Splits a request into the input of its operation and the rest.
    fn begin<T>(&self, request: S3Request<T>) -> S3Result<(OperationContext, T)> {
        let mut extensions = request.extensions;
        let (caller, key) = extensions.remove().ok_or_else(|| s3_error!(AccessDenied))?;
        let query = extensions.remove().ok_or_else(|| s3_error!(AccessDenied))?;
        let hidden: HiddenRequestParts = extensions.remove().unwrap_or_default();
        let mut headers = request.headers;
        headers.extend(hidden.headers);
        let call = OperationContext {
            caller,
            key,
            budget: self.budget.clone(),
            lists: Arc::clone(&self.lists),
            for_xml: extensions.remove(),
            region: Arc::clone(&self.region),
            origins: self.origins.clone(),
            address: extensions.remove().ok_or_else(|| s3_error!(InternalError))?,
            form: extensions.remove(),
            headers,
            query,
            source_bucket: hidden.source_bucket,
            trailers: extensions.remove(),
            response_headers: HeaderMap::new(),
            response_extensions: Extensions::new(),
        };
        Ok((call, request.input))
    }
}

/// The context of an operation, apart from its input.
#[derive(Clone)]
struct OperationContext {
    caller: Arc<Caller>,
    key: KeyInUse,
    budget: HttpTransferBudget,
    lists: Arc<Semaphore>,
    /// The memory reserved for the input.
    for_xml: Option<Arc<Reserved>>,
    region: Arc<str>,
    origins: Origins,
    address: BucketAddress,
    form: Option<FromForm>,
    headers: HeaderMap,
    query: Query,
    source_bucket: Option<Box<str>>,
    trailers: Option<TrailingHeaders>,
    /// Response headers, in addition to the ones in the output.
    response_headers: HeaderMap,
    /// Data that the handler needs to finish the response.
    response_extensions: Extensions,
}

impl OperationContext {
    async fn bucket(&self, name: &str) -> S3Result<Bucket> {
        Bucket::new(&self.key.callers, &self.caller, name).await
    }

    async fn turn_to_list(&self) -> S3Result<SemaphorePermit<'_>> {
        let turn = tokio::time::timeout(WAIT_MAX, self.lists.acquire()).await;
        turn.ok()
            .and_then(Result::ok)
            .ok_or_else(|| s3_error!(SlowDown, "the gateway has too many listings in progress"))
    }

    fn header(&self, name: &str) -> Option<&str> {
        text(&self.headers, name)
    }

    /// Returns the conditions in the headers whose names begin with `prefix`. They are parsed here because
    /// `s3s` does not support lists of ETags.
    fn conditions(&self, prefix: &str) -> Conditions<'_> {
        let header = |name| self.header(&[prefix, name].concat()).filter(|value| !value.is_empty());
        let time = |name| httpdate::parse_http_date(header(name)?).ok().map(seconds);
        Conditions {
            if_match: header("if-match"),
            if_none_match: header("if-none-match"),
            if_modified_since: time("if-modified-since"),
            if_unmodified_since: time("if-unmodified-since"),
        }
    }

    /// Sets a response header. A value that is not valid in a header is omitted. Only a program other than
    /// this gateway can have stored such a value.
    fn set_header(&mut self, name: &'static str, value: &str) {
        // Convert from bytes, because a conversion from text allows only ASCII.
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            self.response_headers.insert(HeaderName::from_static(name), value);
        }
    }

    /// Returns the caller, who is reported as the owner of everything.
    fn owner(&self) -> Option<Owner> {
        let user = Some(self.caller.key.key.user.clone());
        Some(Owner { display_name: user.clone(), id: user })
    }
}

/// Returns the requested page size, capped at `max`.
fn page_size(asked: Option<i32>, max: usize) -> S3Result<usize> {
    let asked = asked
        .map(usize::try_from)
        .transpose()
        .map_err(|_| s3_error!(InvalidArgument, "a count must not be negative"))?;
    Ok(asked.unwrap_or(max).min(max))
}

macro_rules! operations {
    ($($name:ident($input:ident) -> $output:ident = $function:path;)*) => {
        #[async_trait::async_trait]
        impl S3 for Operations {
            $(async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let (mut call, input) = self.begin(request)?;
                let output = $function(&mut call, input).await?;
                let mut response = S3Response::with_headers(output, call.response_headers);
                response.extensions = call.response_extensions;
                Ok(response)
            })*
        }
    };
}

operations! {
    list_buckets(ListBucketsInput) -> ListBucketsOutput = buckets::list;
    create_bucket(CreateBucketInput) -> CreateBucketOutput = buckets::create;
    head_bucket(HeadBucketInput) -> HeadBucketOutput = buckets::head;
    delete_bucket(DeleteBucketInput) -> DeleteBucketOutput = buckets::delete;
    get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput = buckets::location;
    get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput = versioning::get;
    put_bucket_versioning(PutBucketVersioningInput) -> PutBucketVersioningOutput = versioning::put;
    get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput = acl::get;
    put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput = acl::put;
    get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput = cors::get;
    put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput = cors::put;
    delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput = cors::delete;
    get_object(GetObjectInput) -> GetObjectOutput = get::get;
    head_object(HeadObjectInput) -> HeadObjectOutput = get::head;
    get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput = get::attributes;
    put_object(PutObjectInput) -> PutObjectOutput = put::object;
    copy_object(CopyObjectInput) -> CopyObjectOutput = copy::object;
    delete_object(DeleteObjectInput) -> DeleteObjectOutput = delete::one;
    delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput = delete::many;
    list_objects(ListObjectsInput) -> ListObjectsOutput = list::first_form;
    list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output = list::second_form;
    list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput = list::versions;
    create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput = uploads::create;
    upload_part(UploadPartInput) -> UploadPartOutput = put::part;
    upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput = copy::part;
    complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput = complete::complete;
    abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput = uploads::abort;
    list_parts(ListPartsInput) -> ListPartsOutput = uploads::list_parts;
    list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput = uploads::list;
    get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput = lock::get_configuration;
    put_object_lock_configuration(PutObjectLockConfigurationInput) -> PutObjectLockConfigurationOutput = lock::put_configuration;
    get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput = lock::get_retention;
    put_object_retention(PutObjectRetentionInput) -> PutObjectRetentionOutput = lock::put_retention;
    get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput = lock::get_legal_hold;
    put_object_legal_hold(PutObjectLegalHoldInput) -> PutObjectLegalHoldOutput = lock::put_legal_hold;
    get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput = tags::of_object;
    put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput = tags::put_on_object;
    delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput = tags::delete_of_object;
    get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput) -> GetBucketLifecycleConfigurationOutput = lifecycle::get;
    put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput) -> PutBucketLifecycleConfigurationOutput = lifecycle::put;
    delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput = lifecycle::delete;
    get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput = tags::of_bucket;
    put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput = tags::put_on_bucket;
    delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput = tags::delete_of_bucket;
    get_object_acl(GetObjectAclInput) -> GetObjectAclOutput = acl::of_object;
    put_object_acl(PutObjectAclInput) -> PutObjectAclOutput = acl::put_on_object;
    get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput = policy::get;
    put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput = policy::put;
    delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput = policy::delete;
    get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput = policy::status;
    get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput = unconfigured::encryption;
    get_bucket_replication(GetBucketReplicationInput) -> GetBucketReplicationOutput = unconfigured::replication;
    get_bucket_website(GetBucketWebsiteInput) -> GetBucketWebsiteOutput = unconfigured::website;
    get_bucket_ownership_controls(GetBucketOwnershipControlsInput) -> GetBucketOwnershipControlsOutput = unconfigured::ownership;
    get_public_access_block(GetPublicAccessBlockInput) -> GetPublicAccessBlockOutput = unconfigured::access_block;
    get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput) -> GetBucketAccelerateConfigurationOutput = unconfigured::acceleration;
    get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput = unconfigured::logging;
    get_bucket_notification_configuration(GetBucketNotificationConfigurationInput) -> GetBucketNotificationConfigurationOutput = unconfigured::notification;
    put_bucket_notification_configuration(PutBucketNotificationConfigurationInput) -> PutBucketNotificationConfigurationOutput = unconfigured::put_notification;
    get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput = unconfigured::payment;
    delete_bucket_encryption(DeleteBucketEncryptionInput) -> DeleteBucketEncryptionOutput = unconfigured::delete_encryption;
    delete_bucket_replication(DeleteBucketReplicationInput) -> DeleteBucketReplicationOutput = unconfigured::delete_replication;
    delete_bucket_website(DeleteBucketWebsiteInput) -> DeleteBucketWebsiteOutput = unconfigured::delete_website;
    delete_public_access_block(DeletePublicAccessBlockInput) -> DeletePublicAccessBlockOutput = unconfigured::delete_access_block;
}
