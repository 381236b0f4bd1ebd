//! Routes that create a login link, log in with a link or a pasted credential, and log out.

use std::sync::Arc;
use std::time::SystemTime;

use axum::Json;
use axum::extract::State;
use axum::http::{Extensions, HeaderMap, header};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use eggs_daemon::audit;
use eggs_daemon::server::is_private;
use eggs_proto::access::{self, Role};
use eggs_proto::pass::{Pass, role_name};
use serde::Deserialize;
use serde_json::{Value, json};

use super::users::TypedRole;
use super::{DONE, JsonBody, Routes};
use crate::DashboardState;
use crate::caller::{AuthMethod, RequestSender};
use crate::error::{ApiErrorCode, Result};
use crate::link::Link;
use crate::sessions::{LINK_LIFETIME, SESSION_LIFETIME, SHORT_SESSION_LIFETIME, SessionFacts};

/// A longer `User-Agent` is cut off.
const BROWSER_CHARS_MAX: usize = 256;

pub(super) fn routes() -> Routes {
    Routes::new().route("/session", get(show).post(log_in).delete(log_out)).route("/links", post(link))
}

#[derive(Deserialize)]
struct LoginLinkRequest {
    role: Option<TypedRole>,
}

#[derive(Deserialize)]
struct Proof {
    token: Option<String>,
    login: Option<String>,
    remember: Option<bool>,
}

async fn show(State(state): State<Arc<DashboardState>>, who: RequestSender) -> Json<Value> {
    let role = who.role();
    let closed = state.secret.gate().is_closed();
    let whole = who.pass.as_ref().filter(|pass| !pass.is_lowered && pass.highest_role() >= Role::Reader);
    Json(json!({
        "closed": closed,
        "user": who.name(),
        "role": role_name(role),
        "login": who.login,
        "can": {
            "write": who.highest_role() >= Role::Writer && who.misnamed.is_none(),
            "set_quota": role >= Role::Admin || who.login == AuthMethod::None && who.misnamed.is_none(),
            "administer": role >= Role::Admin,
            "grant": who.highest_role() >= Role::Admin,
            "keys": role >= Role::Admin || whole.is_some_and(|pass| pass.id != 0),
            "share": closed && whole.is_some(),
        },
        "why_no_files": who.misnamed,
        "cluster_id": state.registry.cluster().map(|cluster| cluster.to_string()).unwrap_or_default(),
        "version": eggs_daemon::VERSION,
    }))
}

async fn link(
    State(state): State<Arc<DashboardState>>,
    who: RequestSender,
    JsonBody(new): JsonBody<LoginLinkRequest>,
) -> Result<Json<Link>> {
    who.check_name()?;
    // A browser session may not create login links, because it could use them to keep access after it expires
    // or logs out.
    if who.login == AuthMethod::Link {
        return Err(ApiErrorCode::Forbidden.with("a browser cannot create links: run `eggsctl dashboard`"));
    }
    let role = new.role.map_or(who.highest_role(), TypedRole::role);
    who.need_anywhere(role, "such a link")?;
    if role < who.role() && !state.secret.gate().is_closed() {
        return Err(ApiErrorCode::Refused.with(
            "this cluster is open (no login required), so a link cannot restrict a browser's permissions",
        ));
    }
    // The requested role also limits any grants that the user receives later.
    let is_limited = new.role.is_some() && role < Role::Admin;
    let pass = who.pass.clone().map(|pass| pass.at_most(role));
    let pass = pass.map(|pass| Pass { is_lowered: pass.is_lowered || is_limited, ..pass });
    new_link(&state, pass, role.min(who.role()), None).map(Json)
}

/// Creates a link for the user of `pass`, or one without a token if the cluster needs no login.
pub(super) fn new_link(
    state: &DashboardState,
    pass: Option<Pass>,
    role: Role,
    session_end_max: Option<SystemTime>,
) -> Result<Link> {
    let user = pass.as_ref().map(|pass| pass.name.clone());
    let token = pass.map(|pass| state.sessions.link(pass, session_end_max, SystemTime::now()));
    Ok(Link {
        token: token.transpose()?,
        user,
        role: role_name(role).to_owned(),
        seconds: LINK_LIFETIME.as_secs(),
        fingerprint: state.certificate.fingerprint().map_err(|why| ApiErrorCode::Unavailable.with(why))?,
        self_signed: state.certificate.is_own(),
    })
}

async fn log_in(
    State(state): State<Arc<DashboardState>>,
    extensions: Extensions,
    headers: HeaderMap,
    JsonBody(proof): JsonBody<Proof>,
) -> Result<impl IntoResponse> {
    if !is_private(&extensions) {
        return Err(ApiErrorCode::Forbidden.with("a browser can log in only over https"));
    }
    let now = SystemTime::now();
    let (pass, end_max) = match (proof.token, proof.login) {
        (Some(token), None) => state.sessions.take_link(&token, state.secret.gate(), now)?,
        (None, Some(login)) => (pass_of_login(&state, &login).await?, None),
        _ => return Err(ApiErrorCode::Invalid.with("either `token` or `login` is required")),
    };
    let end = now + if proof.remember.unwrap_or(true) { SESSION_LIFETIME } else { SHORT_SESSION_LIFETIME };
    let end = end.min(end_max.unwrap_or(end));
    let browser = headers.get(header::USER_AGENT).and_then(|text| text.to_str().ok()).unwrap_or_default();
    let facts = SessionFacts::new(browser.chars().take(BROWSER_CHARS_MAX).collect(), now, end);
    let cookie = state.sessions.log_in(pass.clone(), facts)?;
    // End the browser's earlier session now, if it has one. The new cookie replaces the old one, so that
    // session could not be ended later.
    state.sessions.log_out(&headers);
    // The dashboard must also work on a host whose disk has failed. The session then ends with this process.
    let _ = state.sessions.save().await;
    let who = RequestSender { login: AuthMethod::Link, pass: Some(pass), misnamed: None };
    audit::changed(&who.caller(), false, "dashboard", "a browser has logged in");
    Ok(([(header::SET_COOKIE, cookie)], show(State(state), who).await))
}

async fn pass_of_login(state: &DashboardState, pasted: &str) -> Result<Pass> {
    let login = eggs_client::Login::parse(pasted).map_err(|why| ApiErrorCode::Invalid.with(why))?;
    if !state.secret.gate().is_closed() {
        return Err(ApiErrorCode::Refused.with("this cluster is open: logins take effect once it is closed"));
    }
    state.passes.of_login(&login).await?.ok_or_else(|| {
        audit::refused(&access::Caller::known("browser", Role::Stranger), "dashboard", "logging in");
        ApiErrorCode::Login.with(
            "this login is not valid here, or has expired: ask the cluster's administrator for a new one",
        )
    })
}

async fn log_out(State(state): State<Arc<DashboardState>>, headers: HeaderMap) -> impl IntoResponse {
    let saved = if state.sessions.log_out(&headers) { state.sessions.save().await } else { Ok(()) };
    ([(header::SET_COOKIE, state.sessions.no_cookie())], saved.map(|()| DONE))
}
