//! Authenticates the requests on a connection, and decides what strangers (unauthenticated callers) may
//! access.
//!
//! An open cluster identifies no callers, and each request costs only one check of whether the cluster is
//! still open. In a closed cluster, a request must present a pass (access token), or come from the user who
//! runs this daemon. The kernel is asked for that user once per connection, and a pass is verified only once
//! for as long as consecutive requests present the same pass.
//!
//! A request with an invalid pass is treated as a stranger's, regardless of which user runs the sending
//! program (WI-13). Otherwise a reader on this host would become an admin when the reader is removed or the
//! pass expires.
//!
//! A browser presents a cookie instead, which is valid only for pages (`server/pages.rs`). An invalid cookie
//! also makes the caller a stranger.
//!
//! A port reads only a few short requests at a time from a stranger (`server/bodies.rs`).
//!
//! The local user's browser also sends requests on behalf of other sites' pages, and such a site can even
//! point one of its own names at this host's address (DNS rebinding). The user that the kernel reports is
//! therefore trusted only for requests that name this host in the way that its own programs and pages do.

use std::convert::Infallible;
use std::future::ready;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Body;
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{Extensions, HeaderMap, Method, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use eggs_proto::access::{Caller, Role};
use eggs_proto::address;
use eggs_proto::pass::Pass;
use eggs_proto::pb::block_service_server::SERVICE_NAME as BLOCKS;
use eggs_proto::pb::registry_service_server::SERVICE_NAME as REGISTRY;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tower::Service;

use super::bodies::{CountedResponseBody, of_stranger};
use super::calls::{CALL_STREAMS_MAX, CallStreamContext};
use super::connections::Guest;
use super::port::PortMembership;
use super::{Pages, is_grpc};
use crate::BoxFuture;
use crate::audit;
use crate::gate::Gate;
use crate::peer_user::{SockDiagError, is_me, peer_user};
use crate::secret::Secret;

/// The pages that a closed cluster serves without authentication: health, readiness and metrics.
const PUBLIC_PAGES: [&str; 3] = ["/healthz", "/readyz", "/metrics"];
/// Path prefix of share links. The rest of the path is a secret, so it is never logged.
pub const SHARE_LINKS: &str = "/s/";
/// Common prefix of all gRPC service names, and therefore of all gRPC request paths.
const PACKAGE: &str = "eggs.";
/// Path suffixes of the gRPC methods that open a call stream, which multiplexes many requests.
const OPENS_CALLS: [&str; 2] = ["Calls/Open", "Calls/OpenWrites"];
/// Maximum number of unauthenticated requests in flight on one connection.
const STRANGER_REQUESTS_MAX: usize = 8;
/// The error that a cluster which requires authentication (a closed cluster) returns for a plain-text request
/// from another host.
pub const MUST_ENCRYPT: &str = "this cluster is closed: other hosts must encrypt their connections";
const NO_PAGES: &str =
    "this cluster is closed: `eggsctl dashboard` prints a link that logs a browser in over https";
const NO_PASS: &str = "this cluster is closed, and the request has no valid pass: log in, or contact the cluster's administrator";
const TOO_MANY: &str = "too many concurrent requests without a valid pass";
const OTHER_NAME: &str = "this cluster is closed, and the request has no valid pass. The local user who runs the cluster does not need one, but must connect to localhost, an IP address, or the advertised name, without a proxy";

/// Returns the caller that sent a request. The result is `Caller::Anybody` in an open cluster, and for a
/// request that did not arrive through a port.
pub fn caller_of(extensions: &Extensions) -> Caller {
    extensions.get().cloned().unwrap_or(Caller::Anybody)
}

/// Returns the source address of a request to the registry.
pub fn address_of(extensions: &Extensions) -> Option<IpAddr> {
    extensions.get().map(|SenderAddress(address)| *address)
}

#[derive(Clone)]
struct SenderAddress(IpAddr);

/// Returns whether no other host can read the response to a request, because the request came from this host
/// or is encrypted.
pub fn is_private(extensions: &Extensions) -> bool {
    extensions.get::<UnencryptedRequest>().is_none()
}

/// Marks unencrypted requests from other hosts.
#[derive(Clone)]
struct UnencryptedRequest;

/// A concurrency permit that is attached to an unauthenticated request until the request is answered.
#[derive(Clone)]
struct StrangerPermit {
    _permit: Arc<OwnedSemaphorePermit>,
}

/// Where a connection comes from.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionOrigin {
    /// The local and the remote address, or `None` if the connection had already closed.
    pub ends: Option<(SocketAddr, SocketAddr)>,
    /// Whether both ends of the connection are on this host.
    pub is_local: bool,
    /// Whether other hosts can read the traffic, because it leaves this host unencrypted.
    pub is_exposed: bool,
}

