//! Answers preflights, and tells browsers which answers a page of another origin may read.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use eggs_client::{Refusal, Time};
use eggs_s3_core::cors::{self, CorsSharing, METHODS};
use eggs_s3_core::key;
use http::header::{self, HeaderName};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use s3s::{Body, S3Result, s3_error};

use crate::callers::Caller;
use crate::error::{InS3 as _, with_code};
use crate::form::FromForm;
use crate::sums::text;

/// How long a browser may cache the preflight result for a URL.
const PREFLIGHT_AGE_S: u32 = 600;

/// The patterns of `--cors-origin`.
#[derive(Debug, Clone)]
pub struct Origins(pub Arc<[String]>);

/// A request from a page whose origin the gateway lists.
#[derive(Debug)]
pub struct CrossOriginPage {
    origin: String,
    method: Method,
    /// The parts of the response that the page may read. Unset if the request has failed before the CORS
    /// rules of its bucket were read.
    sharing: OnceLock<CorsSharing>,
}

impl Origins {
    /// Returns the requesting page if its origin is listed. Returns `None` for a page of the gateway's own
    /// origin too, which needs no permission.
    pub fn page<B>(&self, request: &Request<B>) -> Option<CrossOriginPage> {
        let headers = request.headers();
        let origin = text(headers, "origin").filter(|origin| cors::is_listed(&self.0, origin))?;
        let is_own = text(headers, "sec-fetch-site") == Some("same-origin");
        (!is_own).then(|| CrossOriginPage {
            origin: origin.to_owned(),
            method: request.method().clone(),
            sharing: OnceLock::new(),
        })
    }

    /// Adds the CORS headers to any response, including an error.
    pub fn share(&self, page: Option<&CrossOriginPage>, headers: &mut HeaderMap) {
        if let Some(page) = page {
            page.share(self, headers);
        }
        // Set `Vary` even if the request has no origin, or a cache would give a page the response that lacks
        // the headers.
        if !self.0.is_empty() {
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
    }
}

/// Returns the response to `OPTIONS`. This needs neither a key nor the cluster.
pub fn preflight(page: Option<&CrossOriginPage>, asked: &HeaderMap) -> S3Result<Response<Body>> {
    let method = text(asked, "access-control-request-method").filter(|_| asked.contains_key(header::ORIGIN));
    let Some(method) = method else {
        let message = "OPTIONS needs the headers Origin and Access-Control-Request-Method";
        return Err(with_code("BadRequest", message.to_owned()));
    };
    if page.is_none() {
        return Err(s3_error!(AccessDenied, "this origin is not allowed by the gateway's --cors-origin"));
    }
    if !METHODS.contains(&method) {
        return Err(s3_error!(AccessDenied, "S3 has no such method"));
    }
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    set(headers, header::ACCESS_CONTROL_ALLOW_METHODS, method);
    if let Some(names) = asked.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_AGE_S.into());
    set(headers, header::VARY, "Access-Control-Request-Method, Access-Control-Request-Headers");
    Ok(response)
}

impl CrossOriginPage {
    /// Applies the CORS rules of a bucket. A modifying request that S3 would have stopped at its preflight is
    /// refused here. A form upload has no preflight, so it is exempt.
    pub async fn obey_rules(&self, caller: &Caller, bucket: &str, form: Option<FromForm>) -> S3Result<()> {
        let name = Bytes::copy_from_slice(key::bucket(bucket).0.as_bytes());
        let directory = match caller.root.at(Time::ZERO).reach(vec![name], false).await {
            Ok(reached) if reached.depth == 1 => reached.metadata,
            Ok(_) => None,
            // Ignore a refusal to read the bucket's directory, because the caller may have a grant further
            // down.
            Err(error) if error.refusal() == Some(Refusal::PermissionDenied) => None,
            Err(error) => return Err(error).s3(),
        };
        let rules = directory.and_then(|directory| cors::rules(&directory.xattrs));
        let sharing = self.sharing.get_or_init(|| CorsSharing::of(rules, &self.origin, self.method.as_str()));
        let is_read = matches!(self.method, Method::GET | Method::HEAD);
        if *sharing == CorsSharing::Nothing && !is_read && form.is_none() {
            return Err(s3_error!(
                AccessDenied,
                "none of the bucket's CORS rules allows this origin and method"
            ));
        }
        Ok(())
    }

    fn share(&self, listed: &Origins, headers: &mut HeaderMap) {
        let exposed = match self.sharing.get().unwrap_or(&CorsSharing::Everything) {
            CorsSharing::Nothing => return,
            CorsSharing::Everything => "ETag, *".to_owned(),
            CorsSharing::ByRule(rule) => {
                set(headers, header::ACCESS_CONTROL_ALLOW_METHODS, &rule.methods.join(", "));
                rule.exposed.iter().map(String::as_str).chain(["ETag"]).collect::<Vec<_>>().join(", ")
            }
        };
        let mut named = listed.0.iter().filter(|pattern| *pattern != "*");
        if named.any(|pattern| cors::is_listed(std::slice::from_ref(pattern), &self.origin)) {
            set(headers, header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
        }
        set(headers, header::ACCESS_CONTROL_ALLOW_ORIGIN, &self.origin);
        set(headers, header::ACCESS_CONTROL_EXPOSE_HEADERS, &exposed);
    }
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        headers.insert(name, value);
    }
}
