//! Who sends a request to the API, and whether a page of another site has made the browser send it (DB-3).

use std::sync::Arc;
use std::time::{Duration, Instant};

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

use crate::Shared;
use crate::clients::Connection;
use crate::error::{Code, Error, Result};
use crate::sessions::PASS_AGE_MAX;

/// A browser sends this header for another site only if the port agrees, which it never does.
pub(crate) const REQUEST_HEADER: &str = "x-eggs-request";
const NO_LOGIN: &str =
    "this cluster is closed: log in with your login, or with a link from `eggsctl dashboard`";
/// No browser keeps an answer of the API, runs it, or embeds it in another site (DB-4).
const HEADERS: [(&str, &str); 5] = [
    ("cache-control", "no-store"),
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// How a caller is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Login {
    /// A session, whether it has begun with a link or a pasted login.
    Link,
    /// The user who runs this daemon, on its host.
    Local,
    Pass,
    /// The cluster is open.
    None,
}

/// The sender of a request. Unlike a [`Caller`], it needs no answer of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Who {
    pub login: Login,
    /// `None`: anybody in an open cluster.
    pub pass: Option<Pass>,
    /// Why this sender gets no client and no link: it has no login, and has named this host as another site
    /// could.
    pub misnamed: Option<String>,
}

/// The sender of a request, with a client that acts as that user.
#[derive(Debug)]
pub(crate) struct Caller {
    pub who: Who,
    pub client: Client,
    _connection: Arc<Connection>,
}

