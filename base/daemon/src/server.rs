//! A single port for all protocols: gRPC (HTTP/2), pages, JSON, metrics (HTTP/1.1 or 2) and streams between
//! stores, each optionally inside TLS (`server/port.rs`).
//!
//! DA-3: a client can harm only its own connection. There are limits on connections, streams, header bytes,
//! the time until the first request, and idle time (HTTP/2 pings, HTTP/1 header timeout). A TLS handshake has
//! the same deadline as the first request, and rustls buffers at most 64 KiB of it. Message sizes are limited
//! where messages are decoded ([`grpc()`]), and requests from strangers (unauthenticated clients) are limited
//! before that (`server/bodies.rs`). Strangers and slow readers are disconnected when they use too many
//! resources (`server/connections.rs`).

mod bodies;
mod caller;
mod calls;
mod connections;
mod grpc;
mod pages;
mod port;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use eggs_proto::ClusterId;
use eggs_wire::Socket;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

use self::caller::HttpConnection;
pub use self::caller::{
    MUST_ENCRYPT, SHARE_LINKS, address_of, caller_of, is_asked_here, is_of_other_site, is_private, shown_pass,
};
pub use self::calls::{Replies, calls};
pub use self::connections::Guest;
use self::connections::{ConnectionLimits, Connections};
pub use self::grpc::grpc;
use self::grpc::is_grpc;
pub use self::pages::Pages;
use self::port::{PortMembership, ServerPort};
use crate::secret::Secret;
use crate::{BoxFuture, descriptors};

/// Flow control window of one stream, in bytes, which is large enough for one data message. This window
/// allows a gigabyte per second at a round-trip time of a millisecond.
pub const STREAM_WINDOW: u32 = 1 << 20;
/// Flow control window of one connection, in bytes. This is the memory that a client occupies while its
/// requests wait for a slow disk. It is large enough that streams waiting for one disk leave capacity for
/// streams to other disks.
pub const CONNECTION_WINDOW: u32 = 8 << 20;
/// A server that has little memory divides both flow control windows by up to this factor.
const WINDOW_SHRINK_MAX: u32 = 4;
/// Maximum HTTP/2 frame size, chosen so that a data message fits in one frame.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;

/// Maximum number of open connections. Further connections wait in the kernel's queue. They also wait once
/// connections use half of the file descriptors, since the other half is reserved for files.
const CONNECTIONS_MAX: usize = 4096;
/// Unauthenticated clients (strangers) may use at most `1 / STRANGERS_SHARE` of a port's connections in a
/// closed cluster, which is one that requires authentication.
const STRANGERS_SHARE: usize = 4;
/// Maximum number of requests in flight on one connection.
const STREAMS_MAX: u32 = 4096;
const HEADER_BYTES_MAX: u32 = 32 << 10;
/// Maximum number of bytes buffered for sending, per stream.
const SEND_BUFFER_BYTES: usize = 2 << 20;
/// Time within which a client must send the bytes that identify its protocol, including inside TLS.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// Length of the HTTP/2 preface, which is the longest preface of any supported protocol.
const PREFACE_BYTES: usize = 24;
/// Length of the magic bytes that identify a non-HTTP protocol ([`Streams`]).
pub const MAGIC_BYTES: usize = 8;
/// HTTP/1 header timeout, measured from the start of the connection or the end of the last request to the end
/// of the next header.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// How long requests in flight may continue after shutdown begins.
const DRAIN_MAX: Duration = Duration::from_secs(10);
/// The pause after a failure to accept a connection, as when there are no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// How often a port at its connection limit looks for an unauthenticated connection that is old enough to be
/// evicted.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);
/// How often failures to accept are logged.
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The error for a listening port that cannot be bound.
#[derive(Debug)]
pub struct BindError {
    pub address: SocketAddr,
    pub source: io::Error,
}

impl fmt::Display for BindError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.address;
        match self.source.kind() {
            io::ErrorKind::AddrInUse => write!(f, "cannot listen on {address}: address in use"),
            io::ErrorKind::AddrNotAvailable => {
                write!(f, "cannot listen on {address}: not an address of this host")
            }
            io::ErrorKind::PermissionDenied => write!(f, "cannot listen on {address}: permission denied"),
            _ => write!(f, "cannot listen on {address}: {}", self.source),
        }
    }
}

