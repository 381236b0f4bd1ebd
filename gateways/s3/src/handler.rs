//! What every request passes: the guard's look at its signature, `signature`, `rewrite`, and in the parser of
//! `s3s` the guard's look at its operation.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use eggs_client::Client;
use eggs_s3_core::chunks::Chunks;
use eggs_s3_core::guard::{Head, Operation, Signing};
use eggs_s3_core::key;
use eggs_transfer::{Budget, RequestBody};
use http::header::{CONNECTION, CONTENT_RANGE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use s3s::access::{S3Access, S3AccessContext};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::validation::NameValidation;
use s3s::{Body, S3Error, S3Result, s3_error};

use crate::args::Settings;
use crate::body::{Guarded, Outcome};
use crate::callers::{Caller, Callers, FRESH, KeyInUse, VERY_FRESH};
use crate::error::{InS3 as _, with_code};
use crate::operations::{FIRST_REGION, Operations, Query, WAIT_MAX};
use crate::rewrite;
use crate::signature::{Signer, Verdict, Verifier};
use crate::sums::{Claims, Hasher, text};

/// Stands for an operation with XML, whose name is not known before that is read.
const ANY_CHANGE: Operation = Operation { name: "change anything", changes: true };

pub struct Handler {
    verifier: Verifier,
    service: S3Service,
    budget: Budget,
    pub callers: Callers,
    /// Gives requests their ids, from a random start.
    next_id: AtomicU64,
}

/// What is found out about a request while `s3s` has it.
#[derive(Debug, Default)]
struct Exchange {
    operation: OnceLock<&'static str>,
    /// The region for which the client should sign again.
    region: OnceLock<&'static str>,
    body: Outcome,
}

impl Handler {
    pub fn new(gateway: Client, settings: &Settings) -> Handler {
        let callers = Callers::new(gateway);
        let budget = Budget::new(settings.memory, WAIT_MAX).with_gauge("eggs_s3_memory_bytes");
        let mut builder = S3ServiceBuilder::new(Operations::new(budget.clone(), settings));
        // This service sees no signatures, but `s3s` checks access only if it has keys.
        builder.set_auth(callers.clone());
        builder.set_access(Access { callers: callers.clone() });
        builder.set_validation(Directories);
        let verifier = Verifier::new(callers.clone(), Directories);
        Handler { verifier, service: builder.build(), budget, callers, next_id: eggs_wire::entropy().into() }
    }

    async fn call(&self, request: Request<Body>) -> S3Result<Response<Body>> {
        let (mut parts, mut body) = match self.verifier.verify(request).await? {
            Verdict::Verified(request) => request.into_parts(),
            Verdict::Refused(response) => return Ok(response),
        };
        if parts.extensions.get().is_some_and(|query| rewrite::has_xml(&parts, query)) {
            // A caller without rights must not take memory (S3-5).
            let Signer(id) = parts.extensions.get().ok_or_else(|| s3_error!(AccessDenied))?;
            permitted(&self.callers, id, ANY_CHANGE).await?;
            let (xml, reserved) = rewrite::xml(&parts.headers, body, &self.budget).await?;
            parts.extensions.insert(Arc::new(reserved));
            body = xml;
        }
        rewrite::head(&mut parts)?;
        self.service.call(Request::from_parts(parts, body)).await.map_err(|_| s3_error!(InternalError))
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
        mend(&mut response, &exchange, id);
        let status = response.status().as_u16();
        tracing::debug!(id, operation, status, took = ?began.elapsed(), "answered");
        metrics::counter!("eggs_s3_requests_total", "operation" => operation, "status" => status.to_string())
            .increment(1);
        metrics::histogram!("eggs_s3_request_seconds", "operation" => operation).record(began.elapsed());
        response
    }
}

/// Changes what `s3s` writes otherwise than S3.
fn mend(response: &mut Response<Body>, exchange: &Exchange, id: u64) {
    response.headers_mut().insert("x-amz-request-id", id.into());
    // It does this for GET, but not for HEAD.
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    let xml = response.body().bytes().unwrap_or_default();
    if let Some(error) = xml.strip_suffix(b"</Error>") {
        let region = exchange.region.get().map(|name| format!("<Region>{name}</Region>")).unwrap_or_default();
        *response.body_mut() =
            [error, format!("{region}<RequestId>{id}</RequestId></Error>").as_bytes()].concat().into();
    } else if exchange.operation.get() == Some(&"GetObjectAttributes") {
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
    if let Err(refusal) = head.check_region() {
        let _ = exchange.region.set(FIRST_REGION);
        return Err(refusal).s3();
    }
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

/// The caller, if its key allows such an operation. An open cluster ignores passes, so the gateway checks the
/// role of a key itself.
async fn permitted(callers: &Callers, id: &str, operation: Operation) -> S3Result<Arc<Caller>> {
    let may =
        |caller: &Caller| if operation.changes { caller.key.may_write() } else { caller.key.may_read() };
    let mut caller = callers.caller(id, FRESH).await?;
    if !may(&caller) || operation.name == "ListBuckets" {
        caller = callers.caller(id, VERY_FRESH).await?;
    }
    if !may(&caller) {
        return Err(with_code("AccessDenied", format!("this key has no right to {}", operation.name)));
    }
    Ok(caller)
}

/// `s3s` asks this when it knows the operation, and before it parses its input.
struct Access {
    callers: Callers,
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
        let Signer(id) = cx.extensions_mut().remove().ok_or_else(|| s3_error!(AccessDenied))?;
        let caller = permitted(&self.callers, &id, operation).await?;
        let key = KeyInUse { callers: self.callers.clone(), id };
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
