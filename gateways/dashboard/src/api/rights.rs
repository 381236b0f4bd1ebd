//! Grants and access keys. The registry decides which ones a caller may see and change.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::routing::get;
use eggs_client::{AccessKey, NewAccessKey};
use eggs_proto::access::Role;
use eggs_proto::names::GROUP_PREFIX;
use eggs_trees::DirectoryPaths;
use serde::Deserialize;
use serde_json::{Value, json};

use super::users::TypedRole;
use super::{DONE, DoneResponse, JsonBody, Params, Routes};
use crate::DashboardState;
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Result};
use crate::text::{EncodedName, Inode, Instant, Path};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/grants", get(grants).put(grant).delete(revoke))
        .route("/access-keys", get(keys).post(add_key).delete(remove_key))
}

#[derive(Deserialize)]
struct GrantsQuery {
    #[serde(default)]
    managed: bool,
}

#[derive(Deserialize)]
struct NewGrant {
    user: Option<String>,
    group: Option<String>,
    path: Path,
    role: TypedRole,
}

#[derive(Deserialize)]
struct OldGrant {
    user: Option<String>,
    group: Option<String>,
    inode: Inode,
}

#[derive(Deserialize)]
struct NewKey {
    user: Option<String>,
    root: Path,
    #[serde(default)]
    read_only: bool,
    /// The owner of files created with the access key. If `uid` and `gid` are omitted, the uid and gid of the
    /// key's user apply.
    #[serde(default)]
    uid: u32,
    #[serde(default)]
    gid: u32,
    umask: Option<u32>,
}

#[derive(Deserialize)]
struct OldKey {
    id: String,
}

fn grantee(user: Option<String>, group: Option<String>) -> Result<String> {
    match (user, group) {
        (Some(user), None) => Ok(user),
        (None, Some(group)) => Ok(format!("{GROUP_PREFIX}{group}")),
        _ => Err(ApiErrorCode::Invalid.with("either `user` or `group` is required")),
    }
}

async fn grants(caller: DashboardCaller, Params(query): Params<GrantsQuery>) -> Result<Json<Value>> {
    let client = &caller.client;
    let grants = if query.managed && caller.who.highest_role() < Role::Admin {
        Vec::new()
    } else if !query.managed && caller.who.role() < Role::Admin {
        client.own_grants().await?
    } else {
        client.grants(None).await?
    };
    let grants = DirectoryPaths::new(client).of_grants(grants).await?.into_iter().map(|(grant, is_found)| {
        let group = grant.user.strip_prefix(GROUP_PREFIX);
        json!({
            "user": if group.is_some() { "" } else { grant.user.as_str() },
            "group": group,
            "inode": grant.directory.to_string(),
            "path": EncodedName(grant.path.into()),
            "role": grant.role.name(),
            "ready": grant.is_ready,
            "found": is_found,
        })
    });
    Ok(Json(json!({ "grants": grants.collect::<Value>(), "now": Instant(client.now()) })))
}

async fn grant(caller: DashboardCaller, JsonBody(new): JsonBody<NewGrant>) -> Result<Json<DoneResponse>> {
    caller.who.need_anywhere(Role::Admin, "granting")?;
    caller.client.grant(&grantee(new.user, new.group)?, &new.path.0, new.role.of_user()).await?;
    Ok(DONE)
}

async fn revoke(caller: DashboardCaller, Params(old): Params<OldGrant>) -> Result<Json<DoneResponse>> {
    caller.who.need_anywhere(Role::Admin, "revoking")?;
    caller.client.revoke_inode(&grantee(old.user, old.group)?, old.inode.0).await?;
    Ok(DONE)
}

async fn keys(caller: DashboardCaller) -> Result<Json<Value>> {
    let keys = caller.client.access_keys(None).await?;
    let keys = DirectoryPaths::new(&caller.client).of_keys(keys).await?;
    let json = |(key, is_found): (AccessKey, Option<bool>)| {
        json!({
            "id": key.id,
            "user": key.user,
            "root": EncodedName(key.root_path.into()),
            "found": is_found,
            "uid": key.uid,
            "gid": key.gid,
            "umask": key.umask,
            "read_only": key.read_only,
            "added_at": Instant(key.added_at),
        })
    };
    Ok(Json(json!({ "keys": keys.into_iter().map(json).collect::<Value>() })))
}

async fn add_key(
    State(state): State<Arc<DashboardState>>,
    caller: DashboardCaller,
    JsonBody(new): JsonBody<NewKey>,
) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Reader, "creating an access key")?;
    let user = new
        .user
        .as_deref()
        .or(caller.who.name())
        .ok_or_else(|| ApiErrorCode::Invalid.with("`user` is needed"))?;
    let settings = NewAccessKey::default().root(&new.root.0).owner(new.uid, new.gid).read_only(new.read_only);
    let settings = settings.umask(new.umask.unwrap_or(eggs_proto::properties::USUAL_UMASK));
    let (key, secret) = caller.client.add_access_key(user, &settings).await?;
    Ok(Json(json!({ "id": key.id, "secret": secret, "endpoint": state.s3_endpoint.get() })))
}

async fn remove_key(caller: DashboardCaller, Params(old): Params<OldKey>) -> Result<Json<DoneResponse>> {
    caller.client.remove_access_key(&old.id).await?;
    Ok(DONE)
}