/// Refuses the requests of other sites, and notes who has sent the rest.
pub(crate) async fn guard(State(state): State<Arc<Shared>>, mut request: Request, next: Next) -> Response {
    let mut response = match check_site(&request) {
        Ok(()) => {
            // A stranger is refused by the routes that ask who it is. Logging in and out do not.
            let refreshed = refresh(&state, request.headers(), request.uri().path()).await;
            let mut who = refreshed.and_then(|()| Who::of(&state, &request));
            // A revoke may have ended the pass that has just come.
            if who.as_ref().is_err_and(|error| error.code == Code::Login) {
                let refreshed = refresh(&state, request.headers(), request.uri().path()).await;
                who = refreshed.and_then(|()| Who::of(&state, &request));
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
    let headers =
        HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
    response.headers_mut().extend(headers);
    response
}

/// For routes that go by the port's caller. The port gives no rights to a session whose pass a revoke has
/// ended.
pub(crate) async fn renew(State(state): State<Arc<Shared>>, mut request: Request, next: Next) -> Response {
    let at_port = caller_of(request.extensions());
    let has_no_role = matches!(at_port, access::Caller::Known { role: Role::Stranger, .. });
    // Without a pass, only a cookie makes a user of the sender.
    if has_no_role && !at_port.is_stranger() && shown_pass(request.headers()).is_none() {
        let refreshed = refresh(&state, request.headers(), request.uri().path()).await;
        match refreshed.and_then(|()| Who::of(&state, &request)) {
            Ok(who) => drop(request.extensions_mut().insert(who.caller())),
            Err(error) => return error.into_response(),
        }
    }
    next.run(request).await
}

async fn refresh(state: &Shared, headers: &HeaderMap, route: &str) -> Result<()> {
    let Some(token) = state.sessions.cookie_in(headers) else { return Ok(()) };
    // A page asks for its session when it is loaded, which is what people do after they were given a grant.
    let age_max = if route == "/session" { Duration::ZERO } else { PASS_AGE_MAX };
    state.sessions.refresh(token, state.secret.gate(), &state.passes, age_max).await
}

fn check_site(request: &Request) -> Result<()> {
    // Another port of this host is `same-site`. `none` is an address that the user has typed.
    let site = request.headers().get("sec-fetch-site");
    if is_of_other_site(request) || site.is_some_and(|site| site != "same-origin" && site != "none") {
        return Err(Code::Forbidden.with("pages of other sites cannot use this API"));
    }
    if ![Method::GET, Method::HEAD].contains(request.method())
        && !request.headers().contains_key(REQUEST_HEADER)
    {
        return Err(
            Code::Forbidden.with("a request that changes something needs the header X-Eggs-Request: 1")
        );
    }
    Ok(())
}

impl Who {
    /// As at the port, a pass counts first, then a cookie, then the local user, and an invalid one ends the
    /// search (WI-13).
    fn of(state: &Shared, request: &Request) -> Result<Who> {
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
                Some(pass) if pass.role == Role::Daemon => (Login::Pass, Some(admin(&pass.name))),
                // In an open cluster, an admin's login gives no more than no login.
                pass => (Login::Pass, pass.filter(|_| gate.is_closed())),
            },
            (None, Some(token), _) => (Login::Link, state.sessions.find(token, gate, Instant::now())),
            (None, None, access::Caller::Known { name, role: Role::Admin, .. }) => {
                (Login::Local, Some(admin(&name)))
            }
            (None, None, _) => (Login::None, None),
        };
        match pass {
            Some(pass) => Ok(Who { login, pass: Some(pass), misnamed: None }),
            None if gate.is_closed() => Err(Code::Login.with(NO_LOGIN)),
            None => {
                // Another site can give a name of its own the address of this host.
                let misnamed = (!is_asked_here(request, &state.advertised)).then(|| {
                    format!(
                        "without a login, files and history are shown only at localhost, an IP address or {}, so that no other site \
                         can read them. For this name, get a link from `eggsctl dashboard --secret-file FILE --address NAME:PORT`",
                        state.advertised
                    )
                });
                Ok(Who { login: Login::None, pass: None, misnamed })
            }
        }
    }

    /// Refuses a sender that may be a page of another site.
    pub fn check_name(&self) -> Result<()> {
        self.misnamed.as_ref().map_or(Ok(()), |why| Err(Code::Forbidden.with(why)))
    }

    /// Runs `work`, but drops it when the cluster closes and the sender has no login. The sender's client
    /// shows no pass, so the closed cluster would take it for the local user, who is an admin.
    pub async fn while_let_in<T>(&self, secret: &Secret, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            () = secret.trust().closed(), if self.pass.is_none() => Err(Code::Login.with(NO_LOGIN)),
            done = work => Ok(done),
        }
    }

    /// In the cluster.
    pub fn role(&self) -> Role {
        self.pass.as_ref().map_or(Role::Writer, |pass| pass.role)
    }

    /// In any directory.
    pub fn highest_role(&self) -> Role {
        self.pass.as_ref().map_or(Role::Writer, Pass::highest_role)
    }

    /// The user and group of what it makes, if it has any.
    pub fn owner(&self) -> Option<(u32, u32)> {
        self.pass.as_ref()?.owner.map(|owner| (owner.uid, owner.gid))
    }

    pub fn name(&self) -> Option<&str> {
        self.pass.as_ref().map(|pass| pass.name.as_str())
    }

    pub fn caller(&self) -> access::Caller {
        self.pass.as_ref().map_or(access::Caller::Anybody, Pass::caller)
    }

    /// As [`Who::need`], but a grant of the role on any directory is enough. The cluster checks later that
    /// the grant covers the path.
    pub fn need_anywhere(&self, role: Role, purpose: &str) -> Result<()> {
        if self.highest_role() >= role { Ok(()) } else { self.need(role, purpose) }
    }

    /// Refuses early and in plain words what the cluster would refuse later. `purpose` is as in "uploading".
    pub fn need(&self, role: Role, purpose: &str) -> Result<()> {
        if self.role() >= role {
            return Ok(());
        }
        audit::refused(&self.caller(), "dashboard", purpose);
        let needed = match self.name() {
            Some(_) => format!("the role {}", role.name()),
            None => "a link from `eggsctl dashboard --secret-file FILE`".to_owned(),
        };
        Err(Code::Forbidden.with(format!("permission denied: {purpose} needs {needed}")))
    }
}

impl<S: Sync> FromRequestParts<S> for Who {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Who> {
        parts.extensions.get().cloned().unwrap_or_else(|| Err(Code::Login.with(NO_LOGIN)))
    }
}

impl Caller {
    pub async fn connect(state: &Shared, who: Who) -> Result<Caller> {
        let (client, connection) = state.clients.of(who.pass.as_ref()).await?;
        Ok(Caller { who, client, _connection: connection })
    }
}

impl FromRequestParts<Arc<Shared>> for Caller {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &Arc<Shared>) -> Result<Caller> {
        let who = Who::from_request_parts(parts, state).await?;
        who.check_name()?;
        Caller::connect(state, who).await
    }
}
