//! Connections for requests, from clients and between daemons. No other code opens one, so what protects them ([`Trust`])
//! belongs here.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use http::Uri;
use http::uri::Authority;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tonic::transport::Endpoint;
use tower::{ServiceExt as _, service_fn};

use crate::channel::Channel;
use crate::patience::SLOW_HOST_MAX;
use crate::traffic::{Counted, limit_unsent};
use crate::trust::{HANDSHAKE_TIMEOUT, Trust, open_within};

/// Connecting within a cluster takes one round trip. If it takes longer than this, packets were lost, and a new attempt
/// succeeds sooner than the kernel's repetitions, which come ever more slowly.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A channel tries to connect for each request that waits for a connection, one after another. If a host is silent, each try would take
/// [`CONNECT_TIMEOUT`]. So a try that begins this soon after one that got no answer counts as part of it.
const SAME_TRY: Duration = Duration::from_millis(10);
/// gRPC inside TLS, as ALPN names it.
const HTTP2: &[u8] = b"h2";
/// How often the kernel looks after an idle connection, and after how many looks without an answer it closes it. It closes one
/// whose bytes are not acknowledged for as long, too.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_RETRIES: u32 = 2;

/// The address is invalid.
#[derive(Debug, thiserror::Error)]
#[error("'{address}' is not an address: HOST:PORT is expected")]
pub struct AddressError {
    pub address: String,
}

/// What a connection is for.
#[derive(Debug, Clone, Copy)]
pub struct Purpose {
    /// Bytes that the other side may send on one stream before they are read …
    pub stream_window: u32,
    /// … and on all of them.
    pub connection_window: u32,
    pub frame_bytes_max: u32,
    /// A ping goes out after the first time, and must be answered within the second. Without pings, a channel stays broken
    /// after a partition has healed.
    pub ping: [Duration; 2],
    /// Whether pings go out without a request, too. Otherwise the kernel watches idle connections, which wakes no process.
    pub pings_idle: bool,
}

/// A channel to `address` ("host:port"). It connects at the first request, and again when the connection breaks. While it
/// cannot connect, requests fail within a second or two. With a `trust`, connections are encrypted.
///
/// # Errors
/// Only if `address` is invalid. Must be called within a tokio runtime.
pub fn connect(address: &str, purpose: &Purpose, trust: Option<&Trust>) -> Result<Channel, AddressError> {
    channel(address, purpose, tcp_connector(purpose), HANDSHAKE_TIMEOUT, trust)
}

/// Like [`connect`], but the connection survives while the process at the other end is slow or frozen, for up to [`SLOW_HOST_MAX`].
/// The times in [`Purpose::ping`] apply to its kernel, which acknowledges packets however busy the process is. So a dead host or a
/// partition is noticed as quickly as with `connect`. Callers must ask other replicas while this one is silent.
///
/// # Errors
/// As [`connect`].
pub fn connect_patiently(
    address: &str,
    purpose: &Purpose,
    trust: Option<&Trust>,
) -> Result<Channel, AddressError> {
    let [interval, timeout] = purpose.ping;
    let mut tcp = tcp_connector(purpose);
    tcp.set_tcp_user_timeout(Some(interval + timeout));
    let purpose = Purpose { ping: [interval, timeout.max(SLOW_HOST_MAX)], ..*purpose };
    channel(address, &purpose, tcp, SLOW_HOST_MAX, trust)
}

fn channel(
    address: &str,
    purpose: &Purpose,
    tcp: HttpConnector,
    handshake_timeout: Duration,
    trust: Option<&Trust>,
) -> Result<Channel, AddressError> {
    let wrong = || AddressError { address: address.to_owned() };
    let authority: Authority = address.parse().map_err(|_| wrong())?;
    if authority.port_u16().is_none() || authority.host().is_empty() || address.contains('@') {
        return Err(wrong());
    }
    let endpoint = Endpoint::from_shared(format!("http://{authority}")).map_err(|_| wrong())?;
    let [interval, timeout] = purpose.ping;
    let endpoint = endpoint
        .initial_stream_window_size(purpose.stream_window)
        .initial_connection_window_size(purpose.connection_window)
        .max_frame_size(purpose.frame_bytes_max)
        .http2_keep_alive_interval(interval)
        .keep_alive_timeout(timeout)
        .keep_alive_while_idle(purpose.pings_idle);
    let trust = trust.cloned();
    let channel_trust = trust.clone();
    let silence = Silence::default();
    let traffic = Arc::default();
    let counted = Arc::clone(&traffic);
    let connector = service_fn(move |uri: Uri| {
        let tcp = tcp.clone();
        let trust = trust.clone();
        let silence = silence.clone();
        let traffic = Arc::clone(&counted);
        async move {
            let began = silence.begin()?;
            let connect = || async {
                let connected = tcp.clone().oneshot(uri.clone()).await.map_err(io::Error::other);
                connected.map(TokioIo::into_inner).inspect(limit_unsent)
            };
            let opened = open_within(trust.as_ref(), HTTP2, handshake_timeout, connect).await;
            let socket = opened.inspect_err(|_| silence.note(began))?;
            let stream = match (socket, trust) {
                (Either::Left(stream), Some(trust)) => Either::Right(plain(stream, trust)),
                (socket, _) => Either::Left(socket),
            };
            Ok::<_, io::Error>(TokioIo::new(Counted { stream, traffic }))
        }
    });
    Ok(Channel::new(move || endpoint.connect_with_connector_lazy(connector.clone()), channel_trust, traffic))
}

