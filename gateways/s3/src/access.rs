//! Authorises a request, after `s3s` has identified its operation and before `s3s` parses its input.

use std::sync::Arc;

use eggs_s3_core::bucket_policy::PublicAccess;
use eggs_s3_core::guard::{Head, Operation};
use eggs_s3_core::key::{self, Key};
use s3s::access::{S3Access, S3AccessContext};
use s3s::{S3Result, s3_error};

use crate::bucket::Bucket;
use crate::callers::{ANONYMOUS, Caller, Callers, FRESH, KeyInUse, VERY_FRESH};
use crate::error::{InS3 as _, with_code};
use crate::exchange::RequestExchange;
use crate::form::FromForm;
use crate::operations::Query;
use crate::public;
use crate::signature::Signer;
use crate::sums::{as_text, text};

pub struct GatewayAccessCheck {
    pub callers: Callers,
    /// Whether unsigned requests may list what they may read.
    pub anonymous_lists: bool,
}

/// Returns the caller if its access key allows the operation. A cluster that requires no login ignores access
/// tokens (passes), so the gateway checks the key's role itself.
pub async fn permitted(callers: &Callers, signer: &Signer, operation: Operation) -> S3Result<Arc<Caller>> {
    let may =
        |caller: &Caller| if operation.changes { caller.key.may_write() } else { caller.key.may_read() };
    let mut caller = callers.caller(signer, FRESH).await?;
    if !may(&caller) || operation.name == "ListBuckets" {
        caller = callers.caller(signer, VERY_FRESH).await?;
    }
    if !may(&caller) {
        return Err(with_code("AccessDenied", format!("this key is not allowed to {}", operation.name)));
    }
    Ok(caller)
}

/// Checks an unsigned read that does more than get an object. The cluster allows every read wherever there is
/// a grant, but a bucket policy may allow only getting objects, and only writers may see unfinished uploads.
async fn check_public_read(
    bucket: &Bucket,
    operation: Operation,
    object: Option<&str>,
    query: &Query,
) -> S3Result<()> {
    let prefix = query.iter().find(|(name, _)| name == "prefix").filter(|_| operation.lists());
    let path = object.or(prefix.map(|(_, prefix)| prefix.as_str())).unwrap_or_default();
    let (names, _) = key::split(path.trim_start_matches('/')).unwrap_or_default();
    if operation.shows_uploads() {
        return bucket.check_public(&names, PublicAccess::Write).await;
    }
    bucket.check_listable(&names).await?;
    if let Some(key) = object.and_then(|key| Key::parse(key).ok())
        && let Some((target, _)) = Box::pin(bucket.linked_key(&key)).await?
    {
        bucket.check_listable(&target.directories).await?;
    }
    Ok(())
}

#[async_trait::async_trait]
impl S3Access for GatewayAccessCheck {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        let query = cx.extensions_mut().get::<Query>().cloned().unwrap_or_default();
        let exchange = cx.extensions_mut().get::<Arc<RequestExchange>>().cloned().unwrap_or_default();
        let form = cx.extensions_mut().get::<FromForm>().copied();
        let operation =
            Head { headers: &as_text(cx.headers())?, query: &query }.operation(cx.s3_op().name()).s3()?;
        let _ = exchange.operation.set(operation.name);
        let signer = cx.extensions_mut().remove::<Signer>().ok_or_else(|| s3_error!(AccessDenied))?;
        let bucket = cx.s3_path().get_bucket_name();
        if operation.changes && bucket.is_some_and(|name| key::bucket(name).1.is_some()) {
            return Err(s3_error!(AccessDenied, "a snapshot cannot be changed"));
        }
        if signer.id == ANONYMOUS && operation.lists() && !self.anonymous_lists {
            return Err(s3_error!(AccessDenied, "this gateway allows listing only for signed requests"));
        }
        let caller = permitted(&self.callers, &signer, operation).await?;
        let is_presigned =
            query.iter().any(|(name, _)| name == "X-Amz-Credential" || name == "AWSAccessKeyId");
        if signer.id != ANONYMOUS && form.is_none() && !is_presigned {
            let _ = exchange.key_holder.set(Arc::clone(&caller));
        }
        if let (Some(page), Some(bucket)) = (&exchange.page, bucket) {
            page.obey_rules(&caller, bucket, form).await?;
        }
        if let Some(bucket) =
            bucket.filter(|_| signer.id == ANONYMOUS && !operation.changes && !operation.only_gets())
        {
            let bucket = Bucket::new(&self.callers, &caller, bucket).await?;
            check_public_read(&bucket, operation, cx.s3_path().get_object_key(), &query).await?;
        }
        let asks_public =
            text(cx.headers(), "x-amz-acl").is_some_and(|acl| acl.eq_ignore_ascii_case("public-read"));
        if let Some(bucket) = bucket.filter(|_| asks_public && operation.changes) {
            let object = cx.s3_path().get_object_key().unwrap_or_default();
            public::check_readable(&self.callers, &caller, bucket, object).await?;
        }
        let key = KeyInUse { callers: self.callers.clone(), signer };
        cx.extensions_mut().insert((caller, key));
        Ok(())
    }
}
