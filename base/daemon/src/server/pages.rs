//! The interface between a server port and the dashboard, whose visitors authenticate with a cookie instead
//! of an access token (pass).

use std::fmt;
use std::sync::Arc;

use axum::http::HeaderMap;
use eggs_proto::access::Caller;
use eggs_wire::BrowserCertificate;

/// Web pages that have their own login mechanism. A cookie never authenticates a gRPC call (DA-8).
pub trait Pages: fmt::Debug + Send + Sync + 'static {
    fn certificate(&self) -> Arc<BrowserCertificate>;

    /// Returns whether unauthenticated clients may request `path` over TLS, for example to log in or to use a
    /// share link.
    fn is_public(&self, path: &str) -> bool;

    /// Returns the user that a request's cookie identifies, or an unauthenticated caller (stranger) if the
    /// cookie is invalid. Returns `None` if the request has no cookie.
    fn visitor(&self, headers: &HeaderMap) -> Option<Caller>;
}
