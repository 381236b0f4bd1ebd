//! The users of the cluster, and their groups.

use std::time::Duration;

use axum::Json;
use axum::routing::{get, post, put};
use eggs_client::{Client, ClusterRole, Expiry, UserRole, UserSettings};
use eggs_proto::access::Role;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{DONE, DoneResponse, JsonBody, Params, Routes};
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Result};
use crate::text::Instant;

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/users", get(list).post(add).put(set_role).delete(remove))
        .route("/users/expiry", put(set_expiry))
        .route("/users/login", post(renew))
        .route("/user-groups", get(groups).post(change_group).delete(remove_group))
}

/// A role that a grant or a link can have.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TypedRole {
    Reader,
    Writer,
    Admin,
}

#[derive(Deserialize)]
struct UserRoleChange {
    name: String,
    role: RoleInCluster,
}

#[derive(Deserialize)]
struct NewUser {
    name: String,
    role: RoleInCluster,
    seconds: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Deserialize)]
struct NewExpiry {
    name: String,
    /// The lifetime in seconds. `None` means that the user never expires.
    seconds: Option<u32>,
}

#[derive(Deserialize)]
struct GroupChange {
    name: String,
    #[serde(default)]
    add: Vec<String>,
    #[serde(default)]
    remove: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum RoleInCluster {
    None,
    #[serde(untagged)]
    Everywhere(TypedRole),
}

impl From<RoleInCluster> for ClusterRole {
    fn from(role: RoleInCluster) -> ClusterRole {
        match role {
            RoleInCluster::None => ClusterRole::None,
            RoleInCluster::Everywhere(role) => role.of_user().into(),
        }
    }
}

#[derive(Deserialize)]
struct NameParam {
    name: String,
}

impl TypedRole {
    pub fn role(self) -> Role {
        match self {
            TypedRole::Reader => Role::Reader,
            TypedRole::Writer => Role::Writer,
            TypedRole::Admin => Role::Admin,
        }
    }

    pub fn of_user(self) -> UserRole {
        match self {
            TypedRole::Reader => UserRole::Reader,
            TypedRole::Writer => UserRole::Writer,
            TypedRole::Admin => UserRole::Admin,
        }
    }
}

async fn list(caller: DashboardCaller) -> Result<Json<Value>> {
    caller.who.need(Role::Admin, "seeing who has a login")?;
    let users = caller.client.accounts().await?.into_iter();
    let users = users.map(|user| {
        json!({
            "name": user.name,
            "role": user.role.name(),
            "added_at": Instant(user.added_at),
            "used_at": user.used_at.map(Instant),
            "expires_at": user.expires_at.map(Instant),
            "uid": user.owner.map(|(uid, _)| uid),
            "gid": user.owner.map(|(_, gid)| gid),
        })
    });
    Ok(Json(json!({ "users": users.collect::<Value>() })))
}

fn expiry(client: &Client, seconds: Option<u32>) -> Expiry {
    let lifetime = seconds.map(|seconds| Duration::from_secs(seconds.into()));
    lifetime.map_or(Expiry::Never, |lifetime| Expiry::At(client.date().saturating_add(lifetime)))
}

async fn add(caller: DashboardCaller, JsonBody(user): JsonBody<NewUser>) -> Result<Json<Value>> {
    caller.who.need(Role::Admin, "adding a user")?;
    // Use the default settings where possible, because 0.3.0 hosts accept no others.
    let mut settings = match (user.uid, user.gid) {
        (None, None) => UserSettings::default(),
        (Some(uid), Some(gid)) => UserSettings::default().owner(Some((uid, gid))),
        _ => return Err(ApiErrorCode::Invalid.with("a user must have both a uid and a gid, or neither")),
    };
    if user.seconds.is_some() {
        settings = settings.expiry(expiry(&caller.client, user.seconds));
    }
    let login = caller.client.add_user_with(&user.name, user.role.into(), &settings).await?;
    Ok(Json(json!({ "name": user.name, "login": login.to_line() })))
}

async fn set_expiry(
    caller: DashboardCaller,
    JsonBody(new): JsonBody<NewExpiry>,
) -> Result<Json<DoneResponse>> {
    caller.who.need(Role::Admin, "changing when a user expires")?;
    let settings = UserSettings::default().expiry(expiry(&caller.client, new.seconds));
    caller.client.change_user(&new.name, &settings).await?;
    Ok(DONE)
}

async fn renew(caller: DashboardCaller, JsonBody(user): JsonBody<NameParam>) -> Result<Json<Value>> {
    caller.who.need(Role::Admin, "renewing a login")?;
    let login = caller.client.renew_user(&user.name).await?;
    Ok(Json(json!({ "name": user.name, "login": login.to_line() })))
}

async fn set_role(
    caller: DashboardCaller,
    JsonBody(user): JsonBody<UserRoleChange>,
) -> Result<Json<DoneResponse>> {
    caller.who.need(Role::Admin, "changing a role")?;
    caller.client.set_cluster_role(&user.name, user.role.into()).await?;
    Ok(DONE)
}

async fn remove(caller: DashboardCaller, Params(user): Params<NameParam>) -> Result<Json<DoneResponse>> {
    caller.who.need(Role::Admin, "removing a user")?;
    caller.client.remove_user(&user.name).await?;
    Ok(DONE)
}

async fn groups(caller: DashboardCaller) -> Result<Json<Value>> {
    caller.who.need(Role::Admin, "seeing groups")?;
    let groups = caller.client.user_groups().await?.into_iter();
    let groups = groups.map(|group| json!({ "name": group.name, "members": group.members }));
    Ok(Json(json!({ "groups": groups.collect::<Value>() })))
}

async fn change_group(
    caller: DashboardCaller,
    JsonBody(change): JsonBody<GroupChange>,
) -> Result<Json<DoneResponse>> {
    caller.who.need(Role::Admin, "changing a group")?;
    // Remove members first, so that a failure never leaves a user with more rights than intended.
    let leaving = change.remove.iter().map(String::as_str).collect::<Vec<_>>();
    caller.client.remove_from_group(&change.name, &leaving).await?;
    let joining = change.add.iter().map(String::as_str).collect::<Vec<_>>();
    if !joining.is_empty() || leaving.is_empty() {
        caller.client.add_to_group(&change.name, &joining).await?;
    }
    Ok(DONE)
}

async fn remove_group(
    caller: DashboardCaller,
    Params(group): Params<NameParam>,
) -> Result<Json<DoneResponse>> {
    caller.who.need(Role::Admin, "removing a group")?;
    caller.client.remove_group(&group.name).await?;
    Ok(DONE)
}
