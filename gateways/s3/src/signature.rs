//! Verifies a request's signature, and parses nothing else. This is the first of the request's two passes
//! through `s3s`.
//!
//! A signature covers the request as it was sent, so `rewrite` can only run afterwards.

use eggs_client::Time;
use http::header::AUTHORIZATION;
use http::{Extensions, HeaderMap, Method, Request, Response, Uri};
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, S3, S3Request, S3Response, S3Result};

use crate::address::Domains;
use crate::callers::{ANONYMOUS, Callers};
use crate::config;
use crate::error::unwritable;

/// The access key that has signed a request.
#[derive(Debug, Clone)]
pub struct Signer {
    /// The key's id in the cluster, or [`ANONYMOUS`].
    pub id: String,
    /// Distinguishes the key from a later one with the same id. `None` for an unsigned request.
    pub added_at: Option<Time>,
}

impl Signer {
    pub fn anonymous() -> Signer {
        Signer { id: ANONYMOUS.to_owned(), added_at: None }
    }
}

/// A request extension with the headers that came as `x-amz-*` parameters. They are added once the signature
/// is verified, because `s3s` would refuse them as unsigned although the signature covers the parameters.
#[derive(Debug, Clone, Default)]
pub struct DeferredHeaders(pub HeaderMap);

pub enum SignatureVerification {
    /// The verified request. Its extensions hold the [`Signer`] and any trailers. Its body is decoded, and
    /// fails if it does not match the signature.
    Verified(Request<Body>),
    Refused(Response<Body>),
}

pub struct Verifier(S3Service);

impl Verifier {
    pub fn new(callers: Callers, domains: Domains) -> Verifier {
        let mut builder = S3ServiceBuilder::new(RequestEchoRoute(callers.clone()));
        builder.set_auth(callers.clone());
        builder.set_host(domains);
        builder.set_config(config::of_s3s());
        builder.set_route(RequestEchoRoute(callers));
        Verifier(builder.build())
    }

    pub async fn verify(&self, request: Request<Body>) -> S3Result<SignatureVerification> {
        let method = request.method().clone();
        let uri = request.uri().clone();
        let response = self.0.call(request).await.map_err(unwritable)?;
        if response.extensions().get::<Signer>().is_none() {
            return Ok(SignatureVerification::Refused(response));
        }
        let (echo, body) = response.into_parts();
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = echo.headers;
        *request.extensions_mut() = echo.extensions;
        Ok(SignatureVerification::Verified(request))
    }
}

/// A route that accepts every request without an invalid signature, and returns the request as the response.
struct RequestEchoRoute(Callers);

impl S3 for RequestEchoRoute {}

#[async_trait::async_trait]
impl S3Route for RequestEchoRoute {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let signer = match &request.credentials {
            Some(verified) => self.0.signer(&verified.access_key, &verified.secret_key).await?,
            None => Signer::anonymous(),
        };
        let mut echo = S3Response::with_headers(request.input, request.headers);
        echo.headers.remove(AUTHORIZATION);
        echo.extensions = request.extensions;
        echo.headers.extend(echo.extensions.remove::<DeferredHeaders>().unwrap_or_default().0);
        echo.extensions.insert(signer);
        if let Some(trailers) = request.trailing_headers {
            echo.extensions.insert(trailers);
        }
        Ok(echo)
    }
}
