//! Detects the protocol of a new connection, and decides whether it is allowed.
//!
//! The first bytes decide the protocol: a TLS hello, the magic of [`Streams`], or otherwise HTTP. Inside TLS,
//! the protocol negotiated through ALPN decides in the same way. The protocol name `eggswire` is reserved and
//! is rejected.
//!
//! Plain text from other hosts is accepted until the cluster is closed. Plain text from the same host is
//! always accepted. Authorization is checked for each request (`server/caller.rs`).

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use eggs_proto::ClusterId;
use eggs_wire::{Identity, Socket, in_process, is_local};
use hyper::service::Service as _;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::caller::{ConnectionOrigin, HttpConnection};
use super::connections::{Connections, Guest};
use super::{MAGIC_BYTES, PREFACE_TIMEOUT, Pages, Routes, Streams, serve_http, unknown};
use crate::secret::Secret;

/// The first byte of a TLS hello. No HTTP request begins with this byte.
const TLS_HANDSHAKE: u8 = 0x16;
/// Initial pause before peeking at a new connection again for the rest of the protocol's magic bytes. The
/// pause doubles after each attempt. The first packet nearly always contains all the magic bytes.
const MAGIC_PAUSE: Duration = Duration::from_millis(5);

/// The identity of a port as a member of a cluster.
#[derive(Debug, Clone)]
pub(super) struct PortMembership {
    pub secret: Secret,
    /// The cluster id, which is unset until the cluster is known.
    pub cluster: Arc<OnceLock<ClusterId>>,
    pub advertised: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Tls,
    Streams,
    Http,
}

/// State shared by all connections of a port.
pub(super) struct ServerPort {
    router: Router,
    streams: Option<Arc<dyn Streams>>,
    member: Option<PortMembership>,
    pages: Option<Arc<dyn Pages>>,
    identity: OnceLock<Identity>,
    connections: Arc<Connections>,
}

impl ServerPort {
    pub(super) fn new(routes: Routes, connections: Arc<Connections>) -> ServerPort {
        let Routes { router, streams, member, pages } = routes;
        ServerPort {
            router: router.fallback(unknown),
            streams,
            member,
            pages,
            identity: OnceLock::new(),
            connections,
        }
    }

    /// Returns whether the cluster requires authentication (is closed), or `None` if the port belongs to no
    /// cluster.
    pub(super) fn is_closed(&self) -> Option<bool> {
        self.member.as_ref().map(|member| member.secret.gate().is_closed())
    }

    /// Frees a slot for a new connection by closing an unauthenticated connection whose grace period has
    /// passed, if there is one.
    pub(super) fn evict_stranger(&self) {
        if self.is_closed() == Some(true) {
            self.connections.end_stranger();
        }
    }

    /// Serves one connection from its first byte to its last.
    pub(super) async fn serve(&self, stream: TcpStream, stop: CancellationToken) {
        let is_local = is_local(&stream);
        self.serve_from(is_local, stream, stop).await;
    }

    /// Serves an in-process connection until the client disconnects or `stop` is cancelled. A client without
    /// an access token (pass) counts as unauthenticated, even though it is in the same process.
    pub(super) async fn serve_inside(self: Arc<Self>, mut calls: in_process::Calls, stop: CancellationToken) {
        let origin = ConnectionOrigin { ends: None, is_local: true, is_exposed: false };
        let connection = HttpConnection::new(
            self.router.clone(),
            self.member.clone(),
            origin,
            self.connections.enter(false),
        );
        let connection = connection.until(stop.clone());
        let mut answering = JoinSet::new();
        while let Some(Some((request, mut caller))) = stop.run_until_cancelled(calls.recv()).await {
            while answering.try_join_next().is_some() {}
            let answer = connection.call(request);
            answering.spawn(async move {
                tokio::select! {
                    Ok(answer) = answer => drop(caller.send(answer.map(tonic::body::Body::new))),
                    () = caller.closed() => {}
                }
            });
        }
        drop(calls);
        while answering.join_next().await.is_some() {}
    }

