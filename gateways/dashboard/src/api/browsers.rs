//! Routes that list and revoke the sessions of browsers, and that log in a phone.

use std::sync::Arc;
use std::time::SystemTime;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::routing::{get, post};
use eggs_daemon::audit;
use eggs_proto::address::is_local;
use serde::Deserialize;
use serde_json::{Value, json};

use super::session::new_link;
use super::{DONE, DoneResponse, JsonBody, Params, Routes};
use crate::DashboardState;
use crate::caller::{AuthMethod, RequestSender};
use crate::error::{ApiErrorCode, Result};
use crate::sessions::ListedSession;
use crate::text::Instant;

pub(super) fn routes() -> Routes {
    Routes::new().route("/sessions", get(list).delete(revoke)).route("/sessions/phone", post(phone))
}

#[derive(Deserialize)]
struct RevokeQuery {
    id: String,
}

#[derive(Deserialize)]
struct PhoneRequest {
    /// The `HOST:PORT` at which the browser has opened the dashboard.
    address: String,
}

async fn list(
    State(state): State<Arc<DashboardState>>,
    who: RequestSender,
    headers: HeaderMap,
) -> Json<Value> {
    let own = state.sessions.of_request(&headers).map(|own| own.id);
    let mut sessions = who.pass.map(|pass| state.sessions.list(&pass, SystemTime::now())).unwrap_or_default();
    sessions.sort_by_key(|session| std::cmp::Reverse(session.facts.began));
    let row = |ListedSession { id, user, facts }| {
        json!({
            "current": own.as_ref() == Some(&id),
            "id": id,
            "user": user,
            "browser": facts.browser,
            "began_at": Instant::of_system(facts.began),
            "used_at": Instant::of_system(facts.used),
            "expires_at": Instant::of_system(facts.end),
        })
    };
    Json(json!({ "sessions": sessions.into_iter().map(row).collect::<Value>() }))
}

async fn revoke(
    State(state): State<Arc<DashboardState>>,
    who: RequestSender,
    Params(RevokeQuery { id }): Params<RevokeQuery>,
) -> Result<Json<DoneResponse>> {
    let user = who.pass.as_ref().and_then(|pass| state.sessions.revoke(pass, &id));
    let user = user.ok_or_else(|| ApiErrorCode::NotFound.with("there is no such session on this host"))?;
    audit::changed(&who.caller(), false, "dashboard", &format!("a browser session of {user} was revoked"));
    state.sessions.save().await?;
    Ok(DONE)
}

/// Creates a login link as a QR code. The phone's session ends no later than the session that has asked for it,
/// so a browser cannot extend its own access this way (DB-6).
async fn phone(
    State(state): State<Arc<DashboardState>>,
    who: RequestSender,
    headers: HeaderMap,
    JsonBody(PhoneRequest { address }): JsonBody<PhoneRequest>,
) -> Result<Json<Value>> {
    who.check_name()?;
    let own_end = state.sessions.of_request(&headers).map(|own| own.facts.end);
    if who.login == AuthMethod::Link && own_end.is_none() {
        return Err(ApiErrorCode::Login.with("your session has ended"));
    }
    // A phone cannot reach this host at a loopback address.
    let address = if is_local(&address) { &state.advertised } else { &address };
    let link = new_link(&state, who.pass.clone(), who.role(), own_end)?;
    let code = link.qr_code(address).ok_or_else(|| ApiErrorCode::Invalid.with("the address is too long"))?;
    let row =
        |row: &Vec<bool>| row.iter().map(|&is_dark| if is_dark { '1' } else { '0' }).collect::<String>();
    Ok(Json(json!({
        "url": link.url(address),
        "seconds": link.seconds,
        "reachable": !is_local(address),
        "code": code.iter().map(row).collect::<Value>(),
    })))
}
