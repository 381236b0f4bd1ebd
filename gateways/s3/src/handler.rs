//! The pipeline for every request: the guard's check of its signature, `signature`, `rewrite`, and the
//! `access` check inside the parser of `s3s`. A preflight is answered immediately, and `form` replaces the
//! first two steps for an upload by form.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use eggs_s3_core::chunks::Chunks;
use eggs_s3_core::guard::{self, Head, Operation, Signing};
use eggs_s3_core::list::order::VersionListOrder;
use eggs_s3_core::minio;
use eggs_transfer::HttpTransferBudget;
use http::header::{AUTHORIZATION, CONNECTION, CONTENT_RANGE, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, S3Error, S3Result, s3_error};

use crate::access::{GatewayAccessCheck, permitted};
use crate::address::{BucketAddress, BucketNameValidator, Domains};
use crate::args::Settings;
use crate::body::Guarded;
use crate::callers::Callers;
use crate::cors::{self, Origins};
use crate::error::{InS3 as _, unwritable, with_code};
use crate::exchange::RequestExchange;
use crate::operations::{FIRST_REGION, Operations, Query, WAIT_MAX};
use crate::signature::{DeferredHeaders, SignatureVerification, Signer, Verifier};
use crate::sums::{Claims, Hasher, as_text, text};
use crate::{config, form, rewrite};

/// A placeholder for an operation with an XML body, whose name is not known until the body has been read.
const ANY_CHANGE: Operation = Operation { name: "change anything", changes: true };

pub struct S3RequestHandler {
    verifier: Verifier,
    service: S3Service,
    budget: HttpTransferBudget,
    pub callers: Callers,
    domains: Domains,
    origins: Origins,
    has_tls: bool,
    /// The next request id. Ids start from a random value.
    next_id: AtomicU64,
}

impl S3RequestHandler {
    pub fn new(callers: Callers, settings: &Settings) -> S3RequestHandler {
        let budget =
            HttpTransferBudget::new(settings.memory_mib(), WAIT_MAX).with_gauge("eggs_s3_memory_bytes");
        let domains = Domains(settings.domains.as_slice().into());
        let origins = Origins(settings.cors_origins.as_slice().into());
        let mut builder = S3ServiceBuilder::new(Operations::new(budget.clone(), origins.clone(), settings));
        // This service sees no signatures, but `s3s` runs the access check only if it is given a source of
        // access keys.
        builder.set_auth(callers.clone());
        builder.set_access(GatewayAccessCheck {
            callers: callers.clone(),
            anonymous_lists: !settings.anonymous_no_list,
        });
        builder.set_validation(BucketNameValidator);
        builder.set_config(config::of_s3s());
        S3RequestHandler {
            verifier: Verifier::new(callers.clone(), domains.clone()),
            service: builder.build(),
            budget,
            callers,
            domains,
            origins,
            has_tls: settings.tls_certificate.is_some(),
            next_id: eggs_wire::entropy().into(),
        }
    }

    async fn route(
        &self,
        request: Request<Incoming>,
        exchange: &Arc<RequestExchange>,
    ) -> S3Result<Response<Body>> {
        let (mut parts, incoming) = request.into_parts();
        if parts.method == Method::OPTIONS {
            let _ = exchange.operation.set("Preflight");
            return cors::preflight(exchange.page.as_ref(), &parts.headers);
        }
        if let Some(health) = self.health(&parts).await {
            let _ = exchange.operation.set("Health");
            return health;
        }
        let address = BucketAddress::of(&parts, &self.domains, self.has_tls)?;
        if let Some(message) = minio::admin_refusal(parts.uri.path()).filter(|_| address.bucket == "minio") {
            return Err(with_code("NotImplemented", message));
        }
        parts.extensions.insert(address.clone());
        parts.extensions.insert(Arc::clone(exchange));
        let body = Guarded::new(incoming, Arc::clone(&exchange.body));
        if is_form(&parts) {
            let _ = exchange.operation.set("PostObject");
            return Box::pin(self.upload_form(parts, body, &address, exchange)).await;
        }
        self.verify_and_run(guard(parts, body, exchange)?, &address).await
    }

    /// Answers MinIO's health checks, which existing compose files already use. Returns `None` for any other
    /// request.
    async fn health(&self, parts: &Parts) -> Option<S3Result<Response<Body>>> {
        let check = parts.uri.path().strip_prefix("/minio/health/")?;
        let is_signed = parts.uri.query().is_some_and(|query| query.contains("Signature="))
            || parts.headers.contains_key("authorization");
        if is_signed || !matches!(parts.method, Method::GET | Method::HEAD) {
            return None;
        }
        let is_well = match check {
            "live" => true,
            "ready" | "cluster" | "cluster/read" => self.callers.is_ready().await,
            _ => return None,
        };
        let answer = is_well.then(|| Response::new(Body::empty()));
        Some(answer.ok_or_else(|| s3_error!(ServiceUnavailable, "the cluster is not responding")))
    }

    async fn upload_form(
        &self,
        mut parts: Parts,
        body: Guarded,
        address: &BucketAddress,
        exchange: &RequestExchange,
    ) -> S3Result<Response<Body>> {
        let body = Body::http_body_unsync(body);
        let outcome = Arc::clone(&exchange.body);
        let (file, receipt) = form::begin(&mut parts, body, address, &self.callers, outcome).await?;
        Ok(receipt.answer(self.run(parts, file).await?))
    }

