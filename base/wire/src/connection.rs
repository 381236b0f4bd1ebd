//! Opens the connections for requests, from clients and between daemons. No other code opens such
//! connections, so their encryption and authentication ([`Trust`]) are applied here.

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
use crate::traffic::{TrafficCountingStream, limit_unsent};
use crate::trust::{HANDSHAKE_TIMEOUT, Trust, open_within};

/// Timeout for a TCP connect, which takes one round trip within a cluster. If it takes longer than this,
/// packets were lost, and a new attempt succeeds sooner than the kernel's retransmissions, which keep backing
/// off.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection attempt that begins within this time after an unanswered attempt fails immediately. A channel
/// makes one attempt for each waiting request in turn, so with an unresponsive host each request would
/// otherwise take its own [`CONNECT_TIMEOUT`].
const SAME_TRY: Duration = Duration::from_millis(10);
/// The ALPN protocol name for gRPC inside TLS.
const HTTP2: &[u8] = b"h2";
/// Interval of the kernel's keepalive probes on an idle connection, which is closed after `IDLE_RETRIES`
/// unanswered probes. A connection whose data goes unacknowledged for the same total time is closed too.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_RETRIES: u32 = 2;

/// The address is invalid.
#[derive(Debug, thiserror::Error)]
#[error("'{address}' is not an address: HOST:PORT is expected")]
pub struct AddressError {
    pub address: String,
}

/// Flow control and keepalive settings, tuned to what a connection is used for.
#[derive(Debug, Clone, Copy)]
pub struct Purpose {
    /// Flow control window of one stream: the bytes that the other side may send before they are read.
    pub stream_window: u32,
    /// Flow control window of the whole connection, across all its streams.
    pub connection_window: u32,
    pub frame_bytes_max: u32,
    /// The ping interval and the ping timeout, in that order. Without pings, a channel stays broken after a
    /// partition has healed.
    pub ping: [Duration; 2],
    /// Whether pings are also sent while no request is in flight. Otherwise the kernel monitors idle
    /// connections, which wakes no process.
    pub pings_idle: bool,
}

/// Creates a channel to `address` ("host:port"). The channel connects on the first request, and reconnects
/// when the connection breaks. While it cannot connect, requests fail within a second or two. Connections are
/// encrypted if `trust` is given.
///
/// # Errors
/// Fails only if `address` is invalid. Must be called within a tokio runtime.
pub fn connect(address: &str, purpose: &Purpose, trust: Option<&Trust>) -> Result<Channel, AddressError> {
    channel(address, purpose, tcp_connector(purpose), HANDSHAKE_TIMEOUT, trust)
}

/// Like [`connect`], but the connection survives for up to [`SLOW_HOST_MAX`] while the remote process is slow
/// or frozen. The times in [`Purpose::ping`] apply to the remote kernel, which acknowledges packets however
/// busy the process is. A dead host or a partition is therefore detected as quickly as with `connect`.
/// Callers must try other replicas while this replica is unresponsive.
///
/// # Errors
/// Fails in the same cases as [`connect`].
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
    let silence = LastConnectTimeout::default();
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
            Ok::<_, io::Error>(TokioIo::new(TrafficCountingStream { stream, traffic }))
        }
    });
    Ok(Channel::new(move || endpoint.connect_with_connector_lazy(connector.clone()), channel_trust, traffic))
}

/// The time at which a connection attempt last went unanswered.
#[derive(Clone, Default)]
struct LastConnectTimeout(Arc<Mutex<Option<Instant>>>);

impl LastConnectTimeout {
    /// Starts a connection attempt, or fails immediately if another attempt has just gone unanswered.
    fn begin(&self) -> io::Result<Instant> {
        let (now, last) = (Instant::now(), *self.0.lock());
        match last {
            Some(last) if now.duration_since(last) < SAME_TRY => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "the connection attempt timed out"))
            }
            _ => Ok(now),
        }
    }

    /// Records a failed attempt. An attempt that took a long time counts as unanswered.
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

/// A plain-text connection, which is terminated when the cluster starts to require authentication (WI-11), or
/// completes its upgrade from 0.1.0 (WI-14).
struct PlainTextStream {
    stream: TcpStream,
    trust: Trust,
    ends: Pin<Box<dyn Future<Output = io::Error> + Send>>,
}

fn plain(stream: TcpStream, trust: Trust) -> PlainTextStream {
    let waits = trust.clone();
    PlainTextStream { stream, trust, ends: Box::pin(async move { waits.plain_ends().await }) }
}

/// HTTP/2 always has a read pending, so the read side notices immediately when plain text is no longer
/// allowed.
impl AsyncRead for PlainTextStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // Check first, because the `ends` future must not be polled again after it has completed.
        this.trust.allows_plain()?;
        if let Poll::Ready(why) = this.ends.as_mut().poll(context) {
            return Poll::Ready(Err(why));
        }
        Pin::new(&mut this.stream).poll_read(context, buffer)
    }
}

/// Checks before each write that plain text is still allowed. Requests carry an access token (pass) from the
/// moment that the cluster requires authentication, and a token must never be written in plain text.
impl AsyncWrite for PlainTextStream {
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
    async fn requests_to_an_unresponsive_host_fail_together() {
        // One connection fills the listen queue of this port, after which the kernel ignores further
        // attempts.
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
        let tries = errors.filter(|error| !error.contains("the connection attempt timed out")).count();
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
    async fn only_host_port_addresses_are_accepted() {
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
