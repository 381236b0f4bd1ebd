//! Encrypted connections, and verification that a port belongs to the cluster.
//!
//! A process that has a secret to present starts every connection with TLS, even to its own host. Any user
//! can listen on a local port while a service is down, and a local port may be forwarded anywhere (WI-14).
//!
//! A 0.1.0 port immediately answers the TLS hello in plain text, and cannot prove anything. It gets a second
//! connection without TLS only while the cluster may still have such programs. No list of 0.1.0 ports is
//! consulted, for two reasons: a list can be older than the program that has just started on a port, and a
//! host's first connections, which already present its secret, are made before it has any list.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use eggs_proto::address::is_loopback;
use eggs_proto::limits::LEVEL_PAST;
use eggs_proto::pass::{self, Pass};
use http::HeaderValue;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::either::Either;

use crate::buffered::Buffered;
use crate::identity::{Authority, key_hash, provider};
use crate::port_owner;

/// Timeout for a TLS handshake, which takes one round trip plus any delay on a busy host. A host that does
/// not reply within this time is considered offline.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// An invalid access token (pass), which a process with a login presents until it has a real one. If the
/// process presented no token, a server on the same host could mistake it for the local user who runs the
/// cluster.
const NO_PASS: &str = "none";

/// A plain-text or encrypted connection.
pub type Socket = Either<TcpStream, Box<TlsStream<Buffered>>>;

/// The certificate of a host is not signed for this cluster.
#[derive(Debug, thiserror::Error)]
#[error("the remote host has a different cluster secret")]
pub(crate) struct OtherSecret;

/// The information that a process has about its cluster before it connects: the key that signs the
/// certificates of all hosts, whether the cluster requires authentication (is closed), whether it has been
/// upgraded from 0.1.0, and the access token (pass) that requests present. Clones share updates to this
/// state.
#[derive(Debug, Clone)]
pub struct Trust {
    authority: [u8; 32],
    known: watch::Sender<SharedTrustState>,
    /// Whether this `Trust` is used only for connections to block services.
    is_for_blocks: bool,
    /// The user who owns the secret file, and who may therefore run a 0.1.0 service on this host.
    secret_owner: Option<u32>,
}

#[derive(Debug)]
struct SharedTrustState {
    is_closed: bool,
    /// Whether the cluster has no metadata daemon (store) of version 0.1.0 any more, and none can rejoin.
    is_upgraded: bool,
    /// The access token (pass) as an `authorization` header value. The value is marked as sensitive, so debug
    /// output omits it.
    pass: Option<HeaderValue>,
}

impl Trust {
    /// Creates the `Trust` of a process that has the cluster secret. If the cluster requires authentication,
    /// the process's requests present a daemon's access token (pass).
    pub fn of_secret(secret: &[u8; 32]) -> Trust {
        let trust = Trust::new(Authority::of(secret).key_hash(), false);
        trust.show(&Pass::of_daemon().sign(&pass::key(secret)));
        trust
    }

    /// Creates the `Trust` of a process with a login. `authority` is the SHA-256 of the certificate
    /// authority's public key (SubjectPublicKeyInfo, DER). Only clusters that require authentication issue
    /// logins. Requests present an invalid access token (pass) until [`show`](Trust::show) sets a valid one.
    pub fn of_login(authority: [u8; 32]) -> Trust {
        let trust = Trust::new(authority, true);
        trust.show(NO_PASS);
        trust
    }

    fn new(authority: [u8; 32], is_closed: bool) -> Trust {
        let known = watch::Sender::new(SharedTrustState { is_closed, is_upgraded: false, pass: None });
        Trust { authority, known, is_for_blocks: false, secret_owner: None }
    }

    /// Records `user` as the owner of the secret file.
    #[must_use]
    pub fn owned_by(self, user: Option<u32>) -> Trust {
        Trust { secret_owner: user, ..self }
    }

    /// Returns a clone for connections to block services. An upgraded cluster may still have 0.1.0 block
    /// services, which are sent no secret as long as the cluster does not require authentication.
    #[must_use]
    pub fn for_blocks(&self) -> Trust {
        Trust { is_for_blocks: true, ..self.clone() }
    }

    /// Returns an independent copy that presents its access token (pass) even if the cluster does not require
    /// authentication, and therefore never uses plain text.
    #[must_use]
    pub fn as_if_closed(&self) -> Trust {
        let known =
            SharedTrustState { is_closed: true, is_upgraded: true, pass: self.known.borrow().pass.clone() };
        Trust { known: watch::Sender::new(known), ..self.clone() }
    }