impl std::error::Error for BindError {}

/// A non-HTTP protocol on the same port. It receives the connections that begin with its magic bytes.
pub trait Streams: Send + Sync + 'static {
    /// Returns the protocol's magic bytes, which must not be the beginning of an HTTP request. Inside TLS,
    /// they are also the protocol's ALPN name.
    fn magic(&self) -> [u8; MAGIC_BYTES];

    /// Serves one connection from its first byte to its last. The magic bytes have not been consumed yet. The
    /// future must complete soon after `stop`, or it is aborted. It may also be aborted at any time until
    /// `guest` has been admitted.
    fn serve(&self, stream: Socket, guest: Arc<Guest>, stop: CancellationToken) -> BoxFuture<'static, ()>;
}

/// The routes and protocols that a port serves.
#[derive(Clone)]
pub struct Routes {
    router: Router,
    streams: Option<Arc<dyn Streams>>,
    member: Option<PortMembership>,
    pages: Option<Arc<dyn Pages>>,
}

impl From<Router> for Routes {
    fn from(router: Router) -> Self {
        Routes { router, streams: None, member: None, pages: None }
    }
}

impl Routes {
    #[must_use]
    pub fn with(self, streams: Arc<dyn Streams>) -> Self {
        Routes { streams: Some(streams), ..self }
    }

    /// Enables browser login for `pages`. The router must already contain their routes.
    #[must_use]
    pub fn with_pages(self, pages: Arc<dyn Pages>) -> Self {
        Routes { pages: Some(pages), ..self }
    }

    /// Enables TLS on the port, as a member of the cluster that has this `secret`. Other hosts reach the port
    /// at the `advertised` address. The id in `cluster` may still be unset.
    #[must_use]
    pub fn encrypted(self, secret: &Secret, cluster: &Arc<OnceLock<ClusterId>>, advertised: &str) -> Self {
        let secret = secret.clone();
        let cluster = Arc::clone(cluster);
        Routes { member: Some(PortMembership { secret, cluster, advertised: advertised.to_owned() }), ..self }
    }
}

impl fmt::Debug for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routes").field("router", &self.router).finish_non_exhaustive()
    }
}

/// Opens the port. Connections wait in the kernel's queue until [`serve`] is called.
///
/// # Errors
/// Returns a one-line error with the address and the reason.
pub async fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    let failed = |source| BindError { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    // The usual queue of 128 overflows when a client opens hundreds of connections at once.
    rustix::net::listen(&listener, CONNECTIONS_MAX as i32).map_err(|errno| failed(errno.into()))?;
    Ok(listener)
}

/// Serves `routes` on `listener` until `stop`. Then requests in flight may finish within ten seconds. Unknown
/// paths are answered with a JSON 404 (gRPC: unimplemented), so the router must have no fallback of its own.
pub fn serve(
    listener: TcpListener,
    routes: impl Into<Routes>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    serve_routes(listener, routes.into(), stop)
}

fn serve_routes(listener: TcpListener, routes: Routes, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let connections_max = CONNECTIONS_MAX.min(descriptors::limit() / 2);
        let limits = ConnectionLimits::new(connections_max / STRANGERS_SHARE);
        let advertised = routes.member.as_ref().map(|member| member.advertised.clone());
        let mut inside = eggs_wire::in_process::listen(
            advertised.into_iter().chain(listener.local_addr().map(|own| own.to_string())),
        );
        let port = Arc::new(ServerPort::new(routes, Connections::new(limits)));
        let slots = Arc::new(Semaphore::new(connections_max));
        let mut connections = JoinSet::new();
        let mut complained: Option<Instant> = None;
        let mut upkeep = tokio::time::interval(UPKEEP_INTERVAL);
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                accepted = accept(&listener, &slots, &port) => accepted,
                Some(calls) = inside.recv() => {
                    connections.spawn(Arc::clone(&port).serve_inside(calls, stop.clone()));
                    continue;
                }
                Some(_) = connections.join_next() => continue,
                _ = upkeep.tick() => {
                    crate::metrics::upkeep();
                    metrics::gauge!("eggs_connections").set(connections.len() as f64);
                    if let Some(is_closed) = port.is_closed() {
                        metrics::gauge!("eggs_open").set(f64::from(u8::from(!is_closed)));
                    }
                    continue;
                }
            };
            match accepted {
                Ok((stream, slot)) => {
                    let port = Arc::clone(&port);
                    let stop = stop.clone();
                    connections.spawn(async move {
                        port.serve(stream, stop).await;
                        drop(slot);
                    });
                }
                Err(error) => {
                    if complained.is_none_or(|at| at.elapsed() >= COMPLAIN_EVERY) {
                        complained = Some(Instant::now());
                        tracing::warn!(%error, "cannot accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop((listener, inside));
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_MAX, drained).await.is_err() {
            tracing::warn!(connections = connections.len(), "requests did not finish in time, aborting them");
            connections.shutdown().await;
        }
    })
}

