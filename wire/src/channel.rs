//! gRPC channels that show who asks.

use std::task::{Context, Poll};

use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response};
use tonic::body::Body;
use tonic::transport;
use tower::Service;

use crate::trust::Trust;

/// A gRPC channel. In a closed cluster it adds the pass of its [`Trust`] to every request that shows none. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Channel {
    inner: transport::Channel,
    trust: Option<Trust>,
}

impl Channel {
    pub(crate) fn new(inner: transport::Channel, trust: Option<Trust>) -> Channel {
        Channel { inner, trust }
    }

    /// What a request would show now.
    pub(crate) fn pass(&self) -> Option<HeaderValue> {
        self.trust.as_ref().and_then(Trust::pass)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = <transport::Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(pass) = self.pass() {
            request.headers_mut().entry(AUTHORIZATION).or_insert(pass);
        }
        self.inner.call(request)
    }
}
