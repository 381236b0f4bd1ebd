//! gRPC channels that authenticate their requests.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Either};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::transport;
use tower::Service;

use crate::in_process::InProcessConnection;
use crate::traffic::Traffic;
use crate::trust::Trust;

/// A gRPC channel. If the cluster requires authentication (is closed), the channel adds the access token
/// (pass) of its [`Trust`] to every request that has none yet. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Channel {
    inner: transport::Channel,
    connect: Connect,
    /// An in-process connection, which is used instead of `inner` if present.
    inside: Option<InProcessConnection>,
    trust: Option<Trust>,
    traffic: Arc<Mutex<Traffic>>,
}

#[derive(Clone)]
struct Connect(Arc<dyn Fn() -> transport::Channel + Send + Sync>);

impl std::fmt::Debug for Connect {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Connect")
    }
}

impl Channel {
    pub(crate) fn new(
        connect: impl Fn() -> transport::Channel + Send + Sync + 'static,
        trust: Option<Trust>,
        traffic: Arc<Mutex<Traffic>>,
    ) -> Channel {
        Channel { inner: connect(), connect: Connect(Arc::new(connect)), inside: None, trust, traffic }
    }

    /// Returns a channel to the same address over a separate connection, which runs on the current runtime.
    /// Both channels share their traffic counters.
    #[must_use]
    pub fn another(&self) -> Channel {
        Channel { inner: (self.connect.0)(), ..self.clone() }
    }

    /// Returns the channel's network traffic. In-process calls are not counted.
    pub fn traffic(&self) -> Traffic {
        *self.traffic.lock()
    }

    /// Makes the channel bypass the network if the port at `address` is [in this process](crate::in_process).
    #[must_use]
    pub fn or_inside(self, address: &str) -> Channel {
        Channel { inside: InProcessConnection::connect(address), ..self }
    }

    /// Returns whether the channel bypasses the network.
    pub fn is_in_process(&self) -> bool {
        self.inside.is_some()
    }

    /// Returns the access token (pass) that a request would present now.
    pub(crate) fn pass(&self) -> Option<HeaderValue> {
        self.trust.as_ref().and_then(Trust::pass)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = Either<
        transport::channel::ResponseFuture,
        BoxFuture<'static, Result<Response<Body>, transport::Error>>,
    >;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.inside.take_if(|inside| inside.is_closed());
        if self.inside.is_some() { Poll::Ready(Ok(())) } else { self.inner.poll_ready(context) }
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(pass) = self.pass() {
            request.headers_mut().entry(AUTHORIZATION).or_insert(pass);
        }
        match self.inside.clone() {
            Some(inside) => Either::Right(inside.call(request).map(Ok).boxed()),
            None => Either::Left(self.inner.call(request)),
        }
    }
}