/// One HTTP connection, which authenticates each request and then serves or rejects it.
pub(super) struct HttpConnection {
    router: Router,
    /// The port's cluster membership. If `None`, the port belongs to no cluster and serves all callers.
    member: Option<PortMembership>,
    pages: Option<Arc<dyn Pages>>,
    is_encrypted: bool,
    origin: ConnectionOrigin,
    guest: Arc<Guest>,
    /// Limits the number of concurrent unauthenticated requests.
    permits: Arc<Semaphore>,
    /// Set once another host has sent a plain-text request, so that this connection is included in the gate's
    /// count of plain-text connections.
    plain: OnceLock<Arc<()>>,
    /// The cached identity of the connection's peer. Set once a request without an access token (pass) has
    /// needed the identity, and the kernel has reported the peer's user.
    peer: OnceLock<PeerIdentity>,
    /// The last valid access token (pass) that was presented on this connection.
    shown: Mutex<Option<VerifiedPass>>,
    /// Limits the number of call streams (gRPC streams that multiplex requests) on this connection.
    places: Arc<Semaphore>,
    stop: CancellationToken,
}

#[derive(Debug, Clone)]
struct PeerIdentity {
    caller: Caller,
    /// Whether the peer may be run by the same user as this daemon: the peer is on this host, but this
    /// process is not allowed to ask the kernel which user runs it.
    may_be_ours: bool,
}

struct VerifiedPass {
    text: Box<[u8]>,
    pass: Pass,
    caller: Caller,
}

impl PeerIdentity {
    fn new(name: &str, role: Role) -> PeerIdentity {
        PeerIdentity { caller: Caller::known(name, role), may_be_ours: false }
    }
}

impl<B> hyper::service::Service<Request<B>> for HttpConnection
where
    B: hyper::body::Body<Data = Bytes, Error: Into<axum::BoxError>> + Send + 'static,
{
    type Response = Response<CountedResponseBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<CountedResponseBody>, Infallible>>;

    fn call(&self, mut request: Request<B>) -> Self::Future {
        if let Some(refusal) = self.refuse(&mut request) {
            return Box::pin(ready(Ok(refusal.map(|body| CountedResponseBody { body, guest: None }))));
        }
        if OPENS_CALLS.iter().any(|end| request.uri().path().ends_with(end)) {
            let terms = self.terms(&request);
            request.extensions_mut().insert(terms);
        }
        if let Some((_, other)) = self.origin.ends.filter(|_| service_of(&request) == REGISTRY) {
            request.extensions_mut().insert(SenderAddress(other.ip().to_canonical()));
        }
        let is_stranger = request.extensions().get::<StrangerPermit>().is_some();
        // Responses of block services are not charged to the connection's unread bytes, because those
        // services limit their own memory use (BL-9).
        let guest = (service_of(&request) != BLOCKS).then(|| Arc::clone(&self.guest));
        let request = request.map(Body::new);
        let request = if is_stranger { request.map(of_stranger) } else { request };
        let answer = self.router.clone().call(request);
        Box::pin(
            async move { answer.await.map(|answer| answer.map(|body| CountedResponseBody { body, guest })) },
        )
    }
}

