//! What every request passes: the guard's look at its signature, `s3s`, and the guard's look at its
//! operation.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use eggs_client::Client;
use eggs_s3_core::chunks::Chunks;
use eggs_s3_core::guard::{Head, Signing};
use eggs_s3_core::key;
use eggs_transfer::{Budget, RequestBody};
use futures_util::TryFutureExt as _;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_RANGE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use s3s::access::{S3Access, S3AccessContext};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{Body, S3Error, S3Result, s3_error};

use crate::args::Settings;
use crate::body::{Guarded, Outcome};
use crate::callers::{ANONYMOUS, Callers, FRESH, KeyInUse, VERY_FRESH};
use crate::error::{InS3 as _, with_code};
use crate::operations::{Operations, Query, SourceBucket, WAIT_MAX};
use crate::sums::{Claims, Hasher, text};

const COPY_SOURCE: &str = "x-amz-copy-source";
/// Room for a list of 10,000 parts or 1,000 keys.
const XML_BYTES_MAX: usize = 4 << 20;
/// Parsed XML takes at most this many times its length.
const XML_GROWTH: u64 = 16;

pub struct Handler {
    service: S3Service,
    pub callers: Callers,
    /// Gives requests their ids, from a random start.
    next_id: AtomicU64,
}

/// What is found out about a request while `s3s` has it.
#[derive(Debug, Default)]
struct Exchange {
    operation: OnceLock<&'static str>,
    body: Outcome,
}

impl Handler {
    pub fn new(gateway: Client, settings: &Settings) -> Handler {
        let callers = Callers::new(gateway);
        let budget = Budget::new(settings.memory, WAIT_MAX).with_gauge("eggs_s3_memory_bytes");
        let mut config = S3Config::default();
        config.xml_max_body_size = XML_BYTES_MAX;
        let mut builder = S3ServiceBuilder::new(Operations::new(budget.clone(), &settings.region));
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_auth(callers.clone());
        builder.set_access(Access { callers: callers.clone(), budget });
        builder.set_validation(Directories);
        Handler { service: builder.build(), callers, next_id: eggs_wire::entropy().into() }
    }

    /// `s3s` refuses the source of a copy in a bucket whose name S3 would not allow, and only after it has
    /// checked the signature. So it gets such a request twice: as it is, only to find the caller, and then
    /// from that caller with another name.
    async fn call(&self, request: Request<Body>) -> S3Result<Response<Body>> {
        let call = |request| self.service.call(request).map_err(|_| s3_error!(InternalError));
        let Some((bucket, stand_in)) = odd_source(request.headers()) else { return call(request).await };
        let (mut parts, body) = request.into_parts();
        let verified = Verified::default();
        parts.extensions.insert(verified.clone());
        let refusal = Box::pin(call(Request::from_parts(parts.clone(), Body::empty()))).await;
        if verified.0.get().is_none() {
            return refusal;
        }
        parts.headers.remove(AUTHORIZATION);
        parts.headers.insert(COPY_SOURCE, stand_in);
        parts.extensions.insert(bucket);
        Box::pin(call(Request::from_parts(parts, body))).await
    }

    pub async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let began = Instant::now();
        let exchange = Arc::<Exchange>::default();
        let has_body = !request.body().is_end_stream();
        let answered = match guard(request, &exchange) {
            Ok(request) => self.call(request).await,
            Err(error) => Err(error),
        };
        let body = exchange.body.lock().take();
        let is_read = !has_body || matches!(body, Some(Ok(())));
        let mut response = body.unwrap_or(Ok(())).and(answered).unwrap_or_else(response_of);
        if !is_read {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let operation = *exchange.operation.get().unwrap_or(&"other");
        mend(&mut response, operation, id);
        let status = response.status().as_u16();
        tracing::debug!(id, operation, status, took = ?began.elapsed(), "answered");
        metrics::counter!("eggs_s3_requests_total", "operation" => operation, "status" => status.to_string())
            .increment(1);
        metrics::histogram!("eggs_s3_request_seconds", "operation" => operation).record(began.elapsed());
        response
    }
}

/// The access key of a request whose signature was right in the first of two passes.
#[derive(Debug, Clone, Default)]
struct Verified(Arc<OnceLock<String>>);

/// The bucket of a copy's source if `s3s` would refuse its name, and a header that it takes.
fn odd_source(headers: &HeaderMap) -> Option<(SourceBucket, HeaderValue)> {
    let source = text(headers, COPY_SOURCE)?.replace("%2F", "/");
    let (bucket, rest) = source.strip_prefix('/').unwrap_or(&source).split_once('/')?;
    if !key::is_bucket(key::bucket(bucket).0) || s3s::path::check_bucket_name(bucket) {
        return None;
    }
    Some((SourceBucket(bucket.into()), format!("source/{rest}").parse().ok()?))
}

/// Changes what `s3s` writes otherwise than S3.
fn mend(response: &mut Response<Body>, operation: &str, id: u64) {
    response.headers_mut().insert("x-amz-request-id", id.into());
    // It does this for GET, but not for HEAD.
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    let xml = response.body().bytes().unwrap_or_default();
    if let Some(error) = xml.strip_suffix(b"</Error>") {
        *response.body_mut() =
            [error, format!("<RequestId>{id}</RequestId></Error>").as_bytes()].concat().into();
    } else if operation == "GetObjectAttributes" {
        let xml = String::from_utf8_lossy(&xml).replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>");
        *response.body_mut() = xml.into();
    }
}

