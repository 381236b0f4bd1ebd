//! Identifies the sender of an API request, and refuses requests that a page of another site made the browser
//! send (DB-3).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use eggs_client::Client;
use eggs_daemon::server::{caller_of, is_asked_here, is_of_other_site, is_private, shown_pass};
use eggs_daemon::{Secret, audit};
use eggs_proto::access::{self, Role};
use eggs_proto::pass::Pass;
use serde::Serialize;

use crate::DashboardState;
use crate::clients::UserConnection;
use crate::error::{ApiErrorCode, Error, Result};
use crate::sessions::PASS_AGE_MAX;

/// Header required on requests that change something. A browser sends it cross-site only if the server allows
/// that, and this server never does.
pub(crate) const REQUEST_HEADER: &str = "x-eggs-request";
const NO_LOGIN: &str =
    "this cluster is closed: log in with your login, or with a link from `eggsctl dashboard`";
/// Headers that stop browsers from caching an API response, running it, or embedding it in another site
/// (DB-4).
const HEADERS: [(&str, &str); 5] = [
    ("cache-control", "no-store"),
    ("content-security-policy", crate::media::SANDBOX_POLICY),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// How a caller was authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum AuthMethod {
    /// A session, started with either a link or a pasted login.
    Link,
    /// The caller is the user who runs this daemon, and connects from the same host.
    Local,
    Pass,
    /// The caller is anonymous, and the cluster requires no login (is open).
    None,
}

/// The sender of a request. Unlike a [`DashboardCaller`], it can be determined without contacting the cluster.
#[derive(Debug, Clone)]
pub(crate) struct RequestSender {
    pub login: AuthMethod,
    /// The sender's access token (pass). `None` means an anonymous user of a cluster that requires no login.
    pub pass: Option<Pass>,
    /// If set, the reason why this sender may neither access the cluster nor get a link: the sender is not
    /// logged in, and addressed this host by a name that another site could control.
    pub misnamed: Option<String>,
}

/// The sender of a request, with a client that acts as that user.
#[derive(Debug)]
pub(crate) struct DashboardCaller {
    pub who: RequestSender,
    pub client: Client,
    _connection: Arc<UserConnection>,
}

/// Refuses cross-site requests, and records the sender of all others.
pub(crate) async fn guard(
    State(state): State<Arc<DashboardState>>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut response = match check_site(&request) {
        Ok(()) => {
            // Do not refuse an unauthenticated sender here. The routes that need the sender do that, while
            // the login and logout routes accept anyone.
            let refreshed = refresh(&state, request.headers(), request.uri().path()).await;
            let mut who = refreshed.and_then(|()| RequestSender::of(&state, &request));
            // Retry once, because a revocation may have invalidated the access token (pass) that was just
            // fetched.
            if who.as_ref().is_err_and(|error| error.code == ApiErrorCode::Login) {
                let refreshed = refresh(&state, request.headers(), request.uri().path()).await;
                who = refreshed.and_then(|()| RequestSender::of(&state, &request));
            }
            request.extensions_mut().insert(who.clone());
            let answer = next.run(request);
            match who {
                Ok(who) => who.while_let_in(&state.secret, answer).await.into_response(),
                Err(_) => answer.await,
            }
        }
        Err(error) => error.into_response(),
    };
    add_headers(&mut response, &HEADERS);
    response
}

/// Adds each header, unless the response has it already.
pub(crate) fn add_headers(response: &mut Response, headers: &[(&'static str, &'static str)]) {
    for &(name, value) in headers {
        response
            .headers_mut()
            .entry(HeaderName::from_static(name))
            .or_insert(HeaderValue::from_static(value));
    }
}

/// Middleware that refreshes a browser session for routes that rely on the listener to identify the caller.
/// The listener gives no rights to a session whose access token (pass) was invalidated by a revocation.
pub(crate) async fn renew(
    State(state): State<Arc<DashboardState>>,
    mut request: Request,
    next: Next,
) -> Response {
    let at_port = caller_of(request.extensions());
    let has_no_role = matches!(at_port, access::Caller::Known { role: Role::Stranger, .. });
    // If the request has no access token (pass), the sender can only have been identified by a cookie.
    if has_no_role && !at_port.is_stranger() && shown_pass(request.headers()).is_none() {
        let refreshed = refresh(&state, request.headers(), request.uri().path()).await;
        match refreshed.and_then(|()| RequestSender::of(&state, &request)) {
            Ok(who) => drop(request.extensions_mut().insert(who.caller())),
            Err(error) => return error.into_response(),
        }
    }
    next.run(request).await
}

async fn refresh(state: &DashboardState, headers: &HeaderMap, route: &str) -> Result<()> {
    let Some(token) = state.sessions.cookie_in(headers) else { return Ok(()) };
    // Always refresh the access token for `/session`. The page requests that route on load, and users reload
    // the page after receiving a grant.
    let age_max = if route == "/session" { Duration::ZERO } else { PASS_AGE_MAX };
    state.sessions.refresh(token, state.secret.gate(), &state.passes, age_max).await
}

fn check_site(request: &Request) -> Result<()> {
    // Another port of this host counts as `same-site`. `none` means that the user typed the address.
    let site = request.headers().get("sec-fetch-site");
    if is_of_other_site(request) || site.is_some_and(|site| site != "same-origin" && site != "none") {
        return Err(ApiErrorCode::Forbidden.with("pages of other sites cannot use this API"));
    }
    if ![Method::GET, Method::HEAD].contains(request.method())
        && !request.headers().contains_key(REQUEST_HEADER)
    {
        return Err(ApiErrorCode::Forbidden
            .with("a request that changes something needs the header X-Eggs-Request: 1"));
    }
    Ok(())
}

