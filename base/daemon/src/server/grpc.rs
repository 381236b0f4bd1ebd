//! The routes of gRPC services, which programs can use and web pages cannot (DA-8).
//!
//! Any page can make a browser send a POST with any body to a port on the loopback, and tonic would take that for a call. But browsers
//! speak HTTP/2 only inside TLS, send gRPC's content type only if the port agrees, and name the page in `Origin`. Each of these is checked.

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

/// The routes of one gRPC service, to be merged with others. Set the limits of the service's messages before
/// (`max_decoding_message_size`, `max_encoding_message_size`).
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

/// Whether a request has the content type of gRPC. That of gRPC-Web is another one.
pub(super) fn is_grpc<B>(request: &axum::http::Request<B>) -> bool {
    let kind = request.headers().get(CONTENT_TYPE);
    let rest = kind.and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    matches!(rest, Some([] | [b'+' | b';', ..]))
}

/// The answer to a request that no gRPC client has sent. Every `Origin` is foreign, since the dashboard makes no calls.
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
