//! Routes for gRPC services, which programs can use but web pages cannot (DA-8).
//!
//! Any page can make a browser send a POST with an arbitrary body to a loopback port, and tonic would treat
//! that as a call. However, browsers use HTTP/2 only inside TLS, send gRPC's content type only if the server
//! allows it, and name the page in the `Origin` header. This module checks all three.

use std::convert::Infallible;
use std::future::ready;

use axum::Router;
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, ORIGIN};
use axum::http::{StatusCode, Version};
use axum::response::{IntoResponse, Response};
use futures_util::TryFutureExt as _;
use futures_util::future::Either;
use tonic::server::NamedService;
use tower::{Service, ServiceExt as _, service_fn};

/// Returns the routes of one gRPC service, to be merged with other routes. Set the service's message size
/// limits first (`max_decoding_message_size`, `max_encoding_message_size`).
pub fn grpc<S>(service: S) -> Router
where
    S: Service<Request, Error = Infallible> + NamedService + Clone + Send + Sync + 'static,
    S::Response: IntoResponse,
    S::Future: Send + 'static,
{
    let guarded = service_fn(move |request: Request| match refusal(&request) {
        Some(refusal) => Either::Left(ready(Ok(refusal))),
        None => Either::Right(service.clone().oneshot(request).map_ok(IntoResponse::into_response)),
    });
    Router::new().route_service(&format!("/{}/{{*rest}}", S::NAME), guarded)
}

/// Returns whether a request has the gRPC content type. The gRPC-Web content type does not match.
pub(super) fn is_grpc<B>(request: &axum::http::Request<B>) -> bool {
    let kind = request.headers().get(CONTENT_TYPE);
    let rest = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// Returns an error response if the request did not come from a gRPC client. Any request with an `Origin`
/// header is rejected, since the dashboard makes no gRPC calls.
fn refusal(request: &Request) -> Option<Response> {
    let (code, why) = if request.headers().contains_key(ORIGIN) {
        (StatusCode::FORBIDDEN, "web pages may not make gRPC calls")
    } else if !is_grpc(request) {
        (StatusCode::UNSUPPORTED_MEDIA_TYPE, "gRPC needs the content type application/grpc")
    } else if request.version() != Version::HTTP_2 {
        (StatusCode::BAD_REQUEST, "gRPC needs HTTP/2")
    } else {
        return None;
    };
    Some((code, axum::Json(serde_json::json!({ "error": why }))).into_response())
}