impl HttpConnection {
    pub(super) fn new(
        router: Router,
        member: Option<PortMembership>,
        origin: ConnectionOrigin,
        guest: Arc<Guest>,
    ) -> HttpConnection {
        let permits = Arc::new(Semaphore::new(STRANGER_REQUESTS_MAX));
        let plain = OnceLock::new();
        let peer = OnceLock::new();
        let shown = Mutex::default();
        let places = Arc::new(Semaphore::new(CALL_STREAMS_MAX));
        let stop = CancellationToken::new();
        HttpConnection {
            router,
            member,
            pages: None,
            is_encrypted: false,
            origin,
            guest,
            permits,
            plain,
            peer,
            shown,
            places,
            stop,
        }
    }

    pub(super) fn with_pages(self, pages: Option<Arc<dyn Pages>>, is_encrypted: bool) -> HttpConnection {
        HttpConnection { pages, is_encrypted, ..self }
    }

    /// Makes the connection's call streams end when `stop` is cancelled.
    pub(super) fn until(self, stop: CancellationToken) -> HttpConnection {
        HttpConnection { stop, ..self }
    }

    /// Returns the context for a call stream whose opening request has been admitted.
    fn terms<B>(&self, request: &Request<B>) -> CallStreamContext {
        let secret = self.member.as_ref().map(|member| member.secret.clone());
        let is_known = request.extensions().get::<Caller>().is_some();
        let shown = shown_pass(request.headers()).map(|text| {
            let last = self.shown.lock();
            last.as_ref().filter(|shown| *shown.text == *text).map(|shown| shown.pass.clone())
        });
        let is_valid = move || {
            let Some(gate) = secret.as_ref().map(Secret::gate).filter(|gate| gate.is_closed()) else {
                return true;
            };
            is_known && shown.as_ref().is_none_or(|pass| pass.as_ref().is_some_and(|pass| gate.is_good(pass)))
        };
        CallStreamContext {
            is_valid: Arc::new(is_valid),
            stop: self.stop.clone(),
            places: Arc::clone(&self.places),
        }
    }