    async fn verify_and_run(
        &self,
        request: Request<Body>,
        address: &BucketAddress,
    ) -> S3Result<Response<Body>> {
        address.check_path(request.uri())?;
        let (mut parts, mut body) = match self.verifier.verify(request).await? {
            SignatureVerification::Verified(request) => request.into_parts(),
            SignatureVerification::Refused(response) => return Ok(response),
        };
        if parts.extensions.get().is_some_and(|query| rewrite::has_xml(&parts, query)) {
            // Check permission before buffering the body, because a caller without rights must not use up
            // memory (S3-5).
            let signer = parts.extensions.get::<Signer>().ok_or_else(|| s3_error!(AccessDenied))?;
            permitted(&self.callers, signer, ANY_CHANGE).await?;
            let (xml, reserved) = rewrite::xml(&parts.headers, body, &self.budget).await?;
            parts.extensions.insert(Arc::new(reserved));
            body = xml;
        }
        address.move_into_path(&mut parts.uri)?;
        self.run(parts, body).await
    }

    /// Runs a request whose signer is known, and whose path has its bucket.
    async fn run(&self, mut parts: Parts, body: Body) -> S3Result<Response<Body>> {
        rewrite::head(&mut parts)?;
        self.service.call(Request::from_parts(parts, body)).await.map_err(unwritable)
    }

    pub async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let began = Instant::now();
        let exchange =
            Arc::new(RequestExchange { page: self.origins.page(&request), ..RequestExchange::default() });
        let has_body = !request.body().is_end_stream();
        let answered = self.route(request, &exchange).await;
        let body = exchange.body.lock().take();
        let is_read = !has_body || matches!(body, Some(Ok(())));
        let mut response = body.unwrap_or(Ok(())).and(answered).unwrap_or_else(response_of);
        if !is_read {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let operation = *exchange.operation.get().unwrap_or(&"other");
        if response.status() == StatusCode::INSUFFICIENT_STORAGE {
            crate::full::add_advice(&mut response, exchange.key_holder.get().map(Arc::as_ref)).await;
        }
        fix_response(&mut response, &exchange, id);
        self.origins.share(exchange.page.as_ref(), response.headers_mut());
        let status = response.status().as_u16();
        tracing::debug!(id, operation, status, took = ?began.elapsed(), "answered");
        metrics::counter!("eggs_s3_requests_total", "operation" => operation, "status" => status.to_string())
            .increment(1);
        metrics::histogram!("eggs_s3_request_seconds", "operation" => operation).record(began.elapsed());
        response
    }
}

/// Corrects the responses in which `s3s` differs from S3.
fn fix_response(response: &mut Response<Body>, exchange: &RequestExchange, id: u64) {
    response.headers_mut().insert("x-amz-request-id", id.into());
    // `s3s` sets this status for GET, but not for HEAD.
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    let xml = response.body().bytes().unwrap_or_default();
    if let Some(error) = xml.strip_suffix(b"</Error>") {
        let region = exchange.region.get().map(|name| format!("<Region>{name}</Region>")).unwrap_or_default();
        *response.body_mut() =
            [error, format!("{region}<RequestId>{id}</RequestId></Error>").as_bytes()].concat().into();
    } else if let Some(order) = response.extensions_mut().remove::<VersionListOrder>() {
        *response.body_mut() = order.apply(&String::from_utf8_lossy(&xml)).into();
    }
}

fn response_of(error: S3Error) -> Response<Body> {
    error.to_http_response().unwrap_or_else(|_| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

/// Returns whether a request is a form upload. Any value of the header counts, because `s3s` must never treat
/// a request as a form.
fn is_form(request: &Parts) -> bool {
    let mut types = request.headers.get_all(CONTENT_TYPE).iter();
    request.method == Method::POST && types.any(|kind| guard::is_form(kind.as_bytes()))
}

/// Refuses requests that must not reach `s3s` (S3-1), and configures the checks on the request's body (S3-5).
fn guard(mut parts: Parts, mut body: Guarded, exchange: &RequestExchange) -> S3Result<Request<Body>> {
    let query: Query =
        form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
    let head = Head { headers: &as_text(&parts.headers)?, query: &query };
    let signing = head.signing().s3()?;
    if let Err(refusal) = head.check_region() {
        let _ = exchange.region.set(FIRST_REGION);
        return Err(refusal).s3();
    }
    let authorization = head.sorted_authorization();
    let in_url = head.headers_in_url().map(|(name, value)| (head.signs(&name), name, value.to_owned()));
    let mut to_defer = Vec::new();
    for (is_signed, name, value) in in_url.collect::<Vec<_>>() {
        let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes()))
        else {
            return Err(s3_error!(InvalidArgument, "an x-amz-* parameter cannot be used as a header"));
        };
        if !is_signed && !parts.headers.contains_key(&name) {
            to_defer.push(name.clone());
        }
        parts.headers.entry(name).or_insert(value);
    }
    if let Some(sorted) = authorization.and_then(|sorted| HeaderValue::try_from(sorted).ok()) {
        parts.headers.insert(AUTHORIZATION, sorted);
    }
    let length = text(&parts.headers, "x-amz-decoded-content-length").and_then(|length| length.parse().ok());
    body.chunks = match signing {
        Signing::Chunks { are_signed } => Some(Chunks::new(are_signed, length.unwrap_or(0))),
        _ => None,
    };
    let claims = Claims::unverified(&parts, &query, signing)?;
    body.sums = claims.into_iter().map(|claims| (Hasher::new(claims.algorithm), claims)).collect();
    let deferred =
        to_defer.into_iter().filter_map(|name| parts.headers.remove(&name).map(|value| (name, value)));
    parts.extensions.insert(DeferredHeaders(deferred.collect()));
    parts.extensions.insert(query);
    Ok(Request::from_parts(parts, Body::http_body_unsync(body)))
}