    /// Records the feature level that the cluster has switched to. After the first switch, all metadata
    /// daemons (stores) permanently use TLS, so a port without TLS cannot belong to one. Returns true if the
    /// process did not know of the upgrade before this call.
    pub fn learn_level(&self, level: u32) -> bool {
        level >= LEVEL_PAST
            && self.known.send_if_modified(|known| !std::mem::replace(&mut known.is_upgraded, true))
    }

    pub fn is_upgraded(&self) -> bool {
        self.known.borrow().is_upgraded
    }

    /// Returns the hash of the certificate authority's key, which a client with a login uses to verify hosts.
    pub fn authority(&self) -> [u8; 32] {
        self.authority
    }

    /// Sets the access token (pass) for all later requests. A token that is not a valid header value is
    /// ignored.
    pub fn show(&self, pass: &str) {
        let Ok(mut header) = HeaderValue::try_from(format!("Bearer {pass}")) else { return };
        header.set_sensitive(true);
        self.known.send_if_modified(|known| {
            known.pass = Some(header);
            // Do not notify the watch channel's receivers, because no task waits for a new access token.
            false
        });
    }

    /// Returns the `authorization` header for a request, or `None` if the cluster does not require
    /// authentication.
    pub(crate) fn pass(&self) -> Option<HeaderValue> {
        let known = self.known.borrow();
        if known.is_closed { known.pass.clone() } else { None }
    }

    /// Permanently marks the cluster as requiring authentication (closed). From then on, nothing is sent in
    /// plain text or accepted in plain text from other hosts (WI-11).
    pub fn close(&self) {
        self.known.send_if_modified(|known| !std::mem::replace(&mut known.is_closed, true));
    }

    pub fn is_closed(&self) -> bool {
        self.known.borrow().is_closed
    }

    /// Waits until the cluster requires authentication (is closed).
    pub async fn closed(&self) {
        let mut known = self.known.subscribe();
        // This cannot fail, because the sender is in `self`.
        let _ = known.wait_for(|known| known.is_closed).await;
    }

    /// Waits until plain-text connections are no longer allowed, and returns the reason.
    pub async fn plain_ends(&self) -> io::Error {
        let mut known = self.known.subscribe();
        loop {
            if let Err(why) = self.allows_plain() {
                return why;
            }
            // This cannot fail, because the sender is in `self`.
            let _ = known.changed().await;
        }
    }

    /// Starts TLS on a connection, and negotiates the ALPN protocol `protocol`.
    ///
    /// # Errors
    /// Fails if the other end does not support TLS, or if its certificate does not belong to this cluster.
    pub async fn encrypt(&self, stream: TcpStream, protocol: &[u8]) -> io::Result<Box<TlsStream<Buffered>>> {
        self.encrypt_within(stream, protocol, HANDSHAKE_TIMEOUT).await
    }

    async fn encrypt_within(
        &self,
        stream: TcpStream,
        protocol: &[u8],
        timeout: Duration,
    ) -> io::Result<Box<TlsStream<Buffered>>> {
        let name = ServerName::from(stream.peer_addr()?.ip());
        let config = self.config(protocol).map_err(io::Error::other)?;
        // Box the handshake, because its state is kilobytes in size and would otherwise be part of every
        // future that connects.
        let handshake = Box::pin(TlsConnector::from(Arc::new(config)).connect(name, Buffered::new(stream)));
        match tokio::time::timeout(timeout, handshake).await {
            Ok(stream) => Ok(Box::new(TlsStream::Client(stream?))),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out")),
        }
    }