impl RequestSender {
    /// Identifies the sender. As in the listener, an access token (pass) takes precedence, then a cookie,
    /// then the local user. An invalid credential does not fall back to the next kind (WI-13).
    fn of(state: &DashboardState, request: &Request) -> Result<RequestSender> {
        let gate = state.secret.gate();
        let headers = request.headers();
        let is_private = is_private(request.extensions());
        let admin = |name: &str| Pass {
            name: name.to_owned(),
            role: Role::Admin,
            number: 0,
            epoch: gate.access().epoch,
            ..Pass::default()
        };
        let shown = shown_pass(headers).filter(|_| is_private);
        let cookie = state.sessions.cookie_in(headers).filter(|_| is_private);
        let (login, pass) = match (shown, cookie, caller_of(request.extensions())) {
            (Some(text), ..) => match std::str::from_utf8(text).ok().and_then(|text| gate.open(text)) {
                Some(pass) if pass.role == Role::Daemon => (AuthMethod::Pass, Some(admin(&pass.name))),
                // An admin's login gives no extra rights in an open cluster, which requires no login.
                pass => (AuthMethod::Pass, pass.filter(|_| gate.is_closed())),
            },
            (None, Some(token), _) => (AuthMethod::Link, state.sessions.find(token, gate, SystemTime::now())),
            (None, None, access::Caller::Known { name, role: Role::Admin, .. }) => {
                (AuthMethod::Local, Some(admin(&name)))
            }
            (None, None, _) => (AuthMethod::None, None),
        };
        match pass {
            Some(pass) => Ok(RequestSender { login, pass: Some(pass), misnamed: None }),
            None if gate.is_closed() => Err(ApiErrorCode::Login.with(NO_LOGIN)),
            None => {
                // Another site can point one of its own names at this host's address (DNS rebinding).
                let misnamed = (!is_asked_here(request, &state.advertised)).then(|| {
                    format!(
                        "without a login, files and history are shown only at localhost, an IP address or {}, so that no other site can read them. To use this host name, get a link from `eggsctl dashboard --secret-file FILE --address NAME:PORT`",
                        state.advertised
                    )
                });
                Ok(RequestSender { login: AuthMethod::None, pass: None, misnamed })
            }
        }
    }

    /// Refuses a sender that may be a page of another site.
    pub fn check_name(&self) -> Result<()> {
        self.misnamed.as_ref().map_or(Ok(()), |why| Err(ApiErrorCode::Forbidden.with(why)))
    }

    /// Runs `work`, but cancels it if the sender is anonymous and the cluster starts to require logins (is
    /// closed). The sender's client presents no access token, so the cluster would then mistake it for the
    /// local user, who is an admin.
    pub async fn while_let_in<T>(&self, secret: &Secret, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            () = secret.trust().closed(), if self.pass.is_none() => Err(ApiErrorCode::Login.with(NO_LOGIN)),
            done = work => Ok(done),
        }
    }

    /// Returns the sender's cluster-wide role.
    pub fn role(&self) -> Role {
        self.pass.as_ref().map_or(Role::Writer, |pass| pass.role)
    }

    /// Returns the sender's highest role in any directory.
    pub fn highest_role(&self) -> Role {
        self.pass.as_ref().map_or(Role::Writer, Pass::highest_role)
    }

    /// Returns the uid and gid for files that the sender creates, if the sender has them.
    pub fn owner(&self) -> Option<(u32, u32)> {
        self.pass.as_ref()?.owner.map(|owner| (owner.uid, owner.gid))
    }

    pub fn name(&self) -> Option<&str> {
        self.pass.as_ref().map(|pass| pass.name.as_str())
    }

    pub fn caller(&self) -> access::Caller {
        self.pass.as_ref().map_or(access::Caller::Anybody, Pass::caller)
    }

    /// Like [`RequestSender::need`], but a grant of the role on any directory is enough. The cluster checks later that
    /// the grant covers the path.
    pub fn need_anywhere(&self, role: Role, purpose: &str) -> Result<()> {
        if self.highest_role() >= role { Ok(()) } else { self.need(role, purpose) }
    }

    /// Refuses early, with a clear message, a request that the cluster would refuse later. `purpose`
    /// describes the action, such as "uploading".
    pub fn need(&self, role: Role, purpose: &str) -> Result<()> {
        if self.role() >= role {
            return Ok(());
        }
        audit::refused(&self.caller(), "dashboard", purpose);
        let needed = match self.name() {
            Some(_) => format!("the role {}", role.name()),
            None => "a link from `eggsctl dashboard --secret-file FILE`".to_owned(),
        };
        Err(ApiErrorCode::Forbidden.with(format!("permission denied: {purpose} needs {needed}")))
    }
}

impl<S: Sync> FromRequestParts<S> for RequestSender {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<RequestSender> {
        parts.extensions.get().cloned().unwrap_or_else(|| Err(ApiErrorCode::Login.with(NO_LOGIN)))
    }
}

impl DashboardCaller {
    pub async fn connect(state: &DashboardState, who: RequestSender) -> Result<DashboardCaller> {
        let (client, connection) = state.clients.of(who.pass.as_ref()).await?;
        Ok(DashboardCaller { who, client, _connection: connection })
    }
}

impl FromRequestParts<Arc<DashboardState>> for DashboardCaller {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<DashboardState>) -> Result<DashboardCaller> {
        let who = RequestSender::from_request_parts(parts, state).await?;
        who.check_name()?;
        DashboardCaller::connect(state, who).await
    }
}