type Slot = tokio::sync::OwnedSemaphorePermit;

/// Accepts a connection. Cancel safe, because the wait for a free connection slot comes before the accept.
async fn accept(
    listener: &TcpListener,
    slots: &Arc<Semaphore>,
    port: &ServerPort,
) -> io::Result<(TcpStream, Slot)> {
    let slot = loop {
        if slots.available_permits() == 0 {
            port.evict_stranger();
        }
        if let Ok(slot) = tokio::time::timeout(EVICTION_INTERVAL, Arc::clone(slots).acquire_owned()).await {
            break slot.map_err(io::Error::other)?;
        }
    };
    let (stream, _) = listener.accept().await?;
    // This fails only if the client has already disconnected, which the connection will notice.
    let _ = stream.set_nodelay(true);
    eggs_wire::limit_unsent(&stream);
    Ok((stream, slot))
}

fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX as usize)
        .http2()
        .timer(TokioTimer::new())
        // Each reply would have to encode the `Date` header, and gRPC has no use for it. As a result, pages
        // served over HTTP/2 lack it too.
        .auto_date_header(false)
        .initial_stream_window_size(scaled_window(STREAM_WINDOW))
        .initial_connection_window_size(scaled_window(CONNECTION_WINDOW))
        .max_frame_size(FRAME_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        // Block readers cancel their outstanding requests once they have enough data, often many at once.
        // With the default limit of 20 reset streams, those cancellations would close the reader's
        // connection.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    builder
}

/// Serves HTTP on one connection until it closes. Connection errors affect only that client.
async fn serve_http(stream: Socket, connection: HttpConnection, preface: Instant, stop: CancellationToken) {
    let received = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&received);
    let io = TokioIo::new(InspectReader::new(stream, move |bytes: &[u8]| {
        counted.fetch_add(bytes.len(), Ordering::Relaxed);
    }));
    let builder = builder();
    let connection = connection.until(stop.clone());
    let mut served = pin!(builder.serve_connection(io, connection));
    let mut preface = pin!(tokio::time::sleep_until(preface));
    let mut greeted = false;
    let mut stopping = false;
    loop {
        tokio::select! {
            result = served.as_mut() => {
                if let Err(error) = result {
                    tracing::debug!(%error, "connection ended");
                }
                return;
            }
            () = preface.as_mut(), if !greeted => {
                // hyper would wait forever for the bytes that distinguish HTTP/1 from HTTP/2.
                if received.load(Ordering::Relaxed) < PREFACE_BYTES {
                    return;
                }
                greeted = true;
            }
            () = stop.cancelled(), if !stopping => {
                stopping = true;
                served.as_mut().graceful_shutdown();
            }
        }
    }
}

async fn unknown(request: Request) -> Response {
    if is_grpc(&request) {
        return tonic::Status::unimplemented("").into_http();
    }
    (StatusCode::NOT_FOUND, axum::Json(serde_json::json!({ "error": "no such page" }))).into_response()
}

/// Scales a flow control window to the memory of this process. Both windows shrink by the same factor, so a
/// connection can hold the same number of waiting streams.
fn scaled_window(full: u32) -> u32 {
    (crate::memory::scaled(full as usize) as u32).max(full / WINDOW_SHRINK_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn hundreds_of_connections_wait_until_they_are_accepted() {
        let listener = bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        for number in 0..300 {
            let connected = std::net::TcpStream::connect_timeout(&address, Duration::from_secs(30));
            assert!(connected.is_ok(), "connection {number}: {connected:?}");
        }
    }
}
