//! What a port asks of the dashboard, whose visitors show a cookie instead of a pass.

use std::fmt;
use std::sync::Arc;

use axum::http::HeaderMap;
use eggs_proto::access::Caller;
use eggs_wire::BrowserCertificate;

/// Pages with logins of their own. A cookie never counts for gRPC (DA-8).
pub trait Pages: fmt::Debug + Send + Sync + 'static {
    fn certificate(&self) -> Arc<BrowserCertificate>;

    /// Whether strangers may ask for this path over TLS: to log in, or with a share link.
    fn is_public(&self, path: &str) -> bool;

    /// The user of a request's cookie, or a stranger if that is invalid. `None`: the request has no cookie.
    fn visitor(&self, headers: &HeaderMap) -> Option<Caller>;
}