    fn config(&self, protocol: &[u8]) -> Result<ClientConfig, Error> {
        let provider = provider();
        let algorithms = provider.signature_verification_algorithms;
        let verifier = AuthorityVerifier { authority: self.authority, algorithms };
        let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&tokio_rustls::rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Opens an encrypted connection. If the port turns out to run 0.1.0 and the cluster may still have such
    /// ports, returns a new plain-text connection instead.
    async fn protect<F>(
        &self,
        protocol: &[u8],
        timeout: Duration,
        connect: impl Fn() -> F,
    ) -> io::Result<Socket>
    where
        F: Future<Output = io::Result<TcpStream>>,
    {
        let error = match self.encrypt_within(connect().await?, protocol, timeout).await {
            Ok(stream) => return Ok(Either::Right(stream)),
            Err(error) => error,
        };
        match tls_error(&error) {
            Some(Error::InvalidMessage(_)) => {
                self.allows_plain()?;
                let stream = connect().await?;
                port_owner::check(&stream, self.secret_owner).await?;
                Ok(Either::Left(stream))
            }
            Some(Error::InvalidCertificate(_)) => {
                Err(io::Error::new(io::ErrorKind::PermissionDenied, OtherSecret))
            }
            _ => Err(error),
        }
    }

    pub(crate) fn allows_plain(&self) -> io::Result<()> {
        let cluster = match *self.known.borrow() {
            SharedTrustState { is_closed: true, .. } => "is closed",
            SharedTrustState { is_upgraded: true, .. } if !self.is_for_blocks => "was upgraded",
            _ => return Ok(()),
        };
        let why = format!(
            "the program at that address does not use encryption, which is required because the cluster {cluster}"
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
    }
}

/// Returns the rustls error that ended a handshake, or `None` if the connection broke.
fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Opens a connection for `protocol` by calling `connect`. The connection is encrypted if `trust` is given.
///
/// # Errors
/// Fails if `connect` fails, or if the remote host does not belong to the cluster.
pub async fn open<F>(trust: Option<&Trust>, protocol: &[u8], connect: impl Fn() -> F) -> io::Result<Socket>
where
    F: Future<Output = io::Result<TcpStream>>,
{
    open_within(trust, protocol, HANDSHAKE_TIMEOUT, connect).await
}

/// Like [`open`], with the given `timeout` for the TLS handshake.
///
/// # Errors
/// Fails in the same cases as [`open`].
pub async fn open_within<F>(
    trust: Option<&Trust>,
    protocol: &[u8],
    timeout: Duration,
    connect: impl Fn() -> F,
) -> io::Result<Socket>
where
    F: Future<Output = io::Result<TcpStream>>,
{
    match trust {
        Some(trust) => trust.protect(protocol, timeout, connect).await,
        None => Ok(Either::Left(connect().await?)),
    }
}

/// Returns whether both ends of a connection are on this host, so that no other host can read it.
pub fn is_local(stream: &TcpStream) -> bool {
    let (Ok(own), Ok(other)) = (stream.local_addr(), stream.peer_addr()) else { return false };
    is_loopback(other.ip()) || own.ip() == other.ip()
}

/// A verifier that accepts any certificate signed by one authority, regardless of the certificate's names. An
/// authority signs for only one cluster, and hosts may have any address.
#[derive(Debug)]
struct AuthorityVerifier {
    authority: [u8; 32],
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AuthorityVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let Some(authority) = chain.last() else { return Err(unknown) };
        if key_hash(&ParsedCertificate::try_from(authority)?.subject_public_key_info()) != self.authority {
            return Err(unknown);
        }
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone())?;
        let certificate = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&certificate, &roots, chain, now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tonic::{ConnectError, Status};

    use super::*;
    use crate::asker::has_other_secret;
    use crate::identity::{Identity, signed};

    const SECRET: [u8; 32] = [7; 32];
    const OTHER: [u8; 32] = [8; 32];
    const PROTOCOL: &[u8] = b"test";

    /// Starts a port that echoes its input over TLS. Without an `identity`, it acts like a 0.1.0 port, which
    /// treats TLS as a malformed HTTP request.
    async fn echo(identity: Option<Identity>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let mut first = [0];
                stream.peek(&mut first).await.unwrap();
                let mut socket: Socket = match &identity {
                    Some(identity) => match identity.accept(stream).await {
                        Ok(stream) => Either::Right(stream),
                        Err(_) => continue,
                    },
                    None => Either::Left(stream),
                };
                if identity.is_none() && first == [0x16] {
                    socket.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
                    continue;
                }
                let mut bytes = [0; 5];
                socket.read_exact(&mut bytes).await.unwrap();
                socket.write_all(&bytes).await.unwrap();
                socket.flush().await.unwrap();
            }
        });
        address
    }

    /// Exchanges a message with `address`. Returns whether the connection was encrypted, and how many
    /// connections were opened.
    async fn exchange(trust: &Trust, address: SocketAddr) -> (io::Result<bool>, usize) {
        let opened = AtomicUsize::new(0);
        let connect = || async {
            opened.fetch_add(1, Ordering::Relaxed);
            TcpStream::connect(address).await
        };
        let result = match open(Some(trust), PROTOCOL, connect).await {
            Ok(mut socket) => {
                let mut answer = [0; 5];
                socket.write_all(b"hello").await.unwrap();
                socket.flush().await.unwrap();
                socket.read_exact(&mut answer).await.unwrap();
                assert_eq!(&answer, b"hello");
                Ok(matches!(socket, Either::Right(_)))
            }
            Err(error) => Err(error),
        };
        (result, opened.load(Ordering::Relaxed))
    }

    fn identity(secret: &[u8; 32]) -> Option<Identity> {
        Some(Identity::new(secret, None, "10.0.0.1:5000", &[b"h2", PROTOCOL]).unwrap())
    }

    #[tokio::test]
    async fn only_hosts_with_the_secret_are_trusted() {
        let address = echo(identity(&SECRET)).await;
        for trust in [Trust::of_secret(&SECRET), Trust::of_login(Trust::of_secret(&SECRET).authority())] {
            let (encrypted, opened) = exchange(&trust, address).await;
            assert_eq!((encrypted.unwrap(), opened), (true, 1));
        }
        // A different secret must not cause a fallback to plain text.
        let (refused, opened) = exchange(&Trust::of_secret(&OTHER), address).await;
        let error = refused.unwrap_err();
        assert!(error.to_string().contains("a different cluster secret"));
        assert_eq!(opened, 1);
        // Wrap the error in the way that a request reports a failure to connect.
        let status = Status::from_error(Box::new(ConnectError(error.into())));
        assert!(has_other_secret(&status) && !has_other_secret(&Status::unavailable("away")));
    }

    #[tokio::test]
    async fn a_port_without_tls_gets_plain_text_until_the_cluster_is_closed() {
        let address = echo(None).await;
        let trust = Trust::of_secret(&SECRET);
        let (encrypted, opened) = exchange(&trust, address).await;
        assert_eq!((encrypted.unwrap(), opened), (false, 2));
        let waits = trust.clone();
        let shared = trust.clone();
        let waits = tokio::spawn(async move { waits.closed().await });
        shared.close();
        waits.await.unwrap();
        let (refused, opened) = exchange(&trust, address).await;
        assert!(refused.unwrap_err().to_string().contains("the cluster is closed"));
        assert_eq!(opened, 1);
    }

    #[tokio::test]
    async fn upgraded_cluster_uses_plain_text_only_for_block_services() {
        let address = echo(None).await;
        let trust = Trust::of_secret(&SECRET);
        trust.learn_level(LEVEL_PAST - 1);
        assert!(!exchange(&trust, address).await.0.unwrap());
        // A lower level from a stale replica does not undo the upgrade.
        trust.learn_level(LEVEL_PAST);
        trust.learn_level(0);
        let (refused, opened) = exchange(&trust, address).await;
        assert!(refused.unwrap_err().to_string().contains("the cluster was upgraded"));
        assert_eq!(opened, 1);
        assert!(!exchange(&trust.for_blocks(), address).await.0.unwrap());
        trust.close();
        assert!(exchange(&trust.for_blocks(), address).await.0.is_err());
    }

    #[test]
    fn access_token_is_sent_only_to_a_closed_cluster() {
        let trust = Trust::of_secret(&SECRET);
        assert_eq!(trust.pass(), None);
        trust.close();
        let shown = trust.pass().unwrap();
        let pass = shown.to_str().unwrap().strip_prefix("Bearer ").unwrap();
        assert_eq!(Pass::open(pass, &pass::key(&SECRET)), Some(Pass::of_daemon()));
        assert!(!format!("{trust:?}").contains(pass), "DA-5");

        let login = Trust::of_login(trust.authority());
        let shown = || login.pass().unwrap().to_str().unwrap().to_owned();
        assert!(login.is_closed());
        assert_eq!(shown(), "Bearer none", "a port must not take it for the local user");
        let shared = login.clone();
        for (pass, expected) in [("one", "Bearer one"), ("two", "Bearer two"), ("a\nb", "Bearer two")] {
            shared.show(pass);
            assert_eq!(shown(), expected);
        }
    }

    #[test]
    fn certificate_is_accepted_regardless_of_the_clock() {
        let (chain, _) = signed(&SECRET, None, "10.0.0.1:5000").unwrap();
        let algorithms = provider().signature_verification_algorithms;
        let verifier = AuthorityVerifier { authority: Authority::of(&SECRET).key_hash(), algorithms };
        let name = ServerName::try_from("any").unwrap();
        for year in [0, 1, 55, 80, 1000, 8000] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(year * 31_556_952));
            let verified = verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], now);
            assert!(verified.is_ok(), "{year}: {verified:?}");
        }
        let stranger = AuthorityVerifier { authority: Authority::of(&OTHER).key_hash(), algorithms };
        let now = UnixTime::now();
        assert!(stranger.verify_server_cert(&chain[0], &chain[1..], &name, &[], now).is_err());
        // The authority's certificate is public, so it proves nothing without a signature by its key.
        let (others, _) = signed(&OTHER, None, "10.0.0.1:5000").unwrap();
        assert!(verifier.verify_server_cert(&others[0], &chain[1..], &name, &[], now).is_err());
        assert!(verifier.verify_server_cert(&chain[0], &[], &name, &[], now).is_err());
    }
}