fn response_of(error: S3Error) -> Response<Body> {
    error.to_http_response().unwrap_or_else(|_| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

/// `s3s` leaves a header that is not text out of the signature.
fn as_text(headers: &HeaderMap) -> S3Result<Vec<(&str, &str)>> {
    let all = headers.iter().map(|(name, value)| Ok((name.as_str(), std::str::from_utf8(value.as_bytes())?)));
    all.collect::<Result<_, std::str::Utf8Error>>()
        .map_err(|_| s3_error!(InvalidArgument, "headers must be UTF-8"))
}

/// Refuses what `s3s` must not see (S3-1), and wraps the body (S3-5).
fn guard(request: Request<Incoming>, exchange: &Arc<Exchange>) -> S3Result<Request<Body>> {
    let (mut parts, incoming) = request.into_parts();
    let query: Query =
        form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
    let head = Head { headers: &as_text(&parts.headers)?, query: &query };
    let signing = head.signing(parts.method == Method::POST).s3()?;
    for (name, value) in Vec::from_iter(head.headers_in_url().map(|(name, value)| (name, value.to_owned()))) {
        let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
            return Err(s3_error!(InvalidArgument, "a parameter x-amz-* does not fit a header"));
        };
        parts.headers.entry(name).or_insert(value);
    }
    let length = text(&parts.headers, "x-amz-decoded-content-length").and_then(|length| length.parse().ok());
    let chunks = match signing {
        Signing::Chunks { are_signed } => Some(Chunks::new(are_signed, length.unwrap_or(0))),
        _ => None,
    };
    let claims = Claims::unverified(&parts, &query, signing)?;
    let sums = claims.into_iter().map(|claims| (Hasher::new(claims.algorithm), claims)).collect();
    parts.extensions.insert(query);
    parts.extensions.insert(Arc::clone(exchange));
    let body = Guarded {
        incoming: RequestBody::of_http1(incoming),
        chunks,
        sums,
        outcome: Arc::clone(&exchange.body),
        unread: Bytes::new(),
        ready: VecDeque::new(),
    };
    Ok(Request::from_parts(parts, Body::http_body_unsync(body)))
}

/// `s3s` asks this after it has checked the signature, and before it reads XML.
struct Access {
    callers: Callers,
    budget: Budget,
}

#[async_trait::async_trait]
impl S3Access for Access {
    async fn check(&self, cx: &mut S3AccessContext<'_>) -> S3Result<()> {
        let query = cx.extensions_mut().get::<Query>().cloned().unwrap_or_default();
        let operation =
            Head { headers: &as_text(cx.headers())?, query: &query }.operation(cx.s3_op().name()).s3()?;
        if let Some(exchange) = cx.extensions_mut().get::<Arc<Exchange>>() {
            let _ = exchange.operation.set(operation.name);
        }
        if operation.changes
            && cx.s3_path().get_bucket_name().is_some_and(|name| key::bucket(name).1.is_some())
        {
            return Err(s3_error!(AccessDenied, "a snapshot cannot be changed"));
        }
        // An open cluster ignores passes, so the gateway checks the role of a key itself.
        let may = |key: &eggs_client::OpenAccessKey| {
            if operation.changes { key.may_write() } else { key.may_read() }
        };
        let verified = cx.extensions_mut().get::<Verified>().cloned();
        let mut id = cx.credentials().map_or(ANONYMOUS, |credentials| &credentials.access_key);
        if let Some(Verified(first)) = &verified {
            if first.set(id.to_owned()).is_ok() {
                return Err(s3_error!(InternalError, "the first pass ends here"));
            }
            id = first.get().map_or(id, String::as_str);
        }
        let mut caller = self.callers.caller(id, FRESH).await?;
        if !may(&caller.key) || operation.name == "ListBuckets" {
            caller = self.callers.caller(id, VERY_FRESH).await?;
        }
        if !may(&caller.key) {
            return Err(with_code("AccessDenied", format!("this key has no right to {}", operation.name)));
        }
        let key = KeyInUse { callers: self.callers.clone(), id: id.to_owned() };
        if operation.changes && !matches!(operation.name, "PutObject" | "UploadPart") {
            let length = text(cx.headers(), "content-length").and_then(|length| length.parse().ok());
            let length =
                length.unwrap_or(if cx.headers().contains_key("transfer-encoding") { u64::MAX } else { 0 });
            let reserved = self.budget.reserve(length.min(XML_BYTES_MAX as u64) * XML_GROWTH).await.s3()?;
            cx.extensions_mut().insert(Arc::new(reserved));
        }
        cx.extensions_mut().insert((caller, key));
        Ok(())
    }
}

/// Mounts make directories whose names S3 would not give to a new bucket.
struct Directories;

impl NameValidation for Directories {
    fn validate_bucket_name(&self, name: &str) -> bool {
        key::is_bucket(key::bucket(name).0)
    }
}
