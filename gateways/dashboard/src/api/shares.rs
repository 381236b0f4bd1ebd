//! Creating, listing and revoking share links. `crate::shared` serves them.

use std::time::Duration;

use axum::Json;
use axum::routing::get;
use eggs_client::{ShareLink, ShareOptions};
use eggs_proto::access::Role;
use eggs_trees::DirectoryPaths;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{DONE, DoneResponse, JsonBody, Params, Routes};
use crate::caller::DashboardCaller;
use crate::error::Result;
use crate::text::{EncodedName, Instant, Path};

const PURPOSE: &str = "sharing by links";

pub(super) fn routes() -> Routes {
    Routes::new().route("/shares", get(list).post(make).delete(revoke))
}

#[derive(Deserialize)]
struct ShareLinkRequest {
    path: Path,
    seconds: u64,
    at: Option<Instant>,
    #[serde(default)]
    password: bool,
}

#[derive(Deserialize)]
struct ShareLinkQuery {
    id: String,
}

async fn list(caller: DashboardCaller) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Reader, PURPOSE)?;
    let links = caller.client.share_links().await?;
    let links = DirectoryPaths::new(&caller.client).of_share_links(links).await?;
    let links = links.into_iter().map(|(link, _)| document(link));
    Ok(Json(json!({ "links": links.collect::<Value>() })))
}

fn document(link: ShareLink) -> Value {
    json!({
        "id": link.id,
        "path": EncodedName(link.path.into()),
        "user": link.user,
        "at": link.at.map(Instant),
        "made_at": Instant(link.made_at),
        "expires_at": Instant(link.expires_at),
    })
}

async fn make(caller: DashboardCaller, JsonBody(new): JsonBody<ShareLinkRequest>) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Reader, PURPOSE)?;
    let options = ShareOptions::default()
        .lifetime(Duration::from_secs(new.seconds))
        .at(Instant::or_now(new.at))
        .password(new.password);
    let made = caller.client.share(&new.path.0, options).await?;
    Ok(Json(json!({
        "id": made.link.id,
        "url": made.route,
        "password": made.password,
        "expires_at": Instant(made.link.expires_at),
        "kept_until": made.kept_until.map(Instant),
    })))
}

async fn revoke(caller: DashboardCaller, Params(link): Params<ShareLinkQuery>) -> Result<Json<DoneResponse>> {
    caller.who.need_anywhere(Role::Reader, PURPOSE)?;
    caller.client.revoke_share_link(&link.id).await?;
    Ok(DONE)
}