    /// Authenticates a request and attaches the caller to it for the target service. Returns the error
    /// response if the request is rejected, in which case its body is never read (DA-7).
    fn refuse<B>(&self, request: &mut Request<B>) -> Option<Response> {
        if self.origin.is_exposed {
            request.extensions_mut().insert(UnencryptedRequest);
        }
        let PortMembership { secret, advertised, .. } = self.member.as_ref()?;
        let gate = secret.gate();
        if !gate.is_closed() {
            if self.origin.is_exposed && is_grpc(request) {
                self.plain.get_or_init(|| gate.speaks_plain());
            }
            return None;
        }
        if PUBLIC_PAGES.contains(&request.uri().path()) {
            return None;
        }
        if self.origin.is_exposed {
            let why = if is_grpc(request) { MUST_ENCRYPT } else { NO_PAGES };
            let status = Status::permission_denied(why);
            return Some(refusal(request, status, StatusCode::FORBIDDEN));
        }
        let shown = shown_pass(request.headers());
        let pages = self.pages_for(request);
        let passed = match shown {
            Some(pass) => self.by_pass(gate, pass),
            None => pages.and_then(|pages| pages.visitor(request.headers())),
        };
        let is_misnamed = passed.is_none()
            && self.origin.is_local
            && (is_of_other_site(request) || is_forwarded(request) || !is_asked_here(request, advertised));
        let caller = match passed {
            Some(caller) => caller,
            None if is_misnamed => PeerIdentity::new("unknown local program", Role::Stranger).caller,
            None => match self.peer().caller {
                Caller::Known { name, .. } if shown.is_some() => {
                    PeerIdentity::new(&name, Role::Stranger).caller
                }
                caller => caller,
            },
        };
        let is_stranger = caller.is_stranger();
        if is_stranger && !self.is_for_strangers(request, is_misnamed) {
            let path = request.uri().path();
            audit::refused(&caller, if path.starts_with(SHARE_LINKS) { SHARE_LINKS } else { path }, "");
            let why = match (pages, is_misnamed) {
                (Some(_), false) => NO_PAGES,
                (_, true) => OTHER_NAME,
                (None, false) => NO_PASS,
            };
            return Some(refusal(request, Status::unauthenticated(why), StatusCode::UNAUTHORIZED));
        }
        if is_stranger {
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
                let status = Status::resource_exhausted(TOO_MANY);
                return Some(refusal(request, status, StatusCode::TOO_MANY_REQUESTS));
            };
            request.extensions_mut().insert(StrangerPermit { _permit: Arc::new(permit) });
        } else {
            self.guest.let_in();
        }
        if !caller.grants().is_empty() {
            request.extensions_mut().insert(gate.ticket_key());
        }
        request.extensions_mut().insert(caller);
        None
    }

    /// Returns whether an unauthenticated client (stranger) may send this request. Requests to the registry
    /// are allowed, because the registry checks them itself. This lets a program that uses an unrecognized
    /// name for this host (`is_misnamed`) still get an access token for its login. The dashboard is also
    /// available to people on a host whose daemons are not allowed to ask the kernel for local users.
    fn is_for_strangers<B>(&self, request: &Request<B>, is_misnamed: bool) -> bool {
        let service = service_of(request);
        if service.starts_with(PACKAGE) {
            return service == REGISTRY && !is_of_other_site(request);
        }
        let is_public = self.pages_for(request).is_some_and(|pages| pages.is_public(request.uri().path()));
        let has_shown =
            self.pages_for(request).is_some_and(|pages| pages.visitor(request.headers()).is_some());
        self.is_encrypted && is_public
            || request.method() == Method::GET && !is_misnamed && !has_shown && self.peer().may_be_ours
    }

    /// Returns the port's web pages, unless the request is for a gRPC service or was sent by a page of
    /// another website.
    fn pages_for<B>(&self, request: &Request<B>) -> Option<&dyn Pages> {
        let is_for_pages =
            |_: &&dyn Pages| !service_of(request).starts_with(PACKAGE) && !is_of_other_site(request);
        self.pages.as_deref().filter(is_for_pages)
    }

    /// Returns the caller that an access token (pass) identifies, or `None` if the token is invalid.
    fn by_pass(&self, gate: &Gate, text: &[u8]) -> Option<Caller> {
        let mut last = self.shown.lock();
        if let Some(shown) = last.as_ref().filter(|shown| *shown.text == *text) {
            return gate.is_good(&shown.pass).then(|| shown.caller.clone());
        }
        let pass = gate.open(std::str::from_utf8(text).ok()?)?;
        let caller = pass.caller();
        *last = Some(VerifiedPass { text: text.into(), pass, caller: caller.clone() });
        Some(caller)
    }

    fn peer(&self) -> PeerIdentity {
        self.peer_by(peer_user)
    }

    /// Identifies the peer, using `ask` to query the kernel. A failed query is not cached, so the next
    /// request tries again.
    fn peer_by(
        &self,
        ask: impl FnOnce(SocketAddr, SocketAddr) -> Result<Option<u32>, SockDiagError>,
    ) -> PeerIdentity {
        if let Some(peer) = self.peer.get() {
            return peer.clone();
        }
        let peer = match self.origin.ends {
            None => PeerIdentity::new("unknown", Role::Stranger),
            Some((_, other)) if !self.origin.is_local => {
                PeerIdentity::new(&other.ip().to_string(), Role::Stranger)
            }
            Some((own, other)) => match ask(own, other) {
                Ok(Some(user)) if is_me(user) => PeerIdentity::new("local user", Role::Admin),
                Ok(Some(user)) => PeerIdentity::new(&format!("local user {user}"), Role::Stranger),
                Ok(None) => PeerIdentity::new("unknown local user", Role::Stranger),
                Err(SockDiagError::Forbidden) => PeerIdentity {
                    may_be_ours: true,
                    ..PeerIdentity::new("unknown local user", Role::Stranger)
                },
                Err(SockDiagError::Failed) => return PeerIdentity::new("unknown local user", Role::Stranger),
            },
        };
        self.peer.get_or_init(|| peer).clone()
    }
}