/// When a try to connect got no answer.
#[derive(Clone, Default)]
struct Silence(Arc<Mutex<Option<Instant>>>);

impl Silence {
    /// Begins a try, unless it is part of one that got no answer.
    fn begin(&self) -> io::Result<Instant> {
        let (now, last) = (Instant::now(), *self.0.lock());
        match last {
            Some(last) if now.duration_since(last) < SAME_TRY => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "no answer to an attempt to connect"))
            }
            _ => Ok(now),
        }
    }

    /// A try has failed. If that took long, there was no answer.
    fn note(&self, began: Instant) {
        if began.elapsed() >= CONNECT_TIMEOUT / 2 {
            *self.0.lock() = Some(Instant::now());
        }
    }
}

fn tcp_connector(purpose: &Purpose) -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    if !purpose.pings_idle {
        tcp.set_keepalive(Some(IDLE_INTERVAL));
        tcp.set_keepalive_interval(Some(IDLE_INTERVAL));
        tcp.set_keepalive_retries(Some(IDLE_RETRIES));
        tcp.set_tcp_user_timeout(Some(IDLE_INTERVAL * (IDLE_RETRIES + 1)));
    }
    tcp
}

/// A connection in plain text, which ends when the cluster is closed (WI-11) or upgraded (WI-14).
struct Plain {
    stream: TcpStream,
    trust: Trust,
    ends: Pin<Box<dyn Future<Output = io::Error> + Send>>,
}

fn plain(stream: TcpStream, trust: Trust) -> Plain {
    let waits = trust.clone();
    Plain { stream, trust, ends: Box::pin(async move { waits.plain_ends().await }) }
}

/// HTTP/2 reads all the time, so this notices the end at once.
impl AsyncRead for Plain {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // A future that has ended must not be polled again.
        this.trust.allows_plain()?;
        if let Poll::Ready(why) = this.ends.as_mut().poll(context) {
            return Poll::Ready(Err(why));
        }
        Pin::new(&mut this.stream).poll_read(context, buffer)
    }
}

/// Requests have a pass from the moment that the cluster is closed, and none of them may be written here.
impl AsyncWrite for Plain {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.trust.allows_plain()?;
        Pin::new(&mut this.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.trust.allows_plain()?;
        Pin::new(&mut this.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::limits::LEVEL_PAST;
    use http::Request;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::task::JoinSet;
    use tonic::body::Body;

    use super::*;

    #[tokio::test]
    async fn plain_text_ends_when_the_cluster_is_closed_or_upgraded() {
        let ends: [fn(&Trust); 2] = [Trust::close, |trust| assert!(trust.learn_level(LEVEL_PAST))];
        for end in ends {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut other, _) = listener.accept().await.unwrap();
            let trust = Trust::of_secret(&[0; 32]);
            let mut stream = plain(stream, trust.clone());
            let mut byte = [0];
            for _ in 0..2 {
                other.write_all(b"a").await.unwrap();
                stream.read_exact(&mut byte).await.unwrap();
            }
            let (mut read, mut write) = tokio::io::split(stream);
            write.write_all(b"a").await.unwrap();
            let waits = tokio::spawn(async move { read.read(&mut byte).await });
            tokio::task::yield_now().await;
            end(&trust);
            assert!(write.write_all(b"a").await.is_err());
            assert!(waits.await.unwrap().is_err());
        }
    }

    const PURPOSE: Purpose = Purpose {
        stream_window: 1 << 16,
        connection_window: 1 << 20,
        frame_bytes_max: 1 << 14,
        ping: [Duration::from_secs(1); 2],
        pings_idle: false,
    };

    #[tokio::test]
    async fn requests_to_a_silent_host_fail_together() {
        // One connection fills the queue of this port. Then the kernel does not answer others.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let _first = TcpStream::connect(address).await.unwrap();
        let channel = connect(&address.to_string(), &PURPOSE, None).unwrap();
        let mut requests = JoinSet::new();
        for _ in 0..16 {
            requests.spawn(channel.clone().oneshot(Request::new(Body::empty())));
        }
        let errors = requests.join_all().await.into_iter().map(|answer| format!("{:?}", answer.unwrap_err()));
        let tries = errors.filter(|error| !error.contains("no answer to an attempt to connect")).count();
        assert!((1..8).contains(&tries), "{tries} requests have waited for a try of their own");
    }

    #[tokio::test]
    async fn the_first_request_after_a_host_is_back_connects() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let channel = connect(&socket.local_addr().unwrap().to_string(), &PURPOSE, None).unwrap();
        let request = || channel.clone().oneshot(Request::new(Body::empty()));
        for _ in 0..10 {
            assert!(request().await.is_err());
        }
        let listener = socket.listen(1).unwrap();
        tokio::select! {
            biased;
            accepted = listener.accept() => drop(accepted.unwrap()),
            answer = request() => panic!("it did not connect: {answer:?}"),
        }
    }

    #[tokio::test]
    async fn only_addresses_are_accepted() {
        for address in ["127.0.0.1:5000", "localhost:1", "[::1]:80"] {
            assert!(connect(address, &PURPOSE, None).is_ok(), "{address}");
        }
        for address in
            ["", ":", ":5000", "localhost", "a b:1", "http://x:1", "me@x:1", "host:port", "host:99999"]
        {
            assert!(connect(address, &PURPOSE, None).is_err(), "{address}");
        }
    }
}