    async fn serve_from(&self, is_local: bool, stream: TcpStream, stop: CancellationToken) {
        let guest = self.connections.enter(self.is_closed() == Some(true));
        let preface = Instant::now() + PREFACE_TIMEOUT;
        let ends = stream.local_addr().and_then(|own| Ok((own, stream.peer_addr()?))).ok();
        let begun = tokio::select! {
            begun = tokio::time::timeout_at(preface, self.begin(stream)) => begun,
            () = guest.ended() => return,
            () = stop.cancelled() => return,
        };
        let (socket, protocol) = match begun {
            Ok(Ok(begun)) => begun,
            Ok(Err(error)) => {
                tracing::debug!(%error, "connection closed before sending any data");
                return;
            }
            Err(_) => return,
        };
        let is_exposed = !is_local && matches!(socket, Either::Left(_));
        let origin = ConnectionOrigin { ends, is_local, is_exposed };
        let exposed = self.member.as_ref().filter(|_| is_exposed).map(|member| member.secret.trust());
        if exposed.is_some() {
            metrics::counter!("eggs_connections_plain_total").increment(1);
        }
        // A cluster that requires authentication (a closed cluster) still serves public pages, so it accepts
        // new plain-text HTTP connections.
        let ends = exposed.filter(|trust| !trust.is_closed() || protocol != Protocol::Http);
        let closed = async {
            match ends {
                Some(trust) => trust.closed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = closed => {}
            () = guest.ended() => {}
            () = self.serve_protocol(protocol, socket, origin, &guest, preface, stop) => {}
        }
    }

    async fn serve_protocol(
        &self,
        protocol: Protocol,
        socket: Socket,
        origin: ConnectionOrigin,
        guest: &Arc<Guest>,
        preface: Instant,
        stop: CancellationToken,
    ) {
        let guest = Arc::clone(guest);
        match (protocol, &self.streams) {
            (Protocol::Streams, Some(streams)) => streams.serve(socket, guest, stop).await,
            _ => {
                let connection = HttpConnection::new(self.router.clone(), self.member.clone(), origin, guest);
                let connection =
                    connection.with_pages(self.pages.clone(), matches!(socket, Either::Right(_)));
                serve_http(socket, connection, preface, stop).await;
            }
        }
    }

    /// Detects the protocol of a connection. For TLS, performs the handshake and returns the protocol used
    /// inside it.
    async fn begin(&self, stream: TcpStream) -> io::Result<(Socket, Protocol)> {
        let magic = self.streams.as_ref().map(|streams| streams.magic());
        let protocol = protocol_of(&stream, magic).await?;
        let (Protocol::Tls, Some(member)) = (protocol, &self.member) else {
            return Ok((Either::Left(stream), protocol));
        };
        let stream = self.identity(member, magic)?.accept(stream).await?;
        let agreed = stream.get_ref().1.alpn_protocol();
        let is_stream = magic.is_some_and(|magic| agreed == Some(&magic[..]));
        let protocol = if is_stream { Protocol::Streams } else { Protocol::Http };
        Ok((Either::Right(stream), protocol))
    }

    /// Returns the port's TLS identity, signing the certificate on the first encrypted connection. A
    /// certificate that is signed before the cluster is known lacks the cluster's name, so it is not cached.
    fn identity(&self, member: &PortMembership, magic: Option<[u8; MAGIC_BYTES]>) -> io::Result<Identity> {
        if let Some(identity) = self.identity.get() {
            return Ok(identity.clone());
        }
        let mut protocols: Vec<&[u8]> = vec![&b"h2"[..], &b"http/1.1"[..]];
        protocols.extend(magic.as_ref().map(|magic| &magic[..]));
        let secret = member.secret.to_array();
        let cluster = member.cluster.get().copied();
        let mut identity = Identity::new(&secret, cluster, &member.advertised, &protocols)?;
        if let Some(pages) = &self.pages {
            identity = identity.for_browsers(pages.certificate());
        }
        if cluster.is_some() {
            // Another connection may have set the identity first. Both certificates are valid.
            let _ = self.identity.set(identity.clone());
        }
        Ok(identity)
    }
}

/// Detects the protocol from the first bytes of a connection, without consuming them.
async fn protocol_of(stream: &TcpStream, magic: Option<[u8; MAGIC_BYTES]>) -> io::Result<Protocol> {
    let mut first = [0; MAGIC_BYTES];
    let mut pause = MAGIC_PAUSE;
    loop {
        let n = stream.peek(&mut first).await?;
        match (&first[..n], magic) {
            ([], _) => return Err(io::ErrorKind::UnexpectedEof.into()),
            ([TLS_HANDSHAKE, ..], _) => return Ok(Protocol::Tls),
            (bytes, Some(magic)) if bytes == magic => return Ok(Protocol::Streams),
            (bytes, Some(magic)) if magic.starts_with(bytes) => {}
            _ => return Ok(Protocol::Http),
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;

    use axum::body::Bytes;
    use axum::extract::Request;
    use axum::routing::get;
    use eggs_proto::access::Role;
    use eggs_proto::pass::{self, Pass};
    use eggs_proto::pb;
    use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;

    use super::super::caller_of;
    use super::super::connections::ConnectionLimits;
    use super::*;

    const LONG_BYTES: usize = 256 << 10;

    /// A stream protocol that echoes its input.
    struct EchoProtocol;

    impl Streams for EchoProtocol {
        fn magic(&self) -> [u8; MAGIC_BYTES] {
            *b"testecho"
        }

        fn serve(
            &self,
            stream: Socket,
            _: Arc<Guest>,
            _: CancellationToken,
        ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
            Box::pin(async move {
                let (mut read, mut write) = tokio::io::split(stream);
                let _ = tokio::io::copy(&mut read, &mut write).await;
            })
        }
    }

    fn port(secret: &Secret) -> Arc<ServerPort> {
        port_with(secret, ConnectionLimits::new(100))
    }

    fn port_with(secret: &Secret, limits: ConnectionLimits) -> Arc<ServerPort> {
        let page = || get(|| async { "page" });
        let caller = |request: Request| async move { format!("{:?}", caller_of(request.extensions())) };
        let router = Router::new()
            .route("/page", page())
            .route("/healthz", page())
            .route("/caller", get(caller))
            .route("/eggs.v1.RegistryService/Call", get(caller))
            .route(
                "/eggs.v1.RegistryService/Length",
                get(|body: Bytes| async move { body.len().to_string() }),
            )
            .route("/", get(|| async { vec![0_u8; LONG_BYTES] }))
            .route("/eggs.v1.ShardService/Call", page());
        let known = Arc::new(OnceLock::from(ClusterId([1; 16])));
        let routes =
            Routes::from(router).with(Arc::new(EchoProtocol)).encrypted(secret, &known, "10.0.0.1:5000");
        Arc::new(ServerPort::new(routes, Connections::new(limits)))
    }

    async fn connection(port: &Arc<ServerPort>, is_local: bool) -> (TcpStream, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let port = Arc::clone(port);
        let served = async move { port.serve_from(is_local, stream, CancellationToken::new()).await };
        (client, tokio::spawn(served))
    }

    /// Opens a connection that the port treats as coming from another host.
    async fn remote_connection(port: &Arc<ServerPort>) -> (TcpStream, JoinHandle<()>) {
        connection(port, false).await
    }

    async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin, path: &str, kind: &str) -> String {
        ask_with(&mut stream, path, &format!("content-type: {kind}\r\n")).await
    }

    /// Sends a request with the extra headers `more`, and returns the whole response. The connection stays
    /// open.
    async fn ask_with(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), path: &str, more: &str) -> String {
        let host = if more.contains("host: ") { "" } else { "host: localhost\r\n" };
        let request = format!("GET {path} HTTP/1.1\r\n{host}{more}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        let mut answer = Vec::new();
        loop {
            assert!(stream.read_buf(&mut answer).await.unwrap() > 0, "{answer:?}");
            let text = String::from_utf8(answer.clone()).unwrap();
            let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            if length.is_some_and(|length| body.len() == length.parse::<usize>().unwrap()) {
                return text;
            }
        }
    }

    /// Checks invariants WI-3 and WI-13.
    #[tokio::test]
    async fn in_process_call_needs_an_access_token_too() {
        let secret = Secret::from_bytes([3; 32]);
        let stop = CancellationToken::new();
        secret.trust().close();
        let (calls, received) = tokio::sync::mpsc::unbounded_channel();
        let served = tokio::spawn(port(&secret).serve_inside(received, stop.clone()));
        let valid = Pass::of_daemon().sign(&pass::key(&secret.to_array()));
        for (pass, status) in [(None, 401), (Some("forged"), 401), (Some(&valid), 200)] {
            let request = pass.into_iter().fold(Request::get("/page"), |request, pass| {
                request.header("authorization", format!("Bearer {pass}"))
            });
            let (answer, answered) = tokio::sync::oneshot::channel();
            calls.send((request.body(tonic::body::Body::empty()).unwrap(), answer)).unwrap();
            assert_eq!(answered.await.unwrap().status(), status, "{pass:?}");
        }
        stop.cancel();
        served.await.unwrap();
        assert!(calls.is_closed());
    }

    /// WI-3: a client without a pass can send only short requests, and is evicted when other clients want to
    /// connect.
    #[tokio::test]
    async fn unauthenticated_clients_are_limited_and_evicted() {
        let secret = Secret::from_bytes([3; 32]);
        let port =
            port_with(&secret, ConnectionLimits { patience: Duration::ZERO, ..ConnectionLimits::new(2) });
        secret.trust().close();
        let encrypted = async || {
            let (stream, served) = remote_connection(&port).await;
            (secret.trust().encrypt(stream, b"http/1.1").await.unwrap(), served)
        };
        let (mut known, _served) = encrypted().await;
        // The CRLF that normally ends the header serves as the last two bytes of these bodies.
        let short = "content-length: 2\r\n\r\n";
        let long = "x".repeat(20_000);
        let long = format!("content-length: 20002\r\n\r\n{long}");
        let length = "/eggs.v1.RegistryService/Length";
        let daemon = authorization_header(&Pass::of_daemon().sign(&pass::key(&secret.to_array())));
        assert!(ask_with(&mut known, length, &format!("{daemon}{long}")).await.ends_with("20002"));
        let (mut stranger, _served) = encrypted().await;
        assert!(ask_with(&mut stranger, length, short).await.ends_with('2'));
        let refused = ask_with(&mut stranger, length, &long).await;
        assert!(refused.starts_with("HTTP/1.1 4"), "{refused}");

        let (_silent, first) = remote_connection(&port).await;
        let (_second, second) = remote_connection(&port).await;
        let (mut newcomer, _served) = encrypted().await;
        tokio::time::timeout(PREFACE_TIMEOUT / 2, first).await.expect("it has given way").unwrap();
        assert!(!second.is_finished());
        for stream in [&mut known, &mut newcomer] {
            assert!(ask_with(stream, "/page", &daemon).await.ends_with("page"));
        }
    }

    /// Checks invariant WI-4.
    #[tokio::test]
    async fn client_that_never_reads_responses_is_disconnected() {
        let limits = ConnectionLimits { unread: 4 * LONG_BYTES, ..ConnectionLimits::new(100) };
        let port = port_with(&Secret::from_bytes([3; 32]), limits);
        let (mut slow, served) = remote_connection(&port).await;
        // HTTP/2: the preface, settings, and requests for `/`.
        let mut asked = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for stream in (1_u32..40).step_by(2) {
            asked.extend([0, 0, 6, 1, 5]);
            asked.extend(stream.to_be_bytes());
            asked.extend([0x82, 0x86, 0x84, 0x41, 1, b'x']);
        }
        slow.write_all(&asked).await.unwrap();
        tokio::time::timeout(PREFACE_TIMEOUT / 2, served).await.expect("it has ended").unwrap();
        assert!(ask(remote_connection(&port).await.0, "/page", "text/plain").await.ends_with("page"));
    }

    fn authorization_header(pass: &str) -> String {
        format!("authorization: Bearer {pass}\r\n")
    }

    /// Checks invariants WI-11 and WI-12.
    #[tokio::test]
    async fn remote_plain_text_is_allowed_until_cluster_is_closed() {
        let secret = Secret::from_bytes([3; 32]);
        let port = port(&secret);
        assert!(ask(remote_connection(&port).await.0, "/page", "text/plain").await.ends_with("page"));
        let (mut program, _served) = remote_connection(&port).await;
        ask_with(&mut program, "/page", "content-type: application/grpc\r\n").await;
        assert_eq!(secret.gate().plain_connections(), 1);
        let (mut stream, _served) = remote_connection(&port).await;
        stream.write_all(b"testecho").await.unwrap();
        let mut echo = [0; 8];
        stream.read_exact(&mut echo).await.unwrap();
        assert_eq!(&echo, b"testecho");

        secret.trust().close();
        // The plain-text stream that was opened earlier is closed too.
        assert_eq!(stream.read(&mut echo).await.unwrap(), 0);
        let refused = ask(remote_connection(&port).await.0, "/page", "text/plain").await;
        assert!(refused.starts_with("HTTP/1.1 403") && refused.contains("closed"), "{refused}");
        let refused = ask(remote_connection(&port).await.0, "/page", "application/grpc").await;
        assert!(refused.contains("grpc-status: 7"), "{refused}");
        assert!(ask(remote_connection(&port).await.0, "/healthz", "text/plain").await.ends_with("page"));
        let (mut stream, _served) = remote_connection(&port).await;
        stream.write_all(b"testecho").await.unwrap();
        assert_eq!(stream.read(&mut echo).await.unwrap_or(0), 0);

        let (stream, _served) = remote_connection(&port).await;
        let mut stream = secret.trust().encrypt(stream, b"http/1.1").await.unwrap();
        let daemon = authorization_header(&Pass::of_daemon().sign(&pass::key(&secret.to_array())));
        assert!(ask_with(&mut stream, "/page", &daemon).await.ends_with("page"));
    }

    #[tokio::test]
    async fn closed_cluster_requires_a_valid_access_token_on_each_request() {
        let secret = Secret::from_bytes([3; 32]);
        let port = port(&secret);
        let (stream, _served) = remote_connection(&port).await;
        let mut stream = secret.trust().encrypt(stream, b"http/1.1").await.unwrap();
        let ann = Pass { name: "ann".to_owned(), role: Role::Reader, number: 3, epoch: 9, ..Pass::default() };
        let good = ann.sign(&pass::key(&secret.to_array()));
        let forged = ann.sign(&[0; 32]);
        assert!(ask_with(&mut stream, "/caller", &authorization_header(&forged)).await.ends_with("Anybody"));

        // The connection survives the closing of the cluster, and its next request is authenticated.
        let access = pb::Access { closed: true, epoch: 9, removed: Vec::new() };
        secret.gate().learn(&access);
        for _ in 0..2 {
            let answer = ask_with(&mut stream, "/caller", &authorization_header(&good)).await;
            assert!(
                answer.ends_with(r#"Known { name: "ann", role: Reader, number: 3, grants: [], id: 0, ways: [], is_lowered: false }"#),
                "{answer}"
            );
        }
        for shown in [String::new(), authorization_header(&forged), authorization_header("")] {
            let refused = ask_with(&mut stream, "/page", &shown).await;
            assert!(refused.starts_with("HTTP/1.1 401"), "{refused}");
        }
        let grpc = "content-type: application/grpc\r\n";
        let refused = ask_with(&mut stream, "/eggs.v1.ShardService/Call", grpc).await;
        assert!(refused.contains("grpc-status: 16"), "{refused}");
        // Requests from strangers reach the registry, which checks them itself.
        let answer = ask_with(&mut stream, "/eggs.v1.RegistryService/Call", grpc).await;
        assert!(
            answer.ends_with("role: Stranger, number: 0, grants: [], id: 0, ways: [], is_lowered: false }"),
            "{answer}"
        );

        secret.gate().learn(&pb::Access { removed: vec![3], ..access });
        let refused = ask_with(&mut stream, "/page", &authorization_header(&good)).await;
        assert!(refused.starts_with("HTTP/1.1 401"), "{refused}");
        assert!(ask_with(&mut stream, "/healthz", "").await.ends_with("page"));
    }

    #[tokio::test]
    async fn user_who_runs_the_daemon_needs_no_access_token() {
        let secret = Secret::from_bytes([3; 32]);
        let port = port(&secret);
        let (mut stream, _served) = connection(&port, true).await;
        assert!(ask_with(&mut stream, "/caller", "").await.ends_with("Anybody"));
        secret.trust().close();
        let answer = ask_with(&mut stream, "/caller", "").await;
        assert!(
            answer.ends_with(r#"Known { name: "local user", role: Admin, number: 0, grants: [], id: 0, ways: [], is_lowered: false }"#),
            "{answer}"
        );
    }

    /// The local user's browser sends the requests of other sites' pages over connections that belong to that
    /// user.
    #[tokio::test]
    async fn cross_site_browser_requests_are_refused() {
        let secret = Secret::from_bytes([3; 32]);
        let port = port(&secret);
        secret.trust().close();
        let (mut stream, _served) = connection(&port, true).await;
        for own in ["host: 127.0.0.1:5000\r\norigin: http://127.0.0.1:5000\r\n", "host: localhost:8080\r\n"] {
            assert!(
                ask_with(&mut stream, "/caller", own)
                    .await
                    .ends_with("role: Admin, number: 0, grants: [], id: 0, ways: [], is_lowered: false }"),
                "{own}"
            );
        }
        let rebound = "host: evil.example:5000\r\n";
        let named = "host: evil.example:5000\r\norigin: http://evil.example:5000\r\n";
        let foreign = "host: 127.0.0.1:5000\r\norigin: http://evil.example\r\n";
        let hidden = "host: 127.0.0.1:5000\r\norigin: null\r\n";
        for other in [rebound, named, foreign, hidden] {
            let refused = ask_with(&mut stream, "/page", other).await;
            assert!(refused.starts_with("HTTP/1.1 401"), "{other}: {refused}");
        }
        let grpc = "content-type: application/grpc\r\n";
        let registry = "/eggs.v1.RegistryService/Call";
        let refused = ask_with(&mut stream, registry, &format!("{foreign}{grpc}")).await;
        assert!(refused.contains("grpc-status: 16"), "{refused}");
        // A program with a login may use any name for this host.
        let answer = ask_with(&mut stream, registry, &format!("{rebound}{grpc}")).await;
        assert!(
            answer.ends_with("role: Stranger, number: 0, grants: [], id: 0, ways: [], is_lowered: false }"),
            "{answer}"
        );
        let daemon = authorization_header(&Pass::of_daemon().sign(&pass::key(&secret.to_array())));
        assert!(ask_with(&mut stream, "/page", &format!("{rebound}{daemon}")).await.ends_with("page"));
    }
}