/// Returns the access token (pass) in a request's headers, without verifying it.
pub fn shown_pass(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get(AUTHORIZATION)?.as_bytes().strip_prefix(b"Bearer ")
}

/// Returns the first segment of a request's path, which for gRPC is the service name.
fn service_of<B>(request: &Request<B>) -> &str {
    request.uri().path().split('/').nth(1).unwrap_or_default()
}

/// Returns the host and port that a request is addressed to, as the sender wrote them.
fn requested_authority<B>(request: &Request<B>) -> Option<&str> {
    let in_header = || request.headers().get(HOST).map(|host| host.to_str().unwrap_or_default());
    request.uri().authority().map(Authority::as_str).or_else(in_header)
}

/// Returns whether the request has headers that show it was forwarded by a proxy. The user who runs the proxy
/// is not the request's real sender.
fn is_forwarded<B>(request: &Request<B>) -> bool {
    let is_mark =
        |name: &str| name.starts_with("x-forwarded-") || ["forwarded", "via", "x-real-ip"].contains(&name);
    request.headers().keys().any(|name| is_mark(name.as_str()))
}

/// Returns whether the `Origin` header shows that a page of another website sent the request. Only browsers
/// send that header.
pub fn is_of_other_site<B>(request: &Request<B>) -> bool {
    let Some(origin) = request.headers().get(ORIGIN) else { return false };
    let site = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    match (site, requested_authority(request)) {
        (Some((_, site)), Some(requested_authority)) => !requested_authority.eq_ignore_ascii_case(site),
        _ => true,
    }
}

/// Returns whether a request addresses this host by a name that no other website can point at it through DNS
/// rebinding. A request without a host name is accepted, because browsers always send one.
pub fn is_asked_here<B>(request: &Request<B>, advertised: &str) -> bool {
    let Some(requested_authority) = requested_authority(request) else { return true };
    let Ok(requested_authority) = requested_authority.parse::<Authority>() else { return false };
    let host = requested_authority.host();
    address::ip(host).is_some()
        || ["localhost", address::host(advertised)].iter().any(|own| host.eq_ignore_ascii_case(own))
}

fn refusal<B>(request: &Request<B>, status: Status, code: StatusCode) -> Response {
    if is_grpc(request) {
        return status.into_http();
    }
    let kind = match code {
        StatusCode::UNAUTHORIZED => "login",
        StatusCode::TOO_MANY_REQUESTS => "busy",
        _ => "forbidden",
    };
    (code, axum::Json(serde_json::json!({ "error": status.message(), "code": kind }))).into_response()
}

#[cfg(test)]
mod tests {
    use eggs_proto::{pass, pb};

    use super::super::connections::{ConnectionLimits, Connections};
    use super::*;
    use crate::Secret;

    /// Checks invariant WI-13.
    #[test]
    fn invalid_access_token_never_makes_its_sender_the_local_user() {
        let secret = Secret::from_bytes([3; 32]);
        secret.gate().learn(&pb::Access { closed: true, epoch: 9, removed: vec![1] });
        let member = PortMembership { secret, cluster: Arc::default(), advertised: String::new() };
        let origin = ConnectionOrigin { ends: None, is_local: true, is_exposed: false };
        let guest = Connections::new(ConnectionLimits::new(1)).enter(true);
        let connection = HttpConnection::new(Router::new(), Some(member), origin, guest);
        assert!(connection.peer.set(PeerIdentity::new("local user", Role::Admin)).is_ok());
        let role = |pass: Option<&str>| {
            let mut request = Request::builder().uri("/eggs.v1.ShardService/Call").body(()).unwrap();
            if let Some(pass) = pass {
                request.headers_mut().insert(AUTHORIZATION, format!("Bearer {pass}").parse().unwrap());
            }
            match (connection.refuse(&mut request), caller_of(request.extensions())) {
                (None, Caller::Known { role, .. }) => Some(role),
                _ => None,
            }
        };
        let pass = |number, epoch| {
            Pass { name: "rita".to_owned(), role: Role::Reader, number, epoch, ..Pass::default() }
                .sign(&pass::key(&[3; 32]))
        };
        assert_eq!(role(None), Some(Role::Admin));
        for mark in ["Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP"] {
            let mut request = Request::builder().uri("/api/v1/status").header(mark, "x").body(()).unwrap();
            assert!(connection.refuse(&mut request).is_some(), "{mark}");
        }
        assert_eq!(role(Some(&pass(2, 9))), Some(Role::Reader));
        let of_removed_user = pass(1, 9);
        let ended = pass(2, 1);
        for invalid in ["none", "", &of_removed_user, &ended] {
            assert_eq!(role(Some(invalid)), None, "{invalid}");
        }
        assert_eq!(role(None), Some(Role::Admin));
    }

    #[test]
    fn concurrent_unauthenticated_requests_are_limited() {
        let secret = Secret::from_bytes([3; 32]);
        secret.trust().close();
        let member = PortMembership { secret, cluster: Arc::default(), advertised: String::new() };
        let origin = ConnectionOrigin { ends: None, is_local: false, is_exposed: false };
        let guest = Connections::new(ConnectionLimits::new(1)).enter(true);
        let connection = HttpConnection::new(Router::new(), Some(member), origin, guest);
        let ask = || {
            let mut request = Request::builder().uri(format!("/{REGISTRY}/Call")).body(()).unwrap();
            let refusal = connection.refuse(&mut request);
            refusal.map_or(Ok(request), |refusal| Err(refusal.status()))
        };
        let mut waiting: Vec<_> = (0..STRANGER_REQUESTS_MAX).map(|_| ask().unwrap()).collect();
        assert_eq!(ask().unwrap_err(), StatusCode::TOO_MANY_REQUESTS);
        waiting.pop();
        assert!(ask().is_ok());
    }

    #[test]
    fn host_headers_that_allow_dns_rebinding_are_rejected() {
        let is_asked_here = |host: &str| {
            let request = Request::builder().uri("/").header(HOST, host).body(()).unwrap();
            is_asked_here(&request, "eggs1:5000")
        };
        for host in
            ["localhost:5000", "LOCALHOST", "127.0.0.1:80", "10.0.0.1", "[::1]", "[::1]:1", "eggs1:8080"]
        {
            assert!(is_asked_here(host), "{host}");
        }
        for host in [
            "",
            "evil.example:5000",
            "eggs1.evil.example",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
        ] {
            assert!(!is_asked_here(host), "{host}");
        }
        let request =
            Request::builder().uri("http://evil.example/").header(HOST, "localhost").body(()).unwrap();
        assert!(!super::is_asked_here(&request, "eggs1:5000"));
    }

    #[test]
    fn failed_peer_user_lookup_is_retried() {
        let end = SocketAddr::from(([127, 0, 0, 1], 1));
        let origin = ConnectionOrigin { ends: Some((end, end)), is_local: true, is_exposed: false };
        let guest = Connections::new(ConnectionLimits::new(1)).enter(false);
        let connection = HttpConnection::new(Router::new(), None, origin, guest);
        let role = |answer| match connection.peer_by(|_, _| answer).caller {
            Caller::Known { role, .. } => role,
            Caller::Anybody => panic!("nobody was asked"),
        };
        let me = rustix::process::geteuid().as_raw();
        assert_eq!(role(Err(SockDiagError::Failed)), Role::Stranger);
        assert_eq!(role(Ok(Some(me))), Role::Admin);
        assert_eq!(role(Err(SockDiagError::Failed)), Role::Admin, "the answer is remembered");
    }
}
